//! Tests the limit on the length of files. `clippy.toml` has the limit for functions.

use std::{fs, path::Path};

#[test]
fn no_rust_file_has_more_than_500_lines() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut paths = ["src", "crates", "tests"].map(|folder| root.join(folder)).to_vec();
    let mut too_long = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|it| it == "rs")
            && fs::read_to_string(&path).unwrap().lines().count() > 500
        {
            too_long.push(path);
        }
    }
    assert!(too_long.is_empty(), "split these files: {too_long:?}");
}
