//! Generates `docs/reference.md` from the definitions and the declared reasons.

use std::fmt::Write as _;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Map, Value};

use super::schema::schema_of;
use crate::{
    condition::ConditionType,
    crds,
    reasons::{
        AgentReason, ConnectionSettingsReason, FleetReason, PackageReason, ReadinessReason, ReasonDeclaration,
        RemoteConfigReason, ResourceReadiness,
    },
};

const INTRODUCTION: &str = "\
<!-- Generated from crates/opamp-operator-api; `make generate` regenerates it. -->

# Reference of the resources

Group `opamp.dev`, version `v1alpha1`, all in namespaces. `kubectl get opamp` lists all kinds, `kubectl explain` shows the
same texts. Users write `spec`, the operator writes `status`.

The operator applies defaults when it reads an object; the stored object contains only what its author wrote. A field set
to `null` is absent.
";

/// Returns the complete page.
pub(super) fn markdown() -> String {
    let mut page = INTRODUCTION.to_owned();
    for definition in crds::all() {
        let kind = definition.spec.names.kind.as_str();
        let schema = schema_of(kind);
        write!(page, "\n## {kind}\n\n{}\n", text(&schema["description"])).unwrap();
        page.push_str(&names(&definition));
        page.push_str(&columns(&definition));
        page.push_str(&rules(&schema));
        let mut seen = Vec::new();
        for part in ["spec", "status"] {
            write!(page, "\n### {kind} {part}\n\n{}\n", text(&schema["properties"][part]["description"])).unwrap();
            fields(&mut page, &mut seen, part, &schema["properties"][part]);
        }
        write!(page, "\n### {kind} conditions\n\n{}", conditions(kind)).unwrap();
    }
    page
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn names(definition: &CustomResourceDefinition) -> String {
    let names = &definition.spec.names;
    let all = [names.plural.as_str(), names.singular.as_deref().unwrap_or_default()];
    let all = all.into_iter().chain(names.short_names.iter().flatten().map(String::as_str));
    let all: Vec<String> = all.map(|name| format!("`{name}`")).collect();
    let selectable = definition.spec.versions[0].selectable_fields.iter().flatten();
    let selectable: Vec<String> = selectable.map(|field| format!("`{}`", &field.json_path[1..])).collect();
    let mut line = format!("\nNames for kubectl: {}.\n", all.join(", "));
    if !selectable.is_empty() {
        writeln!(line, "Usable in field selectors: {}.", selectable.join(", ")).unwrap();
    }
    line
}

fn columns(definition: &CustomResourceDefinition) -> String {
    let mut table = "\n| column of `kubectl get` | meaning |\n|---|---|\n".to_owned();
    for column in definition.spec.versions[0].additional_printer_columns.iter().flatten() {
        let wide = if column.priority == Some(1) { " (`-o wide`)" } else { "" };
        let meaning = column.description.as_deref().unwrap_or_default();
        writeln!(table, "| {}{wide} | {meaning} |", column.name.to_uppercase()).unwrap();
    }
    table
}

/// Writes one entry per field, depth first. Required fields come before the others.
fn fields(page: &mut String, seen: &mut Vec<(Value, String)>, path: &str, schema: &Value) {
    let empty = Map::new();
    let properties = schema["properties"].as_object().unwrap_or(&empty);
    let required = |name: &str| schema["required"].as_array().is_some_and(|names| names.iter().any(|n| n == name));
    let (first, rest): (Vec<_>, Vec<_>) = properties.iter().partition(|(name, _)| required(name));
    for (name, property) in first.into_iter().chain(rest) {
        let path = format!("{path}.{name}");
        let need = if required(name) { ", required" } else { "" };
        write!(page, "\n#### `{path}`\n\n*{}{need}*\n\n{}\n", kind_of(property), text(&property["description"]))
            .unwrap();
        page.push_str(&rules(property));
        let (inner, inner_path) = if property["items"].is_object() {
            page.push_str(&rules(&property["items"]));
            (&property["items"], format!("{path}[]"))
        } else {
            (property, path)
        };
        if inner["properties"].is_object() {
            let known = seen.iter().find(|(properties, _)| *properties == inner["properties"]);
            if let Some((_, place)) = known {
                write!(page, "\nIts fields are those of `{place}`.\n").unwrap();
            } else {
                seen.push((inner["properties"].clone(), inner_path.clone()));
                fields(page, seen, &inner_path, inner);
            }
        }
    }
}

fn kind_of(schema: &Value) -> String {
    let range = |least: &Value, most: &Value, unit: &str| match (least.as_f64(), most.as_f64()) {
        (Some(least), Some(most)) => format!(", {least} to {most}{unit}"),
        (None, Some(most)) => format!(", at most {most}{unit}"),
        (Some(least), None) => format!(", at least {least}{unit}"),
        (None, None) => String::new(),
    };
    match schema["type"].as_str() {
        Some("string") if schema["enum"].is_array() => {
            let values = schema["enum"].as_array().unwrap().iter();
            values.map(|value| format!("`{}`", text(value))).collect::<Vec<_>>().join(" or ")
        }
        Some("string") if schema["format"] == "date-time" => "time, RFC 3339".into(),
        Some("string") => format!("string{}", range(&schema["minLength"], &schema["maxLength"], " characters")),
        Some("integer") => format!("integer{}", range(&schema["minimum"], &schema["maximum"], "")),
        Some("array") => {
            let entries = range(&schema["minItems"], &schema["maxItems"], " entries");
            format!("list{entries}, of: {}", kind_of(&schema["items"]))
        }
        Some("object") if schema["additionalProperties"].is_object() => {
            let entries = range(&schema["minProperties"], &schema["maxProperties"], " keys");
            format!("map{entries}, of: {}", kind_of(&schema["additionalProperties"]))
        }
        other => other.unwrap_or("any").into(),
    }
}

/// Returns the messages of the validation rules.
fn rules(schema: &Value) -> String {
    let rules = schema["x-kubernetes-validations"].as_array().into_iter().flatten();
    let list: Vec<String> = rules.map(|rule| format!("- {}\n", text(&rule["message"]))).collect();
    if list.is_empty() { String::new() } else { format!("\nValidation errors:\n\n{}", list.concat()) }
}

fn conditions(kind: &str) -> String {
    match kind {
        "AgentFleet" => standing_table(FleetReason::ALL),
        "RemoteConfig" => standing_table(RemoteConfigReason::ALL),
        "ConnectionSettings" => standing_table(ConnectionSettingsReason::ALL),
        "AgentPackage" => standing_table(PackageReason::ALL),
        _ => agent_tables(),
    }
}

fn standing_table<R: ReadinessReason>(reasons: &[R]) -> String {
    let mut table = "| reason | conditions | meaning | what to do |\n|---|---|---|---|\n".to_owned();
    for reason in reasons {
        let conditions = match reason.readiness() {
            ResourceReadiness::Ready => "`Ready=True`",
            ResourceReadiness::Reconciling => "`Ready=False`, `Reconciling=True`",
            ResourceReadiness::Stalled => "`Ready=False`, `Stalled=True`",
            ResourceReadiness::NotReady => "`Ready=False`",
            ResourceReadiness::Unknown => "`Ready=Unknown`",
        };
        let ReasonDeclaration { name: word, meaning, remedy } = reason.declaration();
        writeln!(table, "| `{word}` | {conditions} | {meaning} | {remedy} |").unwrap();
    }
    table
}

fn agent_tables() -> String {
    let mut tables = String::new();
    for (condition, about) in [
        (ConditionType::Ready, "if it is not True, it repeats the reason and message of the most important problem"),
        (ConditionType::Matched, "a fleet selects the agent"),
        (ConditionType::Accepted, "the agent is admitted"),
        (ConditionType::Connected, "the agent has an open session, or polls in time"),
        (ConditionType::Healthy, "the agent reports that it is healthy"),
        (ConditionType::ConfigApplied, "the agent runs the configuration that its fleet offers"),
        (
            ConditionType::DataFlowing,
            "the agent's collector delivers its data; present only if it reports its counters",
        ),
        (
            ConditionType::PackagesInstalled,
            "the agent has the packages that its fleet offers; present only if it offers any",
        ),
        (
            ConditionType::CertificateIssued,
            "the agent has the certificate that its connection settings request; present only if they request one",
        ),
        (ConditionType::CommandSent, "the operator has sent the commands in the spec; `Ready` ignores this condition"),
    ] {
        write!(tables, "`{}`: {about}.\n\n", condition.as_str()).unwrap();
        tables.push_str("| reason | status | meaning | what to do |\n|---|---|---|---|\n");
        for reason in AgentReason::ALL.iter().filter(|reason| reason.condition() == condition) {
            let ReasonDeclaration { name: word, meaning, remedy } = reason.declaration();
            writeln!(tables, "| `{word}` | {} | {meaning} | {remedy} |", reason.verdict().as_str()).unwrap();
        }
        tables.push('\n');
    }
    format!("{}\n", tables.trim_end())
}
