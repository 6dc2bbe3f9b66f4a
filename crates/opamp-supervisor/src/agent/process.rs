//! A program that runs in its own process group.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io,
    process::{ChildStdin, Stdio},
    time::Duration,
};

use rustix::process::{self, Pid, Signal};
use tokio::{sync::watch, time::timeout};

use super::{
    output::{self, Forward, Printed},
    reaper::{Exit, Reaper},
    tether, words,
};

/// How long a short command such as `validate` may take. A large collector needs seconds on a busy machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

/// How long the last output may take after an exit. A process that has left the group can keep the pipe open.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a killed process may take to free its ports. It takes longer only if the kernel is stuck.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// What to run.
pub struct Invocation<'a> {
    pub program: OsString,
    pub arguments: Vec<String>,
    pub environment: &'a BTreeMap<String, String>,
}

/// A process and its group. When this is dropped, the group's guard kills it.
pub struct Process {
    pid: Pid,
    view: ProcessView,
    _tether: Option<ChildStdin>,
}

/// What can be seen of a process.
#[derive(Clone)]
pub struct ProcessView {
    exit: watch::Receiver<Option<Exit>>,
    /// Closes at the end of both streams.
    pub printed: watch::Receiver<Printed>,
}

/// The result of a short command.
pub struct Finished {
    /// The last lines of the output.
    pub lines: Vec<String>,
    /// An error has the command's own words.
    pub result: Result<(), String>,
}

impl Process {
    pub fn start(invocation: &Invocation<'_>, forward: &Forward, reaper: &Reaper) -> io::Result<Self> {
        let mut command = tether::command(&invocation.program);
        command.args(&invocation.arguments).envs(invocation.environment).stdout(Stdio::piped()).stderr(Stdio::piped());
        let (mut child, exit) = reaper.spawn(&mut command)?;
        let (sender, printed) = watch::channel(Printed::default());
        if let Some((stdout, stderr)) = child.stdout.take().zip(child.stderr.take()) {
            output::follow(stdout, io::stdout(), forward.clone(), sender.clone())?;
            output::follow(stderr, io::stderr(), forward.clone(), sender)?;
        }
        Ok(Self { pid: Pid::from_child(&child), view: ProcessView { exit, printed }, _tether: child.stdin.take() })
    }

    /// Runs a short command to its end. `subject` is its name in an error.
    pub async fn run(invocation: &Invocation<'_>, subject: &str, reaper: &Reaper) -> Finished {
        let failed = |reason| Finished { lines: Vec::new(), result: Err(reason) };
        let mut process = match Self::start(invocation, &Forward::Nothing, reaper) {
            Ok(process) => process,
            Err(error) => return failed(format!("{subject} cannot start: {error}")),
        };
        let Ok(exit) = timeout(COMMAND_TIMEOUT, process.view.exit_with_output()).await else {
            return failed(format!("{subject} has not ended within {} s", COMMAND_TIMEOUT.as_secs()));
        };
        let printed = process.view.printed.borrow();
        let result = if exit == Exit::Code(0) { Ok(()) } else { Err(words::explain(&printed, exit, subject)) };
        Finished { lines: printed.tail.iter().cloned().collect(), result }
    }

    pub fn view(&self) -> ProcessView {
        self.view.clone()
    }

    pub fn has_exited(&self) -> bool {
        self.view.has_exited()
    }

    /// Sends a signal to the process alone. One that has just exited needs none.
    pub fn signal(&self, signal: Signal) {
        if !self.has_exited() {
            let _ = process::kill_process(self.pid, signal);
        }
    }

    /// Ends the whole group, and waits for that. The end of the output shows that the children of a script are gone.
    pub async fn stop(&mut self, grace_period: Duration) {
        // The guard keeps the group's number from being used again, until SIGKILL ends it.
        if !self.has_exited() {
            let _ = process::kill_process_group(self.pid, Signal::TERM);
            let ended = async {
                self.view.exit().await;
                self.view.end_of_output().await;
            };
            if timeout(grace_period, ended).await.is_err() {
                tracing::warn!("The agent has not stopped within {grace_period:?}; killing it");
            }
        }
        let _ = process::kill_process_group(self.pid, Signal::KILL);
        if timeout(KILL_TIMEOUT, self.view.exit_with_output()).await.is_err() {
            tracing::error!("The agent has not ended after SIGKILL");
            return;
        }
        let is_output_open = self.view.printed.has_changed().is_ok();
        if is_output_open {
            tracing::error!(
                "The agent's output is still open, so a process may have left its group and keep running; \
                 let a wrapper start the agent with exec"
            );
        }
    }
}

impl ProcessView {
    async fn exit(&mut self) -> Exit {
        let exit = self.exit.wait_for(Option::is_some).await.ok().and_then(|exit| *exit);
        // The reaper forgets a child only after it has told its exit.
        exit.unwrap_or(Exit::Code(0))
    }

    async fn end_of_output(&mut self) {
        while self.printed.changed().await.is_ok() {}
    }

    /// Waits for the exit, and for the last words.
    pub async fn exit_with_output(&mut self) -> Exit {
        let exit = self.exit().await;
        drop(timeout(DRAIN_TIMEOUT, self.end_of_output()).await);
        exit
    }

    pub fn has_exited(&self) -> bool {
        self.exit.borrow().is_some()
    }
}
