//! What can be asked of the commit queue, and what becomes of it.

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
use hayloft_proto::message::cas::{AcceptRow, PrepareRow, PrepareRowReply, ReleasePromises};
use hayloft_proto::message::k2v::K2vInsert;
use hayloft_proto::message::table::{RowBytes, RowOutcome, WriteMode, WriteRows};

/// What to write, as one: rows, entries of keyspaces that hold no rows, and a step with a condition.
#[derive(Clone, Debug)]
pub struct Job {
    pub(super) mode: WriteMode,
    pub(super) rows: Vec<RowBytes>,
    pub(super) entries: Batch,
    pub(super) step: Option<Step>,
    /// Refuse the whole job if one of its live references is deleted here.
    pub(super) refuse_deleted: bool,
    pub(super) epoch: Option<u64>,
    /// What it writes is durable already.
    pub(super) has_redo: bool,
    /// When a client asked for it, by the cluster's time.
    pub(super) asked_ms: Option<u64>,
}

/// Something that depends on what is stored when the job's turn comes.
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Remove the index entry of a block that no live reference names.
    Release {
        block: Hash,
        regardless: bool,
    },
    /// Remove tombstones that are stored just so.
    Collect(Vec<(TableId, Bytes, u128)>),
    /// Replace a block's index entry, if it is still the first one.
    Relocate {
        block: Hash,
        from: Bytes,
        to: Option<Bytes>,
    },
    /// Remove up to `limit` entries of a partition.
    Forget {
        partition: u16,
        limit: usize,
    },
    /// Take entries off the queue that were not queued again since they were read.
    Done(Vec<(Bytes, Entry)>),
    /// Give entries another date that were not queued again since they were read.
    Redate(Vec<(Bytes, Entry, u64)>),
    /// Put right what a recount found wrong.
    Correct(Correction),
    /// The phases of a conditional write.
    Prepare(Box<PrepareRow>),
    Accept(Box<AcceptRow>),
    ReleasePromises(Box<ReleasePromises>),
    /// Take over promises of another replica; remove those that are just so and not needed.
    Adopt(Vec<(Bytes, Bytes)>),
    ForgetPromises(Vec<(Bytes, Bytes)>),
    /// Write K2V items, each with a new dot.
    InsertK2v {
        bucket: BucketId,
        writes: Vec<K2vInsert>,
    },
}

impl Job {
    /// Rows of any tables.
    pub fn rows(request: WriteRows) -> Self {
        Self::new(request.mode, request.rows, Batch::new())
    }

    fn new(mode: WriteMode, rows: Vec<RowBytes>, entries: Batch) -> Self {
        Self {
            mode,
            rows,
            entries,
            step: None,
            refuse_deleted: false,
            epoch: None,
            has_redo: false,
            asked_ms: None,
        }
    }

    fn step(step: Step) -> Self {
        Self { step: Some(step), ..Self::new(WriteMode::Merge, Vec::new(), Batch::new()) }
    }

    /// A block that has been stored: its references, perhaps rows of the object that it makes up, and the entries that say
    /// where it lies. If one of the references is deleted here nothing is written, and [`Outcome::refused`] says so.
    pub fn block(request: WriteRows, index: Batch) -> Self {
        Self { refuse_deleted: true, ..Self::new(request.mode, request.rows, index) }
    }

    /// As [`Job::block`] for references alone.
    pub fn references(references: Vec<RowBytes>) -> Self {
        Self::block(WriteRows { mode: WriteMode::Merge, rows: references }, Batch::new())
    }

    /// With further entries.
    #[must_use]
    pub fn with_entries(mut self, entries: Batch) -> Self {
        self.entries.extend(entries);
        self
    }

    /// A client asked for it, at that time of the cluster: it may not end what is locked.
    #[must_use]
    pub fn asked_at(self, ms: Option<u64>) -> Self {
        Self { asked_ms: ms, ..self }
    }

    /// Skips the sync of the engine, because the rows are already durable in a redo record next to a block (`write_ahead.rs`).
    #[must_use]
    pub fn without_sync(self) -> Self {
        Self { has_redo: true, ..self }
    }

    /// Entries of the node's own keyspaces: layout, block index, finished queue entries.
    pub fn entries(entries: Batch) -> Self {
        Self::new(WriteMode::Merge, Vec::new(), entries)
    }

    /// Removes the index entry of `block` if no live reference names it; [`Outcome::released`] is the entry. Its bytes
    /// may be deleted once the job is answered.
    pub fn release(block: Hash) -> Self {
        Self::step(Step::Release { block, regardless: false })
    }

    /// As [`Job::release`] without asking for references: wrong, for the simulator to find, and for `block purge`.
    pub fn release_regardless(block: Hash) -> Self {
        Self::step(Step::Release { block, regardless: true })
    }

    /// Removes tombstones (table, stored key, row hash) that are stored just so. [`Outcome::done`]: one for each,
    /// whether it is gone.
    pub fn collect(tombstones: Vec<(TableId, Bytes, u128)>) -> Self {
        Self::step(Step::Collect(tombstones))
    }

    /// Puts the index entry of a block at `to` (none: removes it) if it is still at `from`; [`Outcome::done`] says whether.
    pub fn relocate(block: Hash, from: Bytes, to: Option<Bytes>) -> Self {
        Self::step(Step::Relocate { block, from, to })
    }

