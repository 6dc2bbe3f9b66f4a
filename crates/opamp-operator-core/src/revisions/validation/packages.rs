//! Validates the packages of a fleet, and the values that they refer to.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use hex::FromHex as _;
use kube_core::ResourceExt as _;
use opamp_operator_api::{
    agent_package::{AgentPackage, AgentPackageSpec, AgentPackageType, PackageArtifact, PackageReference},
    reasons::{FleetReason, PackageReason},
};

use super::credentials::validate_use;
use crate::revisions::{
    connection_settings::{SourceReference, headers},
    packages::{RevisionArtifact, RevisionPackage},
    references::{ResolvedReferences, lookup},
};

/// Maximum size of a signature in bytes. A bundle with a certificate chain has about 10 kB.
const MAX_SIGNATURE_BYTES: usize = 64 << 10;

/// Why a package is invalid, as the reason and message of a condition.
pub type PackageFault = (PackageReason, String);

impl RevisionPackage {
    /// Validates a package and the values that it refers to.
    pub fn new(package: &AgentPackage, found: &ResolvedReferences) -> Result<Self, PackageFault> {
        let AgentPackageSpec { package_name, package_type, version, artifacts } = &package.spec;
        let artifacts = artifacts.iter().enumerate().map(|(index, artifact)| {
            RevisionArtifact::new(artifact, found)
                .map_err(|(reason, why)| (reason, format!("artifacts[{index}]: {why}")))
        });
        Ok(Self {
            name: package.name_any(),
            package_name: package_name.clone().unwrap_or_else(|| package.name_any()),
            package_type: *package_type,
            version: version.clone(),
            artifacts: artifacts.collect::<Result<_, _>>()?,
        })
    }

    /// Returns why a fleet cannot have both packages (PKG-03).
    fn clash_with(&self, other: &Self) -> Option<String> {
        let shared = if self.package_name == other.package_name {
            format!("the package name {:?}", self.package_name)
        } else if [self.package_type, other.package_type] == [AgentPackageType::TopLevel; 2] {
            "the type TopLevel".into()
        } else {
            return None;
        };
        Some(format!("AgentPackages {} and {} both have {shared}; a fleet can have only one", self.name, other.name))
    }
}

impl RevisionArtifact {
    fn new(artifact: &PackageArtifact, found: &ResolvedReferences) -> Result<Self, PackageFault> {
        let invalid = |why: &str| (PackageReason::InvalidArtifact, why.to_owned());
        let sha256 = parse_sha256(&artifact.sha256).ok_or_else(|| invalid("sha256 must be 64 hex digits"))?;
        let signature = if let Some(reference) = signature_reference(artifact) {
            let unusable = |why| (PackageReason::ReferenceNotUsable, format!("signatureFrom: {why}"));
            lookup(&reference, found).map_err(|error| unusable(error.describe(&reference)))?.value
        } else {
            let text = artifact.signature.as_deref().unwrap_or_default();
            STANDARD.decode(text).map_err(|_| invalid("signature must be base64"))?.into()
        };
        if signature.len() > MAX_SIGNATURE_BYTES {
            return Err(invalid(&format!("the signature has more than {MAX_SIGNATURE_BYTES} bytes")));
        }
        let headers = headers(&artifact.headers).map_err(|why| invalid(&why))?;
        if let Some((_, why)) = headers.iter().find_map(|header| validate_use(&header.credential_use()?, found)) {
            return Err((PackageReason::ReferenceNotUsable, why));
        }
        let selector = artifact.selector.clone().unwrap_or_default();
        Ok(Self { selector, url: artifact.url.clone(), sha256, signature, headers })
    }
}

fn parse_sha256(digits: &str) -> Option<Bytes> {
    let digest = <[u8; 32]>::from_hex(digits).ok()?;
    Some(Bytes::copy_from_slice(&digest))
}

fn signature_reference(artifact: &PackageArtifact) -> Option<SourceReference> {
    let source = artifact.signature_from.as_ref()?;
    SourceReference::of(Some(&source.config_map_key_ref), None)
}

