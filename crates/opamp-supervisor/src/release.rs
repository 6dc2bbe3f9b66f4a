//! A release is what runs together: an executable, a configuration and destinations. This module decides which releases
//! the supervisor keeps, and to which one it returns.

use std::fmt;

use bytes::Bytes;
use opamp::{
    capabilities::CapabilitySet,
    messages::{AgentCapabilities as Capability, AgentRemoteConfig, ConnectionSettingsOffers, OtherConnectionSettings},
};

use crate::storage::Stored;

/// The current release, three before it, and the oldest, which is the last one that was proven.
const KEPT_RELEASES: usize = 5;

/// A release that is not proven is given up when this many runs of the supervisor have not ended in good order. An
/// agent that uses up the memory of its container takes the supervisor with it.
const UNFINISHED_RUNS_LIMIT: u32 = 5;

/// What the server has contributed to the agent. The default is what the supervisor's file says.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub struct Release {
    #[prost(message, optional, tag = "1")]
    pub config: Option<AgentRemoteConfig>,
    /// All sections but that for OpAMP, with the hash of the offer that has last changed them.
    #[prost(message, optional, tag = "2")]
    pub destinations: Option<ConnectionSettingsOffers>,
    #[prost(message, optional, tag = "3")]
    pub packages: Option<InstalledPackages>,
    /// The files with which it last ran. They serve when the disk has no space for newer ones. Empty without files.
    #[prost(string, tag = "4")]
    pub rendition: String,
}

/// An offer of packages that is on the disk.
#[derive(Clone, PartialEq, prost::Message)]
pub struct InstalledPackages {
    #[prost(bytes = "bytes", tag = "1")]
    pub all_packages_hash: Bytes,
    /// `None` if the offer was empty.
    #[prost(message, optional, tag = "2")]
    pub top_level: Option<InstalledPackage>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct InstalledPackage {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub version: String,
    /// The server's hash of the package.
    #[prost(bytes = "bytes", tag = "3")]
    pub hash: Bytes,
    /// The SHA-256 of its file, in hex. This is also the name of its directory.
    #[prost(string, tag = "4")]
    pub content_hash: String,
    /// The path of the executable in that directory.
    #[prost(string, tag = "5")]
    pub executable: String,
}

/// One part of a release, as the server has offered it.
#[derive(Clone, PartialEq)]
pub enum Change {
    Destinations(Box<ConnectionSettingsOffers>),
    Packages(InstalledPackages),
    Config(AgentRemoteConfig),
}

/// The kinds of changes, in the order in which they are tried: a configuration may need the other two.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum ChangeKind {
    Destinations,
    Packages,
    Config,
}

impl Change {
    pub fn kind(&self) -> ChangeKind {
        match self {
            Self::Destinations(_) => ChangeKind::Destinations,
            Self::Packages(_) => ChangeKind::Packages,
            Self::Config(_) => ChangeKind::Config,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let short = |hash: &[u8]| hex::encode(&hash[..hash.len().min(5)]);
        match self {
            Self::Config(config) => write!(formatter, "the configuration {}", short(&config.config_hash)),
            Self::Destinations(offer) => write!(formatter, "the destinations of the settings {}", short(&offer.hash)),
            Self::Packages(packages) => match &packages.top_level {
                Some(package) => write!(formatter, "the package {:?} {:?}", package.name, package.version),
                None => write!(formatter, "the executable of the file"),
            },
        }
    }
}

impl Release {
    pub fn has_run(&self) -> bool {
        !self.rendition.is_empty()
    }

    /// Returns whether the agent has the same executable and the same files in both.
    pub fn runs_like(&self, other: &Self) -> bool {
        let content = |release: &Self| release.package().map(|package| package.content_hash.clone());
        self.rendition == other.rendition && content(self) == content(other)
    }

    pub fn package(&self) -> Option<&InstalledPackage> {
        self.packages.as_ref()?.top_level.as_ref()
    }

    /// Returns this release with one part changed.
    pub fn with(&self, change: &Change) -> Self {
        let mut release = self.clone();
        match change.clone() {
            Change::Config(config) => release.config = Some(config),
            Change::Packages(packages) => release.packages = Some(packages),
            Change::Destinations(offer) => {
                release.destinations = Some(merge_destinations(release.destinations.unwrap_or_default(), *offer));
            }
        }
        release
    }

    /// Returns the parts that this release has and the other one lacks.
    pub fn changes_since(&self, other: &Self) -> Vec<Change> {
        let changes = [
            self.destinations.clone().map(|offer| Change::Destinations(Box::new(offer))),
            self.packages.clone().map(Change::Packages),
            self.config.clone().map(Change::Config),
        ];
        changes.into_iter().flatten().filter(|change| other.with(change) != *other).collect()
    }

