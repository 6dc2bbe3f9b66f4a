//! Chooses the artifacts for one agent, and adds the current credentials.
//!
//! An agent gets all packages or none, because it deletes those that an offer does not contain (PKG-04).

use std::collections::BTreeMap;

use opamp::{
    messages::{DownloadableFile, Header, Headers, PackageAvailable, PackageType},
    offers::packages::PackageSet,
    reports::Attributes,
};
use opamp_operator_api::agent_package::AgentPackageType;

use crate::revisions::{
    connection_settings::{HeaderValue, RevisionHeader, SourceReference},
    credentials::Credentials,
    packages::{PackagesError, RevisionPackage, artifact_for},
};

/// Returns the packages for one agent, or `Ok(None)` if there are none.
pub fn package_set(
    packages: &[RevisionPackage],
    attributes: &Attributes,
    credentials: Option<&Credentials>,
) -> Result<Option<PackageSet>, PackagesError> {
    if packages.is_empty() {
        return Ok(None);
    }
    let (mut set, mut all_headers) = (BTreeMap::new(), Vec::new());
    for package in packages {
        let artifact = artifact_for(package, |key| attributes.get(key))?;
        all_headers.extend(&artifact.headers);
        if let Some(credentials) = credentials {
            let checked = credentials.check_size(all_headers.iter().filter_map(|header| header.credential_use()));
            checked.map_err(|error| PackagesError::TooLarge(package.name.clone(), error))?;
        }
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::revisions::credentials::Credential;

    #[test]
    fn headers_of_more_than_4_mebibytes_in_all_packages_are_not_copied() {
        let reference = SourceReference::secret("large", "header");
        let values = [(reference.clone(), Credential::new("a".repeat(1 << 20).into(), None))];
        let credentials = Credentials::new("uid", &values.into());
        let headers = [RevisionHeader { name: "A".into(), value: HeaderValue::Reference(reference), copy: None }];
        let package = |number: usize| {
            let artifact =
                json!({"selector": {}, "url": "https://a", "sha256": "", "signature": "", "headers": headers});
            let name = number.to_string();
            let package = json!({"name": name, "packageName": name, "packageType": "Addon", "version": "1", "artifacts": [artifact]});
            serde_json::from_value(package).unwrap()
        };
        let packages: Vec<RevisionPackage> = (1..=5).map(package).collect();
        let offer = |packages| package_set(packages, &Attributes::default(), Some(&credentials));
        assert!(offer(&packages[..4]).is_ok());
        assert!(matches!(offer(&packages), Err(PackagesError::TooLarge(name, _)) if name == "5"));
    }
}
