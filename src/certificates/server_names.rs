//! The DNS names and IP addresses by which agents reach the server.

use std::{collections::BTreeSet, net::IpAddr};

use rustls_pki_types::DnsName;

/// The Service that agents in the cluster connect to.
pub(super) const SERVICE: &str = "opamp-operator";

/// Validates a name from the command line, and converts it to lower case. The first label of a DNS name can be `*`.
pub fn parse_server_name(text: &str) -> Result<String, String> {
    let is_name = DnsName::try_from(text.strip_prefix("*.").unwrap_or(text)).is_ok() && !text.ends_with('.');
    let name = (is_name || text.parse::<IpAddr>().is_ok()).then(|| text.to_ascii_lowercase());
    name.ok_or_else(|| format!("{text:?} is neither a DNS name nor an IP address"))
}

/// Returns the names for the server's certificate: the configured names, the names of this host, and the names of the
/// Service in the operator's namespace. The names are sorted and unique.
pub fn server_names(configured: &[String], namespace: &str) -> Vec<String> {
    let mut names = BTreeSet::from([SERVICE, "localhost", "127.0.0.1", "::1"].map(String::from));
    names.extend(["", ".svc", ".svc.cluster.local"].map(|suffix| format!("{SERVICE}.{namespace}{suffix}")));
    names.extend(configured.iter().cloned());
    names.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

    use super::*;
    use crate::certificates::{
        ca::Issued,
        pem::read_certificates,
        tests::{at, authority},
    };

    fn leaf(issued: &Issued) -> Vec<u8> {
        read_certificates(issued.chain.as_bytes()).unwrap()[0].to_vec()
    }

    #[test]
    fn server_certificate_contains_all_server_names() {
        let wanted = ["opamp.example.com", "*.Example.org", "192.0.2.7", "localhost"];
        let wanted: Vec<_> = wanted.iter().map(|name| parse_server_name(name).unwrap()).collect();
        let names = server_names(&wanted, "opamp-system");
        let (issued, key) = authority().issue_server(&names, at(0)).unwrap();
        let der = leaf(&issued);
        let (_, certificate) = X509Certificate::from_der(&der).unwrap();
        let extension = certificate.subject_alternative_name().unwrap().unwrap();
        let mut found: Vec<_> = extension.value.general_names.iter().map(ToString::to_string).collect();
        found.sort();
        assert_eq!(
            found,
            [
                "DNSName(*.example.org)",
                "DNSName(localhost)",
                "DNSName(opamp-operator)",
                "DNSName(opamp-operator.opamp-system)",
                "DNSName(opamp-operator.opamp-system.svc)",
                "DNSName(opamp-operator.opamp-system.svc.cluster.local)",
                "DNSName(opamp.example.com)",
                "IPAddress(00:00:00:00:00:00:00:00:00:00:00:00:00:00:00:01)",
                "IPAddress(7f:00:00:01)",
                "IPAddress(c0:00:02:07)",
            ]
        );
        assert!(certificate.extended_key_usage().unwrap().unwrap().value.server_auth);
        assert_eq!(key.id(), Some(super::super::key::KeyId::from_spki(certificate.public_key().raw)));
        assert_eq!(issued.not_after, at(7_776_000), "90 days");
    }

    #[test]
    fn rejects_invalid_server_names() {
        let long = "a".repeat(254);
        for text in ["", "a b", "-a", "a-", "a..b", ".", "*", "a.*.b", "https://a", "a:4320", "é.example", &long] {
            assert!(parse_server_name(text).is_err(), "{text}");
        }
    }
}
