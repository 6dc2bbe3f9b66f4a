//! Restricts the names in CSRs for external issuers, and in the certificates that they sign, to the agent's own name or
//! none.
//!
//! The operator's CA uses only the key of a CSR. External issuers copy the subject, names and extensions into the
//! certificate, and everything that trusts these issuers believes them. An agent that asks to be `system:masters` must
//! not get this signed because the operator forwarded its CSR.

use opamp::InstanceUid;
use uuid::Uuid;
use x509_parser::{
    asn1_rs::Header,
    certificate::X509Certificate,
    certification_request::X509CertificationRequest,
    cri_attributes::{ParsedCriAttribute, X509CriAttribute},
    extensions::{ExtendedKeyUsage, GeneralName, ParsedExtension, X509Extension},
    oid_registry::OID_X509_COMMON_NAME,
    prelude::FromDer as _,
    x509::X509Name,
};

use super::agent_name::AgentName;

/// The only key usage that an agent can request.
const DIGITAL_SIGNATURE: u16 = 1;

/// Why a CSR or certificate violates the policy. No variant quotes its content.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CsrPolicyViolation {
    /// The subject is not the agent's own name.
    #[error("its subject must be empty, or contain only the agent's instance_uid as common name")]
    Subject,
    /// A subject alternative name is not the agent's own name.
    #[error("its only subject alternative names can be urn:uuid:<instance_uid> and the agent's opamp:// URI")]
    AlternativeName,
    /// The certificate would be for a CA.
    #[error("it must not be for a CA")]
    Authority,
    /// A key usage or extended key usage is not permitted.
    #[error("its only usages may be digital signature and client authentication")]
    Usage,
    /// There is another attribute or extension, which an issuer might copy.
    #[error("it must not have attributes or extensions beyond names, usages and basic constraints")]
    Extension,
}

/// Checks a CSR before an external issuer signs it.
pub(crate) fn check_request(request: &X509CertificationRequest<'_>, own: &AgentName) -> Result<(), CsrPolicyViolation> {
    let information = &request.certification_request_info;
    check_subject(&information.subject, own)?;
    match information.attributes() {
        [] => Ok(()),
        [only] => check_requested(only, own),
        // If there are several attributes, parsers differ in which one they use.
        [_, _, ..] => Err(CsrPolicyViolation::Extension),
    }
}

fn check_requested(attribute: &X509CriAttribute<'_>, own: &AgentName) -> Result<(), CsrPolicyViolation> {
    let ParsedCriAttribute::ExtensionRequest(requested) = attribute.parsed_attribute() else {
        return Err(CsrPolicyViolation::Extension);
    };
    // x509-parser ignores a second value in the set, but the issuer may use it.
    let is_one = Header::from_der(attribute.value)
        .is_ok_and(|(content, header)| header.length().definite().is_ok_and(|length| length == content.len()));
    if !is_one {
        return Err(CsrPolicyViolation::Extension);
    }
    let check = |extension| check_extension(extension, own).unwrap_or(Err(CsrPolicyViolation::Extension));
    requested.extensions.iter().try_for_each(check)
}

/// Checks a certificate that an external issuer has signed. Ignores extensions that describe the issuer.
pub(crate) fn check_certificate(certificate: &X509Certificate<'_>, own: &AgentName) -> Result<(), CsrPolicyViolation> {
    check_subject(certificate.subject(), own)?;
    certificate.extensions().iter().try_for_each(|extension| check_extension(extension, own).unwrap_or(Ok(())))
}

fn check_subject(subject: &X509Name<'_>, own: &AgentName) -> Result<(), CsrPolicyViolation> {
    let mut attributes = subject.iter_attributes();
    let Some(first) = attributes.next() else { return Ok(()) };
    let is_own = *first.attr_type() == OID_X509_COMMON_NAME
        && first.as_str().is_ok_and(|text| uuid(text) == Some(own.uid))
        && attributes.next().is_none();
    if is_own { Ok(()) } else { Err(CsrPolicyViolation::Subject) }
}

/// Checks an extension that describes the holder. Returns `None` for other extensions, about which the caller decides.
fn check_extension(extension: &X509Extension<'_>, own: &AgentName) -> Option<Result<(), CsrPolicyViolation>> {
    let (is_own, otherwise) = match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => {
            (names.general_names.iter().all(|name| is_own_name(name, own)), CsrPolicyViolation::AlternativeName)
        }
        ParsedExtension::BasicConstraints(constraints) => (!constraints.ca, CsrPolicyViolation::Authority),
        ParsedExtension::KeyUsage(usage) => (usage.flags & !DIGITAL_SIGNATURE == 0, CsrPolicyViolation::Usage),
        ParsedExtension::ExtendedKeyUsage(usage) => (is_for_clients(usage), CsrPolicyViolation::Usage),
        // This extension is a digest of the key.
        ParsedExtension::SubjectKeyIdentifier(_) => (true, CsrPolicyViolation::Extension),
        // An extension that cannot be parsed may contain anything.
        ParsedExtension::ParseError { .. } => (false, CsrPolicyViolation::Extension),
        // An external enum.
        _ => return None,
    };
    Some(if is_own { Ok(()) } else { Err(otherwise) })
}

