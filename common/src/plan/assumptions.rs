//! The failure rates and speeds that capacity planning (`hayloft plan`) assumes, with their defaults, valid ranges and sources.

use super::error::PlanError;
use super::year::DAY_SECS;
use crate::config::size::{format_duration, human_size};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::time::Duration;

/// The valid uplink speeds, in bits per second.
pub(super) const UPLINKS: RangeInclusive<u64> = 1000..=10_000_000_000_000;
/// The valid disk and resync speeds, in bytes per second.
const SPEEDS: RangeInclusive<u64> = 1000..=1_000_000_000_000;
const MAX_SECS: u64 = 3650 * DAY_SECS;
/// The valid range of fractions. Smaller values would make the computed durations overflow.
const FRACTIONS: RangeInclusive<f64> = 1e-6..=1.0;

const GUESS: &str = "guess";
const DEFAULT_SETTING: &str = "Hayloft's default";
const BACKBLAZE: &str = "rounded up from 1.55 % in Backblaze Drive Stats for Q3 2025";

/// The assumptions of a plan. Every field has a default. Fractions are from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct PlanAssumptions {
    /// The annual failure rate of a disk.
    pub disk_failure_rate: f64,
    /// The annual rate of bad sectors in a disk's stored data.
    pub bad_sector_rate: f64,
    /// The annual rate at which a site is destroyed.
    pub site_loss_rate: f64,
    /// The fraction of the time that a site is offline.
    pub site_downtime: f64,
    /// The time until a failed disk is replaced.
    pub disk_wait_secs: u64,
    /// The time until a destroyed site is replaced.
    pub site_wait_secs: u64,
    pub scrub_interval_secs: u64,
    /// The fraction of the usable space that is used.
    pub fill: f64,
    /// The uplink bandwidth of sites that do not specify one.
    pub uplink_bits_per_sec: u64,
    /// The fraction of each uplink that is free for repair.
    pub repair_share: f64,
    /// The nodes' `resync_bandwidth`. Absent means no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resync_bytes_per_sec: Option<u64>,
    /// How fast a new disk can be filled.
    pub disk_bytes_per_sec: u64,
}

impl Default for PlanAssumptions {
    fn default() -> Self {
        Self {
            disk_failure_rate: 0.02,
            bad_sector_rate: 0.03,
            site_loss_rate: 0.01,
            site_downtime: 0.01,
            disk_wait_secs: 7 * DAY_SECS,
            site_wait_secs: 30 * DAY_SECS,
            scrub_interval_secs: 30 * DAY_SECS,
            fill: 0.8,
            uplink_bits_per_sec: 40_000_000,
            repair_share: 0.5,
            resync_bytes_per_sec: None,
            disk_bytes_per_sec: 100_000_000,
        }
    }
}

/// An assumption as text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StatedAssumption {
    pub name: String,
    pub value: String,
    /// The option of `hayloft plan` that sets it.
    pub option: String,
    /// Where the value comes from; `given` if it is not the default.
    pub source: String,
}

impl PlanAssumptions {
    pub(super) fn validate(&self) -> Result<(), PlanError> {
        const RATE: &str = "0, or 0.0001 % to 100 %";
        const FRACTION: &str = "0.0001 % to 100 %";
        const TIME: &str = "at most 3650 days";
        const SPEED: &str = "1 kB/s to 1 TB/s";
        let is_rate = |rate: f64| rate == 0.0 || FRACTIONS.contains(&rate);
        let checks = [
            (is_rate(self.disk_failure_rate), "disk failure rate", RATE),
            (is_rate(self.bad_sector_rate), "bad sector rate", RATE),
            (is_rate(self.site_loss_rate), "site loss rate", RATE),
            (is_rate(self.site_downtime), "site downtime", RATE),
            (self.disk_wait_secs <= MAX_SECS, "wait for a new disk", TIME),
            (self.site_wait_secs <= MAX_SECS, "wait for a new site", TIME),
            (self.scrub_interval_secs <= MAX_SECS, "scrub interval", TIME),
            (FRACTIONS.contains(&self.fill), "fill level", FRACTION),
            (UPLINKS.contains(&self.uplink_bits_per_sec), "uplink", "1 kbit/s to 10 Tbit/s"),
            (FRACTIONS.contains(&self.repair_share), "share of the uplink for repair", FRACTION),
            (self.resync_bytes_per_sec.is_none_or(|rate| SPEEDS.contains(&rate)), "resync bandwidth", SPEED),
            (SPEEDS.contains(&self.disk_bytes_per_sec), "disk speed", SPEED),
        ];
        match checks.into_iter().find(|(is_valid, ..)| !is_valid) {
            Some((_, what, range)) => Err(PlanError::Assumption { what, range }),
            None => Ok(()),
        }
    }

    pub(super) fn stated(&self) -> Vec<StatedAssumption> {
        let rows = self.rows().into_iter().zip(Self::default().rows());
        rows.map(|((name, value, option, source), (_, default, ..))| StatedAssumption {
            name: name.to_owned(),
            option: option.to_owned(),
            source: if value == default { source } else { "given" }.to_owned(),
            value,
        })
        .collect()
    }

    /// For each assumption: its name, its value, its command-line option, and the source of its default.
    fn rows(&self) -> [(&'static str, String, &'static str, &'static str); 12] {
        let percent = |fraction: f64, of: &str| format!("{} % {of}", (fraction * 1e8).round() / 1e6);
        let time = |secs: u64| format_duration(Duration::from_secs(secs));
        let speed = |bytes: u64| format!("{}/s", human_size(bytes));
        let uplink = format!("{} Mbit/s", self.uplink_bits_per_sec as f64 / 1e6);
        let resync = self.resync_bytes_per_sec.map_or_else(|| "no limit".to_owned(), speed);
        [
            ("A disk fails", percent(self.disk_failure_rate, "a year"), "--disk-failure", BACKBLAZE),
            ("A disk gets a bad sector", percent(self.bad_sector_rate, "a year"), "--bad-sectors", GUESS),
            ("A site is destroyed", percent(self.site_loss_rate, "a year"), "--site-loss", GUESS),
            ("A site is offline", percent(self.site_downtime, "of the time"), "--site-downtime", GUESS),
            ("Wait for a new disk", time(self.disk_wait_secs), "--disk-wait", GUESS),
            ("Wait for a new site", time(self.site_wait_secs), "--site-wait", GUESS),
            ("Scrub interval", time(self.scrub_interval_secs), "--scrub-interval", DEFAULT_SETTING),
            ("Stored data", percent(self.fill, "of the space"), "--fill", GUESS),
            ("Uplink, unless given", uplink, "--uplink", GUESS),
            ("Repair uses", percent(self.repair_share, "of an uplink"), "--repair-share", GUESS),
            ("Resync bandwidth", resync, "--resync-bandwidth", DEFAULT_SETTING),
            ("A new disk fills at", speed(self.disk_bytes_per_sec), "--disk-speed", GUESS),
        ]
    }
}
