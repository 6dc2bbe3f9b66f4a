//! Rules for which agents may join a fleet, and with which credentials.

use std::time::Duration;

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::duration;

/// The type of Secrets that contain an enrollment token.
pub const ENROLLMENT_TOKEN_TYPE: &str = "opamp.dev/enrollment-token";

/// Decides which agents may join a fleet.
#[derive(Clone, Debug, Default, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Enrollment {
    /// Whether a new agent needs a user's approval.
    ///
    /// Possible values:
    /// - `Automatic`: a valid credential is sufficient.
    /// - `Manual`: the agent stays pending, `Accepted=False, PendingApproval`,
    ///   and gets no offers until its `spec.access` is `Approved`.
    ///
    /// Default: `Automatic`.
    #[serde(default)]
    pub approval: Approval,
    /// The authentication methods that the fleet accepts, at most 8. An agent
    /// that uses none of them cannot join, whatever attributes it reports. If
    /// the list is empty, no agent can join.
    ///
    /// Possible values:
    /// - `ClientCertificate`: a certificate that the operator issued to this
    ///   agent, or one from a CA in `clientCAs`.
    /// - `EnrollmentToken`: the token in a Secret of this namespace of type
    ///   `opamp.dev/enrollment-token`. The Secret's label `opamp.dev/fleet`
    ///   must name this fleet or be absent.
    /// - `ServiceAccount`: the token of a ServiceAccount. ServiceAccounts of
    ///   this namespace use the audience `opamp.dev`; those of other
    ///   namespaces use `opamp.dev/` followed by this namespace. See
    ///   `serviceAccounts`.
    /// - `Basic`: the user name and password in a Secret of this namespace of
    ///   type `kubernetes.io/basic-auth`. The Secret's label `opamp.dev/fleet`
    ///   must name this fleet.
    /// - `Anonymous`: no credential. Any client that can reach the operator may
    ///   join. The operator must permit this for the namespace
    ///   (`--anonymous-namespaces`); otherwise the fleet is
    ///   `Stalled, AnonymousNotAllowed`.
    ///
    /// Default: ClientCertificate, EnrollmentToken and ServiceAccount.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Vec<EnrollmentMethod>", length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub methods: Option<Vec<EnrollmentMethod>>,
    /// The ServiceAccounts that may join, at most 64. If the list has entries,
    /// no other ServiceAccount may join. Default: all ServiceAccounts of this
    /// namespace, so every pod there can read the fleet's configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["namespace".into(), "name".into()]))]
    pub service_accounts: Vec<ServiceAccountReference>,
    /// CAs whose client certificates give access to this fleet. These
    /// certificates are not bound to an agent, so the operator ignores the
    /// names in them. At most 8.
    #[serde(default, rename = "clientCAs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 8))]
    #[x_kube(merge_strategy = ListMerge::Atomic)]
    pub client_cas: Vec<ClientCa>,
    /// Identities that may send messages for many agents of this fleet over one
    /// connection, even if the identity was issued to one agent. At most 64.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 64))]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["identity".into()]))]
    pub gateways: Vec<Gateway>,
    /// How certificates are issued to members whose ConnectionSettings contain
    /// `certificate: {source: Issued}`.
    #[serde(default)]
    pub certificates: CertificateSettings,
}

impl Enrollment {
    /// Returns the accepted authentication methods, or the default ones if the field is absent.
    #[must_use]
    pub fn methods(&self) -> &[EnrollmentMethod] {
        const DEFAULT: &[EnrollmentMethod] =
            &[EnrollmentMethod::ClientCertificate, EnrollmentMethod::EnrollmentToken, EnrollmentMethod::ServiceAccount];
        self.methods.as_deref().unwrap_or(DEFAULT)
    }
}

/// Whether a new agent needs a user's approval.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum Approval {
    /// A valid credential is sufficient.
    #[default]
    Automatic,
    /// The agent stays pending until a user approves it.
    Manual,
}

/// An authentication method.
#[derive(Clone, Copy, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum EnrollmentMethod {
    /// A client certificate.
    ClientCertificate,
    /// An enrollment token.
    EnrollmentToken,
    /// The token of a ServiceAccount.
    ServiceAccount,
    /// A user name and password.
    Basic,
    /// No credential.
    Anonymous,
}

