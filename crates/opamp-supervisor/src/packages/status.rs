//! The status of packages, as the server gets it (PKG-15 to PKG-18).

use opamp::messages::{PackageDownloadDetails, PackageStatus, PackageStatusEnum, PackageStatuses, PackagesAvailable};

use crate::release::{InstalledPackage, InstalledPackages};

/// How many packages of a refused offer get their own status.
const LISTED_LIMIT: usize = 64;

/// How far an offer is.
pub enum Stage {
    Downloading { percent: f64, bytes_per_second: f64 },
    Installing,
    Installed,
    Failed(String),
}

/// `running` is the package that the agent has.
pub fn of_offer(offered: &InstalledPackages, stage: &Stage, running: Option<&InstalledPackage>) -> PackageStatuses {
    let mut statuses = with_running(running);
    statuses.server_provided_all_packages_hash = offered.all_packages_hash.clone();
    let Some(package) = &offered.top_level else {
        if let Stage::Failed(reason) = stage {
            statuses.error_message.clone_from(reason);
        }
        return statuses;
    };
    let status = entry(&mut statuses, &package.name);
    status.server_offered_version.clone_from(&package.version);
    status.server_offered_hash = package.hash.clone();
    match *stage {
        Stage::Downloading { percent, bytes_per_second } => {
            status.set_status(PackageStatusEnum::Downloading);
            status.download_details =
                Some(PackageDownloadDetails { download_percent: percent, download_bytes_per_second: bytes_per_second });
        }
        Stage::Installing => status.set_status(PackageStatusEnum::Installing),
        Stage::Installed => status.set_status(PackageStatusEnum::Installed),
        Stage::Failed(ref reason) => {
            status.set_status(PackageStatusEnum::InstallFailed);
            status.error_message.clone_from(reason);
        }
    }
    statuses
}

pub fn of_refused_offer(
    offer: &PackagesAvailable,
    reason: &str,
    running: Option<&InstalledPackage>,
) -> PackageStatuses {
    let mut statuses = with_running(running);
    statuses.server_provided_all_packages_hash = offer.all_packages_hash.clone();
    for (name, package) in offer.packages.iter().take(LISTED_LIMIT) {
        let status = entry(&mut statuses, name);
        status.server_offered_version.clone_from(&package.version);
        status.server_offered_hash = package.hash.clone();
        status.set_status(PackageStatusEnum::InstallFailed);
        status.error_message = reason.into();
    }
    statuses
}

fn with_running(running: Option<&InstalledPackage>) -> PackageStatuses {
    let mut statuses = PackageStatuses::default();
    if let Some(package) = running {
        let status = entry(&mut statuses, &package.name);
        status.agent_has_version.clone_from(&package.version);
        status.agent_has_hash = package.hash.clone();
        status.server_offered_version.clone_from(&package.version);
        status.server_offered_hash = package.hash.clone();
    }
    statuses
}

fn entry<'a>(statuses: &'a mut PackageStatuses, name: &str) -> &'a mut PackageStatus {
    let new = || PackageStatus { name: name.into(), ..PackageStatus::default() };
    statuses.packages.entry(name.into()).or_insert_with(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, version: &'static str) -> InstalledPackage {
        InstalledPackage { name: name.into(), version: version.into(), hash: version.into(), ..<_>::default() }
    }

    fn offer(package: InstalledPackage) -> InstalledPackages {
        InstalledPackages { all_packages_hash: "all".into(), top_level: Some(package) }
    }

    #[test]
    fn failed_upgrade_names_both_versions_and_the_cause() {
        let statuses = of_offer(&offer(package("a", "2")), &Stage::Failed("crash".into()), Some(&package("a", "1")));
        let expected = PackageStatus {
            name: "a".into(),
            agent_has_version: "1".into(),
            agent_has_hash: "1".into(),
            server_offered_version: "2".into(),
            server_offered_hash: "2".into(),
            status: 3,
            error_message: "crash".into(),
            download_details: None,
        };
        assert_eq!(statuses.packages, [("a".into(), expected)].into());
        assert_eq!((&*statuses.server_provided_all_packages_hash, &*statuses.error_message), (&b"all"[..], ""));
    }

    #[test]
    fn running_package_is_listed_beside_one_that_is_downloaded() {
        let stage = Stage::Downloading { percent: 50.0, bytes_per_second: 1.0 };
        let statuses = of_offer(&offer(package("new", "2")), &stage, Some(&package("old", "1"))).packages;
        assert_eq!((statuses["old"].status, statuses["new"].status), (0, 4));
        assert!(statuses["new"].agent_has_hash.is_empty() && statuses["new"].download_details.is_some());
    }
}
