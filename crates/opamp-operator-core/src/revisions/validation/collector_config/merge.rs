//! Merges files like a supervisor, and warns about what gets lost. Maps merge; all other values replace each other.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use opamp::text::shorten;

use super::{
    findings::Findings,
    node::{Content, Node},
};

/// Maximum number of parts that a key such as `a::b` is split into. This limits the depth of a document.
const MAX_KEY_PARTS: usize = 8;
/// Maximum length of a key in a path, in bytes.
const MAX_KEY_BYTES: usize = 64;
/// The number of keys of a path, and of items of a list, that a warning names.
const SHOWN_NAMES: usize = 6;

/// Adds a file to the files before it.
pub(super) fn merge_file(config: &mut Node, file: Node, findings: &mut Findings<'_>) {
    let mut merger = Merger { path: Vec::new(), findings: Some(findings) };
    merger.merge(config, nest_keys(file));
}

/// Replaces each key `a::b` outside of lists with two nested keys, as the collector does.
fn nest_keys(node: Node) -> Node {
    let Content::Map(entries) = node.content else { return node };
    let mut nested = Node { place: node.place, content: Content::Map(BTreeMap::new()) };
    for (key, child) in entries {
        let place = child.place;
        let wrap = |inner, part: &str| Node { place, content: Content::Map([(part.into(), inner)].into()) };
        let parts: Vec<_> = key.splitn(MAX_KEY_PARTS, "::").collect();
        let wrapped = parts.into_iter().rfold(nest_keys(child), wrap);
        Merger { path: Vec::new(), findings: None }.merge(&mut nested, wrapped);
    }
    nested
}

struct Merger<'a, 'b> {
    /// The keys above the nodes that are being merged.
    path: Vec<String>,
    /// `None` within one file.
    findings: Option<&'a mut Findings<'b>>,
}

impl Merger<'_, '_> {
    fn merge(&mut self, earlier: &mut Node, later: Node) {
        match (&mut earlier.content, later.content) {
            (Content::Map(entries), Content::Map(more)) => self.merge_maps(entries, more),
            // Both supervisors join these lists, so that no file removes an extension of another.
            (Content::List(items), Content::List(more)) if self.path == ["service", "extensions"] => items.extend(more),
            (_, content) => {
                let later = Node { place: later.place, content };
                self.report_loss(earlier, &later);
                *earlier = later;
            }
        }
    }

    fn merge_maps(&mut self, entries: &mut BTreeMap<String, Node>, more: BTreeMap<String, Node>) {
        for (key, later) in more {
            match entries.entry(key) {
                Entry::Vacant(vacant) => _ = vacant.insert(later),
                Entry::Occupied(mut earlier) => {
                    self.path.push(shorten(earlier.key(), MAX_KEY_BYTES));
                    self.merge(earlier.get_mut(), later);
                    self.path.pop();
                }
            }
        }
    }

    fn report_loss(&mut self, earlier: &Node, later: &Node) {
        let Some(findings) = &mut self.findings else { return };
        let path = later.place.quote(&self.path[..self.path.len().min(SHOWN_NAMES)].join("."));
        let source = findings.describe_file(earlier.place);
        let message = match (&earlier.content, &later.content) {
            (Content::Map(_) | Content::List(_), Content::Null) if !earlier.is_empty() => {
                format!("{path} has no value, which erases what {source} has there; remove the key")
            }
            (Content::List(old), Content::List(new)) if !later.is_unknown() => {
                let Some(lost) = describe_lost_items(old, new, &self.path) else { return };
                format!(
                    "the list {path} replaces that of {source}, and drops {lost}; lists do not merge, so repeat all items"
                )
            }
            _ => return,
        };
        findings.warn(later.place, &message);
    }
}

fn describe_lost_items(old: &[Node], new: &[Node], path: &[String]) -> Option<String> {
    let kept: BTreeSet<_> = new.iter().map(|item| item.content.fingerprint()).collect();
    let lost: Vec<_> = old.iter().filter(|item| !kept.contains(&item.content.fingerprint())).collect();
    let first = lost.first()?;
    // A plan is public. Only the lists of a pipeline are certain to contain no credentials.
    let is_in_pipeline = matches!(path, [service, pipelines, _, _] if service == "service" && pipelines == "pipelines");
    if !is_in_pipeline || lost.len() > SHOWN_NAMES {
        return Some(format!("{} of its items", lost.len()));
    }
    let names: Vec<_> = lost.iter().filter_map(|item| item.as_text()).collect();
    Some(first.place.quote(&names.join(", ")))
}
