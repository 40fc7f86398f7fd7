//! The state that sparse gossip keeps between rounds. In sparse gossip, which large clusters use, a member talks only to a few neighbours, and
//! sends them only the new entries of its journal (its log of facts about nodes).

use hayloft_common::id::NodeId;
use hayloft_common::layout::Progress;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The sparse gossip state. Lock it before the journal.
#[derive(Default)]
pub(super) struct Overlay {
    pub(super) is_sparse: bool,
    /// The regular neighbours, without substitutes for silent nodes. Only these are sure to call this node too.
    pub(super) mutual: BTreeSet<NodeId>,
    /// The neighbours and their substitutes.
    pub(super) partners: BTreeSet<NodeId>,
    /// The nodes with which the latest exchange failed.
    pub(super) silent: BTreeSet<NodeId>,
    /// The number of times that an unresponsive node has recovered.
    pub(super) recoveries: u64,
    pub(super) links: BTreeMap<NodeId, Link>,
    /// This node's progress as last written to the journal, and the time of that write.
    pub(super) published: Option<(Progress, Duration)>,
    /// When this member next calls nodes other than its partners.
    pub(super) next_sweep: Duration,
    /// Until when this node stays connected to all others, because a caller could reach it only through a relay.
    pub(super) bridged_until: Duration,
}

/// How far this member and one peer have read each other's journals.
#[derive(Clone, Copy)]
pub(super) struct Link {
    /// The ID of the peer's journal, which changes when the peer restarts.
    pub(super) journal: u64,
    /// The position up to which this member has received the peer's journal.
    pub(super) pulled: u64,
    /// The position up to which the peer has received this member's journal.
    pub(super) pushed: u64,
}
