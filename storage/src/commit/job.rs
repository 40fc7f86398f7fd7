//! The jobs that the commit queue accepts, and their outcomes.

use crate::meta::{Batch, MetaError};
use crate::tables::TablesError;
use crate::tables::k2v::Inserted;
use crate::tables::queue::Entry;
use crate::tables::recount::Correction;
use bytes::Bytes;
use hayloft_common::cas::AcceptReply;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::schema::TableId;
use hayloft_common::schema::feed::Watermarks;
use hayloft_proto_rpc::message::cas::{AcceptRow, MarkDecided, PrepareRow, PrepareRowReply, ReleasePromises};
use hayloft_proto_rpc::message::k2v::K2vInsert;
use hayloft_proto_rpc::message::table::{RowBytes, RowOutcome, WriteMode, WriteRows};

/// An atomic write: rows, entries in keyspaces other than the tables, and optionally a step that depends on the stored state.
#[derive(Clone, Debug)]
pub struct Job {
    pub(super) mode: WriteMode,
    pub(super) rows: Vec<RowBytes>,
    pub(super) events: Vec<RowBytes>,
    pub(super) feed: Option<FeedOfWrite>,
    pub(super) entries: Batch,
    pub(super) step: Option<Step>,
    /// Refuse the whole job if this node holds a tombstone for one of its live block references.
    pub(super) refuse_deleted: bool,
    pub(super) epoch: Option<u64>,
    /// The job's writes are already durable in a redo record, or may be lost.
    pub(crate) skips_sync: bool,
    /// The cluster time of the client's request, against which object locks are checked.
    pub(super) request_ms: Option<u64>,
}

/// The change feed that a client's write concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeedOfWrite {
    pub partition_key: Vec<u8>,
    /// The sender runs an older release that does not record events.
    pub is_sender_old: bool,
}

/// An action that depends on the stored state at the time when the job runs.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Remove the index entry of a block that no live reference names.
    Release {
        block: Hash,
        ignore_references: bool,
    },
    /// Remove tombstones, if they are unchanged.
    Collect(Vec<(TableId, Bytes, u128)>),
    /// Replace a block's index entry, if it still equals `from`.
    Relocate {
        block: Hash,
        from: Bytes,
        to: Option<Bytes>,
    },
    /// As `Relocate`, if the block's live references also still have this digest.
    Trim {
        block: Hash,
        from: Bytes,
        to: Option<Bytes>,
        references: Hash,
    },
    /// Remove up to `limit` entries of a partition.
    DropPartition {
        partition: u16,
        limit: usize,
    },
    /// Remove entries from the work queue, unless they were queued again since they were read.
    Done(Vec<(Bytes, Entry)>),
    /// Change the timestamps of work queue entries, unless they were queued again since they were read.
    Reschedule(Vec<(Bytes, Entry, u64)>),
    /// Apply the corrections from a recount.
    Correct(Correction),
    /// Make entries of the leaf index match their rows.
    Reindex {
        table: TableId,
        keys: Vec<Bytes>,
    },
    /// The Paxos phases of a conditional write.
    Prepare(Box<PrepareRow>),
    Accept(Box<AcceptRow>),
    ReleasePromises(Box<ReleasePromises>),
    MarkDecided(Box<MarkDecided>),
    /// Adopt another replica's Paxos promises.
    Adopt(Vec<(Bytes, Bytes)>),
    ForgetPromises(Vec<(Bytes, Bytes)>),
    /// Delete events of change feeds, by their stored keys.
    DropEvents(Vec<Bytes>),
    /// Write K2V items, each with a new dot. A *dot* identifies one write of a K2V item by a writer ID and a timestamp.
    InsertK2v {
        bucket: BucketId,
        writes: Vec<K2vInsert>,
    },
}

impl Job {
    /// Writes rows, which may belong to different tables.
    pub fn rows(request: WriteRows) -> Self {
        Self { events: request.events, ..Self::new(request.mode, request.rows, Batch::new()) }
    }

    fn new(mode: WriteMode, rows: Vec<RowBytes>, entries: Batch) -> Self {
        Self {
            mode,
            rows,
            events: Vec::new(),
            feed: None,
            entries,
            step: None,
            refuse_deleted: false,
            epoch: None,
            skips_sync: false,
            request_ms: None,
        }
    }

    fn step(step: Step) -> Self {
        Self { step: Some(step), ..Self::new(WriteMode::Merge, Vec::new(), Batch::new()) }
    }

    /// Commits a stored block: its references, its index entry, and optionally the rows of its single-block object. If this node
    /// holds a tombstone for one of the references, nothing is written, and [`Outcome::refused`] lists the block.
    pub fn block(request: WriteRows, index: Batch) -> Self {
        Self { refuse_deleted: true, entries: index, ..Self::rows(request) }
    }

    /// As [`Job::block`] for references alone.
    pub fn references(references: Vec<RowBytes>) -> Self {
        Self::block(WriteRows::new(WriteMode::Merge, references), Batch::new())
    }

