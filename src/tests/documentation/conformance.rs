//! Tests that the tests in `docs/conformance.md` exist.

use super::{names::all_tests, text_of};

#[test]
fn each_test_that_is_named_exists() {
    let page = text_of("docs/conformance.md");
    let cells = page.lines().filter(|line| line.starts_with('|')).flat_map(|line| line.split(" | "));
    let of_tests = cells.filter(|cell| cell.starts_with('`') || cell.ends_with(" |"));
    let named: Vec<_> =
        of_tests.flat_map(|cell| cell.split('`').skip(1).step_by(2)).filter(|name| name.contains("::")).collect();
    assert!(!named.is_empty(), "the form of the page has changed");

    let tests = all_tests();
    let missing: Vec<_> = named.into_iter().filter(|name| !tests.contains(*name)).collect();
    assert_eq!(missing, Vec::<&str>::new());
}