    /// Removes what the owner of the machine no longer accepts.
    fn restrict(&mut self, capabilities: CapabilitySet) {
        fn keep_if<T>(capabilities: CapabilitySet, needed: Capability, part: &mut Option<T>) {
            if !capabilities.has(needed) {
                *part = None;
            }
        }
        keep_if(capabilities, Capability::AcceptsRemoteConfig, &mut self.config);
        keep_if(capabilities, Capability::AcceptsPackages, &mut self.packages);
        let Some(destinations) = &mut self.destinations else { return };
        keep_if(capabilities, Capability::ReportsOwnMetrics, &mut destinations.own_metrics);
        keep_if(capabilities, Capability::ReportsOwnTraces, &mut destinations.own_traces);
        keep_if(capabilities, Capability::ReportsOwnLogs, &mut destinations.own_logs);
        if !capabilities.has(Capability::AcceptsOtherConnectionSettings) {
            destinations.other_connections.clear();
        }
    }
}

/// An unset section is unchanged (CON-20), and so is an unset field of an other connection (CON-21).
fn merge_destinations(mut old: ConnectionSettingsOffers, new: ConnectionSettingsOffers) -> ConnectionSettingsOffers {
    let other_connections = if new.other_connections.is_empty() {
        old.other_connections
    } else {
        let merge = |(name, new): (String, _)| {
            let merged = merge_connection(old.other_connections.remove(&name).unwrap_or_default(), new);
            (name, merged)
        };
        new.other_connections.into_iter().map(merge).collect()
    };
    ConnectionSettingsOffers {
        hash: new.hash,
        opamp: None,
        own_metrics: new.own_metrics.or(old.own_metrics),
        own_traces: new.own_traces.or(old.own_traces),
        own_logs: new.own_logs.or(old.own_logs),
        other_connections,
    }
}

fn merge_connection(old: OtherConnectionSettings, new: OtherConnectionSettings) -> OtherConnectionSettings {
    let has_endpoint = !new.destination_endpoint.is_empty();
    OtherConnectionSettings {
        destination_endpoint: if has_endpoint { new.destination_endpoint } else { old.destination_endpoint },
        headers: new.headers.or(old.headers),
        certificate: new.certificate.or(old.certificate),
        other_settings: if new.other_settings.is_empty() { old.other_settings } else { new.other_settings },
        tls: new.tls.or(old.tls),
        proxy: new.proxy.or(old.proxy),
    }
}

/// The release that should run, and those to which the supervisor can return.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub struct Releases {
    #[prost(message, required, tag = "1")]
    current: Release,
    /// Oldest first. Each of them has run.
    #[prost(message, repeated, tag = "2")]
    earlier: Vec<Release>,
    /// How many runs of the supervisor have begun with the current release since one has ended in good order.
    #[prost(uint32, tag = "3")]
    unfinished_runs: u32,
    /// The releases from which the supervisor has returned, newest first. The cause may have been the machine, so they
    /// get another turn if the earlier ones fail too.
    #[prost(message, repeated, tag = "4")]
    later: Vec<Release>,
}

impl Stored for Releases {
    const FILE: &'static str = "releases.pb";
}

impl Releases {
    pub fn current(&self) -> &Release {
        &self.current
    }

    pub fn all(&self) -> impl Iterator<Item = &Release> {
        self.earlier.iter().chain([&self.current]).chain(&self.later)
    }

    /// Returns the releases after a new one has started. Those that the server has left behind get no other turn.
    pub fn with(&self, release: Release) -> Self {
        let mut earlier = self.earlier.clone();
        if self.current.has_run() && !release.runs_like(&self.current) {
            earlier.push(self.current.clone());
        }
        if earlier.len() >= KEPT_RELEASES {
            earlier.remove(1);
        }
        Self { current: release, earlier, unfinished_runs: 0, later: Vec::new() }
    }

    pub fn is_proven(&self) -> bool {
        self.earlier.is_empty() && self.later.is_empty()
    }

    /// Counts a start of the supervisor. Returns whether that has changed anything.
    pub fn begin_run(&mut self) -> bool {
        if self.is_proven() {
            return false;
        }
        // The cause is not known, so the server is not told of a failure. It can offer the release again.
        if self.unfinished_runs >= UNFINISHED_RUNS_LIMIT {
            self.revert();
        }
        self.unfinished_runs += 1;
        true
    }

    /// Notes that the supervisor stops in good order. Returns whether that has changed anything.
    pub fn end_run(&mut self) -> bool {
        std::mem::take(&mut self.unfinished_runs) > 0
    }

    /// Notes the files with which the current release runs now. Returns whether they are others than before.
    pub fn set_rendition(&mut self, id: &str) -> bool {
        std::mem::replace(&mut self.current.rendition, id.into()) != id
    }

