//! The report of a run, on an emulated network or on a live endpoint: its JSON format, and the tables that the terminal and the page share.

use super::chart::short;
use super::load::{LatencyStats, Operation, RateSearch, Run};
use super::machine::Machine;
use super::network::{Idle, Lateness, Link, OperationTraffic, Path};
use super::program::{Outage, Program};
use super::result::Case;
use super::table::Table;
use hayloft_common::date::write_iso;
use hayloft_common::env::Env;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The format version that this program writes.
const FORMAT: u32 = 1;
/// The questions that several measurements answer.
pub(crate) const APPLICATION_QUESTION: &str = "What does the application see?";
pub(crate) const TRAFFIC_QUESTION: &str = "What crosses the links between sites?";
pub(crate) const ASSUMPTION_QUESTION: &str = "What is not known?";

/// A whole run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WanReport {
    /// The name of the run in comparisons.
    pub label: String,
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
    /// How the network was emulated: `packets`, or `TCP proxy`. Empty for a live endpoint.
    pub network: String,
    /// R: one round trip to the replica that completes a quorum, or to a live endpoint; 0 if there is one zone only.
    pub round_trip_ms: f64,
    /// TCP's congestion control and other settings of the hosts' network.
    pub tcp: String,
    pub paths: Vec<Path>,
    /// The routes of the topology file that are not dialled directly.
    pub routes: Vec<String>,
    pub lateness: Lateness,
    pub idle: Option<Idle>,
    pub operations: Vec<Operation>,
    /// The cross-site traffic of each operation.
    pub weights: Vec<OperationTraffic>,
    pub runs: Vec<Run>,
    pub searches: Vec<RateSearch>,
    pub outages: Vec<Outage>,
    pub programs: Vec<Program>,
    pub links: Vec<Link>,
    pub processes: Vec<ProcessUse>,
    pub transfers: Vec<Transfer>,
    /// The cases of `bench`, by store.
    pub benchmarks: BTreeMap<String, Vec<Case>>,
    /// Samples by process and quantity, each as seconds and value.
    pub resources: BTreeMap<String, BTreeMap<String, Vec<(f64, f64)>>>,
    pub answers: Vec<Answer>,
    /// What was done, and what was assumed.
    pub method: Vec<String>,
    /// The run has failed or was interrupted.
    pub is_incomplete: bool,
}

/// A conclusion for the reader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Answer {
    pub question: String,
    pub text: String,
    pub basis: Basis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Basis {
    Measured,
    Extrapolated,
    Assumed,
}

/// An upload, download or refill.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Transfer {
    pub store: String,
    pub name: String,
    /// The size of the object, in bytes.
    pub payload: u64,
    pub seconds: f64,
    /// The bytes per second that the senders' links can carry; 0 if unknown.
    pub capacity: f64,
    /// The bytes that the senders put on the wire, with packet headers.
    pub sent: u64,
    pub requests: u64,
    /// The number of failed requests, by error.
    pub failures: BTreeMap<String, u64>,
}

impl Transfer {
    const HEADERS: [&str; 9] = [
        "store",
        "transfer",
        "MiB",
        "seconds",
        "MB/s",
        "requests",
        "failed",
        "payload share of link",
        "bytes sent per byte",
    ];

    pub(crate) fn mb_per_second(&self) -> f64 {
        self.payload as f64 / 1e6 / self.seconds.max(1e-6)
    }

    /// Formats one table row. The link utilization is omitted for a failed transfer, which did not deliver its payload.
    fn cells(&self) -> [String; 9] {
        let share = 100.0 * self.payload as f64 / (self.seconds * self.capacity);
        [
            self.store.clone(),
            self.name.clone(),
            (self.payload >> 20).to_string(),
            format!("{:.1}", self.seconds),
            short(self.mb_per_second()),
            self.requests.to_string(),
            self.failures.values().sum::<u64>().to_string(),
            if self.failures.is_empty() && self.capacity > 0.0 {
                format!("{share:.0} %")
            } else {
                "-".into()
            },
            if self.sent > 0 { format!("{:.2}", self.sent as f64 / self.payload as f64) } else { "-".into() },
        ]
    }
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

fn kb_between_sites(stats: &LatencyStats) -> String {
    stats.bytes_between_sites.map_or("-".to_owned(), |bytes| short(bytes / 1e3))
}

/// The machine's one-minute load average.
fn load_average() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().and_then(|first| first.parse().ok()).unwrap_or(0.0)
}

impl WanReport {
    /// The report of a run that starts now.
    pub(crate) fn begin(env: &Env, workload: &str, place: &str) -> Self {
        Self {
            format: FORMAT,
            date: write_iso(env.wall_millis()),
            machine: Machine::detect(),
            load_average: [load_average(); 2],
            topology: place.to_owned(),
            workload: workload.to_owned(),
            ..Self::default()
        }
    }

    pub(crate) fn end(&mut self, is_complete: bool) {
        (self.load_average[1], self.is_incomplete) = (load_average(), !is_complete);
    }

    pub(crate) fn answer(&mut self, question: &str, basis: Basis, text: String) {
        self.answers.push(Answer { question: question.to_owned(), text, basis });
    }

    pub(super) fn describe_network(&self) -> String {
        if self.network.is_empty() { "real".into() } else { format!("emulated: {}", self.network) }
    }

