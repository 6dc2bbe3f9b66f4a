//! The commands, and what they return.

use std::{
    ffi::OsString,
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::mpsc,
    thread,
    time::Duration,
};

use clap::Parser as _;
use opamp_client::describe_error;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::{Layer as _, filter::Targets, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use crate::{agent::tether, check, settings::Settings, supervisor};

/// The same code as for a wrong flag. A service manager can tell from it that a restart is useless.
const WRONG_FILE: u8 = 2;

/// How many lines may wait to be logged.
const LOG_LINES_LIMIT: usize = 256;
const LOG_END_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs an OpenTelemetry Collector or another agent, and lets an OpAMP server configure and upgrade it.
#[derive(clap::Parser)]
#[command(name = "opamp-supervisor", version, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
struct Arguments {
    /// The supervisor's file.
    #[arg(long, value_name = "FILE", required = true)]
    config: Option<PathBuf>,
    /// Check the file, and start nothing.
    #[arg(long)]
    check: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Copy this program into a directory. An init container needs no shell for it.
    CopyTo { directory: PathBuf },
    #[command(name = tether::BECOME_AGENT, hide = true)]
    BecomeAgent { supervisor: i32, program: OsString, arguments: Vec<OsString> },
    #[command(name = tether::GUARD, hide = true)]
    Guard,
}

/// Runs the command that the arguments of the process name.
#[must_use]
pub fn main() -> ExitCode {
    let Arguments { config, check, command } = Arguments::parse();
    match command {
        Some(Command::CopyTo { directory }) => match copy_to(&directory) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => fail(1, &format!("cannot copy the supervisor to {}: {error}", directory.display())),
        },
        Some(Command::BecomeAgent { supervisor, program, arguments }) => {
            let error = tether::become_agent(supervisor, &program, &arguments);
            fail(127, &format!("cannot run {}: {error}", program.display()))
        }
        Some(Command::Guard) => tether::guard(),
        None => {
            let path = config.unwrap_or_default();
            let settings = match Settings::load(&path) {
                Ok(settings) => settings,
                Err(error) => return fail(WRONG_FILE, &format!("{}: {error}", path.display())),
            };
            let log = begin_log(&settings);
            let code = if check { check_file(&path, &settings) } else { run(settings) };
            end_log(log);
            code
        }
    }
}

fn check_file(path: &Path, settings: &Settings) -> ExitCode {
    let problems = check::problems(settings);
    if problems.is_empty() {
        drop(writeln!(io::stdout(), "{} is valid", path.display()));
        return ExitCode::SUCCESS;
    }
    fail(WRONG_FILE, &format!("{}: {}", path.display(), problems.join("\n  and: ")))
}

fn fail(code: u8, message: &str) -> ExitCode {
    // `eprintln` panics if nobody reads. The exit code still tells.
    drop(writeln!(io::stderr(), "Error: {message}"));
    ExitCode::from(code)
}

/// Returns a guard that writes the last lines when it is dropped.
fn begin_log(settings: &Settings) -> WorkerGuard {
    // A log that is stuck or full must not stop the supervisor, so a thread writes it, and drops what does not fit.
    let (writer, guard) = NonBlockingBuilder::default().buffered_lines_limit(LOG_LINES_LIMIT).finish(io::stderr());
    let layer = tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(false).log_internal_errors(false);
    // Libraries log the content of messages, which contain secrets.
    let ours = Targets::new().with_target("opamp", settings.log_level);
    tracing_subscriber::registry().with(layer.with_filter(ours)).init();
    for key in &settings.ignored_keys {
        tracing::info!("The key {key} has no meaning for this supervisor");
    }
    guard
}

/// The guard prints a complaint if the log is stuck, and would be stuck itself.
fn end_log(guard: WorkerGuard) {
    let (is_writing, has_ended) = mpsc::sync_channel::<()>(0);
    let write = move || drop((guard, is_writing));
    if thread::Builder::new().spawn(write).is_ok() {
        let _ = has_ended.recv_timeout(LOG_END_TIMEOUT);
    }
}

/// The runtime has one thread: the kernel ends the agent when the *thread* that has started it ends.
fn run(settings: Settings) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(1, &format!("cannot start: {error}")),
    };
    let result = runtime.block_on(supervisor::run(settings));
    // An archive may still be unpacking. The next offer of packages removes what it leaves.
    runtime.shutdown_background();
    result.map_or_else(|error| fail(1, &describe_error(&error)), |()| ExitCode::SUCCESS)
}

/// Renames the copy into place, because an earlier copy may be running.
fn copy_to(directory: &Path) -> io::Result<()> {
    let temporary = directory.join(".opamp-supervisor.new");
    fs::copy(tether::OWN_PROGRAM, &temporary)?;
    fs::rename(temporary, directory.join("opamp-supervisor"))
}
