//! S3's three date formats: IMF-fixdate in `Last-Modified`, ISO 8601 with milliseconds in XML, and the basic format in signatures. Pure
//! functions.

pub use hayloft_common::date::write_iso as iso;
pub use hayloft_proto::http::sigv4::amz_date as amz;
use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::tz::TimeZone;
use std::time::Duration;

/// `Sun, 06 Nov 1994 08:49:37 GMT`; fractions are truncated. Times after the year 9999 are clamped.
pub fn http(millis: u64) -> String {
    jiff::fmt::rfc2822::DateTimePrinter::new()
        .timestamp_to_rfc9110_string(&timestamp(millis))
        .unwrap_or_default()
}

fn timestamp(millis: u64) -> Timestamp {
    i64::try_from(millis).ok().and_then(|m| Timestamp::from_millisecond(m).ok()).unwrap_or(Timestamp::MAX)
}

/// Parses `19941106T084937Z` to seconds since the epoch.
pub fn parse_amz(text: &str) -> Option<u64> {
    let bytes = text.as_bytes();
    if bytes.len() != 16 || bytes[8] != b'T' || bytes[15] != b'Z' {
        return None;
    }
    let digits = |range: std::ops::Range<usize>| -> Option<i16> {
        let piece = bytes.get(range)?;
        piece
            .iter()
            .all(u8::is_ascii_digit)
            .then(|| piece.iter().fold(0i16, |n, b| n.wrapping_mul(10).wrapping_add(i16::from(b - b'0'))))
    };
    let two_digits = |range| digits(range).and_then(|n| i8::try_from(n).ok());
    let (year, month, day) = (digits(0..4)?, two_digits(4..6)?, two_digits(6..8)?);
    let (hour, minute, second) = (two_digits(9..11)?, two_digits(11..13)?, two_digits(13..15)?);
    seconds(jiff::civil::DateTime::new(year, month, day, hour, minute, second, 0).ok()?)
}

/// Parses the three HTTP date formats (RFC 9110 §5.6.7) or ISO 8601 to seconds since the epoch.
pub fn parse_http(text: &str) -> Option<u64> {
    let text = text.trim();
    if let Ok(timestamp) = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(text) {
        return u64::try_from(timestamp.as_second()).ok();
    }
    for pattern in ["%A, %d-%b-%y %H:%M:%S GMT", "%a %b %e %H:%M:%S %Y"] {
        if let Ok(date) = strtime::parse(pattern, text).and_then(|t| t.to_datetime()) {
            return seconds(date);
        }
    }
    text.parse::<Timestamp>().ok().and_then(|m| u64::try_from(m.as_second()).ok())
}

fn seconds(date: jiff::civil::DateTime) -> Option<u64> {
    let timestamp = date.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp();
    u64::try_from(timestamp.as_second()).ok()
}

/// The wait that a `Retry-After` header asks for: seconds, which some services give with a fraction, or a date.
pub fn parse_retry_after(value: &str, now_secs: u64) -> Option<Duration> {
    match value.trim().parse::<f64>() {
        Ok(secs) => (secs >= 0.0).then(|| Duration::try_from_secs_f64(secs).unwrap_or(Duration::MAX)),
        Err(_) => Some(Duration::from_secs(parse_http(value)?.saturating_sub(now_secs))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn dates_match_the_documented_formats() {
        let millis = 784_111_777_123;
        assert_eq!(http(millis), "Sun, 06 Nov 1994 08:49:37 GMT");
        assert_eq!(iso(millis), "1994-11-06T08:49:37.123Z");
        assert_eq!(amz(784_111_777), "19941106T084937Z");
        assert_eq!(http(0), "Thu, 01 Jan 1970 00:00:00 GMT");
        assert!(http(u64::MAX).contains("9999"));
    }

    #[test]
    fn every_http_date_format_is_parsed() {
        for text in [
            "Sun, 06 Nov 1994 08:49:37 GMT",
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun Nov  6 08:49:37 1994",
            "1994-11-06T08:49:37Z",
        ] {
            assert_eq!(parse_http(text), Some(784_111_777), "{text}");
        }
        for text in ["", "yesterday", "06 Nov", "19941106"] {
            assert_eq!(parse_http(text), None, "{text}");
        }
    }

    #[test]
    fn broken_signature_dates_are_refused() {
        for text in
            ["", "19941106", "19941306T084937Z", "19941106T084937", "1994110aT084937Z", "19941106T254937Z"]
        {
            assert_eq!(parse_amz(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn parsing_undoes_formatting(secs in 0u64..4_000_000_000) {
            prop_assert_eq!(parse_amz(&amz(secs)), Some(secs));
            prop_assert_eq!(parse_http(&http(secs * 1000)), Some(secs));
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in any::<String>()) {
            let _ = (parse_amz(&text), parse_http(&text));
        }
    }
}
