//! Waits for all children. As PID 1, the supervisor also inherits orphans, and tokio waits only for what it has started.

use std::{collections::HashMap, fmt, io, process::Child, sync::Arc};

use parking_lot::Mutex;
use rustix::process::{self, Pid, Signal, WaitOptions, WaitStatus};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
};

/// How a process has ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Exit {
    Code(i32),
    Signal(i32),
}

impl From<WaitStatus> for Exit {
    fn from(status: WaitStatus) -> Self {
        status.terminating_signal().map_or_else(|| Self::Code(status.exit_status().unwrap_or_default()), Self::Signal)
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Code(code) => write!(formatter, "exited with code {code}"),
            Self::Signal(number) if *number == Signal::KILL.as_raw() => {
                formatter.write_str("was killed with SIGKILL, perhaps for lack of memory")
            }
            Self::Signal(number) => write!(formatter, "was ended by signal {number}"),
        }
    }
}

/// Tells how children have ended. A process can have only one.
#[derive(Clone, Default)]
pub struct Reaper(Arc<Mutex<HashMap<Pid, watch::Sender<Option<Exit>>>>>);

impl Reaper {
    pub fn start() -> io::Result<Self> {
        let mut child_has_ended = signal(SignalKind::child())?;
        let reaper = Self::default();
        let in_task = reaper.clone();
        tokio::spawn(async move {
            loop {
                in_task.reap();
                child_has_ended.recv().await;
            }
        });
        Ok(reaper)
    }

    /// Starts a child, and returns where its exit will appear. The lock keeps it from being reaped before that exists.
    pub fn spawn(&self, command: &mut std::process::Command) -> io::Result<(Child, watch::Receiver<Option<Exit>>)> {
        let mut children = self.0.lock();
        let child = command.spawn()?;
        let (sender, exit) = watch::channel(None);
        children.insert(Pid::from_child(&child), sender);
        Ok((child, exit))
    }

    fn reap(&self) {
        let mut children = self.0.lock();
        while let Ok(Some((pid, status))) = process::wait(WaitOptions::NOHANG) {
            if let Some(exit) = children.remove(&pid) {
                exit.send_replace(Some(status.into()));
            }
        }
    }
}
