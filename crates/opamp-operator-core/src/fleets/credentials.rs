//! Plans the Secret with the credentials that the members of a fleet are offered. It must contain all values that a
//! revision refers to before the revision is offered. This module does no I/O.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Secret;
use opamp_operator_api::agent_fleet::AgentFleet;

use crate::revisions::{
    compile::not_ready_message,
    connection_settings::SourceReference,
    credentials::{Credentials, credentials_secret_name},
    references::ResolvedReferences,
    revision::Revision,
    validation::credentials::{credentials_to_store, validate},
};

/// The current state of the Secret.
#[derive(Debug, PartialEq)]
pub enum StoredCredentials {
    /// The Secret does not exist.
    Missing,
    /// The Secret contains these credentials.
    Known {
        /// The `resourceVersion` of the Secret.
        version: String,
        /// The stored credentials.
        credentials: Credentials,
    },
    /// A Secret with this name exists, but the operator did not create it.
    NotOwned,
}

/// The planned change of the Secret.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum CredentialsSecretChange {
    /// No change is needed.
    #[default]
    Nothing,
    /// Write the Secret. If it contains a `resourceVersion`, it replaces this version of the existing Secret.
    Write(Box<Secret>),
    /// The Secret cannot be written, because the operator did not create the existing Secret with this name.
    Blocked(String),
}

/// The revisions of a fleet, and the values that they refer to.
#[derive(Debug)]
pub struct ObservedCredentials<'a> {
    /// The revision that the fleet must offer.
    pub target: Option<&'a Revision>,
    /// The texts from Secrets in that revision.
    pub target_secrets: &'a [String],
    /// The revisions that the fleet offers now.
    pub served: &'a [&'a Revision],
    /// Whether [`Self::served`] is complete. Otherwise, this replica has not loaded every revision that the fleet's
    /// status names.
    pub is_complete: bool,
    /// The result of each reference.
    pub found: &'a ResolvedReferences,
    /// The current state of the Secret.
    pub stored: &'a StoredCredentials,
}

/// The plan for a fleet's credentials.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CredentialsPlan {
    /// The change of the Secret.
    pub change: CredentialsSecretChange,
    /// The first missing or invalid value that the ConnectionSettings refer to, as a message.
    pub not_ready: Option<String>,
}

/// Plans the Secret of a fleet. It must contain every value that the offered revisions and the next revision refer to.
/// No value is removed until all offered revisions are known.
#[must_use]
pub fn plan(fleet: &AgentFleet, observed: &ObservedCredentials<'_>) -> CredentialsPlan {
    let not_ready = observed.target.and_then(|target| target.opamp.as_ref()).and_then(|settings| {
        let faults = validate(settings, observed.found);
        faults.first().map(|(_, why)| not_ready_message(&settings.name, why))
    });
    CredentialsPlan { change: change(fleet, observed), not_ready }
}

