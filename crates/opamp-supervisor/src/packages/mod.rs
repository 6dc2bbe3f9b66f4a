//! Brings an offered package onto the disk, and reports the status of packages. The runner decides whether it works.

mod archive;
mod download;
mod signature;
mod status;

use std::{
    ffi::OsString,
    future::pending,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use opamp::{
    InstanceUid,
    messages::{PackageType, PackagesAvailable},
};
use opamp_client::{Client, Outcome};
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
    release::{InstalledPackage, InstalledPackages, Releases},
    runner::Host,
    storage,
};

/// The time between two reports of a download's progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Why a package is not installed. The server gets the text.
#[derive(Debug, thiserror::Error)]
enum InstallError {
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
}

/// A package on its way to the disk. It stops when this is dropped.
struct Fetch {
    /// Complete but for the path of the executable, which the task returns.
    packages: InstalledPackages,
    task: JoinSet<Result<String, InstallError>>,
    progress: watch::Receiver<Progress>,
    /// The time of the last report, and the bytes at that time.
    reported: (Instant, Option<u64>),
}

/// Something that [`Installer::handle`] must see.
pub struct InstallerEvent(Option<Result<String, InstallError>>);

impl<'a> Installer<'a> {
    pub fn new(host: Host<'a>, client: Client, releases: &Releases) -> Self {
        let installer = Self { host, client, wanted: None, fetch: None };
        if let Some(stored) = &releases.current().packages {
            installer.report(stored, &Stage::Installed, releases);
        }
        installer
    }

    /// Begins with an offer, and ends the work on an earlier one. Returns the packages if nothing must be fetched.
    pub fn receive(&mut self, offer: PackagesAvailable, releases: &Releases) -> Option<InstalledPackages> {
        self.fetch = None;
        self.wanted = None;
        let is_supported =
            |package: &opamp::messages::PackageAvailable| package.r#type == i32::from(PackageType::TopLevel);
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

        let directory = self.host.storage.packages().join(&content_hash);
        self.wanted = Some(content_hash);
        self.remove_unused(releases);
        let (sender, progress) = watch::channel(Progress::default());
        let path = directory.with_extension("download");
        let download = Download { file, hash, path, settings: self.client.settings(), progress: sender };
        let name = self.host.settings.agent.executable.file_name().unwrap_or_default().to_owned();
        let mut task = JoinSet::new();
        task.spawn(fetch(download, directory, name));
        self.report(&packages, &Stage::Downloading { percent: 0.0, bytes_per_second: 0.0 }, releases);
        self.fetch = Some(Fetch { packages, task, progress, reported: (Instant::now(), None) });
        None
    }

    /// Waits for the next event. Cancelling the call loses none.
    pub async fn next_event(&mut self) -> InstallerEvent {
        let Some(fetch) = &mut self.fetch else { return pending().await };
        tokio::select! {
            Some(ended) = fetch.task.join_next() => {
                InstallerEvent(Some(ended.unwrap_or_else(|error| Err(io::Error::from(error).into()))))
            }
            () = sleep_until(fetch.reported.0 + REPORT_INTERVAL) => InstallerEvent(None),
        }
    }

    /// Returns the packages when they are on the disk.
    pub fn handle(&mut self, event: InstallerEvent, releases: &Releases) -> Option<InstalledPackages> {
        let Some(result) = event.0 else {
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
        tracing::error!("Cannot install the package: {error}");
        self.report(packages, &Stage::Failed(error.to_string()), releases);
        None
    }

    fn report(&self, offered: &InstalledPackages, stage: &Stage, releases: &Releases) {
        self.client.report_packages(status::of_offer(offered, stage, releases.current().package()));
    }

    fn remove_unused(&self, releases: &Releases) {
        let used = releases.all().filter_map(|release| release.package()).map(|package| package.content_hash.as_str());
        self.host.storage.keep_packages(&used.chain(self.wanted.as_deref()).collect::<Vec<_>>());
    }
}

impl Fetch {
    #[expect(clippy::cast_precision_loss, reason = "a file has at most 2 GiB")]
    fn measure(&mut self) -> Stage {
        let Progress { received, total } = *self.progress.borrow();
        let (since, before) = std::mem::replace(&mut self.reported, (Instant::now(), Some(received)));
        // The first report does not know how much was there before.
        let bytes = received.saturating_sub(before.unwrap_or(received));
        let percent = total.filter(|total| *total > 0).map_or(0.0, |total| 100.0 * received as f64 / total as f64);
        Stage::Downloading { percent, bytes_per_second: bytes as f64 / since.elapsed().as_secs_f64() }
    }
}

/// Makes sure that the directory has the package, and returns the path of its executable.
async fn fetch(download: Download, directory: PathBuf, name: OsString) -> Result<String, InstallError> {
    if let Ok(executable) = archive::find_executable(&directory, &name) {
        return Ok(executable);
    }
    storage::create_directory(directory.parent().unwrap_or(&directory))?;
    if let Err(error) = download.run().await {
        // Only a broken connection leaves a part that is worth its space.
        if !matches!(error, InstallError::Download(_)) {
            storage::remove(&download.path);
        }
        return Err(error);
    }
    tokio::task::spawn_blocking(move || place(&download.path, &directory, &name)).await.map_err(io::Error::from)?
}

/// The directory appears only when it is complete.
fn place(file: &Path, directory: &Path, name: &std::ffi::OsStr) -> Result<String, InstallError> {
    // A thread cannot be cancelled, so that of an earlier offer may still be writing. The prefix makes it unused.
    let temporary = directory.with_file_name(format!("new-{}", InstanceUid::generate()));
    let unpack = || {
        archive::unpack(file, &temporary, name)?;
        let executable = archive::find_executable(&temporary, name)?;
        storage::remove(directory);
        storage::rename_synced(&temporary, directory)?;
        Ok(executable)
    };
    let result = unpack();
    storage::remove(&temporary);
    storage::remove(file);
    result
}
