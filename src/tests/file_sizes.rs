//! Tests the limit on the length of files. `clippy.toml` has the limit for functions.

use std::{fs, path::Path};

#[test]
fn no_rust_file_has_more_than_500_lines() {
    let too_long: Vec<_> =
        rust_files().into_iter().filter(|(_, text)| text.lines().count() > 500).map(|(path, _)| path).collect();
    assert!(too_long.is_empty(), "split these files: {too_long:?}");
}

/// Returns the relative path and the text of each Rust file.
pub(super) fn rust_files() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (mut paths, mut files) = (["src", "crates", "tests"].map(|folder| root.join(folder)).to_vec(), Vec::new());
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|it| it == "rs") {
            files.push((path.strip_prefix(root).unwrap().display().to_string(), fs::read_to_string(&path).unwrap()));
        }
    }
    files
}