fn change(fleet: &AgentFleet, observed: &ObservedCredentials<'_>) -> CredentialsSecretChange {
    let name = fleet.metadata.name.as_deref().unwrap_or_default();
    let all = || observed.served.iter().copied().chain(observed.target).flat_map(Revision::credential_uses);
    let references: BTreeSet<SourceReference> = all().flat_map(|it| it.references()).collect();
    let previous = match observed.stored {
        StoredCredentials::Missing => None,
        StoredCredentials::Known { version, credentials } => Some((version, credentials)),
        StoredCredentials::NotOwned if references.is_empty() && observed.target_secrets.is_empty() => {
            return CredentialsSecretChange::Nothing;
        }
        StoredCredentials::NotOwned => return CredentialsSecretChange::Blocked(credentials_secret_name(name)),
    };
    let before = previous.map(|(_, credentials)| credentials);
    let needed = Credentials::new(name, &credentials_to_store(all(), observed.found, before));
    let needed = match before {
        Some(before) if !observed.is_complete => needed.with_missing_from(before),
        Some(_) | None => needed,
    };
    let needed = needed.redacting(observed.target_secrets, before);
    let version = previous.map(|(version, _)| version.clone());
    if before.map_or_else(|| needed.is_empty(), |before| before.has_same_content(&needed)) {
        return CredentialsSecretChange::Nothing;
    }
    let mut secret = needed.to_secret(fleet, &references);
    secret.metadata.resource_version = version;
    CredentialsSecretChange::Write(Box::new(secret))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kube_core::ResourceExt;
    use serde_json::json;

    use super::*;
    use crate::revisions::{
        connection_settings::to_revision_settings,
        credentials::{Credential, CredentialKind},
        references::UnresolvedReference,
    };

    const UID: &str = "0c1d2e3f-0000-0000-0000-000000000000";

    fn fleet() -> AgentFleet {
        let mut fleet = AgentFleet::new("edge", serde_json::from_value(json!({"selector": {}})).expect("a spec"));
        (fleet.metadata.namespace, fleet.metadata.uid) = (Some("telemetry".into()), Some(UID.into()));
        fleet
    }

    /// Returns settings with a header from the Secret with this name.
    fn settings(secret: &str) -> Revision {
        let header = json!({"name": "Authorization", "valueFrom": {"secretKeyRef": {"name": secret, "key": "header"}}});
        let spec = json!({"endpoint": "wss://a", "headers": [header]});
        let settings = to_revision_settings(secret, &serde_json::from_value(json!({"opamp": spec})).expect("a spec"));
        Revision { opamp: Some(settings.expect("settings")), ..Revision::default() }
    }

    fn header(secret: &str) -> SourceReference {
        SourceReference::secret(secret, "header")
    }

    fn credential(value: &str) -> Credential {
        Credential { kind: CredentialKind::Value, value: value.to_owned().into() }
    }

    /// The value of a Secret that was deleted.
    const GONE: &str = "gone";

    fn found(values: &[(&str, &str)]) -> ResolvedReferences {
        let result = |value: &str| if value == GONE { Err(UnresolvedReference::Object) } else { Ok(credential(value)) };
        values.iter().map(|(secret, value)| (header(secret), result(value))).collect()
    }

    fn stored(values: &[(&str, &str)]) -> StoredCredentials {
        let values: BTreeMap<_, _> = values.iter().map(|(secret, value)| (header(secret), credential(value))).collect();
        StoredCredentials::Known { version: "7".into(), credentials: Credentials::new(UID, &values) }
    }

    /// The values in the written Secret, each with the name of its source.
    type AfterPlan = Vec<(&'static str, String)>;

    /// Returns the values in the written Secret. For any other change, returns a word.
    fn after(change: &CredentialsSecretChange) -> Result<AfterPlan, &'static str> {
        let secret = match change {
            CredentialsSecretChange::Write(secret) => secret,
            CredentialsSecretChange::Nothing => return Err("nothing"),
            CredentialsSecretChange::Blocked(_) => return Err("blocked"),
        };
        let credentials = Credentials::from_secret(secret).expect("credentials");
        let text = |value: &bytes::Bytes| String::from_utf8_lossy(value).into_owned();
        let value = |name: &'static str| credentials.get(&header(name)).map(|value| (name, text(value)));
        Ok(["new", "old"].into_iter().filter_map(value).collect())
    }

    /// Names of credentials with their values.
    type Values<'a> = [(&'a str, &'a str)];

    const COMPLETE: bool = true;
    const PARTIAL: bool = false;

    /// The target, the served settings, whether these are complete, the found values, and the stored values.
    type Case<'a> = (Option<&'a Revision>, &'a [&'a Revision], bool, &'a Values<'a>, StoredCredentials);

    fn after_plan((target, served, is_complete, values, stored): Case<'_>) -> Result<AfterPlan, &'static str> {
        let found = found(values);
        let observed =
            ObservedCredentials { target_secrets: &[], target, served, is_complete, found: &found, stored: &stored };
        after(&plan(&fleet(), &observed).change)
    }

    #[test]
    fn credentials_secret_contains_served_and_target_credentials() {
        let (old, new) = (&settings("old"), &settings("new"));
        let both: &[(&str, &str)] = &[("old", "1"), ("new", "2")];
        let cases: [(&str, Case<'_>, &Values<'_>); 8] = [
            ("the first", (Some(new), &[], COMPLETE, &[("new", "2")], StoredCredentials::Missing), &[("new", "2")]),
            ("rotated", (Some(new), &[new], COMPLETE, both, stored(&[("new", "1")])), &[("new", "2")]),
            ("moving", (Some(new), &[old], COMPLETE, both, stored(&[("old", "1")])), &[("new", "2"), ("old", "1")]),
            ("moved", (Some(new), &[new], COMPLETE, both, stored(both)), &[("new", "2")]),
            ("not all known", (Some(new), &[], PARTIAL, both, stored(&[("old", "1")])), &[("new", "2"), ("old", "1")]),
            ("invalid inputs", (None, &[old], COMPLETE, both, stored(&[("old", "0")])), &[("old", "1")]),
            ("deleted by hand", (Some(new), &[new], COMPLETE, both, StoredCredentials::Missing), &[("new", "2")]),
            ("gone", (Some(new), &[new], COMPLETE, &[("new", GONE)], stored(&[("new", "2")])), &[]),
        ];
        for (case, observed, expected) in cases {
            let expected: Vec<_> = expected.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
            assert_eq!(after_plan(observed), Ok(expected), "{case}");
        }
    }

    #[test]
    fn a_secret_without_new_values_is_kept() {
        use StoredCredentials::{Missing, NotOwned};
        let new = &settings("new");
        let both: &[(&str, &str)] = &[("old", "1"), ("new", "2")];
        let cases: [(&str, Case<'_>, &str); 6] = [
            ("no settings", (None, &[], COMPLETE, &[], Missing), "nothing"),
            ("unchanged", (Some(new), &[new], COMPLETE, both, stored(&[("new", "2")])), "nothing"),
            ("never existed", (Some(new), &[], COMPLETE, &[], Missing), "nothing"),
            ("perhaps needed", (None, &[], PARTIAL, &[], stored(&[("old", "1")])), "nothing"),
            ("another owner", (Some(new), &[], COMPLETE, both, NotOwned), "blocked"),
            ("another owner, not needed", (None, &[], COMPLETE, &[], NotOwned), "nothing"),
        ];
        for (case, observed, expected) in cases {
            assert_eq!(after_plan(observed), Err(expected), "{case}");
        }
    }

    #[test]
    fn credentials_secret_update_contains_the_observed_resource_version() {
        let new = settings("new");
        let (found, stored) = (found(&[("new", "2")]), stored(&[("new", "1")]));
        let known = ObservedCredentials {
            target_secrets: &[],
            target: Some(&new),
            served: &[],
            is_complete: true,
            found: &found,
            stored: &stored,
        };
        let CredentialsSecretChange::Write(secret) = plan(&fleet(), &known).change else { panic!("it was rotated") };
        assert_eq!(
            (secret.name_any().as_str(), secret.resource_version().as_deref()),
            ("opamp-credentials-edge", Some("7"))
        );
    }

    #[test]
    fn missing_credential_is_reported_with_its_connection_settings() {
        let new = settings("new");
        for (found, expected) in [
            (found(&[("new", "2")]), None),
            (found(&[("new", "2\n")]), Some("ConnectionSettings new: header ")),
            (ResolvedReferences::new(), Some("ConnectionSettings new: header ")),
        ] {
            let known = ObservedCredentials {
                target_secrets: &[],
                target: Some(&new),
                served: &[],
                is_complete: true,
                found: &found,
                stored: &StoredCredentials::Missing,
            };
            let message = plan(&fleet(), &known).not_ready;
            assert_eq!(message.is_some(), expected.is_some());
            assert!(message.unwrap_or_default().starts_with(expected.unwrap_or_default()));
        }
    }

    #[test]
    fn rotated_secrets_stay_in_the_texts_to_redact() {
        let (revision, mut stored) = (settings("header"), StoredCredentials::Missing);
        for (header, value) in [("header-canary-1", "value-canary-1"), ("header-canary-2", "value-canary-2")] {
            let (found, target_secrets) = (&found(&[("header", header)]), &[value.to_owned()]);
            let change = |stored: &StoredCredentials| {
                plan(
                    &fleet(),
                    &ObservedCredentials {
                        target: Some(&revision),
                        target_secrets,
                        served: &[],
                        is_complete: true,
                        found,
                        stored,
                    },
                )
                .change
            };
            let CredentialsSecretChange::Write(secret) = change(&stored) else { panic!("no write") };
            let next = || StoredCredentials::Known {
                version: "1".into(),
                credentials: Credentials::from_secret(&secret).unwrap(),
            };
            assert_eq!(change(&next()), CredentialsSecretChange::Nothing, "the next plan is empty");
            stored = next();
        }
        let StoredCredentials::Known { credentials, .. } = stored else { unreachable!() };
        let text = "header-canary-1 header-canary-2 value-canary-1 value-canary-2";
        assert_eq!(credentials.redactor().redact(text), ["[redacted]"; 4].join(" "));
    }
}
