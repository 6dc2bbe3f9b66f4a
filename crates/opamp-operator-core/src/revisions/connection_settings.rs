//! The connection settings of a fleet, as stored in a revision.
//!
//! A revision contains references to credentials, not their values. The operator therefore offers a rotated token
//! immediately and without a new revision, and a rollback does not restore an old token.
//!
//! The headers of own telemetry are the exception. A supervisor restarts its collector for a new one, so these values
//! are copied into the revision, and a new one reaches the agents in steps.

use std::{collections::BTreeMap, fmt};

use opamp::{messages::AgentCapabilities as Capability, offers::connection_settings::DestinationKind};
use opamp_operator_api::{
    connection_settings::{
        CertificateSource, ClientCertificate, ConnectionOptions, ConnectionSettingsSpec, OtherConnection,
        SettingsHeader, SystemCas, TelemetryConnection, TlsSettings, TlsVersion,
    },
    remote_config::KeyReference,
};
use serde::{Deserialize, Serialize};

use super::validation::credentials::check_own_header;

/// The key of the certificate in a Secret.
pub const CERTIFICATE_KEY: &str = "tls.crt";
/// The key of the private key in a Secret.
pub const PRIVATE_KEY_KEY: &str = "tls.key";
/// The key of the issuing CA's certificate in a Secret.
pub const CA_CERTIFICATE_KEY: &str = "ca.crt";

/// The kind of object that holds a value.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum SourceKind {
    /// A ConfigMap. The value can be in `data` or `binaryData`.
    ConfigMap,
    /// A Secret.
    Secret,
}

impl fmt::Display for SourceKind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::ConfigMap => "ConfigMap",
            Self::Secret => "Secret",
        })
    }
}

/// A reference to a key of a ConfigMap or Secret in the fleet's namespace.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct SourceReference {
    /// The kind of the object.
    pub kind: SourceKind,
    /// The name of the object.
    pub name: String,
    /// The key in the object's data.
    pub key: String,
}

impl SourceReference {
    /// Creates a reference to a key of a Secret.
    #[must_use]
    pub fn secret(name: impl Into<String>, key: impl Into<String>) -> Self {
        Self { kind: SourceKind::Secret, name: name.into(), key: key.into() }
    }

    /// Returns the one reference that a spec contains, if any.
    pub(super) fn of(config_map: Option<&KeyReference>, secret: Option<&KeyReference>) -> Option<Self> {
        let (kind, KeyReference { name, key }) = match (config_map, secret) {
            (_, Some(secret)) => (SourceKind::Secret, secret),
            (Some(config_map), None) => (SourceKind::ConfigMap, config_map),
            (None, None) => return None,
        };
        Some(Self { kind, name: name.clone(), key: key.clone() })
    }
}

impl fmt::Display for SourceReference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, name, key } = self;
        write!(formatter, "key {key} of {kind} {name}")
    }
}

/// A copy of the spec of a `ConnectionSettings` object, as stored in a revision.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RevisionConnectionSettings {
    /// The name of the `ConnectionSettings` object.
    pub name: String,
    /// The connection to the OpAMP server.
    #[serde(flatten)]
    pub opamp: Option<RevisionConnection>,
    /// The heartbeat interval of that connection in seconds. 0 disables heartbeats.
    pub heartbeat_seconds: u64,
    /// The destination of the agent's own metrics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_metrics: Option<RevisionConnection>,
    /// The destination of the agent's own traces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_traces: Option<RevisionConnection>,
    /// The destination of the agent's own logs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_logs: Option<RevisionConnection>,
    /// The other destinations by name, each with its `otherSettings`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub other_connections: BTreeMap<String, (RevisionConnection, BTreeMap<String, String>)>,
}

/// How an agent connects to one server.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct RevisionConnection {
    /// The address of the server.
    pub endpoint: String,
    /// The HTTP headers, in the order in which the agent sends them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<RevisionHeader>,
    /// The client certificate that the agent uses.
    pub certificate: RevisionCertificate,
    /// How the agent verifies the server. If `None`, the default of [`ConnectionOptions::tls`] applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<RevisionTls>,
    /// The proxy that the agent connects through. If `None`, the agent keeps its current proxy settings.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<RevisionProxy>,
}

/// An HTTP header.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RevisionHeader {
    /// The name of the header.
    pub name: String,
    /// The value of the header, or a reference to it.
    #[serde(flatten)]
    pub value: HeaderValue,
    /// What the reference resolved to, for a header of own telemetry. `None` if it has never had a valid value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<HeaderCopy>,
}

