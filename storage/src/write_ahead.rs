//! Write-ahead records (redo records) for metadata, stored next to blocks so that one sync makes both durable.
//!
//! A packed block is written together with a *redo record* of the rows that belong to it. The block's sync also makes the record
//! durable, so the metadata engine applies the rows immediately but does not sync its own journal for them. A crash may lose the latest
//! of these rows from the engine, and the node then replays the records at startup. Replay is idempotent: rows merge, and a write for
//! another layout epoch is refused, as it was the first time.
//!
//! While a disk receives records, the engine stores a checkpoint for it: the position at which replay starts.
//! - A record on a disk without a checkpoint would never be replayed. The rows of the first such record are therefore synced in the engine,
//!   together with a checkpoint at that record's position.
//! - The checkpoints advance every few seconds (`workers/disks/checkpoint.rs`). The worker reads where each disk's packed blocks end, waits
//!   for all puts that have started by then, and commits those positions. This commit is synced, which makes all earlier commits durable
//!   too.
//! - A disk that has received no record since the last advance loses its checkpoint. An idle node therefore writes nothing, and a node
//!   that shut down cleanly has nothing to replay.
//! - Compaction moves the checkpoint past a segment before it removes that. A disk that ends before its checkpoint has therefore lost records.

use crate::blocks::{BlockStore, DiskId, Location, StoredRedo};
use crate::commit::Job;
use crate::meta::format::mark_untrusted;
use crate::meta::{Batch, Engine, KeyRange, MetaError, Space};
use hayloft_common::codec::{self, Format};
use hayloft_common::env::Env;
use hayloft_common::layout::ActiveLayout;
use hayloft_proto_rpc::message::table::WriteRows;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;

/// The key prefix of the checkpoints. It is part of the on-disk format and must not change.
const CHECKPOINT_PREFIX: &[u8] = b"notes:";
/// The key prefix of a flag for a checkpointed disk that was missing at a startup. The layout may have changed since then, without the
/// disk's records having been replayed.
const MISSING_PREFIX: &[u8] = b"late notes:";

/// A redo record: the rows to write, and the layout epoch at which the write was admitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RedoRecord {
    pub epoch: u64,
    pub write: WriteRows,
    /// The rows of a single-block object, if they may be applied only once the block is on a write quorum
    /// (`common/docs/single-block.md`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staged: Option<WriteRows>,
}

impl Format for RedoRecord {
    const NAME: &'static str = "note to a block";
}

/// The state of a disk's checkpoint. A put may rely on its record only if the state was `Open` before its block was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CheckpointState {
    /// The rows of the disk's first record are being committed, together with a checkpoint.
    Opening,
    /// The checkpoint is durable. `used` says whether a record was written since the checkpoints last advanced.
    Open { used: bool },
    /// The checkpoint is being removed, or the put that was creating it did not finish. Any stored checkpoint must be deleted.
    Closing,
}

/// Tracks the checkpoint state of each disk, and the puts in flight that may write records.
#[derive(Default)]
pub struct Checkpoints {
    disks: Mutex<BTreeMap<DiskId, CheckpointState>>,
    round: Mutex<Round>,
    /// Held during an update, so that an earlier position never overwrites a later one.
    pub(crate) updating: tokio::sync::Mutex<()>,
}

/// The puts that started since the checkpoints last advanced. Each holds a sender, so the channel closes when all have finished.
struct Round {
    number: u64,
    in_flight: mpsc::Sender<()>,
    all_finished: mpsc::Receiver<()>,
}

impl Default for Round {
    fn default() -> Self {
        let (in_flight, all_finished) = mpsc::channel(1);
        Self { number: 0, in_flight, all_finished }
    }
}

/// A guard for a put that may write a record. While it exists, no checkpoint advances past that record.
pub struct RedoGuard<'a> {
    checkpoints: &'a Checkpoints,
    /// The disks that had a durable checkpoint before the block was written.
    open: Vec<DiskId>,
    /// The disk whose checkpoint this put is creating, if any.
    opening: Option<DiskId>,
    round: u64,
    _in_flight: mpsc::Sender<()>,
}

