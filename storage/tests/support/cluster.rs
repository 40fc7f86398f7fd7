//! Clusters of [`Machine`]s: forming them, changing their layout, and crashing and restarting their nodes.

use super::traffic::Traffic;
use super::{FAST_POLL, Machine, TIMEOUT, keys, poll_until, retry, rows, until};
use crate::blocks_support::without_reserve;
use hayloft_common::config::Peer;
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Ballot, Parameters, Phase, Role, ZoneRedundancy, compute};
use hayloft_common::schema::TableId;
use hayloft_proto_rpc::cluster::Cluster;
use hayloft_proto_rpc::membership::layout_consensus::Agreement;
use hayloft_storage::daemon::Running;
use hayloft_storage::disk::MemoryDisk;
use hayloft_storage::meta::Space;
use hayloft_storage::node::Node;
use hayloft_storage::tables::queue::{self, Kind};
use hayloft_storage::workers::Settings;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

/// The partition bits of the layouts from [`join`] and [`TestCluster::apply`].
pub(crate) const BITS: u8 = 4;

/// Settings with short delays for all background work.
pub(crate) fn short_delays() -> Settings {
    let ms = Duration::from_millis;
    Settings {
        anti_entropy_interval: ms(500),
        drop_delay: ms(50),
        takeover_delay: ms(600),
        block_grace: ms(100),
        tombstone_delay: ms(200),
        tombstone_settle: ms(100),
        // A test fails if a busy machine delays a commit or a renewal for this long.
        uncommitted_age: ms(4000),
        down_after: ms(2000),
        ..Settings::default()
    }
}

/// As [`short_delays`] without anti-entropy, so that a row stays on the nodes to which it was sent.
pub(crate) fn isolated() -> Settings {
    Settings { anti_entropy_interval: Duration::from_hours(1), ..short_delays() }
}

/// An unshared loopback address, so that a restarted node finds its port free. Linux answers on all of 127.0.0.0/8, and
/// outgoing connections use 127.0.0.1.
fn own_address() -> String {
    static NEXT: AtomicU8 = AtomicU8::new(0);
    // Tests run in threads of one process, or each in its own.
    let [.., high, low] = std::process::id().to_be_bytes();
    let own = 1 + NEXT.fetch_add(1, Ordering::Relaxed) % 254;
    if cfg!(target_os = "linux") { format!("127.{own}.{high}.{low}:0") } else { "127.0.0.1:0".into() }
}

fn role(zone: usize) -> Role {
    Role { zone: format!("z{zone}"), capacity: 1 << 40, tags: vec![], witness: false }
}

/// Installs a first layout, without consensus, in which every node holds every partition. Returns its epoch.
async fn install_layout(nodes: Vec<&Arc<Node>>, bits: u8, coding: bool) -> u64 {
    let parameters =
        Parameters { replication_factor: nodes.len(), zone_redundancy: ZoneRedundancy::Maximum, coding };
    let roles = nodes.iter().enumerate().map(|(i, node)| (node.id, role(i))).collect();
    let first = compute(None, &roles, &parameters, bits).unwrap().0;
    let layout = ActiveLayout::empty(parameters, bits).introduce(first).unwrap();
    // A node that did not vote on its first layout assumes that it lost its metadata. All nodes vote before any of them
    // learns the layout, because gossip then spreads it.
    for node in &nodes {
        node.control.layout_store.prepare(layout.epoch, Ballot::ZERO.next(1)).await.unwrap();
    }
    for node in &nodes {
        assert!(node.control.cluster.learn(layout.clone()).await);
    }
    layout.epoch
}

/// Gives the nodes each other's addresses, and a layout in which every node holds every partition.
pub(crate) async fn join(running: &[Running], coding: bool) {
    for one in running {
        for other in running.iter().filter(|other| other.node.id != one.node.id) {
            one.node.control.cluster.pool().set_addresses(other.node.id, vec![other.rpc_addr().to_owned()]);
        }
    }
    install_layout(running.iter().map(|one| &one.node).collect(), BITS, coding).await;
}

/// Starts the machines and joins them, without erasure coding. The caller owns the processes.
pub(crate) async fn start_all(machines: &[Machine]) -> Vec<Running> {
    let mut running = Vec::new();
    for machine in machines {
        running.push(machine.start().await);
    }
    join(&running, false).await;
    running
}

/// Machines that find each other by gossip and keep their addresses across crashes.
pub(crate) struct TestCluster {
    pub(crate) machines: Vec<Machine>,
    /// The data disk of each machine.
    pub(crate) disks: Vec<MemoryDisk>,
    pub(crate) traffic: Traffic,
}

impl TestCluster {
    /// `count` nodes without a layout.
    pub(crate) async fn boot(count: usize, settings: Settings, max_backoff: Duration) -> Self {
        let disks = (0..count).map(|i| MemoryDisk::new(format!("disk{i}"))).collect();
        let mut cluster = Self { machines: Vec::new(), disks, traffic: Traffic::default() };
        for i in 0..count {
            let mut machine = Machine::in_memory([&cluster.disks[i]]);
            machine.settings = settings.clone();
            machine.blocks = without_reserve();
            machine.rpc.back_off = BackOff { first: Duration::from_millis(100), longest: max_backoff };
            machine.hostname = format!("node{i}");
            machine.address = own_address();
            cluster.machines.push(machine);
            cluster.restart(i).await;
        }
        cluster
    }

    /// Three connected nodes, each of which holds all four partitions.
    pub(crate) async fn start(settings: Settings) -> Self {
        let cluster = Self::boot(3, settings, Duration::from_millis(200)).await;
        let epoch = install_layout(cluster.up().collect(), 2, false).await;
        assert!(cluster.up().all(|node| node.control.cluster.layout().epoch == epoch));
        cluster.until_connected().await;
        cluster
    }

