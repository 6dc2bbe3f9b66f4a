//! Chooses the artifacts for one agent, and adds the current credentials.
//!
//! An agent gets all packages or none, because it deletes those that an offer does not contain (PKG-04).

use std::collections::BTreeMap;

use opamp::{
    messages::{DownloadableFile, Header, Headers, PackageAvailable, PackageType},
    offers::packages::PackageSet,
    reports::Attributes,
};

use crate::{
    api::agent_package::AgentPackageType,
    revisions::{
        connection_settings::{HeaderValue, RevisionHeader, SourceReference},
        credentials::Credentials,
        packages::{PackagesError, RevisionPackage, artifact_for},
    },
};

/// Returns the packages for one agent, or `Ok(None)` if there are none.
pub fn package_set(
    packages: &[RevisionPackage],
    attributes: &Attributes,
    credentials: Option<&Credentials>,
) -> Result<Option<PackageSet>, PackagesError> {
    let mut set = BTreeMap::new();
    for package in packages {
        let artifact = artifact_for(package, |key| attributes.get(key))?;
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

fn header(header: &RevisionHeader, credentials: Option<&Credentials>) -> Result<Header, SourceReference> {
    let value = match &header.value {
        HeaderValue::Literal(value) => value.as_str(),
        HeaderValue::Reference(reference) => credentials
            .and_then(|all| std::str::from_utf8(all.get(reference)?).ok())
            .ok_or_else(|| reference.clone())?,
    };
    Ok(Header { key: header.name.clone(), value: value.into() })
}
