//! Wakes the long-polling RPC calls that wait for a change of an object's row, or for a new event in a change feed.

use super::invalidations::Invalidations;
use crate::meta::{Batch, Space};
use crate::tables::key;
use hayloft_common::schema::TableId;
use hayloft_common::watch;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// See [`crate::tables::Tables::watched_key`].
type WatchedKey = (Space, Vec<u8>);

#[derive(Default)]
pub struct Watchers {
    keys: Mutex<BTreeMap<WatchedKey, watch::Sender<()>>>,
    pub(crate) invalidations: Invalidations,
}

/// A registration, which ends when it is dropped.
pub struct Watcher {
    watchers: Arc<Watchers>,
    key: WatchedKey,
    changes: watch::Receiver<()>,
}

impl Watchers {
    /// Registers for the batches that are built from now on. A batch that is being written may be missed, so the caller waits for a
    /// barrier before it reads the present state.
    pub fn watch(self: &Arc<Self>, key: WatchedKey) -> Watcher {
        let changes = self.keys.lock().entry(key.clone()).or_default().subscribe();
        Watcher { watchers: self.clone(), key, changes }
    }

    /// The watchers to wake once `batch` is committed.
    pub(super) fn affected(&self, batch: &Batch) -> Vec<watch::Sender<()>> {
        let watched = self.keys.lock();
        if watched.is_empty() {
            return Vec::new();
        }
        let find = |(space, stored, _): (Space, &bytes::Bytes, _)| {
            let len = match space {
                Space::Table(TableId::Object) => stored.len(),
                Space::Table(TableId::Feed) => stored.len() - key::split(stored)?.1.len(),
                _ => return None,
            };
            watched.get(&(space, stored[..len].to_vec())).cloned()
        };
        batch.iter().filter_map(find).collect()
    }
}

impl Watcher {
    pub async fn changed(&mut self) {
        // The wait cannot fail, because the sender stays in the map for as long as it has a receiver.
        let _ = self.changes.changed().await;
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let mut watched = self.watchers.keys.lock();
        // Drop the receiver under the lock, so that if the last two watchers are dropped concurrently, exactly one sees no receivers left.
        drop(std::mem::replace(&mut self.changes, watch::Sender::new(()).subscribe()));
        if watched.get(&self.key).is_some_and(|sender| sender.receiver_count() == 0) {
            watched.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::Tables;

    #[test]
    fn only_watched_keys_wake_and_dropped_watchers_are_unregistered() {
        let key = |sort_key: &[u8]| Tables::new(8).key(b"shard", sort_key).as_bytes().to_vec();
        let (objects, feed) = (Space::Table(TableId::Object), Space::Table(TableId::Feed));
        let watchers = Arc::new(Watchers::default());
        let registrations =
            [(objects, key(b"a")), (objects, key(b"a")), (feed, key(b""))].map(|key| watchers.watch(key));
        for (space, sort_key, woken) in
            [(objects, b"a", 1), (objects, b"b", 0), (feed, b"e", 1), (Space::Detail, b"a", 0)]
        {
            let mut batch = Batch::new();
            batch.put(space, key(sort_key), "value");
            assert_eq!(watchers.affected(&batch).len(), woken, "{space:?}");
        }
        drop(registrations);
        assert!(watchers.keys.lock().is_empty());
    }
}
