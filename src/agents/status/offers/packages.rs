//! Shows what an agent reports about its packages.

use jiff::Timestamp;
use opamp::{
    messages::{AgentCapabilities as Capability, PackageStatusEnum},
    offers::{
        OfferKind, OfferReport,
        packages::{PackageReport, PackageSet},
    },
    reports::AgentRecord,
    text::shorten,
};
use opamp_operator_api::{agent_package::ReportedPackage, reasons::AgentReason};

use super::rules::StatusRules;
use crate::agents::status::encoding::{SHORT_ERROR_LIMIT, cause};

pub(super) const RULES: StatusRules = StatusRules {
    render: |_, record, status| match &record.details.packages {
        Some(reports) => status.packages = reports.0.iter().map(reported_package).collect(),
        None if record.capabilities.has(Capability::ReportsPackageStatuses) => {}
        None => status.packages.clear(),
    },
    // The operator offers packages only after the agent has reported them to this process.
    read_back: |_| None,
    minor_fields: &["packages"],
};

/// Returns the condition `PackagesInstalled` of an agent that should have this set. `attempt` is the start of the
/// rollout; the operator offers again what failed before it.
///
/// The installed hashes decide, not the reported states. opamp-go lists a package only once it starts to install it,
/// and still reports a failed upgrade after the offer has returned to the version that it has.
#[must_use]
pub fn packages_installed(set: &PackageSet, record: &AgentRecord, attempt: Option<Timestamp>) -> (AgentReason, String) {
    let offer = &record.offers[OfferKind::Packages];
    let hash = set.offer.hash.as_bytes();
    let answer = offer.report.as_deref().filter(|report| report.hash == hash);
    let is_answered_without_error = answer.is_some_and(|answer| answer.error.is_empty());
    let reports = record.details.packages.as_ref().map_or(&[][..], |reports| &reports.0);

    let (reason, message) = if let Some(missing) = first_missing(set, reports, answer) {
        missing
    } else if has_removed_package(set, reports) && !is_answered_without_error {
        (AgentReason::InstallPending, "the agent has not deleted a removed package yet".to_owned())
    } else {
        return (AgentReason::Installed, String::new());
    };

    let failure = offer.failed.as_deref().filter(|failed| failed.hash == hash);
    let failure_in_attempt = failure.filter(|failed| attempt.is_none_or(|start| failed.at >= start));
    if let Some(failed) = failure_in_attempt
        && !is_answered_without_error
    {
        return (AgentReason::InstallFailed, format!("the packages failed: {}", cause(&failed.error)));
    }
    if failure_in_attempt.is_none() && reason == AgentReason::InstallFailed {
        return (AgentReason::InstallPending, format!("the operator offers the packages again; {message}"));
    }
    (reason, message)
}

/// Returns the state of the most important package that the agent does not have yet. `answer` is the agent's report
/// about exactly this set.
fn first_missing(
    set: &PackageSet,
    reports: &[PackageReport],
    answer: Option<&OfferReport>,
) -> Option<(AgentReason, String)> {
    let mut missing = Vec::new();
    for (name, hash) in &set.hashes {
        let report = reports.iter().find(|report| report.name == *name);
        let has_version = report.is_some_and(|report| report.installed_hash == Some(*hash));
        // The state in a report counts only if it is about this version in this set.
        let current = match answer {
            Some(_) => report.filter(|report| report.offered_hash == Some(*hash)),
            None => None,
        };
        let is_installing = current.is_some_and(|report| report.state == PackageStatusEnum::Installing);
        if !has_version || is_installing {
            missing.push(progress(name, current));
        }
    }
    // Work in progress comes first, because the agent may still retry a package that failed with an earlier URL.
    missing.into_iter().min_by_key(|(reason, _)| match reason {
        AgentReason::InstallPending => 2,
        AgentReason::InstallFailed => 1,
        _in_progress => 0,
    })
}

/// Returns whether the agent has a package from this operator that is no longer in the set.
fn has_removed_package(set: &PackageSet, reports: &[PackageReport]) -> bool {
    reports.iter().any(|report| {
        let is_from_operator = report.offered_hash.is_some() && report.installed_hash.is_some();
        is_from_operator && !set.hashes.contains_key(&report.name)
    })
}

/// Returns the state of a package that the agent does not have yet.
fn progress(name: &str, report: Option<&PackageReport>) -> (AgentReason, String) {
    let Some(report) = report.filter(|report| report.state != PackageStatusEnum::Installed) else {
        return (AgentReason::InstallPending, format!("the agent has not reported on package {name:?} yet"));
    };
    let details = match report.download {
        Some((percent, rate)) => format!(": {percent} % at {rate} bytes/s"),
        None if report.state == PackageStatusEnum::InstallFailed => format!(": {}", cause(&report.error)),
        None => String::new(),
    };
    (reason(report.state), format!("package {name:?} {}{details}", report.offered_version))
}

fn reason(state: PackageStatusEnum) -> AgentReason {
    match state {
        PackageStatusEnum::Installed => AgentReason::Installed,
        PackageStatusEnum::InstallPending => AgentReason::InstallPending,
        PackageStatusEnum::Installing => AgentReason::Installing,
        PackageStatusEnum::InstallFailed => AgentReason::InstallFailed,
        PackageStatusEnum::Downloading => AgentReason::Downloading,
    }
}

fn reported_package(report: &PackageReport) -> ReportedPackage {
    ReportedPackage {
        name: report.name.clone(),
        offered_version: report.offered_version.clone(),
        installed_version: report.installed_version.clone(),
        status: reason(report.state).declaration().name.into(),
        error: shorten(&report.error, SHORT_ERROR_LIMIT),
        download_percent: report.download.map(|(percent, _)| percent),
        download_bytes_per_second: report.download.map(|(_, rate)| rate),
    }
}
