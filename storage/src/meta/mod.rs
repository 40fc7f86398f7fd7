//! The metadata engine interface: named, ordered keyspaces with atomic batches across them.
//!
//! Synchronous and object-safe (`Arc<dyn Engine>`). Two implementations pass the same suite
//! (`conformance.rs`): [`fjall`] on real disks, `memory` for tests and the simulator, which models
//! crashes.
//!
//! Guarantees:
//! - a [`Batch`] is seen, and survives a crash, entirely or not at all;
//! - a durable commit has been synced when it returns, and with it every batch committed before it; a crash
//!   keeps all durable batches and a prefix, in commit order, of those after the last durable one;
//! - a scan, and everything read through one [`Engine::snapshot`], sees one state;
//! - a key or bound that is longer than [`MAX_KEY`] fails its call ([`MetaError::KeyTooLong`]), and changes nothing;
//! - after a failed write or sync, the engine rejects all writes ([`MetaError::Poisoned`]): what reached the disk is unknown until it is reopened.
//!
//! The engine knows nothing about rows and does not serialize read-modify-write cycles. The single writer in `commit` does that.

pub mod batch;
#[cfg(test)]
mod conformance;
pub(crate) mod copy;
pub mod error;
pub mod fjall;
pub mod format;
mod key;
pub mod memory;
pub mod range;
pub mod space;

pub use batch::Batch;
pub use error::MetaError;
pub use format::Identity;
pub use key::MAX_KEY;
pub use range::{Direction, KeyRange, Step};
pub use space::Space;

use bytes::Bytes;
use std::sync::Arc;

/// The padding that [`Engine::replace_journal`] writes to force a journal rotation, in bytes.
pub const JOURNAL_PADDING: u64 = 64 << 20;

/// The callback for each entry of a scan. Its result says how to continue.
pub type Visitor<'a> = dyn FnMut(&Bytes, &Bytes) -> Step + 'a;

/// Read access to the engine's current state or to a snapshot.
pub trait View: Send + Sync {
    /// The value at `key`.
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError>;

    /// Visits the entries of `range` in key order, or in reverse, until the visitor stops it or the
    /// range ends. All entries come from one consistent state, even across [`Step::Seek`].
    fn scan(
        &self,
        space: Space,
        range: &KeyRange,
        direction: Direction,
        visit: &mut Visitor<'_>,
    ) -> Result<(), MetaError>;

    /// Visits every entry of `range` in key order.
    fn for_each(
        &self,
        space: Space,
        range: &KeyRange,
        visit: &mut dyn FnMut(&Bytes, &Bytes),
    ) -> Result<(), MetaError> {
        self.scan(space, range, Direction::Forward, &mut |key, value| {
            visit(key, value);
            Step::Next
        })
    }

    /// Visits the first `limit` entries of `range`. Returns the key at which the next page begins, if there is one.
    fn scan_page(
        &self,
        space: Space,
        range: &KeyRange,
        limit: usize,
        visit: &mut dyn FnMut(&Bytes, &Bytes),
    ) -> Result<Option<Vec<u8>>, MetaError> {
        let (mut visited, mut next) = (0, None);
        self.scan(space, range, Direction::Forward, &mut |key, value| {
            if visited >= limit {
                next = Some(key.to_vec());
                return Step::Stop;
            }
            visited += 1;
            visit(key, value);
            Step::Next
        })?;
        Ok(next)
    }

    /// Whether a keyspace has no entry.
    fn is_empty(&self, space: Space) -> Result<bool, MetaError> {
        let mut is_empty = true;
        self.scan(space, &KeyRange::all(), Direction::Forward, &mut |_, _| {
            is_empty = false;
            Step::Stop
        })?;
        Ok(is_empty)
    }
}

/// Keys and their values, in key order.
pub type Entries = Box<dyn Iterator<Item = Result<(Bytes, Bytes), MetaError>> + Send>;
/// The entries of every keyspace, in the order of the keyspaces' tags.
pub type FullScan = [(Space, Entries); Space::COUNT];

