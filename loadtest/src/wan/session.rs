//! One run: starts the stores on the emulated network, and measures their resource usage.

use super::accuracy;
use super::args::WanArgs;
use super::emulator::Emulator;
use super::model::Counter;
use super::result::{FORMAT, Link, ProcessUse, WanReport};
use super::store::Store;
use super::topology::Topology;
use super::{garage, hayloft};
use crate::cluster::Usage;
use crate::peer::stop;
use crate::report::Machine;
use anyhow::{Context as _, Result, bail, ensure};
use hayloft_common::env::Env;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The number of pings with which a report's round trips are measured.
const PING_COUNT: usize = 50;

/// An emulated network and the object stores under test.
pub(super) struct Session {
    pub(super) emulator: Emulator,
    pub(super) stores: Vec<Store>,
    pub(super) report: WanReport,
    dir: PathBuf,
    temporary: bool,
    baseline_counters: Vec<Counter>,
    baseline_usage: BTreeMap<(String, String), Usage>,
}

/// The machine's one-minute load average.
pub(super) fn load_average() -> f64 {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().and_then(|first| first.parse().ok()).unwrap_or(0.0)
}

/// A report that describes a run which starts now, without results.
pub(super) fn report_header(
    env: &Env,
    args: &WanArgs,
    topology: &Topology,
    workload: &str,
) -> Result<WanReport> {
    let now = i64::try_from(env.wall_micros()).context("clock out of range")?;
    Ok(WanReport {
        format: FORMAT,
        date: jiff::Timestamp::from_microsecond(now)?.to_string(),
        machine: Machine::detect(),
        load_average: [load_average(), 0.0],
        topology: topology.name.clone(),
        about: topology.about.clone(),
        workload: workload.to_owned(),
        seed: args.seed,
        ..WanReport::default()
    })
}

fn describe_tcp_settings(topology: &Topology) -> String {
    let sysctls = topology.sysctl.iter().map(|(name, value)| format!("{name} = {value}"));
    std::iter::once(topology.congestion.clone()).chain(sysctls).collect::<Vec<_>>().join(", ")
}

impl Session {
    /// Measures the network and starts Hayloft and the other stores given by `--peer`.
    pub(super) async fn start(env: &Env, args: &WanArgs, emulator: Emulator, workload: &str) -> Result<Self> {
        let temporary = args.dir.is_none();
        let name = || std::env::temp_dir().join(format!("hayloft-wan-{:x}", env.random_u64()));
        let dir = args.dir.clone().unwrap_or_else(name);
        if dir.join("hayloft").exists() || dir.join("garage").exists() {
            bail!("{} holds the data of an earlier run: remove it, or choose another --dir", dir.display());
        }
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let topology = emulator.topology();
        let header = report_header(env, args, topology, workload)?;
        let paths = accuracy::paths(env, topology, PING_COUNT).await?;
        println!("{}", accuracy::table(&paths));
        let client_zone = &topology.hosts[topology.client()].zone;
        let remote_rtts =
            paths.iter().filter(|path| path.zone != *client_zone).map(|path| path.measured.mean_ms);
        let nearest = remote_rtts.fold(f64::INFINITY, f64::min);
        let report = WanReport {
            network: "packets".into(),
            tcp: describe_tcp_settings(topology),
            round_trip_ms: if nearest.is_finite() { nearest } else { 0.0 },
            paths,
            ..header
        };
        let (stores, baseline_counters, baseline_usage) = (Vec::new(), Vec::new(), BTreeMap::new());
        let mut session =
            Self { emulator, stores, report, dir, temporary, baseline_counters, baseline_usage };
        println!("starting the stores; logs are in {}", session.dir.display());
        let (dir, emulator) = (&session.dir, &session.emulator);
        if !args.without_hayloft {
            let setup = hayloft::Setup {
                bin: args.bin.as_deref(),
                is_encrypted: !args.no_encryption,
                clients: args.clients,
                ..hayloft::Setup::default()
            };
            let store = hayloft::start(env, emulator, &dir.join("hayloft"), &setup).await?;
            session.stores.push(store);
        }
        for (name, program) in &args.peers {
            ensure!(name == "garage", "--peer {name}: the only peer that can be started is garage");
            let store = garage::start(env, emulator, &dir.join("garage"), program).await?;
            session.stores.push(store);
        }
        session.start_measuring();
        Ok(session)
    }

    /// Starts measuring traffic and resource usage.
    fn start_measuring(&mut self) {
        self.baseline_counters = self.emulator.counters();
        self.emulator.lateness();
        self.baseline_usage = self.usage();
    }

    fn usage(&self) -> BTreeMap<(String, String), Usage> {
        let store_usage = |store: &Store| {
            let name = store.name.clone();
            store.usage().into_iter().map(move |(daemon, usage)| ((name.clone(), daemon), usage))
        };
        self.stores.iter().flat_map(store_usage).collect()
    }

    /// Adds the measured traffic and resource usage to the report.
    fn finish_measuring(&mut self) {
        self.report.lateness = self.emulator.lateness();
        self.report.load_average[1] = load_average();
        let hosts = &self.emulator.topology().hosts;
        let links = self.emulator.counters().into_iter().zip(&self.baseline_counters).enumerate();
        self.report.links = links
            .map(|(pair, (now, before))| Link {
                from: hosts[pair / hosts.len()].name.clone(),
                to: hosts[pair % hosts.len()].name.clone(),
                counter: now.since(before),
            })
            .filter(|link| link.counter != Counter::default())
            .collect();
        let processes = self.usage().into_iter().map(|((store, name), usage)| {
            let before = self.baseline_usage.get(&(store.clone(), name.clone()));
            let earlier = before.map_or(0.0, |before| before.cpu_seconds);
            ProcessUse {
                store,
                name,
                // A restarted daemon's CPU time starts at zero.
                cpu_seconds: if usage.cpu_seconds < earlier {
                    usage.cpu_seconds
                } else {
                    usage.cpu_seconds - earlier
                },
                rss_mib: usage.rss_kib as f64 / 1024.0,
                peak_mib: usage.peak_kib as f64 / 1024.0,
            }
        });
        self.report.processes = processes.collect();
    }

    /// Stops the stores, and returns the complete report. A temporary directory is removed if the run passed.
    pub(super) async fn stop(mut self, passed: bool) -> Result<WanReport> {
        self.finish_measuring();
        for store in self.stores {
            stop(store.daemons).await?;
        }
        if self.temporary && passed {
            std::fs::remove_dir_all(&self.dir)?;
        } else {
            println!("data and logs stay in {}", self.dir.display());
        }
        Ok(self.report)
    }
}
