//! Lets a check observe every commit to the storage nodes' metadata engines.

use crate::sim::net::HostId;
use bytes::Bytes;
use hayloft_storage::meta::{Batch, Direction, Engine, KeyRange, MetaError, Space, Stats, View, Visitor};
use std::sync::Arc;

/// A batch that a node has just committed.
pub(in crate::sim) struct Commit<'a> {
    pub(in crate::sim) host: HostId,
    pub(in crate::sim) batch: &'a Batch,
    pub(in crate::sim) before: &'a dyn View,
    pub(in crate::sim) after: &'a dyn View,
}

pub(super) type CommitHook = Arc<dyn Fn(&Commit<'_>) + Send + Sync>;

/// An engine that calls `hook` after each commit, before any other task runs.
pub(super) fn observed(
    host: HostId,
    engine: impl Engine + 'static,
    hook: Option<CommitHook>,
) -> Arc<dyn Engine> {
    let inner = Arc::new(engine);
    match hook {
        Some(hook) => Arc::new(ObservedEngine { host, inner, hook }),
        None => inner,
    }
}

struct ObservedEngine {
    host: HostId,
    inner: Arc<dyn Engine>,
    hook: CommitHook,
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
        (self.hook)(&Commit { host: self.host, batch: &batch, before: &*before, after: &*self.inner });
        Ok(())
    }

    fn sync(&self) -> Result<(), MetaError> {
        self.inner.sync()
    }

    fn snapshot(&self) -> Arc<dyn View> {
        self.inner.snapshot()
    }

    fn stats(&self) -> Stats {
        self.inner.stats()
    }

    fn is_poisoned(&self) -> bool {
        self.inner.is_poisoned()
    }
}