    /// Adds entries to the job.
    #[must_use]
    pub fn with_entries(mut self, entries: Batch) -> Self {
        self.entries.extend(entries);
        self
    }

    /// Marks the job as a client's request at cluster time `ms`. It may then not remove versions that are locked at that time.
    #[must_use]
    pub fn requested_at(self, ms: Option<u64>) -> Self {
        Self { request_ms: ms, ..self }
    }

    /// Makes the job report the watermarks of a change feed in [`Outcome::feed`]. It fails if that feed is open and the sender is too old.
    #[must_use]
    pub fn with_feed(self, feed: Option<FeedOfWrite>) -> Self {
        Self { feed, ..self }
    }

    /// Deletes the events at these stored keys, if their feed's watermarks allow it.
    pub fn drop_events(keys: Vec<Bytes>) -> Self {
        Self::step(Step::DropEvents(keys))
    }

    /// Skips the sync of the engine, as for rows that are already durable in a redo record next to a block (`write_ahead.rs`).
    #[must_use]
    pub fn without_sync(self) -> Self {
        Self { skips_sync: true, ..self }
    }

    /// Writes entries of the node's unreplicated keyspaces, such as the layout, the block index and the work queue.
    pub fn entries(entries: Batch) -> Self {
        Self::new(WriteMode::Merge, Vec::new(), entries)
    }

    /// Removes the index entry of `block` if it has no live reference, and returns the entry in [`Outcome::released`]. The block's data may
    /// be deleted once the job has completed.
    pub fn release(block: Hash) -> Self {
        Self::step(Step::Release { block, ignore_references: false })
    }

    /// As [`Job::release`], but ignores references. This can lose data, so only tests and a bug that the simulator injects use it.
    pub fn release_ignoring_references(block: Hash) -> Self {
        Self::step(Step::Release { block, ignore_references: true })
    }

    /// Removes tombstones (table, stored key, row hash) if they are unchanged. [`Outcome::done`] says for each whether it is gone.
    pub fn collect(tombstones: Vec<(TableId, Bytes, u128)>) -> Self {
        Self::step(Step::Collect(tombstones))
    }

    /// Sets a block's index entry to `to`, or removes it for `None`, if it still equals `from`. A retained copy at `from` is treated alike.
    /// [`Outcome::done`] says whether anything changed.
    pub fn relocate(block: Hash, from: Bytes, to: Option<Bytes>) -> Self {
        Self::step(Step::Relocate { block, from, to })
    }

    /// Replaces a block's copy with a fragment or with nothing. Like [`Job::relocate`], but also requires that the digest of the block's live
    /// references still equals `references`.
    pub fn trim(block: Hash, from: Bytes, to: Option<Bytes>, references: Hash) -> Self {
        Self::step(Step::Trim { block, from, to, references })
    }

    /// Removes up to `limit` entries of a partition. [`Outcome::more`] says whether more may remain.
    pub fn drop_partition(partition: u16, limit: usize) -> Self {
        Self::step(Step::DropPartition { partition, limit })
    }

    /// Removes finished entries from the work queue, except those that were queued again since they were read.
    pub fn done(finished: Vec<(Bytes, Entry)>) -> Self {
        Self::step(Step::Done(finished))
    }

    /// Sets the timestamps (milliseconds) of work queue entries. Entries that were queued again since they were read are skipped, because
    /// they are newer than the caller assumes.
    pub fn reschedule(entries: Vec<(Bytes, Entry, u64)>) -> Self {
        Self::step(Step::Reschedule(entries))
    }

    /// Corrects a partition's fingerprints and counters after a recount. The partition must not have been dropped since the recount.
    pub fn correct(correction: Correction) -> Self {
        Self::step(Step::Correct(correction))
    }

    /// Writes or deletes the leaf index entries with these keys, according to the rows that are stored when the job runs.
    pub fn reindex(table: TableId, keys: Vec<Bytes>) -> Self {
        Self::step(Step::Reindex { table, keys })
    }

    /// The first phase of a conditional write. The reply is in [`Outcome::prepared`].
    pub fn prepare(request: PrepareRow) -> Self {
        Self::step(Step::Prepare(Box::new(request)))
    }

    /// The second phase of a conditional write. The reply is in [`Outcome::accepted`]. Nothing is written if it is refused.
    pub fn accept(accept: AcceptRow) -> Self {
        Self::step(Step::Accept(Box::new(accept)))
    }

    /// Releases promises whose ballots will not be used.
    pub fn release_promises(request: ReleasePromises) -> Self {
        Self::step(Step::ReleasePromises(Box::new(request)))
    }

    /// Marks a row as decided. This needs no sync, because a read that finds no mark decides the row again.
    pub fn mark_decided(request: MarkDecided) -> Self {
        Self::step(Step::MarkDecided(Box::new(request))).without_sync()
    }

    /// Adopts another replica's promises (stored key, encoded acceptor).
    pub fn adopt_promises(entries: Vec<(Bytes, Bytes)>) -> Self {
        Self::step(Step::Adopt(entries))
    }

