//! Collects what the checks find for all sample agents, each finding once.

use std::collections::{BTreeMap, BTreeSet};

use opamp::text::shorten;
use opamp_operator_api::remote_config::ConfigFormat;

use super::{CheckResult, Warning, files::Files, node::Place};

/// Maximum number of warnings, and of notes, for one revision.
const MAX_FINDINGS: usize = 64;
/// Maximum length of a message in bytes.
const MAX_MESSAGE_BYTES: usize = 1_000;

/// Something that a configuration must contain.
///
/// A need causes a warning only if no sample agent meets it. A fleet with one file for Linux and one for Windows is
/// incomplete for a third system, but it hardly has such an agent.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Need {
    /// Anything at all.
    Content,
    Pipelines,
    /// The receivers or the exporters of the pipeline with this name.
    List(String, &'static str),
    /// The definition of the component that a list names in this place.
    Definition(Place, &'static str, String),
    /// The other end of the connector that a list names in this place.
    OtherEnd(Place, String),
    /// The entry in `service.extensions` for the authenticator that a component names in this place.
    Authenticator(Place, String),
}

type Finding = (Place, String);

pub(super) struct Findings<'a> {
    files: &'a Files<'a>,
    warnings: BTreeSet<Finding>,
    unchecked: BTreeSet<Finding>,
    missed: BTreeMap<Need, Finding>,
    met: BTreeSet<Need>,
}

impl<'a> Findings<'a> {
    pub fn new(files: &'a Files<'a>) -> Self {
        Self {
            files,
            warnings: BTreeSet::new(),
            unchecked: BTreeSet::new(),
            missed: BTreeMap::new(),
            met: BTreeSet::new(),
        }
    }

    pub fn warn(&mut self, place: Place, message: &str) {
        if self.is_checked(place) && self.warnings.len() < MAX_FINDINGS {
            self.warnings.insert((place, message.into()));
        }
    }

    /// Notes that something was not checked.
    pub fn note(&mut self, place: Place, message: &str) {
        if self.is_checked(place) && self.unchecked.len() < MAX_FINDINGS {
            self.unchecked.insert((place, message.into()));
        }
    }

    pub fn meet(&mut self, need: Need) {
        self.missed.remove(&need);
        self.met.insert(need);
    }

    /// Records that one sample agent lacks something. `message` may be costly, so it runs only for a new finding.
    pub fn miss(&mut self, need: Need, place: Place, message: impl FnOnce() -> String) {
        if self.is_checked(place) && self.missed.len() < MAX_FINDINGS && !self.met.contains(&need) {
            self.missed.entry(need).or_insert_with(|| (place, message()));
        }
    }

    pub fn forget_needs(&mut self) {
        self.missed.clear();
    }

    /// Returns a text such as `file "a.yaml" of RemoteConfig base`.
    pub fn describe_file(&self, place: Place) -> String {
        let (entry, file) = self.files.source_of(place);
        format!("file {:?} of RemoteConfig {}", file.name, entry.name)
    }

    /// Files of another format take part in the merge, but their authors have asked for no checks.
    fn is_checked(&self, place: Place) -> bool {
        self.files.source_of(place).0.format == ConfigFormat::OpenTelemetryCollector
    }

    pub fn into_result(mut self) -> CheckResult {
        self.warnings.extend(self.missed.into_values());
        let convert = |findings: BTreeSet<Finding>| {
            findings.iter().take(MAX_FINDINGS).map(|(place, message)| warning(self.files, *place, message)).collect()
        };
        CheckResult { warnings: convert(self.warnings), unchecked: convert(self.unchecked) }
    }
}

fn warning(files: &Files<'_>, place: Place, message: &str) -> Warning {
    let (entry, file) = files.source_of(place);
    let line = place.line.map(|line| format!("line {line}: ")).unwrap_or_default();
    Warning {
        remote_config: entry.name.clone(),
        file: file.name.clone(),
        line: place.line,
        message: shorten(&format!("file {:?}: {line}{message}", file.name), MAX_MESSAGE_BYTES),
    }
}