/// Returns the references of all headers and signatures.
pub fn package_references(spec: &AgentPackageSpec) -> BTreeSet<SourceReference> {
    let headers = spec.artifacts.iter().flat_map(|artifact| &artifact.headers);
    let values = headers.filter_map(|it| SourceReference::of(None, Some(&it.value_from.as_ref()?.secret_key_ref)));
    values.chain(spec.artifacts.iter().filter_map(signature_reference)).collect()
}

/// Returns all packages of a fleet, or the first fault.
pub fn compile_packages(
    named: &[PackageReference],
    objects: &BTreeMap<String, Arc<AgentPackage>>,
    found: &ResolvedReferences,
) -> Result<Vec<RevisionPackage>, (FleetReason, String)> {
    let mut packages: Vec<RevisionPackage> = Vec::new();
    for PackageReference { name } in named {
        let missing = || (FleetReason::PackageNotFound, format!("AgentPackage {name} does not exist"));
        let package = RevisionPackage::new(objects.get(name).ok_or_else(missing)?, found)
            .map_err(|(_, why)| (FleetReason::PackageNotReady, format!("AgentPackage {name}: {why}")))?;
        if let Some(message) = packages.iter().find_map(|earlier| earlier.clash_with(&package)) {
            return Err((FleetReason::PackageClash, message));
        }
        packages.push(package);
    }
    Ok(packages)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::revisions::{credentials::Credential, references::SourceKind};

    /// Compiles a valid TopLevel package and an Addon in which one field is replaced.
    fn compile(parent: &str, field: &str, value: Value) -> Result<Vec<RevisionPackage>, (FleetReason, String)> {
        let first = json!({"version": "1", "artifacts": [{"url": "https://host/a.tgz", "sha256": "aB".repeat(32)}]});
        let mut second = first.clone();
        second["type"] = json!("Addon");
        second.pointer_mut(parent).unwrap()[field] = value;
        let objects = [("otelcol", first), ("rules", second)].map(|(name, spec)| {
            (name.to_owned(), Arc::new(AgentPackage::new(name, serde_json::from_value(spec).unwrap())))
        });
        let named = objects.clone().map(|(name, _)| PackageReference { name });
        let signature = SourceReference { kind: SourceKind::ConfigMap, name: "store".into(), key: "signature".into() };
        let found = [(signature, Ok(Credential::new("signed\n".into(), None)))];
        compile_packages(&named, &objects.into(), &found.into())
    }

    #[test]
    fn rejects_equal_names_a_second_top_level_package_and_invalid_artifacts() {
        use FleetReason::{PackageClash, PackageNotReady};
        let header = json!([{"name": "X-Key", "valueFrom": {"secretKeyRef": {"name": "gone", "key": "key"}}}]);
        for (parent, field, value, reason, part) in [
            ("", "packageName", json!("otelcol"), PackageClash, "otelcol and rules both have the package name"),
            ("", "type", json!("TopLevel"), PackageClash, "both have the type TopLevel"),
            ("/artifacts/0", "sha256", json!("ab".repeat(31)), PackageNotReady, "rules: artifacts[0]: sha256"),
            ("/artifacts/0", "sha256", json!("+a".repeat(32)), PackageNotReady, "64 hex digits"),
            ("/artifacts/0", "signature", json!("a"), PackageNotReady, "must be base64"),
            ("/artifacts/0", "headers", header, PackageNotReady, "header X-Key: Secret gone does not exist"),
        ] {
            let fault = compile(parent, field, value).unwrap_err();
            assert!(fault.0 == reason && fault.1.contains(part), "{field}: {fault:?}");
        }
    }

    #[test]
    fn signature_from_a_reference_stays_unchanged() {
        let source = json!({"configMapKeyRef": {"name": "store", "key": "signature"}});
        assert_eq!(compile("/artifacts/0", "signatureFrom", source).unwrap()[1].artifacts[0].signature, "signed\n");
    }
}
