//! Compares the pipelines of two revisions. A collector runs without complaint if its data no longer reaches a backend.

use std::collections::BTreeSet;

use opamp_operator_api::selector::AttributeSelector;

use super::{
    budget::Budget,
    component_lists::normalized_id,
    files::Files,
    findings::Findings,
    node::Node,
    samples::Samples,
    unknown_text::{has_placeholder, is_unknown},
};
use crate::revisions::revision::Revision;

/// Maximum number of losses to report.
const MAX_LOSSES: usize = 16;

const PIPELINES: &[&str] = &["service", "pipelines"];

/// Returns a message for each pipeline that goes away or loses an exporter, for any agent of the fleet with this selector.
#[must_use]
pub fn find_lost_exporters(before: &Revision, after: &Revision, selector: &AttributeSelector) -> Vec<String> {
    let revisions = [Files::of(before), Files::of(after)];
    let samples = Samples::for_files(&revisions.each_ref(), selector);
    let mut budgets = [Budget::default(), Budget::default()];
    let mut losses = BTreeSet::new();
    for sample in samples.iter() {
        let [old, new] = [0, 1].map(|side| {
            // The compiler reports the mistakes of each revision.
            revisions[side].config_for(&sample, &mut budgets[side], &mut Findings::new(&revisions[side]))
        });
        let (Ok(old), Ok(new)) = (old, new) else { break };
        // An agent that gets no file keeps its configuration.
        let (Some(old), Some(new)) = (old, new) else { continue };
        if !new.has_unknown_file {
            losses.extend(compare(&old.root, &new.root));
        }
    }
    losses.into_iter().take(MAX_LOSSES).collect()
}

fn compare(old: &Node, new: &Node) -> Vec<String> {
    let mut losses = Vec::new();
    let may_have_any_pipeline = new.is_unknown_at(PIPELINES);
    for (name, pipeline) in old.get(PIPELINES).into_iter().flat_map(Node::entries) {
        let shown =
            if has_placeholder(name) { "whose name depends on the agent".into() } else { pipeline.place.quote(name) };
        let Some(successor) = new.get(&["service", "pipelines", name]) else {
            if !may_have_any_pipeline {
                losses.push(format!("the pipeline {shown} goes away"));
            }
            continue;
        };
        if successor.is_unknown_at(&["exporters"]) {
            continue;
        }
        let kept: BTreeSet<_> = exporters(successor).map(|(id, _)| normalized_id(id)).collect();
        for (id, item) in exporters(pipeline).filter(|(id, _)| !kept.contains(&normalized_id(id))) {
            let id = if is_unknown(id) { "whose name depends on the agent".into() } else { item.place.quote(id) };
            losses.push(format!("the pipeline {shown} loses the exporter {id}"));
        }
    }
    losses
}

fn exporters(pipeline: &Node) -> impl Iterator<Item = (&str, &Node)> {
    let items = pipeline.get(&["exporters"]).map_or(&[][..], Node::items);
    items.iter().filter_map(|item| Some((item.as_text()?, item)))
}
