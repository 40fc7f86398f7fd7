//! The "tombstones" worker: garbage collects the rows that record deletions.
//!
//! A tombstone is removed once every replica of its partition has confirmed twice that it holds exactly this row, with a delay in
//! between that outlasts all requests in flight. The layout must not change between the first confirmation and the last removal. A
//! single unresponsive replica blocks the removal. `common/docs/garbage-collection.md`, "Tombstones", shows why a deleted row cannot reappear.
//!
//! First confirmations are kept only in memory, so a restart repeats them.

use super::drop_versions::record_error;
use super::queue_reader::{BatchLimits, QueueReader, Schedule};
use super::replicas::{call_all, members};
use super::{deleted_buckets, rollback};
use crate::commit::Job;
use crate::meta::Space;
use crate::node::Node;
use crate::tables::queue::{Entry, Kind, Work};
use crate::tables::stored::Stored;
use crate::tables::with_row;
use crate::workers::support::pull;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use hayloft_common::crypt::KeyState;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Partition;
use hayloft_common::schema::{Row, TableId};
use hayloft_proto_rpc::message::sync::{CollectTombstones, HoldTombstones, MAX_TOMBSTONES, RowHash};
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = "tombstones";

/// The most tombstones examined in one step.
const STEP_LIMITS: BatchLimits = BatchLimits { entries: 2048, bytes: 1 << 20 };
/// Bytes of rows in one request.
const BATCH_BYTES: usize = 1 << 20;
/// Confirmations or removals in flight at once.
const PARALLEL: usize = 8;
/// Tombstones that may wait between the two confirmations: about 20 MiB.
const MAX_WAITING: usize = 50_000;
/// The first and the longest backoff for a partition that failed. It doubles each time.
const RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(10));

/// Whether the tombstones of a table are kept forever. In an encrypted cluster, this applies to keys, tokens, buckets and settings. Without the
/// tombstone, a single node could replay the deleted row, and gateways would accept it as authentic.
pub fn is_permanent(table: TableId, keys: KeyState) -> bool {
    keys.is_encrypted()
        && matches!(table, TableId::Key | TableId::AdminToken | TableId::Bucket | TableId::Settings)
}

pub struct Tombstones {
    reader: tokio::sync::Mutex<QueueReader>,
    state: Mutex<State>,
}

impl Default for Tombstones {
    fn default() -> Self {
        Self { reader: tokio::sync::Mutex::new(QueueReader::new(Kind::Collect)), state: Mutex::default() }
    }
}

#[derive(Default)]
struct State {
    /// Batches that all replicas have confirmed once, oldest first.
    waiting: VecDeque<Batch>,
    /// The queue keys of what is in `waiting`.
    waiting_keys: BTreeSet<Bytes>,
    /// Partitions in backoff: until when, and their consecutive failures.
    backoff: BTreeMap<Partition, (Duration, u32)>,
    /// The unreachable nodes that blocked a partition.
    unreachable_nodes: BTreeSet<NodeId>,
}

impl State {
    fn backoff(&mut self, partition: Partition, now: Duration) {
        let (until, failures) = self.backoff.entry(partition).or_default();
        if *until > now {
            return;
        }
        *until = now + (RETRY.0 * (1 << (*failures).min(16))).min(RETRY.1);
        *failures += 1;
    }

    fn forget(&mut self, batch: &Batch) {
        for tombstone in &batch.tombstones {
            self.waiting_keys.remove(&tombstone.queued.0);
        }
    }
}

/// A locally stored tombstone.
#[derive(Clone)]
struct Tombstone {
    queued: (Bytes, Entry),
    key: Vec<u8>,
    hash: u128,
}

/// Tombstones of one table and partition that are confirmed together.
struct Batch {
    table: TableId,
    partition: Partition,
    /// The epoch at which all replicas were asked.
    epoch: u64,
    /// When the second confirmation is due.
    due: Duration,
    tombstones: Vec<Tombstone>,
}

