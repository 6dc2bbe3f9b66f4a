//! Tests that each kind of offer or message lives in its own files. `docs/architecture.md` lists the shared ones.

use super::file_sizes::rust_files;

/// For each kind: the words that name it in lower-case code, and parts of the paths of its own files.
const KINDS: [(&[&str], &[&str]); 5] = [
    (&["package"], &["package"]),
    (&["own_metrics", "ownmetrics", "other_connections", "destinationkind", "destinations("], &[]),
    // The timer `next_command_at` serves all commands, and knows none of them.
    (&["::restart", "spec.restart", "expects_restart", "requestedcommands"], COMMAND_FILES),
    (&["::reidentify(", "spec.reidentify", ".new_uid", "approved_as", "requestedcommands"], COMMAND_FILES),
    // The capabilities that an agent reports are a part of its status, with or without custom messages.
    (&["custom_message", "custommessage", "customcapability", "_custom_capabilities"], &["/custom", "/senders.rs"]),
];
const COMMAND_FILES: &[&str] = &["/commands.rs", "/restart.rs", "agent_summary/requests.rs"];

#[test]
fn at_most_six_shared_files_have_code_for_one_kind() {
    let mut files = rust_files();
    // The schema of the custom resources must declare the fields, conditions and reasons of all kinds.
    files.retain(|(path, _)| !path.contains("tests") && !path.contains("/fuzz/") && !path.starts_with("src/api/"));
    for (words, own) in KINDS {
        let shared = files.iter().filter(|(path, _)| !own.iter().any(|part| path.contains(part)));
        let naming = shared.filter(|(_, text)| code(text).any(|line| words.iter().any(|word| line.contains(word))));
        let paths: Vec<_> = naming.map(|(path, _)| path).collect();
        assert!((1..=6).contains(&paths.len()), "too many or no shared files contain {words:?}: {paths:#?}");
    }
}

/// Returns the lines in lower case, without tests, comments and declarations of modules.
fn code(text: &str) -> impl Iterator<Item = String> {
    let lines = text.lines().map(str::trim).take_while(|line| !line.ends_with("mod tests {"));
    lines.filter(|line| !["//", "mod ", "pub mod "].iter().any(|start| line.starts_with(start))).map(str::to_lowercase)
}
