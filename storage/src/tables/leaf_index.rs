//! The leaf index: the keys and hashes of the rows in each fingerprint leaf, so that anti-entropy can find the rows of a few leaves
//! without scanning the partition (`common/docs/anti-entropy.md`).
//!
//! A *leaf* is one of the 1,024 hash buckets into which the rows of a table's partition are divided. Its *fingerprint* is the sum of its rows'
//! hashes.
//!
//! Only leaves with a minimum number of rows are indexed, so small tables pay nothing. An entry is written in the same batch as its row.
//!
//! The index is never trusted. It lacks the rows that were written before their leaf reached the minimum, and release 0.2 does not
//! maintain it. A reader therefore adds up the entries of a leaf and uses them only if they equal the leaf's fingerprint on the same view.
//!
//! Entries are in [`Space::Fingerprint`], after the fingerprints, where earlier releases never read. The key is 0xff, partition, table,
//! leaf and the row's key. The value is the row's hash XOR a hash of its key, so that a wrong key also changes the sum.

use super::fingerprint::{self, Fingerprint, LEAVES, Leaves};
use super::stored::{Source, Stored};
use super::{Overlay, Tables, TablesError};
use crate::meta::{Direction, KeyRange, Space, Step, View};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::schema::TableId;
use std::collections::{BTreeMap, BTreeSet};

const SPACE: Space = Space::Fingerprint;
/// The first byte of every entry's key. A fingerprint's key begins with a table number, which is lower.
const TAG: u8 = 0xff;
/// The bytes of an entry's key that precede the row's key.
const HEADER_LEN: usize = 6;
/// The most leaves in one lookup. For more than half of a table, a scan is cheaper.
pub(super) const MAX_LEAVES: usize = LEAVES / 2;
/// The most rows in one lookup, which holds their keys in memory.
const MAX_ROWS: u64 = 64 << 10;
/// The entries or rows that one page of a [`Rebuild`] checks.
const REBUILD_PAGE: usize = 512;

/// A row, as the index lists it.
pub(super) struct Entry {
    pub(super) key: Bytes,
    pub(super) hash: u128,
}

/// The result of a lookup.
pub(super) enum Lookup {
    /// All rows of the leaves within the range, in key order.
    Found(Vec<Entry>),
    /// A leaf is too small to be indexed, or the lookup is too large.
    NotIndexed,
    /// The entries of a leaf do not match its fingerprint.
    Stale,
}

/// The operations on the leaf index. The struct holds only the threshold from which a leaf is indexed; the entries are in the metadata engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeafIndex {
    min_rows: u64,
}

impl Tables {
    /// The leaf index, with this node's indexing threshold.
    pub fn leaf_index(&self) -> LeafIndex {
        LeafIndex::new(self.leaf_index_rows)
    }
}

impl LeafIndex {
    /// An index of the leaves that have at least `min_rows` rows.
    pub fn new(min_rows: u64) -> Self {
        Self { min_rows: min_rows.max(1) }
    }

    /// Whether a leaf with this many rows is indexed.
    pub(super) fn covers(self, rows: u64) -> bool {
        rows >= self.min_rows
    }

    /// Records a new or changed row in its leaf's fingerprint and in the index.
    pub(super) fn row_stored(
        self,
        overlay: &mut Overlay<'_>,
        table: TableId,
        partition: u16,
        key: &[u8],
        old: Option<u128>,
        new: u128,
    ) -> Result<(), TablesError> {
        if self.covers(fingerprint::change(overlay, table, partition, key, old, new)?) {
            overlay.put(SPACE, entry_key(table, partition, key), entry_value(key, new));
        }
        Ok(())
    }

