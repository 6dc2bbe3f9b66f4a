//! Finds what the merged files of an agent lack: pipelines, their receivers and exporters, and definitions.

use std::collections::{BTreeMap, BTreeSet};

use opamp::text::shorten;

use super::{
    component_lists::{COMPONENT_SECTIONS, ComponentList, PIPELINE_LISTS, SERVICE_LIST, normalized_id},
    findings::{Findings, Need},
    node::{Node, Place},
    suggestion::nearest,
    unknown_text::{is_unknown, known_start},
};
use crate::revisions::yaml::Quoting;

/// With more unknown IDs than this, a section counts as defining every component.
const MAX_UNKNOWN_IDS: usize = 16;
/// Maximum length of a pipeline's name in a [`Need`], in bytes.
const MAX_NAME_BYTES: usize = 256;

const PIPELINES: &[&str] = &["service", "pipelines"];

/// A component in a list of the service or of a pipeline.
struct Use<'a> {
    id: String,
    place: Place,
    list: ComponentList,
    /// `None` for an extension.
    pipeline: Option<&'a str>,
}

/// The components of one section.
#[derive(Default)]
struct Definitions<'a> {
    ids: BTreeMap<String, &'a Node>,
    /// The beginnings of the IDs whose rest is unknown.
    unknown: Vec<&'a str>,
}

type Sections<'a> = BTreeMap<&'static str, Definitions<'a>>;

pub(super) fn check(root: &Node, findings: &mut Findings<'_>) {
    let sections: Sections<'_> =
        COMPONENT_SECTIONS.iter().map(|key| (*key, Definitions::of(root.get(&[key])))).collect();
    let uses = uses(root);
    check_pipelines(root, findings);
    uses.iter().for_each(|used| check_definition(used, &sections, findings));
    if !has_unknown_lists(root) {
        check_connectors(&uses, &sections["connectors"], findings);
    }
    if !root.is_unknown_at(&["service", "extensions"]) {
        check_authenticators(&uses, &sections, findings);
    }
}

/// Returns whether the files look like a whole configuration, and not like an addition to other files.
pub(super) fn has_receivers_and_exporters(root: &Node) -> bool {
    ["receivers", "exporters"].iter().all(|key| root.get(&[key]).is_some_and(|section| !section.is_empty()))
}

fn pipelines(root: &Node) -> impl Iterator<Item = (&str, &Node)> {
    root.get(PIPELINES).into_iter().flat_map(Node::entries)
}

fn check_pipelines(root: &Node, findings: &mut Findings<'_>) {
    let section = root.get(PIPELINES);
    if section.is_some_and(|section| !section.is_empty()) || root.is_unknown_at(PIPELINES) {
        findings.meet(Need::Pipelines);
    } else if section.is_some() || has_receivers_and_exporters(root) {
        let message = || {
            "no file has a pipeline under service.pipelines; add one, unless a local file of the agent has it".into()
        };
        findings.miss(Need::Pipelines, section.unwrap_or(root).place, message);
    }
    for (name, pipeline) in pipelines(root).filter(|(name, _)| known_start(name) != Some("")) {
        // The check of the structure reports a pipeline that is not a map.
        let can_be_checked = pipeline.is_empty() || pipeline.as_map().is_some();
        for key in ["receivers", "exporters"] {
            let need = Need::List(shorten(name, MAX_NAME_BYTES), key);
            let list = pipeline.get(&[key]);
            if !can_be_checked || pipeline.is_unknown() || list.is_some_and(|list| !list.is_empty()) {
                findings.meet(need);
                continue;
            }
            let place = list.unwrap_or(pipeline).place;
            findings.miss(need, place, || {
                format!(
                    "the pipeline {} has no {key}; add one, unless a local file of the agent does",
                    place.quote(name)
                )
            });
        }
    }
}

fn uses(root: &Node) -> Vec<Use<'_>> {
    let mut lists = vec![(root.get(&["service", SERVICE_LIST.0]), SERVICE_LIST, None)];
    for (name, pipeline) in pipelines(root) {
        lists.extend(PIPELINE_LISTS.map(|list| (pipeline.get(&[list.0]), list, Some(name))));
    }
    let mut uses = Vec::new();
    for (node, list, pipeline) in lists {
        for item in node.map_or(&[][..], Node::items) {
            if let Some(id) = item.as_text().filter(|id| !is_unknown(id)) {
                uses.push(Use { id: normalized_id(id), place: item.place, list, pipeline });
            }
        }
    }
    uses
}

