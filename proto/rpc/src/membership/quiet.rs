//! Skips redundant exchanges in small clusters, where every member gossips with all storage nodes (`common/docs/gossip.md`, "Idle clusters").
//!
//! Storage nodes push their changes, so a peer that is in sync need not be called until this member's state changes. A gateway accepts no calls,
//! so it keeps polling its nearest node.

use super::Membership;
use super::snapshot::Snapshot;
use crate::message;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl Membership {
    pub(super) fn snapshot(&self) -> Snapshot {
        let (entries, _) = self.entries_unless_equal(&[]);
        let (env, roster) = (self.cluster.env(), self.cluster.pool().trust().digest());
        let (epoch, staged) = (self.cluster.layout().epoch, self.staged_digest.lock().clone());
        let state = (entries.peers, entries.progress, entries.forgotten, epoch, staged, roster);
        Snapshot { digest: Hash::of(&message::encode(&state)), at: env.now(), wall_ms: env.wall_millis() }
    }

    /// The connected storage nodes, the nearest first.
    pub fn connected_nodes(&self) -> Vec<NodeId> {
        let pool = self.cluster.pool();
        let peers = self.others().into_iter().map(|peer| (peer.id, pool.peer_stats(peer.id)));
        let mut nodes: Vec<_> = peers.filter(|(_, stats)| stats.connected).collect();
        nodes.sort_by_key(|(_, stats)| (!stats.is_colocated, stats.srtt.unwrap_or(Duration::MAX)));
        nodes.into_iter().map(|(id, _)| id).collect()
    }

    /// Those of the `planned` peers with which an exchange is due in this round.
    pub(super) fn due_peers(&self, mut planned: Vec<NodeId>) -> Vec<NodeId> {
        if self.is_sparse() {
            return planned;
        }
        let (now, connected) = (self.snapshot(), self.connected_nodes());
        let polled = connected.first().filter(|_| self.local_state.is_none());
        let one_way = self.one_way.lock();
        let mut in_sync = self.in_sync.lock();
        if !in_sync.is_empty() {
            // Count in-sync peers as having answered, so that skipping them is not mistaken for an outage.
            self.answered.store(true, Ordering::Relaxed);
        }
        in_sync.retain(|peer, previous| connected.contains(peer) && previous.is_current(&now));
        planned.retain(|peer| {
            !in_sync.contains_key(peer) || polled == Some(peer) || one_way.is_unidirectional(*peer)
        });
        planned
    }

    /// Forgets which peers are in sync, so that the next round calls all of them.
    pub(super) fn clear_in_sync(&self) {
        self.in_sync.lock().clear();
    }
}
