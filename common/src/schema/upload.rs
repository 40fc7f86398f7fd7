//! Multipart uploads in progress.
//!
//! An upload is open until it is completed or aborted. The closed state wins every merge, so a lagging replica cannot reopen it.
//! Without versioning, the version id of the completed object shares its prefix with the upload id.

use super::checksum::{ChecksumAlgorithm, ChecksumKind};
use super::metadata::ObjectMetadata;
use super::object::index_partition_key;
use super::{Row, RowError, StorageClass, TableId, ensure, sort_key};
use crate::codec::Format;
use crate::crdt::wins;
use crate::crypt::Sealed;
use crate::id::{BucketId, UploadId};
use crate::limits;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadRow {
    pub bucket: BucketId,
    pub shard: u16,
    pub key: String,
    pub upload: UploadId,
    /// When the upload was initiated, in milliseconds by the writer's wall clock.
    pub created_ms: u64,
    pub state: UploadState,
    /// The stamp of the object row written by the transaction that completed this upload. An unacknowledged completion may have
    /// left this row and the object row on less than a quorum. `None` if the upload is open or aborted, or the row predates the field.
    #[serde(default)]
    pub completed: Option<Stamp>,
    /// The encrypted metadata of an open upload. Set only in the stored rows of an encrypted cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Sealed>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UploadState {
    Open {
        metadata: ObjectMetadata,
        checksum: Option<(ChecksumAlgorithm, ChecksumKind)>,
        /// The class of the completed object. Parts always use the standard class.
        #[serde(default, skip_serializing_if = "StorageClass::is_standard")]
        class: StorageClass,
    },
    Closed,
}

impl Format for UploadRow {
    const NAME: &'static str = "upload row";
}

impl UploadRow {
    /// The sort key of an upload; part rows of the upload begin with it.
    pub fn sort_key_of(key: &str, upload: &UploadId) -> Vec<u8> {
        let mut out = sort_key::encode(key.as_bytes());
        out.extend_from_slice(&upload.0);
        out
    }
}

impl Row for UploadRow {
    const TABLE: TableId = TableId::Upload;

    fn partition_key(&self) -> Vec<u8> {
        index_partition_key(&self.bucket, self.shard)
    }

    fn sort_key(&self) -> Vec<u8> {
        Self::sort_key_of(&self.key, &self.upload)
    }

    fn merge(&mut self, other: &Self) {
        self.completed = self.completed.max(other.completed);
        // The creation time never changes. Taking the maximum keeps the merge commutative for any input.
        self.created_ms = self.created_ms.max(other.created_ms);
        if self.state == UploadState::Closed || other.state == UploadState::Closed {
            (self.state, self.sealed) = (UploadState::Closed, None);
        } else if wins(other.sealed.as_ref(), &other.state, self.sealed.as_ref(), &self.state) {
            (self.state, self.sealed) = (other.state.clone(), other.sealed.clone());
        }
    }

    fn is_live(&self) -> bool {
        self.state != UploadState::Closed
    }

    fn validate(&self) -> Result<(), RowError> {
        ensure(Self::TABLE, !self.key.is_empty() && self.key.len() <= limits::MAX_OBJECT_KEY, "key length")?;
        ensure(Self::TABLE, self.shard < limits::MAX_INDEX_SHARDS, "index shard")?;
        ensure(
            Self::TABLE,
            self.completed.is_none_or(|stamp| stamp.is_valid()),
            "stamp too far in the future",
        )
    }
}
