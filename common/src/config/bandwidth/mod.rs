//! The file `bandwidth.toml`: a machine's limits for traffic to other zones, by time of day.
//!
//! `hayloft bandwidth` writes it, and both daemons reload it while they run. A missing file means no limits.

mod rate;
mod time_range;

pub use rate::{Limit, MIN_RATE, RateError, human_rate};
pub use time_range::{TimeOfDay, TimeRange, TimeRangeError};

use super::file::{parse_toml, read_optional};
use super::problem::{ConfigError, Problem};
use serde::Deserialize;
use std::fmt;
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "bandwidth.toml";

/// The path of a daemon's bandwidth file: `bandwidth_file`, or by default `bandwidth.toml` next to its configuration file.
pub fn path(configured: Option<&Path>, config_file: &Path) -> PathBuf {
    configured.map_or_else(|| config_file.with_file_name(FILE_NAME), Path::to_owned)
}

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Schedule {
    /// Applies whenever no period sets an upload limit.
    pub upload: Limit,
    pub download: Limit,
    /// Overlapping periods never limit the same direction.
    #[serde(rename = "schedule")]
    periods: Vec<Period>,
}

/// Limits for a daily time range. An omitted direction is not affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Period {
    pub between: TimeRange,
    pub upload: Option<Limit>,
    pub download: Option<Limit>,
}

/// Two periods would limit one direction at the same time.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the periods {existing} and {added} overlap, and both set the {direction} limit")]
pub struct Overlap {
    pub existing: TimeRange,
    added: TimeRange,
    direction: &'static str,
}

impl Period {
    fn check_against(&self, others: &[Self]) -> Result<(), Overlap> {
        for other in others.iter().filter(|other| other.between.overlaps(self.between)) {
            let direction = if self.upload.and(other.upload).is_some() {
                "upload"
            } else if self.download.and(other.download).is_some() {
                "download"
            } else {
                continue;
            };
            return Err(Overlap { existing: other.between, added: self.between, direction });
        }
        Ok(())
    }
}

impl Schedule {
    /// Reads the file. Blocks its thread.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        read_optional(path, Self::parse)
    }

    fn parse(text: &str) -> Result<Self, Problem> {
        let schedule: Self = parse_toml(text)?;
        for (i, period) in schedule.periods.iter().enumerate() {
            let invalid = |text| Problem { line: None, text };
            if period.upload.or(period.download).is_none() {
                return Err(invalid(format!(
                    "the period {} sets no limit: add `upload` or `download`",
                    period.between
                )));
            }
            period
                .check_against(&schedule.periods[..i])
                .map_err(|overlap| invalid(format!("{overlap}: shorten or remove one")))?;
        }
        Ok(schedule)
    }

    pub fn periods(&self) -> &[Period] {
        &self.periods
    }

    /// Adds a period, or updates the one with the same times. After an error nothing has changed.
    pub fn set_period(&mut self, period: Period) -> Result<(), Overlap> {
        let (same, mut others): (Vec<Period>, Vec<Period>) =
            self.periods.iter().partition(|other| other.between == period.between);
        let merged = same.iter().fold(period, |new, old| Period {
            upload: new.upload.or(old.upload),
            download: new.download.or(old.download),
            ..new
        });
        merged.check_against(&others)?;
        others.push(merged);
        others.sort_by_key(|period| period.between);
        self.periods = others;
        Ok(())
    }

    /// Returns whether there was a period with exactly these times.
    pub fn remove_period(&mut self, between: TimeRange) -> bool {
        let before = self.periods.len();
        self.periods.retain(|period| period.between != between);
        self.periods.len() < before
    }

    /// The upload and download limits at a time of day.
    pub fn at(&self, time: TimeOfDay) -> (Limit, Limit) {
        let current = || self.periods.iter().filter(|period| period.between.contains(time));
        (
            current().find_map(|period| period.upload).unwrap_or(self.upload),
            current().find_map(|period| period.download).unwrap_or(self.download),
        )
    }
}

/// The text of the file, which parses back to the same schedule.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# Limits for this machine's traffic to other zones. Changes take effect without a restart."
        )?;
        writeln!(
            f,
            "# You may edit this file. `hayloft bandwidth` rewrites it, and does not keep comments."
        )?;
        writeln!(f, "upload = \"{}\"\ndownload = \"{}\"", self.upload, self.download)?;
        for period in &self.periods {
            writeln!(f, "\n[[schedule]]\nbetween = \"{}\"", period.between)?;
            for (key, limit) in [("upload", period.upload), ("download", period.download)] {
                if let Some(limit) = limit {
                    writeln!(f, "{key} = \"{limit}\"")?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
