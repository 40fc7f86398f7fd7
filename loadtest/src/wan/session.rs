//! One run: starts the stores on the emulated network, and measures their resource usage.

use super::accuracy;
use super::emulator::Emulator;
use super::store::Store;
use super::topology::{HostRole, RouteKind, Topology};
use super::{hayloft, peers};
use crate::cluster::{Usage, machine_disk_free};
use crate::interrupt::{Interrupted, interruptible};
use crate::peer::stop;
use crate::report::document::{ASSUMPTION_QUESTION, Basis, ProcessUse, WanReport};
use crate::report::files::Console;
use crate::report::network::{Counter, Link, paths_table};
use anyhow::{Context as _, Result, bail, ensure};
use hayloft_common::env::Env;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The number of pings with which a report's round trips are measured.
const PING_COUNT: usize = 50;
/// The most that storage nodes leave free.
const DISK_RESERVE: u64 = 1 << 30;

/// An emulated network and the object stores under test.
pub(super) struct Session {
    pub(super) emulator: Emulator,
    pub(super) stores: Vec<Store>,
    pub(super) report: WanReport,
    pub(super) console: Console,
    dir: PathBuf,
    temporary: bool,
    baseline_counters: Vec<Counter>,
    baseline_usage: BTreeMap<(String, String), Usage>,
}

/// What a session starts.
pub(super) struct Stores<'a> {
    /// By default a temporary directory.
    pub(super) dir: Option<&'a Path>,
    pub(super) seed: u64,
    pub(super) console: Console,
    pub(super) hayloft: Option<hayloft::Setup<'a>>,
    pub(super) peers: &'a [(String, PathBuf)],
}

/// A report that describes a run which starts now, without results.
pub(super) fn report_header(env: &Env, seed: u64, topology: &Topology, workload: &str) -> WanReport {
    let mut report =
        WanReport { about: topology.about.clone(), seed, ..WanReport::begin(env, workload, &topology.name) };
    for text in &topology.assumed {
        report.answer(ASSUMPTION_QUESTION, Basis::Assumed, text.clone());
    }
    let gateway = topology.nearest_first(HostRole::Gateway).first().map(|host| &topology.hosts[*host]);
    if let Some(gateway) = gateway.filter(|gateway| !gateway.nat && !gateway.has_node())
        && topology.routes.is_empty()
        && topology.hosts.iter().any(|host| host.nat)
    {
        let text = format!(
            "The file has no routes, and the gateway {} is assumed not to be behind NAT.",
            gateway.name
        );
        report.answer(ASSUMPTION_QUESTION, Basis::Assumed, text);
    }
    let indirect = topology.routes.iter().filter(|route| route.kind != RouteKind::Direct);
    report.routes =
        indirect.map(|route| format!("{} to {}: {}", route.from, route.to, route.describe())).collect();
    report
}

fn describe_tcp_settings(topology: &Topology) -> String {
    let sysctls = topology.sysctl.iter().map(|(name, value)| format!("{name} = {value}"));
    std::iter::once(topology.congestion.clone()).chain(sysctls).collect::<Vec<_>>().join(", ")
}

impl Session {
    /// Measures the network and starts Hayloft and the other stores given by `--peer`.
    pub(super) async fn start(
        env: &Env,
        args: &Stores<'_>,
        emulator: Emulator,
        workload: &str,
    ) -> Result<Self> {
        if args.hayloft.is_some() {
            emulator.topology().check_cluster()?;
        }
        let temporary = args.dir.is_none();
        let name = || std::env::temp_dir().join(format!("hayloft-wan-{:x}", env.random_u64()));
        let dir = std::path::absolute(args.dir.map_or_else(name, Path::to_owned))?;
        if ["hayloft", "garage", "minio"].iter().any(|store| dir.join(store).exists()) {
            bail!("{} holds the data of an earlier run: remove it, or choose another --dir", dir.display());
        }
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let started =
            interruptible(Box::pin(Self::start_in(env, args, emulator, workload, dir.clone()))).await;
        if temporary && started.as_ref().is_err_and(anyhow::Error::is::<Interrupted>) {
            std::fs::remove_dir_all(&dir)?;
        }
        started
    }

    async fn start_in(
        env: &Env,
        args: &Stores<'_>,
        emulator: Emulator,
        workload: &str,
        dir: PathBuf,
    ) -> Result<Self> {
        let (temporary, console) = (args.dir.is_none(), args.console);
        let topology = emulator.topology();
        let header = report_header(env, args.seed, topology, workload);
        let paths = accuracy::paths(env, topology, PING_COUNT).await?;
        console.line(paths_table(&paths));
        let round_trip_ms = topology.quorum_host().and_then(|host| {
            let ping = paths.iter().find(|path| path.to == topology.hosts[host].name)?;
            // Pings take no bridge.
            Some(
                ping.measured.mean_ms - ping.expected_ms
                    + topology.routed_round_trip(host).as_secs_f64() * 1e3,
            )
        });
        let report = WanReport {
            network: "packets".into(),
            tcp: describe_tcp_settings(topology),
            round_trip_ms: round_trip_ms.unwrap_or(0.0),
            paths,
            ..header
        };
        let (stores, baseline_counters, baseline_usage) = (Vec::new(), Vec::new(), BTreeMap::new());
        let mut session =
            Self { emulator, stores, report, console, dir, temporary, baseline_counters, baseline_usage };
        console.line(format_args!("starting the stores; logs are in {}", session.dir.display()));
        let (dir, emulator) = (&session.dir, &session.emulator);
        if let Some(setup) = &args.hayloft {
            session.stores.push(hayloft::start(env, emulator, &dir.join("hayloft"), setup).await?);
        }
        for (name, program) in args.peers {
            session.stores.push(peers::start(env, emulator, &dir.join(name), name, program).await?);
        }
        session.start_measuring();
        Ok(session)
    }

    /// Starts an encrypted Hayloft cluster alone, if `needed` bytes are free for each node.
    pub(super) async fn of_hayloft(
        env: &Env,
        topology: &Topology,
        (workload, console): (&str, Console),
        dir: Option<&Path>,
        storage_toml: &str,
        needed: u64,
    ) -> Result<Self> {
        let place = std::path::absolute(dir.map_or_else(std::env::temp_dir, Path::to_owned))?;
        let free = machine_disk_free(place.ancestors().find(|path| path.exists()).unwrap_or(&place))?;
        let needed = DISK_RESERVE + needed * topology.with_role(HostRole::Storage).len() as u64;
        ensure!(
            free >= needed,
            "the run needs {} MB in {}, which has {} MB free: choose another --dir",
            needed / 1_000_000,
            place.display(),
            free / 1_000_000
        );
        let hayloft = Some(hayloft::Setup { is_encrypted: true, storage_toml, ..hayloft::Setup::default() });
        let (stores, emulator) =
            (Stores { dir, seed: 1, console, hayloft, peers: &[] }, Emulator::start(env, topology, 1)?);
        Box::pin(Self::start(env, &stores, emulator, workload)).await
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
        self.report.end(passed);
        for store in self.stores {
            stop(store.daemons).await?;
        }
        if self.temporary && passed {
            std::fs::remove_dir_all(&self.dir)?;
        } else {
            self.console.line(format_args!("data and logs stay in {}", self.dir.display()));
        }
        Ok(self.report)
    }
}
