//! IP addresses and CIDR ranges.

use ipnet::Ipv6Net;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// Identifies a client for rate limits: its IPv4 address, or its IPv6 /64. `None` if `peer` is not an address with a port.
pub fn rate_limit_key(peer: &str) -> Option<u128> {
    let peer: SocketAddr = peer.parse().ok()?;
    Some(match peer.ip().to_canonical() {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits() >> 64,
    })
}

/// A range of addresses; IPv4 is mapped into IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network(Ipv6Net);

/// The prefix length of the IPv4-mapped range in IPv6.
const MAPPED_PREFIX_LEN: u8 = 96;

fn mapped(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}

impl Network {
    /// Reads `192.0.2.0/24`, `2001:db8::/32` or a single address.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/').map_or((text, None), |(a, prefix)| (a, Some(prefix)));
        let address: IpAddr = address.parse().ok()?;
        let offset = if address.is_ipv4() { MAPPED_PREFIX_LEN } else { 0 };
        let prefix = prefix.map_or(Some(128), |prefix| prefix.parse::<u8>().ok()?.checked_add(offset))?;
        Ipv6Net::new(mapped(address), prefix).ok().map(Self)
    }

    pub fn has(self, address: IpAddr) -> bool {
        self.0.contains(&mapped(address))
    }

    /// Whether S3 would count a policy that allows this range as public.
    pub fn is_public(self) -> bool {
        let is_mapped = self.0.prefix_len() >= MAPPED_PREFIX_LEN && self.0.addr().to_ipv4_mapped().is_some();
        self.0.prefix_len() < if is_mapped { MAPPED_PREFIX_LEN + 8 } else { 32 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_in_their_ranges() {
        let has = |range: &str, address: &str| Network::parse(range).unwrap().has(address.parse().unwrap());
        assert!(has("192.0.2.0/24", "192.0.2.9") && has("192.0.2.0/24", "::ffff:192.0.2.9"));
        assert!(has("2001:db8::1", "2001:db8::1") && has("0.0.0.0/0", "203.0.113.1"));
        assert!(!has("192.0.2.0/24", "192.0.3.1") && !has("0.0.0.0/0", "::1"));
        for text in ["", "a", "10.0.0.0/33", "::1/129", "10.0.0.0/x"] {
            assert_eq!(Network::parse(text), None, "{text}");
        }
    }
}
