//! Parses and formats sizes ("10G", "1MiB") and durations ("30s", "5m").
//!
//! Sizes: `K M G T P` and `KB MB …` are powers of 1000, `KiB MiB …` (or `Ki Mi …`) powers of 1024; a bare
//! number is bytes. Durations: `ms s m h d w` or their names, also combined ("1h30m"); a bare number is seconds. Both take a decimal fraction
//! ("1.5G"). Every parsed value round-trips through formatting.

use serde::{Deserializer, de};
use std::fmt;
use std::time::Duration;

/// An error from parsing a size or a duration.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("`{text}` is not {what}")]
pub struct UnitError {
    text: String,
    what: &'static str,
}

const EXPECTED_SIZE: &str = "a size: use a number of bytes, or a number and one of K M G T P (powers of 1000) or \
                    KiB MiB GiB TiB PiB (powers of 1024), such as \"10GiB\"";
const EXPECTED_DURATION: &str = "a duration: use a number and one of ms s m h d w, such as \"30s\"";
const UNAMBIGUOUS_DURATION: &str =
    "a valid duration: `M` is ambiguous. Write `m` for minutes, or days for months, such as \"30d\"";

/// Size units with their factors in bytes. Names are compared in lower case.
const SIZE_UNITS: [(&str, u64); 23] = [
    ("", 1),
    ("b", 1),
    ("k", 1000),
    ("m", 1_000_000),
    ("g", 1_000_000_000),
    ("t", 1_000_000_000_000),
    ("p", 1_000_000_000_000_000),
    ("kb", 1000),
    ("mb", 1_000_000),
    ("gb", 1_000_000_000),
    ("tb", 1_000_000_000_000),
    ("pb", 1_000_000_000_000_000),
    ("ki", 1 << 10),
    ("mi", 1 << 20),
    ("gi", 1 << 30),
    ("ti", 1 << 40),
    ("pi", 1 << 50),
    ("kib", 1 << 10),
    ("mib", 1 << 20),
    ("gib", 1 << 30),
    ("tib", 1 << 40),
    ("pib", 1 << 50),
    ("byte", 1),
];

/// Units in milliseconds.
const DURATION_UNITS: [(&str, u64); 18] = [
    ("ms", 1),
    ("s", 1000),
    ("sec", 1000),
    ("second", 1000),
    ("seconds", 1000),
    ("m", 60_000),
    ("min", 60_000),
    ("minute", 60_000),
    ("minutes", 60_000),
    ("h", 3_600_000),
    ("hour", 3_600_000),
    ("hours", 3_600_000),
    ("d", 86_400_000),
    ("day", 86_400_000),
    ("days", 86_400_000),
    ("w", 604_800_000),
    ("week", 604_800_000),
    ("weeks", 604_800_000),
];

/// The unit of a number that is written without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    Seconds,
    Hours,
    Days,
}

impl TimeUnit {
    fn millis(self) -> u64 {
        match self {
            Self::Seconds => 1000,
            Self::Hours => 3_600_000,
            Self::Days => 86_400_000,
        }
    }
}

/// Parses a number with an optional fraction and unit into an exact count of the smallest unit. Returns `None` if it is malformed, overflows, or is
/// not a whole number of that unit.
fn parse_units(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let text = text.trim();
    let text = text.strip_prefix('+').unwrap_or(text);
    let split = text.find(|c: char| !c.is_ascii_digit() && c != '.' && c != '_').unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let unit = unit.trim().to_ascii_lowercase();
    let factor = units.iter().find(|(name, _)| *name == unit)?.1;
    let number = number.replace('_', "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    if whole.is_empty() || (number.contains('.') && fraction.is_empty()) || fraction.len() > 9 {
        return None;
    }
    let whole = whole.parse::<u64>().ok()?.checked_mul(factor)?;
    if fraction.is_empty() {
        return Some(whole);
    }
    let scale = 10_u128.pow(fraction.len() as u32);
    let part = u128::from(fraction.parse::<u64>().ok()?) * u128::from(factor);
    if part % scale != 0 {
        return None;
    }
    whole.checked_add(u64::try_from(part / scale).ok()?)
}

/// Parses a size into bytes.
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    parse_units(text, &SIZE_UNITS).ok_or_else(|| UnitError { text: text.into(), what: EXPECTED_SIZE })
}

