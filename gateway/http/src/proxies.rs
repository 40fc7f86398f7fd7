//! Trusted reverse proxies: takes the client's address, host name and scheme from their `X-Forwarded-*` headers.

use hayloft_common::network::Network;
use http::HeaderMap;
use http::request::Parts;
use std::net::{IpAddr, SocketAddr};

/// A request extension with the host name that the client sent to the proxy (`X-Forwarded-Host`).
#[derive(Debug, Clone)]
pub struct ForwardedHost(pub String);

/// The peer of a request whose client address cannot be read. It is not an IP address, so it matches no network in a policy.
const UNKNOWN_PEER: &str = "unknown";

/// Whether an address with its port is one of the proxies.
pub(super) fn is_trusted_proxy(proxies: &[Network], peer: &str) -> bool {
    !proxies.is_empty()
        && peer.parse::<SocketAddr>().is_ok_and(|peer| proxies.iter().any(|proxy| proxy.has(peer.ip())))
}

/// Whether a request says that it has passed a proxy. Any client can claim that, so it must not grant anything.
pub fn is_proxied(headers: &HeaderMap) -> bool {
    ["x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip", "forwarded", "via"]
        .into_iter()
        .any(|name| headers.contains_key(name))
}

/// The entries of a header that is a list, last first; `None` for one that is not text.
///
/// The header is split before it is decoded, so that invalid bytes from a client cannot hide the entries that a proxy appended.
fn entries_reversed<'a>(headers: &'a HeaderMap, name: &'static str) -> impl Iterator<Item = Option<&'a str>> {
    let entries =
        headers.get_all(name).iter().rev().flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','));
    entries.map(|entry| std::str::from_utf8(entry).ok().filter(|text| text.is_ascii()).map(str::trim))
}

/// Parses an entry of `X-Forwarded-For`: `192.0.2.1`, `2001:db8::1` or `[2001:db8::1]`, with or without a port.
fn address(entry: &str) -> Option<IpAddr> {
    let bare = entry.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(entry);
    bare.parse().ok().or_else(|| entry.parse::<SocketAddr>().ok().map(|address| address.ip()))
}

/// Replaces a trusted proxy's address, scheme and host by the client's.
pub(super) fn apply_forwarded(proxies: &[Network], parts: &mut Parts, peer: &mut String, tls: &mut bool) {
    if !is_trusted_proxy(proxies, peer) {
        return;
    }
    let headers = &parts.headers;
    // Each proxy appends its peer's address. Entries before the last trusted proxy's can be forged.
    for entry in entries_reversed(headers, "x-forwarded-for") {
        let Some(client) = entry.and_then(address) else {
            // Do not fall back to the proxy's address, which would satisfy policy conditions meant for the internal network.
            UNKNOWN_PEER.clone_into(peer);
            break;
        };
        *peer = SocketAddr::new(client, 0).to_string();
        if !proxies.iter().any(|proxy| proxy.has(client)) {
            break;
        }
    }
    if let Some(scheme) = entries_reversed(headers, "x-forwarded-proto").next() {
        *tls = scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case("https"));
    }
    let host = entries_reversed(headers, "x-forwarded-host").next().flatten().map(str::to_owned);
    if let Some(host) = host {
        parts.extensions.insert(ForwardedHost(host));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve_client(
        peer: &str,
        headers: &[(&'static str, &'static str)],
    ) -> (String, bool, Option<String>) {
        let proxies = ["10.0.0.0/8", "::1"].map(|text| Network::parse(text).unwrap());
        let mut request = http::Request::builder();
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        let mut parts = request.body(()).unwrap().into_parts().0;
        let (mut peer, mut tls) = (peer.to_owned(), false);
        apply_forwarded(&proxies, &mut parts, &mut peer, &mut tls);
        (peer, tls, parts.extensions.get::<ForwardedHost>().map(|host| host.0.clone()))
    }

    #[test]
    fn forwarded_headers_apply_only_from_trusted_proxies() {
        let forwarded = [
            ("x-forwarded-for", "198.51.100.1, 192.0.2.7"),
            ("x-forwarded-for", "10.3.3.3"),
            ("x-forwarded-proto", "https"),
            ("x-forwarded-host", "s3.example.org"),
        ];
        assert_eq!(resolve_client("192.0.2.1:5", &forwarded), ("192.0.2.1:5".into(), false, None));
        let host = Some("s3.example.org".to_owned());
        assert_eq!(resolve_client("10.1.1.1:5", &forwarded), ("192.0.2.7:0".into(), true, host.clone()));
        assert_eq!(resolve_client("[::1]:5", &forwarded[2..]), ("[::1]:5".into(), true, host));
    }

    #[test]
    fn client_address_never_falls_back_to_the_proxy_address() {
        for (list, client) in [
            ("é, 192.0.2.7", "192.0.2.7:0"),
            ("10.2.2.2, 192.0.2.7:50000", "192.0.2.7:0"),
            ("[2001:db8::1]:443, 10.3.3.3:1", "[2001:db8::1]:0"),
            ("[2001:db8::1]", "[2001:db8::1]:0"),
            ("unknown", UNKNOWN_PEER),
            ("192.0.2.7, é, 10.3.3.3", UNKNOWN_PEER),
            ("", UNKNOWN_PEER),
        ] {
            assert_eq!(resolve_client("10.1.1.1:5", &[("x-forwarded-for", list)]).0, client, "{list}");
        }
        assert!(resolve_client("10.1.1.1:5", &[("x-forwarded-proto", "é, https")]).1);
    }
}
