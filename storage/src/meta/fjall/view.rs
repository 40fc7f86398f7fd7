//! Reads from a snapshot of the fjall engine.

use super::error::engine_error;
use crate::meta::key::check_key;
use crate::meta::{Direction, Entries, KeyRange, MetaError, Snapshot, Space, Step, View, Visitor};
use bytes::Bytes;
use fjall::{AbstractTree as _, Keyspace, Readable as _};
use lsm_tree::Guard as _;
use std::sync::Arc;

/// How many entries a scan steps over towards a seek target before it opens a new iterator there.
const STEPS_BEFORE_SEEK: usize = 4;

pub(super) struct FjallView {
    pub(super) snapshot: fjall::Snapshot,
    pub(super) spaces: Arc<Vec<Keyspace>>,
}

impl Snapshot for FjallView {
    /// fjall's iterators keep their snapshot open, and with it every later memtable. An iterator of the tree owns only what it reads.
    fn entries(&self, space: Space) -> Entries {
        let keyspace = self.spaces[space.index()].clone();
        Box::new(keyspace.tree.iter(self.snapshot.seqno(), None).map(move |entry| {
            // Keeps the directory locked while its files are in use.
            let _keyspace = &keyspace;
            let (key, value) = entry.into_inner().map_err(|e| engine_error("a scan", e.into()))?;
            Ok((key.into(), value.into()))
        }))
    }
}

impl View for FjallView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError> {
        check_key(key)?;
        let value =
            self.snapshot.get(&self.spaces[space.index()], key).map_err(|e| engine_error("a read", e))?;
        Ok(value.map(Bytes::from))
    }

    fn scan(
        &self,
        space: Space,
        range: &KeyRange,
        direction: Direction,
        visit: &mut Visitor<'_>,
    ) -> Result<(), MetaError> {
        range.check_keys()?;
        let keyspace = &self.spaces[space.index()];
        let mut range = range.clone();
        let mut target: Option<Vec<u8>> = None;
        while !range.is_empty() {
            let mut entries = match &range.to {
                Some(to) => self.snapshot.range(keyspace, range.from.as_slice()..to.as_slice()),
                None => self.snapshot.range(keyspace, range.from.as_slice()..),
            };
            let mut skipped = 0;
            loop {
                let entry = match direction {
                    Direction::Forward => entries.next(),
                    Direction::Reverse => entries.next_back(),
                };
                let Some(entry) = entry else { return Ok(()) };
                let reached = |key: &[u8]| match (&target, direction) {
                    (None, _) => true,
                    (Some(target), Direction::Forward) => *key >= **target,
                    (Some(target), Direction::Reverse) => *key < **target,
                };
                let (key, value) =
                    entry.into_inner_if(|key| reached(key)).map_err(|e| engine_error("a scan", e))?;
                let Some(value) = value.filter(|_| reached(&key)) else {
                    skipped += 1;
                    if skipped < STEPS_BEFORE_SEEK {
                        continue;
                    }
                    break;
                };
                target = None;
                match visit(&Bytes::from(key), &Bytes::from(value)) {
                    Step::Next => {}
                    Step::Seek(key) => {
                        check_key(&key)?;
                        (target, skipped) = (Some(key), 0);
                    }
                    Step::Stop => return Ok(()),
                }
            }
            // Only a seek to a distant key leaves the inner loop.
            if let Some(key) = target.take() {
                range = range.narrowed(key, direction);
            }
        }
        Ok(())
    }
}