    /// Deletes promises that are unchanged and no longer needed. [`Outcome::done`] says for each whether it is gone.
    pub fn forget_promises(entries: Vec<(Bytes, Bytes)>) -> Self {
        Self::step(Step::ForgetPromises(entries))
    }

    /// Writes K2V items, each with a new dot (writer ID and time). [`Outcome::inserted`] holds the result of each write.
    #[deprecated = "gateways assign dots (`quorum::k2v::Dots`), and write the rows with `Job::rows`"]
    pub fn insert_k2v(bucket: BucketId, writes: Vec<K2vInsert>) -> Self {
        Self::step(Step::InsertK2v { bucket, writes })
    }

    /// Makes the job fail if the node is at another layout epoch when the job runs.
    #[must_use]
    pub fn at_epoch(self, epoch: u64) -> Self {
        Self { epoch: Some(epoch), ..self }
    }

    /// An estimate of the memory that the job occupies while it is queued.
    pub(super) fn bytes(&self) -> usize {
        let step = match &self.step {
            Some(Step::Collect(tombstones)) => tombstones.iter().map(|(_, key, _)| key.len() + 32).sum(),
            Some(Step::Done(finished)) => finished.iter().map(|(key, _)| key.len() + 64).sum(),
            Some(Step::Reschedule(entries)) => entries.iter().map(|(key, ..)| key.len() + 64).sum(),
            Some(Step::InsertK2v { writes, .. }) => writes.iter().map(write_bytes).sum(),
            Some(Step::DropPartition { limit, .. }) => limit * 64,
            Some(Step::Correct(correction)) => correction.len() * 64,
            Some(Step::Release { .. } | Step::Relocate { .. } | Step::Trim { .. }) => 128,
            Some(Step::Prepare(_) | Step::ReleasePromises(_) | Step::MarkDecided(_)) => 1024,
            Some(Step::Accept(accept)) => 1024 + rows_bytes(&accept.rows) + rows_bytes(&accept.events),
            Some(Step::DropEvents(keys) | Step::Reindex { keys, .. }) => keys.iter().map(Bytes::len).sum(),
            Some(Step::Adopt(entries) | Step::ForgetPromises(entries)) => {
                entries.iter().map(|(key, value)| key.len() + value.len()).sum()
            }
            None => 0,
        };
        rows_bytes(&self.rows) + rows_bytes(&self.events) + self.entries.bytes() + step
    }
}

fn rows_bytes(rows: &[RowBytes]) -> usize {
    rows.iter().map(|row| row.bytes.len()).sum()
}

fn write_bytes(write: &K2vInsert) -> usize {
    let value = write.value.as_ref().map_or(0, Bytes::len);
    128 + write.partition_key.len() + write.sort_key.len() + 16 * write.seen.len() + value
}

/// The result of a job, with one outcome per row. If any row is `Outdated`, nothing is written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    pub rows: Vec<RowOutcome>,
    /// Blocks of live references in the job for which there is no index entry. They are queued to be fetched.
    pub missing: Vec<Hash>,
    /// [`Job::block`]: blocks for whose references this node holds tombstones. If there are any, nothing is written.
    pub refused: Vec<Hash>,
    /// [`Job::release`]: the index entry that was removed.
    pub released: Option<Bytes>,
    /// [`Job::collect`], [`Job::relocate`], [`Job::trim`], [`Job::done`], [`Job::reschedule`]: whether each item succeeded, in order.
    pub done: Vec<bool>,
    /// [`Job::insert_k2v`]: the result of each write.
    pub inserted: Vec<Inserted>,
    /// [`Job::drop_partition`]: something was removed; there may be more.
    pub more: bool,
    /// The reply to [`Job::prepare`]. `accepted` holds the reply to [`Job::accept`].
    pub prepared: Option<PrepareRowReply>,
    pub accepted: Option<AcceptReply>,
    /// [`Job::with_feed`]: the feed's watermarks when the job ran.
    pub feed: Watermarks,
}

impl Outcome {
    /// Whether the references and rows of a [`Job::block`] were written.
    pub fn is_written(&self) -> bool {
        self.refused.is_empty() && self.rows.iter().all(|row| *row == RowOutcome::Written)
    }
}

/// Why a job failed. After [`CommitError::Engine`] on a write, or `Stopped`, it is unknown whether the job's writes will be present after a
/// restart. After any other error, nothing was written.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CommitError {
    #[error(transparent)]
    Tables(TablesError),
    #[error(transparent)]
    Engine(MetaError),
    #[error("entries of `{0}` are derived from rows and cannot be written directly")]
    Derived(&'static str),
    #[error("the layout changed while the write was queued; nothing was written")]
    StaleEpoch,
    #[error("the node is stopping: the write failed or its outcome is unknown")]
    Stopped,
}

impl From<TablesError> for CommitError {
    fn from(error: TablesError) -> Self {
        match error {
            TablesError::Meta(e) => Self::Engine(e),
            other => Self::Tables(other),
        }
    }
}
