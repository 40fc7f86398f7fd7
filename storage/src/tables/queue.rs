//! The durable work queue. An entry is written in the same batch as the row change that causes it, processed later by a worker, and then deleted.
//!
//! A key consists of kind, partition and id, so a worker can read only its own kind and entries can be dropped with their partition. Queuing the same
//! work again only updates its timestamp.
//!
//! Entries are hints and may be stale. For example, a replica queues a version for deletion when it sees the version replaced, so a worker must
//! first confirm with a read quorum that the object or part no longer uses it. Timestamps come from the local wall clock, and may only be used to
//! delay work.

use super::{Overlay, TablesError, try_scan};
use crate::meta::{Batch, Direction, KeyRange, MetaError, Space, Step, View};
use bytes::Bytes;
use hayloft_common::codec::{self, Format};
use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, UploadId, VersionId};
use hayloft_common::schema::{BlockOwner, TableId};
use serde::{Deserialize, Serialize};

/// A work item.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    /// A version of an object or part was superseded or deleted, so its references and manifest rows may be deleted.
    DropVersion {
        version: VersionId,
        owner: BlockOwner,
        /// The distinct blocks. Empty if they are listed in manifest rows.
        blocks: Vec<Hash>,
        /// The number of manifest rows of the version, which are numbered from 0. Zero if `blocks` lists the blocks.
        manifest_chunks: u32,
    },
    /// An upload was completed or aborted, so its part rows may be deleted.
    DropParts { bucket: BucketId, shard: u16, key: String, upload: UploadId },
    /// Check whether the block must be fetched or released.
    CheckBlock { block: Hash },
    /// A live reference arrived. Check later whether its version was committed.
    CheckRef { block: Hash, version: VersionId },
    /// A tombstone, which may be removed once all replicas hold it. `key` is the stored key.
    Collect {
        table: TableId,
        #[serde(with = "serde_bytes")]
        key: Vec<u8>,
    },
    /// The events of a change feed may be deleted up to this timestamp.
    DropEvents {
        #[serde(with = "serde_bytes")]
        partition_key: Vec<u8>,
        until: u64,
    },
    /// This node may hold a whole copy of the block, although it needs only a fragment or nothing.
    TrimBlock { block: Hash },
}

/// The kinds of work, by the first byte of their keys; never reused for another kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Kind {
    DropVersion = 1,
    DropParts = 2,
    CheckBlock = 3,
    CheckRef = 4,
    Collect = 5,
    DropEvents = 6,
    TrimBlock = 7,
}

impl Kind {
    pub const ALL: [Self; 7] = [
        Self::DropVersion,
        Self::DropParts,
        Self::CheckBlock,
        Self::CheckRef,
        Self::Collect,
        Self::DropEvents,
        Self::TrimBlock,
    ];

    /// All entries of the kind.
    pub fn range(self) -> KeyRange {
        KeyRange::prefix(&[self as u8])
    }

    /// The entries of the kind that arose in a partition.
    pub fn in_partition(self, partition: u16) -> KeyRange {
        let [high, low] = partition.to_be_bytes();
        KeyRange::prefix(&[self as u8, high, low])
    }
}

impl Work {
    pub fn kind(&self) -> Kind {
        match self {
            Self::DropVersion { .. } => Kind::DropVersion,
            Self::DropParts { .. } => Kind::DropParts,
            Self::CheckBlock { .. } => Kind::CheckBlock,
            Self::CheckRef { .. } => Kind::CheckRef,
            Self::Collect { .. } => Kind::Collect,
            Self::DropEvents { .. } => Kind::DropEvents,
            Self::TrimBlock { .. } => Kind::TrimBlock,
        }
    }

    fn id(&self) -> Vec<u8> {
        match self {
            Self::DropVersion { version, .. } => version.as_bytes().to_vec(),
            Self::DropParts { upload, .. } => upload.as_bytes().to_vec(),
            Self::CheckBlock { block } | Self::TrimBlock { block } => block.as_bytes().to_vec(),
            Self::CheckRef { block, version } => [&block.0[..], version.as_bytes()].concat(),
            Self::DropEvents { partition_key, .. } => partition_key.clone(),
            Self::Collect { table, key } => [&[u8::from(*table)], &Hash::of(key).0[..16]].concat(),
        }
    }