/// Parses a duration, to the millisecond. `M` is minutes, which existing configurations and scripts rely on.
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    duration_in(text, TimeUnit::Seconds)
}

/// As [`parse_duration`], but `default_unit` is the unit of a number written without one. Refuses `M`, which many people write for months.
pub fn parse_duration_in(text: &str, default_unit: TimeUnit) -> Result<Duration, UnitError> {
    if text.split(|c: char| !c.is_ascii_alphabetic()).any(|unit| unit == "M") {
        return Err(UnitError { text: text.into(), what: UNAMBIGUOUS_DURATION });
    }
    duration_in(text, default_unit)
}

fn duration_in(text: &str, default_unit: TimeUnit) -> Result<Duration, UnitError> {
    parse_units(text, &[("", default_unit.millis())])
        .or_else(|| sum_of_terms(text.trim()))
        .map(Duration::from_millis)
        .ok_or_else(|| UnitError { text: text.into(), what: EXPECTED_DURATION })
}

/// Parses one or more terms with units, such as `1h30m`, and returns their sum in milliseconds.
fn sum_of_terms(mut text: &str) -> Option<u64> {
    let mut sum = 0_u64;
    loop {
        let unit = text.find(|c: char| c.is_ascii_alphabetic())?;
        let end = text[unit..].find(|c: char| c.is_ascii_digit()).map_or(text.len(), |at| unit + at);
        sum = sum.checked_add(parse_units(&text[..end], &DURATION_UNITS)?)?;
        text = &text[end..];
        if text.is_empty() {
            return Some(sum);
        }
    }
}

/// A duration as a count of `unit`, for settings that cannot hold fractions of it.
pub fn parse_whole(text: &str, unit: TimeUnit) -> Result<u64, UnitError> {
    let millis = u64::try_from(parse_duration_in(text, unit)?.as_millis()).unwrap_or(u64::MAX);
    let what = match unit {
        TimeUnit::Seconds => "a whole number of seconds",
        TimeUnit::Hours => "a whole number of hours",
        TimeUnit::Days => "a whole number of days",
    };
    let count = millis.is_multiple_of(unit.millis()).then(|| millis / unit.millis());
    count.ok_or_else(|| UnitError { text: text.into(), what })
}

fn format_units(value: u64, units: &[(&str, u64)]) -> String {
    let (name, factor) = units
        .iter()
        .rev()
        .find(|(_, factor)| value >= *factor && value.is_multiple_of(*factor))
        .unwrap_or(&units[0]);
    format!("{}{name}", value / factor)
}

/// `bytes` in the largest binary unit that is exact: parses back to the same value.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [(&str, u64); 6] =
        [("", 1), ("KiB", 1 << 10), ("MiB", 1 << 20), ("GiB", 1 << 30), ("TiB", 1 << 40), ("PiB", 1 << 50)];
    format_units(bytes, &UNITS)
}

/// `duration` in the largest unit that is exact to the millisecond: parses back to the same value.
pub fn format_duration(duration: Duration) -> String {
    const UNITS: [(&str, u64); 5] =
        [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];
    format_units(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX), &UNITS)
}

/// A human-readable size, rounded to one decimal place, in SI units ("10.7 GB").
pub fn human_size(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= 999.95 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    if unit == 0 { format!("{bytes} B") } else { format!("{value:.1} {}", UNITS[unit]) }
}

/// A human-readable duration, rounded down to one unit ("3 h").
pub fn human_duration(duration: Duration) -> String {
    const DAY: u64 = 86_400;
    match duration.as_secs() {
        secs if secs < 120 => format!("{secs} s"),
        secs if secs < 7200 => format!("{} min", secs / 60),
        secs if secs < 2 * DAY => format!("{} h", secs / 3600),
        secs if secs < 2 * 365 * DAY => format!("{} days", secs / DAY),
        secs => format!("{} years", secs / (365 * DAY)),
    }
}

/// A serde visitor that accepts a string with a unit, or a bare number.
struct UnitVisitor(fn(&str) -> Result<u64, UnitError>, &'static str);

impl de::Visitor<'_> for UnitVisitor {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.1)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<u64, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<u64, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<u64, E> {
        (self.0)(text).map_err(E::custom)
    }
}

fn millis(text: &str) -> Result<u64, UnitError> {
    Ok(u64::try_from(parse_duration(text)?.as_millis()).unwrap_or(u64::MAX))
}

