//! Tests that `docs/operations.md` has a line for each metric.

use std::{collections::BTreeSet, fs};

use super::{files_below, text_of};

/// Returns the names in `registry.register("name", …)` and `encoder.encode_descriptor("name", …)`, with the prefix
/// `opamp_operator_`. They are read from the source, because the registry does not show a family that has no labels
/// yet.
fn registered() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let files = ["src", "crates"].map(|folder| files_below(folder, "rs")).concat();
    for file in files.into_iter().filter(|file| !file.ends_with(file!())) {
        let source = fs::read_to_string(file).unwrap();
        let calls = ["registry.register(", "encoder.encode_descriptor(", "&mut encoder,"];
        let arguments = calls.iter().flat_map(|call| source.split(call).skip(1));
        let literals = arguments.filter_map(|arguments| arguments.trim_start().strip_prefix('"')?.split('"').next());
        names.extend(literals.map(|name| format!("opamp_operator_{name}")));
    }
    names
}

#[test]
fn operations_page_lists_exactly_the_registered_metrics() {
    let page = text_of("docs/operations.md");
    let names = page.lines().filter_map(|line| line.strip_prefix("| `opamp_operator_")?.split('`').next());
    let told: BTreeSet<_> = names.map(|name| format!("opamp_operator_{}", name.trim_end_matches("_total"))).collect();
    assert_eq!(told, registered());
}
