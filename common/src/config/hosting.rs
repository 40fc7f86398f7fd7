//! The file `hosting.toml`: how much space a machine's host (the person who runs it) offers to the cluster, and whether the host wants to leave.
//!
//! `hayloft capacity` and `hayloft leave` write it, and the storage daemon reloads it while it runs. A missing file means no limit.

use super::file::{parse_toml, read_optional};
use super::problem::ConfigError;
use super::size::{de_option_size, format_size, human_size, parse_size};
use serde::Deserialize;
use std::fmt;
use std::path::{Path, PathBuf};

/// The path of the file: `hosting_file`, or by default `hosting.toml` next to the storage node's configuration file.
pub fn path(configured: Option<&Path>, config_file: &Path) -> PathBuf {
    configured.map_or_else(|| config_file.with_file_name("hosting.toml"), Path::to_owned)
}

/// The content of the file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HostSettings {
    /// The most bytes that all of the machine's nodes may use together.
    #[serde(deserialize_with = "de_option_size")]
    pub capacity: Option<u64>,
    pub leaving: bool,
}

impl HostSettings {
    /// Reads the file. Blocks its thread.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        read_optional(path, parse_toml)
    }
}

/// The text of the file, which parses back to the same settings.
impl fmt::Display for HostSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "# Written by `hayloft capacity` and `hayloft leave`. Changes take effect without a restart."
        )?;
        if let Some(bytes) = self.capacity {
            let rounded = human_size(bytes);
            let exact = if parse_size(&rounded) == Ok(bytes) { rounded } else { format_size(bytes) };
            writeln!(f, "capacity = \"{exact}\"")?;
        }
        writeln!(f, "leaving = {}", self.leaving)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_settings_parse_back_exactly() {
        for capacity in [None, Some(500_000_000_000), Some(2 << 40), Some(12_345_679)] {
            let settings = HostSettings { capacity, leaving: capacity.is_none() };
            assert_eq!(parse_toml::<HostSettings>(&settings.to_string()).unwrap(), settings);
        }
    }
}
