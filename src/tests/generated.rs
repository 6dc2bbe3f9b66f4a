//! Generates the keys of the chart's value `config` from the flags.

use std::{collections::BTreeSet, env, fs};

use clap::{Arg, CommandFactory as _};

use crate::command_line::CommandLine;

/// Flags that the chart sets from other values, or whose defaults it needs.
const RESERVED: &[&str] = &[
    "admin-listen",
    "anonymous-namespaces",
    "listen",
    "messages-listen",
    "replica-listen",
    "replica-address",
    "namespace",
    "namespaces",
    "replica-name",
    "server-names",
    "tls-secret",
    "ui-port",
];

#[test]
fn chart_schema_lists_the_flags() {
    let command = CommandLine::command();
    let flags = command.find_subcommand("run").unwrap().get_arguments().filter_map(Arg::get_long);
    let flags: BTreeSet<_> = flags.filter(|flag| !RESERVED.contains(flag)).collect();
    let list = serde_json::to_string_pretty(&flags).unwrap().replace('\n', "\n      ");

    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/charts/opamp-operator/values.schema.json");
    let found = fs::read_to_string(file).unwrap();
    let key = r#""propertyNames": {"enum": "#;
    let (before, rest) = found.split_once(key).unwrap();
    let expected = format!("{before}{key}{list}{}", rest.split_once(']').unwrap().1);
    if env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(file, expected).unwrap();
    } else {
        assert!(found == expected, "{file} is out of date; run make generate");
    }
}
