//! Deletes obsolete table and blob files outside fjall's lock.
//!
//! An obsolete file is deleted when its last handle is dropped. fjall drops its handle under a lock that blocks all reads and writes, and deleting
//! gigabytes of overwritten values takes a minute. This module holds a second handle and drops it after the engine's. The engine removes files left
//! by a crash when it opens.

use crate::meta::MetaError;
use fjall::{AbstractTree as _, Database, Keyspace};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The target size of table and blob files. It is small for two reasons: the engine syncs the last file of a compaction under a lock that blocks
/// all reads and writes, and a journal sync waits for any file that is being written to the disk.
pub(super) const FILE_BYTES: u64 = 8 << 20;
/// The number and length of waits for readers of an old tree version. If readers remain, the files are kept until the next `release`.
const READER_WAITS: (u32, Duration) = (5, Duration::from_millis(100));
/// The pause after each truncation step, so that syncs can proceed.
const PAUSE: Duration = Duration::from_millis(5);

/// Handles of the engine's files.
#[derive(Default)]
pub(super) struct HeldFiles(Mutex<BTreeMap<PathBuf, Box<dyn Send>>>);

impl HeldFiles {
    pub(super) fn hold_tables(&self, keyspace: &Keyspace) {
        for table in keyspace.tree.current_version().iter_tables() {
            self.hold(&table.path, table);
        }
    }

    pub(super) fn hold_blobs(&self, keyspace: &Keyspace) {
        for blob in keyspace.tree.current_version().blob_files.iter() {
            self.hold(blob.path(), blob);
        }
    }

    fn hold(&self, path: &Path, handle: &(impl Clone + Send + 'static)) {
        self.0.lock().entry(path.to_owned()).or_insert_with(|| Box::new(handle.clone()));
    }

    /// Deletes the files that no keyspace uses any more. `release_versions` makes the engine release unused tree versions.
    pub(super) fn release(
        &self,
        db: &Database,
        spaces: &[Keyspace],
        release_versions: impl Fn() -> Result<(), MetaError>,
    ) -> Result<(), MetaError> {
        let replaced = self.replaced(spaces);
        if replaced.is_empty() {
            return Ok(());
        }
        let snapshots = &db.supervisor.snapshot_tracker;
        let current_seqno = snapshots.get();
        for _ in 0..READER_WAITS.0 {
            release_versions()?;
            if snapshots.get_seqno_safe_to_gc() >= current_seqno {
                for path in replaced {
                    let handle = self.0.lock().remove(&path);
                    drop_and_truncate(&path, handle);
                }
                break;
            }
            std::thread::sleep(READER_WAITS.1);
        }
        Ok(())
    }

    fn replaced(&self, spaces: &[Keyspace]) -> BTreeSet<PathBuf> {
        let mut paths: BTreeSet<PathBuf> = self.0.lock().keys().cloned().collect();
        for version in spaces.iter().map(|keyspace| keyspace.tree.current_version()) {
            for table in version.iter_tables() {
                paths.remove(table.path.as_path());
            }
            for blob in version.blob_files.iter() {
                paths.remove(blob.path());
            }
        }
        paths
    }
}

/// Drops a file handle. If that unlinks the file, it is truncated in steps, because syncs stall while the file system frees and discards space.
fn drop_and_truncate(path: &Path, handle: impl Sized) {
    let file = OpenOptions::new().write(true).open(path);
    drop(handle);
    let shrunk = file.and_then(|file| {
        let metadata = file.metadata()?;
        let steps = if metadata.nlink() == 0 { metadata.len().div_ceil(FILE_BYTES) } else { 0 };
        for step in (0..steps).rev() {
            file.set_len(step * FILE_BYTES)?;
            std::thread::sleep(PAUSE);
        }
        Ok(())
    });
    if let Err(error) = shrunk {
        tracing::debug!(path = %path.display(), %error, "cannot shrink a compacted file gradually; deleting it in one step");
    }
}