    /// Forgets all releases but the current one. Returns whether there were any.
    pub fn prove(&mut self) -> bool {
        let was_proven = self.is_proven();
        self.earlier.clear();
        self.later.clear();
        !was_proven
    }

    /// Returns to the release before the current one; from the oldest, it goes to the newest. Returns the one that it
    /// leaves, or `None` if there is no other.
    pub fn revert(&mut self) -> Option<Release> {
        if self.is_proven() {
            return None;
        }
        let left = self.current.clone();
        self.later.push(left.clone());
        if self.earlier.is_empty() {
            self.earlier = self.later.drain(..).rev().collect();
        }
        self.current = self.earlier.pop()?;
        self.unfinished_runs = 0;
        Some(left)
    }

    /// Returns what may run in place of a current release that the policy forbids, best first. The package stays.
    pub fn substitutes(&self) -> Vec<Release> {
        let others = self.earlier.iter().rev().chain(&self.later).map(|release| release.config.clone());
        let configs = [self.current.config.clone()].into_iter().chain(others).chain([None]);
        let with_config = |config| {
            let release = Release { config, ..self.current.clone() };
            [release.clone(), Release { destinations: None, ..release }]
        };
        configs.flat_map(with_config).collect()
    }

    /// Removes what the file no longer accepts, and packages that are lost or damaged. The server offers those again.
    pub fn restrict(&mut self, capabilities: CapabilitySet, is_on_disk: impl Fn(&InstalledPackage) -> bool) {
        for release in self.earlier.iter_mut().chain([&mut self.current]).chain(&mut self.later) {
            let stored = release.clone();
            release.restrict(capabilities);
            if *release != stored {
                release.rendition.clear();
            }
            release.packages.take_if(|packages| packages.top_level.as_ref().is_some_and(|it| !is_on_disk(it)));
        }
    }
}

#[cfg(test)]
mod tests {
    use opamp::messages::{Headers, TelemetryConnectionSettings};

    use super::*;

    fn release(rendition: &str, hash: &'static str) -> Release {
        let config = Some(AgentRemoteConfig { config: None, config_hash: hash.into() });
        Release { config, rendition: rendition.into(), ..Release::default() }
    }

    fn after(renditions: &[&str]) -> Releases {
        renditions.iter().fold(Releases::default(), |releases, rendition| releases.with(release(rendition, "")))
    }

    fn way_back(mut releases: Releases) -> Vec<String> {
        let steps = releases.earlier.len();
        std::iter::from_fn(|| releases.revert().map(|_| releases.current.rendition.clone())).take(steps).collect()
    }

    #[test]
    fn quick_changes_never_displace_the_proven_release() {
        assert_eq!(way_back(after(&["proven", "b", "c", "d", "e", "f", "g"])), ["f", "e", "d", "proven"]);
    }

    #[test]
    fn supervisor_never_returns_to_running_nothing() {
        assert_eq!(way_back(after(&["first"])), [""; 0]);
    }

    #[test]
    fn proven_release_is_not_given_up_even_after_a_comment() {
        let mut releases = after(&["a", "b"]);
        assert!(releases.prove());
        assert_eq!(way_back(releases.with(release("b", "comment"))), [""; 0]);
    }

    #[test]
    fn new_release_that_keeps_killing_the_supervisor_is_given_up() {
        let mut releases = after(&["a", "b"]);
        let mut run = |is_killed: bool| {
            releases.begin_run();
            if !is_killed {
                releases.end_run();
            }
            releases.current.rendition.clone()
        };
        let runs = [true, true, true, true, false, true, true, true, true, true, true].map(&mut run).concat();
        assert_eq!(runs, "bbbbbbbbbba");
    }

    #[test]
    fn stored_offers_end_with_the_consent_of_the_owner() {
        let mut releases = after(&["a", "b"]);
        releases.restrict(CapabilitySet::default(), |_| true);
        assert!(releases.all().all(|release| release.config.is_none()));
    }

    #[test]
    fn unset_destinations_and_fields_stay_unchanged() {
        let offer = |own_metrics, connection| {
            let other_connections = [("otlp".to_owned(), connection)].into();
            ConnectionSettingsOffers { own_metrics, other_connections, ..<_>::default() }
        };
        let metrics = Some(TelemetryConnectionSettings::default());
        let endpoint = OtherConnectionSettings { destination_endpoint: "backend".into(), ..<_>::default() };
        let headers = OtherConnectionSettings { headers: Some(Headers::default()), ..<_>::default() };
        let both = OtherConnectionSettings { headers: Some(Headers::default()), ..endpoint.clone() };
        assert_eq!(merge_destinations(offer(metrics.clone(), endpoint), offer(None, headers)), offer(metrics, both));
    }
}
