//! The result of a run on the emulated network: its JSON format, and tables for the terminal.

use super::accuracy::Path;
use super::emulator::Lateness;
use super::model::Counter;
use crate::load::OperationTraffic;
use crate::report::load::ms;
use crate::report::{Machine, Operation, Run, Table};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The format version that this program writes.
pub(super) const FORMAT: u32 = 1;

/// A whole run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct WanReport {
    pub format: u32,
    /// When it began, RFC 3339.
    pub date: String,
    pub machine: Machine,
    /// The machine's one-minute load average at the start and the end, which shows interference from other processes.
    pub load_average: [f64; 2],
    pub topology: String,
    pub about: String,
    pub workload: String,
    pub seed: u64,
    /// How the network was emulated: `packets`, or `TCP proxy`.
    pub network: String,
    /// One round trip to the second-nearest zone, measured; 0 if there is one zone only.
    pub round_trip_ms: f64,
    /// TCP's congestion control and other settings of the hosts' network.
    #[serde(default)]
    pub tcp: String,
    pub paths: Vec<Path>,
    pub lateness: Lateness,
    #[serde(default)]
    pub operations: Vec<Operation>,
    /// The cross-site traffic of each operation.
    #[serde(default)]
    pub weights: Vec<OperationTraffic>,
    #[serde(default)]
    pub runs: Vec<Run>,
    #[serde(default)]
    pub links: Vec<Link>,
    #[serde(default)]
    pub processes: Vec<ProcessUse>,
    #[serde(default)]
    pub transfers: Vec<Transfer>,
}

/// An upload, restore or refill of the workload `transfers`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Transfer {
    pub store: String,
    pub name: String,
    /// The size of the object, in bytes.
    pub payload: u64,
    pub seconds: f64,
    /// The bytes per second that the senders' links can carry.
    pub capacity: f64,
    /// The bytes that the senders put on the wire, with packet headers.
    pub sent: u64,
    pub requests: u64,
    /// The number of failed requests, by error.
    pub failures: BTreeMap<String, u64>,
}

impl Transfer {
    pub(super) const HEADERS: [&str; 8] = [
        "store",
        "transfer",
        "MiB",
        "seconds",
        "requests",
        "failed",
        "payload share of link",
        "bytes sent per byte",
    ];

