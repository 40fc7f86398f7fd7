//! Parts of multipart uploads.
//!
//! A part may be uploaded again, so its row is a last-writer-wins register. Completing an upload copies the block lists of the chosen
//! parts into the object; after that, or after an abort, the part rows are garbage.

use super::checksum::Checksum;
use super::object::{BlockEntry, index_partition_key};
use super::{Row, RowError, TableId, UploadRow, ensure};
use crate::codec::Format;
use crate::crdt::wins;
use crate::crypt::{Generation, Sealed};
use crate::id::{BucketId, UploadId, VersionId};
use crate::limits;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartRow {
    pub bucket: BucketId,
    pub shard: u16,
    pub key: String,
    pub upload: UploadId,
    /// 1 to 10,000.
    pub number: u16,
    pub stamp: Stamp,
    pub state: PartState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartState {
    Tombstone,
    Live(PartVersion),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartVersion {
    /// The id under which the part's block references and manifest rows are stored.
    pub id: VersionId,
    pub modified_ms: u64,
    pub size: u64,
    /// MD5 of the part's bytes.
    pub md5: [u8; 16],
    pub checksum: Option<Checksum>,
    /// The part's block list, unless `manifest_chunks` is nonzero. The list is then stored in that many manifest rows.
    pub blocks: Vec<BlockEntry>,
    pub manifest_chunks: u32,
    /// An encrypted copy of the whole part record. Set only in the stored rows of an encrypted cluster, in which the other fields omit
    /// the digests and the block keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Sealed>,
}

impl Format for PartRow {
    const NAME: &'static str = "part row";
}

impl PartRow {
    /// The sort key of a part of an upload.
    pub fn sort_key_of(key: &str, upload: &UploadId, number: u16) -> Vec<u8> {
        let mut out = UploadRow::sort_key_of(key, upload);
        out.extend_from_slice(&number.to_be_bytes());
        out
    }

    /// The part, unless the row is a tombstone.
    pub fn live(&self) -> Option<&PartVersion> {
        match &self.state {
            PartState::Live(version) => Some(version),
            PartState::Tombstone => None,
        }
    }
}

impl Row for PartRow {
    const TABLE: TableId = TableId::Part;

    fn partition_key(&self) -> Vec<u8> {
        index_partition_key(&self.bucket, self.shard)
    }

    fn sort_key(&self) -> Vec<u8> {
        Self::sort_key_of(&self.key, &self.upload, self.number)
    }

    fn merge(&mut self, other: &Self) {
        // At equal stamps a tombstone wins, whether or not the other row is encrypted.
        let generation = |part: &PartVersion| Sealed::generation_of(part.sealed.as_ref());
        let rank = |row: &Self| (row.stamp, row.live().map_or(Generation::MAX, generation));
        if wins(rank(other), &other.state, rank(self), &self.state) {
            self.stamp = other.stamp;
            self.state = other.state.clone();
        }
    }

    fn stamp(&self) -> Option<Stamp> {
        Some(self.stamp)
    }

    fn is_live(&self) -> bool {
        self.live().is_some()
    }

    fn validate(&self) -> Result<(), RowError> {
        let t = Self::TABLE;
        ensure(t, self.stamp.is_valid(), "stamp too far in the future")?;
        ensure(t, !self.key.is_empty() && self.key.len() <= limits::MAX_OBJECT_KEY, "key length")?;
        ensure(t, self.shard < limits::MAX_INDEX_SHARDS, "index shard")?;
        ensure(t, (1..=limits::MAX_PARTS).contains(&self.number), "part number")?;
        let Some(version) = self.live() else { return Ok(()) };
        ensure(t, version.size <= limits::MAX_PUT_SIZE, "part size")?;
        ensure(t, version.blocks.len() <= limits::MAX_ROW_BLOCKS, "too many blocks in a part row")
    }
}
