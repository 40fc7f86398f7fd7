//! Direct access to a metadata engine, bypassing the commit queue.

use crate::blocks_support::IDENTITY;
use bytes::Bytes;
use hayloft_common::schema::TableId;
use hayloft_storage::meta::fjall::{Config, FjallEngine};
use hayloft_storage::meta::{Direction, Engine, KeyRange, MetaError, Space, View, Visitor};
use hayloft_storage::node::Node;
use hayloft_storage::tables::Overlay;
use hayloft_storage::tables::stored::Stored;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Values by keyspace name and key.
pub(crate) type Dump = BTreeMap<(&'static str, Vec<u8>), Vec<u8>>;

pub(crate) fn open_fjall(dir: &Path) -> FjallEngine {
    FjallEngine::open(&Config::new(dir), &IDENTITY).unwrap()
}

/// Commits what `change` writes as one synced batch.
pub(crate) fn transact<T>(engine: &dyn Engine, change: impl FnOnce(&mut Overlay<'_>) -> T) -> T {
    let snapshot = engine.snapshot();
    let mut overlay = Overlay::new(&*snapshot);
    let result = change(&mut overlay);
    overlay.keep();
    engine.commit(overlay.into_batch(), true).unwrap();
    result
}

pub(crate) fn scan_range(view: &dyn View, space: Space, range: &KeyRange) -> Vec<(Bytes, Bytes)> {
    let mut entries = Vec::new();
    view.for_each(space, range, &mut |key, value| entries.push((key.clone(), value.clone()))).unwrap();
    entries
}

pub(crate) fn scan_all(view: &dyn View, space: Space) -> Vec<(Bytes, Bytes)> {
    scan_range(view, space, &KeyRange::all())
}

pub(crate) fn dump_spaces(view: &dyn View, spaces: impl IntoIterator<Item = Space>) -> Dump {
    let mut dump = Dump::new();
    for space in spaces {
        for (key, value) in scan_all(view, space) {
            dump.insert((space.name(), key.to_vec()), value.to_vec());
        }
    }
    dump
}

/// The keys and parsed rows of a table.
pub(crate) fn stored_rows(view: &dyn View, table: TableId) -> Vec<(Bytes, Stored)> {
    let entries = scan_all(view, Space::Table(table));
    entries.iter().map(|(key, value)| (key.clone(), Stored::parse(table, key, value).unwrap())).collect()
}

/// The keys of a keyspace on a node.
pub(crate) fn keys(node: &Node, space: Space) -> Vec<Vec<u8>> {
    scan_all(&*node.rows.engine, space).iter().map(|(key, _)| key.to_vec()).collect()
}

/// How many rows of a table a node has, and how many of them are live.
pub(crate) fn rows(node: &Node, table: TableId) -> (usize, usize) {
    let rows = stored_rows(&*node.rows.engine, table);
    (rows.len(), rows.iter().filter(|(_, row)| row.live).count())
}

/// How many rows a node has in all tables.
pub(crate) fn rows_of(node: &Node) -> usize {
    TableId::ALL.into_iter().map(|table| keys(node, Space::Table(table)).len()).sum()
}

/// A view that counts the entries that are read through it.
pub(crate) struct Counting<'a> {
    pub(crate) view: Arc<dyn View>,
    pub(crate) reads: &'a AtomicUsize,
}

impl View for Counting<'_> {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.view.get(space, key)
    }

    fn scan(
        &self,
        space: Space,
        range: &KeyRange,
        direction: Direction,
        visit: &mut Visitor<'_>,
    ) -> Result<(), MetaError> {
        self.view.scan(space, range, direction, &mut |key, value| {
            self.reads.fetch_add(1, Ordering::Relaxed);
            visit(key, value)
        })
    }
}
