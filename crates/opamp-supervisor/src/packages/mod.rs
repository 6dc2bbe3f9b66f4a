//! Brings an offered package onto the disk, and reports the status of packages. The runner decides whether it works.

mod archive;
mod download;
mod signature;
mod status;

use std::{
    ffi::{OsStr, OsString},
    future::pending,
    io,
    sync::Arc,
    time::Duration,
};

use opamp::messages::{PackageAvailable, PackageType, PackagesAvailable};
use opamp_client::{Client, Outcome};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, sleep_until},
};

pub use self::signature::PackageKey;
use self::{
    download::{Download, Progress},
    signature::SignatureError,
    status::Stage,
};
use crate::{
    host::Host,
    release::{Change, InstalledPackage, InstalledPackages, Releases},
    storage::{self, PackagePlaces, Storage},
};

/// The time between two reports of a download's progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Why a package is not installed. The server gets the text.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("the supervisor installs one package of the type TopLevel, and no addon")]
    Unsupported,
    #[error(transparent)]
    Signature(#[from] SignatureError),
    #[error("{0}, so the download has failed")]
    Download(String),
    #[error("the file has more than {limit} bytes")]
    TooLarge { limit: u64 },
    #[error("the downloaded file has another SHA-256 hash than the package")]
    Hash,
    #[error("the file is neither an executable nor a .tar.gz")]
    Format,
    #[error("the archive is refused: {0}")]
    Archive(String),
    #[error("the archive must have one executable with the name {0}, or one executable in all")]
    NoExecutable(String),
    #[error("{0}, so the supervisor cannot store the package")]
    Storage(#[from] io::Error),
}

/// The owner of the directory of packages.
pub struct Installer<'a> {
    host: Host<'a>,
    client: Client,
    /// The hash of the file that the newest offer needs. Its download stays on the disk.
    wanted: Option<String>,
    fetch: Option<Fetch>,
    /// Held while a thread unpacks. It cannot be cancelled, so it can outlive its offer.
    unpacking: Arc<Mutex<()>>,
}

/// A package on its way to the disk. It stops when this is dropped.
struct Fetch {
    /// Complete but for the path of the executable, which the task returns.
    packages: InstalledPackages,
    task: JoinSet<Result<String, InstallError>>,
    progress: watch::Receiver<Progress>,
    reported_at: Instant,
    /// The bytes at that time. The first report does not know how many were there before.
    reported_bytes: Option<u64>,
}

/// Something that [`Installer::handle`] must see.
pub enum InstallerEvent {
    ReportIsDue,
    /// The path of the executable in its directory.
    Fetched(Result<String, InstallError>),
}

impl<'a> Installer<'a> {
    pub fn new(host: Host<'a>, client: Client, releases: &Releases) -> Self {
        let installer = Self { host, client, wanted: None, fetch: None, unpacking: Arc::default() };
        if let Some(stored) = &releases.current().packages {
            installer.report(stored, &Stage::Installed, releases);
        }
        installer
    }

    /// Begins with an offer, and ends the work on an earlier one. Returns the packages if nothing must be fetched.
    pub fn receive(&mut self, offer: PackagesAvailable, releases: &Releases) -> Option<InstalledPackages> {
        self.fetch = None;
        self.wanted = None;
        let is_supported = |package: &PackageAvailable| package.r#type == i32::from(PackageType::TopLevel);
        if offer.packages.len() > 1 || !offer.packages.values().all(is_supported) {
            let reason = InstallError::Unsupported.to_string();
            tracing::error!("Cannot install the packages: {reason}");
            self.client.report_packages(status::of_refused_offer(&offer, &reason, releases.current().package()));
            return None;
        }
        let mut packages = InstalledPackages { all_packages_hash: offer.all_packages_hash, top_level: None };
        let Some((name, package)) = offer.packages.into_iter().next() else { return Some(packages) };
        let file = package.file.unwrap_or_default();
        let signed = signature::verify(&file.content_hash, &file.signature, &self.host.settings.package_keys);
        let content_hash = signed.as_ref().map(|hash| hex::encode(hash.as_bytes())).unwrap_or_default();
        packages.top_level = Some(InstalledPackage {
            name,
            version: package.version,
            hash: package.hash,
            content_hash: content_hash.clone(),
            executable: String::new(),
        });
        let hash = match signed {
            Ok(hash) => hash,
            Err(error) => return self.fail(&packages, &error.into(), releases),
        };

        let places = self.host.storage.package(&content_hash);
        self.wanted = Some(content_hash);
        self.remove_unused(releases);
        let (sender, progress) = watch::channel(Progress::default());
        let path = places.download.clone();
        let download = Download { file, hash, path, settings: self.client.settings(), progress: sender };
        let name = self.host.settings.agent.executable.file_name().unwrap_or_default().to_owned();
        let mut task = JoinSet::new();
        task.spawn(fetch(download, places, name, Arc::clone(&self.unpacking)));
        self.report(&packages, &Stage::Downloading { percent: 0.0, bytes_per_second: 0.0 }, releases);
        self.fetch = Some(Fetch { packages, task, progress, reported_at: Instant::now(), reported_bytes: None });
        None
    }

    pub fn is_fetching(&self) -> bool {
        self.fetch.is_some()
    }

