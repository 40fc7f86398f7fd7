//! Writes *plain* blocks: those that are too large to be packed into a segment, and get a file each.
//!
//! A block is written under a temporary name, synced, and renamed to its hash; then the directory is synced. A file with its final name is
//! therefore complete. Putting a block again replaces its file, which is how a corrupt one is repaired.

use super::format::{RecordHeader, TMP, plain_path};
use super::index::{DiskAddress, DiskId, Location};
use crate::disk::Disk;
use hayloft_common::hash::Hash;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

/// Whether a write or a sync failed. The two affect the disk's health differently.
#[derive(Debug)]
pub(super) enum WriteError {
    Write(io::Error),
    Sync(io::Error),
}

/// How a block is written.
#[derive(Clone, Copy)]
pub(super) struct WriteOptions {
    /// If false, a crash may lose the block.
    pub(super) fsync: bool,
    /// Whether the block's bytes stay in the page cache.
    pub(super) cached: bool,
}

/// Writes large blocks to one disk, several at a time.
#[derive(Default)]
pub(super) struct PlainWriter {
    next_tmp: AtomicU64,
    dirs: DirSync,
}

impl PlainWriter {
    /// An unused path among the temporary files.
    pub(super) fn temporary_path(&self) -> String {
        format!("{TMP}/{}", self.next_tmp.fetch_add(1, Ordering::Relaxed))
    }

    /// Writes a block; when it returns the block is durable (unless `fsync` is off). Blocks its thread.
    pub(super) fn write(
        &self,
        disk: &dyn Disk,
        id: DiskId,
        hash: Hash,
        payload: &[u8],
        options: WriteOptions,
    ) -> Result<Location, WriteError> {
        let tmp = self.temporary_path();
        let (dir, path) = plain_path(&hash);
        let header = RecordHeader::new(hash, id, DiskAddress::Plain, payload).encode();
        let written = disk
            .create_filled(&tmp, &[&header, payload], options.cached)
            .map_err(WriteError::Write)
            .and_then(|file| if options.fsync { file.sync().map_err(WriteError::Sync) } else { Ok(()) })
            .and_then(|()| disk.rename(&tmp, &path).map_err(WriteError::Write));
        if let Err(error) = written {
            // A leftover temporary file is removed the next time the disk is opened.
            let _ = disk.remove(&tmp);
            return Err(error);
        }
        if options.fsync {
            self.dirs.sync(disk, &dir).map_err(WriteError::Sync)?;
        }
        Ok(Location::of_file(id, payload.len() as u32))
    }
}

/// Removes the temporary files of an earlier run.
pub(super) fn clear_tmp(disk: &dyn Disk) -> io::Result<()> {
    for entry in disk.list(TMP)? {
        if !entry.is_dir {
            disk.remove(&format!("{TMP}/{}", entry.name))?;
        }
    }
    Ok(())
}

/// Group commit for directory syncs. Callers that arrive during a sync of their directory wait for the next one, which covers them all.
#[derive(Default)]
struct DirSync {
    by_directory: Mutex<BTreeMap<String, SyncTickets>>,
    finished: Condvar,
}

/// One directory's sync state, kept while callers wait. Each caller takes a sequence number (ticket) and waits until `last_synced` reaches it.
#[derive(Default)]
struct SyncTickets {
    waiting: u64,
    last_ticket: u64,
    last_synced: u64,
    syncing: bool,
    failed: Option<io::Error>,
}

impl DirSync {
    fn sync(&self, disk: &dyn Disk, dir: &str) -> io::Result<()> {
        let mut by_directory = self.by_directory.lock();
        let tickets = by_directory.entry(dir.to_owned()).or_default();
        tickets.waiting += 1;
        tickets.last_ticket += 1;
        let ticket = tickets.last_ticket;
        let result = loop {
            let tickets = by_directory.entry(dir.to_owned()).or_default();
            if let Some(error) = &tickets.failed {
                break Err(error.raw_os_error().map_or_else(
                    || io::Error::new(error.kind(), error.to_string()),
                    io::Error::from_raw_os_error,
                ));
            }
            if tickets.last_synced >= ticket {
                break Ok(());
            }
            if tickets.syncing {
                self.finished.wait(&mut by_directory);
                continue;
            }
            tickets.syncing = true;
            let last_covered = tickets.last_ticket;
            drop(by_directory);
            let result = disk.sync_dir(dir);
            by_directory = self.by_directory.lock();
            let tickets = by_directory.entry(dir.to_owned()).or_default();
            tickets.syncing = false;
            match result {
                Ok(()) => tickets.last_synced = last_covered,
                Err(error) => tickets.failed = Some(error),
            }
            self.finished.notify_all();
        };
        if let Some(tickets) = by_directory.get_mut(dir) {
            tickets.waiting -= 1;
            if tickets.waiting == 0 {
                by_directory.remove(dir);
            }
        }
        result
    }
}
