//! The configurations of the simulation, and what they do to an agent.

use std::{collections::BTreeMap, fmt, ops::Range};

use crate::{Moment, collector::BackendFault};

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
    /// The agent applies it and stays healthy, but its data does not arrive.
    LosesData(Loss),
}

/// How a configuration loses data.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Loss {
    DeadEndpoint,
    RefusedToken,
    Nop,
    RefusingReceivers,
    /// It drops 90 %, which may be intended.
    Filter,
}

/// Which configurations are bad, and when the backend is down.
#[derive(Debug, Default)]
pub struct Harms {
    pub versions: BTreeMap<u32, Harm>,
    pub wrong_passwords: BTreeMap<u32, Harm>,
    pub backend_faults: Vec<(BackendFault, Range<Moment>)>,
}

impl Harms {
    pub fn of(&self, content: Content) -> Option<Harm> {
        if let Some(harm) = self.versions.get(&content.version) {
            return Some(*harm);
        }
        self.wrong_passwords.get(&content.password).copied()
    }

    pub fn loss(&self, content: Content) -> Option<Loss> {
        let Harm::LosesData(loss) = self.of(content)? else { return None };
        Some(loss)
    }

    pub fn backend_fault(&self, now: Moment) -> Option<BackendFault> {
        self.backend_faults.iter().find(|(_, time)| time.contains(&now)).map(|(fault, _)| *fault)
    }

    pub fn had_backend_fault(&self, during: Range<Moment>) -> bool {
        self.backend_faults.iter().any(|(_, time)| time.start <= during.end && during.start <= time.end)
    }
}
