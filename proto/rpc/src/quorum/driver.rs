//! The quorum driver: layout epochs, retries and stragglers of every quorum operation.
//!
//! ```text
//! let mut driver = Driver::for_write(cluster);
//! loop {
//!     let mut attempt = driver.attempt();
//!     attempt.call_all(nodes, message, body);
//!     while let Some((node, reply)) = attempt.next(Wait::UntilDeadline).await { … count, and return at a quorum … }
//!     driver.retry(attempt, wanted).await?;
//! }
//! ```
//!
//! Within one [`Attempt`], the nodes called, the epoch sent and the sets counted all belong to one layout. A node with a newer epoch rejects
//! the call and returns its layout, which is adopted and ends the attempt. A node with an older epoch is sent the layout, and if there is no
//! quorum without it, the operation is retried after a pause. It is also retried when an unreachable node reconnects.

use super::calls::{self, Call};
use super::error::QuorumError;
use super::stragglers::{self, Stragglers};
use crate::cluster::Cluster;
use crate::error::{RemoteCode, RpcError};
use crate::message::table::RowBytes;
use crate::message::{Class, Message};
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hayloft_common::env::BackOff;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Tracker};
use hayloft_common::planted::PlantedBug;
use hayloft_common::times::{CALL_DEADLINE, TRANSFER_LIFETIME};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The limit on the attempts of an operation that encounters layout changes or nodes that are not ready.
const MAX_EPOCH_RETRIES: u32 = 14;
/// The backoff while a node is not ready. The pauses add up to about 5 s. That is normally enough for a node that was reassigned a partition to
/// delete the stale rows that it still had for it.
const NOT_READY_BACKOFF: BackOff =
    BackOff { first: Duration::from_millis(10), longest: Duration::from_millis(640) };
/// How long an operation without a quorum waits for an unreachable node to reconnect. During a rolling restart, the previous node may be
/// back before this process has noticed.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// One operation, across its attempts.
pub(super) struct Driver {
    cluster: Arc<Cluster>,
    began: Duration,
    /// No retry starts once this much time has passed since `began`.
    retry_window: Duration,
    failed_attempts: u32,
    rows: Rows,
}

/// What has become of the rows that a client can see, if the operation writes any.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rows {
    None,
    NotStored,
    MaybeStored,
}

impl Driver {
    /// For operations that are harmless however late they are retried.
    pub(super) fn for_read(cluster: &Arc<Cluster>) -> Self {
        Self::new(cluster, Duration::MAX)
    }

    /// For row writes, with a short retry window: a late retry could resurrect a row whose newer tombstone has been garbage collected.
    pub(super) fn for_write(cluster: &Arc<Cluster>) -> Self {
        Self::new(cluster, CALL_DEADLINE)
    }

    /// As [`Driver::for_write`], for rows that clients can see. A lack of space is [`QuorumError::PartlyRefused`] unless no node has stored them.
    pub(super) fn for_visible_rows(cluster: &Arc<Cluster>) -> Self {
        let rows = if cluster.has_bug(PlantedBug::RefusedWriteStays) { Rows::None } else { Rows::NotStored };
        Self { rows, ..Self::for_write(cluster) }
    }

    /// Records that a node may have stored rows although its call has failed.
    pub(super) fn assume_stored(&mut self) {
        if self.rows == Rows::NotStored {
            self.rows = Rows::MaybeStored;
        }
    }

    /// For block transfers, which may take minutes. A long retry window is safe, because a late reference is just garbage collected again.
    pub(super) fn for_block(cluster: &Arc<Cluster>) -> Self {
        Self::new(cluster, TRANSFER_LIFETIME)
    }

    fn new(cluster: &Arc<Cluster>, retry_window: Duration) -> Self {
        Self {
            cluster: cluster.clone(),
            began: cluster.env().now(),
            retry_window,
            failed_attempts: 0,
            rows: Rows::None,
        }
    }

    /// Moves the start of the retry window, for a write that was held back until `at`.
    pub(super) fn restart_retry_window(&mut self, at: Duration) {
        self.began = at;
    }

    /// Begins an attempt under the current layout.
    pub(super) fn attempt<R>(&self) -> Attempt<R> {
        Attempt::new(self.cluster.clone(), self.cluster.layout())
    }

