//! Messages of the server. The hash of an offer is that of its content.

use std::{path::Path, process::Command};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use opamp::messages::{
    AgentConfigFile, AgentConfigMap, AgentRemoteConfig, ConnectionSettingsOffers, DownloadableFile, Header, Headers,
    OpAmpConnectionSettings, PackageAvailable, PackagesAvailable, ServerToAgent, TlsCertificate,
};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

/// The name of the one package in [`package`].
pub const PACKAGE: &str = "agent";

pub fn hash(content: impl AsRef<[u8]>) -> Bytes {
    Sha256::digest(content).to_vec().into()
}

pub fn config(text: &str) -> ServerToAgent {
    let file = AgentConfigFile { body: text.to_owned().into(), ..AgentConfigFile::default() };
    let config = Some(AgentConfigMap { config_map: [("config.yaml".to_owned(), file)].into() });
    ServerToAgent { remote_config: Some(AgentRemoteConfig { config, config_hash: hash(text) }), ..Default::default() }
}

pub fn settings(mut offers: ConnectionSettingsOffers) -> ServerToAgent {
    offers.hash = hash(offers.encode_to_vec());
    ServerToAgent { connection_settings: Some(offers), ..ServerToAgent::default() }
}

/// Also makes the agent poll each second instead of twice a minute.
pub fn connection(endpoint: &str, certificate: Option<TlsCertificate>) -> ServerToAgent {
    let opamp = OpAmpConnectionSettings {
        destination_endpoint: endpoint.to_owned(),
        certificate,
        heartbeat_interval_seconds: 1,
        ..OpAmpConnectionSettings::default()
    };
    settings(ConnectionSettingsOffers { opamp: Some(opamp), ..ConnectionSettingsOffers::default() })
}

pub fn header(key: &str, value: &str) -> Headers {
    Headers { headers: vec![Header { key: key.to_owned(), value: value.to_owned() }] }
}

pub fn package(version: &str, file: DownloadableFile) -> ServerToAgent {
    let hash = hash(file.encode_to_vec());
    let package = PackageAvailable { version: version.to_owned(), file: Some(file), hash: hash.clone(), r#type: 0 };
    let offer = PackagesAvailable { packages: [(PACKAGE.to_owned(), package)].into(), all_packages_hash: hash };
    ServerToAgent { packages_available: Some(offer), ..ServerToAgent::default() }
}

/// Signs a file as `cosign sign-blob --key` does.
pub fn signature(file: &Path, key: &Path) -> Bytes {
    let der = super::run(Command::new("openssl").args(["dgst", "-sha256", "-sign"]).arg(key).arg(file));
    BASE64_STANDARD.encode(der).into()
}
