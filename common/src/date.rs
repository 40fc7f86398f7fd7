//! Timestamps in the format of S3's XML: ISO 8601 with milliseconds, in UTC.

use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::tz::TimeZone;

/// Formats as `2030-01-01T00:00:00.000Z`. Out-of-range times are clamped to the end of the year 9999.
pub fn write_iso(millis: u64) -> String {
    let timestamp = i64::try_from(millis).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let timestamp = timestamp.unwrap_or(Timestamp::MAX).to_zoned_datetime(TimeZone::UTC);
    strtime::format("%Y-%m-%dT%H:%M:%S.%3fZ", &timestamp).unwrap_or_default()
}

/// Parses into milliseconds since the epoch. A date without a time means midnight.
pub fn read_iso(text: &str) -> Option<u64> {
    let timestamp = match text.split_once('T') {
        Some(_) => text.parse::<Timestamp>().ok()?,
        None => format!("{text}T00:00:00Z").parse().ok()?,
    };
    u64::try_from(timestamp.as_millisecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_round_trip() {
        for (text, millis) in
            [("1970-01-01T00:00:00.000Z", 0), ("2030-01-01T12:00:00.007Z", 1_893_499_200_007)]
        {
            assert_eq!((write_iso(millis).as_str(), read_iso(text)), (text, Some(millis)));
        }
        assert_eq!(read_iso("2030-01-01"), read_iso("2030-01-01T01:00:00+01:00"));
        assert_eq!((read_iso("soon"), read_iso("1969-01-01"), read_iso("")), (None, None, None));
        assert!(write_iso(u64::MAX).starts_with("9999-12-30T"));
    }
}
