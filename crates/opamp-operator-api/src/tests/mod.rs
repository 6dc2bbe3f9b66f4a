//! Tests for all kinds: the generated definitions are well-formed, documented and up to date, and their rules reject
//! invalid objects with the expected messages.

mod generated;
mod reference;
#[path = "../../../../tests/integration/rule_table.rs"]
mod rule_table;
mod rules;
mod samples;
mod schema;
