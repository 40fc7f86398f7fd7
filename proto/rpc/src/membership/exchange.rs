//! The client and server sides of one gossip exchange. In a small cluster, the sides send their full lists unless their digests match. In a large
//! one (sparse gossip), they send only the changes after a cursor.

use super::Membership;
use super::clock_reading::ClockReading;
use super::journal::{Cursor, Entries};
use crate::cluster::forced_layout;
use crate::membership::one_way::Direction;
use crate::message;
use crate::message::membership::{Exchange, ExchangeReply, LayoutNotice, Notices};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Progress, is_forced_since};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The timeout of one exchange.
const DEADLINE: Duration = Duration::from_secs(5);
/// How long a gateway waits for the node on its machine to start, before it adopts a layout from `force-new-cluster` that leaves that node out.
const OWN_NODE_TIMEOUT: Duration = Duration::from_mins(1);

impl Membership {
    /// Answers a peer's exchange.
    pub fn handle_exchange(&self, request: &Exchange) -> ExchangeReply {
        self.merge_peers(&request.peers);
        self.merge_progress(&request.progress);
        self.merge_forgotten(&request.forgotten);
        let layout = self.cluster.layout();
        if request.epoch > layout.epoch {
            self.gossip_now();
        }
        let (entries, known) = if let Some(requested) = Cursor::decode(&request.known) {
            let (entries, cursor) = self.changes_after(requested);
            (entries, cursor.encode())
        } else {
            self.entries_unless_equal(&request.known)
        };
        let staged_differs = *self.staged_digest.lock() != request.staged_digest;
        if staged_differs {
            // Staged layout changes travel only in replies, so this node must start an exchange itself to get the caller's.
            self.clear_in_sync();
        }
        ExchangeReply {
            peers: entries.peers,
            layout: (layout.epoch > request.epoch).then(|| (*layout).clone()),
            epoch: layout.epoch,
            staged: staged_differs.then(|| self.staged()),
            wall_ms: self.cluster.env().wall_millis(),
            progress: entries.progress,
            known,
            notices: Notices {
                forgotten: entries.forgotten,
                old_gateways: self.cluster.releases().connected_gateways(),
                roster: self.cluster.pool().trust().digest(),
                layout: self.layout_notice(&layout),
            },
        }
    }

    fn layout_notice(&self, layout: &ActiveLayout) -> Option<LayoutNotice> {
        let pool = self.cluster.pool();
        pool.trust().requires_signatures().then(|| LayoutNotice {
            lacks_signature: pool.trust().lacks_signature(layout),
            down_after_ms: self
                .down_after
                .lock()
                .get(&pool.local_id())
                .map_or(u64::MAX, |after| after.as_millis() as u64),
        })
    }

    /// Records an exchange in which a storage node presents an older incarnation than its latest known one.
    pub fn check_for_clone(&self, peer: NodeId, request: &Exchange) {
        let Some(reported) = request.progress.get(&peer).map(|progress| progress.incarnation) else { return };
        if self.peers.lock().get(&peer).is_some_and(|known| known.incarnation > reported) {
            self.clones.lock().record_outdated(peer, reported, self.cluster.env().now());
        }
    }

    /// The storage nodes of which two copies are running.
    pub fn cloned_peers(&self) -> Vec<NodeId> {
        self.clones.lock().running(self.cluster.env().now())
    }

    /// All local entries, and the digest of peers and progress. Those two lists are omitted if `theirs` equals the digest.
    pub(super) fn entries_unless_equal(&self, theirs: &[u8]) -> (Entries, Vec<u8>) {
        let others = self.peers.lock().values().cloned().collect();
        // Call `progress` first, because it also signs this node's own entries.
        let (mut progress, mut peers) = (self.progress(), self.with_own(others));
        if self.cluster.pool().trust().requires_signatures() {
            peers.retain(|info| info.signature.is_some());
            progress.retain(|_, progress| progress.signature.is_some());
        }
        let digest = Hash::of(&message::encode(&(&peers, &progress))).0.to_vec();
        let forgotten = self.forgotten.lock().clone();
        if digest == theirs {
            (Entries { forgotten, ..Entries::default() }, digest)
        } else {
            (Entries { peers, progress, forgotten }, digest)
        }
    }

    /// Synchronizes with a peer: one exchange, or two if the peer still lacks entries after the first. Returns whether it answered.
    pub(super) async fn exchange_with(&self, id: NodeId) -> bool {
        self.exchange_once(id).await && (self.is_peer_up_to_date(id) || self.exchange_once(id).await)
    }

    /// Whether a peer's last reply showed that it has all local entries. Earlier releases do not report this, and count as up to date.
    fn is_peer_up_to_date(&self, id: NodeId) -> bool {
        if self.is_sparse() {
            return !self.needs_full_sync(id);
        }
        let known = self.peer_digests.lock().get(&id).cloned().unwrap_or_default();
        known.is_empty() || known == self.entries_unless_equal(&known).1
    }