impl Checkpoints {
    /// Registers a put. This must be called before the block is written.
    pub fn begin(&self) -> RedoGuard<'_> {
        let (round, in_flight) = {
            let round = self.round.lock();
            (round.number, round.in_flight.clone())
        };
        let disks = self.disks.lock();
        let is_open = |(disk, state): (&DiskId, &CheckpointState)| {
            matches!(state, CheckpointState::Open { .. }).then_some(*disk)
        };
        let open = disks.iter().filter_map(is_open).collect();
        RedoGuard { checkpoints: self, open, opening: None, round, _in_flight: in_flight }
    }

    /// Selects the checkpoints to advance and those to remove. With `remove_all`, none is advanced and all open ones are removed. The caller
    /// must report the result to [`Checkpoints::finish_update`].
    pub(crate) fn plan_update(&self, remove_all: bool) -> CheckpointUpdate {
        let mut update = CheckpointUpdate::default();
        for (disk, state) in self.disks.lock().iter_mut() {
            match state {
                CheckpointState::Opening => {}
                CheckpointState::Open { used: is_used @ true } if !remove_all => {
                    *is_used = false;
                    update.advance.push(*disk);
                }
                CheckpointState::Open { .. } | CheckpointState::Closing => {
                    *state = CheckpointState::Closing;
                    update.remove.push(*disk);
                }
            }
        }
        update
    }

    /// Records whether the checkpoint update became durable. If it did not, the next update repeats it.
    pub(crate) fn finish_update(&self, update: CheckpointUpdate, is_durable: bool) {
        let mut disks = self.disks.lock();
        if is_durable {
            disks.retain(|disk, _| !update.remove.contains(disk));
        } else {
            for disk in update.advance {
                disks.insert(disk, CheckpointState::Open { used: true });
            }
        }
    }

    /// Waits for all puts that have started so far. Returns false if some are still running after `timeout`.
    pub(crate) async fn wait_for_puts(&self, env: &Env, timeout: Duration) -> bool {
        let Round { in_flight, mut all_finished, .. } = {
            let mut round = self.round.lock();
            let next = Round { number: round.number + 1, ..Round::default() };
            std::mem::replace(&mut *round, next)
        };
        drop(in_flight);
        if tokio::time::timeout(timeout, all_finished.recv()).await.is_ok() {
            return true;
        }
        // Carry the unfinished puts over into the next round, so that the next checkpoint waits for them too.
        let in_flight = self.round.lock().in_flight.clone();
        env.spawn("slow puts", async move {
            all_finished.recv().await;
            drop(in_flight);
        });
        false
    }
}

/// The disks whose checkpoints are to be advanced or removed.
#[derive(Default)]
pub(crate) struct CheckpointUpdate {
    pub(crate) advance: Vec<DiskId>,
    pub(crate) remove: Vec<DiskId>,
}

impl RedoGuard<'_> {
    /// The checkpoint round in which this put started. A checkpoint advances past a record only after the record's round has ended and all of that
    /// round's guards are dropped. A later guard of the same round therefore also protects the record.
    pub(crate) fn round(&self) -> u64 {
        self.round
    }

    /// Whether a record at `location` would be replayed after a crash.
    pub(crate) fn covers(&self, location: &Location) -> bool {
        self.open.contains(&location.disk)
    }

    /// Chooses how to commit `job`, whose rows are in the record of the block at `location`.
    ///
    /// If a checkpoint covers the record, the job needs no sync. Otherwise it is synced as usual, and also creates the disk's checkpoint
    /// unless one is already being created or removed.
    pub fn job(&mut self, location: &Location, job: Job) -> Job {
        let mut disks = self.checkpoints.disks.lock();
        if self.covers(location) {
            if let Some(CheckpointState::Open { used }) = disks.get_mut(&location.disk) {
                *used = true;
            }
            return job.without_sync();
        }
        if disks.contains_key(&location.disk) {
            return job;
        }
        disks.insert(location.disk, CheckpointState::Opening);
        self.opening = Some(location.disk);
        job.with_entries(checkpoint_entry(location))
    }

    /// Reports that the job has committed. If it created a checkpoint, later puts may rely on that.
    pub fn committed(mut self) {
        if let Some(disk) = self.opening.take() {
            self.checkpoints.disks.lock().insert(disk, CheckpointState::Open { used: true });
        }
    }
}

impl Drop for RedoGuard<'_> {
    fn drop(&mut self) {
        if let Some(disk) = self.opening {
            self.checkpoints.disks.lock().insert(disk, CheckpointState::Closing);
        }
    }
}

pub(crate) fn checkpoint_key(disk: DiskId) -> Vec<u8> {
    [CHECKPOINT_PREFIX, &disk.0.to_be_bytes()].concat()
}

pub(crate) fn checkpoint_entry(at: &Location) -> Batch {
    Batch::of_put(Space::Node, checkpoint_key(at.disk), at.encode())
}

/// The records found after the checkpoints at startup.
#[derive(Default)]
pub struct Recovery {
    pub(crate) records: Vec<StoredRedo>,
    /// The disks whose records were read successfully.
    pub(crate) read: Vec<DiskId>,
    /// The checkpoints of missing disks, if the cluster has other storage nodes. See `workers/disks/missing_disk.rs`.
    pub(crate) missing_disk_checkpoints: Vec<Location>,
}