/// The value of a header that comes from a Secret.
#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
#[serde(transparent)]
pub struct HeaderCopy {
    /// The value.
    pub text: String,
}

impl fmt::Debug for HeaderCopy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("HeaderCopy").finish_non_exhaustive()
    }
}

impl RevisionHeader {
    /// Returns where the value comes from, unless it is a literal.
    #[must_use]
    pub fn reference(&self) -> Option<&SourceReference> {
        match &self.value {
            HeaderValue::Literal(_) => None,
            HeaderValue::Reference(reference) => Some(reference),
        }
    }

    /// Returns the credential that the header refers to.
    #[must_use]
    pub fn credential_use(&self) -> Option<CredentialUse<'_>> {
        Some(CredentialUse::Header(&self.name, self.reference()?))
    }
}

/// The source of a header value.
#[derive(Clone, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum HeaderValue {
    /// The `ConnectionSettings` object contains the value.
    Literal(String),
    /// The value is stored under the referenced key.
    Reference(SourceReference),
}

impl fmt::Debug for HeaderValue {
    /// Omits literals as well, because users may put tokens there.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Literal(_) => formatter.write_str("Literal"),
            Self::Reference(reference) => formatter.debug_tuple("Reference").field(reference).finish(),
        }
    }
}

/// The client certificate that an agent uses.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum RevisionCertificate {
    /// No client certificate.
    None,
    /// A certificate that the operator issues to each agent.
    Issued,
    /// The certificate in the Secret with this name. All agents of the fleet share it.
    Secret(String),
}

/// How an agent verifies the server.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RevisionTls {
    /// The CA certificates that the agent trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorities: Option<SourceReference>,
    /// Whether the agent also trusts its system's CAs.
    pub system_authorities: SystemCas,
    /// The minimum TLS version. If `None`, the agent uses its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_version: Option<String>,
    /// The maximum TLS version. If `None`, the agent uses its default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_version: Option<String>,
    /// The IANA names of the allowed cipher suites. If empty, the agent uses its default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cipher_suites: Vec<String>,
    /// Whether the agent verifies the server's certificate.
    pub verification: RevisionVerification,
}

/// Whether an agent verifies the server's certificate.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum RevisionVerification {
    /// The agent verifies the certificate.
    Required,
    /// The agent accepts any certificate.
    Skipped,
}

/// The proxy that an agent connects through.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RevisionProxy {
    /// The address of the proxy: a URL, or host and port.
    pub url: String,
    /// The headers of the CONNECT request, in the order in which the agent sends them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub connect_headers: Vec<RevisionHeader>,
}

/// A part of the settings that refers to credentials. If it has several references, their values belong together.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CredentialUse<'a> {
    /// A header with this name, whose value is in a Secret.
    Header(&'a str, &'a SourceReference),
    /// The same for a connection for own telemetry.
    OwnHeader(&'a str, &'a SourceReference),
    /// The CA certificates that the agent uses to verify the server.
    Authorities(&'a SourceReference),
    /// The client certificate in the Secret with this name, with its private key and, unless it is self-signed, its CA.
    Certificate(&'a str),
}

impl CredentialUse<'_> {
    /// Returns the references to all values that are needed, most important first.
    #[must_use]
    pub fn references(&self) -> Vec<SourceReference> {
        match self {
            Self::Header(_, reference) | Self::OwnHeader(_, reference) | Self::Authorities(reference) => {
                vec![(*reference).clone()]
            }
            Self::Certificate(secret) => [CERTIFICATE_KEY, PRIVATE_KEY_KEY, CA_CERTIFICATE_KEY]
                .map(|key| SourceReference::secret(*secret, key))
                .into(),
        }
    }
}

impl RevisionConnection {
    /// Returns all parts of the connection that refer to credentials.
    pub fn credential_uses(&self) -> impl Iterator<Item = CredentialUse<'_>> {
        let connect_headers = self.proxy.iter().flat_map(|proxy| &proxy.connect_headers);
        let headers = self.headers.iter().chain(connect_headers).filter_map(RevisionHeader::credential_use);
        let certificate = match &self.certificate {
            RevisionCertificate::None | RevisionCertificate::Issued => None,
            RevisionCertificate::Secret(name) => Some(CredentialUse::Certificate(name)),
        };
        let authorities = self.tls.as_ref().and_then(|tls| tls.authorities.as_ref()).map(CredentialUse::Authorities);
        headers.chain(certificate).chain(authorities)
    }
}