    /// Waits for the next event. Cancelling the call loses none.
    pub async fn next_event(&mut self) -> InstallerEvent {
        let Some(fetch) = &mut self.fetch else { return pending().await };
        tokio::select! {
            Some(ended) = fetch.task.join_next() => {
                InstallerEvent::Fetched(ended.unwrap_or_else(|error| Err(io::Error::from(error).into())))
            }
            () = sleep_until(fetch.reported_at + REPORT_INTERVAL) => InstallerEvent::ReportIsDue,
        }
    }

    /// Returns the packages when they are on the disk.
    pub fn handle(&mut self, event: InstallerEvent, releases: &Releases) -> Option<InstalledPackages> {
        let InstallerEvent::Fetched(result) = event else {
            let fetch = self.fetch.as_mut()?;
            let (packages, stage) = (fetch.packages.clone(), fetch.measure());
            self.report(&packages, &stage, releases);
            return None;
        };
        let mut packages = self.fetch.take()?.packages;
        match result {
            Ok(executable) => packages.top_level.as_mut()?.executable = executable,
            Err(error) => return self.fail(&packages, &error, releases),
        }
        self.report(&packages, &Stage::Installing, releases);
        Some(packages)
    }

    /// Reports what the runner has found.
    pub fn finish(&self, packages: &InstalledPackages, outcome: Outcome, releases: &Releases) {
        let stage = match outcome {
            Outcome::Applied => Stage::Installed,
            Outcome::Failed(reason) => Stage::Failed(reason),
        };
        self.report(packages, &stage, releases);
        self.remove_unused(releases);
    }

    fn fail(
        &self,
        packages: &InstalledPackages,
        error: &InstallError,
        releases: &Releases,
    ) -> Option<InstalledPackages> {
        tracing::error!("Cannot install {}: {error}", Change::Packages(packages.clone()));
        self.report(packages, &Stage::Failed(error.to_string()), releases);
        None
    }

    fn report(&self, offered: &InstalledPackages, stage: &Stage, releases: &Releases) {
        self.client.report_packages(status::of_offer(offered, stage, releases.current().package()));
    }

    fn remove_unused(&self, releases: &Releases) {
        let Some(_nobody_unpacks) = self.unpacking.try_lock() else { return };
        let used = releases.all().filter_map(|release| release.package()).map(|package| package.content_hash.as_str());
        self.host.storage.keep_packages(&used.chain(self.wanted.as_deref()).collect::<Vec<_>>());
    }
}

impl Fetch {
    #[expect(clippy::cast_precision_loss, reason = "a file has at most 2 GiB")]
    fn measure(&mut self) -> Stage {
        let Progress { received, total } = *self.progress.borrow();
        let since = std::mem::replace(&mut self.reported_at, Instant::now());
        let bytes = received.saturating_sub(self.reported_bytes.replace(received).unwrap_or(received));
        let percent = total.filter(|total| *total > 0).map_or(0.0, |total| 100.0 * received as f64 / total as f64);
        Stage::Downloading { percent, bytes_per_second: bytes as f64 / since.elapsed().as_secs_f64() }
    }
}

/// Makes sure that the package is on the disk, and returns the path of its executable.
async fn fetch(
    download: Download,
    places: PackagePlaces,
    name: OsString,
    unpacking: Arc<Mutex<()>>,
) -> Result<String, InstallError> {
    let (found_in, wanted_name) = (places.clone(), name.clone());
    let found = tokio::task::spawn_blocking(move || intact_executable(&found_in, &wanted_name)).await;
    if let Some(executable) = found.map_err(io::Error::from)? {
        return Ok(executable);
    }
    storage::create_directory(places.directory.parent().unwrap_or(&places.directory))?;
    if let Err(error) = download.run().await {
        // Only a broken connection leaves a part that is worth its space.
        if !matches!(error, InstallError::Download(_)) {
            storage::remove(&places.download);
        }
        return Err(error);
    }
    let unpack = move || {
        let _turn = unpacking.lock();
        let result = place(&places, &name);
        storage::remove(&places.unpacking);
        storage::remove(&places.download);
        result
    };
    tokio::task::spawn_blocking(unpack).await.map_err(io::Error::from)?
}

/// The directory appears only when it is complete.
fn place(places: &PackagePlaces, name: &OsStr) -> Result<String, InstallError> {
    // The thread of an earlier offer may have had the same file.
    if let Some(executable) = intact_executable(places, name) {
        return Ok(executable);
    }
    storage::remove(&places.unpacking);
    archive::unpack(&places.download, &places.unpacking, name)?;
    let executable = archive::find_executable(&places.unpacking, name)?;
    storage::remove(&places.directory);
    storage::write_synced(&places.checksum, &download::hash_of(&places.unpacking.join(&executable))?)?;
    storage::rename_synced(&places.unpacking, &places.directory)?;
    Ok(executable)
}

/// Returns the path of the executable in its directory, if it is still as it was unpacked.
fn intact_executable(places: &PackagePlaces, name: &OsStr) -> Option<String> {
    let executable = archive::find_executable(&places.directory, name).ok()?;
    has_checksum(places, &executable).then_some(executable)
}

/// Returns whether a package's executable is on the disk, and has not changed.
pub fn is_intact(package: &InstalledPackage, storage: &Storage) -> bool {
    has_checksum(&storage.package(&package.content_hash), &package.executable)
}

fn has_checksum(places: &PackagePlaces, executable: &str) -> bool {
    let Ok(found) = download::hash_of(&places.directory.join(executable)) else { return false };
    std::fs::read(&places.checksum).is_ok_and(|expected| expected == found)
}
