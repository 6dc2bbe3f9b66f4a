//! The commands, and what they return.

use std::{
    ffi::OsString,
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Parser as _;
use opamp_client::describe_error;
use tracing_subscriber::{Layer as _, filter::Targets, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use crate::{agent::tether, settings::Settings, supervisor};

/// The same code as for a wrong flag. A service manager can tell from it that a restart is useless.
const WRONG_FILE: u8 = 2;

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
            begin_log(&settings);
            if check { ExitCode::SUCCESS } else { run(settings) }
        }
    }
}

fn fail(code: u8, message: &str) -> ExitCode {
    // `eprintln` panics if nobody reads. The exit code still tells.
    drop(writeln!(io::stderr(), "Error: {message}"));
    ExitCode::from(code)
}

fn begin_log(settings: &Settings) {
    // A log on a full disk must not end the process, as it would if the layer reported its own errors.
    let layer = tracing_subscriber::fmt::layer().with_writer(io::stderr).with_ansi(false).log_internal_errors(false);
    // Libraries log the content of messages, which contain secrets.
    let ours = Targets::new().with_target("opamp", settings.log_level);
    tracing_subscriber::registry().with(layer.with_filter(ours)).init();
    for key in &settings.ignored_keys {
        tracing::info!("The key {key} has no meaning for this supervisor");
    }
}

/// The runtime has one thread: the kernel ends the agent when the *thread* that has started it ends.
fn run(settings: Settings) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(1, &format!("cannot start: {error}")),
    };
    let result = runtime.block_on(supervisor::run(settings));
    // An archive may still be unpacking. The next start removes what it leaves.
    runtime.shutdown_background();
    result.map_or_else(|error| fail(1, &describe_error(&error)), |()| ExitCode::SUCCESS)
}

/// Renames the copy into place, because an earlier copy may be running.
fn copy_to(directory: &Path) -> io::Result<()> {
    let temporary = directory.join(".opamp-supervisor.new");
    fs::copy(tether::OWN_PROGRAM, &temporary)?;
    fs::rename(temporary, directory.join("opamp-supervisor"))
}
