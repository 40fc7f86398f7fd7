//! Times of day, and ranges of them that may cross midnight.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Deserializer, de};
use std::fmt;
use std::str::FromStr;

const MINUTES_PER_DAY: u16 = 24 * 60;

/// A wall-clock time, in minutes since midnight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeOfDay(u16);

impl TimeOfDay {
    /// The time of day in the machine's time zone (`TZ`, `/etc/localtime`, or else UTC). May read time zone files.
    pub fn local(wall_ms: u64) -> Self {
        Self::in_zone(wall_ms, &TimeZone::system())
    }

    pub(super) fn in_zone(wall_ms: u64, zone: &TimeZone) -> Self {
        let instant = Timestamp::from_millisecond(wall_ms as i64).unwrap_or(Timestamp::MAX);
        let time = zone.to_datetime(instant);
        Self(time.hour() as u16 * 60 + time.minute() as u16)
    }

    /// Parses `7`, `07:30` or `24:00`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (hours, minutes) = text.trim().split_once(':').unwrap_or((text.trim(), "00"));
        let is_valid = hours.len() <= 2 && minutes.len() == 2;
        let (hours, minutes) = (hours.parse::<u16>().ok()?, minutes.parse::<u16>().ok()?);
        (is_valid && minutes < 60 && hours * 60 + minutes <= MINUTES_PER_DAY)
            .then(|| Self((hours * 60 + minutes) % MINUTES_PER_DAY))
    }
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02}:{:02}", self.0 / 60, self.0 % 60)
    }
}

/// A daily time range. The start is inclusive, the end is exclusive, and they differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeRange {
    start: TimeOfDay,
    end: TimeOfDay,
}

/// An error from parsing a time range.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeRangeError {
    #[error("`{0}` is not a range of times: use the 24-hour clock, such as 08:00-23:00 or 22:30-06:00")]
    Malformed(String),
    #[error(
        "`{0}` starts and ends at the same time of day: for the whole day, set the limit without a range"
    )]
    WholeDay(String),
}

impl TimeRange {
    pub fn contains(self, time: TimeOfDay) -> bool {
        if self.start < self.end {
            self.start <= time && time < self.end
        } else {
            self.start <= time || time < self.end
        }
    }

    /// Whether the range contains this instant, in the machine's time zone.
    pub fn contains_local(self, wall_ms: u64) -> bool {
        self.contains(TimeOfDay::local(wall_ms))
    }

    pub(super) fn overlaps(self, other: Self) -> bool {
        self.contains(other.start) || other.contains(self.start)
    }
}

impl FromStr for TimeRange {
    type Err = TimeRangeError;

    fn from_str(text: &str) -> Result<Self, TimeRangeError> {
        let times = text
            .split_once(['-', '\u{2013}'])
            .and_then(|(start, end)| TimeOfDay::parse(start).zip(TimeOfDay::parse(end)));
        match times {
            None => Err(TimeRangeError::Malformed(text.into())),
            Some((start, end)) if start == end => Err(TimeRangeError::WholeDay(text.into())),
            Some((start, end)) => Ok(Self { start, end }),
        }
    }
}

impl fmt::Display for TimeRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.start, self.end)
    }
}

impl<'de> Deserialize<'de> for TimeRange {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}
