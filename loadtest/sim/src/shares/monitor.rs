//! Checks that every block with an acknowledged reference would survive the loss of a zone (invariant P3, [`check::shares`]). The check runs after
//! every commit that could break the invariant, at every layout epoch, and whenever a node has restarted.
//!
//! A gateway writes the row of an object or part only after the references of its blocks were acknowledged. So a reference counts as acknowledged
//! from the first commit of such a row on any node, and as live until any node commits its tombstone.

use super::holdings;
use crate::clients::SimContext;
use crate::faults::ledger::Ledger;
use crate::inspect::open_row;
use crate::net::HostId;
use crate::world::{Commit, World};
use anyhow::Context as _;
use bytes::Bytes;
use hayloft_common::crypt::Keys;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::layout::{ActiveLayout, Share};
use hayloft_common::schema::{BlockEntry, ObjectData, ObjectRow, PartRow, TableId};
use hayloft_loadtest_core::check;
use hayloft_storage::meta::{Space, View};
use hayloft_storage::tables::stored::Stored;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::broadcast;

/// How often the nodes are polled for layout changes and restarts.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The capacity of the event channel. A listener that lags further behind misses events.
const EVENT_BUFFER: usize = 64;

/// A moment after which a fault is most likely to do harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// A client's write of blocks was acknowledged.
    Acknowledgement,
    /// A node has reduced its copy of a referenced block to a fragment, or dropped it.
    Trim { host: HostId, block: Hash },
    /// A layout change has begun, or reached its next phase.
    Phase,
}

#[derive(Default)]
struct State {
    /// The newest layout that any node has adopted.
    layout: Option<Arc<ActiveLayout>>,
    /// The acknowledged, live references of each block.
    acknowledged: BTreeMap<Hash, BTreeSet<VersionId>>,
    /// The versions whose rows were seen.
    versions: BTreeSet<VersionId>,
    deleted: BTreeSet<(Hash, VersionId)>,
    /// For each key, the blocks of its most recently observed version.
    objects: BTreeMap<String, Vec<Hash>>,
    /// The blocks with a reported violation. Each is reported once, because a violation usually persists.
    reported: BTreeSet<Hash>,
}

/// Observes all commits to check the invariant, and publishes [`Event`]s by which faults are timed. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Monitor {
    pub(super) ctx: SimContext,
    /// The nodes that have lost data, and are therefore exempt from the check.
    pub(super) ledger: Ledger,
    state: Arc<Mutex<State>>,
    keys: Arc<OnceLock<Option<Keys>>>,
    events: broadcast::Sender<Event>,
}

impl Monitor {
    /// Must be called before any node starts.
    pub(crate) fn start(ctx: &SimContext) -> Self {
        let monitor = Self {
            ctx: ctx.clone(),
            ledger: Ledger::new(1),
            state: Arc::default(),
            keys: Arc::default(),
            events: broadcast::channel(EVENT_BUFFER).0,
        };
        let this = monitor.clone();
        ctx.world.on_commit(move |commit| this.report(this.observe(commit)));
        ctx.world.tester.spawn("share monitor", monitor.clone().poll());
        monitor
    }

    pub(super) fn world(&self) -> &World {
        &self.ctx.world
    }

    pub(super) fn announce(&self, event: Event) {
        // Sending fails if there is no listener, which is normal.
        let _ = self.events.send(event);
    }

    /// Waits for the next event that satisfies `wanted`. Returns `None` after `timeout`.
    pub(super) async fn next(&self, timeout: Duration, wanted: impl Fn(Event) -> bool) -> Option<Event> {
        let mut events = self.events.subscribe();
        let next = async {
            loop {
                // The channel cannot close while `self` holds a sender. An error only means that events were missed, so keep waiting.
                if let Ok(event) = events.recv().await
                    && wanted(event)
                {
                    return event;
                }
            }
        };
        tokio::time::timeout(timeout, next).await.ok()
    }

    /// The blocks that have acknowledged, live references.
    pub(super) fn blocks(&self) -> Vec<Hash> {
        let state = self.state.lock();
        state
            .acknowledged
            .iter()
            .filter(|(_, versions)| !versions.is_empty())
            .map(|(block, _)| *block)
            .collect()
    }

    pub(super) fn blocks_of(&self, key: &str) -> Vec<Hash> {
        self.state.lock().objects.get(key).cloned().unwrap_or_default()
    }

    /// The newest layout that any node has adopted.
    pub(super) fn layout(&self) -> Option<Arc<ActiveLayout>> {
        let world = self.world();
        let running = world.storage_hosts().filter_map(|host| world.node(host));
        let adopted: Vec<_> = running.map(|node| node.control.cluster.layout()).collect();
        let mut state = self.state.lock();
        state.layout = adopted.into_iter().chain(state.layout.take()).max_by_key(|layout| layout.epoch);
        state.layout.clone()
    }

