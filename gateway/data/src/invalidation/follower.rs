//! Follows the logs of the storage nodes, with one long poll for each.

use super::{FollowedNode, Tracker};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::boxed;
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use hayloft_common::schema::control_partition_key;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::error::RpcError;
use hayloft_proto::message::invalidation::{
    AwaitInvalidations, CONTROL_TABLES, Invalidations, LogPosition, MAX_WAIT,
};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The shortest time between two polls of a node, so that frequent changes share a reply.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pool leaves a call with a deadline above one minute out of a node's latency statistics.
const DEADLINE: Duration = Duration::from_secs(65);
const RETRY: BackOff = BackOff { first: MIN_POLL_INTERVAL, longest: Duration::from_secs(5) };
/// The longest wait for nodes to report their latest changes. The caller then reads what they have not confirmed.
const SYNC_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the other nodes are awaited once enough have reported.
const SYNC_GRACE: Duration = Duration::from_millis(50);

fn control_replicas(cluster: &Cluster) -> BTreeSet<NodeId> {
    let layout = cluster.layout();
    let replicas = |table| layout.read_set(layout.partition_of_key(&control_partition_key(table)));
    CONTROL_TABLES.into_iter().flat_map(|table| replicas(table).unwrap_or_default()).collect()
}

impl Tracker {
    /// Follows the nodes for as long as it is polled. The replicas of control tables answer at least once per `heartbeat`.
    pub(crate) async fn run(&self, heartbeat: Duration) {
        let Some(cluster) = &self.cluster else { return };
        let (mut epochs, mut running, mut followers) =
            (cluster.epochs(), BTreeSet::new(), FuturesUnordered::new());
        loop {
            epochs.mark_unchanged();
            for node in self.nodes_to_follow(cluster) {
                if running.insert(node) {
                    followers.push(self.follow(cluster, node, heartbeat));
                }
            }
            tokio::select! { biased;
                Some(node) = followers.next() => { running.remove(&node); }
                _ = epochs.changed() => {}
                () = self.widened.notified() => {}
            }
        }
    }

    fn nodes_to_follow(&self, cluster: &Cluster) -> BTreeSet<NodeId> {
        if self.state.lock().follows_all {
            cluster.layout().storage_nodes().into_iter().collect()
        } else {
            control_replicas(cluster)
        }
    }

    /// Returns the node once it no longer needs to be followed.
    async fn follow(&self, cluster: &Cluster, node: NodeId, heartbeat: Duration) -> NodeId {
        let mut failures = 0_u32;
        while self.nodes_to_follow(cluster).contains(&node) {
            if !self.is_available() {
                self.forget(node);
                sleep(RETRY.longest).await;
                continue;
            }
            let wait = if control_replicas(cluster).contains(&node) { heartbeat } else { MAX_WAIT };
            let next = Instant::now() + MIN_POLL_INTERVAL;
            // After a failure the node need not wait, so that it soon counts as live again.
            match self.poll(cluster, node, if failures == 0 { wait } else { Duration::ZERO }).await {
                Ok(()) => {
                    failures = 0;
                    sleep_until(next).await;
                }
                Err(error) => {
                    tracing::debug!(node = %node.short(), %error, "cannot follow a node's changes; will retry");
                    if let Some(followed) = self.state.lock().nodes.get_mut(&node) {
                        followed.is_live = false;
                    }
                    failures = failures.saturating_add(1);
                    sleep(RETRY.wait(failures)).await;
                }
            }
        }
        self.forget(node);
        node
    }

    fn forget(&self, node: NodeId) {
        let mut state = self.state.lock();
        if state.nodes.remove(&node).is_some() {
            state.waiters.clear();
        }
    }

    async fn poll(&self, cluster: &Cluster, node: NodeId, wait: Duration) -> Result<(), RpcError> {
        let (after, sent_at) =
            (self.state.lock().nodes.get(&node).map(|followed| followed.end), self.env.now());
        let request = AwaitInvalidations { after, wait_ms: wait.as_millis() as u64 };
        let reply = cluster.request(node, &request, DEADLINE).await;
        if let Err(RpcError::StaleEpoch { layout }) = &reply {
            Box::pin(cluster.learn_encoded(layout)).await;
        }
        self.copy(node, after, sent_at, reply?);
        Ok(())
    }

    /// Copies the reply to a request for the changes `after` a position. Replies may overlap, and arrive in any order.
    fn copy(&self, node: NodeId, after: Option<LogPosition>, sent_at: Duration, reply: Invalidations) {
        let Invalidations { end, changes, waited_ms, serves_control } = reply;
        let confirmed_at = sent_at.saturating_add(Duration::from_millis(waited_ms)).min(self.env.now());
        let confirmed_at = if serves_control { confirmed_at } else { Duration::ZERO };
        let state = &mut *self.state.lock();
        let is_continued = |followed: &&mut FollowedNode| {
            followed.end.log == end.log && after.is_some_and(|after| after.position <= followed.end.position)
        };
        let Some((followed, changes)) = state.nodes.get_mut(&node).filter(is_continued).zip(changes) else {
            let since = state.log.advance();
            state.nodes.insert(node, FollowedNode { end, since, confirmed_at, is_live: serves_control });
            state.waiters.clear();
            return self.control_changed.notify_one();
        };
        for (_, topic) in changes.into_iter().filter(|(position, _)| *position > followed.end.position) {
            if CONTROL_TABLES.contains(&topic.table) {
                self.control_changed.notify_one();
            }
            state.waiters.remove(&topic);
            state.log.record(topic);
        }
        followed.end.position = followed.end.position.max(end.position);
        (followed.confirmed_at, followed.is_live) = (followed.confirmed_at.max(confirmed_at), serves_control);
    }

    /// Fetches the latest changes of the live nodes. Returns the time that a [`Mark`](super::Mark) can then be checked for. One round trip.
    #[boxed]
    pub async fn synchronize(&self) -> Duration {
        let began = self.env.now();
        let live = |(id, node): (&NodeId, &FollowedNode)| node.is_live.then_some(*id);
        let nodes: Vec<NodeId> = self.state.lock().nodes.iter().filter_map(live).collect();
        self.synchronize_with(&nodes, nodes.len() / 2 + 1).await;
        began
    }

    /// Fetches the latest changes of `nodes`, and returns soon after `enough` of them have answered.
    pub(super) async fn synchronize_with(&self, nodes: &[NodeId], enough: usize) {
        let Some(cluster) = self.cluster.as_ref().filter(|_| self.is_available()) else { return };
        let mut polls: FuturesUnordered<_> =
            nodes.iter().map(|node| self.poll(cluster, *node, Duration::ZERO)).collect();
        // A node that fails or is late confirms nothing, so neither result matters.
        let _ = timeout(SYNC_TIMEOUT, polls.by_ref().take(enough).count()).await;
        let _ = timeout(SYNC_GRACE, polls.count()).await;
    }
}
