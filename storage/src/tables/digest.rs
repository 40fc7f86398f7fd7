//! Digests that compare two large sets by one ordered scan of each, whatever their orders (`storage/docs/verify.md`).
//!
//! The hashes of one set's elements are added, and those of the other's are subtracted, in one of 2^18 groups. A group whose sum is zero has the
//! same elements in both sets, except with probability 2^-64. An incomplete scan only leaves more groups unmatched.

use super::stored::{self, Stored};
use super::{Tables, TablesError};
use crate::meta::{KeyRange, Space, View, range};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::layout::{Partition, Share};
use hayloft_common::schema::{BlockOwner, BlockRefRow, ObjectData, ObjectRow, Row, TableId};
use hayloft_proto_rpc::message::sync::{ReferenceSums, SumReferences};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Bounds a digest to about 6 MiB. With 4 million blocks, a group holds about 16. Changing it breaks the [`SumReferences`] protocol.
const GROUP_BITS: u32 = 18;
const REFERENCE_PAGE: usize = 4096;
/// Smaller than a page of references, because object rows may hold inline data.
const OBJECT_PAGE: usize = 256;

/// The sums of the unmatched groups.
#[derive(Default)]
pub(crate) struct Digest(BTreeMap<u32, u64>);

/// A group, and the number to add to its sum.
pub(crate) type Term = (u32, u64);

impl Digest {
    pub(crate) fn add(&mut self, terms: impl IntoIterator<Item = Term>) {
        for (group, value) in terms {
            // The mask bounds the memory that a peer's reply can take.
            match self.0.entry(group & ((1 << GROUP_BITS) - 1)) {
                Entry::Vacant(_) if value == 0 => {}
                Entry::Vacant(entry) => _ = entry.insert(value),
                Entry::Occupied(entry) if entry.get().wrapping_add(value) == 0 => _ = entry.remove(),
                Entry::Occupied(mut entry) => _ = entry.insert(entry.get().wrapping_add(value)),
            }
        }
    }

    /// Whether the sets are equal in the group of this block hash or version ID.
    pub(crate) fn is_matched(&self, id: &[u8]) -> bool {
        !self.0.contains_key(&group_of(id))
    }
}

fn group_of(id: &[u8]) -> u32 {
    (xxh3_64(id) >> (u64::BITS - GROUP_BITS)) as u32
}

pub(crate) fn negated((group, value): Term) -> Term {
    (group, value.wrapping_neg())
}

/// The term of a node's share of a block.
pub(crate) fn copy_term(block: &Hash, share: Share) -> Term {
    let seed = match share {
        Share::Nothing => 0,
        Share::Whole => 1,
        Share::Fragment(index) => 2 + u64::from(index),
    };
    (group_of(&block.0), xxh3_64_with_seed(&block.0, seed))
}

/// The term of a version's references to these blocks, which must be distinct.
pub(crate) fn version_term(
    owner: &BlockOwner,
    version: VersionId,
    blocks: impl IntoIterator<Item = Hash>,
) -> Term {
    let row = xxh3_64_with_seed(&owner.row(version).1, xxh3_64(&owner.partition_key()));
    let seed = xxh3_64_with_seed(&version.0, row);
    let hashes = blocks.into_iter().map(|block| xxh3_64_with_seed(&block.0, seed));
    (group_of(&version.0), hashes.fold(0, u64::wrapping_add))
}

/// A term that nothing cancels, for a version that must be checked row by row.
pub(crate) fn unmatched_term(version: VersionId) -> Term {
    (group_of(&version.0), 1)
}

/// The stored keys of a partition, from `from` on.
pub(crate) fn keys_from(partition: Partition, from: Option<Vec<u8>>) -> KeyRange {
    let prefix = partition.0.to_be_bytes();
    KeyRange { from: from.unwrap_or_default().max(prefix.to_vec()), to: range::after_prefix(&prefix) }
}

