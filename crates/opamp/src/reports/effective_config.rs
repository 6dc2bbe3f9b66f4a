//! Summarises an agent's effective configuration. The record keeps only its hash and size; the caller gets the text.

use std::{collections::BTreeMap, fmt};

use super::{attribute_map::AttributeMap, words::Words};
use crate::{messages::AgentConfigFile, offers::OfferHash, text::shorten};

/// Maximum number of stored roles, and maximum length of each role and file name in bytes.
const ROLES_LIMIT: usize = 8;
const TEXT_LIMIT: usize = 96;

/// The text of an effective configuration. The session passes it on once and does not keep it. `Debug` omits the
/// content, because it may contain secrets.
///
/// The bodies are slices of the agent's message: storing one of them keeps the whole message in memory.
#[derive(Clone, Default, PartialEq)]
pub struct EffectiveConfigText {
    /// The files by name. The name may be empty if there is only one file (CFG-13).
    pub files: BTreeMap<String, AgentConfigFile>,
}

impl fmt::Debug for EffectiveConfigText {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("EffectiveConfigText").field("files", &self.files.len()).finish_non_exhaustive()
    }
}

/// A summary of the agent's effective configuration.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EffectiveConfigSummary {
    /// SHA-256 over the files in the order of their names.
    pub hash: [u8; 32],
    /// Total size of all bodies in bytes.
    pub size: usize,
    /// The roles of the first files that have one, by name.
    pub roles: Option<AttributeMap>,
    /// The words in the bodies.
    pub words: Words,
    /// Whether the files are exactly those of an offer that the agent has reported on.
    pub is_echo: bool,
    /// Whether the agent has reported on another offer since. Some clients send their files only in a full report.
    pub is_outdated: bool,
}

/// Returns the hash and the total size of the files. Their bodies are opaque bytes (CFG-14).
#[must_use]
pub fn summarise(text: &EffectiveConfigText) -> EffectiveConfigSummary {
    let files = text.files.iter().map(|(name, file)| ((&**name, &*file.content_type, &*file.body), &*file.role));
    let roles = text.files.iter().filter(|(_, file)| !file.role.is_empty()).take(ROLES_LIMIT);
    let roles: AttributeMap =
        roles.map(|(name, file)| (shorten(name, TEXT_LIMIT), shorten(&file.role, TEXT_LIMIT))).collect();
    let mut words = Words::default();
    text.files.values().for_each(|file| words.add(&file.body));
    EffectiveConfigSummary {
        words,
        is_echo: false,
        is_outdated: false,
        hash: *OfferHash::of_files_with_roles(files).as_bytes(),
        size: text.files.values().map(|file| file.body.len()).sum(),
        roles: roles.unless_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(files: &[(&str, &str, &[u8])]) -> EffectiveConfigText {
        let files = files.iter().map(|(name, content_type, body)| {
            let file = AgentConfigFile {
                body: body.to_vec().into(),
                content_type: (*content_type).into(),
                role: String::new(),
            };
            ((*name).into(), file)
        });
        EffectiveConfigText { files: files.collect() }
    }

    #[test]
    fn effective_config_size_sums_bodies_and_hash_covers_every_part() {
        // CFG-13, CFG-14
        let all = [
            text(&[]),
            text(&[("", "", b"")]),
            text(&[("a", "", b"b")]),
            text(&[("", "a", b"b")]),
            text(&[("a", "", b"\0\xff")]),
            text(&[("a", "", b"b"), ("c", "", b"d")]),
            text(&[("a", "", b"bc"), ("d", "", b"")]),
        ];
        assert_eq!(all.clone().map(|text| summarise(&text).size), [0, 0, 1, 1, 2, 2, 2]);
        let hashes: std::collections::BTreeSet<_> = all.iter().map(|text| summarise(text).hash).collect();
        assert_eq!(hashes.len(), all.len());
    }

    #[test]
    fn empty_effective_config_hashes_to_sha256_of_no_bytes() {
        let hash = summarise(&text(&[])).hash;
        assert_eq!(hash[..4], [0xe3, 0xb0, 0xc4, 0x42]);
    }

    #[test]
    fn effective_config_debug_output_hides_text() {
        let shown = format!("{:?}", text(&[("name", "", b"secret")]));
        assert_eq!(shown, "EffectiveConfigText { files: 1, .. }");
    }
}
