//! Fingerprints of a table's rows per partition, for anti-entropy
//! (`common/docs/design.md`, "Tables").
//!
//! A fingerprint is the wrapping sum of the 128-bit hashes of its rows, so that it is kept up to date by
//! adding the new row's hash and subtracting the old one's, in the row's own batch, in any order. Two
//! replicas with equal rows have equal fingerprints; with different rows they differ except with probability 2^-128.
//! (The sum is not collision-resistant against crafted rows. That is acceptable, because an attacker who can write rows gains nothing by hiding that
//! a replica lacks them.)
//!
//! Rows fall into 1,024 leaves per table and partition, by ten bits of their key's hash. This serves the purpose of a Merkle tree, but only the
//! leaves are stored: inner nodes are summed on demand.

use super::stored::{Source, Stored};
use super::{Overlay, TablesError, try_scan};
use crate::meta::{Direction, KeyRange, Space, Step, View};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::schema::TableId;
use std::collections::BTreeMap;

/// Bits of the key's hash that choose the leaf.
pub const LEAF_BITS: u32 = 10;
/// Leaves per table and partition.
pub const LEAVES: usize = 1 << LEAF_BITS;
const VALUE_LEN: usize = 24;

/// The hash sum and count of a set of rows, including tombstones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint {
    pub sum: u128,
    pub rows: u64,
}

impl Fingerprint {
    pub(super) fn add(self, other: Self) -> Self {
        Self { sum: self.sum.wrapping_add(other.sum), rows: self.rows.wrapping_add(other.rows) }
    }

    fn decode(value: &Bytes) -> Result<Self, TablesError> {
        let bytes: &[u8; VALUE_LEN] = value.as_ref().try_into().map_err(|_| TablesError::DamagedEntry {
            what: "a fingerprint",
            reason: format!("{} bytes instead of {VALUE_LEN}", value.len()),
        })?;
        let mut sum = [0; 16];
        let mut rows = [0; 8];
        sum.copy_from_slice(&bytes[..16]);
        rows.copy_from_slice(&bytes[16..]);
        Ok(Self { sum: u128::from_le_bytes(sum), rows: u64::from_le_bytes(rows) })
    }

    fn encode(self) -> Vec<u8> {
        [&self.sum.to_le_bytes()[..], &self.rows.to_le_bytes()].concat()
    }
}

/// The leaf of the row stored at `key`.
pub fn leaf_of(key: &[u8]) -> u16 {
    Hash::of(key).top16() >> (16 - LEAF_BITS)
}

fn leaf_key(table: TableId, partition: u16, leaf: u16) -> Vec<u8> {
    [&[u8::from(table)][..], &partition.to_be_bytes(), &leaf.to_be_bytes()].concat()
}

/// The fingerprint of one leaf.
pub(super) fn read_leaf(
    source: &(impl Source + ?Sized),
    table: TableId,
    partition: u16,
    leaf: u16,
) -> Result<Fingerprint, TablesError> {
    match source.value(Space::Fingerprint, &leaf_key(table, partition, leaf))? {
        Some(value) => Fingerprint::decode(&value),
        None => Ok(Fingerprint::default()),
    }
}

fn write_leaf(overlay: &mut Overlay<'_>, key: Vec<u8>, leaf: Fingerprint) {
    if leaf == Fingerprint::default() {
        overlay.delete(Space::Fingerprint, key);
    } else {
        overlay.put(Space::Fingerprint, key, leaf.encode());
    }
}

/// Replaces a row's hash in its leaf. Returns the number of rows that the leaf has afterwards.
pub(crate) fn change(
    overlay: &mut Overlay<'_>,
    table: TableId,
    partition: u16,
    key: &[u8],
    old: Option<u128>,
    new: u128,
) -> Result<u64, TablesError> {
    let leaf_key = leaf_key(table, partition, leaf_of(key));
    let leaf = match overlay.get(Space::Fingerprint, &leaf_key)? {
        Some(value) => Fingerprint::decode(&value)?,
        None => Fingerprint::default(),
    };
    let leaf = Fingerprint {
        sum: leaf.sum.wrapping_sub(old.unwrap_or(0)).wrapping_add(new),
        rows: leaf.rows + u64::from(old.is_none()),
    };
    overlay.put(Space::Fingerprint, leaf_key, leaf.encode());
    Ok(leaf.rows)
}

/// Subtracts a removed row's hash from its leaf. Returns the number of rows that the leaf had before.
pub(crate) fn remove(
    overlay: &mut Overlay<'_>,
    table: TableId,
    partition: u16,
    key: &[u8],
    hash: u128,
) -> Result<u64, TablesError> {
    let leaf_key = leaf_key(table, partition, leaf_of(key));
    let Some(value) = overlay.get(Space::Fingerprint, &leaf_key)? else { return Ok(0) };
    let before = Fingerprint::decode(&value)?;
    let leaf = Fingerprint { sum: before.sum.wrapping_sub(hash), rows: before.rows.saturating_sub(1) };
    write_leaf(overlay, leaf_key, leaf);
    Ok(before.rows)
}

