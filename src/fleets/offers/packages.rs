//! Chooses the artifacts for one agent, and adds the current credentials.
//!
//! An agent gets all packages or none, because it deletes those that an offer does not contain (PKG-04).

use std::collections::BTreeMap;

use opamp::{
    messages::{DownloadableFile, Header, Headers, PackageAvailable, PackageType},
    offers::packages::PackageSet,
    reports::Attributes,
};

use super::remote_config::LoadedRevision;
use crate::{
    api::agent_package::AgentPackageType,
    revisions::{
        connection_settings::{HeaderValue, RevisionHeader, SourceReference},
        credentials::Credentials,
        revision::{RevisionArtifact, RevisionPackage},
    },
};

/// Error returned when an agent cannot be offered its packages. Contains the name of the `AgentPackage`.
#[derive(Debug, thiserror::Error)]
pub enum PackagesError {
    /// No artifact selects the agent.
    #[error("AgentPackage {0} has no artifact whose selector matches this agent")]
    NoArtifact(String),
    /// The value of a header is not available for now.
    #[error("AgentPackage {0}: {1} is missing, or must not be sent without TLS")]
    Header(String, SourceReference),
}

/// Returns the file of a package for the agent with these attributes.
fn artifact_for<'a>(
    package: &RevisionPackage,
    attribute: impl Fn(&str) -> Option<&'a str>,
) -> Option<&RevisionArtifact> {
    package.artifacts.iter().find(|artifact| artifact.selector.matches(&attribute))
}

/// Returns whether an update changes the packages of the agent with these attributes.
pub fn has_new_packages<'a>(
    current: &[RevisionPackage],
    update: &[RevisionPackage],
    attribute: impl Fn(&str) -> Option<&'a str>,
) -> bool {
    let [current, update] = [current, update].map(|packages| {
        let offered = packages.iter().map(|package| {
            let file = artifact_for(package, &attribute).map(|it| (&it.url, &it.sha256, &it.signature, &it.headers));
            (&package.package_name, (package.package_type, &package.version, file))
        });
        offered.collect::<BTreeMap<_, _>>()
    });
    !update.is_empty() && update != current
}

/// Returns the packages for one agent, or `Ok(None)` if there are none.
pub fn package_set(
    packages: &[RevisionPackage],
    attributes: &Attributes,
    credentials: Option<&Credentials>,
) -> Result<Option<PackageSet>, PackagesError> {
    let mut set = BTreeMap::new();
    for package in packages {
        let artifact = artifact_for(package, |key| attributes.get(key))
            .ok_or_else(|| PackagesError::NoArtifact(package.name.clone()))?;
        let headers: Result<Vec<_>, _> = artifact.headers.iter().map(|it| header(it, credentials)).collect();
        let headers = headers.map_err(|reference| PackagesError::Header(package.name.clone(), reference))?;
        let file = DownloadableFile {
            download_url: artifact.url.clone(),
            content_hash: artifact.sha256.clone(),
            signature: artifact.signature.clone(),
            headers: (!headers.is_empty()).then_some(Headers { headers }),
        };
        let mut available =
            PackageAvailable { version: package.version.clone(), file: Some(file), ..Default::default() };
        available.set_type(match package.package_type {
            AgentPackageType::TopLevel => PackageType::TopLevel,
            AgentPackageType::Addon => PackageType::Addon,
        });
        set.insert(package.package_name.clone(), available);
    }
    Ok(PackageSet::new(set))
}

impl LoadedRevision {
    /// Returns the error for the first package that has no file for this agent.
    pub(crate) fn missing_artifact(&self, attributes: &Attributes) -> Option<PackagesError> {
        let package = self.packages().iter().find(|it| artifact_for(it, |key| attributes.get(key)).is_none())?;
        Some(PackagesError::NoArtifact(package.name.clone()))
    }
}

fn header(header: &RevisionHeader, credentials: Option<&Credentials>) -> Result<Header, SourceReference> {
    let value = match &header.value {
        HeaderValue::Literal(value) => value.as_str(),
        HeaderValue::Reference(reference) => credentials
            .and_then(|all| std::str::from_utf8(all.get(reference)?).ok())
            .ok_or_else(|| reference.clone())?,
    };
    Ok(Header { key: header.name.clone(), value: value.into() })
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