    /// Formats one table row. The link utilization is omitted for a failed transfer, which did not deliver its payload.
    pub(super) fn cells(&self) -> [String; 8] {
        let share = 100.0 * self.payload as f64 / (self.seconds * self.capacity);
        [
            self.store.clone(),
            self.name.clone(),
            (self.payload >> 20).to_string(),
            format!("{:.1}", self.seconds),
            self.requests.to_string(),
            self.failures.values().sum::<u64>().to_string(),
            if self.failures.is_empty() { format!("{share:.0} %") } else { "-".into() },
            format!("{:.2}", self.sent as f64 / self.payload as f64),
        ]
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

/// A daemon's CPU and memory usage during the workload.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ProcessUse {
    pub store: String,
    pub name: String,
    pub cpu_seconds: f64,
    pub rss_mib: f64,
    pub peak_mib: f64,
}

impl WanReport {
    /// The names of the stores, with Hayloft first.
    pub fn stores(&self) -> Vec<String> {
        let mut names: Vec<String> = Vec::new();
        let all = self.operations.iter().flat_map(|entry| entry.stores.keys());
        let all = all.chain(self.transfers.iter().map(|transfer| &transfer.store));
        let all = all.chain(self.runs.iter().map(|run| &run.store));
        for name in all.chain(self.weights.iter().map(|traffic| &traffic.store)) {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
        names.sort_by_key(|name| name != "hayloft");
        names
    }

    /// A table of each operation's latency, in milliseconds and in multiples of the round-trip time R.
    pub fn latency_table(&self) -> Table {
        let stores = self.stores();
        let mut headers = vec!["operation".to_owned(), "budget".into()];
        for store in &stores {
            headers.extend(
                ["min", "mean", "p50", "p99", "max", "mean/R", "p99/R"].map(|head| format!("{store} {head}")),
            );
        }
        let mut table = Table::new(headers);
        let ratio = |value: f64| {
            if self.round_trip_ms > 0.0 { format!("{:.2}", value / self.round_trip_ms) } else { "-".into() }
        };
        for operation in &self.operations {
            let mut row = vec![operation.name.clone(), format!("{} R", operation.budget)];
            for store in &stores {
                match operation.stores.get(store) {
                    Some(stats) if stats.calls > 0 => {
                        let latencies =
                            [stats.min_ms, stats.mean_ms, stats.p50_ms, stats.p99_ms, stats.max_ms];
                        row.extend(latencies.map(ms));
                        row.extend([ratio(stats.mean_ms), ratio(stats.p99_ms)]);
                    }
                    _ => row.extend(std::iter::repeat_n("-".to_owned(), 7)),
                }
            }
            table.row(row);
        }
        table
    }

    /// Bytes between sites, for the terminal.
    pub fn traffic_table(&self) -> Table {
        let headers = ["store", "operation", "bytes per call", "minimum payload", "ratio"];
        let mut table = Table::new(headers.map(str::to_owned));
        for traffic in &self.weights {
            let ratio = traffic.ratio().map_or_else(|| "-".into(), |ratio| format!("{ratio:.2}"));
            let OperationTraffic { store, operation, bytes, needed } = traffic.clone();
            table.row(vec![store, operation, format!("{bytes:.0}"), needed.to_string(), ratio]);
        }
        table
    }

    /// The workload `transfers`, for the terminal.
    pub fn transfers_table(&self) -> Table {
        let mut table = Table::new(Transfer::HEADERS.map(str::to_owned));
        for transfer in &self.transfers {
            table.row(transfer.cells().into());
        }
        table
    }

    /// A table of each load test's throughput and latency.
    pub fn runs_table(&self) -> Table {
        let run_headers = ["store", "workload", "pace", "op/s", "MB/s"];
        let operation_headers = ["operation", "calls", "p50", "p90", "p99", "max", "retried", "failed"];
        let mut table = Table::new(run_headers.into_iter().chain(operation_headers).map(str::to_owned));
        for run in &self.runs {
            let mut first = vec![
                run.store.clone(),
                run.workload.clone(),
                run.pace.clone(),
                format!("{:.1}", run.ops_per_second),
                format!("{:.1}", run.mb_per_second),
            ];
            for (name, stats) in &run.operations {
                let mut row = std::mem::replace(&mut first, vec![String::new(); 5]);
                row.extend([name.clone(), stats.calls.to_string()]);
                row.extend([stats.p50_ms, stats.p90_ms, stats.p99_ms, stats.max_ms].map(ms));
                row.extend([run.retried.to_string(), run.failed.to_string()]);
                table.row(row);
            }
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::LatencyStats;
    use hdrhistogram::Histogram;

    #[test]
    fn only_a_transfer_without_failures_shows_link_utilization() {
        let mut transfer =
            Transfer { payload: 900, seconds: 10.0, capacity: 100.0, sent: 990, ..Transfer::default() };
        assert_eq!(transfer.cells()[5..], ["0", "90 %", "1.10"]);
        transfer.failures.insert("503 SlowDown".into(), 2);
        assert_eq!(transfer.cells()[5..], ["2", "-", "1.10"]);
    }

    #[test]
    fn a_report_survives_json_and_shows_ratios() {
        let mut histogram = Histogram::new_with_bounds(1, 1_000_000, 3).unwrap();
        for micros in [90_000, 100_000, 120_000] {
            histogram.record(micros).unwrap();
        }
        let stats = LatencyStats::of(&histogram);
        assert_eq!(stats.calls, 3);
        let stores = BTreeMap::from([("a".to_owned(), stats.clone()), ("hayloft".to_owned(), stats)]);
        let operation = Operation { name: "GetObject".into(), budget: 1.0, stores };
        let report = WanReport {
            format: FORMAT,
            round_trip_ms: 100.0,
            operations: vec![operation],
            ..WanReport::default()
        };
        let text = serde_json::to_string(&report).unwrap();
        let decoded: WanReport = serde_json::from_str(&text).unwrap();
        assert_eq!(decoded.stores(), ["hayloft", "a"]);
        assert!(decoded.latency_table().to_string().contains("1.03"), "{}", decoded.latency_table());
    }
}
