//! Finds mistakes in the configuration of a collector before any collector gets it.
//!
//! Selectors and templates give each agent another configuration. So the checks make up a few agents ([`samples`]), and
//! render and merge their files like a supervisor ([`files`], [`merge`]). Then they look at each result: its keys and
//! shapes ([`structure`]), what it lacks ([`completeness`]), and what it takes from the supervisor ([`supervisor`]).
//!
//! Each finding is only a warning. The operator knows neither the local files of an agent, nor which keys its version
//! and distribution of the collector accept. The checks never see a value from a Secret, and [`budget`] limits their cost.

mod budget;
mod completeness;
mod component_lists;
mod files;
mod findings;
mod lost_exporters;
mod merge;
mod node;
mod required_components;
mod sample_template;
mod samples;
mod structure;
mod suggestion;
mod supervisor;
#[cfg(test)]
mod tests;
mod unknown_text;

use std::{collections::BTreeSet, fmt};

use opamp_operator_api::{remote_config::ConfigFormat, selector::AttributeSelector};

use self::{
    budget::Budget,
    files::{AgentConfig, Files},
    findings::{Findings, Need},
    samples::Samples,
};
pub use self::{
    lost_exporters::find_lost_exporters,
    required_components::{MissingComponents, RequiredComponent},
    unknown_text::PLACEHOLDER,
};
use crate::revisions::revision::{Revision, RevisionEntry};

/// A possible mistake that does not prevent a revision, or a part of a file that was not checked.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Warning {
    /// The name of the `RemoteConfig` that causes the warning.
    pub remote_config: String,
    /// The name of the file.
    pub file: String,
    /// The line in the file or its template, starting at 1. `None` for the file as a whole.
    pub line: Option<usize>,
    /// What is wrong, with the file and the line. Never quotes content from a Secret.
    pub message: String,
}

impl fmt::Display for Warning {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "RemoteConfig {}, {}", self.remote_config, self.message)
    }
}

/// What the checks have found, in the order of the files and their lines.
#[derive(Debug, Default)]
pub struct CheckResult {
    /// The possible mistakes.
    pub warnings: Vec<Warning>,
    /// What the checks could not look at.
    pub unchecked: Vec<Warning>,
}

/// Whether the checks see all files that the operator sends.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Scope {
    Fleet,
    OneRemoteConfig,
}

/// Checks the files of the fleet with this selector.
#[must_use]
pub fn check_fleet(revision: &Revision, selector: &AttributeSelector) -> CheckResult {
    check(revision, selector, Scope::Fleet)
}

/// Checks a RemoteConfig whose fleets are unknown. Other RemoteConfigs may complete it.
#[must_use]
pub fn check_alone(entry: RevisionEntry) -> CheckResult {
    let revision = Revision { entries: vec![entry], ..Revision::default() };
    check(&revision, &AttributeSelector::default(), Scope::OneRemoteConfig)
}

fn check(revision: &Revision, selector: &AttributeSelector, scope: Scope) -> CheckResult {
    if revision.entries.iter().all(|entry| entry.format == ConfigFormat::Opaque) {
        return CheckResult::default();
    }
    let files = Files::of(revision);
    let samples = Samples::for_files(&[&files], selector);
    let mut findings = Findings::new(&files);
    let mut budget = Budget::default();
    let mut reached = BTreeSet::new();
    let mut has_seen_all_agents = samples.is_exhaustive();
    files.check_templates(&mut findings);
    for sample in samples.iter() {
        let Ok(config) = files.config_for(&sample, &mut budget, &mut findings) else {
            has_seen_all_agents = false;
            break;
        };
        let Some(config) = config else { continue };
        structure::check(&config.root, &mut findings);
        supervisor::check(&config.root, revision.opamp.as_ref(), &mut findings);
        check_what_is_missing(&config, scope, &mut findings);
        reached.extend(config.reached);
    }
    let has_seen_all_lines = files.report_unreached(&reached, &mut findings);
    if !has_seen_all_agents && let Some(place) = files.first_place() {
        let message = "the files are too large, or their conditions and selectors have too many combinations, to check \
                       them for every possible agent";
        findings.note(place, message);
    }
    // The part that the checks have not seen may contain what seems to be missing.
    if !has_seen_all_agents && !has_seen_all_lines {
        findings.forget_needs();
    }
    findings.into_result()
}

fn check_what_is_missing(config: &AgentConfig, scope: Scope, findings: &mut Findings<'_>) {
    const EMPTY: &str =
        "an agent can get an empty configuration; its collector then stops, or runs only its local files";
    if config.has_unknown_file || config.root.is_unknown() {
        return;
    }
    let is_empty = config.root.entries().all(|(_, section)| section.is_empty());
    match scope {
        Scope::Fleet if is_empty => findings.warn(config.root.place, EMPTY),
        Scope::Fleet => completeness::check(&config.root, findings),
        Scope::OneRemoteConfig if is_empty => findings.miss(Need::Content, config.root.place, || EMPTY.into()),
        Scope::OneRemoteConfig => {
            findings.meet(Need::Content);
            if completeness::has_receivers_and_exporters(&config.root) {
                completeness::check(&config.root, findings);
            }
        }
    }
}