    async fn poll(self) {
        let (mut epoch, mut running) = (0, Vec::new());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let world = self.world();
            let now_running: Vec<HostId> =
                world.storage_hosts().filter(|host| world.node(*host).is_some()).collect();
            let has_started = now_running.iter().any(|host| !running.contains(host));
            running = now_running;
            let Some(layout) = self.layout() else { continue };
            let is_new_epoch = std::mem::replace(&mut epoch, layout.epoch) != layout.epoch;
            if is_new_epoch {
                let (version, phase) = (layout.current.version, layout.phase);
                world.log.event("t", format!("epoch {epoch}: version {version} is {phase:?}"));
                self.ctx.tally("shares: layout epochs");
                self.announce(Event::Phase);
            }
            if is_new_epoch || has_started {
                self.check_all();
            }
        }
    }

    pub(super) fn check_all(&self) {
        self.report(self.blocks().iter().try_for_each(|block| self.check(block)));
    }

    fn report(&self, result: anyhow::Result<()>) {
        if let Err(error) = result {
            self.world().fail_run(format!("P3 cannot be checked: {error:#}"));
        }
    }

    fn observe(&self, commit: &Commit<'_>) -> anyhow::Result<()> {
        let mut affected = BTreeSet::new();
        for (space, key, value) in commit.batch.iter() {
            match (space, value) {
                (Space::BlockIndex, _) => affected.extend(self.observe_index(commit, key)?),
                (Space::Table(TableId::BlockRef), Some(value)) => {
                    let row = holdings::reference(key, value)?;
                    if row.deleted {
                        let mut state = self.state.lock();
                        state.acknowledged.entry(row.block).or_default().remove(&row.version);
                        state.deleted.insert((row.block, row.version));
                    }
                }
                (Space::Table(TableId::BlockRef), None) => {
                    if let Some(value) = commit.before.get(space, key)? {
                        affected.insert(holdings::reference(key, &value)?.block);
                    }
                }
                (Space::Table(TableId::Object), Some(value)) => {
                    affected.extend(self.observe_object(commit.after, key, value)?);
                }
                (Space::Table(TableId::Part), Some(value)) => {
                    let stored = Stored::parse(TableId::Part, key, value)?;
                    let row: PartRow = open_row(commit.after, self.keys(), &stored, key)?;
                    if let Some(part) = row.live() {
                        affected.extend(self.acknowledge(part.id, &part.blocks));
                    }
                }
                _ => {}
            }
        }
        affected.iter().try_for_each(|block| self.check(block))
    }

    fn keys(&self) -> Option<&Keys> {
        self.keys.get()?.as_ref()
    }

    /// Takes the keys of an encrypted cluster from a gateway, before the first object is written.
    pub(super) fn learn_keys(&self) {
        self.keys.get_or_init(|| self.world().cluster_keys());
    }

    /// Handles a change of the block index. Returns the block for checking if its existing entry was replaced or removed.
    fn observe_index(&self, commit: &Commit<'_>, key: &[u8]) -> anyhow::Result<Option<Hash>> {
        let block = Hash(key.try_into().context("a key of the block index is not a hash")?);
        let (host, world) = (commit.host, self.world());
        let before = holdings::indexed_share(commit.before, &block)?;
        let after = holdings::indexed_share(commit.after, &block)?;
        if before != after {
            world.log.event(&world.name(host), format!("block {block}: from {before} to {after}"));
        }
        if !after.covers(before) {
            if holdings::references(commit.after, world.knobs.partition_bits, &block)?.is_empty() {
                self.ctx.tally("shares: releases");
            } else if !self.ledger.has_lost(host) {
                let to = if after == Share::Nothing { "nothing" } else { "a fragment" };
                self.ctx.tally(&format!("shares: trims to {to}"));
                self.announce(Event::Trim { host, block });
            }
        }
        Ok((before != Share::Nothing).then_some(block))
    }

    /// The blocks of an object's version, if the version is new.
    fn observe_object(&self, view: &dyn View, key: &[u8], value: &Bytes) -> anyhow::Result<Vec<Hash>> {
        let stored = Stored::parse(TableId::Object, key, value)?;
        let row: ObjectRow = open_row(view, self.keys(), &stored, key)?;
        let Some(version) = row.live() else { return Ok(Vec::new()) };
        let entries = match version.detail.as_ref().map(|detail| &detail.data) {
            Some(ObjectData::Blocks(entries) | ObjectData::Manifest { first: entries, .. }) => &entries[..],
            _ => &[],
        };
        let blocks = self.acknowledge(version.blocks_id(), entries);
        if !blocks.is_empty() {
            self.state.lock().objects.insert(row.key.clone(), blocks.clone());
        }
        Ok(blocks)
    }

    /// Records a version's block references as acknowledged. Returns its blocks, or none if the version was already recorded.
    fn acknowledge(&self, version: VersionId, entries: &[BlockEntry]) -> Vec<Hash> {
        let mut state = self.state.lock();
        if !state.versions.insert(version) {
            return Vec::new();
        }
        for entry in entries {
            if !state.deleted.contains(&(entry.hash, version)) {
                state.acknowledged.entry(entry.hash).or_default().insert(version);
            }
        }
        entries.iter().map(|entry| entry.hash).collect()
    }

    fn check(&self, block: &Hash) -> anyhow::Result<()> {
        let (world, Some(active)) = (self.world(), self.layout()) else { return Ok(()) };
        let (layout, partition) = (active.read_layout(), active.partition_of_key(&block.0));
        let acknowledged = {
            let state = self.state.lock();
            state
                .acknowledged
                .get(block)
                .filter(|_| !state.reported.contains(block))
                .cloned()
                .unwrap_or_default()
        };
        if acknowledged.is_empty() || !layout.has_shares(partition) {
            return Ok(());
        }
        let members = world.storage_hosts().filter(|host| layout.holds(world.id(*host), partition));
        let members =
            members.map(|host| holdings::holder(world, layout, host, block, self.ledger.has_lost(host)));
        self.ctx.tally("shares: checks of P3");
        for violation in check::shares(block, &acknowledged, &members.collect::<anyhow::Result<Vec<_>>>()?) {
            self.state.lock().reported.insert(*block);
            world.fail_run(format!("{violation} (epoch {}, {:?})", active.epoch, active.phase));
        }
        Ok(())
    }
}
