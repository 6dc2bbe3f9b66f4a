//! The agent's health, as the server gets it (STS-10).

use std::time::{SystemTime, UNIX_EPOCH};

use opamp::messages::ComponentHealth;

/// What the agent is doing.
pub enum Health {
    /// It runs since this time, and is ready.
    Running(SystemTime),
    /// It runs since this time, but is not ready for this reason.
    NotReady(SystemTime, String),
    /// It is not ready yet.
    Starting,
    /// It has no configuration.
    Unconfigured,
    /// It does not run for this reason.
    Failed(String),
}

impl From<Health> for ComponentHealth {
    fn from(health: Health) -> Self {
        let healthy = matches!(health, Health::Running(_));
        let (status, started_at, last_error) = match health {
            Health::Running(since) => ("Running", Some(since), String::new()),
            Health::NotReady(since, reason) => ("NotReady", Some(since), reason),
            Health::Starting => ("Starting", None, "the agent is starting".into()),
            Health::Unconfigured => ("Unconfigured", None, "the agent has no configuration yet".into()),
            Health::Failed(reason) => ("Failed", None, reason),
        };
        Self {
            healthy,
            status: status.into(),
            last_error,
            start_time_unix_nano: started_at.map_or(0, unix_nanoseconds),
            status_time_unix_nano: unix_nanoseconds(SystemTime::now()),
            ..Self::default()
        }
    }
}

fn unix_nanoseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().try_into().unwrap_or(u64::MAX)
}
