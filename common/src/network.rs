//! IP addresses and CIDR ranges.

use std::net::{IpAddr, SocketAddr};

/// Where somebody connects from, as one customer of a provider: of IPv6 the first half. `None`: `peer` is no address with a port.
pub fn origin_of(peer: &str) -> Option<u128> {
    let peer: SocketAddr = peer.parse().ok()?;
    Some(match peer.ip().to_canonical() {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits() >> 64,
    })
}

/// A range of addresses; IPv4 is mapped into IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    start: u128,
    /// Leading bits that count.
    bits: u32,
}

/// Leading bits of the IPv4 addresses in IPv6.
const MAPPED: u32 = 96;

fn number_of(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

impl Network {
    /// Reads `192.0.2.0/24`, `2001:db8::/32` or a single address.
    pub fn parse(text: &str) -> Option<Self> {
        let (address, bits) = match text.split_once('/') {
            Some((address, bits)) => (address, Some(bits.parse::<u32>().ok()?)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().ok()?;
        let (before, longest) = if address.is_ipv4() { (MAPPED, 32) } else { (0, 128) };
        let bits = bits.unwrap_or(longest);
        (bits <= longest).then(|| Self { start: number_of(address), bits: before + bits })
    }

    pub fn has(self, address: IpAddr) -> bool {
        let differs = self.start ^ number_of(address);
        self.bits == 0 || differs >> (128 - self.bits) == 0
    }

    /// Whether it is too wide to keep anybody out, by S3's rule.
    pub fn is_wide(self) -> bool {
        let is_mapped = self.bits >= MAPPED && self.start >> 32 == 0xffff;
        self.bits < if is_mapped { MAPPED + 8 } else { 32 }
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
