//! `opamp-operator probe`: checks that an OpAMP server answers. `helm test` runs it, because the image has no curl.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use http::{Request, StatusCode, Uri, header::CONTENT_TYPE};
use kube::{Client, Config, client::Body};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};

/// Longer than the 5 s that the server allows for authentication.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The arguments of `opamp-operator probe`.
#[derive(clap::Args, Debug)]
pub struct ProbeArguments {
    /// URL of the OpAMP server, with the scheme http or https
    url: Uri,

    /// Verify the server's certificate with the CAs in this PEM file [default: accept any certificate]
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
}

/// Sends an empty message without credentials, and returns a line that describes the answer.
pub async fn probe(arguments: ProbeArguments) -> anyhow::Result<String> {
    let ProbeArguments { url, ca_file } = arguments;
    let (scheme, host) = url.scheme().zip(url.authority()).context("the URL must begin with http:// or https://")?;
    // kube's client is the only HTTP client in this binary.
    let mut config = Config::new(format!("{scheme}://{host}").parse()?);
    config.accept_invalid_certs = ca_file.is_none();
    config.root_cert = Some(match ca_file {
        Some(file) => CertificateDer::pem_file_iter(&file)
            .and_then(|certificates| certificates.map(|certificate| Ok(certificate?.to_vec())).collect())
            .with_context(|| format!("cannot read {}", file.display()))?,
        None => Vec::new(),
    });
    let request = Request::post(url.path()).header(CONTENT_TYPE, "application/x-protobuf").body(Body::empty())?;
    let response = tokio::time::timeout(TIMEOUT, Client::try_from(config)?.send(request)).await;
    let failure = || format!("no answer from {url}");
    let status = response.with_context(failure)?.with_context(failure)?.status();
    ensure!([StatusCode::OK, StatusCode::UNAUTHORIZED].contains(&status), "{url} answers {status}");
    Ok(format!("{url} is available\n"))
}
