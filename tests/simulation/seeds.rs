//! Runs each seed in a new process of this program, because hash maps and tokio take their randomness from the state of
//! the process.

use std::{
    env,
    num::NonZero,
    ops::Range,
    panic,
    process::{self, Command},
    thread,
    time::Instant,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use parking_lot::Mutex;

use crate::{story, world};

const TEST_SEEDS: Range<u64> = 0..200;
/// These run twice. The last one has seven fleets, so that the order of much work matters.
const REPEATED_SEEDS: [u64; 6] = [0, 1, 2, 3, 4, 3862];
/// Each line has a seed that has broken a promise, and the fault that it has found.
const REGRESSIONS: &str = include_str!("regressions.txt");

pub fn run_tests() -> Result<()> {
    for seed in REPEATED_SEEDS {
        ensure!(run(seed)? == run(seed)?, "seed {seed} has two different traces; something does not follow the seed");
    }
    println!("the same seed gives the same trace");
    let lines = REGRESSIONS.lines().filter(|line| !line.starts_with('#'));
    let regressions: Vec<u64> = lines.map(|line| line.split(' ').next().unwrap().parse().unwrap()).collect();
    println!("the seeds of regressions.txt:");
    run_all(regressions.into_iter())?;
    println!("the seeds {TEST_SEEDS:?}:");
    run_all(TEST_SEEDS)
}

/// Runs seeds on all cores, until one fails.
pub fn run_all(seeds: impl Iterator<Item = u64> + Send) -> Result<()> {
    let started_at = Instant::now();
    let report = |passed| println!("{passed} seeds have kept the promises, in {} s", started_at.elapsed().as_secs());
    let seeds = Mutex::new(seeds);
    let passed: Mutex<Result<u64>> = Mutex::new(Ok(0));
    let work = || {
        loop {
            let Some(seed) = seeds.lock().next() else { return };
            let result = run(seed);
            let mut passed = passed.lock();
            let Ok(count) = &mut *passed else { return };
            if let Err(error) = result {
                *passed = Err(anyhow!("{error}\n{count} seeds have passed before it"));
                return;
            }
            *count += 1;
            if *count % 1_000 == 0 {
                report(*count);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(work);
        }
    });
    report(passed.into_inner()?);
    Ok(())
}

/// Returns the story of a seed. The error has it, too.
fn run(seed: u64) -> Result<String> {
    let mut command = Command::new(env::current_exe()?);
    let output = command.env_clear().arg(format!("--seed={seed}")).output().context("cannot start a process")?;
    let story = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{story}\nseed {seed} fails; to repeat it: make simulate SEED={seed}");
    Ok(story)
}

pub fn tell_story(seed: u64, log: Option<tracing::Level>) -> Result<()> {
    // tokio would catch the panic of a task.
    panic::set_hook(Box::new(|panic| {
        story::tell(panic);
        process::exit(1);
    }));
    if let Some(level) = log {
        tracing_subscriber::fmt().with_max_level(level).without_time().with_ansi(false).init();
    }
    seeded_random::set_seed(seed);
    let simulation = thread::spawn(move || {
        let result = world::simulate(seed);
        story::tell(format!("the trace has the digest {:016x}", story::trace_digest()));
        result
    });
    simulation.join().unwrap().map_err(|violation| anyhow!("a promise is broken: {violation}"))
}
