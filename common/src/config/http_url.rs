//! Validates a URL to which paths are appended, such as a gateway's public address.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::num::NonZeroU16;

/// What is wrong with the URL, if anything.
pub(super) fn http_url_problem(url: &str) -> Option<&'static str> {
    let Some(rest) = url.strip_prefix("https://").or(url.strip_prefix("http://")) else {
        return Some("it must start with `https://` or `http://`");
    };
    let authority = rest.split_once('/').map_or(rest, |(authority, _)| authority);
    if rest.contains(char::is_whitespace) {
        Some("it contains a space")
    } else if rest.contains(['?', '#']) {
        Some("it must have no query or fragment")
    } else if rest.contains("://") {
        Some("it has two schemes")
    } else if authority.contains('@') {
        Some("it must have no user name or password")
    } else {
        authority_problem(authority)
    }
}

fn authority_problem(authority: &str) -> Option<&'static str> {
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, Some(port)),
        _ => (authority, None),
    };
    let is_ipv6 = |host: &str| host.strip_suffix(']').is_some_and(|host| host.parse::<Ipv6Addr>().is_ok());
    let is_port = |port: &str| !port.starts_with('+') && port.parse::<NonZeroU16>().is_ok();
    let is_numeric = host.chars().all(|c| c.is_ascii_digit() || c == '.');
    if host.is_empty() {
        Some("it has no host")
    } else if host.contains([':', '[']) && !host.strip_prefix('[').is_some_and(is_ipv6) {
        Some("write its host and port as in `example.org:3900` or `[2001:db8::1]:3900`")
    } else if !host.starts_with('[') && !host.chars().all(|c| c.is_alphanumeric() || "-._".contains(c)) {
        Some("its host has a character that no host name has; the port follows a colon")
    } else if is_numeric && host.parse::<Ipv4Addr>().is_err() {
        Some("its IPv4 address is invalid")
    } else if port.is_some_and(|port| !is_port(port)) {
        Some("its port must be a number from 1 to 65535")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_urls_are_accepted() {
        for url in [
            "http://my_nas",
            "https://bücher.example.:443/s3:x/@y",
            "http://192.0.2.1:3900/",
            "http://[::1]",
            "http://[::1]:3900/",
        ] {
            assert_eq!(http_url_problem(url), None, "{url}");
        }
    }

    #[test]
    fn a_mistyped_url_is_refused_with_its_cause() {
        for (url, problem) in [
            ("nas:3900", "must start with"),
            ("http://", "no host"),
            ("http://:3900", "no host"),
            ("http://nas:3900 ", "a space"),
            ("http://nas/s3?x=1", "no query"),
            ("https://https://nas", "two schemes"),
            ("http://user:secret@nas", "password"),
            ("http://nas:3900:3900", "host and port as in"),
            ("http://fd00::1", "host and port as in"),
            ("http://[::1:3900", "host and port as in"),
            ("http://[::1]3900", "host and port as in"),
            ("http://[]:3900", "host and port as in"),
            ("http://nas;3900", "follows a colon"),
            ("http://192.0.2.256", "IPv4 address"),
            ("http://nas:39o0", "must be a number"),
            ("http://nas:+80", "must be a number"),
            ("http://nas:390000", "must be a number"),
        ] {
            assert!(http_url_problem(url).is_some_and(|text| text.contains(problem)), "{url}");
        }
    }
}