/// A ServiceAccount of any namespace.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceAccountReference {
    /// The namespace of the ServiceAccount, of 1 to 63 characters.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([a-z0-9-]*[a-z0-9])?$')")
        .message("namespace: must be a namespace's name of lower case letters, digits and '-'"))]
    pub namespace: String,
    /// The name of the ServiceAccount, of 1 to 253 characters.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')")
        .message("name: must be an object's name of lower case letters, digits, '-' and '.'"))]
    pub name: String,
}

/// A CA whose client certificates give access to a fleet.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientCa {
    /// A Secret of this namespace that contains one or more CA certificates in
    /// PEM format under the key `ca.crt`. It needs no private key.
    pub secret_ref: SecretReference,
}

/// A Secret in the same namespace.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SecretReference {
    /// The name of the Secret, of 1 to 253 characters.
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]([a-z0-9.-]*[a-z0-9])?$')")
        .message("name: must be an object's name of lower case letters, digits, '-' and '.'"))]
    pub name: String,
}

/// An identity that may send messages for many agents.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Gateway {
    /// The identity as `status.connection.identity` of an Agent shows it, such
    /// as `serviceaccount:edge/gateway`, or `certificate:telemetry/edge/`
    /// followed by an `instance_uid`. Of 1 to 1024 characters.
    #[schemars(length(min = 1, max = 1024))]
    #[x_kube(validation = Rule::new("self.matches('^(token|basic|serviceaccount|certificate|ca):.+/.+$')")
        .message("identity: must be an identity as status.connection.identity shows it, such as serviceaccount:edge/gateway"))]
    pub identity: String,
}

/// How the certificates of members are issued.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("(has(self.issuer) && self.issuer == 'CertManager') == has(self.issuerRef)")
        .message("issuerRef: must be set if issuer is CertManager, and only then"),
    validation = Rule::new("(has(self.duration) && !self.duration.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')) || (has(self.renewBefore) && !self.renewBefore.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')) || duration(has(self.renewBefore) ? self.renewBefore : '56h') < duration(has(self.duration) ? self.duration : '168h')")
        .message("renewBefore: must be shorter than duration; the default is 56h")
)]
pub struct CertificateSettings {
    /// The signer of the certificates.
    ///
    /// Possible values:
    /// - `Internal`: the operator, with the CA in its Secret `opamp-ca`.
    /// - `CertManager`: cert-manager. The operator creates a CertificateRequest
    ///   in this namespace for the issuer in `issuerRef`.
    ///
    /// Default: `Internal`.
    #[serde(default)]
    pub issuer: CertificateIssuer,
    /// The cert-manager issuer. Set it only with `issuer: CertManager`. Unless
    /// it is an `Issuer`, the operator's flag `--allowed-issuers` must list it;
    /// otherwise the fleet is `Stalled, IssuerNotAllowed`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_ref: Option<IssuerReference>,
    /// How long a certificate is valid, in hours, minutes and seconds; from
    /// `1m` to `2160h`, which are 90 days.
    /// Default: `168h`.
    #[serde(default = "default_duration")]
    #[schemars(length(min = 2, max = 32))]
    #[x_kube(
        validation = Rule::new("self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')")
            .message("duration: must be hours, minutes and seconds such as 168h or 1h30m"),
        validation = Rule::new("!self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') || duration(self) >= duration('1m')")
            .message("duration: must be at least 1m, so that there is time to renew"),
        validation = Rule::new("!self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') || duration(self) <= duration('2160h')")
            .message("duration: must be at most 2160h (90 days); the operator renews certificates by itself")
    )]
    pub duration: String,
    /// How long before its expiry a certificate is renewed. The exact time
    /// differs between agents, so that not all of them renew at once. At least
    /// `10s`, and shorter than `duration`.
    /// Default: `56h`.
    #[serde(default = "default_renew_before")]
    #[schemars(length(min = 2, max = 32))]
    #[x_kube(
        validation = Rule::new("self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$')")
            .message("renewBefore: must be hours, minutes and seconds such as 56h or 1h30m"),
        validation = Rule::new("!self.matches('^([0-9]{1,6}h)?([0-9]{1,6}m)?([0-9]{1,6}s)?$') || duration(self) >= duration('10s')")
            .message("renewBefore: must be at least 10s")
    )]
    pub renew_before: String,
}

