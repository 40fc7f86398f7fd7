//! A cache of the block lists of parts that this gateway stored. A miss costs round trips when the upload is completed,
//! but never affects correctness.

use hayloft_common::id::{UploadId, VersionId};
use hayloft_common::schema::{BlockEntry, StorageClass};
use lru::LruCache;
use parking_lot::Mutex;
use std::sync::Arc;

/// A part as this gateway stored it.
#[derive(Clone, Debug)]
pub(super) struct CachedPart {
    pub(super) id: VersionId,
    pub(super) blocks: Arc<[BlockEntry]>,
    /// The class of the part's upload, which never changes.
    pub(super) class: StorageClass,
}

/// An LRU cache of block lists, bounded by the total number of blocks.
pub(super) struct PartCache {
    parts: Mutex<Parts>,
    max_blocks: usize,
}

struct Parts {
    lists: LruCache<(UploadId, u16), CachedPart>,
    /// The sum of the costs of all entries.
    cost: usize,
}

impl CachedPart {
    /// One more than the number of blocks, so that empty parts count towards the bound too.
    fn cost(&self) -> usize {
        self.blocks.len() + 1
    }
}

impl PartCache {
    pub(super) fn new(max_blocks: usize) -> Self {
        Self { parts: Mutex::new(Parts { lists: LruCache::unbounded(), cost: 0 }), max_blocks }
    }

    pub(super) fn put(&self, upload: UploadId, number: u16, part: CachedPart) {
        let mut parts = self.parts.lock();
        parts.cost += part.cost();
        if let Some(old) = parts.lists.put((upload, number), part) {
            parts.cost -= old.cost();
        }
        while parts.cost > self.max_blocks {
            let Some((_, old)) = parts.lists.pop_lru() else { break };
            parts.cost -= old.cost();
        }
    }

    /// Removes a part from the cache and returns it.
    pub(super) fn take(&self, upload: UploadId, number: u16) -> Option<CachedPart> {
        let mut parts = self.parts.lock();
        let part = parts.lists.pop(&(upload, number))?;
        parts.cost -= part.cost();
        Some(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_the_oldest_part_when_full() {
        let cache = PartCache::new(10);
        let part = |n: u8| CachedPart {
            id: VersionId([n; 16]),
            blocks: vec![BlockEntry { hash: hayloft_common::hash::Hash::default(), len: 1, key: None }; 4]
                .into(),
            class: StorageClass::Standard,
        };
        for n in 0..3 {
            cache.put(UploadId([1; 16]), u16::from(n), part(n));
        }
        assert!(cache.take(UploadId([1; 16]), 0).is_none());
        assert_eq!(cache.take(UploadId([1; 16]), 2).map(|p| p.id), Some(VersionId([2; 16])));
    }
}
