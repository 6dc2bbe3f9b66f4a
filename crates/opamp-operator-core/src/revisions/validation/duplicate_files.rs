//! Finds file names that one agent could receive twice.

use opamp_operator_api::{agent_fleet::RemoteConfigEntry, remote_config::ConfigFile};

use super::selector_overlap::are_mutually_exclusive;

/// Maximum number of clashes to report.
const MAX_CLASHES: usize = 8;

/// An entry of a fleet, with the files of its `RemoteConfig`.
type EntryFiles<'a> = (&'a RemoteConfigEntry, &'a [ConfigFile]);

/// Returns a message for each pair of entries that could give one agent two files with the same name, or a file with an
/// empty name next to another file. File names are the keys of a map in the protocol (CFG-12), and only a single file
/// may have an empty name (CFG-13). Also finds clashes within one entry.
pub fn find_clashes(entries: &[EntryFiles<'_>]) -> Vec<String> {
    let within = entries.iter().filter_map(clash_within);
    let pairs = entries
        .iter()
        .enumerate()
        .flat_map(|(index, first)| entries[index + 1..].iter().filter_map(move |second| clash_between(first, second)));
    within.chain(pairs).take(MAX_CLASHES).collect()
}

fn clash_within((entry, files): &EntryFiles<'_>) -> Option<String> {
    let clashing = |(index, file): &(usize, &ConfigFile)| files[index + 1..].iter().any(|other| clash(file, other));
    let (_, ConfigFile { name, .. }) = files.iter().enumerate().find(clashing)?;
    Some(format!(
        "RemoteConfig {}: the file name {name:?} is not unique, or another file has an empty name",
        entry.name
    ))
}

fn clash_between((first, files): &EntryFiles<'_>, (second, others): &EntryFiles<'_>) -> Option<String> {
    let (one, other) = files
        .iter()
        .find_map(|one| others.iter().find(|other| clash(one, other)).map(|other| (&one.name, &other.name)))?;
    if are_mutually_exclusive(first.selector.as_ref(), second.selector.as_ref()) {
        return None;
    }
    let what = if one == other {
        format!("the file {one:?}")
    } else {
        format!("{one:?} and {other:?} (a file without a name must be the only one)")
    };
    Some(format!(
        "an agent could receive {what} from RemoteConfig {} and RemoteConfig {}: rename one, or give both entries selectors that \
         exclude each other on a key",
        first.name, second.name,
    ))
}

fn clash(one: &ConfigFile, other: &ConfigFile) -> bool {
    one.name == other.name || one.name.is_empty() || other.name.is_empty()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use opamp_operator_api::selector::AttributeSelector;

    use super::*;

    fn os(value: &str) -> AttributeSelector {
        let match_attributes = BTreeMap::from([("os.type".into(), value.into())]);
        AttributeSelector { match_attributes, ..AttributeSelector::default() }
    }

    type Entry = (RemoteConfigEntry, Vec<ConfigFile>);

    fn entry(remote_config: &str, selector: Option<AttributeSelector>, files: &[&str]) -> Entry {
        let file = |name: &&str| ConfigFile {
            name: (*name).into(),
            content_type: None,
            role: None,
            body: None,
            body_from: None,
        };
        (RemoteConfigEntry { name: remote_config.into(), selector }, files.iter().map(file).collect())
    }

    fn clashes(entries: &[Entry]) -> Vec<String> {
        find_clashes(&entries.iter().map(|(entry, files)| (entry, &files[..])).collect::<Vec<_>>())
    }

    #[test]
    fn equal_file_names_clash_if_one_agent_can_get_both_files() {
        for (case, (selector, files), (other_selector, other_files), expected) in [
            ("different names", (None, &["a"][..]), (None, &["b"][..]), 0),
            ("one name for all", (None, &["x", "a"]), (None, &["a"]), 1),
            ("one name, one selector", (Some(os("linux")), &["a"]), (None, &["a"]), 1),
            ("one name, the same selector", (Some(os("linux")), &["a"]), (Some(os("linux")), &["a"]), 1),
            (
                "one name, selectors that exclude each other",
                (Some(os("linux")), &["a"]),
                (Some(os("windows")), &["a"]),
                0,
            ),
            ("no name beside another", (None, &[""]), (Some(os("linux")), &["a"]), 1),
            ("no name elsewhere", (Some(os("windows")), &[""]), (Some(os("linux")), &["a"]), 0),
            ("twice in itself", (None, &["a", "a"]), (None, &["b"]), 1),
            ("no name in itself", (None, &["a", ""]), (Some(os("linux")), &[]), 1),
        ] {
            let entries = [entry("first", selector, files), entry("second", other_selector, other_files)];
            assert_eq!(clashes(&entries).len(), expected, "{case}");
        }
    }

    #[test]
    fn clash_message_names_the_file_and_both_remote_configs() {
        let entries = ["base", "gpu"].map(|name| entry(name, None, &["rules.yaml"]));
        let [message] = &clashes(&entries)[..] else { panic!("one clash") };
        assert!(["\"rules.yaml\"", "base", "gpu"].iter().all(|word| message.contains(word)), "{message}");
    }

    #[test]
    fn limits_the_number_of_reported_clashes() {
        let entries: Vec<_> = (0..64).map(|_| entry("x", None, &["a"])).collect();
        assert_eq!(clashes(&entries).len(), MAX_CLASHES);
    }
}