impl RevisionConnectionSettings {
    /// Returns all connections except the one to the OpAMP server.
    pub fn destinations(&self) -> impl Iterator<Item = (DestinationKind, &RevisionConnection)> {
        let own = [
            (DestinationKind::OwnMetrics, &self.own_metrics),
            (DestinationKind::OwnTraces, &self.own_traces),
            (DestinationKind::OwnLogs, &self.own_logs),
        ];
        let others = self.other_connections.iter().map(|(name, (connection, settings))| {
            (DestinationKind::Other { name: name.clone(), settings: settings.clone() }, connection)
        });
        own.into_iter().filter_map(|(kind, connection)| Some((kind, connection.as_ref()?))).chain(others)
    }

    /// Returns the capabilities for the sections that differ from the previous settings, and for removed destinations.
    #[must_use]
    pub fn changed_sections(&self, previous: Option<&Self>) -> Vec<Capability> {
        let has_same_opamp =
            previous.is_some_and(|it| it.opamp == self.opamp && it.heartbeat_seconds == self.heartbeat_seconds);
        let opamp = (self.opamp.is_some() && !has_same_opamp).then_some(Capability::AcceptsOpAmpConnectionSettings);
        let known: Vec<_> = previous.into_iter().flat_map(Self::destinations).collect();
        let wanted: Vec<_> = self.destinations().collect();
        let changed = known.iter().chain(&wanted).filter(|it| known.contains(it) != wanted.contains(it));
        changed.map(|(kind, _)| kind.capability()).chain(opamp).collect()
    }

    /// Returns whether the operator issues a certificate to each agent.
    #[must_use]
    pub fn issues_certificates(&self) -> bool {
        self.opamp.as_ref().is_some_and(|opamp| opamp.certificate == RevisionCertificate::Issued)
    }

    /// Returns all parts of the settings that refer to credentials.
    pub fn credential_uses(&self) -> impl Iterator<Item = CredentialUse<'_>> {
        let own = self.own_connections().flat_map(RevisionConnection::credential_uses).map(|it| match it {
            CredentialUse::Header(name, reference) => CredentialUse::OwnHeader(name, reference),
            other => other,
        });
        let others = self.other_connections.values().flat_map(|(connection, _)| connection.credential_uses());
        self.opamp.iter().flat_map(RevisionConnection::credential_uses).chain(own).chain(others)
    }

    fn own_connections(&self) -> impl Iterator<Item = &RevisionConnection> {
        [&self.own_metrics, &self.own_traces, &self.own_logs].into_iter().flatten()
    }

    /// Returns the headers of the connections for own telemetry.
    pub fn own_headers(&self) -> impl Iterator<Item = &RevisionHeader> {
        self.own_connections().flat_map(|connection| &connection.headers)
    }

    /// Copies the values of the headers of own telemetry. A header keeps its copy if `value` has none for it.
    pub fn copy_own_headers(&mut self, value: impl Fn(&SourceReference) -> Option<String>) {
        let connections = [&mut self.own_metrics, &mut self.own_traces, &mut self.own_logs].into_iter().flatten();
        for header in connections.flat_map(|connection| &mut connection.headers) {
            if let Some(text) = header.reference().and_then(&value) {
                header.copy = Some(HeaderCopy { text });
            }
        }
    }

    /// Returns all references to credentials.
    pub fn references(&self) -> impl Iterator<Item = SourceReference> {
        self.credential_uses().flat_map(|it| it.references())
    }

    /// Returns the first reference to a Secret.
    #[must_use]
    pub fn secret_reference(&self) -> Option<SourceReference> {
        self.references().find(|reference| reference.kind == SourceKind::Secret)
    }
}

