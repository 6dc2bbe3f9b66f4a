//! Tests that modules depend on each other in one direction only.

use std::{collections::BTreeSet, fs, path::Path};

/// The modules that each module may use. They must be above it in this list, so that no circle is possible.
const ALLOWED: &[(&str, &[&str])] = &[
    ("log_limiter", &[]),
    ("probe", &[]),
    ("api", &[]),
    ("kubernetes", &[]),
    ("revisions", &["api"]),
    ("fleets", &["api", "kubernetes", "revisions"]),
    ("agent_status", &["log_limiter", "api", "kubernetes"]),
    ("ui", &["api", "kubernetes", "fleets", "agent_status"]),
    ("effective_configs", &["api", "kubernetes", "revisions", "fleets"]),
    ("certificates", &["log_limiter", "api", "kubernetes"]),
    ("authentication", &["log_limiter", "api", "kubernetes", "fleets", "certificates"]),
    ("custom_messages", &["log_limiter", "api", "kubernetes", "fleets", "agent_status", "authentication"]),
    (
        "controllers",
        &[
            "log_limiter",
            "api",
            "kubernetes",
            "fleets",
            "revisions",
            "agent_status",
            "effective_configs",
            "certificates",
        ],
    ),
    ("forecast", &["api", "kubernetes", "revisions", "fleets", "agent_status", "effective_configs", "controllers"]),
    (
        "bridge",
        &[
            "log_limiter",
            "api",
            "kubernetes",
            "revisions",
            "fleets",
            "agent_status",
            "effective_configs",
            "certificates",
            "authentication",
        ],
    ),
];

#[test]
fn modules_use_only_their_allowed_dependencies() {
    for (line, (module, allowed)) in ALLOWED.iter().enumerate() {
        let is_above = |name: &&str| ALLOWED[..line].iter().any(|(above, _)| above == name);
        assert!(allowed.iter().all(is_above), "{module} may use only modules above it in this list");
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut faults = Vec::new();
    for entry in fs::read_dir(&source).unwrap() {
        let path = entry.unwrap().path();
        let module = path.file_stem().unwrap().to_string_lossy().into_owned();
        if ["lib", "main", "run", "command_line", "fuzz", "tests"].contains(&module.as_str()) {
            continue;
        }
        let Some((_, allowed)) = ALLOWED.iter().find(|(name, _)| *name == module) else {
            faults.push(format!("{module} has no line in the list of modules"));
            continue;
        };
        let mut used = BTreeSet::new();
        collect_uses(&path, &mut used);
        used.remove(&module);
        // Only tests can use it, for the bounds on what an input costs.
        used.remove("fuzz");
        faults.extend(
            used.iter().filter(|name| !allowed.contains(&name.as_str())).map(|name| format!("{module} uses {name}")),
        );
    }
    assert_eq!(faults, Vec::<String>::new());
}

/// Collects the first segment of each `crate::…` path outside of comments.
fn collect_uses(path: &Path, used: &mut BTreeSet<String>) {
    if path.is_dir() {
        for entry in fs::read_dir(path).unwrap() {
            collect_uses(&entry.unwrap().path(), used);
        }
        return;
    }
    let text = fs::read_to_string(path).unwrap();
    let code = text.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n");
    for (_, rest) in code.match_indices("crate::").map(|(at, found)| code.split_at(at + found.len())) {
        match rest.strip_prefix('{') {
            Some(group) => used.extend(top_level_names(group)),
            None => used.extend(rest.split(|letter: char| !is_in_name(letter)).next().map(str::to_owned)),
        }
    }
}

fn is_in_name(letter: char) -> bool {
    letter.is_alphanumeric() || letter == '_'
}

/// Returns `a` and `b` for the rest of `use crate::{a, b::{c, d}}` after its first brace.
fn top_level_names(group: &str) -> Vec<String> {
    let (mut depth, mut names, mut word, mut head) = (0, Vec::new(), String::new(), true);
    for letter in group.chars() {
        match letter {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                names.push(std::mem::take(&mut word));
                head = true;
            }
            ':' if depth == 0 => head = false,
            letter if depth == 0 && head && is_in_name(letter) => word.push(letter),
            _ => {}
        }
    }
    names.push(word);
    names.retain(|name| !name.is_empty());
    names
}