    /// The questions in the order of their first answers and the traffic last, each with all of them.
    pub(super) fn questions(&self) -> Vec<(&str, Vec<&Answer>)> {
        let mut questions: Vec<(&str, Vec<&Answer>)> = Vec::new();
        for answer in &self.answers {
            match questions.iter_mut().find(|(question, _)| *question == answer.question) {
                Some((_, answers)) => answers.push(answer),
                None => questions.push((&answer.question, vec![answer])),
            }
        }
        // The idle traffic is measured first, but is not what a reader looks for first.
        questions.sort_by_key(|(question, _)| *question == TRAFFIC_QUESTION);
        questions
    }

    /// The names of the stores, with Hayloft first.
    pub fn stores(&self) -> Vec<String> {
        let mut names: Vec<String> = Vec::new();
        let all = self.operations.iter().flat_map(|entry| entry.stores.keys());
        let all = all.chain(self.transfers.iter().map(|transfer| &transfer.store));
        let all = all.chain(self.runs.iter().map(|run| &run.store)).chain(self.benchmarks.keys());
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
        let headers = [
            "operation",
            "store",
            "calls",
            "failed",
            "min ms",
            "mean",
            "p50",
            "p99",
            "max",
            "mean / R",
            "p99 / R",
            "kB between sites",
        ];
        let mut table = Table::new(headers.map(str::to_owned));
        for operation in &self.operations {
            for store in self.stores() {
                let Some(stats) = operation.stores.get(&store) else { continue };
                let mut row =
                    vec![operation.name.clone(), store, stats.calls.to_string(), stats.errors.to_string()];
                if stats.calls > 0 {
                    row.extend(
                        [stats.min_ms, stats.mean_ms, stats.p50_ms, stats.p99_ms, stats.max_ms].map(short),
                    );
                    row.extend([stats.mean_ms, stats.p99_ms].map(|ms| self.in_round_trips(ms)));
                    row.push(kb_between_sites(stats));
                }
                table.row(row);
            }
        }
        table
    }

    fn in_round_trips(&self, ms: f64) -> String {
        if self.round_trip_ms > 0.0 { format!("{:.2}", ms / self.round_trip_ms) } else { "-".into() }
    }

    pub(super) fn errors_table(&self) -> Table {
        let calls = self.operations.iter().flat_map(|call| {
            call.stores.iter().map(|(store, stats)| (store, &call.name, &stats.error_kinds))
        });
        let cases = self
            .benchmarks
            .iter()
            .flat_map(|(store, cases)| cases.iter().map(move |case| (store, &case.name, &case.error_kinds)));
        let runs = self.runs.iter().map(|run| (&run.store, &run.workload, &run.error_kinds));
        let transfers =
            self.transfers.iter().map(|transfer| (&transfer.store, &transfer.name, &transfer.failures));
        let mut table = Table::new(["error", "store", "during", "requests"].map(str::to_owned));
        for (store, during, errors) in calls.chain(cases).chain(runs).chain(transfers) {
            for (error, count) in errors {
                table.row(vec![error.clone(), store.clone(), during.clone(), count.to_string()]);
            }
        }
        table
    }

    pub(crate) fn has_errors(&self) -> bool {
        !self.errors_table().is_empty()
    }

    /// Bytes between sites.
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
        let operation_headers = [
            "operation",
            "calls",
            "p50 ms",
            "p90",
            "p99",
            "max",
            "first byte p50",
            "first byte p99",
            "p50 / R",
            "kB between sites",
            "failed",
        ];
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
                let times = [stats.p50_ms, stats.p90_ms, stats.p99_ms, stats.max_ms]
                    .map(|ms| (stats.calls > 0).then_some(ms));
                let times = times.into_iter().chain([stats.first_byte_p50_ms, stats.first_byte_p99_ms]);
                row.extend(times.map(|ms| ms.map_or("-".to_owned(), short)));
                let round_trips =
                    if stats.calls > 0 { self.in_round_trips(stats.p50_ms) } else { "-".to_owned() };
                row.extend([round_trips, kb_between_sites(stats), stats.errors.to_string()]);
                table.row(row);
            }
        }
        table
    }

    pub(super) fn searches_table(&self) -> Table {
        let mut table =
            Table::new(["store", "requests/s", "p99 ms", "bound ms", "failed", "result"].map(str::to_owned));
        for search in &self.searches {
            for step in &search.steps {
                let mut row = vec![search.store.clone()];
                row.extend([step.rate, step.p99_ms, search.bound_ms].map(short));
                row.extend([
                    step.failed.to_string(),
                    if step.passed { "passed" } else { "too high" }.to_owned(),
                ]);
                table.row(row);
            }
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hdrhistogram::Histogram;

    #[test]
    fn only_a_transfer_without_failures_shows_link_utilization() {
        let mut transfer =
            Transfer { payload: 900, seconds: 10.0, capacity: 100.0, sent: 990, ..Transfer::default() };
        assert_eq!(transfer.cells()[6..], ["0", "90 %", "1.10"]);
        transfer.failures.insert("503 SlowDown".into(), 2);
        assert_eq!(transfer.cells()[6..], ["2", "-", "1.10"]);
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
