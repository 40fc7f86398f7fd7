//! Gossip in a large cluster: with neighbours only, and only about what has changed (`common/docs/gossip.md`).
//!
//! Each member logs the facts that it learns in a *journal*, and tracks how far each peer has read it. A member's *partners* are its neighbours,
//! plus substitutes for the neighbours that do not respond.

use super::journal::{Cursor, Entries, Entry};
use super::neighbours::neighbours;
use super::overlay::Link;
use super::{INTERVAL, Membership};
use hayloft_common::id::NodeId;
use hayloft_common::layout::Progress;
use hayloft_common::planted::PlantedBug;
use std::time::Duration;

/// The interval between exchanges with a random node. These reconnect groups of nodes that no longer have a neighbour link between them.
const EXPLORE_INTERVAL: Duration = Duration::from_mins(1);
/// The interval between updates of the progress counters that only operators read.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);
/// How long a node keeps connections to all others after a caller last reported that it needs a bridge.
const BRIDGED_TTL: Duration = Duration::from_secs(30);

/// What a request contained, which is needed to interpret its reply.
#[derive(Clone, Copy)]
pub(super) struct SentRequest {
    pub(super) cursor: Cursor,
    head: u64,
}

impl Membership {
    /// Whether this member gossips with neighbours only. Then storage nodes also connect to each other on demand.
    pub fn is_sparse(&self) -> bool {
        self.overlay.lock().is_sparse
    }

    /// A counter that changes when one of `nodes` restarts or a neighbour recovers. A node with no connection to `nodes` has no other
    /// sign that it may have missed writes.
    pub fn interruptions(&self, nodes: &[NodeId]) -> u64 {
        let recoveries = self.overlay.lock().recoveries;
        let peers = self.peers.lock();
        let incarnations = nodes.iter().filter_map(|node| peers.get(node)).map(|info| info.incarnation);
        incarnations.fold(recoveries, u64::wrapping_add)
    }

    /// Whether `peer` is expected to call this node as regularly as this node calls it.
    pub(super) fn is_mutual(&self, peer: NodeId) -> bool {
        let overlay = self.overlay.lock();
        !overlay.is_sparse || overlay.mutual.contains(&peer)
    }

    /// Decides whether gossip is sparse, and returns the nodes to call in this round.
    pub(super) fn plan_round(&self) -> Vec<NodeId> {
        let (pool, now) = (self.cluster.pool(), self.cluster.env().now());
        let (others, is_sparse) = self.other_nodes();
        pool.set_on_demand(is_sparse && self.local_state.is_some());
        let mut overlay = self.overlay.lock();
        overlay.is_sparse = is_sparse;
        if !is_sparse {
            return others;
        }
        let (own, strides) = (pool.local_id(), pool.sparse().strides);
        let uses_substitutes = !pool.trust().has_bug(PlantedBug::NeighboursNotReplaced);
        let partners =
            neighbours(own, &others, strides, |node| uses_substitutes && overlay.silent.contains(&node));
        overlay.mutual = neighbours(own, &others, strides, |_| false);
        overlay.partners.clone_from(&partners);
        let is_sweep = now >= overlay.next_sweep;
        if is_sweep {
            overlay.next_sweep = now + if self.local_state.is_some() { EXPLORE_INTERVAL } else { INTERVAL };
        }
        let is_bridged = now < overlay.bridged_until;
        drop(overlay);
        if self.local_state.is_none() {
            return if is_sweep { others } else { partners.into_iter().collect() };
        }
        // Drop the reports of former partners, which would never be refreshed.
        self.clocks.lock().retain(|node, _| partners.contains(node));
        self.cluster.releases().retain_reports(|node| partners.contains(&node));
        if is_bridged {
            // This node accepts no inbound connections. Stay connected to all others, so that they can ask it to dial them.
            for node in &others {
                pool.keep_connected(*node);
            }
        }
        let mut round = partners;
        if is_sweep && uses_substitutes {
            round.extend(others.get(self.cluster.env().random_u64() as usize % others.len()).copied());
        }
        round.into_iter().collect()
    }

    /// The other storage nodes in order of id, and whether the cluster is large enough for sparse gossip.
    fn other_nodes(&self) -> (Vec<NodeId>, bool) {
        let mut nodes: Vec<NodeId> = self.peers.lock().values().map(|info| info.id).collect();
        nodes.retain(|node| !self.is_forgotten(*node));
        // After a restart the layout shows the cluster's size before gossip does.
        let layout_size = self.cluster.layout().current.nodes.len();
        let size = layout_size.max(nodes.len() + usize::from(self.local_state.is_some()));
        let is_sparse = size > self.cluster.pool().sparse().above && !nodes.is_empty();
        (nodes, is_sparse)
    }

