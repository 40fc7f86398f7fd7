//! The rows of the replicated tables, one kind per file: fields, keys, merge and encoding.
//!
//! A row is placed by the hash of its partition key, and ordered by its sort key within that partition. Every merge is a CRDT merge.
//! Side effects of a change, such as counters and queues, belong to the storage node.
//! To add a row kind, add a file here, a number in [`TableId`] that is never reused, merge-law tests and golden bytes.

mod admin_token;
mod block_ref;
mod bucket;
mod checksum;
pub mod feed;
mod floor;
mod k2v_item;
mod key;
mod lock;
mod metadata;
mod object;
mod part;
pub mod setting;
pub mod sort_key;
mod storage_class;
mod upload;
mod version;

pub use admin_token::AdminTokenRow;
pub use block_ref::{BlockOwner, BlockRefRow};
pub use bucket::{AliasRow, BucketRow, Quotas, check_bucket_name};
pub use checksum::{Checksum, ChecksumAlgorithm, ChecksumKind};
pub use feed::FeedRow;
pub use floor::FloorRow;
pub use k2v_item::K2vItemRow;
pub use key::{KeyId, KeyRow, Permissions};
pub use lock::{Lock, Retention, RetentionMode};
pub use metadata::{ChecksumMethod, Encryption, ImportMark, Initiator, KmsLabel, ObjectMetadata};
pub use object::{
    BlockEntry, ManifestRow, ObjectData, ObjectDetail, ObjectRow, ObjectState, ObjectVersion, PartEntry,
    Slot, VersionExtension, index_partition_key, index_shard,
};
pub use part::{PartRow, PartState, PartVersion};
pub use setting::SettingsRow;
pub use storage_class::StorageClass;
pub use upload::{UploadRow, UploadState};

use crate::capability::Capability;
use crate::codec::{CodecError, Format};
use crate::hash::Hash;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

/// The tables, by the numbers that name them on disk and on the wire. Never reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
#[repr(u8)]
pub enum TableId {
    Key = 1,
    Bucket = 2,
    Alias = 3,
    AdminToken = 4,
    Object = 5,
    Upload = 6,
    Part = 7,
    Manifest = 8,
    BlockRef = 9,
    K2vItem = 11,
    Floor = 13,
    Settings = 14,
    Feed = 15,
}

impl TableId {
    pub const ALL: [Self; 13] = [
        Self::Key,
        Self::Bucket,
        Self::Alias,
        Self::AdminToken,
        Self::Object,
        Self::Upload,
        Self::Part,
        Self::Manifest,
        Self::BlockRef,
        Self::K2vItem,
        Self::Floor,
        Self::Settings,
        Self::Feed,
    ];

    /// The name used in metrics, logs and as keyspace name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Bucket => "bucket",
            Self::Alias => "alias",
            Self::AdminToken => "admin_token",
            Self::Object => "object",
            Self::Upload => "upload",
            Self::Part => "part",
            Self::Manifest => "manifest",
            Self::BlockRef => "block_ref",
            Self::K2vItem => "k2v_item",
            Self::Floor => "floor",
            Self::Settings => "settings",
            Self::Feed => "feed",
        }
    }

    #[deprecated = "every storage node knows every table"]
    pub fn capability(self) -> Option<Capability> {
        None
    }
}

impl From<TableId> for u8 {
    fn from(id: TableId) -> u8 {
        id as u8
    }
}

impl TryFrom<u8> for TableId {
    type Error = String;

    fn try_from(number: u8) -> Result<Self, String> {
        Self::ALL
            .into_iter()
            .find(|t| *t as u8 == number)
            .ok_or_else(|| format!("unknown table number {number}"))
    }
}

/// A row from a peer is undecodable or invalid.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RowError {
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("{table} row refused: {rule}")]
    Rule { table: &'static str, rule: &'static str },
}

/// A row of a replicated table.
pub trait Row: Format + Clone + PartialEq + Send + Sync + 'static {
    const TABLE: TableId;

    /// The largest encoded row that is accepted, in bytes.
    const MAX_SIZE: usize = crate::limits::MAX_ROW_SIZE;

    /// The key whose hash selects the row's partition.
    fn partition_key(&self) -> Vec<u8>;

    /// Orders the rows of one partition key, bytewise.
    fn sort_key(&self) -> Vec<u8>;

    /// Merges `other`, a row with the same keys. Associative, commutative and idempotent.
    fn merge(&mut self, other: &Self);

    /// For a last-writer-wins row, the stamp that a plain write must exceed to avoid `Outdated` (`common/docs/design.md`,
    /// "Consistency"). `None` for rows whose merge combines both sides.
    fn stamp(&self) -> Option<Stamp> {
        None
    }

    /// False for a tombstone.
    fn is_live(&self) -> bool;

    /// Removes and returns the part that listings never read, which is stored separately.
    fn detach(&mut self) -> Option<Vec<u8>> {
        None
    }

    /// Restores what [`Row::detach`] removed.
    fn attach(&mut self, _detail: &[u8]) -> Result<(), CodecError> {
        Ok(())
    }

    /// Whether the row has reached its size limit. A client write that would leave the row over the limit is refused.
    fn is_full(&self) -> bool {
        false
    }

    /// Rejects rows that no correct peer writes, such as overlong keys or stamps far in the future.
    fn validate(&self) -> Result<(), RowError>;
}

/// The hash by which the layout places the rows of a partition key.
pub fn placement_hash_of(partition_key: &[u8]) -> Hash {
    Hash::of(partition_key)
}

/// The hash by which the layout places a block. It is the placement hash of the block's reference rows, not the block's own hash.
pub fn placement_hash_of_block(block: &Hash) -> Hash {
    placement_hash_of(block.as_bytes())
}

/// The partition key of a control table, such as those of keys and buckets. All rows use the table's name, so that one range read lists the table.
pub fn control_partition_key(table: TableId) -> Vec<u8> {
    table.name().as_bytes().to_vec()
}

/// Fails with a validation error that names `rule`, unless `ok` is true.
fn ensure(table: TableId, ok: bool, rule: &'static str) -> Result<(), RowError> {
    if ok { Ok(()) } else { Err(RowError::Rule { table: table.name(), rule }) }
}

#[cfg(test)]
mod tests;