/// Reads the records that the engine may have lost when the node last stopped. Blocks the calling thread.
///
/// If `layout` has other storage nodes, the records of a missing disk are left to be replayed when it appears. Records that are unreadable
/// or outdated mark the metadata as untrusted ([`mark_untrusted`]), so that it is refilled from those nodes. A single node has no other source,
/// so it only logs an error and keeps the checkpoint.
pub fn recover(
    engine: &dyn Engine,
    blocks: &BlockStore,
    layout: &ActiveLayout,
) -> Result<Recovery, MetaError> {
    let has_peers = layout.storage_nodes().len() > 1;
    let mut recovery = Recovery::default();
    for checkpoint in read_checkpoints(engine, has_peers)? {
        let missing_key = [MISSING_PREFIX, &checkpoint.disk.0.to_be_bytes()].concat();
        let was_missing = engine.get(Space::Node, &missing_key)?.is_some();
        let read = blocks
            .redo_records_from(&checkpoint)
            .map_err(|error| error.to_string())
            .and_then(|records| records.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string()));
        let read = read.and_then(|records| {
            if was_missing && has_peers && are_outdated(&records, layout.epoch) {
                return Err("the layout has changed since they were written".to_owned());
            }
            Ok(records)
        });
        match read {
            Ok(records) => {
                recovery.records.extend(records);
                recovery.read.push(checkpoint.disk);
            }
            Err(error) => {
                let disk = checkpoint.disk;
                let text = format!(
                    "cannot replay the write-ahead records on disk {disk}, so recently acknowledged writes may be missing: {error}"
                );
                if has_peers && blocks.is_absent(disk) {
                    engine.commit(Batch::of_put(Space::Node, missing_key, Vec::new()), true)?;
                    tracing::error!(
                        "{text}; this node serves no partitions until the disk is back or other nodes can resynchronize it"
                    );
                    recovery.missing_disk_checkpoints.push(checkpoint);
                } else if has_peers {
                    mark_untrusted(engine, &text)?;
                    delete_checkpoints(engine, [disk])?;
                } else {
                    tracing::error!("{text}; reconnect the disk and restart this node");
                }
            }
        }
    }
    Ok(recovery)
}

/// Marks the metadata as untrusted if a disk that was rolled back has lost records that were still to be replayed. Blocks the calling thread.
pub(crate) fn check_rolled_back_disks(engine: &dyn Engine, blocks: &BlockStore) -> Result<(), MetaError> {
    if read_checkpoints(engine, true)?.iter().any(|checkpoint| blocks.ends_before(checkpoint)) {
        mark_untrusted(
            engine,
            "a data disk was rolled back after a crash, and has lost write-ahead records",
        )?;
    }
    Ok(())
}

/// Returns the intact checkpoints.
///
/// Without its checkpoint, a disk's records cannot be replayed: starting too early could restore rows whose tombstones have been garbage
/// collected. Acknowledged rows may then be missing, so a corrupt checkpoint marks the metadata as untrusted if `has_peers`.
fn read_checkpoints(engine: &dyn Engine, has_peers: bool) -> Result<Vec<Location>, MetaError> {
    let (mut intact, mut corrupt) = (Vec::new(), Batch::new());
    engine.for_each(Space::Node, &KeyRange::prefix(CHECKPOINT_PREFIX), &mut |key, value| {
        match Location::decode(value) {
            Ok(checkpoint) if key[..] == checkpoint_key(checkpoint.disk)[..] => intact.push(checkpoint),
            _ => {
                let disk = key.get(CHECKPOINT_PREFIX.len()..).unwrap_or_default();
                tracing::error!(
                    disk = hex::encode(disk),
                    "a disk's write-ahead checkpoint is corrupt, so the last writes before this start may be missing on this node"
                );
                corrupt.delete(Space::Node, key.to_vec());
                corrupt.delete(Space::Node, [MISSING_PREFIX, disk].concat());
            }
        }
    })?;
    if has_peers && !corrupt.is_empty() {
        // Mark the metadata before deleting the corrupt checkpoint, so that a crash in between cannot hide the corruption.
        mark_untrusted(engine, "a write-ahead checkpoint is corrupt")?;
        engine.commit(corrupt, true)?;
    }
    Ok(intact)
}

/// Whether the records of a disk that was missing can no longer be replayed, because they belong to an earlier layout epoch.
///
/// Records that are read at the first startup after they were written need no such check. Adopting a layout syncs the engine, and writes
/// that commit during the adoption are synced too. Every write of an earlier epoch is therefore durable in the engine, or was refused.
pub(crate) fn are_outdated(records: &[StoredRedo], epoch: u64) -> bool {
    records
        .iter()
        .any(|stored| codec::decode::<RedoRecord>(&stored.redo).is_ok_and(|redo| redo.epoch != epoch))
}

/// Durably deletes the checkpoints of `disks`, whose records have been replayed, are outdated or have been abandoned.
pub fn delete_checkpoints(
    engine: &dyn Engine,
    disks: impl IntoIterator<Item = DiskId>,
) -> Result<(), MetaError> {
    let mut batch = Batch::new();
    for disk in disks {
        batch.delete(Space::Node, checkpoint_key(disk));
        batch.delete(Space::Node, [MISSING_PREFIX, &disk.0.to_be_bytes()].concat());
    }
    if batch.is_empty() { Ok(()) } else { engine.commit(batch, true) }
}

impl Recovery {
    /// Discards the records without replaying them. This is for metadata restored from a snapshot, which may lack the writes that precede the records.
    pub fn discard(&mut self) {
        self.records.clear();
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn redo_record_encoding_is_stable() {
        crate::golden::check::<super::RedoRecord>();
    }
}
