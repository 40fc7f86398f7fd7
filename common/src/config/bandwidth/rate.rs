//! Parses and formats rates. The unit must say bits or bytes, because a wrong guess is off by a factor of eight.

use serde::{Deserialize, Deserializer, de};
use std::fmt;
use std::str::FromStr;

/// The lowest allowed limit, in bytes per second. At a lower rate, writes would time out before their blocks arrive.
pub const MIN_RATE: u64 = 32_000;
/// The highest limit: 10 Tbit/s.
const MAX_RATE: u64 = 1_250_000_000_000;

/// Lower-case unit prefixes. The first match wins, so `kilo` must precede `ki` and `k`.
const PREFIXES: [(&str, f64); 11] = [
    ("kilo", 1e3),
    ("mega", 1e6),
    ("giga", 1e9),
    ("ki", 1024.0),
    ("mi", 1_048_576.0),
    ("gi", 1_073_741_824.0),
    ("k", 1e3),
    ("m", 1e6),
    ("g", 1e9),
    ("t", 1e12),
    ("", 1.0),
];

/// A limit in one direction. The default is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limit(Option<u64>);

/// An error from parsing a rate limit.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RateError {
    #[error("`{0}` is not a rate: use a number and a unit, such as 4Mbit, 2.5Mbit/s or 500KB/s, or `off`")]
    Malformed(String),
    #[error(
        "`{text}` could mean bits or bytes: write {amount}bit for bits per second, or {amount}B/s for bytes per second, \
         which is eight times as much"
    )]
    Ambiguous { text: String, amount: String },
    #[error(
        "`{0}` is below the lowest limit, 256 kbit/s, which a machine needs to stay a working member. For no limit, write `off`"
    )]
    TooLow(String),
    #[error("`{0}` is above the highest limit, 10 Tbit/s. For no limit, write `off`")]
    TooHigh(String),
}

impl Limit {
    /// `None` is no limit. Otherwise it is at least [`MIN_RATE`].
    pub fn bytes_per_sec(self) -> Option<u64> {
        self.0
    }
}

impl FromStr for Limit {
    type Err = RateError;

    fn from_str(text: &str) -> Result<Self, RateError> {
        let text = text.trim();
        if ["off", "none", "unlimited"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
            return Ok(Self(None));
        }
        let malformed = || RateError::Malformed(text.into());
        let (digits, unit) =
            text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
        let number: f64 = digits.parse().map_err(|_| malformed())?;
        let unit = unit.trim_start();
        let lower = unit.to_ascii_lowercase();
        let (prefix, factor) =
            PREFIXES.iter().find(|(prefix, _)| lower.starts_with(prefix)).ok_or_else(malformed)?;
        let (prefix, unit) = unit.split_at(prefix.len());
        let bits_per_unit = match (unit, &lower[prefix.len()..]) {
            ("B/s" | "Bps" | "B/sec", _) | (_, "byte/s" | "bytes/s") => 8.0,
            (_, "bit" | "bits" | "bit/s" | "bits/s" | "bit/sec") | ("bps", _) => 1.0,
            // `Mb/s` means megabits. All-lower-case `mb/s` is ambiguous, because it is often used for megabytes.
            ("b/s", _) if prefix.starts_with(char::is_uppercase) => 1.0,
            (_, "" | "/s" | "b" | "b/s" | "bps") if number > 0.0 => {
                let prefix = match prefix {
                    "" | "m" => "M",
                    "g" => "G",
                    other => other,
                };
                return Err(RateError::Ambiguous { text: text.into(), amount: format!("{digits}{prefix}") });
            }
            (_, "") => 1.0,
            _ => return Err(malformed()),
        };
        match (number * factor * bits_per_unit / 8.0).round() as u64 {
            ..MIN_RATE => Err(RateError::TooLow(text.into())),
            rate @ MIN_RATE..=MAX_RATE => Ok(Self(Some(rate))),
            _ => Err(RateError::TooHigh(text.into())),
        }
    }
}

/// Formats without rounding, so the text parses back to the same limit.
impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(rate) = self.0 else { return f.write_str("off") };
        let (value, unit) = in_bits(rate);
        write!(f, "{value} {unit}")
    }
}

impl<'de> Deserialize<'de> for Limit {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Parse a bare TOML number as text too, so that the user gets the same error about the missing unit.
        let value = toml::Value::deserialize(deserializer)?;
        value.as_str().map_or_else(|| value.to_string().parse(), str::parse).map_err(de::Error::custom)
    }
}

fn in_bits(bytes_per_sec: u64) -> (f64, &'static str) {
    match bytes_per_sec as f64 * 8.0 {
        bits if bits >= 1e9 => (bits / 1e9, "Gbit/s"),
        bits if bits >= 1e6 => (bits / 1e6, "Mbit/s"),
        bits => (bits / 1e3, "kbit/s"),
    }
}

/// A rounded, human-readable rate in bits per second, as internet providers quote it ("3.9 Mbit/s").
pub fn human_rate(bytes_per_sec: u64) -> String {
    let (value, unit) = in_bits(bytes_per_sec);
    let scale = if value < 10.0 { 100.0 } else { 10.0 };
    format!("{} {unit}", (value * scale).round() / scale)
}