impl Worker<Background> for Tombstones {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    fn tranquility(&self) -> u32 {
        1
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let (delay, confirmation_gap) =
            (background.settings.tombstone_delay, background.settings.tombstone_settle);
        // Stagger the replicas, so that each has time for both confirmations before the next takes over.
        let schedule =
            Schedule { delay, per_rank_delay: background.settings.takeover_delay + 2 * confirmation_gap };
        let poll_interval = schedule
            .poll_interval()
            .min(Schedule { delay: confirmation_gap, per_rank_delay: confirmation_gap }.poll_interval());
        if node.control.cluster.layout().is_empty() {
            return Ok(Next::After(poll_interval));
        }
        self.confirm_again(node, report).await?;
        let mut reader = self.reader.lock().await;
        let is_last = if self.state.lock().waiting_keys.len() < MAX_WAITING {
            let backoff = self.partitions_in_backoff(node.env.now());
            let eligible =
                reader.next(node, report, schedule, STEP_LIMITS, move |p| !backoff.contains(&p)).await?;
            self.confirm_first(background, report, eligible.entries).await?;
            eligible.is_last
        } else {
            true
        };
        self.report_status(report);
        if !is_last {
            return Ok(Next::Again);
        }
        let due = self.state.lock().waiting.front().map(|batch| batch.due.saturating_sub(node.env.now()));
        match due {
            Some(due) if due.is_zero() => Ok(Next::Again),
            due => Ok(Next::After(due.unwrap_or(poll_interval).min(poll_interval))),
        }
    }
}

impl Tombstones {
    /// The partitions that are in backoff now.
    fn partitions_in_backoff(&self, now: Duration) -> BTreeSet<Partition> {
        let state = self.state.lock();
        state.backoff.iter().filter(|(_, (until, _))| *until > now).map(|(partition, _)| *partition).collect()
    }

    fn report_status(&self, report: &Report) {
        let mut state = self.state.lock();
        let unreachable_nodes = std::mem::take(&mut state.unreachable_nodes);
        if !unreachable_nodes.is_empty() {
            let names: Vec<String> = unreachable_nodes.iter().map(NodeId::short).collect();
            report.notes(vec![format!(
                "tombstone collection is waiting: no response from {}",
                names.join(", ")
            )]);
        } else if state.backoff.is_empty() {
            report.notes(Vec::new());
        }
    }

    /// The first confirmation, for tombstones that are old enough.
    async fn confirm_first(
        &self,
        background: &Arc<Background>,
        report: &Report,
        entries: Vec<(Bytes, Entry)>,
    ) -> Result<(), WorkerError> {
        let node = &background.node;
        let new: Vec<_> = {
            let state = self.state.lock();
            entries.into_iter().filter(|(key, _)| !state.waiting_keys.contains(key)).collect()
        };
        if new.is_empty() {
            return Ok(());
        }
        let (found, obsolete) = load_tombstones(background, new).await?;
        pull::dequeue(node, obsolete).await?;
        let confirmations = batches(found).into_iter().map(|(table, partition, tombstones)| async move {
            let epoch = node.control.cluster.layout().epoch;
            let batch = Batch { table, partition, epoch, due: Duration::ZERO, tombstones };
            self.confirm_on_all_replicas(node, report, batch).await
        });
        let confirmations: Vec<_> =
            stream::iter(confirmations.collect::<Vec<_>>()).buffer_unordered(PARALLEL).collect().await;
        let due = node.env.now() + background.settings.tombstone_settle;
        let mut state = self.state.lock();
        for batch in confirmations.into_iter().flatten() {
            let keys: Vec<Bytes> = batch.tombstones.iter().map(|t| t.queued.0.clone()).collect();
            state.waiting_keys.extend(keys);
            state.waiting.push_back(Batch { due, ..batch });
        }
        Ok(())
    }

    /// The second confirmation and the removal, for batches that are due.
    async fn confirm_again(&self, node: &Arc<Node>, report: &Report) -> Result<(), WorkerError> {
        let due: Vec<Batch> = {
            let mut state = self.state.lock();
            let now = node.env.now();
            let mut due = Vec::new();
            while due.len() < PARALLEL && state.waiting.front().is_some_and(|batch| batch.due <= now) {
                let Some(batch) = state.waiting.pop_front() else { break };
                state.forget(&batch);
                due.push(batch);
            }
            due
        };
        // After an epoch change, the nodes that confirmed may no longer be the replicas.
        let layout = node.control.cluster.layout();
        let current = due.into_iter().filter(|batch| batch.epoch == layout.epoch);
        let confirmations: Vec<_> =
            current.map(|batch| self.confirm_on_all_replicas(node, report, batch)).collect();
        let held: Vec<Batch> = futures::future::join_all(confirmations).await.into_iter().flatten().collect();
        let replicas = held.iter().flat_map(|batch| members(&layout, batch.partition)).collect();
        if let Err(error) = rollback::advance(node, &replicas).await {
            for batch in &held {
                self.state.lock().backoff(batch.partition, node.env.now());
            }
            record_error(node, report, Some(error.into()));
            return Ok(());
        }
        let removed = held.into_iter().map(|batch| self.remove(node, report, batch));
        let removed: Vec<u64> =
            stream::iter(removed.collect::<Vec<_>>()).buffer_unordered(PARALLEL).collect().await;
        report.count(removed.into_iter().sum(), 0);
        Ok(())
    }

