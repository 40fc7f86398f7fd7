//! The owner's choice among the sides of a split cluster (`common/docs/data-safety.md`, "Chosen layouts").
//!
//! A forced layout skips many epochs, so each side of a split has its own range of epochs. A choice names one range, and abandons the layouts
//! outside it. It is a roster entry, so it reaches every member, also one that stores nothing, and only the recovery key can make or replace it.

use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{forced_epoch, is_forced_since};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A last survivor skips a multiple of this. `force-new-cluster` skips at most 2^30 epochs, so an abandoned node cannot overtake it by mistake.
const SURVIVOR_GAP: u64 = 1 << 34;
/// The largest multiplier of `SURVIVOR_GAP`. It keeps epochs exact in JSON's numbers.
const MAX_SURVIVOR_GAPS: u64 = 1 << 12;
/// The epochs that a chosen side can always use. A node that falsely reports a nearer epoch cannot end the range sooner.
const MIN_RANGE: u64 = 1 << 16;
/// How far a node may lag behind the others of its side.
const MAX_LAG: u64 = 500;

/// Says which layout, with its successors, is the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    /// The nodes that have the chosen layout.
    pub nodes: BTreeSet<NodeId>,
    pub epoch: u64,
    /// Where the epochs of the next abandoned side begin.
    pub end: Option<u64>,
    pub signed_ms: u64,
    /// The entries of the choices that the signer knew. Choices that were made without knowledge of each other all stay in force.
    pub replaces: BTreeSet<Hash>,
}

impl Choice {
    fn covers(&self, epoch: u64) -> bool {
        !is_forced_since(epoch, self.epoch) && self.end.is_none_or(|end| epoch < end)
    }
}

/// The choices of a roster, by entry.
#[derive(Clone, Debug, Default)]
pub struct Choices(pub(super) BTreeMap<Hash, Choice>);

impl Choices {
    /// The choices that no other has replaced.
    pub fn in_force(&self) -> impl Iterator<Item = &Choice> {
        let is_replaced = |id: &Hash| self.0.values().any(|later| later.replaces.contains(id));
        self.0.iter().filter(move |(id, _)| !is_replaced(id)).map(|(_, choice)| choice)
    }

    /// The choice in force from whose layout the layout of `epoch` descends.
    pub fn side_of(&self, epoch: u64) -> Option<&Choice> {
        self.in_force().filter(|choice| epoch > 0 && choice.covers(epoch)).max_by_key(|choice| choice.epoch)
    }

    /// Whether the owner has chosen another side than that of `epoch`.
    pub fn abandons(&self, epoch: u64) -> bool {
        epoch > 0 && !self.0.is_empty() && self.side_of(epoch).is_none()
    }

    /// Whether the layout of `epoch` is a chosen one, or follows from it by consensus alone.
    pub fn is_chosen(&self, epoch: u64) -> bool {
        self.side_of(epoch).is_some_and(|choice| !is_forced_since(choice.epoch, epoch))
    }

    /// Whether choices for different sides are in force, as after `hayloft recover --last-survivor` on two machines.
    pub fn are_in_conflict(&self) -> bool {
        self.in_force().any(|one| self.in_force().any(|other| is_forced_since(one.epoch, other.epoch)))
    }

    /// The choice in force that names `node` alone.
    pub fn of_survivor(&self, node: NodeId) -> Option<&Choice> {
        self.in_force().filter(|choice| choice.nodes.iter().eq([&node])).max_by_key(|choice| choice.epoch)
    }

    /// Chooses the layout that `nodes` have at `epoch`. `other_epochs` are those of the other nodes.
    pub fn choose(&self, nodes: BTreeSet<NodeId>, epoch: u64, other_epochs: &[u64], now_ms: u64) -> Choice {
        let known = self.0.values().map(|choice| choice.epoch).chain(other_epochs.iter().copied());
        let end =
            known.filter(|other| other.saturating_sub(epoch) > MIN_RANGE).min().map(|next| next - MAX_LAG);
        Choice { nodes, epoch, end, signed_ms: now_ms, replaces: self.0.keys().copied().collect() }
    }

    /// Chooses the layout that `node`, which is at `epoch`, will force on itself.
    pub fn choose_survivor(&self, node: NodeId, epoch: u64, random: u64, now_ms: u64) -> Choice {
        let highest = self.0.values().map(|choice| choice.epoch).fold(epoch, u64::max);
        let gap = SURVIVOR_GAP * (1 + (random >> 32) % MAX_SURVIVOR_GAPS);
        self.choose([node].into(), forced_epoch(highest.saturating_add(gap), random), &[], now_ms)
    }
}