/// For serde: a size in bytes.
pub fn de_size<'de, D: Deserializer<'de>>(d: D) -> Result<u64, D::Error> {
    d.deserialize_any(UnitVisitor(parse_size, EXPECTED_SIZE))
}

/// For serde: a size in bytes that must fit in memory.
pub fn de_usize<'de, D: Deserializer<'de>>(d: D) -> Result<usize, D::Error> {
    usize::try_from(de_size(d)?)
        .map_err(|_| de::Error::custom("this size exceeds the address space of this machine"))
}

/// For serde: a duration.
pub fn de_duration<'de, D: Deserializer<'de>>(d: D) -> Result<Duration, D::Error> {
    d.deserialize_any(UnitVisitor(millis, EXPECTED_DURATION)).map(Duration::from_millis)
}

/// For serde: an optional size in bytes. TOML has no null, so a key that is present has a value.
pub fn de_option_size<'de, D: Deserializer<'de>>(d: D) -> Result<Option<u64>, D::Error> {
    de_size(d).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn size_and_duration_units_are_parsed() {
        for (text, bytes) in [
            ("0", 0),
            ("512", 512),
            ("10G", 10_000_000_000),
            ("10 GB", 10_000_000_000),
            ("1MiB", 1 << 20),
            ("64Ki", 64 << 10),
            ("1.5k", 1500),
            ("1_000", 1000),
            ("2TiB", 2 << 40),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for (text, ms) in [("250ms", 250), ("30s", 30_000), ("5m", 300_000), ("1.5h", 5_400_000), ("7", 7000)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn default_unit_applies_only_to_bare_numbers() {
        for (unit, secs) in [(TimeUnit::Seconds, 1), (TimeUnit::Hours, 3600), (TimeUnit::Days, 86_400)] {
            for (text, expected) in [("2", 2 * secs), ("+2", 2 * secs), ("4w", 2_419_200), ("1h 30min", 5400)]
            {
                assert_eq!(parse_duration_in(text, unit), Ok(Duration::from_secs(expected)), "{text}");
            }
        }
        assert_eq!(parse_whole("48h", TimeUnit::Days), Ok(2));
        let error = parse_whole("36h", TimeUnit::Days).unwrap_err();
        assert_eq!(error.to_string(), "`36h` is not a whole number of days");
        assert!(parse_duration("1h30").is_err());
    }

    #[test]
    fn capital_m_means_minutes_only_in_parse_duration() {
        for text in ["1M", "1 M", "1M2d", "1d 2M"] {
            assert!(parse_duration_in(text, TimeUnit::Days).unwrap_err().to_string().contains("ambiguous"));
        }
        assert_eq!(parse_duration_in("1Min", TimeUnit::Days), Ok(Duration::from_mins(1)));
        assert_eq!(parse_duration("1M"), Ok(Duration::from_mins(1)));
    }

    #[test]
    fn human_durations_have_one_unit() {
        let texts =
            [119, 150, 7200, 172_800, 946_080_000].map(|secs| human_duration(Duration::from_secs(secs)));
        assert_eq!(texts, ["119 s", "2 min", "2 h", "2 days", "30 years"]);
    }

    #[test]
    fn invalid_input_is_rejected_and_quoted_in_the_error() {
        for text in ["", "G", "-1", "1.", ".5k", "1.5", "10 X", "1e9", "99999P", "1.2.3k", "1.0000000001G"] {
            let error = parse_size(text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("`{text}` is not a size")), "{error}");
        }
        for text in ["", "s", "-1s", "1 year", "0.1ms"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn human_sizes_are_short() {
        assert_eq!(human_size(999), "999 B");
        assert_eq!(human_size(10 << 30), "10.7 GB");
        assert_eq!(human_size(999_950), "1.0 MB");
        assert_eq!(human_size(u64::MAX), "18.4 EB");
    }

    proptest! {
        #[test]
        fn formatted_values_round_trip(bytes: u64, ms in 0..u64::MAX / 1000) {
            prop_assert_eq!(parse_size(&format_size(bytes)), Ok(bytes));
            let duration = Duration::from_millis(ms);
            prop_assert_eq!(parse_duration(&format_duration(duration)), Ok(duration));
        }

        #[test]
        fn parsing_never_panics(text in "\\PC*") {
            let _ = (parse_size(&text), parse_duration(&text));
        }
    }
}
