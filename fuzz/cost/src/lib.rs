//! What an input may cost, for the fuzz targets and the unit tests of all crates.

#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "a test reports a fault with a panic")]

mod corpus;

use std::time::Duration;

use cpu_time::ThreadTime;

pub use self::corpus::run_corpus;

/// A bound that grows linearly with the size of the input.
#[derive(Clone, Copy)]
pub struct Bound {
    /// Bytes that any input may have allocated at the same time.
    pub memory: u64,
    /// Further bytes for each byte of the input.
    pub memory_per_byte: u64,
}

/// Protobuf: the limit on elements allows 16 MiB, and each byte is copied a few times.
pub const MESSAGE: Bound = Bound { memory: 17 << 20, memory_per_byte: 4 };
/// Templates: the fuel allows 6.4 MB of text, in buffers that grow by doubling.
pub const TEMPLATE: Bound = Bound { memory: 16 << 20, memory_per_byte: 4 };
/// YAML: a map with one entry takes 3 bytes of text and 700 bytes of memory. Aliases may add 10,000 nodes.
pub const YAML: Bound = Bound { memory: 8 << 20, memory_per_byte: 500 };
/// Redaction: the text to redact, and the automaton that searches it.
pub const REDACTION: Bound = Bound { memory: 1 << 20, memory_per_byte: 500 };
/// Objects of the API server: an empty map in a list takes 3 bytes of text and up to 1 kB of memory.
pub const OBJECT: Bound = Bound { memory: 256 << 10, memory_per_byte: 300 };
/// All other decoders: a few buffers of a fixed size.
pub const OTHER: Bound = Bound { memory: 2 << 20, memory_per_byte: 64 };

/// CPU time for any input, and for each of its bytes. Code without optimisation needs about a tenth of it, so a slow
/// machine passes, and quadratic work on a large input does not.
const WORK: Duration = Duration::from_secs(1);
const WORK_PER_BYTE: Duration = Duration::from_micros(20);

impl Bound {
    /// Calls `process`, and panics if it costs more than an input of `input_bytes` may.
    pub fn check<T>(self, input_bytes: usize, process: impl FnOnce() -> T) -> T {
        let started = ThreadTime::now();
        let (result, memory) = peak_memory(process);
        let work = started.elapsed();
        let max_memory = self.memory + self.memory_per_byte * input_bytes as u64;
        assert!(memory <= max_memory, "{input_bytes} bytes took {memory} bytes of memory, the bound is {max_memory}");
        let max_work = WORK + WORK_PER_BYTE * u32::try_from(input_bytes).unwrap();
        assert!(work <= max_work, "{input_bytes} bytes took {work:?} of CPU, the bound is {max_work:?}");
        result
    }
}

/// Calls `process`. Also returns the most bytes that it had allocated at the same time.
pub fn peak_memory<T>(process: impl FnOnce() -> T) -> (T, u64) {
    let mut result = None;
    let allocations = allocation_counter::measure(|| result = Some(process()));
    (result.unwrap(), allocations.bytes_max)
}

/// Calls `create`. Also returns the bytes that its result keeps allocated.
pub fn kept_memory<T>(create: impl FnOnce() -> T) -> (T, usize) {
    let mut result = None;
    let allocations = allocation_counter::measure(|| result = Some(create()));
    (result.unwrap(), allocations.bytes_current.try_into().unwrap_or(0))
}

/// Runs the fuzz target with this name within its bound.
pub fn run(name: &str, target: fn(&[u8]), input: &[u8]) {
    let bound = match name {
        "client" | "message" | "session" => MESSAGE,
        "template" => TEMPLATE,
        "effective_config" => YAML,
        "redaction" => REDACTION,
        "object" => OBJECT,
        _ => OTHER,
    };
    bound.check(input.len(), || target(input));
}
