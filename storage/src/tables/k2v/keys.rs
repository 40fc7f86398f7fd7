//! The key encodings of the K2V change log and partition key index in [`Space::K2v`]. The first byte selects the kind of entry:
//! - 0: an item's row key → the position of its last change, in this node's log (`log`);
//! - 1: partition key (as a row key prefix), position → sort key: a partition key's change log, which holds only the last change of each item;
//! - 2: bucket, partition key → nothing: the partition keys that hold an item with a value, in order;
//! - 3: partition key (as a row key prefix) → the highest position of a tombstone that was collected.

use crate::meta::KeyRange;
use hayloft_common::id::BucketId;

pub(super) const POSITION: u8 = 0;
pub(super) const LOG: u8 = 1;
pub(super) const INDEX: u8 = 2;
pub(super) const COLLECTED: u8 = 3;

/// Marks the counter key of a bucket's totals. It takes the place of the partition key's length, which is at most 1,040 in a real key.
const TOTALS: [u8; 2] = [0xff, 0xff];

pub(super) fn entry(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut key = vec![kind];
    for part in parts {
        key.extend_from_slice(part);
    }
    key
}

/// The key of the index entry that marks a partition key (including its bucket) as having items with values.
pub(crate) fn index_key(partition_key: &[u8]) -> Vec<u8> {
    entry(INDEX, &[partition_key])
}

/// The counter key for a bucket's K2V totals in a partition.
pub(crate) fn totals_base(partition: u16, bucket: &BucketId) -> Vec<u8> {
    [&partition.to_be_bytes(), &TOTALS, &bucket.0[..]].concat()
}

/// Maps the key prefix of item rows to the counter key of their bucket's totals. `None` if `base` is itself a totals key, or not a K2V prefix.
pub(super) fn totals_of(base: &[u8]) -> Option<Vec<u8>> {
    let (partition, rest) = base.split_first_chunk::<2>()?;
    let bucket = rest.get(2..2 + BucketId::LEN).filter(|_| rest[..2] != TOTALS)?;
    Some([partition, &TOTALS, bucket].concat())
}

/// A partition's key ranges in [`Space::K2v`], except for the index of partition keys, which is removed together with the counters.
pub(crate) fn of_partition(partition: u16) -> impl Iterator<Item = KeyRange> {
    let [high, low] = partition.to_be_bytes();
    [POSITION, LOG, COLLECTED].into_iter().map(move |kind| KeyRange::prefix(&[kind, high, low]))
}
