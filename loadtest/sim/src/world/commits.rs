//! Lets a check observe every commit to the storage nodes' metadata engines.

use crate::net::HostId;
use bytes::Bytes;
use hayloft_storage::meta::memory::{MemoryDisk, MemoryEngine};
use hayloft_storage::meta::{
    Batch, Direction, Engine, KeyRange, MetaError, Snapshot, Space, Stats, View, Visitor,
};
use hayloft_storage::recovery;
use std::sync::Arc;

/// A batch that a node has just committed.
pub(crate) struct Commit<'a> {
    pub(crate) host: HostId,
    pub(crate) batch: &'a Batch,
    pub(crate) before: &'a dyn View,
    pub(crate) after: &'a dyn Engine,
}

impl Commit<'_> {
    /// Whether this commit updates the record of recovery points. A node does so just before it snapshots its database for the metadata mirror.
    pub(crate) fn may_precede_mirror_snapshot(&self) -> bool {
        self.batch.with_prefix(Space::Node, recovery::KEY).next().is_some()
    }
}

pub(super) type CommitHook = Arc<dyn Fn(&Commit<'_>) + Send + Sync>;

/// Opens an engine that calls `hooks` after each commit, before any other task runs.
pub(super) fn observed(
    host: HostId,
    disk: MemoryDisk,
    hooks: Vec<CommitHook>,
) -> Result<Arc<dyn Engine>, MetaError> {
    Ok(Arc::new(ObservedEngine { host, inner: disk.open()?, disk, hooks }))
}

struct ObservedEngine {
    host: HostId,
    inner: MemoryEngine,
    disk: MemoryDisk,
    hooks: Vec<CommitHook>,
}

impl View for ObservedEngine {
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

impl Engine for ObservedEngine {
    fn commit(&self, batch: Batch, durable: bool) -> Result<(), MetaError> {
        let before = self.inner.snapshot();
        self.inner.commit(batch.clone(), durable)?;
        let commit = Commit { host: self.host, batch: &batch, before: &*before, after: &self.inner };
        if commit.may_precede_mirror_snapshot() {
            // Stop injecting torn snapshots. They model a read during a commit, but no commit can run while the mirror takes its snapshot.
            self.disk.tear_snapshots(false);
        }
        self.hooks.iter().for_each(|hook| hook(&commit));
        Ok(())
    }

    fn sync(&self) -> Result<(), MetaError> {
        self.inner.sync()
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        self.inner.snapshot()
    }

    fn stats(&self) -> Stats {
        self.inner.stats()
    }

    fn is_poisoned(&self) -> bool {
        self.inner.is_poisoned()
    }
}
