//! Tests that `docs/runbook.md` links each symptom to a section.

use super::text_of;

#[test]
fn each_symptom_of_the_runbook_has_a_section() {
    let page = text_of("docs/runbook.md");
    let sections: Vec<_> = page.split("\n## ").skip(1).collect();
    let symptoms: Vec<_> = page
        .split("\n## ")
        .next()
        .expect("a first part")
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split("](#").nth(1))
        .collect();
    assert!(!symptoms.is_empty(), "the form of the page has changed");
    for symptom in symptoms {
        let anchor = symptom.split(')').next().expect("a link ends");
        let is_meant = |section: &&str| {
            section.lines().next().is_some_and(|title| title.to_lowercase().replace(' ', "-") == anchor)
        };
        assert!(sections.iter().any(is_meant), "no section for {anchor}");
    }
}