impl Default for CertificateSettings {
    fn default() -> Self {
        Self {
            issuer: CertificateIssuer::default(),
            issuer_ref: None,
            duration: default_duration(),
            renew_before: default_renew_before(),
        }
    }
}

impl CertificateSettings {
    /// Returns how long a certificate is valid.
    #[must_use]
    pub fn duration(&self) -> Duration {
        // An object may be older than the rule of the schema.
        const LONGEST: Duration = Duration::from_secs(2160 * 3600);
        duration::parse(&self.duration).unwrap_or(Duration::from_secs(168 * 3600)).min(LONGEST)
    }

    /// Returns how long before its expiry a certificate is renewed. The result is always shorter than the validity
    /// period.
    #[must_use]
    pub fn renew_before(&self) -> Duration {
        let asked = duration::parse(&self.renew_before).unwrap_or(Duration::from_secs(56 * 3600));
        asked.min(self.duration().mul_f64(0.9))
    }
}

fn default_duration() -> String {
    "168h".into()
}

fn default_renew_before() -> String {
    "56h".into()
}

/// The signer of the members' certificates.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
pub enum CertificateIssuer {
    /// The operator's own CA.
    #[default]
    Internal,
    /// An issuer of cert-manager.
    CertManager,
}

/// An issuer of cert-manager.
#[derive(Clone, Debug, Deserialize, Eq, KubeSchema, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct IssuerReference {
    /// The name of the issuer, of 1 to 253 characters.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// The kind of the issuer, such as `Issuer` or `ClusterIssuer`, of 1 to 63
    /// characters.
    /// Default: `Issuer`.
    #[serde(default = "default_issuer_kind")]
    #[schemars(length(min = 1, max = 63))]
    pub kind: String,
    /// The API group of the issuer, of 1 to 253 characters.
    /// Default: `cert-manager.io`.
    #[serde(default = "default_issuer_group")]
    #[schemars(length(min = 1, max = 253))]
    pub group: String,
}

impl IssuerReference {
    /// Returns whether this is a cert-manager `Issuer`, which belongs to the namespace of the request.
    #[must_use]
    pub fn is_namespaced(&self) -> bool {
        self.kind == default_issuer_kind() && self.group == default_issuer_group()
    }

    /// Returns `KIND/NAME` for the group `cert-manager.io`, and `KIND.GROUP/NAME` for other groups.
    #[must_use]
    pub fn qualified_name(&self) -> String {
        let Self { name, kind, group } = self;
        if *group == default_issuer_group() { format!("{kind}/{name}") } else { format!("{kind}.{group}/{name}") }
    }
}

fn default_issuer_kind() -> String {
    "Issuer".into()
}

fn default_issuer_group() -> String {
    "cert-manager.io".into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_enrollment_is_disabled_by_default() {
        use EnrollmentMethod::{Anonymous, ClientCertificate, EnrollmentToken, ServiceAccount};
        for (text, expected) in [
            ("{}", &[ClientCertificate, EnrollmentToken, ServiceAccount][..]),
            (r#"{"methods": []}"#, &[]),
            (r#"{"methods": ["Anonymous"]}"#, &[Anonymous]),
        ] {
            let enrollment: Enrollment = serde_json::from_str(text).unwrap();
            assert_eq!(enrollment.methods(), expected, "{text}");
        }
    }

    #[test]
    fn certificate_renewal_starts_before_expiry() {
        for (duration, renew_before, expected) in [("168h", "56h", 56 * 3600), ("1m", "40s", 40), ("1m", "2m", 54)] {
            let certificates = CertificateSettings {
                duration: duration.into(),
                renew_before: renew_before.into(),
                ..CertificateSettings::default()
            };
            assert_eq!(certificates.renew_before(), Duration::from_secs(expected), "{duration}, {renew_before}");
        }
    }
}
