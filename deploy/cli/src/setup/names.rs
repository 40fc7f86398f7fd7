//! Validates machine and zone names, and derives unique names from host names.

use hayloft_proto::roster::MAX_NAME;

/// The maximum length of a derived name, which leaves space for a suffix that makes it unique.
const MAX_DERIVED: usize = MAX_NAME - 8;

fn is_allowed(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')
}

pub(crate) fn parse_name(text: &str) -> Result<String, String> {
    if text.len() <= MAX_NAME
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(is_allowed)
    {
        Ok(text.to_owned())
    } else {
        Err(format!(
            "use up to {MAX_NAME} ASCII letters, digits, hyphens, underscores and dots, starting with a letter or digit"
        ))
    }
}

pub(crate) fn parse_zone(text: &str) -> Result<String, String> {
    if !text.is_empty() && text == zone_for_roster(text) {
        Ok(text.to_owned())
    } else {
        Err(format!("use 1 to {MAX_NAME} bytes, without control characters or surrounding spaces"))
    }
}

/// Sanitizes and truncates a layout's zone name so that the roster (the signed membership list) accepts it. The layout is not changed.
pub(super) fn zone_for_roster(zone: &str) -> String {
    let zone = zone.replace(char::is_control, " ");
    let zone = zone.trim();
    zone[..zone.floor_char_boundary(MAX_NAME)].to_owned()
}

/// A valid name from the first label of a host name.
pub(crate) fn from_host(host: &str) -> String {
    let label =
        host.split('.').next().unwrap_or(host).trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
    let name: String = label.chars().map(|c| if is_allowed(c) { c } else { '-' }).take(MAX_DERIVED).collect();
    if name.is_empty() { "machine".into() } else { name }
}

pub(super) fn of_this_host() -> String {
    from_host(&rustix::system::uname().nodename().to_string_lossy())
}

/// Returns `name-suffix`, truncating `name` to fit the length limit. `suffix` must have at most 7 bytes.
pub(super) fn with_suffix(name: &str, suffix: &str) -> String {
    format!("{}-{suffix}", &name[..name.floor_char_boundary(MAX_DERIVED)])
}

/// `name`, or else the first of `name-2`, `name-3` and so on that is not taken.
pub(super) fn unique(name: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let (mut candidate, mut number) = (name.to_owned(), 1_u32);
    while is_taken(&candidate) {
        number += 1;
        candidate = with_suffix(name, &number.to_string());
    }
    candidate
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_host_name_gives_a_valid_name() {
        assert_eq!(from_host("nas.example.org"), "nas");
        assert_eq!(from_host("-Anna's Pi\n"), "Anna-s-Pi-");
        for host in ["", ".", "---", "\u{e9}t\u{e9}", &"a".repeat(300)] {
            assert!(parse_name(&with_suffix(&from_host(host), "1a2b3c")).is_ok(), "{host}");
        }
    }

    #[test]
    fn equal_names_are_numbered() {
        assert_eq!(unique("nas", |_| false), "nas");
        assert_eq!(unique("nas", |name| ["nas", "nas-2"].contains(&name)), "nas-3");
        let longest = "a".repeat(MAX_NAME);
        assert!(parse_name(&unique(&longest, |name| name == longest)).is_ok());
    }

    #[test]
    fn invalid_names_and_zones_are_refused() {
        for name in ["", "-a", "a b", "a\"", &"a".repeat(MAX_NAME + 1)] {
            assert!(parse_name(name).is_err(), "{name}");
        }
        assert!(parse_name("K\u{fc}che").unwrap_err().contains("ASCII"));
        assert!(parse_zone("Saint-\u{c9}tienne 2").is_ok());
        for zone in ["", " a", "a\nb", &"\u{e9}".repeat(32)] {
            assert!(parse_zone(zone).is_err(), "{zone}");
        }
        assert_eq!(zone_for_roster(&"\u{e9}".repeat(40)).len(), 62);
    }
}