    /// Removes up to `limit` entries of a partition; [`Outcome::more`] tells whether to go on.
    pub fn forget(partition: u16, limit: usize) -> Self {
        Self::step(Step::Forget { partition, limit })
    }

    /// Takes finished work off the queue, except what was queued again since it was read.
    pub fn done(finished: Vec<(Bytes, Entry)>) -> Self {
        Self::step(Step::Done(finished))
    }

    /// Gives entries of the queue other dates (milliseconds), except those that were queued again since they were read:
    /// these are younger than whoever read them knows.
    pub fn redate(entries: Vec<(Bytes, Entry, u64)>) -> Self {
        Self::step(Step::Redate(entries))
    }

    /// Puts a partition's fingerprints and counters right, as a recount found them. The partition must not have been
    /// forgotten since.
    pub fn correct(correction: Correction) -> Self {
        Self::step(Step::Correct(correction))
    }

    /// First phase of a conditional write; [`Outcome::prepared`].
    pub fn prepare(ask: PrepareRow) -> Self {
        Self::step(Step::Prepare(Box::new(ask)))
    }

    /// Second phase of a conditional write; [`Outcome::accepted`]. Nothing is written if it is refused.
    pub fn accept(accept: AcceptRow) -> Self {
        Self::step(Step::Accept(Box::new(accept)))
    }

    /// Gives promises back that will not be used.
    pub fn release_promises(ask: ReleasePromises) -> Self {
        Self::step(Step::ReleasePromises(Box::new(ask)))
    }

    /// Takes over promises (stored key, acceptor) of another replica.
    pub fn adopt_promises(entries: Vec<(Bytes, Bytes)>) -> Self {
        Self::step(Step::Adopt(entries))
    }

    /// Removes promises that are stored just so and not needed any more; [`Outcome::done`]: one for each, whether it is gone.
    pub fn forget_promises(entries: Vec<(Bytes, Bytes)>) -> Self {
        Self::step(Step::ForgetPromises(entries))
    }

    /// Writes K2V items, each with a new dot; [`Outcome::inserted`]: one for each.
    pub fn insert_k2v(bucket: BucketId, writes: Vec<K2vInsert>) -> Self {
        Self::step(Step::InsertK2v { bucket, writes })
    }

    /// Refuses the job if the node is at another layout epoch when its turn comes.
    #[must_use]
    pub fn at_epoch(self, epoch: u64) -> Self {
        Self { epoch: Some(epoch), ..self }
    }

    /// What it takes to keep it waiting.
    pub(super) fn bytes(&self) -> usize {
        let step = match &self.step {
            Some(Step::Collect(tombstones)) => tombstones.iter().map(|(_, key, _)| key.len() + 32).sum(),
            Some(Step::Done(finished)) => finished.iter().map(|(key, _)| key.len() + 64).sum(),
            Some(Step::Redate(entries)) => entries.iter().map(|(key, ..)| key.len() + 64).sum(),
            Some(Step::InsertK2v { writes, .. }) => writes.iter().map(write_bytes).sum(),
            Some(Step::Forget { limit, .. }) => limit * 64,
            Some(Step::Correct(correction)) => correction.len() * 64,
            Some(Step::Release { .. } | Step::Relocate { .. }) => 128,
            Some(Step::Prepare(_) | Step::ReleasePromises(_)) => 1024,
            Some(Step::Accept(accept)) => 1024 + accept.rows.iter().map(|r| r.bytes.len()).sum::<usize>(),
            Some(Step::Adopt(entries) | Step::ForgetPromises(entries)) => {
                entries.iter().map(|(key, value)| key.len() + value.len()).sum()
            }
            None => 0,
        };
        self.rows.iter().map(|r| r.bytes.len()).sum::<usize>() + self.entries.bytes() + step
    }
}

fn write_bytes(write: &K2vInsert) -> usize {
    let value = write.value.as_ref().map_or(0, Bytes::len);
    128 + write.partition_key.len() + write.sort_key.len() + 16 * write.seen.len() + value
}

/// What became of a job: an outcome for each of its rows. If one is `Outdated`, nothing of the job is written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    pub rows: Vec<RowOutcome>,
    /// Blocks of live references in the job for which there is no index entry. They are queued to be fetched.
    pub missing: Vec<Hash>,
    /// [`Job::block`]: blocks whose references are deleted here; then nothing of the job is written.
    pub refused: Vec<Hash>,
    /// [`Job::release`]: the index entry that was removed.
    pub released: Option<Bytes>,
    /// [`Job::collect`], [`Job::relocate`], [`Job::done`], [`Job::redate`]: what was done, in order.
    pub done: Vec<bool>,
    /// [`Job::insert_k2v`]: what became of each write.
    pub inserted: Vec<Inserted>,
    /// [`Job::forget`]: something was removed; there may be more.
    pub more: bool,
    /// [`Job::prepare`], [`Job::accept`].
    pub prepared: Option<PrepareRowReply>,
    pub accepted: Option<AcceptReply>,
}

impl Outcome {
    /// Whether what came with a [`Job::block`] is written.
    pub fn is_written(&self) -> bool {
        self.refused.is_empty() && self.rows.iter().all(|row| *row == RowOutcome::Written)
    }
}

/// Why a job was not done. After [`CommitError::Engine`] on a write it is unknown whether it will be there
/// after a restart; otherwise nothing of it is written.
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
