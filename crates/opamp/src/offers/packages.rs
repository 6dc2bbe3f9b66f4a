//! Packages: files that an agent downloads and installs, such as its own executable.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;

use super::{
    encoded::{EncodedOffer, OfferHash},
    history::{OfferDelivery, OfferRules},
    status::WireStatus,
};
use crate::{
    capabilities::CapabilitySet,
    messages::{
        AgentCapabilities as Capability, AgentToServer, DownloadableFile, PackageAvailable, PackageStatus,
        PackageStatusEnum, PackageStatuses, PackagesAvailable, RemoteConfigStatuses, ServerCapabilities, ServerToAgent,
    },
    reports::text_bytes,
    text::{ERROR_LIMIT, shorten},
};

/// Maximum number of stored package reports. An offer must not contain more packages.
pub const MAX_PACKAGES: usize = 16;
/// Maximum length of a stored name or version in bytes. An offer must not contain longer names.
const NAME_LIMIT: usize = 253;

pub(super) const RULES: OfferRules = OfferRules {
    announced_with: &[ServerCapabilities::OffersPackages, ServerCapabilities::AcceptsPackagesStatus],
    accepted_with: &[Capability::AcceptsPackages],
    reported_with: Capability::ReportsPackageStatuses,
    delivery: OfferDelivery::EachSession,
    reports_progress: true,
    status: status_of_all,
};

/// Combines the statuses of all packages.
fn status_of_all(message: &mut AgentToServer) -> Option<WireStatus<'_>> {
    // opamp-go sends an empty status even without the capability. It would cost memory for each agent.
    let may_report = message.capabilities == 0 || message.capabilities & Capability::ReportsPackageStatuses as u64 != 0;
    let all = message.package_statuses.as_mut().filter(|_| may_report)?;
    // opamp-go keeps the state of a failed upgrade when it is offered the version that it has.
    let is_open = |it: &&PackageStatus| it.agent_has_hash.is_empty() || it.agent_has_hash != it.server_offered_hash;
    let has = |state| all.packages.values().filter(is_open).any(|package| state_of(package) == state);
    let is_working = has(PackageStatusEnum::Downloading) || has(PackageStatusEnum::Installing);
    let state = if !all.error_message.is_empty() || !is_working && has(PackageStatusEnum::InstallFailed) {
        RemoteConfigStatuses::Failed
    } else if is_working || has(PackageStatusEnum::InstallPending) {
        RemoteConfigStatuses::Applying
    } else {
        RemoteConfigStatuses::Applied
    };
    Some((&all.server_provided_all_packages_hash, state.into(), &mut all.error_message))
}

/// Returns the error of each package in a message.
pub(super) fn errors(message: &mut AgentToServer) -> impl Iterator<Item = &mut String> {
    message.package_statuses.iter_mut().flat_map(|all| all.packages.values_mut()).map(|it| &mut it.error_message)
}

/// Stores the packages in a message. Returns whether the agent has reported a change.
pub(super) fn update(known: &mut Option<Box<PackageReports>>, message: &AgentToServer, agent: CapabilitySet) -> bool {
    if !agent.has(Capability::ReportsPackageStatuses) {
        *known = None;
    } else if let Some(statuses) = &message.package_statuses {
        return known.replace(PackageReports::new(statuses).into()) != *known;
    } else if message.agent_description.is_some() {
        // An agent without packages may omit the status even from a full report.
        known.get_or_insert_default();
    }
    false
}

/// Returns the state of a package. A state that this version does not know is neither a success nor a failure.
fn state_of(status: &PackageStatus) -> PackageStatusEnum {
    status.status.try_into().unwrap_or(PackageStatusEnum::InstallPending)
}

/// All packages of one agent. The agent deletes those that the set does not contain (PKG-04).
#[derive(Debug)]
pub struct PackageSet {
    /// The hash of each package, by name.
    pub hashes: BTreeMap<String, OfferHash>,
    /// The offer of the whole set.
    pub offer: EncodedOffer,
}

impl PackageSet {
    /// Computes the hashes and encodes the offer. Returns `None` for an empty set (AMB-33).
    ///
    /// Only the hash of the set covers URLs and headers (AMB-34). So an agent whose download has failed gets a corrected
    /// URL or token, and the other agents install nothing again.
    #[must_use]
    pub fn new(mut packages: BTreeMap<String, PackageAvailable>) -> Option<Self> {
        let mut hashes = BTreeMap::new();
        for (name, package) in &mut packages {
            let content = |file| DownloadableFile { download_url: String::new(), headers: None, ..file };
            let identity = PackageAvailable { file: package.file.clone().map(content), ..package.clone() };
            let hash = OfferHash::of(&[identity.encode_length_delimited_to_vec(), name.clone().into_bytes()].concat());
            package.hash = Bytes::copy_from_slice(hash.as_bytes());
            hashes.insert(name.clone(), hash);
        }
        let mut available = PackagesAvailable { packages, all_packages_hash: Bytes::new() };
        let hash = OfferHash::of(&available.encode_to_vec());
        available.all_packages_hash = Bytes::copy_from_slice(hash.as_bytes());
        let message = ServerToAgent { packages_available: Some(available), ..ServerToAgent::default() };
        let offer = EncodedOffer { hash, encoded: message.encode_to_vec().into(), heartbeat: None };
        (!hashes.is_empty()).then_some(Self { hashes, offer })
    }

    /// Returns whether an agent has exactly these packages, apart from local ones.
    #[must_use]
    pub fn is_installed(&self, reports: &PackageReports) -> bool {
        let offered = reports.0.iter().filter(|report| report.offered_hash.is_some());
        offered.filter_map(|report| Some((&report.name, report.installed_hash.as_ref()?))).eq(&self.hashes)
    }
}

