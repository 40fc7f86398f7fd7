//! The "promises" worker: garbage collects the Paxos promises of conditional writes. This module also copies promises to a new replica.
//!
//! The stored state determines whether a promise can be removed safely (`tables::promise`); this worker only adds a delay. A proposer
//! that retries needs the entry to learn the outcome of its earlier attempts, which end within minutes. An entry is therefore kept
//! until it has been seen unchanged twice, `promise_keep` apart on the monotonic clock. If a promise's ballot exceeds its row's stamp, because
//! its proposer disappeared, the worker settles it by rewriting the row on a quorum with a higher stamp.
//!
//! Each pass also decides the rows that have no mark, because their writer died or runs release 0.4, or because they were copied to this
//! node. Reads of them need a write quorum until then, so the end of a layout change starts a pass.

use crate::commit::Job;
use crate::meta::KeyRange;
use crate::node::Node;
use crate::tables::{conditional, promise};
use crate::workers::support::pull::{self, Source};
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use bytes::Bytes;
use futures::StreamExt as _;
use hayloft_common::cas::Wanted;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::layout::Partition;
use hayloft_common::map::HashSet;
use hayloft_common::stamp::HybridClock;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::cas::ReadPromises;
use hayloft_proto_rpc::quorum::cas;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub const NAME: &str = "promises";

/// Partitions pulled concurrently.
const PARALLEL: usize = 4;
/// Entries examined in one step.
const PAGE: usize = 500;
/// Rows decided concurrently.
const DECISIONS: usize = 16;
/// How often a pass waits for a quorum to decide rows, and for how long. The first pass begins before the peers are connected.
const MAX_WAITS: u32 = 6;
const QUORUM_WAIT: Duration = Duration::from_secs(5);
/// The maximum number of entries tracked between passes, at 8 bytes each. Untracked entries are collected in later passes.
const MAX_SEEN: usize = 1 << 20;

