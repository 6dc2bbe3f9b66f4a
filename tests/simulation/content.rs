//! The configurations of the simulation, and what they do to an agent.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

/// What an agent is offered: a version of the RemoteConfig, with a value of its Secret.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Content {
    pub version: u32,
    pub password: u32,
}

impl Content {
    /// The content of the fleet that selects all agents.
    pub const CATCH_ALL: Self = Self { version: 0, password: 0 };
    pub const FIRST: Self = Self { version: 1, password: 1 };

    /// Returns the text of a collector's configuration.
    pub fn text(version: u32, password: &str) -> String {
        format!(
            "receivers:\n  hostmetrics: {{}}\nexporters:\n  otlp:\n    endpoint: version-{version}:4317\n    headers:\n      \
             authorization: \"{password}\"\nservice:\n  pipelines:\n    metrics:\n      receivers: [hostmetrics]\n      \
             exporters: [otlp]\n"
        )
    }

    pub fn password_text(password: u32) -> String {
        format!("password-{password}")
    }

    /// Reads a text that contains a version and a password.
    pub fn parse(text: &str) -> Self {
        let number_after = |prefix| {
            let (_, rest) = text.split_once(prefix).unwrap();
            rest.chars().take_while(char::is_ascii_digit).collect::<String>().parse().unwrap()
        };
        Self { version: number_after("version-"), password: number_after("password-") }
    }
}

impl fmt::Display for Content {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::CATCH_ALL {
            return formatter.write_str("the files of the catch-all fleet");
        }
        write!(formatter, "version {} with password {}", self.version, self.password)
    }
}

/// How a bad configuration breaks each agent that gets it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Harm {
    /// The agent reports `FAILED`, and keeps what it had.
    Refused,
    /// The agent applies it, and then becomes unhealthy.
    Unhealthy,
    /// The agent applies it, and then its collector restarts every few seconds.
    CrashLoop,
    /// The agent applies it, and then exits.
    Exit,
}

/// Which configurations are bad.
#[derive(Debug, Default)]
pub struct Harms {
    pub versions: BTreeMap<u32, Harm>,
    pub wrong_passwords: BTreeSet<u32>,
}

impl Harms {
    pub fn of(&self, content: Content) -> Option<Harm> {
        if let Some(harm) = self.versions.get(&content.version) {
            return Some(*harm);
        }
        self.wrong_passwords.contains(&content.password).then_some(Harm::Unhealthy)
    }
}
