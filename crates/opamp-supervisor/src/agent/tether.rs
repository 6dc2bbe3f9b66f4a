//! Ties the agent's life to that of the supervisor, also if the supervisor is killed.
//!
//! The supervisor starts the agent through its own program, because the steps between `fork` and `exec` would need
//! unsafe code. Two things then end the agent. The kernel sends it a signal, but not to its children, and not to a
//! program with file capabilities. A guard process ends the whole process group, but can be killed with the supervisor.

use std::{
    ffi::{OsStr, OsString},
    io,
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode, Stdio},
};

use rustix::process::{self, Signal};
use tokio::signal::unix::{SignalKind, signal};

/// This program, even if its file has been replaced since it started.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// The hidden subcommands for [`become_agent`] and [`guard`].
pub const BECOME_AGENT: &str = "become-agent";
pub const GUARD: &str = "guard";

/// Returns a command that runs a program in a new process group. Its standard input is a pipe that the caller must
/// keep open as long as the group may live.
pub fn command(program: &OsStr) -> Command {
    let mut command = own_command(BECOME_AGENT);
    command.arg(std::process::id().to_string()).arg("--").arg(program).process_group(0).stdin(Stdio::piped());
    command
}

fn own_command(subcommand: &str) -> Command {
    let mut command = Command::new(OWN_PROGRAM);
    command.arg0("opamp-supervisor").arg(subcommand);
    command
}

/// Replaces this process with the agent. Returns only if that fails.
pub fn become_agent(supervisor: i32, program: &OsStr, arguments: &[OsString]) -> io::Error {
    if let Err(error) = process::set_parent_process_death_signal(Some(Signal::KILL)) {
        return error.into();
    }
    if process::Pid::as_raw(process::getppid()) != supervisor {
        return io::Error::other("the supervisor has ended");
    }
    if let Err(error) = own_command(GUARD).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
        return error;
    }
    Command::new(program).args(arguments).stdin(Stdio::null()).exec()
}

/// Waits until the supervisor's end of the pipe is closed, and then kills this process group.
pub fn guard() -> ExitCode {
    // Without the handlers, the guard still does its work until the agent is stopped.
    drop(survive_signals());
    // An error also means that the pipe is gone.
    drop(io::copy(&mut io::stdin(), &mut io::sink()));
    process::kill_current_process_group(Signal::KILL).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// The whole group gets SIGTERM when the agent must stop, and the supervisor can be killed during the grace period.
/// The other signals come from wrappers, or from `pkill` with the supervisor's name. tokio never removes a handler.
fn survive_signals() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let _context = runtime.enter();
    let signals = [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];
    signals.into_iter().try_for_each(|it| signal(SignalKind::from_raw(it.as_raw())).map(drop))
}