/// Copies a peer's promises for some partitions. Returns the partitions of which the peer has no complete copy.
pub async fn pull_partitions(
    node: &Arc<Node>,
    source: Source,
    partitions: &[Partition],
) -> Result<BTreeSet<Partition>, WorkerError> {
    let pull_one = |partition: Partition| async move { (partition, pull(node, source, partition).await) };
    let pulls: Vec<_> = partitions.iter().copied().map(pull_one).collect();
    // Sorted, so that the result does not depend on the order of completion.
    let mut done: Vec<_> = futures::stream::iter(pulls).buffer_unordered(PARALLEL).collect().await;
    done.sort_unstable_by_key(|(partition, _)| *partition);
    let mut refused = BTreeSet::new();
    for (partition, pulled) in done {
        match pulled {
            Ok(_) => {}
            Err(WorkerError::Rpc(RpcError::Remote { code: RemoteCode::NotReady, .. })) => {
                refused.insert(partition);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(refused)
}

/// Copies a peer's promises for a partition, at the epoch at which its rows are pulled, and returns their number. Call it *before* pulling the
/// rows: a promise that the peer removes in between is covered by its rows. This node then honours those promises too, as any quorum that
/// includes it must.
pub async fn pull(node: &Arc<Node>, source: Source, partition: Partition) -> Result<u64, WorkerError> {
    let prefix = partition.0.to_be_bytes();
    let (mut from, mut count) = (Vec::new(), 0);
    loop {
        let request = ReadPromises { partition, from };
        let reply = pull::call_peer(node, source, &request).await?;
        let next = reply.next.map(serde_bytes::ByteBuf::into_vec);
        let entries: Vec<(Bytes, Bytes)> =
            reply.entries.into_iter().map(|(k, v)| (k.into_vec().into(), v.into_vec().into())).collect();
        let advances = next.as_ref().is_none_or(|next| *next > request.from);
        if !advances || entries.iter().any(|(key, _)| !key.starts_with(&prefix)) {
            return Err(RpcError::bad_request("a peer returned promises of another partition").into());
        }
        count += entries.len() as u64;
        if !entries.is_empty() {
            node.rows.metadata_space.check()?;
            node.rows.plane()?.commit.submit(Job::adopt_promises(entries).at_epoch(source.epoch)).await?;
        }
        match next {
            Some(next) => from = next,
            None => return Ok(count),
        }
    }
}

pub struct Promises {
    clock: HybridClock,
    pass: Mutex<Pass>,
}

#[derive(Default)]
struct Pass {
    began: Option<Duration>,
    from: Option<Bytes>,
    waits: u32,
    /// The epoch of the last stable layout at which a pass began.
    epoch: u64,
    /// Hashes of the entries of this pass, and of the one before.
    seen: HashSet<u64>,
    previously_seen: HashSet<u64>,
}

impl Promises {
    pub fn new(env: &Env) -> Self {
        Self { clock: HybridClock::new(env.clone()), pass: Mutex::default() }
    }

    /// Returns the entries unchanged since the previous pass, and whether this pass is over.
    fn find_unchanged(&self, page: Vec<(Bytes, Bytes)>, next: Option<Bytes>) -> (Vec<(Bytes, Bytes)>, bool) {
        let mut pass = self.pass.lock();
        let mut unchanged = Vec::new();
        for (key, value) in page {
            let hash = Hash::of(&[&key[..], &value[..]].concat());
            let hash = u64::from_le_bytes(hash.0.first_chunk().copied().unwrap_or_default());
            if pass.previously_seen.contains(&hash) {
                unchanged.push((key, value));
            }
            if pass.seen.len() < MAX_SEEN {
                pass.seen.insert(hash);
            }
        }
        let is_finished = next.is_none();
        pass.from = next;
        (unchanged, is_finished)
    }
}

impl Worker<Background> for Promises {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    fn tranquility(&self) -> u32 {
        2
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let retention = background.settings.promise_keep;
        let layout = node.control.cluster.layout();
        if layout.is_empty() {
            return Ok(Next::After(retention));
        }
        let now = node.env.now();
        let range = {
            let mut pass = self.pass.lock();
            if pass.from.is_none() {
                let remaining =
                    pass.began.map_or(Duration::ZERO, |began| (began + retention).saturating_sub(now));
                if !layout.is_changing()
                    && std::mem::replace(&mut pass.epoch, layout.epoch()) != layout.epoch()
                {
                    // An early pass removes nothing.
                    pass.seen.retain(|_| remaining.is_zero());
                } else if !remaining.is_zero() {
                    return Ok(Next::After(remaining));
                }
                (pass.began, pass.waits) = (Some(now), 0);
                pass.previously_seen = std::mem::take(&mut pass.seen);
            }
            KeyRange { from: pass.from.as_ref().map_or_default(|from| from.to_vec()), to: None }
        };
        let page =
            node.rows.blocking(move |rows| Ok(promise::entries(&*rows.engine.snapshot(), &range, PAGE)?));
        let (entries, next) = page.await?;
        if !self.decide(node, report, &entries).await? {
            let mut pass = self.pass.lock();
            if pass.waits < MAX_WAITS {
                // The next pass is postponed too, so that no entry is kept for less than `promise_keep`.
                (pass.began, pass.waits) = (Some(node.env.now() + QUORUM_WAIT), pass.waits + 1);
                pass.from.get_or_insert_default();
                return Ok(Next::After(QUORUM_WAIT));
            }
        }
        let (mut unchanged, is_finished) = self.find_unchanged(entries, next);
        // Skip partitions in which crash recovery is unfinished. Removing a promise can raise the minimum stamp for new rows (the floor), which
        // could then refuse an acknowledged row that has yet to be replayed.
        unchanged.retain(|(key, _)| {
            key.first_chunk()
                .is_some_and(|bytes| node.control.is_member(Partition(u16::from_be_bytes(*bytes))))
        });
        if !unchanged.is_empty() {
            let done = node.rows.plane()?.commit.submit(Job::forget_promises(unchanged.clone())).await?.done;
            report.count(done.iter().filter(|done| **done).count() as u64, 0);
            let not_removed =
                unchanged.into_iter().zip(done).filter(|(_, done)| !done).map(|(entry, _)| entry).collect();
            self.settle(node, report, not_removed).await?;
        }
        Ok(if is_finished { Next::After(retention) } else { Next::Again })
    }
}

impl Promises {
    /// Reads the undecided rows of these entries, which marks them. Returns false if some read failed.
    async fn decide(
        &self,
        node: &Arc<Node>,
        report: &Report,
        entries: &[promise::Entry],
    ) -> Result<bool, WorkerError> {
        let rows: Vec<_> = entries.iter().filter_map(|(key, _)| promise::row_of(key)).collect();
        if rows.is_empty() {
            return Ok(true);
        }
        let rows = node.rows.read_tables(move |tables, view| {
            Ok(rows.into_iter().map(|row| (tables.lacks_mark(view, &row), row)).collect::<Vec<_>>())
        });
        let read = |row| async move {
            let mut operation =
                cas::Operation::new(&node.control.cluster, &self.clock, row, Wanted::Never, None);
            operation
                .read()
                .await
                .inspect_err(|error| tracing::debug!(%error, "cannot decide a row yet"))
                .is_ok()
        };
        let mut reads = Vec::new();
        for (lacks_mark, row) in rows.await? {
            match lacks_mark {
                Ok(true) => reads.push(read(row)),
                Ok(false) => {}
                // One damaged row must not stop the pass.
                Err(error) => report.error(node.env.now(), &error),
            }
        }
        let results: Vec<bool> = futures::stream::iter(reads).buffered(DECISIONS).collect().await;
        Ok(!results.contains(&false))
    }

    /// Settles abandoned promises by rewriting each row with a stamp higher than its promise.
    async fn settle(
        &self,
        node: &Arc<Node>,
        report: &Report,
        not_removed: Vec<(Bytes, Bytes)>,
    ) -> Result<(), WorkerError> {
        let rows = node.rows.read_tables(move |tables, view| {
            let row = |(key, value): &(Bytes, Bytes)| conditional::unsettled(tables, view, key, value);
            not_removed.iter().map(row).collect::<Result<Vec<_>, _>>()
        });
        for row in rows.await?.into_iter().flatten() {
            let partition = node.control.cluster.layout().partition_of_key(&row.partition_key);
            if !node.control.is_member(partition) {
                continue;
            }
            if let Err(error) = cas::rewrite(&node.control.cluster, &self.clock, row).await {
                // The promise stays, and the next pass retries.
                tracing::debug!(%error, "cannot settle a promise yet");
                report.error(node.env.now(), &error);
            }
        }
        Ok(())
    }
}