    /// Takes a row out of its leaf's fingerprint and out of the index.
    pub(super) fn row_removed(
        self,
        overlay: &mut Overlay<'_>,
        table: TableId,
        partition: u16,
        key: &[u8],
        hash: u128,
    ) -> Result<(), TablesError> {
        let rows_before = fingerprint::remove(overlay, table, partition, key, hash)?;
        if rows_before > self.min_rows {
            overlay.delete(SPACE, entry_key(table, partition, key));
        } else if rows_before == self.min_rows {
            // The leaf drops below the indexing threshold. Delete all its entries, which would otherwise outlive their rows.
            let prefix = leaf_prefix(table, partition, fingerprint::leaf_of(key));
            let mut entries = Vec::new();
            overlay.any_with_prefix(SPACE, &prefix, &mut |entry, _| {
                entries.push(entry.clone());
                false
            })?;
            for entry in entries {
                overlay.delete(SPACE, entry);
            }
        }
        Ok(())
    }

    /// The rows of `leaves` within `keys`. Each leaf is read entirely, in order to check it.
    pub(super) fn lookup(
        self,
        view: &dyn View,
        table: TableId,
        partition: u16,
        leaves: &[u16],
        keys: &KeyRange,
    ) -> Result<Lookup, TablesError> {
        if leaves.len() > MAX_LEAVES {
            return Ok(Lookup::NotIndexed);
        }
        let (mut expected, mut rows) = (Vec::new(), 0u64);
        for leaf in leaves.iter().copied().collect::<BTreeSet<u16>>() {
            let sum = fingerprint::read_leaf(view, table, partition, leaf)?;
            if sum == Fingerprint::default() {
                continue;
            }
            rows = rows.saturating_add(sum.rows);
            if !self.covers(sum.rows) || rows > MAX_ROWS {
                return Ok(Lookup::NotIndexed);
            }
            expected.push((leaf, sum));
        }
        let mut entries = Vec::new();
        for (leaf, expected) in expected {
            let mut sum = Fingerprint::default();
            let range = KeyRange::prefix(&leaf_prefix(table, partition, leaf));
            view.scan(SPACE, &range, Direction::Forward, &mut |key, value| {
                let entry = parse(key, value);
                sum = sum.add(Fingerprint { sum: entry.hash, rows: 1 });
                if keys.contains(&entry.key) {
                    entries.push(entry);
                }
                if sum.rows > expected.rows { Step::Stop } else { Step::Next }
            })?;
            if sum != expected {
                return Ok(Lookup::Stale);
            }
        }
        entries.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Ok(Lookup::Found(entries))
    }

    /// The tables of a partition whose index differs from their rows. Reads all rows and the whole index of the partition.
    pub fn stale_tables(self, view: &dyn View, partition: u16) -> Result<Vec<TableId>, TablesError> {
        let mut stale = Vec::new();
        for table in TableId::ALL {
            let mut expected = Leaves::recompute(view, table, partition)?.0;
            expected.retain(|_, leaf| self.covers(leaf.rows));
            let mut sums: BTreeMap<u16, Fingerprint> = BTreeMap::new();
            let range = KeyRange::prefix(&table_prefix(table, partition));
            view.for_each(SPACE, &range, &mut |key, value| {
                let leaf =
                    key.first_chunk::<HEADER_LEN>().map_or(u16::MAX, |b| u16::from_be_bytes([b[4], b[5]]));
                let sum = sums.entry(leaf).or_default();
                *sum = sum.add(Fingerprint { sum: parse(key, value).hash, rows: 1 });
            })?;
            if sums != expected {
                stale.push(table);
            }
        }
        Ok(stale)
    }

    /// Writes or deletes the entries with these keys, according to the rows that are stored now.
    pub fn repair(
        self,
        overlay: &mut Overlay<'_>,
        table: TableId,
        entries: &[Bytes],
    ) -> Result<(), TablesError> {
        for entry in entries {
            match self.expected_value(&*overlay, table, entry)? {
                Some(value) => overlay.put(SPACE, entry.clone(), value),
                None => overlay.delete(SPACE, entry.clone()),
            }
        }
        Ok(())
    }

