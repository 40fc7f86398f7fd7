//! Encryption and authentication of the rows that hold or locate data: objects, uploads, parts, manifests and K2V items.
//!
//! A sealed (encrypted) value authenticates its row's plaintext fields as associated data. The stamp and the version slot are excluded,
//! because storage nodes change them: they restamp rows, and copy the current version into its own row. Tombstones are not
//! authenticated.

use super::{Sealable, context};
use crate::codec::{self, Reader};
use crate::crypt::{Generation, Keys, Rejection, Sealed};
use crate::k2v::sealed_value;
use crate::schema::{
    BlockEntry, BlockRefRow, FloorRow, K2vItemRow, ManifestRow, ObjectData, ObjectDetail, ObjectMetadata,
    ObjectRow, ObjectState, ObjectVersion, PartRow, PartState, PartVersion, StorageClass, UploadRow,
    UploadState,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::mem::{replace, take};

/// The placeholder for an encrypted `ETag`. It is not empty, because an empty one marks a delete marker.
const HIDDEN_ETAG: &str = "-";

pub(super) fn seal(keys: &Keys, context: &[u8], value: &impl Serialize) -> Option<Sealed> {
    keys.seal(context, &codec::msgpack(&[], value))
}

pub(super) fn open<T: DeserializeOwned>(
    keys: &Keys,
    context: &[u8],
    sealed: &Sealed,
) -> Result<T, Rejection> {
    Reader::strict(&keys.open(context, &sealed.0)?).read().map_err(|_| Rejection::Altered)
}

fn without_keys(blocks: &[BlockEntry]) -> Vec<BlockEntry> {
    blocks.iter().map(|block| BlockEntry { key: None, ..*block }).collect()
}

/// The part of an object's metadata and data that stays in plaintext. Storage nodes need the lock to enforce Object Lock, and the block list to
/// garbage collect blocks.
fn plaintext_detail(detail: &ObjectDetail) -> ObjectDetail {
    let mut metadata = ObjectMetadata::default();
    metadata.set_lock(detail.metadata.lock());
    let data = match &detail.data {
        ObjectData::Inline(_) | ObjectData::InlineBlock { .. } => ObjectData::Inline(Vec::new()),
        ObjectData::Blocks(blocks) => ObjectData::Blocks(without_keys(blocks)),
        ObjectData::Manifest { chunk_offsets, first, .. } => ObjectData::Manifest {
            chunk_offsets: chunk_offsets.clone(),
            first: without_keys(first),
            digests: Vec::new(),
        },
    };
    ObjectDetail { metadata, checksum: None, parts: Vec::new(), data, sealed: None }
}

/// The associated data for encrypting a version's `ETag`: its plaintext fields. The detail's associated data extends it.
fn version_context(location: &impl Serialize, version: &ObjectVersion) -> Vec<u8> {
    let ObjectVersion { id, modified_ms, size, etag, checksum, detail: _, extension } = version;
    let readable = (id, modified_ms, size, etag, checksum, extension.blocks_id, extension.has_plain_blocks);
    match extension.class {
        StorageClass::Standard => context::<ObjectRow>("version", &(location, readable)),
        class @ StorageClass::Coded => context::<ObjectRow>("version", &(location, readable, class)),
    }
}

impl Sealable for ObjectRow {
    fn generation(&self) -> Option<Generation> {
        self.live().map(ObjectVersion::generation)
    }

    fn seal(&mut self, keys: &Keys) {
        let ObjectState::Live(version) = &mut self.state else { return };
        if !keys.state().is_encrypted() {
            return;
        }
        let hidden = if version.is_marker() { "" } else { HIDDEN_ETAG };
        let etag = replace(&mut version.etag, hidden.to_owned());
        version.extension.has_plain_blocks =
            version.detail.as_ref().is_some_and(|detail| detail.data.has_plain_blocks());
        let context = version_context(&(self.bucket, self.shard, &self.key), version);
        version.extension.sealed = keys.seal(&context, etag.as_bytes());
        if let Some(detail) = &mut version.detail {
            let readable = plaintext_detail(detail);
            let sealed = seal(keys, &codec::msgpack(&context, &readable), detail);
            **detail = ObjectDetail { sealed, ..readable };
        }
    }

    fn open(&mut self, keys: &Keys) -> Result<(), Rejection> {
        let ObjectState::Live(version) = &mut self.state else { return Ok(()) };
        let Some(sealed) = version.extension.sealed.take() else { return keys.accept_plaintext() };
        let context = version_context(&(self.bucket, self.shard, &self.key), version);
        version.etag = String::from_utf8(keys.open(&context, &sealed.0)?).map_err(|_| Rejection::Altered)?;
        version.extension.has_plain_blocks = false;
        if let Some(detail) = &mut version.detail {
            let sealed = detail.sealed.take().ok_or(Rejection::Unauthenticated)?;
            **detail = open(keys, &codec::msgpack(&context, detail), &sealed)?;
        }
        Ok(())
    }

    fn lacks_detail(&self) -> bool {
        self.live().is_some_and(|version| version.detail.is_none())
    }
}

fn upload_context(row: &UploadRow) -> Vec<u8> {
    context::<UploadRow>(
        "metadata",
        &(row.bucket, row.shard, &row.key, row.upload, row.created_ms, &row.state),
    )
}

impl Sealable for UploadRow {
    fn generation(&self) -> Option<Generation> {
        (self.state != UploadState::Closed).then(|| Sealed::generation_of(self.sealed.as_ref()))
    }

    fn seal(&mut self, keys: &Keys) {
        if let UploadState::Open { metadata, .. } = &mut self.state
            && keys.state().is_encrypted()
        {
            let metadata = take(metadata);
            self.sealed = seal(keys, &upload_context(self), &metadata);
        }
    }

    fn open(&mut self, keys: &Keys) -> Result<(), Rejection> {
        let (context, sealed) = (upload_context(self), self.sealed.take());
        match (&mut self.state, sealed) {
            (UploadState::Closed, _) => {}
            (UploadState::Open { .. }, None) => keys.accept_plaintext()?,
            (UploadState::Open { metadata, .. }, Some(sealed)) => *metadata = open(keys, &context, &sealed)?,
        }
        Ok(())
    }
}

fn part_context(row: &PartRow) -> Vec<u8> {
    context::<PartRow>("part", &(row.bucket, row.shard, &row.key, row.upload, row.number, &row.state))
}

impl Sealable for PartRow {
    fn generation(&self) -> Option<Generation> {
        self.live().map(|part| Sealed::generation_of(part.sealed.as_ref()))
    }

    fn seal(&mut self, keys: &Keys) {
        let Some(part) = self.live().filter(|_| keys.state().is_encrypted()).cloned() else { return };
        let readable =
            PartVersion { md5: [0; 16], checksum: None, blocks: without_keys(&part.blocks), ..part.clone() };
        self.state = PartState::Live(readable.clone());
        let sealed = seal(keys, &part_context(self), &part);
        self.state = PartState::Live(PartVersion { sealed, ..readable });
    }

    fn open(&mut self, keys: &Keys) -> Result<(), Rejection> {
        let PartState::Live(part) = &mut self.state else { return Ok(()) };
        let Some(sealed) = part.sealed.take() else { return keys.accept_plaintext() };
        self.state = PartState::Live(open(keys, &part_context(self), &sealed)?);
        Ok(())
    }
}

/// The associated data for a manifest's encrypted block keys. Object reads additionally verify [`ManifestRow::digest`].
fn manifest_context(row: &ManifestRow) -> Vec<u8> {
    context::<ManifestRow>("blocks", &(row.version, row.chunk, &row.blocks))
}

impl Sealable for ManifestRow {
    fn generation(&self) -> Option<Generation> {
        (!self.deleted).then(|| Sealed::generation_of(self.sealed.as_ref()))
    }

    fn seal(&mut self, keys: &Keys) {
        if !self.deleted && keys.state().is_encrypted() {
            let block_keys: Vec<_> = self.blocks.iter_mut().map(|block| block.key.take()).collect();
            self.sealed = seal(keys, &manifest_context(self), &block_keys);
        }
    }

    fn open(&mut self, keys: &Keys) -> Result<(), Rejection> {
        match self.sealed.take() {
            _ if self.deleted => {}
            None => keys.accept_plaintext()?,
            Some(sealed) => {
                let block_keys: Vec<_> = open(keys, &manifest_context(self), &sealed)?;
                self.blocks.iter_mut().zip(block_keys).for_each(|(block, key)| block.key = key);
            }
        }
        Ok(())
    }
}

/// The associated data omits the value's dot (write id), so that equal values of an item encrypt identically and storage nodes can count conflicts.
fn value_context(row: &K2vItemRow) -> Vec<u8> {
    context::<K2vItemRow>("value", &(row.bucket, &row.partition_key, &row.sort_key))
}

impl Sealable for K2vItemRow {
    fn generation(&self) -> Option<Generation> {
        self.item.dots().filter_map(|(_, _, value)| value).map(|value| sealed_value::generation(value)).min()
    }

    fn seal(&mut self, keys: &Keys) {
        let context = value_context(self);
        for value in self.item.values_mut() {
            if let Some(sealed) = keys.seal(&context, value) {
                *value = sealed_value::wrap(&sealed);
            }
        }
    }

    fn open(&mut self, keys: &Keys) -> Result<(), Rejection> {
        let context = value_context(self);
        for value in self.item.values_mut() {
            match sealed_value::unwrap(value) {
                Some(sealed) => *value = keys.open(&context, sealed)?.into(),
                None => keys.accept_plaintext()?,
            }
        }
        Ok(())
    }
}

/// Implements [`Sealable`] as a no-op for the rows that storage nodes write themselves, because nodes have no keys.
macro_rules! unprotected {
    ($($row:ident),*) => {$(
        impl Sealable for $row {
            fn generation(&self) -> Option<Generation> {
                None
            }

            fn seal(&mut self, _: &Keys) {}

            fn open(&mut self, _: &Keys) -> Result<(), Rejection> {
                Ok(())
            }
        }
    )*};
}

unprotected!(BlockRefRow, FloorRow);