    /// Ends an attempt that got fewer than the `wanted` replies. Returns when the next one should begin, or the error of the operation.
    pub(super) async fn retry<R, E>(
        &mut self,
        mut attempt: Attempt<R>,
        wanted: usize,
    ) -> Result<(), QuorumError<E>> {
        if self.rows == Rows::NotStored && attempt.may_have_executed().await {
            self.assume_stored();
        }
        self.failed_attempts += 1;
        let is_late = self.cluster.env().now().saturating_sub(self.began) > self.retry_window;
        let is_last = self.failed_attempts >= MAX_EPOCH_RETRIES;
        if attempt.is_obsolete && !is_late {
            return if is_last { Err(QuorumError::LayoutChanging) } else { Ok(()) };
        }
        if is_late || is_last || !(attempt.has_unready_node || self.await_reconnect(&attempt.errors).await) {
            let error = attempt.no_quorum(wanted);
            return Err(if self.rows == Rows::MaybeStored { error.with_rows_stored() } else { error });
        }
        tokio::time::sleep(NOT_READY_BACKOFF.wait(self.failed_attempts)).await;
        Ok(())
    }

    async fn await_reconnect(&self, errors: &[(NodeId, RpcError)]) -> bool {
        let nodes = unreachable(errors);
        !nodes.is_empty() && self.cluster.pool().reconnect_any(&nodes, RECONNECT_TIMEOUT).await
    }
}

/// How long [`Attempt::next`] waits for a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// Until the calls reach their deadlines.
    UntilDeadline,
    /// About as long as the called nodes usually take to reply. Used when the outcome is decided, and further replies only add information.
    HedgeDelay,
    For(Duration),
}

impl Wait {
    pub(super) fn until_deadline_if(is_undecided: bool) -> Self {
        if is_undecided { Self::UntilDeadline } else { Self::HedgeDelay }
    }
}

/// The calls of an operation under one layout. Dropping it cancels those in flight.
pub(super) struct Attempt<R> {
    cluster: Arc<Cluster>,
    layout: Arc<ActiveLayout>,
    calls: FuturesUnordered<Call<R>>,
    /// Each node called, and whether its call has ended.
    called: Vec<(NodeId, bool)>,
    errors: Vec<(NodeId, RpcError)>,
    is_obsolete: bool,
    has_unready_node: bool,
}

impl<R> Attempt<R> {
    /// Creates an attempt under a given layout. A two-phase operation uses this to run its second phase under the layout of the first.
    pub(super) fn new(cluster: Arc<Cluster>, layout: Arc<ActiveLayout>) -> Self {
        let (calls, called, errors) = (FuturesUnordered::new(), Vec::new(), Vec::new());
        Self { cluster, layout, calls, called, errors, is_obsolete: false, has_unready_node: false }
    }

    pub(super) fn layout(&self) -> &Arc<ActiveLayout> {
        &self.layout
    }

    /// Whether a node has returned a newer layout. Further replies would be counted against the wrong replica sets.
    pub(super) fn is_obsolete(&self) -> bool {
        self.is_obsolete
    }

    /// The replica sets that must each provide a quorum for a write with this `placement_hash`.
    pub(super) fn write_sets<E>(&self, placement_hash: &Hash) -> Result<Vec<Vec<NodeId>>, QuorumError<E>> {
        self.layout.write_sets(self.layout.partition_of(placement_hash)).map_err(|_| QuorumError::NoLayout)
    }

    /// Counts replies towards a write quorum of each of `sets`.
    pub(super) fn write_tracker(&self, sets: &[Vec<NodeId>]) -> Tracker {
        Tracker::new(sets, |size| self.cluster.write_quorum(size))
    }

    pub(super) fn add(&mut self, node: NodeId, call: Call<R>) {
        self.called.push((node, false));
        self.calls.push(call);
    }

    /// As [`Attempt::add`], but the call replaces one to `node` that has ended, so that the node counts once.
    pub(super) fn resume(&mut self, node: NodeId, call: Call<R>) {
        self.called.retain(|called| *called != (node, true));
        self.add(node, call);
    }

    /// Sends `message` to all `nodes`, with `body` unless that is empty.
    pub(super) fn call_all<M: Message<Reply = R>>(
        &mut self,
        nodes: impl IntoIterator<Item = NodeId>,
        message: &Arc<M>,
        body: &Bytes,
    ) {
        let call = calls::broadcast(&self.cluster, self.layout.epoch, message, body);
        for node in nodes {
            self.add(node, call(node));
        }
    }

    pub(super) fn errors(&self) -> &[(NodeId, RpcError)] {
        &self.errors
    }

    /// The nodes whose calls have not ended.
    pub(super) fn pending(&self) -> impl Iterator<Item = NodeId> {
        self.called.iter().filter(|(_, has_ended)| !has_ended).map(|(node, _)| *node)
    }

    /// Whether [`Attempt::next`] has nothing more to return.
    pub(super) fn is_finished(&self) -> bool {
        self.is_obsolete || self.calls.is_empty()
    }

    /// The longest hedge delay among the nodes called.
    pub(super) fn hedge_delay(&self, class: Class) -> Duration {
        self.called.iter().map(|(node, _)| self.cluster.hedge_delay(*node, class)).max().unwrap_or_default()
    }