/// A [`View`] that ignores later commits.
pub trait Snapshot: View {
    /// The entries of a keyspace. They outlive the snapshot, and keep no later writes in memory.
    fn entries(&self, space: Space) -> Entries;

    /// Opens all entries for a long read, so that the snapshot can be dropped first.
    fn full_scan(&self) -> FullScan {
        let mut spaces = Space::ALL;
        spaces.sort_by_key(|space| space.tag());
        spaces.map(|space| (space, self.entries(space)))
    }
}

/// The engine: a [`View`] of its latest state that can be written.
pub trait Engine: View + 'static {
    /// Applies `batch` atomically. With `durable`, returns once it has been synced.
    fn commit(&self, batch: Batch, durable: bool) -> Result<(), MetaError>;

    /// Syncs every batch committed so far.
    fn sync(&self) -> Result<(), MetaError>;

    /// A snapshot of the current state. Hold it for at most one request, because all later writes stay in memory until it is dropped.
    fn snapshot(&self) -> Arc<dyn Snapshot>;

    /// Reclaims the space of overwritten and deleted entries in a keyspace. Slow, but reads and writes continue meanwhile. A no-op for engines that
    /// retain no such entries.
    fn compact(&self, _space: Space) -> Result<(), MetaError> {
        Ok(())
    }

    /// Rewrites files in which [`Engine::compact`] has left dead values, up to `max_bytes` of them. Returns whether none is left.
    fn erase_dead_values(&self, _max_bytes: u64) -> Result<bool, MetaError> {
        Ok(true)
    }

    /// Starts a new journal and deletes the earlier ones, which hold the overwritten rows that no compaction reaches. It temporarily
    /// needs [`JOURNAL_PADDING`] of disk space.
    fn replace_journal(&self) -> Result<(), MetaError> {
        Ok(())
    }

    /// Deletes obsolete files, and journals whose contents are already in tables. Call it periodically.
    fn remove_obsolete_files(&self) -> Result<(), MetaError> {
        Ok(())
    }

    /// Flushes the memtables that keep older journals alive, so that the next start does not replay those journals.
    fn prepare_restart(&self) -> Result<(), MetaError> {
        Ok(())
    }

    /// Rough sizes, for metrics and status pages.
    fn stats(&self) -> Stats;

    /// The bytes that the engine will write to its tables later. Does no I/O.
    fn unflushed_bytes(&self) -> u64 {
        0
    }

    /// The most free space that a compaction of this keyspace needs.
    fn compaction_bytes(&self, _space: Space) -> u64 {
        0
    }

    fn largest_compaction(&self) -> u64 {
        Space::ALL.into_iter().map(|space| self.compaction_bytes(space)).max().unwrap_or(0)
    }

    /// The space that the engine's files take on the disk.
    fn allocated_bytes(&self) -> u64 {
        self.stats().bytes()
    }

    /// Runs `work` while commits wait, if this engine can hold them back.
    fn without_commits(&self, work: &mut dyn FnMut()) {
        work();
    }

    /// Whether writes are disabled after an earlier failure.
    fn is_poisoned(&self) -> bool;
}

/// Rough sizes of an engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Entries and bytes of each keyspace. Entries may count overwritten ones that are not compacted yet.
    pub spaces: Vec<SpaceStats>,
    /// Bytes of the journal on disk; 0 without one.
    pub journal_bytes: u64,
    /// Bytes of entries in memory that wait to be written to tables.
    pub memtable_bytes: u64,
}

impl Stats {
    /// The total bytes on disk and in memtables, excluding the journal.
    pub fn bytes(&self) -> u64 {
        self.spaces.iter().map(|space| space.bytes).sum::<u64>() + self.memtable_bytes
    }
}

/// Rough size of one keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceStats {
    pub space: Space,
    pub entries: u64,
    pub bytes: u64,
    /// The number of LSM tombstones.
    pub removals: u64,
    /// The part of `bytes` taken by large values that are known to be overwritten or deleted.
    pub dead_bytes: u64,
    /// The bytes that may have become dead since the last compaction. Only a compaction can confirm it.
    pub unexamined_bytes: u64,
}
