//! An ordered map that is cheap to copy: sorted chunks of entries, shared until one of the copies changes them.
//!
//! The in-memory engine's snapshots and durable state are such copies. At least one exists during every commit, so copying a whole keyspace each time
//! would make long simulations slow.

use bytes::Bytes;
use std::sync::Arc;

/// A chunk with more entries than this is split in two.
const CHUNK: usize = 64;

type Entry = (Bytes, Bytes);

/// The map. Chunks are never empty; their keys rise from chunk to chunk.
#[derive(Clone, Default)]
pub(super) struct Map {
    chunks: Vec<Arc<Vec<Entry>>>,
    len: usize,
}

/// A chunk's index, and an entry's index within that chunk.
type Position = (usize, usize);

impl Map {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// The position of the first entry whose key is not below `key`, or the end.
    fn position(&self, key: &[u8]) -> Position {
        let chunk = self.chunks.partition_point(|chunk| chunk.last().is_some_and(|(last, _)| **last < *key));
        let index = self.chunks.get(chunk).map_or(0, |chunk| chunk.partition_point(|(k, _)| **k < *key));
        (chunk, index)
    }

    fn at(&self, (chunk, index): Position) -> Option<&Entry> {
        self.chunks.get(chunk)?.get(index)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.at(self.position(key)).filter(|(k, _)| **k == *key).map(|(_, value)| value)
    }

    pub(super) fn insert(&mut self, key: Bytes, value: Bytes) {
        if self.chunks.is_empty() {
            self.chunks.push(Arc::default());
        }
        let (mut chunk, mut index) = self.position(&key);
        if chunk == self.chunks.len() {
            chunk -= 1;
            index = self.chunks[chunk].len();
        }
        let entries = Arc::make_mut(&mut self.chunks[chunk]);
        if let Some(entry) = entries.get_mut(index).filter(|(k, _)| *k == key) {
            entry.1 = value;
        } else {
            entries.insert(index, (key, value));
            self.len += 1;
        }
        if entries.len() > CHUNK {
            let upper = entries.split_off(CHUNK / 2);
            self.chunks.insert(chunk + 1, Arc::new(upper));
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        let position = self.position(key);
        if self.at(position).is_none_or(|(k, _)| **k != *key) {
            return;
        }
        let entries = Arc::make_mut(&mut self.chunks[position.0]);
        entries.remove(position.1);
        self.len -= 1;
        if entries.is_empty() {
            self.chunks.remove(position.0);
        }
    }

    /// The entries from `from` (included) to `to` (excluded), in order.
    pub(super) fn range<'a>(
        &'a self,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = &'a Entry> + use<'a> {
        let (first, last) = (self.position(from), to.map_or((self.chunks.len(), 0), |to| self.position(to)));
        let chunks = if first <= last { first.0..(last.0 + 1).min(self.chunks.len()) } else { 0..0 };
        chunks.flat_map(move |number| {
            let chunk = &self.chunks[number][..];
            let start = if number == first.0 { first.1 } else { 0 };
            let end = if number == last.0 { last.1 } else { chunk.len() };
            chunk.get(start..end).unwrap_or_default().iter()
        })
    }

    pub(super) fn into_entries(self) -> impl Iterator<Item = Entry> {
        self.chunks.into_iter().flat_map(Arc::unwrap_or_clone)
    }

    /// All entries in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    fn bytes(n: u16) -> Bytes {
        Bytes::copy_from_slice(&n.to_be_bytes())
    }

    proptest! {
        #[test]
        fn matches_btreemap_and_clones_are_isolated(
            steps in prop::collection::vec((0..400_u16, any::<bool>(), any::<u16>()), 0..600),
            from in 0..400_u16, to in prop::option::of(0..400_u16),
        ) {
            let (mut map, mut model) = (Map::default(), BTreeMap::new());
            let mut snapshot = (map.clone(), model.clone());
            for (n, (key, put, value)) in steps.into_iter().enumerate() {
                if put {
                    map.insert(bytes(key), bytes(value));
                    model.insert(bytes(key), bytes(value));
                } else {
                    map.remove(&bytes(key));
                    model.remove(&bytes(key));
                }
                prop_assert_eq!(map.get(&bytes(key)), model.get(&bytes(key)));
                if n % 97 == 0 {
                    snapshot = (map.clone(), model.clone());
                }
            }
            for (map, model) in [(&map, &model), (&snapshot.0, &snapshot.1)] {
                prop_assert_eq!(map.len(), model.len());
                prop_assert!(map.iter().map(|(k, v)| (k, v)).eq(model.iter()));
                let (from, to) = (bytes(from), to.map(bytes));
                let inside = |k: &&Bytes| **k >= from && to.as_ref().is_none_or(|to| *k < to);
                let expected: Vec<_> = model.keys().filter(inside).collect();
                let forward: Vec<_> = map.range(&from, to.as_deref()).map(|(k, _)| k).collect();
                prop_assert_eq!(&forward, &expected);
                let mut reversed: Vec<_> = map.range(&from, to.as_deref()).rev().map(|(k, _)| k).collect();
                reversed.reverse();
                prop_assert_eq!(&reversed, &expected);
            }
        }
    }
}
