//! Epochs: which layouts serve reads and writes during a layout change (`common/docs/design.md`, "Layout").
//!
//! A change from version v to v+1 passes through these phases, each with a higher epoch: stable v → introduced v+1 → synced v+1 → stable
//! v+1. For the conditions that end a phase, see [`super::progress`].
//!
//! A write needs a quorum in every write set, and a read needs a quorum of the read set. A read therefore sees every write that was
//! acknowledged in the same or an adjacent epoch. A node refuses requests whose epoch is below its own.
//!
//! Layouts applied during a change are queued, each building on the previous one. Queueing a layout and skipping nodes also start new epochs, so all
//! members see these events in the same order. So does abandoning a change (`abandon.rs`).

mod abandon;

use super::assignment::Layout;
use super::error::{InvalidLayout, LookupError};
use super::partition::Partition;
use super::quorum::{ConsistencyMode, read_quorum};
use super::role::Parameters;
use super::share::Share;
use super::signature::Endorsement;
use crate::codec::{Format, encode};
use crate::hash::Hash;
use crate::id::NodeId;
use crate::schema::StorageClass;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The maximum number of layouts queued behind the change in progress.
pub const MAX_QUEUED: usize = 8;
/// Largest encoded state with its queue, in bytes: it must fit in one request header.
const MAX_ENCODED: usize = 3 << 20;

/// The phase of the transition to the current layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(rename = "LayoutPhase")]
pub enum Phase {
    /// Only the current layout is in use.
    Stable,
    /// Writes go to both the old and the current layout; reads use the old one.
    Introduced,
    /// Every new copy is complete. Writes go to both layouts; reads use the current one.
    Synced,
}

/// The active layout, with the epoch that every data request carries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Wire")]
pub struct ActiveLayout {
    /// Rises by one with every change of layout, phase, queue or skipped nodes; 0 while no layout is applied.
    pub epoch: u64,
    pub phase: Phase,
    /// The previous layout during a change; `None` when stable.
    pub old: Option<Layout>,
    pub current: Layout,
    /// Layouts applied during a change. Each builds on the previous one, and the first on the current layout.
    pub queued: Vec<Layout>,
    /// Nodes that the operator gave up waiting for in the change under way; empty when stable.
    pub skipped: BTreeSet<NodeId>,
    /// For each partition, the version in which its replica set last changed. A node that missed some versions uses this to detect
    /// that it may have been removed from the set and added again.
    pub set_since: Vec<u64>,
    #[serde(skip_serializing_if = "Endorsement::is_none")]
    pub signature: Endorsement,
}

#[derive(Deserialize)]
#[serde(rename = "ActiveLayout")]
struct Wire {
    epoch: u64,
    phase: Phase,
    old: Option<Layout>,
    current: Layout,
    #[serde(default)]
    queued: Vec<Layout>,
    #[serde(default)]
    skipped: BTreeSet<NodeId>,
    #[serde(default)]
    set_since: Vec<u64>,
    #[serde(default)]
    signature: Endorsement,
}

impl ActiveLayout {
    /// Epoch 0: no layout applied.
    pub fn empty(parameters: Parameters, bits: u8) -> Self {
        Self {
            epoch: 0,
            phase: Phase::Stable,
            old: None,
            current: Layout::empty(parameters, bits),
            queued: Vec::new(),
            skipped: BTreeSet::new(),
            set_since: Vec::new(),
            signature: Endorsement::default(),
        }
    }

    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Whether no layout was applied yet.
    pub fn is_empty(&self) -> bool {
        self.current.is_empty()
    }

    /// Whether a change is in progress or queued, so that the phase still needs to be advanced.
    pub fn is_changing(&self) -> bool {
        self.phase != Phase::Stable || !self.queued.is_empty()
    }

    /// The base for the next applied layout: the last queued layout, or else the current one.
    pub fn newest(&self) -> &Layout {
        self.queued.last().unwrap_or(&self.current)
    }

    /// The replica sets in which a write needs a quorum: the current one, and also the old one if it differs.
    pub fn write_sets(&self, partition: Partition) -> Result<Vec<Vec<NodeId>>, LookupError> {
        let current = self.current.nodes_of(partition)?;
        let mut sets = Vec::with_capacity(2);
        if let Some(old) = &self.old {
            let old = old.nodes_of(partition)?;
            if old != current {
                sets.push(old);
            }
        }
        sets.push(current);
        Ok(sets)
    }

    /// The replica set in which a read needs a quorum.
    pub fn read_set(&self, partition: Partition) -> Result<Vec<NodeId>, LookupError> {
        self.read_layout().nodes_of(partition)
    }

    /// The layout that reads go to: the old one until every new copy is complete.
    pub fn read_layout(&self) -> &Layout {
        match (self.phase, &self.old) {
            (Phase::Introduced, Some(old)) => old,
            _ => &self.current,
        }
    }