    /// Asks all replicas, at the batch's epoch, to store and confirm these tombstones. Returns the tombstones that every replica holds, if any.
    async fn confirm_on_all_replicas(
        &self,
        node: &Arc<Node>,
        report: &Report,
        batch: Batch,
    ) -> Option<Batch> {
        let now = node.env.now();
        let layout = node.control.cluster.layout();
        let nodes = members(&layout, batch.partition);
        let pool = node.control.cluster.pool();
        let unreachable_nodes: Vec<NodeId> =
            nodes.iter().copied().filter(|id| !pool.peer_stats(*id).connected).collect();
        if layout.epoch != batch.epoch || nodes.is_empty() || !unreachable_nodes.is_empty() {
            let mut state = self.state.lock();
            state.backoff(batch.partition, now);
            state.unreachable_nodes.extend(unreachable_nodes);
            return None;
        }
        let (table, partition) = (batch.table, batch.partition);
        let (batch, rows) =
            rows_of(node, batch).await.map_err(|error| record_error(node, report, Some(error))).ok()?;
        if rows.is_empty() {
            return None;
        }
        let request = HoldTombstones { table, partition, rows };
        let replies = call_all(node, batch.epoch, &nodes, &request).await;
        let mut state = self.state.lock();
        let replies = match replies {
            Ok(replies) => replies,
            Err(error) => {
                state.backoff(partition, now);
                drop(state);
                record_error(node, report, Some(error.into()));
                return None;
            }
        };
        let held = |index: usize| replies.iter().all(|reply| reply.held.get(index) == Some(&true));
        let total = batch.tombstones.len();
        let tombstones: Vec<Tombstone> =
            batch.tombstones.into_iter().enumerate().filter(|(i, _)| held(*i)).map(|(_, t)| t).collect();
        if tombstones.len() == total {
            state.backoff.remove(&partition);
        } else {
            // A replica has a newer row, which anti-entropy will bring here.
            state.backoff(partition, now);
        }
        (!tombstones.is_empty()).then_some(Batch { tombstones, ..batch })
    }

    /// Removes a batch on all replicas. This node goes last, so that it starts over if another fails.
    async fn remove(&self, node: &Arc<Node>, report: &Report, mut batch: Batch) -> u64 {
        if batch.table == TableId::Bucket {
            batch.tombstones = sweep_buckets(node, report, batch.epoch, batch.tombstones).await;
            if batch.tombstones.is_empty() {
                return 0;
            }
        }
        let nodes = members(&node.control.cluster.layout(), batch.partition);
        let row = |t: &Tombstone| (ByteBuf::from(t.key.clone()), RowHash(t.hash.to_le_bytes()));
        let rows: Vec<_> = batch.tombstones.iter().map(row).collect();
        let count = rows.len() as u64;
        let collect = CollectTombstones { table: batch.table, partition: batch.partition, rows };
        let (own, others): (Vec<NodeId>, Vec<NodeId>) = nodes.into_iter().partition(|id| *id == node.id);
        for nodes in [others, own] {
            if let Err(error) = call_all(node, batch.epoch, &nodes, &collect).await {
                self.state.lock().backoff(batch.partition, node.env.now());
                record_error(node, report, Some(error.into()));
                return 0;
            }
        }
        count
    }
}

