//! Maintenance that fjall omits: reclaiming the space of deleted and overwritten values, and releasing journals.

use super::error::engine_error;
use super::files::{FILE_BYTES, HeldFiles};
use crate::meta::{Batch, JOURNAL_PADDING, MetaError, Space};
use fjall::{AbstractTree as _, Database, Keyspace};
use std::time::Duration;

/// A key that nothing is stored at, in any keyspace.
const UNUSED_KEY: &[u8] = &[0];
/// How long to wait for a flush before compacting. Data flushed later is left to the next compaction.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of compaction rounds. Several are needed, because each rewrites only the oldest quarter of the blob files with dead values.
const MAX_ROUNDS: u32 = 20;
/// Dead values are tolerated up to 1/`TOLERATED_DEAD_DIVISOR` of the keyspace's size.
const TOLERATED_DEAD_DIVISOR: u64 = 16;
/// Compaction waits for fewer L0 tables than this: fjall stalls writes at 20, and cannot merge them during a full compaction.
const L0_TABLE_THRESHOLD: usize = 4;
/// The limit on output tables. Beyond it, the tables get larger instead.
const MAX_TABLES: u64 = 1024;

/// The journal is padded with deletions of keys of this length, in batches that are short enough not to delay other writes.
const PADDING_KEY: usize = 32 << 10;
const PADDING_BATCH: usize = 4 << 20;

/// The bytes in a keyspace's blob files.
#[derive(Clone, Copy)]
pub(super) struct Blobs {
    pub(super) all: u64,
    /// The bytes of overwritten and deleted values. This is a lower bound: fjall detects an overwritten value only when a compaction sees both
    /// versions.
    pub(super) dead: u64,
}

impl Blobs {
    pub(super) fn of(keyspace: &Keyspace) -> Self {
        let all = keyspace.tree.current_version().blob_files.on_disk_size();
        Self { all, dead: keyspace.fragmented_blob_bytes() }
    }

    /// The bytes that may have become dead since `before`. All growth counts, because each new value may have overwritten an old value.
    pub(super) fn since(self, before: Self) -> u64 {
        self.all.saturating_sub(before.all).max(self.dead.saturating_sub(before.dead))
    }
}

/// A batch that deletes a nonexistent key in each keyspace.
///
/// fjall keeps a journal until each keyspace in it has a table with a write at least as new. If all entries of a keyspace were deleted, compaction
/// leaves no such table. Without this batch, journals would then be kept, and replayed at each start, until the next write.
pub(super) fn no_op_deletes(spaces: &[Space]) -> Batch {
    let mut batch = Batch::new();
    for space in spaces {
        batch.delete(*space, UNUSED_KEY);
    }
    batch
}

/// Starts flushing all memtables.
pub(super) fn flush_memtables(spaces: &[Keyspace]) -> Result<(), MetaError> {
    for keyspace in spaces {
        keyspace.rotate_memtable().map_err(|e| engine_error("a flush", e))?;
    }
    Ok(())
}

/// Forces a journal rotation by padding the journal. fjall rotates only at a flush that finds more than 64 MB in the journal, and deletes the old
/// journal once all keyspaces are flushed. The padding consists of deletions of long keys, because the journal compresses values. The next compaction
/// drops the padding.
pub(super) fn replace_journal(
    spaces: &[Keyspace],
    commit: impl Fn(Batch) -> Result<(), MetaError>,
) -> Result<(), MetaError> {
    let flush = || {
        flush_memtables(spaces)?;
        wait(|| spaces.iter().all(|keyspace| keyspace.sealed_memtable_count() == 0));
        Ok::<_, MetaError>(())
    };
    for _ in 0..JOURNAL_PADDING / PADDING_BATCH as u64 {
        let mut batch = Batch::new();
        for number in 0..PADDING_BATCH / PADDING_KEY {
            // A detail's key starts with a table number, which is never 0, so these keys cannot exist.
            batch.delete(Space::Detail, [vec![0; PADDING_KEY], number.to_be_bytes().to_vec()].concat());
        }
        commit(batch)?;
        flush()?;
    }
    commit(no_op_deletes(&Space::ALL))?;
    flush()
}

/// A round of [`compact`] writes all tables again, and at most a quarter of the blob files.
pub(super) fn compaction_bytes(keyspace: &Keyspace) -> u64 {
    keyspace.disk_space().saturating_sub(Blobs::of(keyspace).all / 4 * 3)
}

/// Reclaims the space of deleted and overwritten entries in a keyspace. `release` runs after each round and deletes the replaced files.
pub(super) fn compact(
    db: &Database,
    keyspace: &Keyspace,
    files: &HeldFiles,
    release: impl Fn() -> Result<(), MetaError>,
) -> Result<(), MetaError> {
    // Flush first, because compaction does not see tombstones that are still in the memtable.
    flush_memtables(std::slice::from_ref(keyspace))?;
    wait(|| keyspace.sealed_memtable_count() == 0);
    for round in 0..MAX_ROUNDS {
        wait(|| keyspace.l0_table_count() < L0_TABLE_THRESHOLD);
        let before = keyspace.fragmented_blob_bytes();
        files.hold_tables(keyspace);
        files.hold_blobs(keyspace);
        let snapshots = &db.supervisor.snapshot_tracker;
        let table_bytes = (keyspace.disk_space() / MAX_TABLES).max(FILE_BYTES);
        let compacted = keyspace.tree.major_compact(table_bytes, snapshots.get_seqno_safe_to_gc());
        compacted.map_err(|e| engine_error("a compaction", e.into()))?;
        release()?;
        // One round finds the dead values by their tombstones, and the next reclaims them.
        let dead = keyspace.fragmented_blob_bytes();
        if (round > 0 && dead >= before) || dead <= keyspace.disk_space() / TOLERATED_DEAD_DIVISOR {
            break;
        }
    }
    tracing::debug!(keyspace = %keyspace.name(), removals = keyspace.tree.tombstone_count(), "compacted");
    Ok(())
}

/// Waits for at most [`FLUSH_TIMEOUT`].
pub(super) fn wait(is_done: impl Fn() -> bool) {
    for _ in 0..FLUSH_TIMEOUT.as_millis() / POLL_INTERVAL.as_millis() {
        if is_done() {
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
