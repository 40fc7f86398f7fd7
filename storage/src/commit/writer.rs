//! The commit queue's writer: applies a group of jobs in order, commits them as one batch, and sends each job its result.

use super::block_index::{IndexChanges, relocate, relocate_retained};
use super::invalidations;
use super::job::{CommitError, Job, Outcome, Step};
use super::stats::StatsSnapshot;
use super::watchers::Watchers;
use crate::blocks::{IndexObserver, Location};
use crate::k2v::K2v;
use crate::meta::{Batch, Engine, MetaError, Space};
use crate::tables::queue::{self, Entry, Work};
use crate::tables::{Overlay, Tables, TablesError};
use hayloft_common::cas::AcceptReply;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::k2v::WriterId;
use hayloft_common::schema::feed::Watermarks;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// A queued job and the channel for its result.
pub(super) struct QueuedJob {
    pub(super) job: Job,
    pub(super) result_sender: oneshot::Sender<Result<Outcome, CommitError>>,
    /// The job's share of the queue's memory budget.
    pub(super) permit: OwnedSemaphorePermit,
}

/// Returns the node's current layout epoch.
pub type EpochSource = Arc<dyn Fn() -> u64 + Send + Sync>;

/// Writes a group of jobs. Runs on a blocking thread.
#[derive(Clone)]
pub(super) struct Writer {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) tables: Tables,
    pub(super) fsync: bool,
    pub(super) now_ms: u64,
    pub(super) epoch: EpochSource,
    pub(super) stats: Arc<Mutex<StatsSnapshot>>,
    pub(super) k2v: Arc<K2v>,
    pub(super) watchers: Arc<Watchers>,
    pub(super) index_observer: Option<Arc<dyn IndexObserver>>,
}

impl Writer {
    pub(super) fn write(&self, group: Vec<QueuedJob>) {
        if group.is_empty() {
            return;
        }
        let snapshot = self.engine.snapshot();
        let mut overlay = Overlay::new(&*snapshot);
        let mut results = Vec::with_capacity(group.len());
        let mut callers = Vec::with_capacity(group.len());
        for QueuedJob { job, result_sender, permit } in group {
            results.push(self.apply(&mut overlay, job));
            callers.push((result_sender, permit));
        }
        let written = self.k2v.assign_positions(&*self.engine, &mut overlay).and_then(|sequenced| {
            let mut batch = overlay.into_batch();
            let affected = self.watchers.affected(&batch);
            let invalidated = invalidations::topics_of(&batch);
            let observer = self.index_observer.as_deref();
            let changes = IndexChanges::collect(
                &*snapshot,
                &mut batch,
                observer.is_some_and(IndexObserver::is_retaining),
            )?;
            self.commit(batch)?;
            self.watchers.invalidations.record(invalidated);
            if let Some(observer) = observer {
                changes.report(observer);
            }
            for watchers in affected {
                watchers.send_replace(());
            }
            self.k2v.committed(&sequenced);
            Ok(())
        });
        let mut stats = self.stats.lock();
        stats.jobs += callers.len() as u64;
        stats.largest = stats.largest.max(callers.len() as u64);
        drop(stats);
        for (result, (result_sender, permit)) in results.into_iter().zip(callers) {
            // A job that failed on its own wrote nothing, so it keeps its error even if the batch failed too.
            let result = match (result, &written) {
                (Ok(_), Err(e)) => Err(CommitError::Engine(e.clone())),
                (result, _) => result,
            };
            if result.is_err() {
                self.stats.lock().failed += 1;
            }
            // The write stands even if the caller is no longer waiting.
            let _ = result_sender.send(result);
            drop(permit);
        }
    }

    fn apply(&self, overlay: &mut Overlay<'_>, job: Job) -> Result<Outcome, CommitError> {
        let derived = job.entries.iter().find(|(space, _, _)| is_derived(*space));
        if let Some((space, _, _)) = derived {
            return Err(CommitError::Derived(space.name()));
        }
        if job.epoch.is_some_and(|epoch| epoch != (self.epoch)()) {
            return Err(CommitError::StaleEpoch);
        }
        let feed = self.feed_watermarks(overlay, &job)?;
        overlay.requested_at(job.request_ms);
        let applied = self.tables.apply(overlay, job.mode, &job.rows, self.now_ms)?;
        let mut outcome = Outcome { rows: applied.outcomes, feed, ..Outcome::default() };
        if job.refuse_deleted && !applied.refused.is_empty() {
            overlay.discard();
            return Ok(Outcome { refused: applied.refused, ..outcome });
        }
        if !applied.kept {
            return Ok(outcome);
        }
        overlay.extend(job.entries);
        let result = self.queue_missing_blocks(overlay, applied.referenced).and_then(|missing| {
            outcome.missing = missing;
            self.tables.store_events(overlay, &job.events, self.now_ms)?;
            job.step.map_or(Ok(()), |step| self.step(overlay, step, &mut outcome))
        });
        result.inspect_err(|_| overlay.discard())?;
        overlay.keep();
        Ok(outcome)
    }

    /// Reads the watermarks of the job's change feed. A gateway of a release without change feeds gets none, because it cannot decode them. Its
    /// writes are refused while the feed is open, because it would acknowledge them without recording an event.
    fn feed_watermarks(&self, overlay: &Overlay<'_>, job: &Job) -> Result<Watermarks, TablesError> {
        let Some(feed) = &job.feed else { return Ok(Watermarks::default()) };
        let watermarks = self.tables.feed_watermarks(overlay, &feed.partition_key)?;
        if feed.is_sender_old && watermarks.is_open() {
            return Err(TablesError::EventsMissing);
        }
        Ok(if feed.is_sender_old { Watermarks::default() } else { watermarks })
    }

