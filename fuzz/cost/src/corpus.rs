//! Runs a fuzz target on the stable toolchain: without coverage, and with the same inputs each time.

use std::{fs, panic::catch_unwind, path::Path};

use proptest::{
    strategy::{Strategy as _, ValueTree as _},
    test_runner::TestRunner,
};

/// The number of mutated inputs for each target. They take about a second without optimisation.
const MUTATED_INPUTS: u32 = 3_000;

/// Calls `target` with each file in `fuzz/corpus/<name>`, with each of its prefixes, and with mutations of the files.
pub fn run_corpus(name: &str, target: fn(&[u8])) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus").join(name);
    let mut corpus: Vec<_> =
        fs::read_dir(folder).unwrap().map(|file| fs::read(file.unwrap().path()).unwrap()).collect();
    corpus.sort();
    let prefixes = corpus.iter().flat_map(|file| (0..=file.len()).map(|length| file[..length].to_vec()));
    let mut random = TestRunner::deterministic();
    for input in prefixes.chain((0..MUTATED_INPUTS).map(|_| mutate(&corpus, &mut random))) {
        assert!(
            catch_unwind(|| crate::run(name, target, &input)).is_ok(),
            "{name} fails for b\"{}\"",
            input.escape_ascii()
        );
    }
}

/// Returns a file of the corpus with up to three changes. Most keep the length, so that length fields stay valid.
fn mutate(corpus: &[Vec<u8>], random: &mut TestRunner) -> Vec<u8> {
    let mut below = |limit: usize| (0..limit.max(1)).new_tree(random).unwrap().current();
    let mut input = corpus[below(corpus.len())].clone();
    for _ in 0..=below(3) {
        let at = below(input.len());
        match (below(6), input.get_mut(at)) {
            (0..=2, Some(byte)) => *byte ^= 1 << below(8),
            (3, Some(byte)) => *byte = [0x00, 0x01, 0x7e, 0x7f, 0x80, 0xff][below(6)],
            (4, Some(_)) => _ = input.remove(at),
            _ => {
                let other = &corpus[below(corpus.len())];
                input.splice(at..at, other[below(other.len())..].iter().copied());
            }
        }
    }
    input
}
