//! Shows that a quorum read of control rows would still give the same result.
//!
//! Only the nodes that answered the read count. Another quorum would not do: a write that reached one of its nodes before the read, and
//! later a node that has since been cut off, would be acknowledged without ever being seen.

use super::Tracker;
use hayloft_common::crypt::KeyState;
use hayloft_common::id::NodeId;
use hayloft_common::schema::TableId;
use hayloft_proto::message::invalidation::Topic;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// When a read began, and which nodes answered it.
#[derive(Clone)]
pub(crate) struct Proof {
    tracker: Arc<Tracker>,
    pub(crate) read_at: Duration,
    position: u64,
    /// The layout epoch decides which nodes are a quorum, and the keys decide which rows are authentic.
    scope: Option<(u64, KeyState)>,
    pub(crate) nodes: BTreeSet<NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Validity {
    /// The row was unchanged at this time, and its next change will be reported.
    Confirmed(Duration),
    Changed,
    Unknown,
}

impl Tracker {
    /// The proof of a read that is about to begin. The caller adds the nodes that answer.
    pub(crate) fn begin_read(self: &Arc<Self>) -> Proof {
        let (position, scope) = (self.state.lock().log.position(), self.scope());
        Proof { tracker: self.clone(), read_at: self.env.now(), position, scope, nodes: BTreeSet::new() }
    }

    fn scope(&self) -> Option<(u64, KeyState)> {
        self.cluster.as_ref().map(|cluster| (cluster.layout().epoch, cluster.key_state()))
    }
}

impl Proof {
    /// The time up to which the nodes have reported all changes since the read, and whether they still do.
    fn reported(&self) -> Option<(Duration, bool)> {
        if self.nodes.is_empty() || self.scope != self.tracker.scope() {
            return None;
        }
        let state = self.tracker.state.lock();
        let (until, is_live) =
            self.nodes.iter().try_fold((Duration::MAX, true), |(until, is_live), id| {
                let node = state.nodes.get(id).filter(|node| node.since <= self.position)?;
                Some((until.min(node.confirmed_at), is_live && node.is_live))
            })?;
        Some((until.max(self.read_at), is_live))
    }

    pub(crate) fn validity(&self, topic: &Topic) -> Validity {
        // The time is read first, so that every change before it is in the log.
        let reported = self.reported();
        if self.tracker.state.lock().log.has_changed(topic, self.position) {
            return Validity::Changed;
        }
        match reported {
            Some((until, true)) => Validity::Confirmed(until),
            _ => Validity::Unknown,
        }
    }

    /// Fetches the latest changes of the nodes. One round trip.
    pub(crate) async fn synchronize(&self) {
        if self.reported().is_some_and(|(_, is_live)| is_live) {
            let nodes: Vec<NodeId> = self.nodes.iter().copied().collect();
            self.tracker.synchronize_with(&nodes, nodes.len()).await;
        }
    }

    /// The sort keys of a table's rows that have changed, if the nodes have confirmed all others at `not_before` or later. Also returns
    /// the proof that holds for the whole table once these rows have been read again.
    pub(crate) fn changes(&self, table: TableId, not_before: Duration) -> Option<(Vec<Vec<u8>>, Self)> {
        // In this order, a gap in a node's log invalidates either this proof or the next one.
        let next = self.tracker.begin_read();
        let (read_at, _) = self.reported().filter(|(until, _)| *until >= not_before)?;
        let state = self.tracker.state.lock();
        let changed = state.log.after(self.position)?.filter(|(_, topic)| topic.table == table);
        let keys = changed.map(|(_, topic)| topic.key.clone()).collect();
        Some((keys, Self { read_at, nodes: self.nodes.clone(), ..next }))
    }
}
