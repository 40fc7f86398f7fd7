//! Points in time as people type them: `2030-01-31`, `2030-01-31 8:05`, `yesterday` or `2d ago`. They are in UTC unless they have an offset.

use super::size::{TimeUnit, UnitError, parse_duration, parse_duration_in};
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The day, minute, second or millisecond that a text names, in milliseconds since the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    pub first_ms: u64,
    pub last_ms: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum MomentError {
    #[error("{0:?} is not a date or time: write 2030-01-31, \"2030-01-31 14:05\", yesterday or \"2d ago\"")]
    Invalid(String),
    #[error(transparent)]
    Ambiguous(#[from] UnitError),
}

impl Moment {
    pub fn parse(text: &str, now_ms: u64) -> Result<Self, MomentError> {
        let lowercase = text.trim().to_ascii_lowercase();
        let age = text.trim()[..lowercase.trim_end_matches("ago").len()].replace(' ', "");
        let (first_ms, length_ms) = match lowercase.as_str() {
            "now" | "today" => (now_ms, 1),
            "yesterday" => ((now_ms / DAY_MS * DAY_MS).saturating_sub(DAY_MS), DAY_MS),
            _ if age.ends_with(char::is_alphabetic) && parse_duration(&age).is_ok() => {
                (now_ms.saturating_sub(parse_duration_in(&age, TimeUnit::Seconds)?.as_millis() as u64), 1)
            }
            date => parse_date(date).ok_or_else(|| MomentError::Invalid(text.to_owned()))?,
        };
        Ok(Self { first_ms, last_ms: first_ms + length_ms - 1 })
    }
}

/// Returns the start and the length of the period.
fn parse_date(text: &str) -> Option<(u64, u64)> {
    let text = text.trim_end_matches("utc").trim_end();
    let (date, time) = text.split_once(['t', ' ']).unwrap_or((text, ""));
    let mut time = time.replace(' ', "");
    if time.find(':') == Some(1) {
        time.insert(0, '0');
    }
    let text = format!("{date} {time}");
    let pieces = Pieces::parse(text.trim_end()).ok()?;
    // A named zone is not looked up, so it needs an offset.
    let offset =
        pieces.to_numeric_offset().or(pieces.time_zone_annotation().is_none().then_some(Offset::UTC))?;
    let start = offset.to_timestamp(pieces.date().to_datetime(pieces.time().unwrap_or_default())).ok()?;
    let length_ms = match time.split(['+', '-']).next()?.bytes().filter(u8::is_ascii_digit).count() {
        0 => DAY_MS,
        1..=4 => 60_000,
        5..=6 => 1000,
        _ => 1,
    };
    Some((start.as_millisecond().try_into().ok()?, length_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::date::{read_iso, write_iso};

    #[test]
    fn a_moment_lasts_to_the_end_of_its_day_minute_or_second() {
        let parse = |text| {
            Moment::parse(text, read_iso("2030-02-01T10:00:00Z").unwrap())
                .ok()
                .map(|moment| write_iso(moment.last_ms))
        };
        for (text, expected) in [
            ("2030-01-31", "23:59:59.999"),
            ("Yesterday", "23:59:59.999"),
            ("2030-01-31 14:05", "14:05:59.999"),
            ("2030-01-31 14:05:07 UTC", "14:05:07.999"),
            ("2030-01-31T14:05:07.123Z", "14:05:07.123"),
            ("2030-01-31 14:05 +02:00", "12:05:59.999"),
            ("1 day ago", "10:00:00.000"),
            ("2030-01-31 8:05", "08:05:59.999"),
            ("1 Day Ago", "10:00:00.000"),
            ("12h", "22:00:00.000"),
        ] {
            assert_eq!(parse(text), Some(format!("2030-01-31T{expected}Z")), "{text}");
        }
        for text in ["", "3", "soon", "1M ago", "2030-02-31", "2030-01-31T14:05[Europe/Paris]"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