    /// Whether a reply shows that both sides are in sync. A peer that reports gateways of an older release never counts as in sync: it must be
    /// polled to learn when they disconnect.
    fn is_in_sync(&self, request: &Exchange, reply: &ExchangeReply) -> bool {
        reply.known == request.known
            && reply.epoch == request.epoch
            && reply.staged.is_none()
            && reply.notices.layout.is_none_or(|notice| !notice.lacks_signature)
            && reply.notices.old_gateways.is_empty()
            && reply.notices.roster == self.cluster.pool().trust().digest()
    }

    /// Whether a newly started member should delay adopting a forced `layout` until it hears from nodes that may not have adopted it.
    pub(super) fn awaits_earlier_layout(&self, layout: &ActiveLayout) -> bool {
        if !self.cluster.layout().is_empty() || self.cluster.pool().trust().choices().is_chosen(layout.epoch)
        {
            return false;
        }
        let (pool, progress) = (self.cluster.pool(), self.progress());
        let uptime = self.cluster.env().now().saturating_sub(self.started);
        let is_left_behind = |(node, progress): (&NodeId, &Progress)| {
            is_forced_since(progress.epoch, layout.epoch) && forced_layout::may_be_up(pool, *node)
        };
        // Progress may be unknown, because a node with a forced layout forgets the other nodes' progress when it restarts.
        let may_be_left_behind = |node: NodeId| {
            !layout.has_role(node)
                && is_forced_since(progress.get(&node).map_or(1, |known| known.epoch), layout.epoch)
        };
        uptime < 2 * DEADLINE && progress.iter().any(is_left_behind)
            || uptime < OWN_NODE_TIMEOUT
                && forced_layout::node_of_own_machine(pool).is_some_and(may_be_left_behind)
    }

    async fn exchange_once(&self, id: NodeId) -> bool {
        let before = (!self.is_sparse()).then(|| self.snapshot());
        let (entries, known, sent) = if self.is_sparse() {
            let (entries, sent) = self.changes_for(id);
            (entries, sent.cursor.encode(), Some(sent))
        } else {
            let last = self.peer_digests.lock().get(&id).cloned().unwrap_or_default();
            let (entries, digest) = self.entries_unless_equal(&last);
            (entries, digest, None)
        };
        let request = Exchange {
            peers: entries.peers,
            epoch: self.cluster.layout().epoch,
            staged_digest: self.staged_digest.lock().clone(),
            progress: entries.progress,
            known,
            forgotten: entries.forgotten,
        };
        let answer = self.cluster.request(id, &request, DEADLINE).await;
        self.record_outcome(id, answer.is_ok());
        match before.filter(|_| answer.as_ref().is_ok_and(|reply| self.is_in_sync(&request, reply))) {
            Some(before) => self.in_sync.lock().insert(id, before),
            None => self.in_sync.lock().remove(&id),
        };
        let mut reply = match answer {
            Ok(reply) => reply,
            Err(error) => {
                tracing::debug!(peer = %id.short(), %error, "gossip failed");
                // Drop the peer's list of old gateways, because a node that is down cannot withdraw it.
                self.cluster.releases().record_gateways(id, Vec::new());
                return false;
            }
        };
        self.answered.store(true, Ordering::Relaxed);
        // Merge peers and progress first: they may show that this node was rolled back and must stop serving.
        self.merge_peers(&reply.peers);
        self.merge_progress(&reply.progress);
        // Record this report first, so that `merge_forgotten` drops it if the peer is forgotten.
        self.cluster.releases().record_gateways(id, std::mem::take(&mut reply.notices.old_gateways));
        self.merge_forgotten(&reply.notices.forgotten);
        self.record_exchange(id, Direction::Outbound);
        if let Some(sent) = sent {
            self.advance_link(id, sent, &reply.known);
        }
        self.peer_digests.lock().insert(id, std::mem::take(&mut reply.known));
        if reply.wall_ms > 0 {
            self.clocks.lock().insert(id, ClockReading::new(self.cluster.env(), reply.wall_ms));
        }
        // Sync the roster before merging the layout, because a gateway that has just joined may have signed the layout.
        if reply.notices.roster != self.cluster.pool().trust().digest()
            && let Err(error) = self.cluster.sync_roster(id).await
        {
            tracing::warn!(peer = %id.short(), %error, "cannot exchange rosters");
        }
        self.merge_layout(id, reply).await;
        true
    }

    async fn merge_layout(&self, peer: NodeId, reply: ExchangeReply) {
        let (trust, current) = (self.cluster.pool().trust(), self.cluster.layout());
        let notice = reply.notices.layout;
        if let Some(notice) = notice {
            self.set_down_after(peer, Duration::from_millis(notice.down_after_ms));
        }
        if let Some(staged) = &reply.staged {
            self.merge_staged(staged);
        }
        let needs_signature =
            notice.is_some_and(|notice| notice.lacks_signature) && !trust.lacks_signature(&current);
        if let Some(layout) = reply.layout {
            if !self.awaits_earlier_layout(&layout) {
                self.cluster.learn(layout).await;
            }
        } else if reply.epoch < current.epoch || needs_signature {
            self.cluster.send_layout(peer);
        }
    }
}
