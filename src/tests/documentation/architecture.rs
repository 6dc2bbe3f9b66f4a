//! Tests that the functions named in `docs/architecture.md` are in the files that it names.

use super::text_of;

#[test]
fn architecture_page_names_the_correct_file_for_each_function() {
    let page = text_of("docs/architecture.md");
    let steps: Vec<_> = page.lines().filter(|line| line.starts_with("| [")).collect();
    assert!(!steps.is_empty(), "the form of the page has changed");
    for step in steps {
        let file = step.split("](../").nth(1).and_then(|rest| rest.split(')').next()).expect(step);
        let function = step.split('`').nth(1).expect(step);
        let source = text_of(file);
        assert!(["(", "<"].iter().any(|end| source.contains(&format!("fn {function}{end}"))), "{step}");
    }
}