/// The packages that an agent has or is installing (PKG-15).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PackageReports(pub Vec<PackageReport>);

/// What an agent has reported about one package (PKG-17, PKG-18).
#[derive(Clone, Debug, PartialEq)]
pub struct PackageReport {
    /// The key of the package in the report (AMB-36).
    pub name: String,
    /// The version that the agent has. Empty if it has none.
    pub installed_version: String,
    /// The hash of that version, if this server may have computed it.
    pub installed_hash: Option<OfferHash>,
    /// The version that the agent was offered. Empty for a local package.
    pub offered_version: String,
    /// The hash of that version, if this server may have computed it.
    pub offered_hash: Option<OfferHash>,
    /// The state of the installation.
    pub state: PackageStatusEnum,
    /// Why the installation failed.
    pub error: String,
    /// The percentage and the bytes per second of a download in progress.
    pub download: Option<(i64, i64)>,
}

impl PackageReports {
    pub(crate) fn memory_bytes(&self) -> usize {
        let texts = self.0.iter().flat_map(|it| [&it.name, &it.installed_version, &it.offered_version, &it.error]);
        texts.map(|text| text_bytes(text)).sum()
    }

    /// Returns how much of the offered packages the agent has downloaded, from 0 to 100. Each package counts the same.
    #[must_use]
    pub fn downloaded_percent(&self) -> u8 {
        let offered = self.0.iter().filter(|report| report.offered_hash.is_some());
        let percent = |report: &PackageReport| match report.state {
            PackageStatusEnum::Installed | PackageStatusEnum::Installing => 100,
            _ => report.download.map_or(0, |(percent, _)| percent),
        };
        let packages = i64::try_from(offered.clone().count()).unwrap_or(i64::MAX);
        let average = offered.map(percent).sum::<i64>().checked_div(packages).unwrap_or_default();
        u8::try_from(average).unwrap_or_default()
    }

    /// Truncates a report. Offered packages come first, so that local packages cannot displace them.
    fn new(statuses: &PackageStatuses) -> Self {
        let mut packages: Vec<_> = statuses.packages.iter().collect();
        packages.sort_by_key(|(_, status)| status.server_offered_hash.is_empty());
        Self(packages.iter().take(MAX_PACKAGES).map(|(name, status)| PackageReport::new(name, status)).collect())
    }
}

impl PackageReport {
    fn new(name: &str, status: &PackageStatus) -> Self {
        let hash = |bytes: &[u8]| bytes.try_into().ok().map(OfferHash::from_digest);
        #[expect(clippy::cast_possible_truncation, reason = "the cast saturates, and fractions do not matter")]
        let whole = |number: f64| (number as i64).clamp(0, 1 << 53);
        let state = state_of(status);
        let download = status.download_details.filter(|_| state == PackageStatusEnum::Downloading);
        Self {
            name: shorten(name, NAME_LIMIT),
            installed_version: shorten(&status.agent_has_version, NAME_LIMIT),
            installed_hash: hash(&status.agent_has_hash),
            offered_version: shorten(&status.server_offered_version, NAME_LIMIT),
            offered_hash: hash(&status.server_offered_hash),
            state,
            error: shorten(&status.error_message, ERROR_LIMIT),
            download: download.map(|it| (whole(it.download_percent).min(100), whole(it.download_bytes_per_second))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::Headers;

    type PackageChange = fn(&mut PackageAvailable, &mut DownloadableFile);

    /// Returns the hashes of a package and of its set.
    fn hashes(name: &str, change: PackageChange) -> (OfferHash, OfferHash) {
        let (mut package, mut file) = Default::default();
        change(&mut package, &mut file);
        let set = PackageSet::new([(name.into(), PackageAvailable { file: Some(file), ..package })].into()).unwrap();
        (set.hashes[name], set.offer.hash)
    }

    #[test]
    fn package_hash_covers_the_content_and_only_the_hash_of_the_set_covers_the_download() {
        let base = hashes("", |_, _| {});
        let cases: [(&str, &str, PackageChange, _); 8] = [
            ("nothing", "", |_, _| {}, (false, false)),
            ("name", "otelcol", |_, _| {}, (true, true)),
            ("type", "", |package, _| package.r#type = 1, (true, true)),
            ("version", "", |package, _| package.version = "2".into(), (true, true)),
            ("content", "", |_, file| file.content_hash = "other".into(), (true, true)),
            ("signature", "", |_, file| file.signature = "other".into(), (true, true)),
            ("URL", "", |_, file| file.download_url = "https://mirror".into(), (false, true)),
            ("headers", "", |_, file| file.headers = Some(Headers::default()), (false, true)),
        ];
        for (case, name, change, expected) in cases {
            let changed = hashes(name, change);
            assert_eq!((changed.0 != base.0, changed.1 != base.1), expected, "{case}");
        }
    }

    #[test]
    fn empty_set_is_never_offered() {
        assert!(PackageSet::new(BTreeMap::new()).is_none());
    }

    #[test]
    fn report_uses_the_keys_as_names_and_keeps_offered_packages_first() {
        let offered =
            PackageStatus { name: "other".into(), server_offered_hash: "h".into(), status: 99, ..Default::default() };
        let local = (0..100).map(|number| (format!("local-{number}"), PackageStatus::default()));
        let packages = local.chain([("otelcol".into(), offered)]).collect();
        let PackageReports(kept) = PackageReports::new(&PackageStatuses { packages, ..Default::default() });
        assert_eq!((kept.len(), &*kept[0].name, kept[0].state), (16, "otelcol", PackageStatusEnum::InstallPending));
    }
}
