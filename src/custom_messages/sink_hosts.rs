//! The hosts that a fleet may name as a sink. Without this limit, a tenant could send requests to every address that
//! the operator can reach.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use hyper_util::client::legacy::connect::dns::Name;

const NAMESPACE: &str = "{namespace}";

/// A host name or an IP address. A leading `*.` stands for one label, and `{namespace}` for the fleet's namespace.
#[derive(Clone, Debug)]
pub struct HostPattern(String);

impl FromStr for HostPattern {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let example = text.strip_prefix("*.").unwrap_or(text).replace(NAMESPACE, "namespace");
        match rustls_pki_types::ServerName::try_from(example) {
            Ok(_) => Ok(Self(text.to_ascii_lowercase())),
            Err(_) => Err("must be a host without a port, such as events.example.com or *.{namespace}.svc"),
        }
    }
}

impl HostPattern {
    pub(super) fn matches(&self, host: &str, namespace: &str) -> bool {
        let (pattern, host) =
            (self.0.replace(NAMESPACE, namespace), host.trim_matches(['[', ']']).to_ascii_lowercase());
        match pattern.strip_prefix("*.") {
            Some(domain) => host.split_once('.').is_some_and(|(_, rest)| rest == domain),
            None => host == pattern,
        }
    }
}

/// Resolves the name of a sink for one connection. A tenant controls the addresses of its Services, so this refuses
/// loopback addresses and the metadata services of clouds.
pub(super) async fn resolve(name: Name) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    let addresses: Vec<_> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
    if addresses.iter().any(|address| is_local(address.ip())) {
        return Err(io::Error::other("the name has a loopback or link-local address, or that of a metadata service"));
    }
    Ok(addresses.into_iter())
}

fn is_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            // Alibaba Cloud and Azure use these addresses.
            let is_metadata = matches!(address.octets(), [100, 100, 100, 200] | [168, 63, 129, 16]);
            address.is_loopback() || address.is_unspecified() || address.is_link_local() || is_metadata
        }
        IpAddr::V6(address) => {
            let is_aws_metadata = address.segments().starts_with(&[0xfd00, 0xec2]);
            address.is_loopback() || address.is_unspecified() || address.is_unicast_link_local() || is_aws_metadata
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_pattern_matches_only_services_of_the_fleets_namespace() {
        let pattern: HostPattern = "*.{namespace}.svc".parse().unwrap();
        assert!(pattern.matches("Events.shop.svc", "shop"));
        for host in ["events.bank.svc", "events.myshop.svc", "a.shop.svc.example.com", "shop.svc", "169.254.169.254"] {
            assert!(!pattern.matches(host, "shop"), "{host}");
        }
    }

    #[test]
    fn loopback_and_metadata_addresses_are_local() {
        for address in ["127.0.0.2", "0.0.0.0", "100.100.100.200", "::ffff:169.254.169.254", "::1", "fd00:ec2::254"] {
            assert!(is_local(address.parse().unwrap()), "{address}");
        }
        assert!(!is_local([10, 96, 0, 7].into()));
    }
}
