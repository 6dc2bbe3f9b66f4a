//! Checks the keys and shapes that all collectors have in common. The settings of components are not checked.

use std::collections::BTreeSet;

use super::{
    component_lists::{COMPONENT_SECTIONS, normalized_id},
    findings::Findings,
    node::{Content, Node, Place},
    suggestion::nearest,
    unknown_text::{has_placeholder, is_unknown},
};

/// The keys that a map can have.
struct Keys {
    /// What such a key is called.
    title: &'static str,
    /// Where such a key belongs.
    location: &'static str,
    names: &'static [&'static str],
}

const SECTIONS: Keys = Keys {
    title: "a section",
    location: "at the top of the file",
    names: &["receivers", "processors", "exporters", "connectors", "extensions", "service"],
};
const SERVICE: Keys =
    Keys { title: "a key of service", location: "under service", names: &["extensions", "pipelines", "telemetry"] };
const SIGNALS: Keys =
    Keys { title: "a signal", location: "under service.pipelines", names: &["traces", "metrics", "logs", "profiles"] };
const PIPELINE: Keys =
    Keys { title: "a key of a pipeline", location: "in a pipeline", names: &["receivers", "processors", "exporters"] };
const TELEMETRY: Keys = Keys {
    title: "a key of service.telemetry",
    location: "under service.telemetry",
    names: &["logs", "metrics", "traces", "resource"],
};

/// Splunk's distribution reads this section, and removes it.
const VENDOR_SECTION: &str = "config_sources";

pub(super) fn check(root: &Node, findings: &mut Findings<'_>) {
    for (key, section) in root.entries().filter(|(key, _)| *key != VENDOR_SECTION) {
        if !check_key(key, section.place, &SECTIONS, &[SERVICE, SIGNALS], findings) {
            continue;
        }
        check_map(key, section, findings);
        if COMPONENT_SECTIONS.contains(&key) {
            check_components(section, findings);
        } else {
            check_service(section, findings);
        }
    }
}

fn check_components(section: &Node, findings: &mut Findings<'_>) {
    for (id, settings) in section.entries() {
        if skip_unknown(id, settings.place, findings) {
            continue;
        }
        let shown = settings.place.quote(id);
        if !is_valid_id(id) {
            let message =
                format!("{shown} is not the ID of a component; write type or type/name, such as otlp/backend");
            findings.warn(settings.place, &message);
        }
        // The settings are not checked anyway, so a placeholder for them needs no note.
        if !settings.is_unknown() {
            check_map(&shown, settings, findings);
        }
    }
}

fn check_service(service: &Node, findings: &mut Findings<'_>) {
    for (key, node) in service.entries() {
        if !check_key(key, node.place, &SERVICE, &[SECTIONS, SIGNALS], findings) {
            continue;
        }
        let path = format!("service.{key}");
        if key == "extensions" {
            check_list(&path, node, findings);
            continue;
        }
        check_map(&path, node, findings);
        for (name, child) in node.entries() {
            if key == "pipelines" {
                check_pipeline(name, child, findings);
            } else {
                check_key(name, child.place, &TELEMETRY, &[SERVICE], findings);
            }
        }
    }
}

fn check_pipeline(name: &str, pipeline: &Node, findings: &mut Findings<'_>) {
    let signal = name.split('/').next().unwrap_or_default().trim();
    let path = format!("service.pipelines.{}", pipeline.place.quote(name));
    if check_key(signal, pipeline.place, &SIGNALS, &[SERVICE, PIPELINE], findings) && !is_valid_id(name) {
        findings.warn(pipeline.place, &format!("{path} needs a name without spaces after the /"));
    }
    check_map(&path, pipeline, findings);
    for (key, list) in pipeline.entries() {
        if check_key(key, list.place, &PIPELINE, &[SIGNALS], findings) {
            check_list(&format!("{path}.{key}"), list, findings);
        }
    }
    let mut seen = BTreeSet::new();
    for item in pipeline.get(&["processors"]).map_or(&[][..], Node::items) {
        if let Some(id) = item.as_text().filter(|id| !is_unknown(id))
            && !seen.insert(normalized_id(id))
        {
            findings.warn(item.place, &format!("{path} has the processor {} twice; remove one", item.place.quote(id)));
        }
    }
}

/// Returns whether a key is one of `keys`. `others` are the maps into which a wrong indentation moves their keys.
fn check_key(key: &str, place: Place, keys: &Keys, others: &[Keys], findings: &mut Findings<'_>) -> bool {
    if keys.names.contains(&key) {
        return true;
    }
    if skip_unknown(key, place, findings) {
        return false;
    }
    let first_part = key.split('/').next().unwrap_or_default();
    let advice = if let Some(other) = others.iter().find(|other| other.names.contains(&first_part)) {
        format!("it belongs {}", other.location)
    } else if let Some(name) = nearest(key, keys.names.iter().copied()) {
        format!("did you mean {name}?")
    } else {
        format!("use one of {}", keys.names.join(", "))
    };
    findings.warn(place, &format!("{} is not {}; {advice}", place.quote(key), keys.title));
    false
}

fn check_map(path: &str, node: &Node, findings: &mut Findings<'_>) {
    match &node.content {
        Content::Null | Content::Map(_) => {}
        Content::Text(text) if skip_unknown(text, node.place, findings) => {}
        Content::Text(_) | Content::Scalar(_) => {
            findings.warn(node.place, &format!("{path} must be a map, not a single value; write key: value below it"));
        }
        Content::List(_) => {
            findings.warn(node.place, &format!("{path} must be a map, not a list; write key: value below it"));
        }
    }
}

fn check_list(path: &str, node: &Node, findings: &mut Findings<'_>) {
    let mut wrong_place = None;
    match &node.content {
        Content::Null => {}
        Content::Text(text) if skip_unknown(text, node.place, findings) => {}
        Content::Map(entries) if entries.keys().any(|key| skip_unknown(key, node.place, findings)) => {}
        Content::Text(_) | Content::Scalar(_) | Content::Map(_) => wrong_place = Some(node.place),
        Content::List(items) => {
            for item in items {
                match item.as_text() {
                    Some(id) => _ = skip_unknown(id, item.place, findings),
                    None => wrong_place = Some(item.place),
                }
            }
        }
    }
    if let Some(place) = wrong_place {
        findings.warn(place, &format!("{path} must be a list of names; write [first, second]"));
    }
}

/// Returns whether a text cannot be checked, and says so if a template is the cause.
fn skip_unknown(text: &str, place: Place, findings: &mut Findings<'_>) -> bool {
    if has_placeholder(text) {
        findings.note(place, "this part depends on an attribute or a Secret, so it was not checked");
    }
    is_unknown(text)
}

/// Returns whether the collector accepts a text as `type` or `type/name`.
fn is_valid_id(id: &str) -> bool {
    let (kind, name) = id.split_once('/').map_or((id, None), |(kind, name)| (kind, Some(name.trim())));
    let kind = kind.trim();
    let is_valid_type = kind.starts_with(|first: char| first.is_ascii_alphabetic())
        && kind.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    is_valid_type && name.is_none_or(|name| !name.is_empty() && !name.contains(' '))
}
