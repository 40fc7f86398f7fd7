//! Block references: which version uses which block.
//!
//! A reference is placed by the block's hash, so it is stored on the nodes that hold the block. Deleting a reference is permanent (the
//! table is a two-phase set), because a deleted version id is never used again.

use super::{
    ObjectRow, ObjectVersion, PartRow, Row, RowError, Slot, StorageClass, TableId, ensure,
    index_partition_key,
};
use crate::codec::Format;
use crate::hash::Hash;
use crate::id::{BucketId, UploadId, VersionId};
use crate::limits;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockRefRow {
    pub block: Hash,
    /// [`ObjectVersion::blocks_id`], or the id of a part.
    pub version: VersionId,
    /// When the reference was made, in milliseconds by the writer's wall clock, or [`BlockRefRow::LOSS_ACKNOWLEDGED`].
    pub created_ms: u64,
    /// Identifies the row that decides whether the version is still live.
    pub owner: BlockOwner,
    pub deleted: bool,
    /// The storage class, which can only change from standard to coded. A block is erasure coded only if all its live references are coded.
    #[serde(default, skip_serializing_if = "StorageClass::is_standard")]
    pub class: StorageClass,
}

impl BlockRefRow {
    /// A sentinel for `created_ms`: an operator has declared the block lost, but a lock or snapshot prevents deleting its version.
    ///
    /// As the largest value, it wins every merge. A sentinel is used because earlier releases would refuse a row with an additional field.
    pub const LOSS_ACKNOWLEDGED: u64 = u64::MAX;

    pub fn is_loss_acknowledged(&self) -> bool {
        self.created_ms == Self::LOSS_ACKNOWLEDGED
    }
}

/// The metadata row that determines whether a version is live.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
pub enum BlockOwner {
    Object { bucket: BucketId, shard: u16, key: String },
    Part { bucket: BucketId, shard: u16, key: String, upload: UploadId, number: u16 },
    // An object version whose blocks were replaced by encrypted ones. Its references carry its `blocks_id`, which cannot locate the object
    // row, so the version id is stored here.
    Converted { bucket: BucketId, shard: u16, key: String, version: VersionId },
}

impl BlockOwner {
    /// The owner to record in the block references of `version`, which `row` holds.
    pub fn of_version(row: &ObjectRow, version: &ObjectVersion) -> Self {
        let (bucket, shard, key) = (row.bucket, row.shard, row.key.clone());
        match version.extension.blocks_id {
            None => Self::Object { bucket, shard, key },
            Some(_) => Self::Converted { bucket, shard, key, version: version.id },
        }
    }

    /// The id of the version whose references carry `blocks_id`.
    pub fn version(&self, blocks_id: VersionId) -> VersionId {
        match self {
            Self::Object { .. } | Self::Part { .. } => blocks_id,
            Self::Converted { version, .. } => *version,
        }
    }

    pub fn partition_key(&self) -> Vec<u8> {
        let (Self::Object { bucket, shard, .. }
        | Self::Part { bucket, shard, .. }
        | Self::Converted { bucket, shard, .. }) = self;
        index_partition_key(bucket, *shard)
    }

    /// The table and sort key of the row that determines whether the references with `blocks_id` are live.
    pub fn row(&self, blocks_id: VersionId) -> (TableId, Vec<u8>) {
        match self {
            Self::Object { key, .. } | Self::Converted { key, .. } => {
                let slot = self.version(blocks_id).slot().unwrap_or(Slot::Null);
                (TableId::Object, ObjectRow::sort_key_of(key, slot))
            }
            Self::Part { key, upload, number, .. } => {
                (TableId::Part, PartRow::sort_key_of(key, upload, *number))
            }
        }
    }
}

impl Format for BlockRefRow {
    const NAME: &'static str = "block reference row";
}

impl Row for BlockRefRow {
    const TABLE: TableId = TableId::BlockRef;

    fn partition_key(&self) -> Vec<u8> {
        self.block.0.to_vec()
    }

    fn sort_key(&self) -> Vec<u8> {
        self.version.0.to_vec()
    }

    fn merge(&mut self, other: &Self) {
        self.deleted |= other.deleted;
        self.class = self.class.max(other.class);
        self.created_ms = self.created_ms.max(other.created_ms);
        if other.owner > self.owner {
            self.owner = other.owner.clone();
        }
    }

    fn is_live(&self) -> bool {
        !self.deleted
    }

    fn validate(&self) -> Result<(), RowError> {
        let (BlockOwner::Object { key, .. }
        | BlockOwner::Part { key, .. }
        | BlockOwner::Converted { key, .. }) = &self.owner;
        ensure(Self::TABLE, key.len() <= limits::MAX_OBJECT_KEY, "owner's key length")
    }
}
