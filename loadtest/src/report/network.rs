//! What a report says about the emulated network.

use super::chart::short;
use super::table::Table;
use serde::{Deserialize, Serialize};

/// Round trips, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RoundTrip {
    pub count: usize,
    pub lost: usize,
    pub min_ms: f64,
    pub mean_ms: f64,
    pub median_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
}

/// The measured and the configured round-trip time from the client to one host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Path {
    pub to: String,
    pub zone: String,
    /// The configured round-trip time, without jitter.
    pub expected_ms: f64,
    pub measured: RoundTrip,
}

impl Path {
    /// The error of the median round trip.
    pub fn error_ms(&self) -> f64 {
        (self.measured.median_ms - self.expected_ms).abs()
    }
}

/// The emulator's timing error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Lateness {
    pub packets: u64,
    pub p50_us: u64,
    pub p99_us: u64,
    pub p999_us: u64,
    pub max_us: u64,
    /// Packets that could not be written to their device.
    pub refused: u64,
}

/// The delivered and dropped traffic in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counter {
    /// Delivered.
    pub bytes: u64,
    pub packets: u64,
    /// Lost at random.
    pub lost: u64,
    /// Dropped because an uplink or downlink queue was full.
    pub overflowed: u64,
    /// Dropped because the path was cut.
    pub cut: u64,
}

impl Counter {
    /// What was added since `earlier`.
    pub fn since(&self, earlier: &Self) -> Self {
        Self {
            bytes: self.bytes.saturating_sub(earlier.bytes),
            packets: self.packets.saturating_sub(earlier.packets),
            lost: self.lost.saturating_sub(earlier.lost),
            overflowed: self.overflowed.saturating_sub(earlier.overflowed),
            cut: self.cut.saturating_sub(earlier.cut),
        }
    }
}

/// The cross-site traffic of one operation on one store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct OperationTraffic {
    pub store: String,
    pub operation: String,
    /// Bytes between sites per call, including packet headers and acknowledgements.
    pub bytes: f64,
    /// The payload bytes that must cross sites.
    pub needed: u64,
}

impl OperationTraffic {
    /// Bytes sent per necessary byte. `None` if none are necessary.
    pub fn ratio(&self) -> Option<f64> {
        (self.needed > 0).then(|| self.bytes / self.needed as f64)
    }
}

/// Bytes that passed from one host to another during the workload.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Link {
    pub from: String,
    pub to: String,
    #[serde(flatten)]
    pub counter: Counter,
}

/// Bytes that passed from one site to another, with packet headers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Line {
    pub from: String,
    pub to: String,
    pub bytes: u64,
}

/// The traffic of a cluster without requests.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Idle {
    pub seconds: f64,
    /// Of all lines together.
    pub bytes_per_second: f64,
    pub lines: Vec<Line>,
}

/// A table of the lines between sites, which carried their bytes in `seconds`.
pub(crate) fn lines_table(lines: &[Line], seconds: f64) -> Table {
    let mut table = Table::new(["from", "to", "kB", "kB/s"].map(str::to_owned));
    for Line { from, to, bytes } in lines {
        let kb = *bytes as f64 / 1e3;
        table.row(vec![from.clone(), to.clone(), short(kb), short(kb / seconds.max(1e-3))]);
    }
    table
}

/// A table of round trips.
pub(crate) fn paths_table(paths: &[Path]) -> Table {
    let headers = ["to", "zone", "expected", "min", "mean", "median", "p99", "max", "lost"];
    let mut table = Table::new(headers.map(str::to_owned));
    for path in paths {
        let ms = |value: f64| format!("{value:.2}ms");
        let rtt = path.measured;
        let mut row = vec![path.to.clone(), path.zone.clone()];
        row.extend(
            [path.expected_ms, rtt.min_ms, rtt.mean_ms, rtt.median_ms, rtt.p99_ms, rtt.max_ms].map(ms),
        );
        row.push(rtt.lost.to_string());
        table.row(row);
    }
    table
}
