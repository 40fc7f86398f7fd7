//! Sample rows. Tests override the fields that matter to them.

use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, UploadId, VersionId};
use hayloft_common::schema::{
    BlockEntry, BlockOwner, BlockRefRow, ObjectData, ObjectDetail, ObjectMetadata, ObjectRow, ObjectState,
    ObjectVersion, PartVersion, Row, Slot, StorageClass, UploadRow, UploadState, VersionExtension,
};
use hayloft_common::stamp::Stamp;
use hayloft_proto_rpc::message::table::{ReadRow, RowBytes};

pub(crate) const BUCKET: BucketId = BucketId([1; 16]);
/// An ETag of realistic length.
pub(crate) const ETAG: &str = "0123456789abcdef0123456789abcdef";

pub(crate) fn row_bytes<R: Row>(row: &R) -> RowBytes {
    RowBytes { table: R::TABLE, bytes: codec::encode(row) }
}

pub(crate) fn read_request<R: Row>(row: &R) -> ReadRow {
    ReadRow { table: R::TABLE, partition_key: row.partition_key(), sort_key: row.sort_key() }
}

pub(crate) fn stamp_at(micros: u64) -> Stamp {
    Stamp { micros, writer: 1 }
}

pub(crate) fn owner(key: &str) -> BlockOwner {
    BlockOwner::Object { bucket: BUCKET, shard: 0, key: key.into() }
}

pub(crate) fn version(id: u8) -> VersionId {
    VersionId([id; 16])
}

pub(crate) fn reference(block: Hash, version: VersionId, owner: &BlockOwner) -> BlockRefRow {
    let owner = owner.clone();
    BlockRefRow { block, version, created_ms: 1, owner, deleted: false, class: StorageClass::Standard }
}

/// A reference from version `id` of the object "k".
pub(crate) fn block_ref(block: Hash, id: u8, deleted: bool) -> BlockRefRow {
    BlockRefRow { deleted, ..reference(block, version(id), &owner("k")) }
}

pub(crate) fn live_state(id: VersionId, size: u64, etag: &str, data: ObjectData) -> ObjectState {
    let metadata = ObjectMetadata::default();
    let detail = ObjectDetail { metadata, checksum: None, parts: vec![], data, sealed: None };
    ObjectState::Live(Box::new(ObjectVersion {
        id,
        modified_ms: 0,
        size,
        etag: etag.into(),
        checksum: None,
        detail: Some(Box::new(detail)),
        extension: VersionExtension::default(),
    }))
}

/// The row of a deleted object.
pub(crate) fn deleted(key: &str, micros: u64) -> ObjectRow {
    let (stamp, state) = (stamp_at(micros), ObjectState::Tombstone);
    ObjectRow { bucket: BUCKET, shard: 0, key: key.into(), slot: Slot::Null, stamp, state }
}

/// The row of an object that is stored in blocks.
pub(crate) fn object(key: &str, micros: u64, id: VersionId, blocks: Vec<BlockEntry>) -> ObjectRow {
    let size = blocks.iter().map(|block| u64::from(block.len)).sum();
    object_of(key, micros, id, size, ObjectData::Blocks(blocks))
}

pub(crate) fn object_of(key: &str, micros: u64, id: VersionId, size: u64, data: ObjectData) -> ObjectRow {
    ObjectRow { state: live_state(id, size, ETAG, data), ..deleted(key, micros) }
}

/// An object of `len` inline bytes, or a tombstone if `len` is 0. Its version and content follow from `micros`.
pub(crate) fn inline_object(bucket: u8, key: &str, micros: u64, len: usize, etag: &str) -> ObjectRow {
    let mut row = ObjectRow { bucket: BucketId([bucket; 16]), ..deleted(key, micros) };
    if len > 0 {
        let data = ObjectData::Inline(vec![micros as u8; len]);
        row.state = live_state(version(micros as u8), len as u64, etag, data);
    }
    row
}

/// A multipart upload of the object "k".
pub(crate) fn upload_row(id: u8, closed: bool) -> UploadRow {
    let metadata = ObjectMetadata::default();
    let open = UploadState::Open { metadata, checksum: None, class: StorageClass::Standard };
    let state = if closed { UploadState::Closed } else { open };
    let (key, upload) = ("k".into(), UploadId([id; 16]));
    UploadRow { bucket: BUCKET, shard: 0, key, upload, created_ms: 1, state, completed: None, sealed: None }
}

pub(crate) fn part_version(id: u8, size: u64, blocks: Vec<BlockEntry>) -> PartVersion {
    let (id, md5) = (version(id), [0; 16]);
    PartVersion { id, modified_ms: 0, size, md5, checksum: None, blocks, manifest_chunks: 0, sealed: None }
}