/// Empties deleted buckets. Returns the tombstones that may be removed; those of buckets that may still have objects stay queued.
async fn sweep_buckets(
    node: &Arc<Node>,
    report: &Report,
    epoch: u64,
    buckets: Vec<Tombstone>,
) -> Vec<Tombstone> {
    let mut empty = Vec::new();
    for bucket in buckets {
        match deleted_buckets::sweep(node, epoch, bucket.key.clone()).await {
            Ok(is_empty) => empty.extend(is_empty.then_some(bucket)),
            Err(error) => {
                record_error(node, report, Some(error));
                break;
            }
        }
    }
    if is_permanent(TableId::Bucket, node.control.cluster.key_state()) {
        let done = Job::done(empty.drain(..).map(|bucket| bucket.queued).collect());
        record_error(node, report, node.rows.submit_at(epoch, done).await.err().map(WorkerError::from));
    }
    empty
}

/// The locally stored tombstones by table and partition, and the queue entries that have none to collect.
async fn load_tombstones(
    background: &Arc<Background>,
    entries: Vec<(Bytes, Entry)>,
) -> Result<(BTreeMap<(TableId, Partition), Vec<Tombstone>>, Vec<(Bytes, Entry)>), WorkerError> {
    let node = &background.node;
    let now_us = node.env.wall_micros();
    let k2v_delay = background.settings.k2v_tombstone_delay.as_millis();
    pull::read_blocking(node, move |node| {
        let view = node.rows.engine.snapshot();
        let (mut found, mut obsolete) = (BTreeMap::<_, Vec<Tombstone>>::new(), Vec::new());
        for queued in entries {
            let Work::Collect { table, key } = queued.1.work.clone() else { continue };
            let value = view.get(Space::Table(table), &key)?;
            let stored = value.map(|value| Stored::parse(table, &key, &value)).transpose()?;
            let partition = key.first_chunk::<2>().map(|p| Partition(u16::from_be_bytes(*p)));
            let (Some(stored), Some(partition)) = (stored.filter(|stored| !stored.live), partition) else {
                obsolete.push(queued);
                continue;
            };
            let needs_sweep = table == TableId::Bucket && stored.direct;
            if is_permanent(table, node.control.cluster.key_state()) && !needs_sweep {
                obsolete.push(queued);
                continue;
            }
            // K2V pollers that were offline must still see the deletion.
            let age_ms = u128::from((now_us / 1000).saturating_sub(queued.1.queued_ms));
            if table == TableId::K2vItem && age_ms < k2v_delay {
                continue;
            }
            let stamp = with_row!(table, R => stored.decode_short::<R>(&key)?.stamp());
            // Keep a future-dated tombstone. Removing it would raise the minimum stamp for new rows of its partition key into the future.
            if stamp.is_some_and(|stamp| stamp.micros > now_us) {
                continue;
            }
            let tombstone = Tombstone { queued, key, hash: stored.hash };
            found.entry((table, partition)).or_default().push(tombstone);
        }
        Ok((found, obsolete))
    })
    .await
}

/// Splits the tombstones into batches of one request each.
fn batches(
    found: BTreeMap<(TableId, Partition), Vec<Tombstone>>,
) -> Vec<(TableId, Partition, Vec<Tombstone>)> {
    let split = |((table, partition), tombstones): ((TableId, Partition), Vec<Tombstone>)| {
        let chunks = tombstones.chunks(MAX_TOMBSTONES).map(<[_]>::to_vec).collect::<Vec<_>>();
        chunks.into_iter().map(move |chunk| (table, partition, chunk))
    };
    found.into_iter().flat_map(split).collect()
}

/// The stored rows of a batch that are unchanged and fit in one request.
async fn rows_of(node: &Arc<Node>, batch: Batch) -> Result<(Batch, Vec<ByteBuf>), WorkerError> {
    pull::read_blocking(node, move |node| {
        let view = node.rows.engine.snapshot();
        let (mut unchanged, mut rows, mut bytes) = (Vec::new(), Vec::new(), 0);
        for tombstone in batch.tombstones {
            let Some(value) = view.get(Space::Table(batch.table), &tombstone.key)? else { continue };
            let stored = Stored::parse(batch.table, &tombstone.key, &value)?;
            if stored.live || stored.has_detail || stored.hash != tombstone.hash || bytes >= BATCH_BYTES {
                continue;
            }
            bytes += stored.short.len();
            rows.push(ByteBuf::from(stored.short.to_vec()));
            unchanged.push(tombstone);
        }
        Ok((Batch { tombstones: unchanged, ..batch }, rows))
    })
    .await
}
