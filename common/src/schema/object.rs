//! The rows of objects. There is one row per key and version. A block list that is too long for that row is stored in manifest rows.
//!
//! The current object is a last-writer-wins register. In a versioned bucket, each version also has its own row ([`super::version`]).
//! The detail (metadata, inline data, block list) is stored separately, so that listings read short rows.

use super::checksum::{Checksum, ChecksumAlgorithm, ChecksumKind};
use super::metadata::ObjectMetadata;
use super::{Row, RowError, StorageClass, TableId, ensure, sort_key};
use crate::codec::{self, CodecError, Format};
use crate::crdt::wins;
use crate::crypt::{BlockKey, Generation, Sealed};
use crate::hash::Hash;
use crate::id::{BucketId, VersionId};
use crate::limits;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

/// The partition key of an index shard, which holds the object, upload and part rows for a subset of a bucket's keys.
pub fn index_partition_key(bucket: &BucketId, shard: u16) -> Vec<u8> {
    [&bucket.0[..], &shard.to_be_bytes()].concat()
}

/// The index shard of an object key in a bucket with `shards` shards (a power of two).
pub fn index_shard(key: &str, shards: u16) -> u16 {
    Hash::of(key.as_bytes()).top16() & (shards.max(1) - 1)
}

/// Which version of a key a row holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Slot {
    /// The version with id `null`: what buckets without versioning write.
    Null,
    /// A version of a versioned bucket, newest first within the key.
    Named { stamp: Stamp, version: VersionId },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRow {
    pub bucket: BucketId,
    pub shard: u16,
    pub key: String,
    pub slot: Slot,
    pub stamp: Stamp,
    pub state: ObjectState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectState {
    Tombstone,
    Live(Box<ObjectVersion>),
}

/// One version of an object. Listings need all of it except `detail`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectVersion {
    pub id: VersionId,
    /// `Last-Modified`: milliseconds since the epoch by the writer's wall clock. Plays no part in ordering.
    pub modified_ms: u64,
    /// Bytes of the whole object.
    pub size: u64,
    /// Without quotes: 32 hex digits, followed by `-N` for N parts.
    pub etag: String,
    pub checksum: Option<(ChecksumAlgorithm, ChecksumKind)>,
    /// `None` if the row was read without its separately stored detail, as in listings.
    pub detail: Option<Box<ObjectDetail>>,
    #[serde(default, skip_serializing_if = "VersionExtension::is_empty")]
    pub extension: VersionExtension,
}

/// The fields of a version that only encrypted clusters and coded objects use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionExtension {
    /// The id under which the version's block references and manifest rows are stored. Set only if its blocks were replaced by encrypted ones.
    pub blocks_id: Option<VersionId>,
    /// The encrypted `ETag` ([`crate::sealing`]). Set only in the stored rows of an encrypted cluster.
    pub sealed: Option<Sealed>,
    /// Set if the stored row is encrypted but its blocks are not yet.
    pub has_plain_blocks: bool,
    /// The version's storage class. It becomes `Coded` only after its block references have, because nodes store blocks by the references' class.
    #[serde(default, skip_serializing_if = "StorageClass::is_standard")]
    pub class: StorageClass,
}