/// Copies all settings from the spec and fills in defaults. Returns a message if the spec is incomplete. The CRD
/// rejects such a spec, but an object may be older than its rules.
pub fn to_revision_settings(name: &str, spec: &ConnectionSettingsSpec) -> Result<RevisionConnectionSettings, String> {
    let own = |own: &TelemetryConnection| connection(&own.endpoint, &own.options).and_then(check_own_literals);
    let other = |OtherConnection { name, endpoint, other_settings, options }: &OtherConnection| {
        connection(endpoint, options).map(|connection| (name.clone(), (connection, other_settings.clone())))
    };
    Ok(RevisionConnectionSettings {
        name: name.into(),
        opamp: spec.opamp.as_ref().map(|opamp| connection(&opamp.endpoint, &opamp.options)).transpose()?,
        heartbeat_seconds: spec.opamp.as_ref().map_or(0, |opamp| opamp.heartbeat_interval().as_secs()),
        own_metrics: spec.own_metrics.as_ref().map(own).transpose()?,
        own_traces: spec.own_traces.as_ref().map(own).transpose()?,
        own_logs: spec.own_logs.as_ref().map(own).transpose()?,
        other_connections: spec.other_connections.iter().map(other).collect::<Result<_, _>>()?,
    })
}

fn check_own_literals(connection: RevisionConnection) -> Result<RevisionConnection, String> {
    for header in &connection.headers {
        if let HeaderValue::Literal(value) = &header.value {
            check_own_header(value.as_bytes()).map_err(|fault| format!("header {} {fault}", header.name))?;
        }
    }
    Ok(connection)
}

fn connection(endpoint: &str, spec: &ConnectionOptions) -> Result<RevisionConnection, String> {
    let proxy = spec.proxy.as_ref().map(|proxy| {
        headers(&proxy.connect_headers).map(|connect_headers| RevisionProxy { url: proxy.url.clone(), connect_headers })
    });
    Ok(RevisionConnection {
        endpoint: endpoint.into(),
        headers: headers(&spec.headers)?,
        certificate: spec.certificate.as_ref().map_or(Ok(RevisionCertificate::None), certificate)?,
        tls: spec.tls.as_ref().map(tls).transpose()?,
        proxy: proxy.transpose()?,
    })
}

pub(super) fn headers(headers: &[SettingsHeader]) -> Result<Vec<RevisionHeader>, String> {
    let header = |SettingsHeader { name, value, value_from }: &SettingsHeader| {
        let value = match (value, value_from) {
            (_, Some(source)) => {
                let key = &source.secret_key_ref;
                HeaderValue::Reference(SourceReference::secret(&key.name, &key.key))
            }
            (Some(value), None) => HeaderValue::Literal(value.clone()),
            (None, None) => return Err(format!("header {name} has neither value nor valueFrom")),
        };
        Ok(RevisionHeader { name: name.clone(), value, copy: None })
    };
    headers.iter().map(header).collect()
}

fn certificate(certificate: &ClientCertificate) -> Result<RevisionCertificate, String> {
    match (certificate.source, &certificate.secret_ref) {
        (CertificateSource::None, _) => Ok(RevisionCertificate::None),
        (CertificateSource::Issued, _) => Ok(RevisionCertificate::Issued),
        (CertificateSource::Secret, Some(secret)) => Ok(RevisionCertificate::Secret(secret.name.clone())),
        (CertificateSource::Secret, None) => Err("the certificate source is Secret, but secretRef is missing".into()),
    }
}