    /// Returns the referenced blocks that have no index entry, and queues them to be fetched. Also queues blocks that are stored as a fragment but
    /// now have the standard storage class.
    fn queue_missing_blocks(
        &self,
        overlay: &mut Overlay<'_>,
        referenced: Vec<Hash>,
    ) -> Result<Vec<Hash>, TablesError> {
        let mut missing = Vec::new();
        for block in referenced {
            let needs_fetch = match overlay.get(Space::BlockIndex, block.as_bytes())? {
                None => {
                    missing.push(block);
                    true
                }
                Some(entry) => {
                    Location::encodes_fragment(&entry)
                        && self.tables.references(overlay, &block)?.class.is_standard()
                }
            };
            if needs_fetch {
                let partition = self.tables.partition(block.as_bytes());
                queue::add_keeping_age(overlay, partition, Work::CheckBlock { block }, self.now_ms)?;
            }
        }
        Ok(missing)
    }

    fn step(&self, overlay: &mut Overlay<'_>, step: Step, outcome: &mut Outcome) -> Result<(), TablesError> {
        match step {
            Step::Release { block, ignore_references } => {
                if ignore_references || !self.tables.is_referenced(overlay, &block)? {
                    outcome.released = overlay.get(Space::BlockIndex, block.as_bytes())?;
                    overlay.delete(Space::BlockIndex, block.as_bytes().to_vec());
                }
            }
            Step::Collect(tombstones) => {
                for (table, key, hash) in tombstones {
                    outcome.done.push(self.tables.collect(overlay, table, &key, hash, self.now_ms)?);
                }
            }
            Step::Relocate { block, from, to } => {
                let is_retained = relocate_retained(overlay, block, &from, to.as_deref())?;
                outcome.done.push(relocate(overlay, block, &from, to)? || is_retained);
            }
            Step::Trim { block, from, to, references } => {
                let is_confirmed = self.tables.references(overlay, &block)?.digest == Some(references);
                outcome.done.push(is_confirmed && relocate(overlay, block, &from, to)?);
            }
            Step::DropPartition { partition, limit } => {
                outcome.more = self.tables.forget(overlay, partition, limit, self.now_ms)?;
                // Switch to a new K2V writer ID. If the partition is assigned to this node again, its items may lack the latest writes of the
                // current ID.
                self.k2v.new_writer();
            }
            Step::InsertK2v { bucket, writes } => {
                let next_dot = &mut |above: &dyn Fn(WriterId) -> u64| self.k2v.next_dot(above);
                outcome.inserted = self.tables.insert_k2v(overlay, bucket, writes, next_dot, self.now_ms)?;
            }
            Step::DropEvents(keys) => self.tables.drop_events(overlay, &keys)?,
            Step::Correct(correction) => self.tables.correct(overlay, &correction)?,
            Step::Reindex { table, keys } => self.tables.leaf_index().repair(overlay, table, &keys)?,
            Step::Done(finished) => {
                for (key, entry) in finished {
                    let is_unchanged = is_queued(overlay, &key, &entry)?;
                    if is_unchanged {
                        overlay.delete(Space::Queue, key);
                    }
                    outcome.done.push(is_unchanged);
                }
            }
            Step::Reschedule(entries) => {
                for (key, entry, queued_ms) in entries {
                    let is_unchanged = is_queued(overlay, &key, &entry)?;
                    if is_unchanged {
                        overlay.put(Space::Queue, key, codec::encode(&Entry { queued_ms, ..entry }));
                    }
                    outcome.done.push(is_unchanged);
                }
            }
            Step::Prepare(request) => outcome.prepared = Some(self.tables.prepare(overlay, &request)?),
            Step::Accept(accept) => {
                let reply = self.tables.accept(overlay, &accept, self.now_ms)?;
                if reply != AcceptReply::Accepted {
                    overlay.discard();
                }
                outcome.accepted = Some(reply);
            }
            Step::ReleasePromises(request) => self.tables.release(overlay, &request)?,
            Step::MarkDecided(request) => self.tables.mark_decided(overlay, &request)?,
            Step::Adopt(entries) => self.tables.adopt(overlay, &entries)?,
            Step::ForgetPromises(entries) => {
                for (key, value) in entries {
                    outcome.done.push(self.tables.forget_promise(overlay, &key, &value, self.now_ms)?);
                }
            }
        }
        Ok(())
    }

    /// Commits the batch. Even an empty batch fails if the engine is poisoned, because the state that its jobs read may not be durable.
    fn commit(&self, batch: Batch) -> Result<(), MetaError> {
        if batch.is_empty() {
            return if self.engine.is_poisoned() { Err(MetaError::Poisoned) } else { Ok(()) };
        }
        let span = tracing::debug_span!("fsync", keys = batch.len(), bytes = batch.bytes());
        span.in_scope(|| self.engine.commit(batch, self.fsync))?;
        let mut stats = self.stats.lock();
        stats.batches += 1;
        stats.syncs += u64::from(self.fsync);
        Ok(())
    }
}

/// Whether a work queue entry is unchanged since it was read.
fn is_queued(overlay: &Overlay<'_>, key: &[u8], entry: &Entry) -> Result<bool, TablesError> {
    Ok(overlay.get(Space::Queue, key)?.is_some_and(|current| current == codec::encode(entry)))
}

/// Keyspaces that only `tables` may write.
fn is_derived(space: Space) -> bool {
    matches!(
        space,
        Space::Table(_) | Space::Detail | Space::Counters | Space::Fingerprint | Space::Promise | Space::K2v
    )
}
