//! The simulated cluster: real gateways (without HTTP) and real storage nodes on a simulated network, clock and disks.
//!
//! Hosts are numbered in this order: storage nodes, gateways, and the test driver (`tester`). A crash drops a host's tasks, connections and memory,
//! but keeps its disks. The `faults` module decides which failures occur.

mod commits;
mod daemons;
mod disks;
mod images;
mod reinstall;
mod roster_store;
mod trust;

pub(super) use commits::Commit;
pub(super) use disks::{SHARED_RESERVE, SHARED_SEGMENT};
pub(super) use images::Image;
pub(super) use roster_store::{RosterDisk, WriteFault, WritePhase};

use super::forge::Forger;
use super::knobs::{Knobs, Shape, WITNESS_ZONE, ZONES, rng};
use super::lies::Lies;
use super::log::{FAULT, Log};
use super::net::{HostId, SimNetwork};
use super::options::{Bug, Options, Redundancy};
use super::seams::{SimClock, SimEntropy, SimTasks};
use super::time_bounds::TimeBounds;
use anyhow::Context as _;
use hayloft_common::env::{Clock as _, Env};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Parameters, Role as LayoutRole, StagedChanges, ZoneRedundancy};
use hayloft_gateway::admin::layout_changes::LayoutManager;
use hayloft_gateway::api::offline::Offline;
use hayloft_gateway::data::Gateway;
use hayloft_gateway::jobs::reseal::Resealer;
use hayloft_proto::membership::Membership;
use hayloft_proto::quorum::k2v::K2v;
use hayloft_proto::roster::SigningKey;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::row_keys::Rejections;
use hayloft_storage::daemon::Running;
use hayloft_storage::node::Node;
use hayloft_storage::workers::Background;
use hayloft_storage::{disk, meta};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const PORT: u16 = 3901;
pub(super) const PARAMETERS: Parameters =
    Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding: false };

/// A host's relation to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostStatus {
    /// The host has not joined yet, and runs no daemon.
    Applicant,
    Member,
    /// A member that is switched off until the operator needs it.
    Spare,
    /// The operator is removing the host from the member list, or has done so. Its daemon keeps running.
    Removed,
    /// The host will never start again.
    Gone,
}

/// A membership change that a member has acknowledged as durably saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Promise {
    Admitted(HostId),
    Removed(HostId),
}

/// The state that every kind of host has.
struct Host {
    name: String,
    zone: usize,
    key: SigningKey,
    roster: RosterDisk,
    /// The membership changes that this host has acknowledged, and must still know after every restart.
    promises: Vec<Promise>,
    clock: Arc<SimClock>,
    tasks: SimTasks,
    /// How many times the host has started.
    starts: u64,
    /// `None` while the host is down.
    env: Option<Env>,
    status: HostStatus,
}

/// The damage that faults have done to a node's data disks. Recovery point checks must allow for it, because replication does not repair points.
#[derive(Clone, Default)]
pub(super) struct Losses {
    pub(super) has_lost_disk: bool,
    /// Each can destroy one block.
    pub(super) flipped_bits: usize,
    /// The names of the disks whose mirror is lost or corrupt.
    pub(super) mirrors: BTreeSet<String>,
    /// How often all mirrors were erased or rolled back.
    pub(super) mirror_resets: u32,
}

/// A storage node's disks, and what runs on them.
struct Storage {
    metadata: meta::memory::MemoryDisk,
    /// A stand-in disk that stores nothing. The node queries it for the free space of its metadata file system.
    metadata_space: disk::MemoryDisk,
    disks: Vec<disk::MemoryDisk>,
    /// The names of the `disks` that are configured as read-only.
    retiring: BTreeSet<String>,
    /// Whether the metadata takes its space from the first data disk instead.
    shares_disk: bool,
    /// The host's limit, which outlasts a restart.
    space_limit: Arc<hayloft_storage::blocks::SpaceLimit>,
    /// The number of disks created so far, which gives each a unique path.
    disks_created: usize,
    /// Whether the node needs a restart to recover from a fault.
    restart: bool,
    /// Whether bit rot was injected on its disks.
    is_corrupted: bool,
    losses: Losses,
    running: Arc<Mutex<Option<Running>>>,
    /// See [`World::metadata_view`].
    at_crash: Option<Arc<dyn meta::View>>,
}

/// A gateway that is up.
#[derive(Clone)]
pub(super) struct RunningGateway {
    pub(super) env: Env,
    pub(super) gateway: Arc<Gateway>,
    pub(super) k2v: Arc<K2v>,
    pub(super) layout: Arc<LayoutManager>,
    pub(super) membership: Arc<Membership>,
    pub(super) resealer: Arc<Resealer>,
    pub(super) offline: Arc<Offline>,
}