    /// The key under which the work is queued, when it arose in `partition`.
    pub fn key(&self, partition: u16) -> Vec<u8> {
        [&[self.kind() as u8][..], &partition.to_be_bytes(), &self.id()].concat()
    }
}

/// The partition of a queue key.
pub fn partition_of(key: &[u8]) -> Option<u16> {
    Some(u16::from_be_bytes([*key.get(1)?, *key.get(2)?]))
}

/// A stored queue entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// When it was queued last, in milliseconds by this node's wall clock.
    pub queued_ms: u64,
    pub work: Work,
}

impl Format for Entry {
    const NAME: &'static str = "queue entry";
}

/// Queues `work` that arose in `partition`; queuing it again only updates its timestamp.
pub(crate) fn add(overlay: &mut Overlay<'_>, partition: u16, work: Work, now_ms: u64) {
    overlay.put(Space::Queue, work.key(partition), codec::encode(&Entry { queued_ms: now_ms, work }));
}

/// As [`add`], but work that is queued already does not become younger, which would hide for how long a block has been missing.
pub(crate) fn add_keeping_age(
    overlay: &mut Overlay<'_>,
    partition: u16,
    work: Work,
    now_ms: u64,
) -> Result<(), MetaError> {
    let queued = overlay.get(Space::Queue, &work.key(partition))?;
    let queued = queued.and_then(|value| codec::decode::<Entry>(&value).ok());
    // The entry must still change, or a worker that has just finished the earlier one would remove it.
    let queued_ms =
        queued.and_then(|entry| entry.queued_ms.checked_sub(1)).map_or(now_ms, |ms| ms.min(now_ms));
    add(overlay, partition, work, queued_ms);
    Ok(())
}

/// Builds a batch that queues work not caused by a row change, for `commit::Job::entries`.
pub fn entries(work: impl IntoIterator<Item = (u16, Work)>, now_ms: u64) -> Batch {
    let mut batch = Batch::new();
    for (partition, work) in work {
        batch.put(Space::Queue, work.key(partition), codec::encode(&Entry { queued_ms: now_ms, work }));
    }
    batch
}

/// Up to `limit` entries of `range` in order, with their keys.
pub fn read(view: &dyn View, range: &KeyRange, limit: usize) -> Result<Vec<(Bytes, Entry)>, TablesError> {
    let mut out = Vec::new();
    try_scan(view, Space::Queue, range, Direction::Forward, |key, value| {
        if out.len() >= limit {
            return Ok(Step::Stop);
        }
        let entry = codec::decode(value)
            .map_err(|e| TablesError::DamagedEntry { what: "a queue entry", reason: e.to_string() })?;
        out.push((key.clone(), entry));
        Ok(Step::Next)
    })?;
    Ok(out)
}

/// Builds a batch that removes these keys from the queue, for `commit::Job::entries`. It also removes work that was queued again since it was read;
/// use `commit::Job::done` where that matters.
pub fn done(keys: impl IntoIterator<Item = Bytes>) -> Batch {
    Batch::of_deletes(Space::Queue, keys)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::memory::MemoryDisk;

    #[test]
    fn entry_encoding_is_stable() {
        crate::golden::check::<Entry>();
    }

    #[test]
    fn a_missing_block_that_is_queued_again_changes_but_keeps_its_age() {
        let (engine, work) =
            (MemoryDisk::new().open().unwrap(), Work::CheckBlock { block: Hash::of(b"block") });
        let mut overlay = Overlay::new(&engine);
        let times = [1000, 5000].map(|now_ms| {
            add_keeping_age(&mut overlay, 3, work.clone(), now_ms).unwrap();
            codec::decode::<Entry>(&overlay.get(Space::Queue, &work.key(3)).unwrap().unwrap())
                .unwrap()
                .queued_ms
        });
        assert_eq!(times, [1000, 999]);
    }

    #[test]
    fn keys_of_one_kind_and_partition_are_contiguous() {
        let block = Hash::of(b"block");
        let check = Work::CheckBlock { block };
        let reference = Work::CheckRef { block, version: VersionId([7; 16]) };
        assert!(Kind::CheckBlock.in_partition(3).contains(&check.key(3)));
        assert!(!Kind::CheckBlock.in_partition(3).contains(&check.key(4)));
        assert!(!Kind::CheckBlock.range().contains(&reference.key(3)));
        assert_eq!(partition_of(&reference.key(259)), Some(259));
    }
}