    /// Brings the journal's entries about this node up to date.
    fn publish(&self) {
        let Some(local_state) = &self.local_state else { return };
        let (mut local_state, now) = (local_state.lock(), self.cluster.env().now());
        local_state.refresh(&self.cluster);
        let urgent_fields = |progress: &Progress| {
            (progress.incarnation, progress.epoch, progress.synced, progress.signature.is_some())
        };
        let mut overlay = self.overlay.lock();
        let is_due = overlay.published.is_none_or(|(last, at)| {
            urgent_fields(&last) != urgent_fields(&local_state.progress)
                || now.saturating_sub(at) >= PROGRESS_INTERVAL
        });
        if is_due {
            overlay.published = Some((local_state.progress, now));
            let mut journal = self.journal.lock();
            journal.record(Entry::Peer(local_state.info.clone()));
            journal.record(Entry::Progress(local_state.info.id, local_state.progress));
        }
    }

    /// The entries to send to `peer`. Until a reply shows whether it lacks any, only this node's own entries are sent.
    pub(super) fn changes_for(&self, peer: NodeId) -> (Entries, SentRequest) {
        self.publish();
        let pool = self.cluster.pool();
        let is_bridged = pool.bridge_to(peer).is_some();
        let overlay = self.overlay.lock();
        let journal = self.journal.lock();
        let mut cursor = Cursor { digest: journal.digest(), is_bridged, ..Cursor::default() };
        // A gateway calls all nodes. To avoid duplicates, it asks nodes that are not its partners only for their own entries.
        let wants_own_entries_only = self.local_state.is_none() && !overlay.partners.contains(&peer);
        let entries = if wants_own_entries_only {
            cursor.position = Cursor::OWN_ENTRIES;
            Entries::default()
        } else if let Some(link) = overlay.links.get(&peer) {
            (cursor.journal, cursor.position) = (link.journal, link.pulled);
            journal.after(link.pushed)
        } else {
            journal.entries_for_node(pool.local_id())
        };
        (entries, SentRequest { cursor, head: journal.head() })
    }

    /// The entries for the reply to a request. Called after the request's entries were merged.
    pub(super) fn changes_after(&self, requested: Cursor) -> (Entries, Cursor) {
        self.publish();
        let env = self.cluster.env();
        if requested.is_bridged {
            self.overlay.lock().bridged_until = env.now() + BRIDGED_TTL;
        }
        // The journal ID is random, because a node restored from a backup reuses an incarnation. Never 0, which marks a first request.
        let journal_id = *self.journal_id.get_or_init(|| env.random_u64() | 1);
        let journal = self.journal.lock();
        let entries = if requested.digest == journal.digest() {
            Entries::default()
        } else if requested.position == Cursor::OWN_ENTRIES {
            journal.entries_for_node(self.cluster.pool().local_id())
        } else {
            journal.after(if requested.journal == journal_id { requested.position } else { 0 })
        };
        let (position, digest) = (journal.head(), journal.digest());
        (entries, Cursor { journal: journal_id, position, digest, is_bridged: false })
    }

    /// Records how far both sides have read. Called after the reply's entries were merged.
    pub(super) fn advance_link(&self, peer: NodeId, sent: SentRequest, known: &[u8]) {
        let mut overlay = self.overlay.lock();
        let Some(reported) = Cursor::decode(known).filter(|_| sent.cursor.position != Cursor::OWN_ENTRIES)
        else {
            overlay.links.remove(&peer);
            return;
        };
        let journal = self.journal.lock();
        let pushed = if reported.digest == journal.digest() {
            journal.head()
        } else if reported.journal == sent.cursor.journal || reported.digest == sent.cursor.digest {
            sent.head
        } else {
            // The peer is new or has restarted.
            0
        };
        overlay.links.insert(peer, Link { journal: reported.journal, pulled: reported.position, pushed });
    }

    /// Whether the latest reply showed that `peer` needs the whole journal.
    pub(super) fn needs_full_sync(&self, peer: NodeId) -> bool {
        self.overlay.lock().links.get(&peer).is_some_and(|link| link.pushed == 0)
    }

    pub(super) fn record_outcome(&self, peer: NodeId, answered: bool) {
        let mut overlay = self.overlay.lock();
        if !answered {
            overlay.silent.insert(peer);
        } else if overlay.silent.remove(&peer) {
            overlay.recoveries += 1;
        }
    }
}