/// A correction to one leaf's fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LeafCorrection {
    leaf: u16,
    /// The difference to add to the stored fingerprint, with wrapping arithmetic.
    delta: Fingerprint,
    /// The recounted value, used if the stored leaf is unreadable. It is still current then, because an unreadable leaf makes every write of its
    /// rows fail.
    counted: Fingerprint,
}

/// The leaves of a table's partition that differ from a recount, on one view.
pub(crate) fn corrections(
    view: &dyn View,
    table: TableId,
    partition: u16,
) -> Result<Vec<LeafCorrection>, TablesError> {
    let mut stored: BTreeMap<u16, Option<Fingerprint>> = BTreeMap::new();
    view.for_each(Space::Fingerprint, &leaves_of(table, partition), &mut |key, value| {
        let leaf = key.last_chunk::<2>().map_or(0, |b| u16::from_be_bytes(*b));
        stored.insert(leaf, Fingerprint::decode(value).ok());
    })?;
    let counted = Leaves::recompute(view, table, partition)?.0;
    let all: std::collections::BTreeSet<u16> = stored.keys().chain(counted.keys()).copied().collect();
    let mut mismatches = Vec::new();
    for leaf in all {
        let actual = stored.get(&leaf).copied().unwrap_or_else(|| Some(Fingerprint::default()));
        let counted = counted.get(&leaf).copied().unwrap_or_default();
        if actual != Some(counted) {
            let actual = actual.unwrap_or(counted);
            let delta = Fingerprint {
                sum: counted.sum.wrapping_sub(actual.sum),
                rows: counted.rows.wrapping_sub(actual.rows),
            };
            mismatches.push(LeafCorrection { leaf, delta, counted });
        }
    }
    Ok(mismatches)
}

/// Applies a correction. It is a delta, so it stays valid if rows have changed since the recount.
pub(crate) fn correct(
    overlay: &mut Overlay<'_>,
    table: TableId,
    partition: u16,
    correction: &LeafCorrection,
) -> Result<(), TablesError> {
    let key = leaf_key(table, partition, correction.leaf);
    let stored = overlay.get(Space::Fingerprint, &key)?;
    let corrected = match stored.as_ref().map(Fingerprint::decode) {
        None => Fingerprint::default().add(correction.delta),
        Some(Ok(stored)) => stored.add(correction.delta),
        Some(Err(_)) => correction.counted,
    };
    write_leaf(overlay, key, corrected);
    Ok(())
}

/// The keys of a partition's leaves in [`Space::Fingerprint`], for one table.
pub(crate) fn leaves_of(table: TableId, partition: u16) -> KeyRange {
    let [high, low] = partition.to_be_bytes();
    KeyRange::prefix(&[u8::from(table), high, low])
}

/// The leaves of a table's partition that hold rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leaves(pub BTreeMap<u16, Fingerprint>);

impl Leaves {
    /// Reads the stored leaves: at most [`LEAVES`] short entries.
    pub fn read(view: &dyn View, table: TableId, partition: u16) -> Result<Self, TablesError> {
        let mut leaves = BTreeMap::new();
        let range = leaves_of(table, partition);
        try_scan(view, Space::Fingerprint, &range, Direction::Forward, |key, value| {
            let leaf = key.last_chunk::<2>().map_or(0, |b| u16::from_be_bytes(*b));
            leaves.insert(leaf, Fingerprint::decode(value)?);
            Ok(Step::Next)
        })?;
        Ok(Self(leaves))
    }

    /// The fingerprint of node `index` at `level` of the binary tree above the leaves: level 0 is the whole
    /// partition, level [`LEAF_BITS`] the leaves.
    pub fn node(&self, level: u32, index: u16) -> Fingerprint {
        let shift = LEAF_BITS.saturating_sub(level);
        let first = u32::from(index) << shift;
        let last = first + (1 << shift);
        self.0
            .iter()
            .filter(|(leaf, _)| (first..last).contains(&u32::from(**leaf)))
            .fold(Fingerprint::default(), |sum, (_, leaf)| sum.add(*leaf))
    }

    /// The fingerprint of the whole partition.
    pub fn total(&self) -> Fingerprint {
        self.node(0, 0)
    }

    /// The leaves in which two replicas differ.
    pub fn differing(&self, other: &Self) -> Vec<u16> {
        let mut all: Vec<u16> = self.0.keys().chain(other.0.keys()).copied().collect();
        all.sort_unstable();
        all.dedup();
        all.retain(|leaf| self.0.get(leaf) != other.0.get(leaf));
        all
    }

    /// Recomputes the leaves from the rows, for verification and repair.
    pub fn recompute(view: &dyn View, table: TableId, partition: u16) -> Result<Self, TablesError> {
        let mut leaves: BTreeMap<u16, Fingerprint> = BTreeMap::new();
        let range = KeyRange::prefix(&partition.to_be_bytes());
        try_scan(view, Space::Table(table), &range, Direction::Forward, |key, value| {
            let stored = Stored::parse(table, key, value)?;
            let leaf = leaves.entry(leaf_of(key)).or_default();
            *leaf = leaf.add(Fingerprint { sum: stored.hash, rows: 1 });
            Ok(Step::Next)
        })?;
        Ok(Self(leaves))
    }
}
