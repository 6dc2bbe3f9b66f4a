//! The packages of a fleet, as stored in a revision. Like connection settings, they contain only references to the
//! header values from Secrets.

use std::collections::BTreeMap;

use bytes::Bytes;
use opamp_operator_api::{agent_package::AgentPackageType, selector::AttributeSelector};
use serde::{Deserialize, Serialize};

use super::{
    base64_text,
    connection_settings::{CredentialUse, RevisionHeader, SourceReference},
    credentials::ValuesTooLarge,
};

/// A validated `AgentPackage`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RevisionPackage {
    /// The name of the `AgentPackage`.
    pub name: String,
    /// The key of the package in an offer.
    pub package_name: String,
    /// The role of the package.
    pub package_type: AgentPackageType,
    /// The offered version.
    pub version: String,
    /// The files. An agent gets the first one that selects it.
    pub artifacts: Vec<RevisionArtifact>,
}

/// The file of a package for one platform.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RevisionArtifact {
    /// Selects the agents that get the file.
    pub selector: AttributeSelector,
    /// Where agents download the file.
    pub url: String,
    /// The 32 bytes of the file's SHA-256 (AMB-35).
    #[serde(with = "base64_text")]
    pub sha256: Bytes,
    /// The signature. Empty if there is none.
    #[serde(with = "base64_text")]
    pub signature: Bytes,
    /// The headers of the download request.
    pub headers: Vec<RevisionHeader>,
}

/// Error returned when an agent cannot be offered its packages. Contains the name of the `AgentPackage`.
#[derive(Debug, thiserror::Error)]
pub enum PackagesError {
    /// No artifact selects the agent.
    #[error("AgentPackage {0} has no artifact whose selector matches this agent")]
    NoArtifact(String),
    /// The value of a header is not available for now.
    #[error("AgentPackage {0}: {1} is missing, or must not be sent without TLS")]
    Header(String, SourceReference),
    /// The headers of this and the previous packages are too large.
    #[error("AgentPackage {0}: {1}")]
    TooLarge(String, ValuesTooLarge),
}

impl RevisionPackage {
    /// Returns the headers whose values are in Secrets.
    pub fn credential_uses(&self) -> impl Iterator<Item = CredentialUse<'_>> {
        self.artifacts.iter().flat_map(|artifact| &artifact.headers).filter_map(RevisionHeader::credential_use)
    }
}

/// Returns the file of a package for the agent with these attributes.
pub fn artifact_for<'a>(
    package: &RevisionPackage,
    attribute: impl Fn(&str) -> Option<&'a str>,
) -> Result<&RevisionArtifact, PackagesError> {
    let artifact = package.artifacts.iter().find(|artifact| artifact.selector.matches(&attribute));
    artifact.ok_or_else(|| PackagesError::NoArtifact(package.name.clone()))
}

/// Returns whether an update changes the packages of the agent with these attributes.
pub(super) fn has_new_packages<'a>(
    current: &[RevisionPackage],
    update: &[RevisionPackage],
    attribute: impl Fn(&str) -> Option<&'a str>,
) -> bool {
    let [current, update] = [current, update].map(|packages| {
        let offered = packages.iter().map(|package| {
            let file = artifact_for(package, &attribute).map(|it| (&it.url, &it.sha256, &it.signature, &it.headers));
            (&package.package_name, (package.package_type, &package.version, file.ok()))
        });
        offered.collect::<BTreeMap<_, _>>()
    });
    !update.is_empty() && update != current
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn new_artifact_concerns_only_the_agents_of_its_platform() {
        let [current, update] = ["old", "new"].map(|url| {
            let artifacts = [("linux", url), ("windows", "old")].map(|(os, url)| {
                json!({"selector": {"matchAttributes": {"os": os}}, "url": url, "sha256": "", "signature": "", "headers": []})
            });
            let package = json!({"name": url, "packageName": "", "packageType": "Addon", "version": "1", "artifacts": artifacts});
            [serde_json::from_value::<RevisionPackage>(package).unwrap()]
        });
        assert_eq!(["linux", "windows"].map(|os| has_new_packages(&current, &update, |_| Some(os))), [true, false]);
        assert!(!has_new_packages(&current, &[], |_| Some("linux")), "agents keep their packages");
    }
}
