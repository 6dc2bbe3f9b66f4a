//! Passes a process's output on, and remembers what the supervisor needs of it.

use std::{
    collections::VecDeque,
    io::{self, BufRead as _, BufReader, Read, Write},
};

use opamp::text::truncate;
use tokio::sync::watch;

use crate::{collector::logs::HiddenLevels, settings::Readiness};

/// A longer line is read in pieces.
const PIECE_LIMIT: u64 = 64 << 10;

/// How many lines are remembered, and how many bytes of each. A collector lists its components in one line.
const TAIL_LINES: usize = 40;
const LINE_LIMIT: usize = 8 << 10;

/// Whether the supervisor passes the output on, and what it looks for.
#[derive(Clone)]
pub enum Forward {
    /// The output of a short command.
    Nothing,
    /// The output of the agent.
    Agent { hidden_levels: HiddenLevels, readiness: Box<Readiness> },
}

/// What a process has printed.
#[derive(Default)]
pub struct Printed {
    /// The last lines that are not empty.
    pub tail: VecDeque<String>,
    /// The first line of a crash. Hundreds of lines of stacks can follow it.
    pub panic: Option<String>,
    /// How often the agent has said that it is ready.
    pub ready_lines: u64,
    /// How often it has said that it refuses a reload, and its last such line with the line before it.
    pub failure_lines: u64,
    pub failure: String,
    pub before_failure: String,
}

impl Printed {
    /// Returns whether someone may be waiting for this line.
    pub fn add(&mut self, line: &str, forward: &Forward) -> bool {
        if line.is_empty() {
            return false;
        }
        let kept = truncate(line, LINE_LIMIT);
        if self.tail.len() == TAIL_LINES {
            self.tail.pop_front();
        }
        self.tail.push_back(kept.into());
        if self.panic.is_none() && (line.starts_with("panic: ") || line.starts_with("fatal error: ")) {
            self.panic = Some(kept.into());
        }
        let Forward::Agent { readiness, .. } = forward else { return false };
        if readiness.failure_output.iter().any(|text| line.contains(text)) {
            self.failure_lines += 1;
            self.failure = kept.into();
            self.before_failure = self.tail.iter().nth_back(1).cloned().unwrap_or_default();
            return true;
        }
        let is_ready = readiness.ready_output.as_ref().is_some_and(|text| line.contains(text));
        self.ready_lines += u64::from(is_ready);
        is_ready
    }
}

/// Reads a stream to its end in a thread. If the supervisor's own output blocks, only the agent waits.
pub fn follow(
    stream: impl Read + Send + 'static,
    mut own_output: impl Write + Send + 'static,
    forward: Forward,
    printed: watch::Sender<Printed>,
) -> io::Result<()> {
    let read = move || {
        let mut stream = BufReader::new(stream);
        let mut piece = Vec::new();
        while stream.by_ref().take(PIECE_LIMIT).read_until(b'\n', &mut piece).is_ok_and(|length| length > 0) {
            let line = String::from_utf8_lossy(&piece);
            printed.send_if_modified(|printed| printed.add(line.trim_end(), &forward));
            if matches!(&forward, Forward::Agent { hidden_levels, .. } if !hidden_levels.hide(&line)) {
                // The agent must keep running when the log's disk is full.
                drop(own_output.write_all(&piece));
            }
            piece.clear();
        }
    };
    std::thread::Builder::new().name("output".into()).spawn(read).map(drop)
}
