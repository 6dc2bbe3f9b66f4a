//! Downloads a file, and resumes where an earlier attempt has stopped (PKG-12).

use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use opamp::{messages::DownloadableFile, time::retry_delay};
use opamp_client::{ServerSettings, describe_error, describe_request_error, http_client};
use reqwest::{
    Response, StatusCode, Url,
    header::{CONTENT_RANGE, LOCATION, RANGE},
    redirect,
};
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

use super::{InstallError, signature::SignedHash};

/// Maximum size of a file in bytes. The largest distribution of the collector has a fifth of it.
const SIZE_LIMIT: u64 = 2 << 30;

const REDIRECTS_LIMIT: usize = 10;

/// reqwest panics at more headers than its map can hold. No server takes more than these.
const HEADERS_LIMIT: usize = 100;

/// How long the server may send nothing.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// How many attempts in a row may bring nothing new, and the delays between them: half a minute in all.
const FRUITLESS_ATTEMPTS: u32 = 6;
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(16);

/// How far a download is, in bytes.
#[derive(Clone, Copy, Default)]
pub struct Progress {
    pub received: u64,
    pub total: Option<u64>,
}

pub struct Download {
    pub file: DownloadableFile,
    pub hash: SignedHash,
    /// Where the file grows.
    pub path: PathBuf,
    /// The download uses the proxy and the CAs of these settings.
    pub settings: ServerSettings,
    pub progress: watch::Sender<Progress>,
}

enum AttemptError {
    /// Another attempt may succeed.
    Passing(String),
    Lasting(InstallError),
}

impl From<io::Error> for AttemptError {
    fn from(error: io::Error) -> Self {
        Self::Lasting(error.into())
    }
}

impl From<reqwest::Error> for AttemptError {
    fn from(error: reqwest::Error) -> Self {
        let is_lasting = error.is_builder();
        let reason = describe_request_error(error);
        if is_lasting { Self::Lasting(InstallError::Download(reason)) } else { Self::Passing(reason) }
    }
}

impl Download {
    /// Returns when the file is complete and has the signed hash.
    pub async fn run(&self) -> Result<(), InstallError> {
        let client = self.client()?;
        let is_resumed = self.complete(&client).await?;
        if self.has_signed_hash().await? {
            return Ok(());
        }
        // A power cut can leave wrong bytes in the part that was there.
        if is_resumed {
            std::fs::remove_file(&self.path)?;
            self.complete(&client).await?;
            if self.has_signed_hash().await? {
                return Ok(());
            }
        }
        Err(InstallError::Hash)
    }

    /// The file may be on a public server, or on one with the same private CA as the OpAMP server.
    fn client(&self) -> Result<reqwest::Client, InstallError> {
        let mut settings = ServerSettings { proxy: self.settings.proxy.clone(), ..ServerSettings::new("https://") };
        settings.tls.ca_pem_contents.clone_from(&self.settings.tls.ca_pem_contents);
        settings.tls.include_system_ca_certs_pool = true;
        let builder = http_client(&settings).map_err(|error| InstallError::Download(describe_error(&error)))?;
        builder
            .read_timeout(READ_TIMEOUT)
            .redirect(redirect::Policy::none())
            .build()
            .map_err(|error| InstallError::Download(describe_error(&error)))
    }

    /// Returns whether a part of the file was there before.
    async fn complete(&self, client: &reqwest::Client) -> Result<bool, InstallError> {
        let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(&self.path)?;
        let mut most_received = file.metadata()?.len();
        let is_resumed = most_received > 0;
        let mut fruitless = 0;
        loop {
            let reason = match self.attempt(client, &mut file).await {
                Ok(()) => return Ok(is_resumed),
                Err(AttemptError::Lasting(error)) => return Err(error),
                Err(AttemptError::Passing(reason)) => reason,
            };
            let received = file.metadata()?.len();
            fruitless = if received > most_received { 1 } else { fruitless + 1 };
            most_received = most_received.max(received);
            if fruitless == FRUITLESS_ATTEMPTS {
                return Err(InstallError::Download(reason));
            }
            tracing::warn!("The download has stopped after {received} bytes, and will go on: {reason}");
            tokio::time::sleep(retry_delay(FIRST_RETRY_DELAY, fruitless - 1, MAX_RETRY_DELAY)).await;
        }
    }

    async fn attempt(&self, client: &reqwest::Client, file: &mut File) -> Result<(), AttemptError> {
        let mut received = file.metadata()?.len();
        let mut response = self.request(client, received).await?;
        match response.status() {
            StatusCode::PARTIAL_CONTENT if begins_at(&response, received) => {}
            StatusCode::OK => {
                file.set_len(0)?;
                received = 0;
            }
            // There is nothing more. The hash shows whether that is true.
            StatusCode::RANGE_NOT_SATISFIABLE if received > 0 => return Ok(()),
            status => {
                let reason = format!("{} answers {status}", response.url().host_str().unwrap_or_default());
                let may_pass = matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS);
                if may_pass || status.is_server_error() {
                    return Err(AttemptError::Passing(reason));
                }
                return Err(AttemptError::Lasting(InstallError::Download(reason)));
            }
        }
        let total = response.content_length().map(|rest| rest.saturating_add(received));
        while let Some(chunk) = response.chunk().await? {
            received += chunk.len() as u64;
            if received.max(total.unwrap_or_default()) > SIZE_LIMIT {
                return Err(AttemptError::Lasting(InstallError::TooLarge { limit: SIZE_LIMIT }));
            }
            file.write_all(&chunk)?;
            self.progress.send_replace(Progress { received, total });
        }
        Ok(())
    }

    /// Follows redirects. The offered headers can have any name, so none of them goes to another origin.
    async fn request(&self, client: &reqwest::Client, from: u64) -> Result<Response, AttemptError> {
        let lasting = |reason: &str| AttemptError::Lasting(InstallError::Download(reason.into()));
        let mut url = Url::parse(&self.file.download_url).map_err(|_| lasting("the URL is not valid"))?;
        let first_origin = url.origin();
        for _ in 0..=REDIRECTS_LIMIT {
            let mut request = client.get(url.clone());
            if url.origin() == first_origin {
                let headers = self.file.headers.iter().flat_map(|headers| &headers.headers).take(HEADERS_LIMIT);
                request = headers.fold(request, |request, header| request.header(&header.key, &header.value));
            }
            if from > 0 {
                request = request.header(RANGE, format!("bytes={from}-"));
            }
            let response = request.send().await?;
            let location = response.headers().get(LOCATION).and_then(|location| url.join(location.to_str().ok()?).ok());
            match location {
                Some(next) if response.status().is_redirection() => url = next,
                Some(_) | None => return Ok(response),
            }
        }
        Err(lasting("there are too many redirects"))
    }

    async fn has_signed_hash(&self) -> io::Result<bool> {
        let path = self.path.clone();
        let found = tokio::task::spawn_blocking(move || hash_of(&path)).await??;
        Ok(found == *self.hash.as_bytes())
    }
}

fn begins_at(response: &Response, offset: u64) -> bool {
    let range = response.headers().get(CONTENT_RANGE);
    range.is_some_and(|range| range.as_bytes().starts_with(format!("bytes {offset}-").as_bytes()))
}

pub fn hash_of(path: &Path) -> io::Result<[u8; 32]> {
    let (mut file, mut hash, mut buffer) = (File::open(path)?, Sha256::new(), vec![0; 64 << 10]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hash.finalize().into()),
            length => hash.update(&buffer[..length]),
        }
    }
}