/// Visits a page of references, without the deleted and the damaged ones. Returns the key of the next page.
pub(crate) fn scan_live_references(
    view: &dyn View,
    keys: &KeyRange,
    mut visit: impl FnMut(BlockRefRow),
) -> Result<Option<Vec<u8>>, TablesError> {
    Ok(view.scan_page(Space::Table(TableId::BlockRef), keys, REFERENCE_PAGE, &mut |key, value| {
        if let Ok(stored @ Stored { live: true, .. }) = Stored::parse(TableId::BlockRef, key, value)
            && let Ok(row) = stored.decode_short(key)
        {
            visit(row);
        }
    })?)
}

impl Tables {
    /// The terms of a page of objects or references. Other tables have none.
    pub(crate) fn sum_references(
        &self,
        view: &dyn View,
        SumReferences { table, partition, from }: SumReferences,
    ) -> Result<ReferenceSums, TablesError> {
        let keys = keys_from(partition, from.map(serde_bytes::ByteBuf::into_vec));
        let mut sums = ReferenceSums::default();
        let next = match table {
            TableId::BlockRef => scan_live_references(view, &keys, |row| {
                sums.terms.push(match row.owner {
                    BlockOwner::Part { .. } => unmatched_term(row.version),
                    _ => negated(version_term(&row.owner, row.version, [row.block])),
                });
            })?,
            TableId::Object => {
                let mut entries = Vec::new();
                let next = view.scan_page(Space::Table(table), &keys, OBJECT_PAGE, &mut |key, value| {
                    entries.push((key.clone(), value.clone()));
                })?;
                for (key, value) in entries {
                    self.sum_object(view, &key, &value, &mut sums)?;
                }
                next
            }
            _ => None,
        };
        Ok(ReferenceSums { next: next.map(Into::into), ..sums })
    }

    fn sum_object(
        &self,
        view: &dyn View,
        key: &[u8],
        value: &Bytes,
        sums: &mut ReferenceSums,
    ) -> Result<(), TablesError> {
        let row = match stored::decode::<ObjectRow>(view, key, value) {
            Ok((row, _)) => row,
            Err(TablesError::Damaged { .. }) => return Ok(()),
            Err(error) => return Err(error),
        };
        let Some(version) = row.live() else { return Ok(()) };
        let (owner, id) = (BlockOwner::of_version(&row, version), version.blocks_id());
        let (_, version_key) = owner.row(id);
        match version.detail.as_ref().map(|detail| &detail.data) {
            None | Some(ObjectData::Inline(_) | ObjectData::InlineBlock { .. }) => {}
            // The current version of a versioned object is in both the object row and a version row. Count only the version row.
            Some(_) if version_key != row.sort_key() => {
                let version_row =
                    self.row::<ObjectRow>(view, &row.partition_key(), &version_key).ok().flatten();
                if version_row
                    .as_ref()
                    .and_then(ObjectRow::live)
                    .is_none_or(|stored| stored.blocks_id() != id)
                {
                    sums.terms.push(unmatched_term(id));
                }
            }
            Some(ObjectData::Blocks(blocks)) => {
                let blocks: BTreeSet<Hash> = blocks.iter().map(|block| block.hash).collect();
                sums.terms.push(version_term(&owner, id, blocks));
            }
            Some(ObjectData::Manifest { chunk_offsets, .. }) => {
                sums.manifests.push((owner, id, chunk_offsets.len() as u32));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_differences_are_detected_with_few_false_positives() {
        let blocks: Vec<Hash> = (0..20_000u32).map(|n| Hash::of(&n.to_le_bytes())).collect();
        let mut digest = Digest::default();
        digest.add(blocks[10..].iter().map(|block| copy_term(block, Share::Whole)));
        let held = |(n, block)| match n {
            10..20 => None,
            20..30 => Some(copy_term(block, Share::Fragment(0))),
            _ => Some(copy_term(block, Share::Whole)),
        };
        digest.add(blocks.iter().enumerate().rev().filter_map(held).map(negated));
        let unmatched = |blocks: &[Hash]| blocks.iter().filter(|block| !digest.is_matched(&block.0)).count();
        assert_eq!(unmatched(&blocks[..30]), 30);
        assert!(unmatched(&blocks[30..]) < 10);
    }
}