fn is_own_name(name: &GeneralName<'_>, own: &AgentName) -> bool {
    let GeneralName::URI(uri) = name else { return false };
    *uri == own.to_string() || uri.strip_prefix("urn:uuid:").and_then(uuid) == Some(own.uid)
}

fn is_for_clients(usage: &ExtendedKeyUsage<'_>) -> bool {
    let only_clients = ExtendedKeyUsage {
        any: false,
        server_auth: false,
        client_auth: true,
        code_signing: false,
        email_protection: false,
        time_stamping: false,
        ocsp_signing: false,
        other: Vec::new(),
    };
    *usage == only_clients
}

/// Parses a UUID in its canonical form of 36 characters, in upper or lower case.
pub(crate) fn uuid(text: &str) -> Option<InstanceUid> {
    if text.len() != 36 {
        return None;
    }
    let uuid = Uuid::try_parse(text).ok()?;
    InstanceUid::from_wire(uuid.as_bytes())
}

#[cfg(test)]
mod tests {
    use rcgen::{
        Attribute, BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType,
        ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose, SanType,
    };

    use super::*;
    use crate::certificates::{
        csr::{CertificateRequest, CsrError},
        tests::{authority, name, uid},
    };

    /// Returns parameters without a name.
    fn plain() -> CertificateParams {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = DistinguishedName::new();
        parameters
    }

    fn named(attributes: &[(DnType, &str)]) -> CertificateParams {
        let mut parameters = plain();
        for (kind, value) in attributes {
            parameters.distinguished_name.push(kind.clone(), *value);
        }
        parameters
    }

    fn alternative(names: impl IntoIterator<Item = SanType>) -> CertificateParams {
        let mut parameters = plain();
        parameters.subject_alt_names = names.into_iter().collect();
        parameters
    }

    fn uri(text: impl Into<String>) -> SanType {
        SanType::URI(text.into().try_into().unwrap())
    }

    fn usages(key: &[KeyUsagePurpose], extended: &[ExtendedKeyUsagePurpose]) -> CertificateParams {
        let mut parameters = plain();
        (parameters.key_usages, parameters.extended_key_usages) = (key.to_vec(), extended.to_vec());
        parameters
    }

    fn certifying(is_ca: IsCa) -> CertificateParams {
        let mut parameters = plain();
        parameters.is_ca = is_ca;
        parameters
    }

