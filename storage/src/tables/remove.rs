//! Permanent removal of rows: tombstones that every replica holds, and partitions that this node no longer owns. Also checks that a block has no live
//! reference before it is released.
//!
//! The *floor* of a partition key is a minimum stamp (write timestamp) for new rows, which stands in for garbage-collected tombstones and promises.

use super::queue::{self, Kind, Work};
use super::reaction::React;
use super::stored::Stored;
use super::{Overlay, Tables, TablesError, fingerprint, k2v, key, leaf_index, staged, with_row};
use crate::meta::{KeyRange, Space};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::schema::{FloorRow, Row, TableId};

impl Tables {
    /// Removes the row stored at `key` if it is a tombstone with this hash. Also raises the partition key's floor ([`FloorRow`]) to the tombstone's
    /// stamp. Returns true if the row was removed or was already absent.
    pub fn collect(
        &self,
        overlay: &mut Overlay<'_>,
        table: TableId,
        key: &[u8],
        hash: u128,
        now_ms: u64,
    ) -> Result<bool, TablesError> {
        let Some(partition) = key.first_chunk::<2>().map(|p| u16::from_be_bytes(*p)) else {
            return Ok(false);
        };
        if let Some(value) = overlay.get(Space::Table(table), key)? {
            let stored = Stored::parse(table, key, &value)?;
            if stored.live || stored.hash != hash {
                return Ok(false);
            }
            let (partition_key, stamp) = with_row!(table, R => {
                let row: R = stored.decode_short(key)?;
                (row.partition_key(), row.stamp())
            });
            if let Some(stamp) = stamp {
                self.raise_floor(overlay, &FloorRow { of: table, partition_key, stamp }, now_ms)?;
            }
            if stored.has_detail {
                overlay.delete(Space::Detail, key::detail_key(table, key));
            }
            self.leaf_index().row_removed(overlay, table, partition, key, hash)?;
            if table == TableId::K2vItem {
                k2v::remove_collected(overlay, key)?;
            }
            overlay.delete(Space::Table(table), key.to_vec());
        }
        overlay.delete(Space::Queue, Work::Collect { table, key: key.to_vec() }.key(partition));
        Ok(true)
    }

    /// Whether a live reference to `block` is stored.
    pub fn is_referenced(&self, overlay: &Overlay<'_>, block: &Hash) -> Result<bool, TablesError> {
        let base = self.key(block.as_bytes(), &[]).base().to_vec();
        let mut damaged = None;
        let found = overlay.any_with_prefix(Space::Table(TableId::BlockRef), &base, &mut |key, value| {
            match Stored::parse(TableId::BlockRef, key, value) {
                Ok(stored) => stored.live,
                // A corrupt reference may be live, so keep the block.
                Err(error) => {
                    damaged = Some(error);
                    true
                }
            }
        })?;
        damaged.map_or(Ok(found), Err)
    }

    /// Removes up to `limit` entries of a partition: rows, details, counters, fingerprints, queued work. The blocks that it referenced are queued for
    /// a check. Returns true if anything was removed, in which case the caller must call it again.
    ///
    /// Fingerprints are removed first. The partition must not be compared with another replica until the removal is complete.
    pub fn forget(
        &self,
        overlay: &mut Overlay<'_>,
        partition: u16,
        limit: usize,
        now_ms: u64,
    ) -> Result<bool, TablesError> {
        let mut ranges: Vec<(Space, KeyRange)> = Vec::new();
        let prefix = KeyRange::prefix(&partition.to_be_bytes());
        for table in TableId::ALL {
            ranges.push((Space::Fingerprint, fingerprint::leaves_of(table, partition)));
        }
        ranges.push((Space::Fingerprint, leaf_index::entries_of(partition)));
        ranges.push((Space::Node, staged::of_partition(partition)));
        ranges.push((Space::Counters, prefix.clone()));
        // If this node regains the partition, it adopts the other replicas' promises together with their rows.
        ranges.push((Space::Promise, prefix.clone()));
        ranges.extend(k2v::of_partition(partition).map(|range| (Space::K2v, range)));
        for kind in Kind::ALL.into_iter().filter(|kind| *kind != Kind::CheckBlock) {
            ranges.push((Space::Queue, kind.in_partition(partition)));
        }
        for table in TableId::ALL {
            let [high, low] = partition.to_be_bytes();
            ranges.push((Space::Detail, KeyRange::prefix(&[u8::from(table), high, low])));
            ranges.push((Space::Table(table), prefix.clone()));
        }
        let mut to_delete: Vec<(Space, Bytes)> = Vec::new();
        for (space, range) in ranges {
            let remaining = limit.max(1) - to_delete.len();
            overlay
                .view()
                .scan_page(space, &range, remaining, &mut |key, _| to_delete.push((space, key.clone())))?;
        }
        // The view omits writes by earlier jobs in this batch. The next call removes those entries.
        let has_more = !to_delete.is_empty();
        for (space, key) in to_delete {
            if space == Space::Table(TableId::BlockRef)
                && let Some(block) = key::referenced_block(&key)
            {
                queue::add(overlay, partition, Work::CheckBlock { block }, now_ms);
            }
            if space == Space::Counters
                && let Some((partition_key, _)) = key::split(&key)
            {
                overlay.delete(Space::K2v, k2v::index_key(partition_key));
            }
            overlay.delete(space, key);
        }
        Ok(has_more)
    }

    /// Returns the stored row's hash if that row equals `row`. Returns `None` for a version's tombstone while the object's row still holds that
    /// version, because the object's row would recreate the deleted row (`React::companion`).
    pub fn hash_if_equal<R: React>(
        &self,
        overlay: &Overlay<'_>,
        row: &R,
    ) -> Result<Option<u128>, TablesError> {
        let key = self.key(&row.partition_key(), &row.sort_key());
        if let Some(sort_key) = row.companion_source() {
            let other = self.key(&row.partition_key(), &sort_key);
            let other = super::stored::load::<R>(overlay, other.as_bytes())?;
            let would_restore = |other: &R| other.companion().is_some_and(|c| c.sort_key() == row.sort_key());
            if other.is_some_and(|(other, _)| !row.is_live() && would_restore(&other)) {
                return Ok(None);
            }
        }
        let found = super::stored::load::<R>(overlay, key.as_bytes())?;
        Ok(found.filter(|(stored, _)| stored == row).map(|(_, stored)| stored.hash))
    }

    /// As [`Tables::hash_if_equal`], for an encoded row.
    pub fn holds_exactly(
        &self,
        overlay: &Overlay<'_>,
        table: TableId,
        bytes: &[u8],
    ) -> Result<Option<u128>, TablesError> {
        with_row!(table, R => {
            let row: R = hayloft_common::codec::decode(bytes).map_err(hayloft_common::schema::RowError::from)?;
            self.hash_if_equal(overlay, &row)
        })
    }
}
