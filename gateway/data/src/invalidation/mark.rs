//! Tells a background job whether the objects or the feed of some index shards have changed since it last looked.
//!
//! A mark is a hint: a write that was in flight when it was taken may be reported late. It is reported in the end, because each replica
//! logs the write when it stores it.

use super::Tracker;
use futures::future::select_all;
use hayloft_common::boxed;
use hayloft_common::id::NodeId;
use hayloft_common::schema::TableId;
use hayloft_proto::message::feed::Shard;
use hayloft_proto::message::invalidation::Topic;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

#[derive(Clone)]
pub struct Mark {
    tracker: Arc<Tracker>,
    position: u64,
    topics: Vec<Topic>,
}

impl Tracker {
    /// Marks the objects, uploads and counters of `shards`. Call it before reading them.
    pub fn mark_objects(self: &Arc<Self>, shards: impl IntoIterator<Item = Shard>) -> Mark {
        self.mark(TableId::Object, shards)
    }

    /// Marks the events, cursors and watermarks of `shards`. Call it before reading them.
    pub fn mark_feeds(self: &Arc<Self>, shards: impl IntoIterator<Item = Shard>) -> Mark {
        self.mark(TableId::Feed, shards)
    }

    fn mark(self: &Arc<Self>, table: TableId, shards: impl IntoIterator<Item = Shard>) -> Mark {
        let topics = shards.into_iter().map(|shard| Topic { table, key: shard.partition_key() }).collect();
        let mut state = self.state.lock();
        if !std::mem::replace(&mut state.follows_all, true) {
            self.widened.notify_one();
        }
        Mark { tracker: self.clone(), position: state.log.position(), topics }
    }

    /// The replicas of a topic's shard, and their read quorum.
    fn replicas(&self, topic: &Topic) -> Option<(Vec<NodeId>, usize)> {
        let cluster = self.cluster.as_ref()?;
        let layout = cluster.layout();
        let replicas = layout.read_set(layout.partition_of_key(&topic.key)).ok()?;
        let quorum = cluster.read_quorum(replicas.len());
        Some((replicas, quorum))
    }
}

impl Mark {
    /// Whether a change was reported, or a replica's log has a gap.
    fn may_have_changed(&self) -> bool {
        self.topics.iter().any(|topic| {
            let Some((replicas, _)) = self.tracker.replicas(topic) else { return true };
            let state = self.tracker.state.lock();
            state.log.has_changed(topic, self.position)
                || replicas.iter().filter_map(|id| state.nodes.get(id)).any(|node| node.since > self.position)
        })
    }

    /// Whether a read quorum of each shard is reporting changes, and has reported none. Changes of objects are reported within a minute.
    pub fn is_unchanged(&self) -> bool {
        self.is_unchanged_at(Duration::ZERO)
    }

    /// As [`Mark::is_unchanged`], if the reports reach up to `time` ([`Tracker::synchronize`]).
    pub fn is_unchanged_at(&self, time: Duration) -> bool {
        let is_reported = |topic| {
            let Some((replicas, quorum)) = self.tracker.replicas(topic) else { return false };
            let state = self.tracker.state.lock();
            let nodes = replicas.iter().filter_map(|id| state.nodes.get(id));
            nodes.filter(|node| node.is_live && node.confirmed_at >= time).count() >= quorum
        };
        self.topics.iter().all(is_reported) && !self.may_have_changed()
    }

    /// Waits until something may have changed, or the nodes no longer report changes. An outage does not end the wait, because a node's
    /// log is read on afterwards. Cancel-safe.
    #[boxed]
    pub async fn changed(&self) {
        loop {
            let register = |topic: &Topic| {
                let ((sender, receiver), mut state) = (oneshot::channel(), self.tracker.state.lock());
                let waiters = state.waiters.entry(topic.clone()).or_default();
                waiters.retain(|waiter| !waiter.is_closed());
                waiters.push(sender);
                receiver
            };
            let wakeups: Vec<_> = self.topics.iter().map(register).collect();
            if wakeups.is_empty() || !self.tracker.is_available() || self.may_have_changed() {
                return;
            }
            drop(select_all(wakeups).await);
        }
    }
}
