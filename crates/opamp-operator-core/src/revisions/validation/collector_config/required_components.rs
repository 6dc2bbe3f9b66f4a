//! Finds the types of components that a configuration needs, and those that a collector lacks.

use std::{collections::BTreeSet, fmt};

use opamp::text::shorten;
use serde_json::Value;

use super::{
    component_lists::{COMPONENT_SECTIONS, PIPELINE_LISTS, SERVICE_LIST},
    unknown_text::is_expanded_later,
};
use crate::revisions::yaml::Quoting;

/// Maximum length of a type of component in bytes. The collector has the same limit.
const MAX_TYPE_BYTES: usize = 63;
/// Maximum number of types that are kept for one file.
const MAX_TYPES: usize = 256;
/// Maximum number of missing components that a message names, so that it fits into the condition of an Agent.
const MAX_NAMED: usize = 10;

/// A type of component that a collector must contain to start with a configuration.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct RequiredComponent {
    /// The sections that may contain the type, the usual one first.
    sections: &'static [&'static str],
    name: String,
    quoting: Quoting,
}

impl RequiredComponent {
    /// Returns the types that a file defines or uses. A collector refuses an unknown type even if no pipeline uses it.
    #[must_use]
    pub fn all_in(config: &Value, quoting: Quoting) -> Vec<Self> {
        let defined = COMPONENT_SECTIONS.chunks(1).flat_map(|section| {
            config[section[0]].as_object().into_iter().flatten().map(move |(id, _)| (section, id.as_str()))
        });
        let used = used_components(config);
        // The collector also accepts a path such as `otlp::endpoint` as a key.
        let types = defined.chain(used).filter(|(_, id)| !is_expanded_later(id)).filter_map(|(sections, id)| {
            Some(Self { sections, name: shorten(id.split(['/', ':']).next()?.trim(), MAX_TYPE_BYTES), quoting })
        });
        types.collect::<BTreeSet<_>>().into_iter().take(MAX_TYPES).collect()
    }

    /// Returns whether a collector with these [names](opamp::reports::component_names) certainly lacks the type. A
    /// collector that was built without module information reports empty sections.
    fn is_missing_from(&self, names: &str) -> bool {
        let of =
            |section: &'static str| names.lines().filter_map(move |it| it.strip_prefix(section)?.strip_prefix('/'));
        // A renamed component still accepts its previous name, but the collector may report only the new one.
        let provides = |name: &str| {
            name == self.name
                || name.bytes().filter(|byte| *byte != b'_').eq(self.name.bytes())
                || (name, &*self.name) == ("otlp_grpc", "otlp")
        };
        of(self.sections[0]).next().is_some() && !self.sections.iter().copied().flat_map(of).any(provides)
    }

    /// Returns the type, such as `debug`. It may come from a Secret.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns a text such as `exporter debug`. Never quotes content from a Secret.
    fn describe(&self) -> String {
        let role = self.sections[0].trim_end_matches('s');
        match self.quoting {
            Quoting::Allowed => format!("{role} {}", self.name),
            Quoting::Forbidden => format!("one {role} in a file with content from a Secret"),
        }
    }
}

/// Returns the IDs in the lists of the service and its pipelines, each with the sections that may define it.
fn used_components(config: &Value) -> Vec<(&'static [&'static str], &str)> {
    let service = &config["service"];
    let mut lists = vec![(service, SERVICE_LIST)];
    for (_, pipeline) in service["pipelines"].as_object().into_iter().flatten() {
        lists.extend(PIPELINE_LISTS.map(|list| (pipeline, list)));
    }
    let mut used = Vec::new();
    for (parent, (key, sections)) in lists {
        let ids = parent[key].as_array().into_iter().flatten().filter_map(Value::as_str);
        used.extend(ids.map(|id| (sections, id)));
    }
    used
}

/// The components that a collector lacks; at least one. Shown as `exporter kafka and receiver statsd`.
#[derive(Debug)]
pub struct MissingComponents(BTreeSet<String>);

impl MissingComponents {
    /// Returns what a collector with these [names](opamp::reports::component_names) certainly lacks, if anything.
    #[must_use]
    pub fn find(required: &[RequiredComponent], names: &str) -> Option<Self> {
        let missing = required.iter().filter(|component| component.is_missing_from(names));
        let descriptions: BTreeSet<_> = missing.map(RequiredComponent::describe).collect();
        (!descriptions.is_empty()).then_some(Self(descriptions))
    }

    /// Returns `is` or `are`, for a sentence that begins with the components.
    #[must_use]
    pub fn verb(&self) -> &'static str {
        if self.0.len() == 1 { "is" } else { "are" }
    }
}

impl fmt::Display for MissingComponents {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut names: Vec<_> = self.0.iter().take(MAX_NAMED).cloned().collect();
        if self.0.len() > MAX_NAMED {
            names.push(format!("{} more", self.0.len() - MAX_NAMED));
        }
        let last = names.pop().unwrap_or_default();
        if names.is_empty() { formatter.write_str(&last) } else { write!(formatter, "{} and {last}", names.join(", ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revisions::yaml;

    #[test]
    fn component_is_missing_only_if_the_collector_certainly_lacks_its_type() {
        let names = "connectors/count\nexporters/debug\nexporters/otlp_grpc\nexporters/otlp_http\nreceivers/nop\n";
        let missing = |text: &str, quoting| {
            let required =
                RequiredComponent::all_in(&yaml::read(text, quoting).ok().flatten().unwrap_or_default(), quoting);
            MissingComponents::find(&required, names).as_ref().map(ToString::to_string)
        };
        for (case, text, expected) in [
            ("defined", "exporters: {nosuch/eu: {}}", Some("exporter nosuch")),
            ("used", "service: {pipelines: {logs: {exporters: [debu]}}}", Some("exporter debu")),
            (
                "several",
                "exporters: {kafka: , file: , kafka/2: }\nreceivers: {statsd: }",
                Some("exporter file, exporter kafka and receiver statsd"),
            ),
            ("in another section", "receivers: {debug: {}}", Some("receiver debug")),
            ("with a name or a path", "exporters: {debug/eu: {}, 'debug::verbosity': basic}", None),
            ("a connector", "service: {pipelines: {logs: {exporters: [count]}}}", None),
            ("previous names", "exporters: {otlp: {}, otlphttp: {}}", None),
            ("expanded later", "service: {pipelines: {logs: {exporters: ['${env:TO}']}}}", None),
            ("the section is not reported", "processors: {batch: {}}", None),
        ] {
            assert_eq!(missing(text, Quoting::Allowed).as_deref(), expected, "{case}");
        }
        let hidden = missing("exporters: {nosuch: {}}", Quoting::Forbidden);
        assert_eq!(hidden.unwrap(), "one exporter in a file with content from a Secret");
    }
}
