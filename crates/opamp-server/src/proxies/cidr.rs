//! IP address ranges (RFC 4632, RFC 4291 §2.3).

use std::{fmt, net::IpAddr, str::FromStr};

use ipnet::IpNet;

/// An IP address range, such as `10.0.0.0/8`, `2001:db8::/32` or a single address.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Cidr(IpNet);

/// Why a text is not an address range.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CidrError {
    /// The text before the slash is not an IP address.
    #[error("{0:?} is not an IP address")]
    Address(String),
    /// The text after the slash is not a valid prefix length.
    #[error("the prefix length must be from 1 to {0}; 0 would match every address")]
    Prefix(u8),
    /// The address is not the first one of its range, which is probably a typing error.
    #[error("{0} is not a network address; did you mean {1}?")]
    HostBits(IpAddr, Cidr),
}

impl Cidr {
    /// Returns whether the range contains an address. An IPv4-mapped IPv6 address is treated as an IPv4 address.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address.to_canonical())
    }
}

impl FromStr for Cidr {
    type Err = CidrError;

    fn from_str(text: &str) -> Result<Self, CidrError> {
        let address = text.split('/').next().unwrap_or_default();
        let address: IpAddr = address.parse().map_err(|_| CidrError::Address(address.to_owned()))?;
        let single = IpNet::from(address);
        if !text.contains('/') {
            return Ok(Self(single));
        }
        let range = text.parse::<IpNet>().ok().filter(|range| range.prefix_len() > 0);
        let range = range.ok_or_else(|| CidrError::Prefix(single.max_prefix_len()))?;
        if range.network() != address {
            return Err(CidrError::HostBits(address, Self(range.trunc())));
        }
        Ok(Self(range))
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidr_contains_addresses_with_its_prefix() {
        for (range, address, expected) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.0", false),
            ("10.0.0.0/8", "::ffff:10.1.2.3", true),
            ("10.0.0.0/8", "::10.1.2.3", false),
            ("192.0.2.7", "192.0.2.7", true),
            ("192.0.2.7", "192.0.2.6", false),
            ("192.0.2.6/31", "192.0.2.7", true),
            ("128.0.0.0/1", "200.0.0.1", true),
            ("128.0.0.0/1", "127.255.255.255", false),
            ("2001:db8::/32", "2001:db8:ffff::1", true),
            ("2001:db8::/32", "2001:db9::1", false),
            ("2001:db8::1", "2001:db8::1", true),
            ("2001:db8::1", "2001:db8::2", false),
            ("8000::/1", "192.0.2.1", false),
        ] {
            let range: Cidr = range.parse().unwrap();
            assert_eq!(range.contains(address.parse().unwrap()), expected, "{range} {address}");
        }
    }

    #[test]
    fn invalid_cidr_error_names_the_cause() {
        for (text, expected) in [
            ("", "\"\" is not an IP address"),
            ("proxy", "\"proxy\" is not an IP address"),
            ("10.0.0/8", "\"10.0.0\" is not an IP address"),
            ("10.0.0.0/", "the prefix length must be from 1 to 32; 0 would match every address"),
            ("0.0.0.0/0", "the prefix length must be from 1 to 32; 0 would match every address"),
            ("10.0.0.0/33", "the prefix length must be from 1 to 32; 0 would match every address"),
            ("::/129", "the prefix length must be from 1 to 128; 0 would match every address"),
            ("10.0.0.1/8", "10.0.0.1 is not a network address; did you mean 10.0.0.0/8?"),
        ] {
            assert_eq!(text.parse::<Cidr>().unwrap_err().to_string(), expected, "{text}");
        }
    }
}