    /// The result of the next call that ends. `None` if none does within `wait`, or if the attempt [has finished](Attempt::is_finished).
    pub(super) async fn next(&mut self, wait: Wait) -> Option<(NodeId, Result<R, &RpcError>)> {
        let limit = match wait {
            Wait::UntilDeadline => None,
            // Doubled, because a write may take longer than the calls from which the hedge delay is estimated.
            Wait::HedgeDelay => Some(2 * self.hedge_delay(Class::Small)),
            Wait::For(limit) => Some(limit),
        };
        let timeout = async {
            match limit {
                Some(limit) => tokio::time::sleep(limit).await,
                None => std::future::pending().await,
            }
        };
        self.next_before(timeout).await
    }

    /// As [`Attempt::next`], but waits until `timeout` completes.
    pub(super) async fn next_before(
        &mut self,
        timeout: impl Future<Output = ()>,
    ) -> Option<(NodeId, Result<R, &RpcError>)> {
        if self.is_obsolete {
            return None;
        }
        // Biased, so that a ready result wins over the timer. The timer cannot starve, because any result ends the wait.
        let (node, result) = tokio::select! { biased;
            next = self.calls.next() => next?,
            () = timeout => return None,
        };
        if let Some(called) = self.called.iter_mut().find(|called| **called == (node, false)) {
            called.1 = true;
        }
        let error = match result {
            Ok(reply) => return Some((node, Ok(reply))),
            Err(error) => error,
        };
        match &error {
            RpcError::StaleEpoch { layout } => {
                let is_known = self.cluster.learn_encoded(layout).await;
                self.is_obsolete = self.cluster.layout().epoch > self.layout.epoch;
                // If the returned layout is known but not newer, retry after a pause, because a newer one may still be being stored. A layout that
                // fails verification must not cause a retry.
                self.has_unready_node |= is_known && !self.is_obsolete;
            }
            RpcError::Remote { code: RemoteCode::NotReady, .. } => {
                self.has_unready_node = true;
                self.cluster.send_layout(node);
            }
            RpcError::StaleKeys { .. } => self.has_unready_node = true,
            _ => {}
        }
        self.errors.push((node, error));
        self.errors.last().map(|(_, error)| (node, Err(error)))
    }

    /// Counts a reply that turned out to be unusable as an error.
    pub(super) fn reject(&mut self, node: NodeId, error: RpcError) {
        self.errors.push((node, error));
    }

    /// Marks the attempt as retryable, unless a call has failed. Used when successful replies report that their nodes are not ready.
    pub(super) fn retry_unless_failed(&mut self) {
        self.has_unready_node |= self.errors.is_empty();
    }

    /// Whether any call may have had its effect. After a refusal for lack of space, the other nodes get a short time to refuse too.
    async fn may_have_executed(&mut self) -> bool {
        if self.errors.iter().any(|(_, error)| error.is_no_space()) {
            while self.next(Wait::HedgeDelay).await.is_some() {}
        }
        self.called.len() > self.errors.iter().filter(|(_, error)| !error.maybe_executed()).count()
    }

    pub(super) fn no_quorum<E>(self, wanted: usize) -> QuorumError<E> {
        let answered = (self.called.len() - self.pending().count()).saturating_sub(self.errors.len());
        QuorumError::NoQuorum { wanted, answered, errors: self.errors }
    }
}

impl<R: Send + 'static> Attempt<R> {
    /// Lets the calls that the quorum did not wait for run on in the background.
    pub(super) fn detach(&mut self) {
        stragglers::detach(&self.cluster, std::mem::take(&mut self.calls));
    }

    /// As [`Attempt::detach`], for calls that each hold `bytes` of memory. See [`Stragglers::detach`].
    pub(super) fn detach_within(self, limit: &Arc<Stragglers>, bytes: usize, reference: Option<&RowBytes>) {
        let nodes = self.pending().collect();
        limit.detach(&self.cluster, self.calls, nodes, bytes, reference);
    }
}

fn unreachable(errors: &[(NodeId, RpcError)]) -> Vec<NodeId> {
    let failed = errors.iter().filter(|(_, error)| matches!(error, RpcError::Unreachable { .. }));
    failed.map(|(node, _)| *node).collect()
}

/// Whether to retry a failed block transfer, because a node that became unreachable during it has reconnected.
/// Waits for the reconnection while the network seems to be down, as during a router's daily reconnect.
pub(super) async fn has_reconnected(cluster: &Cluster, error: &QuorumError, began: Instant) -> bool {
    let QuorumError::NoQuorum { errors, .. } = error else { return false };
    let lost = unreachable(errors);
    !lost.is_empty()
        && !errors.iter().any(|(_, error)| error.is_conflict())
        && began.elapsed() < TRANSFER_LIFETIME
        && cluster.pool().await_reconnect(&lost, began).await
}
