//! Content negotiation: picks an item's format from `Accept`.

use http::{HeaderMap, header};

/// The formats that a client accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// A JSON list of all values.
    Json,
    /// The single raw value.
    Raw,
    /// The single raw value, or a JSON list if there are several.
    Either,
}

/// Picks the response format, JSON by default. Returns `None` if the client accepts neither JSON nor raw bytes (406). Media ranges
/// such as `*/*` are honoured (RFC 9110, 12.5.1).
pub fn negotiate(headers: &HeaderMap) -> Option<Format> {
    let mut values = headers.get_all(header::ACCEPT).iter().peekable();
    if values.peek().is_none() {
        return Some(Format::Json);
    }
    let (mut json, mut raw) = (false, false);
    for entry in values.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(',')) {
        let mut parts = entry.split(';').map(str::trim);
        let media = parts.next().unwrap_or_default().to_ascii_lowercase();
        if parts.any(is_zero_weight) {
            continue;
        }
        let any = media == "*/*" || media == "application/*";
        json |= any || media == "application/json";
        raw |= any || media == "application/octet-stream";
    }
    match (json, raw) {
        (true, true) => Some(Format::Either),
        (true, false) => Some(Format::Json),
        (false, true) => Some(Format::Raw),
        (false, false) => None,
    }
}

/// Whether the parameter is `q=0`: not acceptable.
fn is_zero_weight(parameter: &str) -> bool {
    let weight = parameter.split_once('=').filter(|(name, _)| name.trim().eq_ignore_ascii_case("q"));
    weight.is_some_and(|(_, value)| value.trim().parse::<f32>().is_ok_and(|weight| weight <= 0.0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    #[test]
    fn format_follows_the_accept_header() {
        for (accept, expected) in [
            ("application/json", Some(Format::Json)),
            ("application/octet-stream", Some(Format::Raw)),
            ("application/json, application/octet-stream", Some(Format::Either)),
            ("Application/Octet-Stream;q=0.5,application/JSON;charset=utf-8", Some(Format::Either)),
            ("*/*", Some(Format::Either)),
            ("text/html, */*;q=0.1", Some(Format::Either)),
            ("application/json, application/octet-stream;q=0", Some(Format::Json)),
            ("text/html", None),
            ("", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("accept", HeaderValue::from_static(accept));
            assert_eq!(negotiate(&headers), expected, "{accept}");
        }
        assert_eq!(negotiate(&HeaderMap::new()), Some(Format::Json));
        let mut two = HeaderMap::new();
        two.append("accept", HeaderValue::from_static("application/json"));
        two.append("accept", HeaderValue::from_static("application/octet-stream"));
        assert_eq!(negotiate(&two), Some(Format::Either));
    }
}
