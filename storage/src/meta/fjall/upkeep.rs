//! What fjall leaves undone: to give back the space of removed and overwritten values, and to let go of journals.

use super::error::engine_error;
use crate::meta::{Batch, MetaError, Space};
use fjall::{AbstractTree as _, Database, Keyspace};
use std::fs::OpenOptions;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

/// A key that nothing is stored at, in any keyspace.
const NOTHING: &[u8] = &[0];
/// How long a buffer may take to be written out before its tables are compacted; what is late waits for the next time.
const PATIENCE: Duration = Duration::from_secs(10);
const LOOK: Duration = Duration::from_millis(10);
/// fjall rewrites a quarter of the files with dead values at a time, the oldest first.
const MAX_ROUNDS: u32 = 20;
/// A share of dead values that is let be: one in so many bytes.
const LET_BE: u64 = 8;
/// fjall holds up writes from 20 tables in the top level on, and can't merge them while it compacts everything.
const FEW_TABLES: usize = 4;
/// The engine syncs the last file of a compaction under a lock that all reads and writes need, and a sync of the journal waits for any
/// file that the disk is taking. So files are short, as long as they don't get too many.
pub(super) const FILE_BYTES: u64 = 8 << 20;
const MOST_TABLES: u64 = 1024;
/// How often readers of the state before a compaction are waited for.
const MOVES_ON: u32 = 5;

/// Removals of what is not there.
///
/// fjall keeps a journal until each keyspace that it touches has a table with a write at least as new. Where everything was
/// removed again, compaction leaves no such table: journals would be kept, and read at each start, until something is written.
pub(super) fn marks(spaces: &[Space]) -> Batch {
    let mut batch = Batch::new();
    for space in spaces {
        batch.delete(*space, NOTHING);
    }
    batch
}

/// Begins to write all buffers out.
pub(super) fn write_out(spaces: &[Keyspace]) -> Result<(), MetaError> {
    for keyspace in spaces {
        keyspace.rotate_memtable().map_err(|e| engine_error("a flush", e))?;
    }
    Ok(())
}

/// Gives back the space of what was removed and overwritten in a keyspace. `move_on` has the engine let go of the states that nobody
/// reads any more.
pub(super) fn compact(
    db: &Database,
    keyspace: &Keyspace,
    move_on: impl Fn() -> Result<(), MetaError>,
) -> Result<(), MetaError> {
    // Removals that are only in memory would outlive a compaction of the tables.
    write_out(std::slice::from_ref(keyspace))?;
    wait(|| keyspace.sealed_memtable_count() == 0);
    for _ in 0..MAX_ROUNDS {
        wait(|| keyspace.l0_table_count() < FEW_TABLES);
        let before = keyspace.fragmented_blob_bytes();
        // The engine deletes files with the last version that has them, under a lock that all reads and writes need. This one
        // goes later, without the lock: deleting hundreds of megabytes takes as many milliseconds.
        let version = keyspace.tree.current_version();
        let snapshots = &db.supervisor.snapshot_tracker;
        let table_bytes = (keyspace.disk_space() / MOST_TABLES).max(FILE_BYTES);
        let compacted = keyspace.tree.major_compact(table_bytes, snapshots.get_seqno_safe_to_gc());
        compacted.map_err(|e| engine_error("a compaction", e.into()))?;
        let ended = snapshots.get();
        for _ in 0..MOVES_ON {
            move_on()?;
            if snapshots.get_seqno_safe_to_gc() >= ended {
                break;
            }
            std::thread::sleep(10 * LOOK);
        }
        let tables: Vec<_> = version.iter_tables().cloned().collect();
        let blobs: Vec<_> = version.blob_files.iter().cloned().collect();
        drop(version);
        for table in tables {
            let_go(&table.path.clone(), table);
        }
        for blob in blobs {
            let path = blob.path().to_owned();
            let_go(&path, blob);
        }
        // Which values are dead shows only when their removals are met.
        let dead = keyspace.fragmented_blob_bytes();
        if dead == before || dead <= keyspace.disk_space() / LET_BE {
            break;
        }
    }
    tracing::debug!(keyspace = %keyspace.name(), removals = keyspace.tree.tombstone_count(), "compacted");
    Ok(())
}

/// Drops the engine's handle of a file. If that deletes the file, its space is given back bit by bit: syncs wait while a file system
/// frees it, and tells the disk so.
fn let_go(path: &Path, handle: impl Sized) {
    let file = OpenOptions::new().write(true).open(path);
    drop(handle);
    let shrunk = file.and_then(|file| {
        let metadata = file.metadata()?;
        let steps = if metadata.nlink() == 0 { metadata.len().div_ceil(FILE_BYTES) } else { 0 };
        for step in (0..steps).rev() {
            file.set_len(step * FILE_BYTES)?;
            std::thread::sleep(LOOK);
        }
        Ok(())
    });
    if let Err(error) = shrunk {
        tracing::debug!(path = %path.display(), %error, "a file that was compacted goes all at once");
    }
}

fn wait(is_done: impl Fn() -> bool) {
    for _ in 0..PATIENCE.as_millis() / LOOK.as_millis() {
        if is_done() {
            return;
        }
        std::thread::sleep(LOOK);
    }
}