fn tls(tls: &TlsSettings) -> Result<RevisionTls, String> {
    let TlsSettings { ca_from, system_cas, min_version, max_version, cipher_suites, insecure_skip_verify } = tls;
    let authorities = ca_from.as_ref().map(|source| {
        SourceReference::of(source.config_map_key_ref.as_ref(), source.secret_key_ref.as_ref())
            .ok_or("caFrom has neither configMapKeyRef nor secretKeyRef")
    });
    let default = if ca_from.is_some() { SystemCas::Ignored } else { SystemCas::Trusted };
    let version = |version: TlsVersion| version.as_str().to_owned();
    Ok(RevisionTls {
        authorities: authorities.transpose()?,
        system_authorities: system_cas.unwrap_or(default),
        min_version: min_version.map(version),
        max_version: max_version.map(version),
        cipher_suites: cipher_suites.clone(),
        verification: if *insecure_skip_verify {
            RevisionVerification::Skipped
        } else {
            RevisionVerification::Required
        },
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn converted(spec: Value) -> Result<RevisionConnectionSettings, String> {
        to_revision_settings("edge", &serde_json::from_value(Value::from_iter([("opamp", spec)])).expect("a spec"))
    }

    #[test]
    fn omitted_connection_settings_fields_get_their_defaults() {
        let settings = converted(json!({"endpoint": "wss://a"})).expect("it is complete");
        let expected = RevisionConnectionSettings {
            name: "edge".into(),
            opamp: Some(RevisionConnection {
                endpoint: "wss://a".into(),
                headers: Vec::new(),
                certificate: RevisionCertificate::None,
                tls: None,
                proxy: None,
            }),
            heartbeat_seconds: 30,
            ..RevisionConnectionSettings::default()
        };
        assert_eq!(settings, expected);
    }

    #[test]
    fn frozen_settings_contain_every_specified_field() {
        let reference = |name: &str, key: &str| json!({"secretKeyRef": {"name": name, "key": key}});
        let header = json!({"name": "Authorization", "valueFrom": reference("edge-token", "header")});
        let settings = converted(json!({
            "endpoint": "wss://a",
            "headers": [{"name": "X", "value": "1"}, header],
            "certificate": {"source": "Secret", "secretRef": {"name": "client"}},
            "tls": {"caFrom": reference("corp-ca", "ca.crt"), "minVersion": "1.2", "maxVersion": "1.3",
                "cipherSuites": ["TLS_AES_128_GCM_SHA256"], "insecureSkipVerify": true},
            "proxy": {"url": "127.0.0.1:8443", "connectHeaders": [{"name": "Y", "value": "2"}]},
            "heartbeatInterval": "1m30s",
        }))
        .expect("it is complete");
        let literal = |name: &str, value: &str| RevisionHeader {
            name: name.into(),
            value: HeaderValue::Literal(value.into()),
            copy: None,
        };
        let token = SourceReference::secret("edge-token", "header");
        let expected = RevisionConnectionSettings {
            name: "edge".into(),
            opamp: Some(RevisionConnection {
                endpoint: "wss://a".into(),
                headers: vec![
                    literal("X", "1"),
                    RevisionHeader { name: "Authorization".into(), value: HeaderValue::Reference(token), copy: None },
                ],
                certificate: RevisionCertificate::Secret("client".into()),
                tls: Some(RevisionTls {
                    authorities: Some(SourceReference::secret("corp-ca", "ca.crt")),
                    system_authorities: SystemCas::Ignored,
                    min_version: Some("1.2".into()),
                    max_version: Some("1.3".into()),
                    cipher_suites: vec!["TLS_AES_128_GCM_SHA256".into()],
                    verification: RevisionVerification::Skipped,
                }),
                proxy: Some(RevisionProxy { url: "127.0.0.1:8443".into(), connect_headers: vec![literal("Y", "2")] }),
            }),
            heartbeat_seconds: 90,
            ..RevisionConnectionSettings::default()
        };
        assert_eq!(settings, expected);
    }

    #[test]
    fn system_cas_are_trusted_unless_the_spec_names_a_ca() {
        use SystemCas::{Ignored, Trusted};
        let config_map = json!({"configMapKeyRef": {"name": "corp-ca", "key": "ca.crt"}});
        for (case, tls, expected) in [
            ("nothing named", json!({}), Trusted),
            ("others named", json!({"caFrom": config_map}), Ignored),
            ("both wanted", json!({"caFrom": config_map, "systemCAs": "Trusted"}), Trusted),
            ("none wanted", json!({"systemCAs": "Ignored"}), Ignored),
        ] {
            let settings = converted(json!({"endpoint": "wss://a", "tls": tls})).expect("it is complete");
            assert_eq!(
                settings.opamp.and_then(|opamp| opamp.tls).map(|tls| tls.system_authorities),
                Some(expected),
                "{case}"
            );
        }
    }

    #[test]
    fn removed_destination_is_a_changed_section() {
        let without = converted(json!({"endpoint": "wss://a"})).expect("it is complete");
        let with = RevisionConnectionSettings { own_logs: without.opamp.clone(), ..without.clone() };
        assert_eq!(without.changed_sections(Some(&with)), [Capability::ReportsOwnLogs]);
    }

    #[test]
    fn rejects_incomplete_connection_settings() {
        for (fields, expected) in [
            (json!({"headers": [{"name": "X"}]}), "header X has neither value nor valueFrom"),
            (
                json!({"certificate": {"source": "Secret"}}),
                "the certificate source is Secret, but secretRef is missing",
            ),
            (json!({"tls": {"caFrom": {}}}), "caFrom has neither configMapKeyRef nor secretKeyRef"),
        ] {
            let mut spec = json!({"endpoint": "wss://a"});
            spec.as_object_mut().expect("an object").extend(fields.as_object().expect("an object").clone());
            assert_eq!(converted(spec), Err(expected.into()));
        }
    }
}