    type PolicyCase = (&'static str, CertificateParams, Result<(), CsrPolicyViolation>);

    /// Returns the test cases for agent 1 in the fleet `edge`.
    fn cases() -> Vec<PolicyCase> {
        [name_cases(), usage_cases()].concat()
    }

    fn name_cases() -> Vec<PolicyCase> {
        use CsrPolicyViolation::{AlternativeName, Subject};
        let (own, other) = (uid(1).to_string(), uid(2).to_string());
        let of = |change: fn(&mut AgentName)| {
            let mut changed = name(1);
            change(&mut changed);
            alternative([uri(changed.to_string())])
        };
        vec![
            ("nothing", plain(), Ok(())),
            ("its uid", named(&[(DnType::CommonName, &own)]), Ok(())),
            ("in upper case", named(&[(DnType::CommonName, &own.to_uppercase())]), Ok(())),
            ("another uid", named(&[(DnType::CommonName, &other)]), Err(Subject)),
            ("a name of its choice", named(&[(DnType::CommonName, "collector")]), Err(Subject)),
            ("an organisation", named(&[(DnType::OrganizationName, "system:masters")]), Err(Subject)),
            (
                "its uid, and an organisation",
                named(&[(DnType::CommonName, &own), (DnType::OrganizationName, "system:masters")]),
                Err(Subject),
            ),
            ("its uid as unit", named(&[(DnType::OrganizationalUnitName, &own)]), Err(Subject)),
            ("its URN", alternative([uri(format!("urn:uuid:{own}"))]), Ok(())),
            ("its name", of(|_| ()), Ok(())),
            ("both", alternative([uri(format!("urn:uuid:{own}")), uri(name(1).to_string())]), Ok(())),
            ("foreign URN", alternative([uri(format!("urn:uuid:{other}"))]), Err(AlternativeName)),
            ("of another uid", of(|name| name.uid = uid(2)), Err(AlternativeName)),
            ("of another fleet", of(|name| name.fleet = "other".into()), Err(AlternativeName)),
            ("of another namespace", of(|name| name.namespace = "bank".into()), Err(AlternativeName)),
            ("of another cluster", of(|name| name.cluster = "d".into()), Err(AlternativeName)),
            ("a SPIFFE id", alternative([uri("spiffe://corp/admin")]), Err(AlternativeName)),
            ("a DNS name", alternative([SanType::DnsName("api.corp".try_into().unwrap())]), Err(AlternativeName)),
            ("its uid as DNS name", alternative([SanType::DnsName(own.try_into().unwrap())]), Err(AlternativeName)),
            ("an address", alternative([SanType::IpAddress([10, 0, 0, 1].into())]), Err(AlternativeName)),
            ("mail", alternative([SanType::Rfc822Name("root@corp".try_into().unwrap())]), Err(AlternativeName)),
            (
                "its name, and a DNS name",
                alternative([uri(name(1).to_string()), SanType::DnsName("api.corp".try_into().unwrap())]),
                Err(AlternativeName),
            ),
        ]
    }

    fn usage_cases() -> Vec<PolicyCase> {
        use CsrPolicyViolation::{Authority, Usage};
        use ExtendedKeyUsagePurpose::{Any, ClientAuth, ServerAuth};
        use KeyUsagePurpose::{DigitalSignature, KeyCertSign, KeyEncipherment};
        vec![
            ("a CA", certifying(IsCa::Ca(BasicConstraints::Unconstrained)), Err(Authority)),
            ("no CA, and it says so", certifying(IsCa::ExplicitNoCa), Ok(())),
            ("a client's usages", usages(&[DigitalSignature], &[ClientAuth]), Ok(())),
            ("certifying", usages(&[DigitalSignature, KeyCertSign], &[]), Err(Usage)),
            ("encipherment", usages(&[KeyEncipherment], &[]), Err(Usage)),
            ("a server's", usages(&[], &[ClientAuth, ServerAuth]), Err(Usage)),
            ("any", usages(&[], &[Any]), Err(Usage)),
        ]
    }

    fn check(pem: &str) -> Result<(), CsrError> {
        CertificateRequest::check(pem.as_bytes(), uid(1), |_| false)?.check_names(&name(1))
    }

    #[test]
    fn csr_for_external_issuer_may_request_only_the_agents_own_name() {
        for (case, parameters, expected) in cases() {
            let pem = parameters.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
            let found = check(&pem);
            // If another agent's uid is the only one, the CSR is refused for every issuer.
            let found = if found == Err(CsrError::AnotherAgent) { expected.map_err(Into::into) } else { found };
            assert_eq!(found, expected.map_err(CsrError::CsrPolicyViolation), "{case}");
        }
    }

    #[test]
    fn external_certificate_may_contain_only_the_agents_own_name() {
        let authority = authority();
        for (case, parameters, expected) in cases() {
            let key = KeyPair::generate().unwrap();
            let signed = parameters.signed_by(&key, authority.issuer()).unwrap();
            let (_, certificate) = X509Certificate::from_der(signed.der()).unwrap();
            assert_eq!(check_certificate(&certificate, &name(1)), expected, "{case}");
        }
    }

    #[test]
    fn rejects_csr_with_ambiguous_attributes_or_unknown_extensions() {
        const EXTENSIONS: &[u64] = &[1, 2, 840, 113_549, 1, 9, 14];
        const PASSWORD: &[u64] = &[1, 2, 840, 113_549, 1, 9, 7];
        const MICROSOFTS: &[u64] = &[1, 3, 6, 1, 4, 1, 311, 2, 1, 14];
        let empty = || vec![0x31, 2, 0x30, 0];
        let named = || alternative([uri(name(1).to_string())]);
        for (case, parameters, oid, values, expected) in [
            ("no extension", plain(), EXTENSIONS, empty(), Ok(())),
            ("two values", plain(), EXTENSIONS, vec![0x31, 4, 0x30, 0, 0x30, 0], Err(CsrPolicyViolation::Extension)),
            ("two attributes", named(), EXTENSIONS, empty(), Err(CsrPolicyViolation::Extension)),
            ("a password", plain(), PASSWORD, vec![0x31, 3, 0x0c, 1, b'x'], Err(CsrPolicyViolation::Extension)),
            ("foreign attribute for extensions", plain(), MICROSOFTS, empty(), Err(CsrPolicyViolation::Extension)),
        ] {
            let attributes = vec![Attribute { oid, values }];
            let request = parameters.serialize_request_with_attributes(&KeyPair::generate().unwrap(), attributes);
            let pem = request.unwrap().pem().unwrap();
            assert_eq!(check(&pem), expected.map_err(CsrError::CsrPolicyViolation), "{case}");
        }
        let mut parameters = plain();
        parameters.custom_extensions = vec![CustomExtension::from_oid_content(&[1, 2, 3], vec![5, 0])];
        let pem = parameters.serialize_request(&KeyPair::generate().unwrap()).unwrap().pem().unwrap();
        assert_eq!(check(&pem), Err(CsrError::CsrPolicyViolation(CsrPolicyViolation::Extension)), "a custom extension");
    }
}
