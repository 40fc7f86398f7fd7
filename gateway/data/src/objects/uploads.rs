//! Creating, looking up and aborting multipart uploads.
//!
//! Creating takes one round trip. Aborting takes two: it reads the upload's row and then closes it. Storage nodes
//! delete the parts of a closed upload themselves. An abort that races with a completion may win or lose. Either way
//! the object is complete or absent, because a completion adds its own block references before it commits.

use super::row::check_key;
use super::types::{CreateUpload, UploadRef};
use super::{Objects, checksums};
use crate::blocks::checksum::ChecksumAlgorithm;
use crate::blocks::digest::combines;
use crate::error::{DomainError, DomainResult};
use crate::rows::read::Consistency;
use crate::store::row_bytes;
use hayloft_common::boxed;
use hayloft_common::id::UploadId;
use hayloft_common::schema::{
    ChecksumKind, ObjectMetadata, Row as _, StorageClass, UploadRow, UploadState, index_partition_key,
    placement_hash_of,
};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::table::RowBytes;

pub(crate) struct OpenUpload {
    pub(crate) row: UploadRow,
    pub(crate) metadata: ObjectMetadata,
    pub(crate) checksum: Option<(ChecksumAlgorithm, ChecksumKind)>,
    pub(crate) class: StorageClass,
}

impl UploadRef {
    /// When the upload was created, in milliseconds since the epoch: its id begins with that time.
    pub fn created_ms(&self) -> u64 {
        self.upload.0[..6].iter().fold(0, |time, byte| time << 8 | u64::from(*byte))
    }

    pub(crate) fn shard(&self) -> u16 {
        self.bucket.shard_of(&self.key)
    }

    pub(crate) fn partition_key(&self) -> Vec<u8> {
        index_partition_key(&self.bucket.id(), self.shard())
    }

    pub(crate) fn missing(&self) -> DomainError {
        DomainError::NoSuchUpload { upload: self.upload.to_string() }
    }
}

/// The row that closes an upload permanently. `completed` is the stamp of the object's row that is written with it, or
/// `None` for an abort.
pub(crate) fn closed(row: &UploadRow, completed: Option<Stamp>) -> RowBytes {
    row_bytes(&UploadRow { state: UploadState::Closed, completed, ..row.clone() })
}

impl Objects {
    #[boxed]
    pub async fn create_upload(&self, create: CreateUpload) -> DomainResult<UploadId> {
        check_key(&create.key)?;
        if let Some((algorithm, ChecksumKind::FullObject)) = create.checksum
            && !combines(algorithm)
        {
            let reason = format!(
                "{algorithm:?} does not support the checksum type FULL_OBJECT: use COMPOSITE or a CRC algorithm"
            );
            return Err(DomainError::InvalidArgument { reason });
        }
        let class = self.control.class_of_new(create.bucket.id(), create.class).await?;
        // Check the quota now, so that the client does not upload parts that cannot become an object.
        self.admit_object(&create.bucket, &create.key, 0).await?;
        let created_ms = self.rows.env.wall_millis();
        // The id begins with the time, because the uploads of a key are listed by id and the oldest must come first.
        let mut upload = UploadId(self.rows.env.random_bytes());
        upload.0[..6].copy_from_slice(&created_ms.to_be_bytes()[2..]);
        let mut metadata = create.metadata;
        let checksum = checksums::store_in_upload(create.checksum, &mut metadata);
        let row = UploadRow {
            bucket: create.bucket.id(),
            shard: create.bucket.shard_of(&create.key),
            key: create.key,
            upload,
            created_ms,
            state: UploadState::Open { metadata, checksum, class },
            completed: None,
            sealed: None,
        };
        self.rows
            .write_put(placement_hash_of(&row.partition_key()), Stamp::ZERO, |_| vec![row_bytes(&row)])
            .await?;
        self.checksum_cache.put(self.rows.env.now(), upload, create.checksum);
        Ok(upload)
    }

    /// Reads an upload, and fails with `NoSuchUpload` unless it is open. One round trip.
    pub(crate) async fn open_upload(&self, upload: &UploadRef) -> DomainResult<OpenUpload> {
        self.open_upload_as(Consistency::Plain, upload).await
    }

    pub(crate) async fn open_upload_as(
        &self,
        consistency: Consistency,
        upload: &UploadRef,
    ) -> DomainResult<OpenUpload> {
        let row = self.upload_row(consistency, upload).await?.ok_or_else(|| upload.missing())?;
        self.opened(upload, row)
    }

    /// Reads an upload's row, open or closed. One round trip.
    pub(crate) async fn upload_row(
        &self,
        consistency: Consistency,
        upload: &UploadRef,
    ) -> DomainResult<Option<UploadRow>> {
        check_key(&upload.key)?;
        let sort_key = UploadRow::sort_key_of(&upload.key, &upload.upload);
        self.rows.read_as(consistency, upload.partition_key(), sort_key).await
    }

    /// Unpacks an upload's row and caches its checksum settings. Fails with `NoSuchUpload` if the upload is closed.
    pub(crate) fn opened(&self, upload: &UploadRef, row: UploadRow) -> DomainResult<OpenUpload> {
        match row.state.clone() {
            UploadState::Open { metadata, checksum, class } => {
                let checksum = checksums::of_upload(checksum, &metadata);
                self.checksum_cache.put(self.rows.env.now(), upload.upload, checksum);
                Ok(OpenUpload { row, metadata, checksum, class })
            }
            UploadState::Closed => Err(upload.missing()),
        }
    }

    #[boxed]
    pub async fn abort_upload(&self, upload: &UploadRef) -> DomainResult<()> {
        let open = self.open_upload(upload).await?;
        let hash = placement_hash_of(&upload.partition_key());
        self.rows.write_put(hash, Stamp::ZERO, |_| vec![closed(&open.row, None)]).await?;
        Ok(())
    }
}