type GatewayHook = Arc<dyn Fn(&RunningGateway) + Send + Sync>;

#[derive(Default)]
struct State {
    hosts: Vec<Host>,
    storage: Vec<Storage>,
    gateways: Vec<Option<RunningGateway>>,
    /// See [`World::on_gateway_start`].
    gateway_hooks: Vec<GatewayHook>,
    /// The roster in the pool's secret.
    pool_roster: Option<SavedRoster>,
    commit_hooks: Vec<commits::CommitHook>,
    round: u32,
    /// The part of [`World::forbidden`] that was counted by node processes which have since crashed.
    forbidden: u64,
    /// The part of [`World::rejections`] that was recorded by gateway processes which have since crashed.
    rejections: Vec<(NodeId, Rejections)>,
    /// Tasks of [`World::spawn_round_task`] that have not ended.
    round_tasks: usize,
    /// Invariant violations that belong to no key's history.
    faults: Vec<String>,
}

/// The cluster; cheap to clone.
#[derive(Clone)]
pub(super) struct World {
    pub(super) log: Log,
    pub(super) network: SimNetwork,
    pub(super) knobs: Arc<Knobs>,
    /// The environment of the test driver, which never crashes.
    pub(super) tester: Env,
    /// Forges the rows in a dishonest node's replies. Unused in runs without such a node.
    pub(super) forger: Forger,
    /// Falsifies the messages of dishonest members.
    pub(super) lies: Lies,
    pub(super) time_bounds: TimeBounds,
    seed: u64,
    pub(super) bug: Option<Bug>,
    state: Arc<Mutex<State>>,
}

/// A node's role in the layout.
pub(super) fn role(zone: usize, capacity: u64) -> LayoutRole {
    LayoutRole { zone: format!("z{zone}"), capacity, tags: Vec::new(), witness: false }
}

/// The number of the zone with this label.
pub(super) fn zone_of(label: &str) -> usize {
    label.get(1..).and_then(|number| number.parse().ok()).unwrap_or_default()
}

pub(super) fn address(host: HostId) -> String {
    format!("host{host}:{PORT}")
}

impl World {
    /// Creates all hosts without starting them. Must be called on a runtime with paused time.
    pub(super) fn new(options: &Options, knobs: Knobs, log: Log) -> Self {
        let start = Instant::now();
        let seed = options.seed;
        let network = SimNetwork::new(rng(seed, "network").next_u64());
        let all = knobs.storage.iter().map(|host| (host, "s")).chain(knobs.gateways.iter().map(|h| (h, "g")));
        let hosts: Vec<Host> = all
            .enumerate()
            .map(|(index, (host, kind))| Host {
                name: format!("{kind}{index}"),
                zone: host.zone,
                key: SigningKey::from_seed(&rng(seed, &format!("key of host {index}")).random()),
                roster: RosterDisk::default(),
                promises: Vec::new(),
                clock: Arc::new(SimClock::new(start, host.clock_offset)),
                tasks: SimTasks::new(0),
                starts: 0,
                env: None,
                status: if knobs.members.joins_later(index) {
                    HostStatus::Applicant
                } else {
                    HostStatus::Member
                },
            })
            .collect();
        for (a, one) in hosts.iter().enumerate() {
            for (b, other) in hosts.iter().enumerate() {
                let (base, jitter) = knobs.latency[one.zone][other.zone];
                network.set_latency(a, b, base, jitter);
                if one.zone != other.zone && knobs.is_behind_nat(b) {
                    network.close((a, b), knobs.nat.inbound);
                }
            }
        }
        network.set_keeps_ports(knobs.nat.keeps_ports);
        let storage = (0..knobs.storage.len()).map(|host| Storage::new(host, &knobs)).collect();
        let tester = Env {
            clock: Arc::new(SimClock::new(start, 0)),
            entropy: Arc::new(SimEntropy::new(rng(seed, "tester").next_u64())),
            tasks: Arc::new(SimTasks::new(seed)),
            net: Arc::new(network.host(hosts.len())),
        };
        for (zone, rate) in knobs.thin.iter().flat_map(|thin| thin.uplinks.iter().enumerate()) {
            let inside = (0..hosts.len()).filter(|host| hosts[*host].zone == zone);
            network.add_uplink(&tester, inside, *rate);
        }
        let time_bounds = TimeBounds::new(log.clone());
        let gateways = vec![None; knobs.gateways.len()];
        let state = State { hosts, storage, gateways, ..State::default() };
        let (bug, state) = (options.bug, Arc::new(Mutex::new(state)));
        let forger = Forger::new(rng(seed, "forger"));
        let lies = Lies::new(log.clone(), tester.clone(), knobs.members.liars.clone(), rng(seed, "lies"));
        let world = Self {
            log,
            network,
            knobs: Arc::new(knobs),
            tester,
            forger,
            lies,
            time_bounds,
            seed,
            bug,
            state,
        };
        world.install_initial_roster();
        for spare in world.storage_hosts().filter(|host| world.knobs.is_spare(*host)) {
            world.set_host_status(spare, HostStatus::Spare);
        }
        world
    }

