//! What scenarios share: options, measurements, and cluster setup.

use crate::testbed::{Shape, Testbed, TestbedArgs};
use anyhow::Result;
use clap::{Args, ValueEnum};
use hayloft_common::env::Env;
use std::path::PathBuf;
use std::time::Duration;

/// What happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Name {
    /// Grow from 3 to 5 nodes, remove one, move one to another zone, replace one, RF 3 to 5 to 3: under load and kills.
    Layout,
    /// A disk's directory is deleted under a running node, while everything is read.
    LostDisk,
    /// A node is down while objects are overwritten and deleted, then comes back.
    Offline,
    /// Objects are written and deleted: their space must be reclaimed.
    Collect,
    /// A node is lost permanently; a spare replaces it.
    DeadNode,
    /// A node loses its metadata and keeps its data disks.
    LostMetadata,
    /// Every node of a zone is lost permanently.
    LostZone,
    /// All nodes lose power at once.
    PowerCut,
    /// A disk is taken out of a node's configuration because it died.
    DeadDisk,
    /// One of many nodes is destroyed and replaced under load.
    ManyNodes,
    /// Nothing happens: measures the traffic, connections, CPU and memory of idle storage nodes.
    IdleCost,
    /// All of these, one after another.
    All,
}

/// Options of `scenario`.
#[derive(Debug, Args)]
pub struct ScenarioArgs {
    /// The scenarios to run.
    #[arg(value_enum, required = true)]
    pub(super) names: Vec<Name>,
    #[command(flatten)]
    pub(super) testbed: TestbedArgs,
    /// Objects of `offline` and `collect` (100,000 by default).
    #[arg(long)]
    pub(super) objects: Option<u32>,
    /// MiB of data in `lost-disk` and `dead-disk` (2048 by default) and in the others (256 by default).
    #[arg(long)]
    pub(super) mib: Option<u64>,
    /// Storage nodes of `many-nodes` and `idle-cost` (30 by default).
    #[arg(long, value_parser = clap::value_parser!(u8).range(3..))]
    pub(super) nodes: Option<u8>,
    /// Use small default sizes, for a smoke test.
    #[arg(long)]
    pub(super) small: bool,
    /// Clients of the background load.
    #[arg(long, default_value_t = 12)]
    pub(super) clients: u64,
    /// Minutes that a cluster may take to recover fully after each event.
    #[arg(long, default_value_t = 30)]
    pub(super) limit_minutes: u64,
    /// Write the measurements of all scenarios to this file as JSON.
    #[arg(long)]
    pub(super) json: Option<PathBuf>,
}

impl ScenarioArgs {
    pub(super) fn limit(&self) -> Duration {
        Duration::from_mins(self.limit_minutes)
    }

    pub(super) fn objects(&self) -> u32 {
        self.objects.unwrap_or(if self.small { 1_000 } else { 100_000 })
    }

    pub(super) fn nodes(&self) -> usize {
        usize::from(self.nodes.unwrap_or(if self.small { 6 } else { 30 }))
    }

    pub(super) fn mib(&self, default: u64) -> u64 {
        self.mib.unwrap_or(if self.small { 8 } else { default })
    }
}

/// What a scenario measured, in order: name, value, unit.
#[derive(Clone, Debug, Default)]
pub struct Measurements(pub(super) Vec<(String, f64, &'static str)>);

impl Measurements {
    pub(super) fn add(&mut self, name: impl Into<String>, value: f64, unit: &'static str) {
        let name = name.into();
        println!("  {name}: {value:.2} {unit}");
        self.0.push((name, value, unit));
    }

    pub(super) fn mib(&mut self, name: impl Into<String>, bytes: u64) {
        self.add(name, bytes as f64 / f64::from(1 << 20), "MiB");
    }

    pub(super) fn seconds(&mut self, name: impl Into<String>, time: Duration) {
        self.add(name, time.as_secs_f64(), "s");
    }
}

/// What scenarios share.
pub(super) struct Context<'a> {
    pub(super) env: &'a Env,
    pub(super) args: &'a ScenarioArgs,
    pub(super) seed: u64,
    pub(super) measurements: Measurements,
}

/// Node settings that shorten the delays of background work. They are safe only because these scenarios never delay messages.
const SHORT_DELAYS: &str = "[workers]
anti_entropy_interval = \"20s\"
drop_delay = \"1s\"
takeover_delay = \"10s\"
block_grace = \"5s\"
tombstone_delay = \"5s\"
tombstone_settle = \"5s\"
uncommitted_age = \"1m\"
down_after = \"10s\"
";

impl Context<'_> {
    /// Starts the cluster of a scenario. Each has three gateways and metered links.
    pub(super) async fn cluster(&self, name: Name) -> Result<Testbed> {
        let base = Shape { gateways: 3, links: true, storage_toml: SHORT_DELAYS.into(), ..Shape::default() };
        let zoned = |nodes, spares| Shape { storage: Some(nodes), spares, zones: Some(3), ..base.clone() };
        let shape = match name {
            Name::Layout => zoned(3, 3),
            Name::DeadNode => zoned(3, 1),
            Name::ManyNodes => zoned(self.args.nodes(), 1),
            Name::LostZone => zoned(6, 2),
            // An empty `[workers]` section keeps the default delays.
            Name::IdleCost => Shape { storage_toml: "[workers]\n".into(), ..zoned(self.args.nodes(), 0) },
            Name::LostDisk | Name::DeadDisk => Shape { disks: Some(2), ..base },
            Name::LostMetadata => Shape { storage: Some(3), ..base },
            Name::Collect => {
                // No message is delayed here, so uncommitted writes can be collected early.
                let storage_toml =
                    SHORT_DELAYS.replace("uncommitted_age = \"1m\"", "uncommitted_age = \"10s\"");
                Shape { storage_toml, ..base }
            }
            Name::Offline | Name::PowerCut | Name::All => base,
        };
        let TestbedArgs { programs, dir, .. } = &self.args.testbed;
        let dir = dir.as_ref().map(|dir| dir.join(format!("{:x}", self.env.random_u64())));
        Testbed::start(self.env, programs, dir.as_deref(), &shape, self.seed, Duration::from_mins(2)).await
    }
}
