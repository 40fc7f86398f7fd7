//! Buffers the changes that are committed to the metadata engine, until they are written to the metadata mirror on the data disks.

use super::schedule;
use crate::meta::{Batch, Direction, Engine, KeyRange, MetaError, Snapshot, Space, Stats, View, Visitor};
use crate::rounds::ROUND_PREFIX;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// The buffer is flushed without further delay once it reaches this size.
const FLUSH_BYTES: usize = 8 << 20;
/// The buffer is discarded above this size, so that a slow disk never holds up commits. The mirror then finds the changes by comparing itself with
/// the database.
pub(super) const MAX_BYTES: usize = 32 << 20;

pub(super) type Change = (Space, Bytes, Option<Bytes>);

/// Changes in commit order.
#[derive(Default)]
pub(super) struct Changes {
    /// Empty if `bytes` exceeds [`MAX_BYTES`].
    pub(super) list: Vec<Change>,
    pub(super) bytes: usize,
    /// False if the changes only record the progress of background work or the use of keys and buckets, which does not justify spinning up a disk.
    is_significant: bool,
    /// Whether they include rows or the block index.
    has_data: bool,
}

impl Changes {
    fn record(&mut self, batch: &Batch) {
        self.bytes = self.bytes.saturating_add(batch.bytes() + batch.len() * size_of::<Change>());
        self.is_significant |= batch.iter().any(|(space, key, _)| {
            space != Space::Node
                || !(key.starts_with(ROUND_PREFIX)
                    || key.starts_with(crate::activity::KEY_PREFIX)
                    || [schedule::KEY, schedule::HOURLY_KEY].contains(&&key[..]))
        });
        self.has_data =
            self.has_data || batch.iter().any(|(space, ..)| space.tag() <= Space::BlockIndex.tag());
        if self.bytes > MAX_BYTES {
            self.list = Vec::new();
        } else {
            self.list.extend(batch.iter().map(|(space, key, value)| (space, key.clone(), value.cloned())));
        }
    }
}

/// An engine whose commits are recorded for the mirror.
pub struct RecordingEngine {
    inner: Arc<dyn Engine>,
    /// Held during a commit, so that changes are recorded in commit order.
    committing: Mutex<()>,
    changes: Mutex<Changes>,
    /// The number of keys written or deleted in each keyspace since the start.
    writes: [AtomicU64; Space::COUNT],
    pub(super) filled: Notify,
}

impl RecordingEngine {
    pub fn new(inner: Arc<dyn Engine>) -> Arc<Self> {
        Arc::new(Self {
            inner,
            committing: Mutex::default(),
            changes: Mutex::default(),
            writes: Default::default(),
            filled: Notify::new(),
        })
    }

    pub(super) fn has_changes(&self) -> bool {
        self.changes.lock().is_significant
    }

    pub(super) fn has_data_changes(&self) -> bool {
        self.changes.lock().has_data
    }

    pub(super) fn writes_to(&self, space: Space) -> u64 {
        self.writes[space.index()].load(Ordering::Relaxed)
    }

    pub(super) fn is_filled(&self) -> bool {
        self.changes.lock().bytes >= FLUSH_BYTES
    }

    /// Commits `last` durably. Returns the resulting state, and the changes since the previous call.
    pub(super) fn take_changes(&self, last: Batch) -> Result<(Arc<dyn Snapshot>, Changes), MetaError> {
        let _guard = self.committing.lock();
        self.commit_locked(last, true)?;
        Ok((self.inner.snapshot(), std::mem::take(&mut *self.changes.lock())))
    }

    fn commit_locked(&self, batch: Batch, durable: bool) -> Result<(), MetaError> {
        for (space, count) in batch.len_by_space() {
            self.writes[space.index()].fetch_add(count as u64, Ordering::Relaxed);
        }
        let was_filled = self.is_filled();
        // Recording before the commit is safe: if it fails, all later commits fail too, so `take_changes` never returns these changes.
        self.changes.lock().record(&batch);
        if !was_filled && self.is_filled() {
            self.filled.notify_one();
        }
        self.inner.commit(batch, durable)
    }
}

impl View for RecordingEngine {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError> {
        self.inner.get(space, key)
    }

    fn scan(
        &self,
        space: Space,
        range: &KeyRange,
        direction: Direction,
        visit: &mut Visitor<'_>,
    ) -> Result<(), MetaError> {
        self.inner.scan(space, range, direction, visit)
    }
}

impl Engine for RecordingEngine {
    fn commit(&self, batch: Batch, durable: bool) -> Result<(), MetaError> {
        let _guard = self.committing.lock();
        self.commit_locked(batch, durable)
    }

    fn sync(&self) -> Result<(), MetaError> {
        self.inner.sync()
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        self.inner.snapshot()
    }

    fn compact(&self, space: Space) -> Result<(), MetaError> {
        self.inner.compact(space)
    }

    fn erase_dead_values(&self, max_bytes: u64) -> Result<bool, MetaError> {
        self.inner.erase_dead_values(max_bytes)
    }

    fn replace_journal(&self) -> Result<(), MetaError> {
        self.inner.replace_journal()
    }

    fn remove_obsolete_files(&self) -> Result<(), MetaError> {
        self.inner.remove_obsolete_files()
    }

    fn prepare_restart(&self) -> Result<(), MetaError> {
        self.inner.prepare_restart()
    }

    fn stats(&self) -> Stats {
        self.inner.stats()
    }

    fn unflushed_bytes(&self) -> u64 {
        // The changes will enlarge both the mirror and its working space.
        self.inner.unflushed_bytes() + 2 * self.changes.lock().bytes.min(MAX_BYTES) as u64
    }

    fn compaction_bytes(&self, space: Space) -> u64 {
        self.inner.compaction_bytes(space)
    }

    fn allocated_bytes(&self) -> u64 {
        self.inner.allocated_bytes()
    }

    fn without_commits(&self, work: &mut dyn FnMut()) {
        let _guard = self.committing.lock();
        work();
    }

    fn is_poisoned(&self) -> bool {
        self.inner.is_poisoned()
    }
}