fn has_unknown_lists(root: &Node) -> bool {
    let has_unknown_list = |pipeline: &Node| PIPELINE_LISTS.iter().any(|(key, _)| pipeline.is_unknown_at(&[key]));
    root.is_unknown_at(PIPELINES) || pipelines(root).any(|(_, pipeline)| has_unknown_list(pipeline))
}

fn check_definition(used: &Use<'_>, sections: &Sections<'_>, findings: &mut Findings<'_>) {
    let (key, section_keys) = used.list;
    let candidates = || section_keys.iter().map(|section| &sections[section]);
    let need = Need::Definition(used.place, key, used.id.clone());
    if candidates().any(|definitions| definitions.may_contain(&used.id)) {
        return findings.meet(need);
    }
    findings.miss(need, used.place, || {
        let parent = used.pipeline.map(|name| format!("pipelines.{}.", used.place.quote(name))).unwrap_or_default();
        // A suggestion would tell roughly what a Secret contains.
        let similar = nearest(&used.id, candidates().flat_map(Definitions::public_ids));
        let advice = match (similar, used.place.quoting) {
            (Some(id), Quoting::Allowed) => format!("did you mean {id}?"),
            (None, _) | (_, Quoting::Forbidden) => "define it, unless a local file of the agent does".into(),
        };
        let id = used.place.quote(&used.id);
        format!("service.{parent}{key} uses {id}, but no file defines it under {}; {advice}", section_keys.join(" or "))
    });
}

/// A collector does not start if a connector is only an exporter or only a receiver.
fn check_connectors(uses: &[Use<'_>], connectors: &Definitions<'_>, findings: &mut Findings<'_>) {
    let ends: BTreeSet<_> = uses.iter().map(|used| (used.list.0, &used.id)).collect();
    for used in uses.iter().filter(|used| connectors.ids.contains_key(&used.id)) {
        let other_list = match used.list.0 {
            "receivers" => "exporters",
            "exporters" => "receivers",
            _ => continue,
        };
        let need = Need::OtherEnd(used.place, used.id.clone());
        if ends.contains(&(other_list, &used.id)) {
            findings.meet(need);
            continue;
        }
        findings.miss(need, used.place, || {
            let id = used.place.quote(&used.id);
            format!("the connector {id} has only one end; add it to the {other_list} of another pipeline")
        });
    }
}

/// A collector does not start if a component authenticates with an extension that the service does not list.
fn check_authenticators(uses: &[Use<'_>], sections: &Sections<'_>, findings: &mut Findings<'_>) {
    let listed: BTreeSet<_> = uses.iter().map(|used| (used.list.0, used.id.as_str())).collect();
    let mut authenticators = Vec::new();
    for component in listed.iter().filter_map(|(section, id)| sections[section].ids.get(*id)) {
        collect_authenticators(component, &mut authenticators);
    }
    for (id, place) in authenticators {
        let need = Need::Authenticator(place, id.clone());
        if listed.contains(&("extensions", id.as_str())) {
            findings.meet(need);
            continue;
        }
        findings.miss(need, place, || {
            let id = place.quote(&id);
            format!(
                "the authenticator {id} is not in service.extensions; add it, unless a local file of the agent does"
            )
        });
    }
}

fn collect_authenticators(settings: &Node, found: &mut Vec<(String, Place)>) {
    if let Some(node) = settings.get(&["auth", "authenticator"])
        && let Some(id) = node.as_text().filter(|id| !id.is_empty() && !is_unknown(id))
    {
        found.push((normalized_id(id), node.place));
    }
    settings.entries().for_each(|(_, child)| collect_authenticators(child, found));
}

impl<'a> Definitions<'a> {
    fn of(section: Option<&'a Node>) -> Self {
        let mut definitions = Self::default();
        let Some(section) = section else { return definitions };
        for (id, settings) in section.entries() {
            match known_start(id) {
                Some(start) => definitions.unknown.push(start),
                None => _ = definitions.ids.insert(normalized_id(id), settings),
            }
        }
        if section.as_text().is_some_and(is_unknown) || definitions.unknown.len() > MAX_UNKNOWN_IDS {
            definitions.unknown = vec![""];
        }
        definitions
    }

    fn may_contain(&self, id: &str) -> bool {
        self.ids.contains_key(id) || self.unknown.iter().any(|start| id.starts_with(start))
    }

    fn public_ids(&self) -> impl Iterator<Item = &str> {
        self.ids.iter().filter(|(_, node)| node.place.quoting == Quoting::Allowed).map(|(id, _)| id.as_str())
    }
}
