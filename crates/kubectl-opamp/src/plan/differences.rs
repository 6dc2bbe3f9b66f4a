//! Compares two revisions key by key.
//!
//! More people read a pull request than the objects of a cluster. So this module hides content from Secrets like `diff`,
//! and of all other values it shows only the [plain](super::plain_values) ones. It never quotes a file that it cannot
//! parse.

use std::collections::BTreeSet;

use opamp::text::shorten;
use opamp_operator_api::{agent::Agent, remote_config::TemplateMode};
use opamp_operator_core::{
    forecast::ReceivingAgent,
    revisions::{
        revision::{ContentOrigin, Revision, RevisionEntry},
        secret_redactor::SecretRedactor,
        yaml::{self, Quoting},
    },
};
use serde_json::{Map, Value, json};

use super::plain_values::hide_all_but_plain_values;
use crate::{
    cluster::attributes,
    diff::{agent_texts, as_text, redact},
};

/// A comment on GitHub has at most 65,536 characters.
const SHOWN_LINES: usize = 30;
const LINE_LIMIT: usize = 200;

pub(super) fn differences(revisions: &[Revision; 2], receivers: &[ReceivingAgent<'_>]) -> Vec<String> {
    let redacted = revisions.each_ref().map(|revision| redact(revision, &revisions[0]));
    let names: BTreeSet<_> = redacted.iter().flat_map(|revision| &revision.entries).map(|entry| &entry.name).collect();
    let entries = names
        .into_iter()
        .map(|name| (name, redacted.each_ref().map(|it| it.entries.iter().find(|it| it.name == *name))));
    let mut lines: Vec<_> = entries.flat_map(|(name, entries)| compare_files(name, entries, receivers)).collect();
    let settings = compare_documents(&redacted.each_ref().map(settings));
    lines.extend((!settings.is_empty()).then(|| "settings:".into()).into_iter().chain(settings));
    // A value may have just moved into a Secret.
    let [old, new] = revisions.each_ref().map(SecretRedactor::of);
    let shown = lines.iter().take(SHOWN_LINES).map(|line| shorten(&old.redact(&new.redact(line)), LINE_LIMIT));
    shown.chain((lines.len() > SHOWN_LINES).then(|| format!("… {} more", lines.len() - SHOWN_LINES))).collect()
}

fn compare_files(name: &str, entries: [Option<&RevisionEntry>; 2], receivers: &[ReceivingAgent<'_>]) -> Vec<String> {
    let example = receivers.iter().filter(|agent| agent.gets_files).map(|agent| agent.object).find(|agent| {
        let (attributes, selector) = (attributes(agent), entries[1].or(entries[0]).and_then(|it| it.selector.as_ref()));
        selector.is_none_or(|selector| selector.matches(|key| attributes.get(key)))
    });
    let is_template = entries.iter().flatten().any(|entry| entry.template == TemplateMode::Jinja);
    let mut lines = Vec::new();
    for file in entries.iter().flatten().flat_map(|it| &it.files).map(|it| &it.name).collect::<BTreeSet<_>>() {
        let [old, new] = entries.map(|entry| entry?.files.iter().find(|it| it.name == *file));
        let [before, after] = entries.map(|entry| document(file, entry, example));
        let keys = before.zip(after).map(|documents| compare_documents(&documents.into())).unwrap_or_default();
        let remark = match (old, new) {
            _ if !keys.is_empty() && is_template => ", rendered for one agent:",
            _ if !keys.is_empty() => ":",
            _ if old == new => continue,
            (None, _) => " is added",
            (_, None) => " is removed",
            _ => " changes",
        };
        lines.push(format!("file {name}/{file}{remark}"));
        lines.extend(keys);
    }
    lines
}

/// Returns the keys of a file, if they can be shown. A missing file has none.
fn document(name: &str, entry: Option<&RevisionEntry>, example: Option<&Agent>) -> Option<Value> {
    let Some((entry, file)) = entry.and_then(|it| Some((it, it.files.iter().find(|file| file.name == name)?))) else {
        return Some(json!({}));
    };
    let text = match entry.template {
        _ if file.origin == ContentOrigin::Secret => return None,
        TemplateMode::Disabled => as_text(&file.body),
        TemplateMode::Jinja => {
            let entries = vec![RevisionEntry { selector: None, files: vec![file.clone()], ..entry.clone() }];
            agent_texts(Revision { entries, ..Revision::default() }, example?).ok()?.remove(name)?
        }
    };
    yaml::read(&text, Quoting::Forbidden).ok()?.filter(Value::is_object)
}

/// Returns everything except the files, under the names that the fleet's spec uses.
fn settings(revision: &Revision) -> Value {
    let mut settings = json!(Revision { entries: Vec::new(), opamp: None, ..revision.clone() });
    settings["connectionSettings"] = revision.opamp.as_ref().map_or_else(|| json!({}), |it| json!(it));
    for entry in &revision.entries {
        if let Some(selector) = &entry.selector {
            settings["remoteConfigs"][&entry.name]["selector"] = json!(selector);
        }
        for (name, value) in &entry.values {
            settings["remoteConfigs"][&entry.name]["values"][name] = json!(value.text);
        }
    }
    settings
}

/// Compares the real values, and shows the redacted ones.
fn compare_documents(documents: &[Value; 2]) -> Vec<String> {
    let (mut shown, mut lines) = (documents.clone(), Vec::new());
    shown.iter_mut().for_each(hide_all_but_plain_values);
    compare("", documents.each_ref().map(Some), shown.each_ref().map(Some), &mut lines);
    lines
}

fn compare(path: &str, values: [Option<&Value>; 2], shown: [Option<&Value>; 2], lines: &mut Vec<String>) {
    if values[0] == values[1] {
        return;
    }
    let present = || values.into_iter().flatten().filter(|value| !value.is_null());
    let keys: BTreeSet<_> = present().filter_map(Value::as_object).flat_map(Map::keys).collect();
    if !keys.is_empty() && present().all(Value::is_object) {
        for key in keys {
            let [values, shown] = [values, shown].map(|sides| sides.map(|side| side?.get(key)));
            compare(format!("{path}.{key}").trim_start_matches('.'), values, shown, lines);
        }
    } else if present().all(Value::is_array) && present().any(|list| list[0].is_object()) {
        for index in 0..present().filter_map(Value::as_array).map(Vec::len).max().unwrap_or_default() {
            let [values, shown] = [values, shown].map(|sides| sides.map(|side| side?.get(index)));
            compare(&format!("{path}[{index}]"), values, shown, lines);
        }
    } else {
        lines.push(match shown.map(|side| side.map(|it| it.as_str().map_or_else(|| it.to_string(), Into::into))) {
            [Some(old), Some(new)] => format!("  ~ {path}: {old} → {new}"),
            [None, Some(new)] => format!("  + {path}: {new}"),
            [_, None] => format!("  - {path}"),
        });
    }
}