    pub(super) fn seed(&self) -> u64 {
        self.seed
    }

    /// A random generator that is specific to `purpose` and the current round.
    pub(super) fn rng(&self, purpose: &str) -> StdRng {
        match self.state.lock().round {
            0 => rng(self.seed, purpose),
            round => rng(self.seed, &format!("{purpose}, round {round}")),
        }
    }

    /// Advances to the next round, which gives [`World::rng`] new random streams.
    pub(super) fn next_round(&self) {
        self.state.lock().round += 1;
    }

    /// Numbers of the storage hosts.
    pub(super) fn storage_hosts(&self) -> std::ops::Range<HostId> {
        0..self.knobs.storage.len()
    }

    /// Numbers of the gateways' hosts.
    pub(super) fn gateway_hosts(&self) -> std::ops::Range<HostId> {
        self.storage_hosts().end..self.hosts().end
    }

    /// Numbers of all hosts but the tester.
    pub(super) fn hosts(&self) -> std::ops::Range<HostId> {
        0..self.knobs.storage.len() + self.knobs.gateways.len()
    }

    pub(super) fn name(&self, host: HostId) -> String {
        self.state.lock().hosts[host].name.clone()
    }

    pub(super) fn zone(&self, host: HostId) -> usize {
        self.state.lock().hosts[host].zone
    }

    pub(super) fn id(&self, host: HostId) -> NodeId {
        self.state.lock().hosts[host].key.id()
    }

    pub(super) fn is_up(&self, host: HostId) -> bool {
        self.state.lock().hosts[host].env.is_some()
    }

    pub(super) fn host_status(&self, host: HostId) -> HostStatus {
        self.state.lock().hosts[host].status
    }

    pub(super) fn set_host_status(&self, host: HostId, status: HostStatus) {
        self.state.lock().hosts[host].status = status;
    }

    /// Whether a host stays unavailable even after all faults are healed.
    pub(super) fn is_gone(&self, host: HostId) -> bool {
        matches!(self.host_status(host), HostStatus::Removed | HostStatus::Gone | HostStatus::Spare)
    }

    /// The hosts that have this status.
    pub(super) fn hosts_with_status(&self, status: HostStatus) -> Vec<HostId> {
        self.hosts().filter(|host| self.host_status(*host) == status).collect()
    }

    /// The membership service of a host's daemon, if the daemon is running.
    pub(super) fn membership(&self, host: HostId) -> Option<Arc<Membership>> {
        match host.checked_sub(self.knobs.storage.len()) {
            Some(gateway) => self.running_gateway(gateway).map(|daemon| daemon.membership),
            None => self.node(host).map(|node| node.control.membership.clone()),
        }
    }

    /// The nodes that currently relay, or have helped to punch, a host's connections to other storage nodes.
    pub(super) fn bridges_of(&self, host: HostId) -> Vec<HostId> {
        let Some(membership) = self.membership(host) else { return Vec::new() };
        let pool = membership.cluster().pool();
        let ids: Vec<NodeId> = pool.peers().into_iter().filter_map(|peer| pool.bridge_to(peer)).collect();
        self.storage_hosts().filter(|bridge| *bridge != host && ids.contains(&self.id(*bridge))).collect()
    }

    /// Spawns a task on the test driver. The round does not end until the task has finished.
    pub(super) fn spawn_round_task(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.state.lock().round_tasks += 1;
        let this = self.clone();
        self.tester.spawn(name, async move {
            work.await;
            this.state.lock().round_tasks -= 1;
        });
    }

    pub(super) fn has_round_tasks(&self) -> bool {
        self.state.lock().round_tasks > 0
    }

    /// The gateway by its number among gateways, if it is up.
    pub(super) fn running_gateway(&self, gateway: usize) -> Option<RunningGateway> {
        self.state.lock().gateways[gateway].clone()
    }

    /// A storage node, if it runs.
    pub(super) fn node(&self, host: HostId) -> Option<Arc<Node>> {
        let running = self.state.lock().storage.get(host)?.running.clone();
        running.lock().as_ref().map(|running| running.node.clone())
    }

