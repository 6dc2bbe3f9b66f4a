//! The command line program: `run`, `crds`, `probe` and `version`.

use std::{
    io::{IsTerminal as _, Write as _},
    process::ExitCode,
};

use anyhow::Context as _;
use opamp_operator::{
    command_line::{Command, CommandLine, LogFormat, RunArguments},
    probe, run,
};
use tracing_subscriber::{filter::Targets, fmt, layer::SubscriberExt as _, util::SubscriberInitExt as _};

/// The memory budget holds only if memory that one thread has freed is soon available to the others.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // If the process contains two providers, rustls cannot choose one by itself.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let result = match CommandLine::from_process().command {
        Command::Run(arguments) => run(*arguments),
        Command::Crds => print(&opamp_operator_api::crds::yaml()),
        Command::Probe(arguments) => tokio::runtime::Runtime::new()
            .context("cannot start")
            .and_then(|runtime| print(&runtime.block_on(probe::probe(arguments))?)),
        Command::Version => print(concat!("opamp-operator ", env!("CARGO_PKG_VERSION"), "\n")),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    // If writing to standard error fails, the error cannot be reported.
    let _ = writeln!(std::io::stderr(), "opamp-operator: {error:#}");
    ExitCode::FAILURE
}

fn run(arguments: RunArguments) -> anyhow::Result<()> {
    let log = tracing_subscriber::registry().with(Targets::from(arguments.log_level.clone()));
    let lines = fmt::layer().with_ansi(std::io::stderr().is_terminal()).with_writer(std::io::stderr);
    match arguments.log_format {
        LogFormat::Text => log.with(lines).init(),
        LogFormat::Json => log.with(lines.json().flatten_event(true)).init(),
    }
    let runtime = tokio::runtime::Runtime::new().context("cannot start")?;
    let result = runtime.block_on(run::run(arguments));
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    result
}

fn print(text: &str) -> anyhow::Result<()> {
    std::io::stdout().write_all(text.as_bytes()).context("cannot write to standard output")
}
