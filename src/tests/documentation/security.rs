//! Tests that the tests in `docs/security-appendix.md` exist.

use super::{names::all_tests, text_of};

const PAGE: &str = "docs/security-appendix.md";

/// Returns the names of tests in a text: all code spans with `::`, except the target of the audit log.
fn tests_in(text: &str) -> impl Iterator<Item = &str> {
    let quoted = text.split('`').skip(1).step_by(2);
    quoted
        .filter(|name| name.contains("::") && *name != "e2e::" && *name != "integration::")
        .filter(|name| !name.starts_with("opamp_operator::"))
}

#[test]
fn each_test_that_is_named_exists() {
    let (tests, page) = (all_tests(), text_of(PAGE));
    let prose = page.lines().filter(|line| !line.starts_with("```"));
    let missing: Vec<_> = prose.flat_map(tests_in).filter(|name| !tests.contains(*name)).collect();
    assert_eq!(missing, Vec::<&str>::new());
}