impl VersionExtension {
    /// The extension of a new version.
    pub fn of_class(class: StorageClass) -> Self {
        Self { class, ..Self::default() }
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl ObjectVersion {
    /// The id under which the version's block references and manifest rows are stored.
    pub fn blocks_id(&self) -> VersionId {
        self.extension.blocks_id.unwrap_or(self.id)
    }

    pub fn class(&self) -> StorageClass {
        self.extension.class
    }

    /// The key generation under which the stored row is encrypted.
    pub fn generation(&self) -> Generation {
        Sealed::generation_of(self.extension.sealed.as_ref())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectDetail {
    pub metadata: ObjectMetadata,
    pub checksum: Option<Checksum>,
    /// The parts of a completed multipart upload, in order; empty for a single PUT.
    pub parts: Vec<PartEntry>,
    pub data: ObjectData,
    /// An encrypted copy of the whole detail. Set only in the stored rows of an encrypted cluster, in which the other fields hold only
    /// the lock and the block hashes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Sealed>,
}

/// The location of an object's data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectData {
    /// In the row itself.
    Inline(#[serde(with = "serde_bytes")] Vec<u8>),
    /// In these blocks, in order; at most [`limits::MAX_ROW_BLOCKS`].
    Blocks(Vec<BlockEntry>),
    /// In the blocks of the manifest rows 0, 1, … of this version. Entry `i` is the offset in the object
    /// of the first byte of row `i`; `first` repeats the first blocks, so that reading can start at once.
    Manifest {
        chunk_offsets: Vec<u64>,
        first: Vec<BlockEntry>,
        /// The [`ManifestRow::digest`] of each row, if the blocks are encrypted.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        digests: Vec<Hash>,
    },
    /// In the row itself, as the ciphertext of one block. Used for SSE-C.
    InlineBlock {
        entry: BlockEntry,
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    },
}

impl ObjectData {
    /// Whether the blocks that the row lists are not encrypted. A version's blocks are either all encrypted, or none is.
    pub fn has_plain_blocks(&self) -> bool {
        match self {
            Self::Inline(_) | Self::InlineBlock { .. } => false,
            Self::Blocks(blocks) | Self::Manifest { first: blocks, .. } => {
                blocks.iter().any(|block| block.key.is_none())
            }
        }
    }
}

/// One block of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockEntry {
    /// Hash of the block's plaintext, or of its ciphertext if it is encrypted.
    pub hash: Hash,
    /// The length of the block's plaintext, in bytes.
    pub len: u32,
    /// The block's decryption key, if the block is encrypted. In an encrypted cluster, storage nodes never see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<BlockKey>,
}

impl BlockEntry {
    /// The number of bytes that `hash` covers.
    pub fn stored_len(&self) -> usize {
        self.key.map_or(self.len as usize, |key| key.stored_len())
    }
}

/// One part of a completed multipart object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartEntry {
    pub number: u16,
    pub size: u64,
    pub checksum: Option<serde_bytes::ByteBuf>,
}

impl Format for ObjectDetail {
    const NAME: &'static str = "object detail";
}

impl Format for ObjectRow {
    const NAME: &'static str = "object row";
}

impl ObjectRow {
    /// The version, unless the row is a tombstone.
    pub fn live(&self) -> Option<&ObjectVersion> {
        match &self.state {
            ObjectState::Live(version) => Some(version),
            ObjectState::Tombstone => None,
        }
    }

    /// The row of a key's current object, which requests without a version id read.
    pub fn current(bucket: BucketId, shard: u16, key: String, stamp: Stamp, state: ObjectState) -> Self {
        Self { bucket, shard, key, slot: Slot::Null, stamp, state }
    }

    /// Whether this is the row of the key's current object ([`ObjectRow::current`]).
    pub fn is_current(&self) -> bool {
        self.slot == Slot::Null
    }

    /// The sort key of a key's current row.
    pub fn current_key(key: &str) -> Vec<u8> {
        Self::sort_key_of(key, Slot::Null)
    }

    /// The sort key of `key`'s version in `slot`.
    pub fn sort_key_of(key: &str, slot: Slot) -> Vec<u8> {
        let mut out = sort_key::encode(key.as_bytes());
        match slot {
            Slot::Null => out.push(0),
            Slot::Named { stamp, version } => {
                out.push(1);
                // Inverted, so that the newest comes first.
                out.extend_from_slice(&(!stamp.micros).to_be_bytes());
                out.extend_from_slice(&(!stamp.writer).to_be_bytes());
                out.extend_from_slice(&version.0);
            }
        }
        out
    }
}

impl Row for ObjectRow {
    const TABLE: TableId = TableId::Object;

    fn partition_key(&self) -> Vec<u8> {
        index_partition_key(&self.bucket, self.shard)
    }

    fn sort_key(&self) -> Vec<u8> {
        Self::sort_key_of(&self.key, self.slot)
    }

    fn merge(&mut self, other: &Self) {
        // At equal stamps a tombstone wins, whether or not the other row is encrypted.
        let rank = |row: &Self| (row.stamp, row.live().map_or(Generation::MAX, ObjectVersion::generation));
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

    fn detach(&mut self) -> Option<Vec<u8>> {
        match &mut self.state {
            ObjectState::Live(version) => version.detail.take().map(|detail| codec::encode(&*detail)),
            ObjectState::Tombstone => None,
        }
    }

    fn attach(&mut self, detail: &[u8]) -> Result<(), CodecError> {
        if let ObjectState::Live(version) = &mut self.state {
            version.detail = Some(Box::new(codec::decode(detail)?));
        }
        Ok(())
    }

    fn validate(&self) -> Result<(), RowError> {
        let t = Self::TABLE;
        ensure(t, self.stamp.is_valid(), "stamp too far in the future")?;
        ensure(t, !self.key.is_empty() && self.key.len() <= limits::MAX_OBJECT_KEY, "key length")?;
        ensure(t, self.shard < limits::MAX_INDEX_SHARDS, "index shard")?;
        let Some(version) = self.live() else { return Ok(()) };
        ensure(t, version.size <= limits::MAX_OBJECT_SIZE, "object size")?;
        let detail =
            version.detail.as_ref().ok_or(RowError::Rule { table: t.name(), rule: "detail missing" })?;
        let fits_inline = version.size <= limits::MAX_INLINE as u64;
        match &detail.data {
            ObjectData::Inline(data) => {
                let expected = if detail.sealed.is_some() { 0 } else { version.size };
                ensure(t, fits_inline && data.len() as u64 == expected, "inline length")
            }
            ObjectData::InlineBlock { entry, bytes } => {
                let lengths_match = u64::from(entry.len) == version.size && bytes.len() == entry.stored_len();
                ensure(t, fits_inline && lengths_match, "inline length")
            }
            ObjectData::Blocks(blocks) => {
                let size: u64 = blocks.iter().map(|block| u64::from(block.len)).sum();
                ensure(t, blocks.len() <= limits::MAX_ROW_BLOCKS && size == version.size, "block list")
            }
            ObjectData::Manifest { chunk_offsets, .. } => {
                ensure(t, !chunk_offsets.is_empty(), "empty manifest")
            }
        }
    }
}

/// A piece of a version's block list, when it is too long for the row. Written once; then only deleted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestRow {
    pub version: VersionId,
    pub chunk: u32,
    pub blocks: Vec<BlockEntry>,
    pub deleted: bool,
    /// The encrypted keys of the blocks. Set only in the stored rows of an encrypted cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Sealed>,
}

impl ManifestRow {
    /// The hash of a list of encrypted blocks, which the object row stores to authenticate its manifest rows. `None` if no block is encrypted.
    ///
    /// The version id alone would not tie a manifest to its object. In a versioned bucket, ids derive from stamps, which a storage node
    /// can influence. A malicious node operator could thus give their own object the id of another user's version.
    pub fn digest(blocks: &[BlockEntry]) -> Option<Hash> {
        blocks.iter().any(|block| block.key.is_some()).then(|| Hash::of(&codec::msgpack(&[], &blocks)))
    }
}

impl Format for ManifestRow {
    const NAME: &'static str = "manifest row";
}

impl Row for ManifestRow {
    const TABLE: TableId = TableId::Manifest;

    fn partition_key(&self) -> Vec<u8> {
        self.version.0.to_vec()
    }

    fn sort_key(&self) -> Vec<u8> {
        self.chunk.to_be_bytes().to_vec()
    }

    fn merge(&mut self, other: &Self) {
        self.deleted |= other.deleted;
        if self.deleted {
            self.blocks.clear();
            self.sealed = None;
        } else if (&other.sealed, other.blocks.len()) > (&self.sealed, self.blocks.len()) {
            self.sealed.clone_from(&other.sealed);
            self.blocks.clone_from(&other.blocks);
        }
    }

    fn is_live(&self) -> bool {
        !self.deleted
    }

    fn validate(&self) -> Result<(), RowError> {
        ensure(
            Self::TABLE,
            self.blocks.len() <= limits::MANIFEST_CHUNK,
            "too many blocks in a manifest row",
        )?;
        ensure(Self::TABLE, !self.deleted || self.blocks.is_empty(), "a deleted manifest row lists blocks")
    }
}