    /// Whether a running node has partitions that it must copy from the others before it serves them.
    pub(super) fn is_refilling(&self, host: HostId) -> bool {
        self.node(host).is_some_and(|node| !node.control.layout_store.lost().is_empty())
    }

    /// The workers of a storage node, if it runs.
    pub(super) fn background(&self, host: HostId) -> Option<Arc<Background>> {
        let running = self.state.lock().storage.get(host)?.running.clone();
        running.lock().as_ref().map(|running| running.background.clone())
    }

    /// Records a violation that concerns no single key.
    pub(super) fn fail_run(&self, what: String) {
        self.log.event(FAULT, &what);
        self.state.lock().faults.push(what);
    }

    pub(super) fn violations(&self) -> Vec<String> {
        [self.state.lock().faults.clone(), self.time_bounds.violations(), self.lies.violations()].concat()
    }

    /// Sets a host's clock skew, in microseconds.
    pub(super) fn set_clock(&self, host: HostId, offset: i64) {
        self.state.lock().hosts[host].clock.set_offset(offset);
    }

    /// The wall clock that is farthest behind among the storage nodes', in microseconds.
    pub(super) fn earliest_clock(&self) -> u64 {
        let state = self.state.lock();
        let storage = state.hosts.iter().take(self.knobs.storage.len());
        storage.map(|host| host.clock.wall_micros()).min().unwrap_or_default()
    }

    /// Slows a fraction of a host's blocking work by `factor`.
    pub(super) fn set_slowness(&self, host: HostId, factor: u32, fraction: f64) {
        self.state.lock().hosts[host].tasks.set_slowness(factor, fraction);
    }

    /// Pauses or resumes a host.
    pub(super) fn pause(&self, host: HostId, paused: bool) {
        let tasks = self.state.lock().hosts[host].tasks.clone();
        tasks.pause(paused);
        self.time_bounds.record_pause(self.id(host), paused);
    }

    /// Hosts that faults may affect.
    pub(super) fn victims(&self, storage: bool, gateways: bool) -> Vec<HostId> {
        let first = self.knobs.storage.len();
        let wanted = |host: &HostId| if *host < first { storage } else { gateways };
        let may_fail = |host: &HostId| {
            self.knobs.may_fail(*host)
                && !matches!(self.host_status(*host), HostStatus::Applicant | HostStatus::Spare)
        };
        self.hosts().filter(wanted).filter(may_fail).collect()
    }

    fn first_role(&self, host: HostId) -> LayoutRole {
        let zone = self.zone(host);
        match &self.knobs.shares {
            None => {
                let witness = self.knobs.redundancy == Redundancy::Witness && zone == WITNESS_ZONE;
                LayoutRole { witness, ..role(zone, 1 << 40) }
            }
            Some(shares) if shares.shape == Shape::Witness && zone == WITNESS_ZONE => {
                LayoutRole { witness: true, ..role(zone, shares.spool) }
            }
            Some(shares) => role(zone, shares.capacities[host]),
        }
    }

    /// Assigns the initial roles and applies the first layout, through the first gateway.
    pub(super) async fn apply_layout(&self) -> anyhow::Result<()> {
        let daemon = self.running_gateway(0).context("the first gateway is down")?;
        let roles: Vec<_> =
            (0..self.knobs.roles).map(|host| (self.id(host), self.first_role(host))).collect();
        let coding = self.knobs.redundancy == Redundancy::Coding
            || self
                .knobs
                .shares
                .as_ref()
                .is_some_and(|shares| matches!(shares.shape, Shape::Halves | Shape::Mixed));
        for _ in 0..100 {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let stage = |staged: &mut StagedChanges, stamp| {
                for (node, role) in &roles {
                    staged.stage_role(*node, Some(role.clone()), stamp);
                }
                let parameters = Parameters { coding, replication_factor: self.knobs.copies, ..PARAMETERS };
                if parameters != PARAMETERS {
                    staged.stage_parameters(parameters, stamp);
                }
            };
            if let Err(error) = daemon.layout.stage(stage).await {
                self.log.event("t", format!("staging: {error}"));
                continue;
            }
            match daemon.layout.apply(1).await {
                Ok(applied) => {
                    let epoch = applied.active.epoch;
                    self.log.event("t", format!("layout 1 is active, epoch {epoch}"));
                    return Ok(());
                }
                Err(error) => self.log.event("t", format!("applying: {error}")),
            }
        }
        anyhow::bail!("no layout could be applied on a healthy cluster; zones: {ZONES}")
    }
}