    /// The value that the entry with the key `entry` should have, or `None` if it should not exist.
    fn expected_value(
        self,
        source: &(impl Source + ?Sized),
        table: TableId,
        entry: &[u8],
    ) -> Result<Option<Bytes>, TablesError> {
        let key = entry.get(HEADER_LEN..).unwrap_or_default();
        let Some(partition) = key.first_chunk::<2>().map(|bytes| u16::from_be_bytes(*bytes)) else {
            return Ok(None);
        };
        let leaf = fingerprint::read_leaf(source, table, partition, fingerprint::leaf_of(key))?;
        if !self.covers(leaf.rows) || entry_key(table, partition, key) != entry {
            return Ok(None);
        }
        let Some(value) = source.value(Space::Table(table), key)? else { return Ok(None) };
        Ok(Some(entry_value(key, Stored::parse(table, key, &value)?.hash)))
    }
}

/// A pass over the entries and then the rows of one table in one partition, which finds the entries that are wrong or missing.
///
/// Concurrent writes are safe: [`LeafIndex::repair`] rechecks each entry at commit time, and later writes maintain their own entries.
#[derive(Clone, Debug)]
pub struct Rebuild {
    pub table: TableId,
    pub partition: u16,
    /// The remaining ranges, as a stack: the last one is next.
    remaining: Vec<(Space, KeyRange)>,
}

impl Rebuild {
    pub fn new(table: TableId, partition: u16) -> Self {
        let rows = (Space::Table(table), KeyRange::prefix(&partition.to_be_bytes()));
        let entries = (SPACE, KeyRange::prefix(&table_prefix(table, partition)));
        Self { table, partition, remaining: vec![rows, entries] }
    }

    pub fn is_done(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Checks the next page, and returns the keys to pass to [`LeafIndex::repair`].
    pub fn next_page(&mut self, index: LeafIndex, view: &dyn View) -> Result<Vec<Bytes>, TablesError> {
        let Some((space, range)) = self.remaining.pop() else { return Ok(Vec::new()) };
        let mut keys = Vec::new();
        let next = view.scan_page(space, &range, REBUILD_PAGE, &mut |key, _| keys.push(key.clone()))?;
        if let Some(from) = next {
            self.remaining.push((space, KeyRange { from, to: range.to }));
        }
        let mut mismatches = Vec::new();
        for key in keys {
            let entry =
                if space == SPACE { key } else { Bytes::from(entry_key(self.table, self.partition, &key)) };
            if view.get(SPACE, &entry)? != index.expected_value(view, self.table, &entry)? {
                mismatches.push(entry);
            }
        }
        Ok(mismatches)
    }
}

/// The entries of all tables of a partition, in [`Space::Fingerprint`].
pub fn entries_of(partition: u16) -> KeyRange {
    let [high, low] = partition.to_be_bytes();
    KeyRange::prefix(&[TAG, high, low])
}

fn table_prefix(table: TableId, partition: u16) -> [u8; 4] {
    let [high, low] = partition.to_be_bytes();
    [TAG, high, low, u8::from(table)]
}

fn leaf_prefix(table: TableId, partition: u16, leaf: u16) -> [u8; HEADER_LEN] {
    let ([tag, high, low, table], [leaf_high, leaf_low]) =
        (table_prefix(table, partition), leaf.to_be_bytes());
    [tag, high, low, table, leaf_high, leaf_low]
}

fn entry_key(table: TableId, partition: u16, key: &[u8]) -> Vec<u8> {
    [&leaf_prefix(table, partition, fingerprint::leaf_of(key))[..], key].concat()
}

fn entry_value(key: &[u8], hash: u128) -> Bytes {
    Bytes::copy_from_slice(&(hash ^ key_mask(key)).to_le_bytes())
}

fn key_mask(key: &[u8]) -> u128 {
    let hash = Hash::of(key);
    u128::from_le_bytes(std::array::from_fn(|at| hash.0[at]))
}

/// A malformed entry gets an arbitrary hash, so that its leaf fails the fingerprint check.
fn parse(key: &Bytes, value: &Bytes) -> Entry {
    let key = key.slice(HEADER_LEN.min(key.len())..);
    let masked = value.first_chunk::<16>().map_or(0, |bytes| u128::from_le_bytes(*bytes));
    Entry { hash: masked ^ key_mask(&key), key }
}