    /// `count` nodes, of which the first three get roles in a first layout, by consensus.
    pub(crate) async fn with_three_members(count: usize, replication_factor: usize) -> Self {
        let (down_after, tombstone_settle) = (Duration::from_secs(3), Duration::from_millis(100));
        let settings = Settings { down_after, tombstone_settle, ..Settings::default() };
        let cluster = Self::boot(count, settings, Duration::from_millis(500)).await;
        cluster.apply(&[0, 1, 2], replication_factor).await;
        cluster
    }

    /// Starts a node that is down, with the running nodes as its bootstrap peers.
    pub(crate) async fn restart(&mut self, i: usize) {
        let bootstrap = self.running().map(|peer| Peer { id: None, addr: peer.rpc_addr().into() }).collect();
        let machine = &mut self.machines[i];
        machine.bootstrap = bootstrap;
        // An aborted listener holds its port until the runtime drops the task.
        until("the address is free", || std::net::TcpListener::bind(&machine.address).is_ok()).await;
        machine.address = machine.boot(self.traffic.env()).await.rpc_addr().into();
    }

    /// Cuts a node's power. All unsynced metadata is lost.
    pub(crate) fn crash(&mut self, i: usize) {
        self.machines[i].kill();
        self.machines[i].metadata.crash(0);
        self.disks[i].crash(1);
    }

    /// Kills a node, lets its work on other threads end, and then cuts its power. One unsynced metadata batch survives.
    pub(crate) async fn take_down(&mut self, i: usize) {
        self.machines[i].kill();
        tokio::time::sleep(Duration::from_millis(200)).await;
        self.machines[i].metadata.crash(1);
        self.disks[i].crash(1);
    }

    pub(crate) fn node(&self, i: usize) -> &Arc<Node> {
        self.machines[i].node()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Running> {
        self.machines.iter().filter_map(|machine| machine.running.as_ref())
    }

    pub(crate) fn up(&self) -> impl Iterator<Item = &Arc<Node>> {
        self.running().map(|running| &running.node)
    }

    /// The RPC client of the first running node.
    pub(crate) fn client(&self) -> &Arc<Cluster> {
        &self.up().next().unwrap().control.cluster
    }

    pub(crate) async fn until_connected(&self) {
        let is_connected = |node: &Arc<Node>| {
            self.up().all(|peer| node.control.cluster.pool().peer_stats(peer.id).connected)
        };
        self.until_all("all nodes are connected", is_connected).await;
    }

    /// Waits until `done` holds on every running node. A timeout prints their rows, queues and workers.
    pub(crate) async fn until_all(&self, what: &str, done: impl Fn(&Arc<Node>) -> bool) {
        if !poll_until(TIMEOUT, FAST_POLL, async || self.up().all(&done)).await {
            for running in self.running() {
                eprintln!("{}: {}", running.node.id.short(), describe(running));
            }
            panic!("timed out: {what}");
        }
    }

    /// Applies a layout by consensus, with each member in its own zone.
    pub(crate) async fn apply(&self, members: &[usize], replication_factor: usize) {
        let roles: BTreeMap<NodeId, Role> =
            members.iter().map(|&i| (self.machines[i].id(), role(i))).collect();
        let parameters =
            Parameters { replication_factor, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
        self.agree(|before| {
            let layout = compute(Some(before.newest()), &roles, &parameters, BITS).unwrap().0;
            before.apply(layout).unwrap()
        })
        .await;
    }

    /// Lets the current layout change proceed without a node.
    pub(crate) async fn skip(&self, i: usize) {
        let dead = BTreeSet::from([self.machines[i].id()]);
        self.agree(|before| before.skip(&dead).unwrap()).await;
    }

    async fn agree(&self, next: impl Fn(&ActiveLayout) -> ActiveLayout) {
        let node = self.up().next().unwrap();
        retry("a layout is agreed on", async || {
            let before = node.control.cluster.layout();
            let agreed = Agreement::new(node.control.membership.clone()).agree(&before, next(&before)).await;
            agreed.inspect_err(|error| eprintln!("{error}")).is_ok()
        })
        .await;
    }

    /// Waits until every running node has finished the change to layout `version`.
    pub(crate) async fn until_stable(&self, version: u64) {
        retry("the layout is stable", async || {
            let mut layouts = self.up().map(|node| node.control.cluster.layout());
            layouts.all(|layout| layout.phase == Phase::Stable && layout.current.version == version)
        })
        .await;
    }
}

fn describe(running: &Running) -> String {
    let node = &running.node;
    let tables: Vec<String> = TableId::ALL
        .into_iter()
        .map(|table| (table, rows(node, table)))
        .filter(|(_, rows)| rows.0 > 0)
        .map(|(table, (all, live))| format!("{} {all} ({live} live)", table.name()))
        .collect();
    let queue: Vec<String> = Kind::ALL
        .into_iter()
        .flat_map(|kind| queue::read(&*node.rows.engine, &kind.range(), 10).unwrap())
        .map(|(_, entry)| format!("{:?} of {} ms ago", entry.work, node.env.wall_millis() - entry.queued_ms))
        .collect();
    let mut workers = Vec::new();
    for slot in running.background.workers.list() {
        let status = slot.report.status();
        workers.push(format!("{}: {:?} {:?}", slot.name, status.last_error, status.notes));
    }
    let blocks = keys(node, Space::BlockIndex).len();
    format!("rows {tables:?}, {blocks} blocks, queue {queue:#?}, workers {workers:#?}")
}