    /// The partition that `hash` maps to; the same in every live layout.
    pub fn partition_of(&self, hash: &Hash) -> Partition {
        self.current.partition_of(hash)
    }

    /// The partition of the rows under partition key `pk`; the same in every live layout.
    pub fn partition_of_key(&self, pk: &[u8]) -> Partition {
        self.current.partition_of_key(pk)
    }

    /// Every node with a role in a live layout, in order of id. Queued layouts are not live.
    pub fn storage_nodes(&self) -> Vec<NodeId> {
        let Some(old) = &self.old else { return self.current.nodes.clone() };
        self.current.nodes.iter().chain(&old.nodes).copied().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Whether a node has a role in a live or queued layout.
    pub fn has_role(&self, node: NodeId) -> bool {
        self.live().chain(&self.queued).any(|layout| layout.roles.contains_key(&node))
    }

    /// Whether a node holds `partition` in any live layout: it accepts writes for it.
    pub fn holds(&self, node: NodeId, partition: Partition) -> bool {
        self.live().any(|layout| layout.holds(node, partition))
    }

    /// The partitions that a node holds in any live layout.
    pub fn held_by(&self, node: NodeId) -> impl Iterator<Item = Partition> {
        let all = (0..self.current.partitions()).map(|number| Partition(number as u16));
        all.filter(move |partition| self.holds(node, *partition))
    }

    /// The layouts that writes go to: the old one during a change, and the current one.
    pub fn live(&self) -> impl Iterator<Item = &Layout> {
        self.old.iter().chain([&self.current])
    }

    /// The share (whole block, fragment or nothing) that `node` should store of a block of this class. During a change it covers both
    /// the old and the new share.
    pub fn target_share(&self, node: NodeId, partition: Partition, class: StorageClass) -> Share {
        self.live().map(|layout| layout.share(node, partition, class)).fold(Share::Nothing, Share::join)
    }

    /// The minimum share that `node` stores of any referenced block. It depends on the layout alone, so other nodes may rely on it.
    pub fn minimum_share(&self, node: NodeId, partition: Partition) -> Share {
        self.target_share(node, partition, StorageClass::Coded)
    }

    /// Whether some node may keep less than the whole of a block of `partition`, in any live layout.
    pub fn has_shares(&self, partition: Partition) -> bool {
        self.live().any(|layout| layout.has_shares(partition))
    }

    /// Whether the change in progress alters the nodes or shares of `partition`, or replaces an abandoned change that altered its nodes. A
    /// member that missed both changes cannot tell that it stayed in the set, so the others must complete the partition without it.
    pub fn is_changed(&self, partition: Partition) -> bool {
        self.old.as_ref().is_some_and(|old| {
            !old.same_placement(&self.current, partition)
                || self.follows_abandoned_change() && self.set_since(partition) > old.version
        })
    }

    /// The partitions that the change under way affects, ascending; none when stable.
    pub fn changed_partitions(&self) -> Vec<Partition> {
        let all = (0..self.current.partitions()).map(|p| Partition(p as u16));
        all.filter(|p| self.is_changed(*p)).collect()
    }

    /// The version in which the replica set of `partition` last changed.
    pub fn set_since(&self, partition: Partition) -> u64 {
        self.set_since.get(usize::from(partition.0)).copied().unwrap_or(self.current.version)
    }

    /// Returns the next epoch, in which `next` is active immediately. This is valid only for a cluster's first layout, when there is no
    /// data to move. Later layouts use [`ActiveLayout::introduce`].
    pub fn replace(&self, next: Layout) -> Result<Self, InvalidLayout> {
        let set_since = self.compute_set_since(&next);
        Self { epoch: self.next_epoch(), set_since, current: next, ..self.stable() }.validated_after(self)
    }

    /// Returns the next epoch, which starts the change to `next`. The phase must be stable and the queue empty. A cluster's first layout
    /// takes effect immediately, because there is no data to move.
    pub fn introduce(&self, next: Layout) -> Result<Self, InvalidLayout> {
        if self.is_empty() {
            return self.replace(next);
        }
        self.changing_to(next).validated_after(self)
    }

    /// The first epoch of the change to `next`, not yet validated.
    fn changing_to(&self, next: Layout) -> Self {
        let (epoch, set_since) = (self.next_epoch(), self.compute_set_since(&next));
        let old = Some(self.current.clone());
        Self { epoch, phase: Phase::Introduced, old, current: next, set_since, ..self.clone() }
    }

    /// The next epoch, in which `next` waits for the change under way to end.
    pub fn queue(&self, next: Layout) -> Result<Self, InvalidLayout> {
        let mut queued = self.queued.clone();
        queued.push(next);
        let after = Self { epoch: self.next_epoch(), queued, ..self.clone() }.validated_after(self)?;
        if encode(&after).len() > MAX_ENCODED {
            return Err(InvalidLayout(
                "the queued layouts exceed the size limit; wait for the current change to finish".into(),
            ));
        }
        Ok(after)
    }

    /// The next epoch after applying `next`, which is introduced, or queued if another change is in progress.
    pub fn apply(&self, next: Layout) -> Result<Self, InvalidLayout> {
        if self.is_changing() { self.queue(next) } else { self.introduce(next) }
    }

    /// The next epoch, with `nodes` added to those that the current change does not wait for.
    pub fn skip(&self, nodes: &BTreeSet<NodeId>) -> Result<Self, InvalidLayout> {
        let skipped = self.skipped.union(nodes).copied().collect();
        Self { epoch: self.next_epoch(), skipped, ..self.clone() }.validated_after(self)
    }

    /// The next epoch, once the current phase is complete ([`super::may_advance`]): introduced → synced →
    /// stable → introduced (for the first queued layout).
    pub fn next_phase(&self) -> Result<Self, InvalidLayout> {
        match self.phase {
            Phase::Introduced => self.synced(),
            Phase::Synced => self.finish(),
            Phase::Stable => {
                let (first, rest) =
                    self.queued.split_first().ok_or_else(|| InvalidLayout("no layout is queued".into()))?;
                let next = self.changing_to(first.clone());
                Self { queued: rest.to_vec(), skipped: BTreeSet::new(), ..next }.validated_after(self)
            }
        }
    }

    /// The next epoch, once every new copy is complete.
    pub fn synced(&self) -> Result<Self, InvalidLayout> {
        Self { epoch: self.next_epoch(), phase: Phase::Synced, ..self.clone() }.validated_after(self)
    }

    /// The next epoch, once every node of both layouts has adopted the synced phase. It drops the old layout.
    pub fn finish(&self) -> Result<Self, InvalidLayout> {
        Self { epoch: self.next_epoch(), ..self.stable() }.validated_after(self)
    }

    fn stable(&self) -> Self {
        Self { phase: Phase::Stable, old: None, skipped: BTreeSet::new(), ..self.clone() }
    }

    fn next_epoch(&self) -> u64 {
        self.epoch.saturating_add(1)
    }

    /// Computes the `set_since` field for the epoch in which `next` becomes the current layout.
    fn compute_set_since(&self, next: &Layout) -> Vec<u64> {
        let since = |p: usize| {
            let partition = Partition(p as u16);
            let same = !self.is_empty() && self.current.nodes_of(partition) == next.nodes_of(partition);
            if same { self.set_since(partition) } else { next.version }
        };
        (0..next.partitions()).map(since).collect()
    }

    fn validated_after(self, before: &Self) -> Result<Self, InvalidLayout> {
        self.check_follows(before)?;
        Ok(self.unsigned())
    }

    fn unsigned(self) -> Self {
        Self { signature: Endorsement::default(), ..self }
    }

    /// Checks that this may be the very next epoch after `before`.
    pub fn check_follows(&self, before: &Self) -> Result<(), InvalidLayout> {
        let fail = |why: String| Err(InvalidLayout(why));
        self.validate()?;
        if before.epoch.checked_add(1) != Some(self.epoch) {
            return fail(format!("epoch {} does not follow epoch {}", self.epoch, before.epoch));
        }
        if !before.is_empty() && before.current.bits != self.current.bits {
            return fail("the number of partitions cannot change".into());
        }
        let same = self.current == before.current && self.set_since == before.set_since;
        let is_valid = match (before.phase, self.phase) {
            (Phase::Stable, Phase::Stable) if before.is_empty() => {
                self.current.version == 1
                    && self.queued.is_empty()
                    && self.set_since == before.compute_set_since(&self.current)
            }
            (Phase::Stable, Phase::Introduced) => self.is_valid_introduction(before),
            (Phase::Introduced, Phase::Introduced) if !same => self.is_valid_abandonment(before),
            (Phase::Introduced, Phase::Synced) => {
                same && self.old == before.old
                    && self.queued == before.queued
                    && self.skipped == before.skipped
            }
            (Phase::Synced, Phase::Stable) => same && self.queued == before.queued,
            (old_phase, new_phase) if old_phase == new_phase && same && self.old == before.old => {
                self.is_valid_enqueue(before) || self.is_valid_skip(before)
            }
            _ => false,
        };
        if is_valid {
            return Ok(());
        }
        fail(format!(
            "version {} ({:?}, {} queued) cannot follow version {} ({:?}, {} queued)",
            self.current.version,
            self.phase,
            self.queued.len(),
            before.current.version,
            before.phase,
            before.queued.len(),
        ))
    }

    fn is_valid_introduction(&self, before: &Self) -> bool {
        let is_next_in_queue = match before.queued.split_first() {
            Some((first, rest)) => self.current == *first && self.queued == rest,
            None => self.queued.is_empty(),
        };
        is_next_in_queue
            && !self.follows_abandoned_change()
            && self.old.as_ref() == Some(&before.current)
            && self.skipped.is_empty()
            && self.set_since == before.compute_set_since(&self.current)
    }

    fn is_valid_enqueue(&self, before: &Self) -> bool {
        before.is_changing()
            && self.skipped == before.skipped
            && self.queued.len() == before.queued.len() + 1
            && self.queued.starts_with(&before.queued)
    }

    fn is_valid_skip(&self, before: &Self) -> bool {
        self.queued == before.queued
            && self.skipped.len() > before.skipped.len()
            && self.skipped.is_superset(&before.skipped)
    }

    /// Whether this state equals `earlier` or descends from it. Also false if the newest layout of `earlier` is no longer live or queued.
    pub fn includes(&self, earlier: &Self) -> bool {
        if self.epoch <= earlier.epoch {
            return self == earlier;
        }
        let mut known = self.live().chain(&self.queued);
        let stage = |layout: &Self| match layout.phase {
            Phase::Introduced => (layout.current.version, 0),
            Phase::Synced => (layout.current.version, 1),
            Phase::Stable => (layout.current.version, 2),
        };
        let is_finished = stage(self) > (earlier.current.version, 1);
        known.any(|layout| layout == earlier.newest())
            && stage(self) >= stage(earlier)
            && (is_finished || self.skipped.is_superset(&earlier.skipped))
    }

    /// The nodes from which an incomplete replica of `partition` pulls rows, and how many of them it must pull from. That many nodes together hold
    /// every write acknowledged before this epoch. The number is below a read quorum only if the operator has skipped the others.
    pub fn sources(&self, partition: Partition) -> Result<(Vec<NodeId>, usize), LookupError> {
        let nodes = self.old.as_ref().unwrap_or(&self.current).nodes_of(partition)?;
        let quorum = read_quorum(ConsistencyMode::Consistent, nodes.len());
        let waited_for = nodes.iter().filter(|node| !self.skipped.contains(node)).count();
        Ok((nodes, quorum.min(waited_for)))
    }

    /// A hash that identifies this state. It excludes the signature.
    pub fn digest(&self) -> Hash {
        Hash::of(&encode(&self.clone().unsigned()))
    }

    fn validate(&self) -> Result<(), InvalidLayout> {
        let fail = |why: &str| Err(InvalidLayout(why.into()));
        if (self.epoch == 0) != self.is_empty() {
            return fail("epoch 0 and version 0 must occur together");
        }
        let partitions = if self.is_empty() { 0 } else { self.current.partitions() };
        if self.set_since.len() != partitions || self.set_since.iter().any(|v| *v > self.current.version) {
            return fail("the versions at which partitions last moved are missing or invalid");
        }
        if self.queued.len() > MAX_QUEUED {
            return fail("too many layouts are queued; wait for the current change to finish");
        }
        let mut before = &self.current;
        for next in &self.queued {
            if before.is_empty() || before.version.checked_add(1) != Some(next.version) {
                return fail("the queued layouts do not have consecutive versions");
            }
            if next.bits != before.bits {
                return fail("the number of partitions changes");
            }
            before = next;
        }
        match (&self.old, self.phase) {
            (None, Phase::Stable) if !self.skipped.is_empty() => {
                fail("a stable layout cannot have skipped nodes")
            }
            (None, Phase::Stable) => Ok(()),
            (Some(_), Phase::Stable) => fail("a stable layout cannot have a previous layout"),
            (None, _) => fail("a layout change lacks its previous layout"),
            (Some(old), _) if old.is_empty() => fail("version 0 holds no data to move"),
            (Some(old), _) if old.bits != self.current.bits => fail("the number of partitions changes"),
            (Some(old), _) if old.version >= self.current.version => {
                fail("the old layout is not a version before the current one")
            }
            _ => Ok(()),
        }
    }
}

impl TryFrom<Wire> for ActiveLayout {
    type Error = InvalidLayout;

    fn try_from(wire: Wire) -> Result<Self, InvalidLayout> {
        let Wire { epoch, phase, old, current, queued, skipped, mut set_since, signature } = wire;
        if set_since.is_empty() && !current.is_empty() {
            // The encoding predates `set_since`, so assume that every set changed in the current version.
            set_since = vec![current.version; current.partitions()];
        }
        let active = Self { epoch, phase, old, current, queued, skipped, set_since, signature };
        active.validate()?;
        Ok(active)
    }
}

impl Format for ActiveLayout {
    const NAME: &'static str = "active layout";
}

#[cfg(test)]
mod tests;
