//! Runs real replicas on a bad day, and compares what they do with the promises. `docs/simulation.md` explains its use.
//!
//! Sessions, the reports between replicas, the writer, the controllers and the Leases are those of the operator. Sockets,
//! the API server, the clocks and the agents are simulated, so that one seed decides everything.
//!
//! | module | purpose |
//! |---|---|
//! | [`scenario`] | what happens on the day of a seed |
//! | [`world`] | lets the time pass, and carries out the events |
//! | [`cluster`] | the API server, and what a user does with it |
//! | [`replica`], [`network`] | one operator process, and its connections |
//! | [`agent`], [`content`] | an agent, and what a configuration does to it. This is the truth. |
//! | [`collector`], [`data_flow`] | what becomes of its data, and what it reports about that |
//! | [`promises`] | compares the truth with the promises, after each tick |
//! | [`story`] | tells what has happened |
//! | [`seeds`] | runs each seed in a process of its own |
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod agent;
mod cluster;
mod collector;
mod content;
mod data_flow;
mod network;
mod promises;
mod replica;
mod scenario;
mod seeds;
mod story;
mod world;

use std::{process::ExitCode, time::Duration};

use clap::Parser;
use jiff::Timestamp;

/// Unlike `StdRng`, it gives the same numbers in each version of `rand`.
type Random = rand::rngs::Xoshiro256PlusPlus;

/// The time since the simulation began.
type Moment = Duration;

/// How far each process runs before the next one has its turn. A message takes this long.
const TICK: Duration = Duration::from_millis(100);

/// Without arguments, runs what `make test` needs.
#[derive(Parser)]
struct Arguments {
    /// Tell the story of this seed
    #[arg(long)]
    seed: Option<u64>,
    /// With --seed: also show the operator's log at this level
    #[arg(long)]
    log: Option<tracing::Level>,
    /// Run the seeds from this one on, until one fails
    #[arg(long, conflicts_with = "seed")]
    from: Option<u64>,
    /// With --from: stop after this many seeds
    #[arg(long)]
    count: Option<u64>,
}

// As in the operator. It saves a tenth of the time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let result = match Arguments::parse() {
        Arguments { seed: Some(seed), log, .. } => seeds::tell_story(seed, log),
        Arguments { from: Some(first), count, .. } => {
            seeds::run_all(first..first.saturating_add(count.unwrap_or(u64::MAX)))
        }
        Arguments { .. } => seeds::run_tests(),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    println!("{error}");
    ExitCode::FAILURE
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns the true time of a moment.
fn wall(moment: Moment) -> Timestamp {
    Timestamp::constant(1_800_000_000, 0) + moment
}
