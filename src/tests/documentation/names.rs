//! Reads the names of all tests from the source, because the tests in `tests/` are in other binaries.

use std::{collections::BTreeSet, fs, path::Path};

use super::{files_below, root};

/// Returns the names of all tests as `cargo test` prints them. Tests in `crates/` have the crate as a prefix, tests in
/// `tests/` the binary.
pub(super) fn all_tests() -> BTreeSet<String> {
    let files = ["src", "crates", "tests"].map(|folder| files_below(folder, "rs")).concat();
    files.iter().flat_map(|file| tests_in(&fs::read_to_string(file).unwrap(), &module_of(file))).collect()
}

/// Returns the module of a file: `src/bridge/mod.rs` is `bridge`, `crates/opamp/src/session/mod.rs` is
/// `opamp::session`, `tests/e2e/crowds.rs` is `e2e::crowds`.
fn module_of(file: &Path) -> String {
    let relative = file.strip_prefix(root()).unwrap().with_extension("");
    let names = relative.iter().skip(1).map(|name| name.to_str().unwrap().replace('-', "_"));
    let mut names: Vec<_> = names.filter(|name| name != "src").collect();
    // A crate's integration tests are named after their binary, like those in `tests/`.
    if relative.starts_with("crates") && relative.iter().nth(2).is_some_and(|folder| folder == "tests") {
        names.drain(..2);
    }
    let end = names.len() - usize::from(["mod", "main", "lib"].contains(&names.last().unwrap().as_str()));
    names[..end].join("::")
}

/// Returns the functions after `#[test]`, `#[tokio::test]` and `over!`, inside and outside of unindented
/// `mod name { … }` blocks.
fn tests_in(text: &str, module: &str) -> Vec<String> {
    let (mut tests, mut inner, mut is_test) = (Vec::new(), None, false);
    for line in text.lines() {
        if let Some(name) = line.strip_prefix("mod ").and_then(|rest| rest.strip_suffix(" {")) {
            inner = Some(name);
        } else if line == "}" {
            inner = None;
        }
        let line = line.trim_start();
        is_test |= line.starts_with("#[test]") || line.starts_with("#[tokio::test") || line.starts_with("over!(");
        let function = line.strip_prefix("async ").unwrap_or(line).strip_prefix("fn ");
        if let Some(name) = function.and_then(|rest| rest.split('(').next())
            && std::mem::take(&mut is_test)
        {
            tests.push(join(&inner.map_or_else(|| module.to_owned(), |inner| join(module, inner)), name));
        }
    }
    tests
}

fn join(module: &str, name: &str) -> String {
    if module.is_empty() { name.to_owned() } else { format!("{module}::{name}") }
}
