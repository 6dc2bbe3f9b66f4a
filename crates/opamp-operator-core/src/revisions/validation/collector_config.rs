//! Finds components that a collector's configuration uses but does not define, and those that a collector lacks.

use std::collections::{BTreeMap, BTreeSet};

use opamp::text::shorten;
use opamp_operator_api::agent_fleet::RemoteConfigEntry;
use serde_json::Value;

use super::{remote_config::InspectedFile, selector_overlap::are_mutually_exclusive};
use crate::revisions::{
    revision::quoting,
    yaml::{self, Quoting},
};

/// Maximum number of undefined components that a revision reports.
pub const MAX_WARNINGS: usize = 8;
/// Maximum length of a warning in bytes. Component names can have any length.
const MAX_WARNING_BYTES: usize = 1_000;
/// Maximum length of a pipeline's name in a warning, in bytes. Each use of a component has a copy of the name.
const MAX_PIPELINE_NAME_BYTES: usize = 100;
/// Maximum length of a type of component in bytes. The collector has the same limit.
const MAX_TYPE_BYTES: usize = 63;
/// Maximum number of component IDs that are kept for one section of a file.
const MAX_DEFINITIONS: usize = 256;

/// A list that uses components, and the top-level sections that may define them.
type ComponentList = (&'static str, &'static [&'static str]);

const SERVICE_LIST: ComponentList = ("extensions", &["extensions"]);
/// The lists of a pipeline. A connector is the exporter of one pipeline and the receiver of another.
const PIPELINE_LISTS: [ComponentList; 3] = [
    ("receivers", &["receivers", "connectors"]),
    ("processors", &["processors"]),
    ("exporters", &["exporters", "connectors"]),
];

/// A possible mistake that does not prevent a revision.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Warning {
    /// The name of the `RemoteConfig` that causes the warning.
    pub remote_config: String,
    /// What is wrong, and in which file. Never quotes content from a Secret.
    pub message: String,
}

/// The known components of a file.
#[derive(Clone, Debug)]
pub enum Components {
    /// A collector configuration. Every component that it uses must be defined.
    Declared(ComponentDefinitions),
    /// A file that looks like a collector configuration but is not declared as one. Other files can use its
    /// definitions, but its own uses are not checked.
    Detected(ComponentDefinitions),
    /// A template of a collector configuration. It can render anything, so it counts as defining every component. Its
    /// own uses are not checked.
    Template,
    /// No known components.
    None,
}

/// The IDs of the components that a file defines, by section. `None` counts as defining every component.
///
/// The parsed files of a fleet do not fit into memory together, because aliases can expand a small file to megabytes.
#[derive(Clone, Debug)]
pub struct ComponentDefinitions(BTreeMap<&'static str, Option<BTreeSet<String>>>);

impl ComponentDefinitions {
    /// Returns the components that a configuration defines.
    #[must_use]
    pub fn of(config: &Value) -> Self {
        let ids = |section: &Value| match section.as_object() {
            Some(components) => (components.len() <= MAX_DEFINITIONS).then(|| components.keys().cloned().collect()),
            None if section.as_str().is_some_and(is_expanded_later) => None,
            None => Some(BTreeSet::new()),
        };
        let sections = PIPELINE_LISTS.into_iter().chain([SERVICE_LIST]).flat_map(|(_, sections)| sections);
        Self(sections.map(|section| (*section, ids(&config[section]))).collect())
    }

    fn contains(&self, used: &UsedComponent) -> bool {
        let mut sections = used.list.1.iter().filter_map(|section| self.0.get(section));
        sections.any(|ids| ids.as_ref().is_none_or(|ids| ids.contains(&used.id)))
    }
}

struct UsedComponent {
    /// The component ID: `type` or `type/name`.
    id: String,
    list: ComponentList,
    /// The path of the list, such as `service.pipelines.traces.exporters`.
    path: String,
}

/// Returns the components that the service and the pipelines of a configuration use.
fn used_components(config: &Value) -> Vec<UsedComponent> {
    let service = &config["service"];
    let mut lists = vec![(service, SERVICE_LIST, "service".to_owned())];
    for (name, pipeline) in service["pipelines"].as_object().into_iter().flatten() {
        let name = shorten(name, MAX_PIPELINE_NAME_BYTES);
        lists.extend(PIPELINE_LISTS.map(|list| (pipeline, list, format!("service.pipelines.{name}"))));
    }
    let mut used = Vec::new();
    for (parent, list, path) in lists {
        for id in parent[list.0].as_array().into_iter().flatten().filter_map(Value::as_str) {
            if !is_expanded_later(id) {
                // The collector ignores spaces around both parts.
                let id = id.split('/').map(str::trim).collect::<Vec<_>>().join("/");
                used.push(UsedComponent { id, list, path: format!("{path}.{}", list.0) });
            }
        }
    }
    used
}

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
        const SECTIONS: &[&str] = &["receivers", "processors", "exporters", "connectors", "extensions"];
        let defined = SECTIONS.chunks(1).flat_map(|section| {
            config[section[0]].as_object().into_iter().flatten().map(move |(id, _)| (section, id.clone()))
        });
        let used = used_components(config).into_iter().map(|used| (used.list.1, used.id));
        // The collector also accepts a path such as `otlp::endpoint` as a key.
        let types = defined.chain(used).filter(|(_, id)| !is_expanded_later(id)).filter_map(|(sections, id)| {
            Some(Self { sections, name: shorten(id.split(['/', ':']).next()?.trim(), MAX_TYPE_BYTES), quoting })
        });
        types.collect::<BTreeSet<_>>().into_iter().take(MAX_DEFINITIONS).collect()
    }

    /// Returns whether a collector with these [names](opamp::reports::component_names) certainly lacks the type. A
    /// collector that was built without module information reports empty sections.
    #[must_use]
    pub fn is_missing_from(&self, names: &str) -> bool {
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
    #[must_use]
    pub fn describe(&self) -> String {
        let role = self.sections[0].trim_end_matches('s');
        match self.quoting {
            Quoting::Allowed => format!("{role} {}", self.name),
            Quoting::Forbidden => format!("one {role} in a file with content from a Secret"),
        }
    }
}

/// Returns whether the collector expands this text at startup, such as `${env:NAME}` or `${file:PATH}`.
fn is_expanded_later(text: &str) -> bool {
    text.contains("${")
}

/// Returns a warning for each component that a pipeline or the service uses but that no file for the same agent
/// defines. Supervisors merge files, so a definition in any of these files is enough.
///
/// These are only warnings, because a supervisor also merges local files that the operator never sees.
pub fn find_undefined(entries: &[(&RemoteConfigEntry, &[InspectedFile])]) -> Vec<Warning> {
    let undefined = entries.iter().flat_map(|(entry, files)| {
        let together: Vec<&Components> = entries
            .iter()
            .filter(|(other, _)| !are_mutually_exclusive(entry.selector.as_ref(), other.selector.as_ref()))
            .flat_map(|(_, files)| files.iter().map(|file| &file.components))
            .collect();
        undefined_in(entry, files, &together)
    });
    undefined.take(MAX_WARNINGS).collect()
}

fn undefined_in(entry: &RemoteConfigEntry, files: &[InspectedFile], together: &[&Components]) -> Vec<Warning> {
    let is_defined = |used: &UsedComponent| {
        together.iter().any(|components| match components {
            Components::Declared(defined) | Components::Detected(defined) => defined.contains(used),
            Components::Template => true,
            Components::None => false,
        })
    };
    let mut warnings = Vec::new();
    for file in files.iter().filter(|file| matches!(file.components, Components::Declared(_))) {
        let Ok(Some(config)) = yaml::read(&String::from_utf8_lossy(&file.file.body), Quoting::Forbidden) else {
            continue;
        };
        // If an entry's selector contradicts itself, no agent receives the files, so there is nothing to report.
        let used = used_components(&config).into_iter().filter(|used| !together.is_empty() && !is_defined(used));
        warnings.extend(used.take(MAX_WARNINGS).map(|used| Warning {
            remote_config: entry.name.clone(),
            message: shorten(&describe(file, &used), MAX_WARNING_BYTES),
        }));
    }
    warnings
}

fn describe(InspectedFile { file, .. }: &InspectedFile, used: &UsedComponent) -> String {
    let (list, sections) = used.list;
    let what = match quoting(file.origin) {
        Quoting::Allowed => format!("{} uses {}", used.path, used.id),
        Quoting::Forbidden => format!("a list of {list} uses a component"),
    };
    format!(
        "file {:?}: {what}, but no file of the fleet defines it under {}; a local file on the agent must define it",
        file.name,
        sections.join(" or ")
    )
}

#[cfg(test)]
mod tests {
    use opamp_operator_api::selector::AttributeSelector;

    use super::*;
    use crate::revisions::revision::{ContentOrigin, RevisionFile};

    fn config(yaml: &str) -> Value {
        yaml::read(yaml, Quoting::Allowed).unwrap().unwrap_or_default()
    }

    fn undefined(files: Vec<(Option<&AttributeSelector>, (Components, String))>) -> Vec<String> {
        undefined_from(ContentOrigin::Inline, files)
    }

    fn undefined_from(
        origin: ContentOrigin,
        files: Vec<(Option<&AttributeSelector>, (Components, String))>,
    ) -> Vec<String> {
        let entries: Vec<_> = files
            .into_iter()
            .map(|(selector, (components, body))| {
                let name = "collector.yaml".into();
                let file =
                    RevisionFile { name, content_type: String::new(), role: String::new(), origin, body: body.into() };
                let entry = RemoteConfigEntry { name: "base".into(), selector: selector.cloned() };
                (entry, [InspectedFile { file, components }])
            })
            .collect();
        let entries: Vec<_> = entries.iter().map(|(entry, files)| (entry, &files[..])).collect();
        find_undefined(&entries).into_iter().map(|warning| warning.message).collect()
    }

    fn checked(yaml: &str) -> (Components, String) {
        (Components::Declared(ComponentDefinitions::of(&config(yaml))), yaml.into())
    }

    const COMPLETE: &str = "
receivers: {otlp: {protocols: {grpc: }}, otlp/2: }
processors: {batch: }
exporters: {debug: {}}
connectors: {count: }
extensions: {health_check: }
service:
  extensions: [health_check]
  pipelines:
    traces: {receivers: [otlp, otlp/2], processors: [batch], exporters: [debug, count]}
    metrics/counted: {receivers: [count], exporters: [debug]}
";

    #[test]
    fn component_is_missing_only_if_the_collector_certainly_lacks_its_type() {
        let names = "connectors/count\nexporters/debug\nexporters/otlp_grpc\nexporters/otlp_http\nreceivers/nop\n";
        let missing = |text: &str, quoting| {
            let required =
                RequiredComponent::all_in(&yaml::read(text, quoting).ok().flatten().unwrap_or_default(), quoting);
            required.iter().find(|it| it.is_missing_from(names)).map(RequiredComponent::describe)
        };
        for (case, text, expected) in [
            ("defined", "exporters: {nosuch/eu: {}}", Some("exporter nosuch")),
            ("used", "service: {pipelines: {logs: {exporters: [debu]}}}", Some("exporter debu")),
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

    #[test]
    fn defined_components_cause_no_finding() {
        for (case, yaml) in [
            ("all kinds", COMPLETE.to_owned()),
            ("nothing", String::new()),
            (
                "space in an id",
                "exporters: {otlp/x: }\nservice: {pipelines: {logs: {exporters: [' otlp / x ']}}}".into(),
            ),
            ("expanded later", "service: {pipelines: {logs: {exporters: ['${env:EXPORTER}']}}}".into()),
            (
                "section from elsewhere",
                "exporters: ${file:e.yaml}\nservice: {pipelines: {logs: {exporters: [otlp]}}}".into(),
            ),
            ("service from elsewhere", "service: ${file:service.yaml}".into()),
        ] {
            assert_eq!(undefined(vec![(None, checked(&yaml))]), Vec::<String>::new(), "{case}");
        }
    }

    #[test]
    fn undefined_component_finding_names_the_file_and_list() {
        for (case, defined, missing, expected) in [
            (
                "receiver",
                "otlp/2: ",
                "other: ",
                "service.pipelines.traces.receivers uses otlp/2, but no file of the fleet defines it under receivers or connectors",
            ),
            (
                "processor",
                "batch: ",
                "other: ",
                "service.pipelines.traces.processors uses batch, but no file of the fleet defines it under processors",
            ),
            (
                "extension",
                "health_check: ",
                "other: ",
                "service.extensions uses health_check, but no file of the fleet defines it under extensions",
            ),
        ] {
            let messages = undefined(vec![(None, checked(&COMPLETE.replacen(defined, missing, 1)))]);
            let expected = format!("file \"collector.yaml\": {expected}; a local file on the agent must define it");
            assert_eq!(messages, [expected], "{case}");
        }
        let without_connector = checked(&COMPLETE.replacen("count: ", "other: ", 1));
        assert_eq!(undefined(vec![(None, without_connector)]).len(), 2, "it is used twice");
    }

    #[test]
    fn finds_component_definitions_in_all_files_an_agent_can_get() {
        let os = |value: &str| AttributeSelector {
            match_attributes: BTreeMap::from([("os.type".into(), value.into())]),
            ..AttributeSelector::default()
        };
        let (linux, windows) = (os("linux"), os("windows"));
        let uses = || checked("service: {pipelines: {logs: {exporters: [otlp]}}}");
        let defines = || checked("exporters: {otlp: }");
        let offered =
            || (Components::Detected(ComponentDefinitions::of(&config("exporters: {otlp: }"))), String::new());
        let template = || (Components::Template, String::new());
        for (case, user, definer, expected) in [
            ("both for all", None, (None, defines()), 0),
            ("a member can get both", Some(&linux), (None, defines()), 0),
            ("the user is for all", None, (Some(&linux), defines()), 0),
            ("no member can get both", Some(&linux), (Some(&windows), defines()), 1),
            ("a file of no format defines it", None, (None, offered()), 0),
            ("a template may define it", None, (None, template()), 0),
            ("a template that no such member gets", Some(&linux), (Some(&windows), template()), 1),
            ("no components", None, (None, (Components::None, String::new())), 1),
        ] {
            assert_eq!(undefined(vec![(user, uses()), definer]).len(), expected, "{case}");
        }
    }

    #[test]
    fn memory_for_the_components_of_a_file_is_limited() {
        let long = "x".repeat(100_000);
        let config = serde_json::json!({
            "receivers": {"otlp": long},
            "exporters": (0..5_000).map(|id| (id.to_string(), Value::Null)).collect::<BTreeMap<_, _>>(),
            "service": {"pipelines": {long: {"exporters": ["4999"]}}},
        });
        let (defined, used) = (ComponentDefinitions::of(&config), used_components(&config));
        assert!(format!("{defined:?}").len() < 200);
        assert!(used[0].path.len() < 200);
        assert!(defined.contains(&used[0]));
    }

    #[test]
    fn undefined_component_findings_never_quote_secret_files() {
        let components = checked("service: {extensions: [canary], pipelines: {canary: {exporters: [canary]}}}");
        let findings = undefined_from(ContentOrigin::Secret, vec![(None, components)]);
        assert_eq!(findings.len(), 2);
        assert!(!format!("{findings:?}").contains("canary"), "{findings:?}");
    }
}
