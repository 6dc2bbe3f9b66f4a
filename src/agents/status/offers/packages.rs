//! Shows what an agent reports about its packages.

use jiff::Timestamp;
use opamp::{
    messages::{AgentCapabilities as Capability, PackageStatusEnum},
    offers::{
        OfferKind,
        packages::{PackageReport, PackageSet},
    },
    reports::AgentRecord,
    text::shorten,
};
use opamp_operator_api::{agent_package::ReportedPackage, reasons::AgentReason};

use super::rules::StatusRules;
use crate::agents::status::encoding::SHORT_ERROR_LIMIT;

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
    let (status, hash) = (&record.offers[OfferKind::Packages], set.offer.hash.as_bytes());
    let answer = status.report.as_deref().filter(|report| report.hash == hash);
    let missing = set.hashes.iter().filter_map(|(name, hash)| {
        let report = record.details.packages.iter().flat_map(|all| &all.0).find(|report| report.name == *name);
        let current = report.filter(|report| report.offered_hash == Some(*hash));
        let is_installed = report.is_some_and(|report| report.installed_hash == Some(*hash))
            && current.is_none_or(|report| answer.is_none() || report.state != PackageStatusEnum::Installing);
        (!is_installed).then(|| progress(name, current.filter(|_| answer.is_some())))
    });
    // Work in progress comes first, because the agent may still retry a package that failed with an earlier URL.
    let rank = |reason| (reason == AgentReason::InstallPending, reason == AgentReason::InstallFailed);
    let has_surplus = record.details.packages.as_ref().is_some_and(|reports| {
        reports
            .0
            .iter()
            .any(|it| it.offered_hash.and(it.installed_hash).is_some() && !set.hashes.contains_key(&it.name))
    });
    let removal = (has_surplus && answer.is_none_or(|report| !report.error.is_empty()))
        .then(|| (AgentReason::InstallPending, "the agent has not deleted a removed package yet".to_owned()));
    let Some(first) = missing.min_by_key(|(reason, _)| rank(*reason)).or(removal) else {
        return (AgentReason::Installed, String::new());
    };
    match status.failed.as_ref().filter(|failed| failed.hash == hash && Some(failed.at) >= attempt) {
        Some(failed) if answer.is_none_or(|report| !report.error.is_empty()) => {
            (AgentReason::InstallFailed, format!("the packages failed: {}", cause(&failed.error)))
        }
        None if first.0 == AgentReason::InstallFailed => {
            (AgentReason::InstallPending, format!("the operator offers the packages again; {}", first.1))
        }
        Some(_) | None => first,
    }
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

fn cause(error: &str) -> &str {
    if error.is_empty() { "the agent reported no cause" } else { error }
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
