//! The journal that all gateways share while they copy a bucket to another S3 store. It records the unfinished multipart uploads,
//! the object attributes that the store does not keep, and the objects queued for upload by a comparison of the bucket with its
//! copy.
//!
//! A store's own list of uploads shows neither their metadata nor which program began them, so only uploads that are recorded here
//! are ever resumed or aborted. Each record is a K2V item of a system bucket, so gateways do not overwrite each other's records.

use super::optional::{Attribute, Attributes};
use crate::control::types::Bucket;
use crate::error::DomainError;
use crate::items::Items;
use crate::items::error::ItemError;
use crate::items::types::{K2vDelete, K2vSearch};
use hayloft_common::boxed;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::Context;
use hayloft_common::limits::MAX_LIST_PAGE;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

const SYSTEM_BUCKET: BucketId = BucketId(*b"hayloft.outbound");
/// The prefixes of sort keys.
const UPLOADS: &str = "upload/";
const UNSUPPORTED: &str = "unsupported/";
const QUEUED: &str = "queued";
/// The maximum number of queued objects to remember. It is several times the number that a comparison queues at once.
const MAX_QUEUED: usize = 4000;

/// A multipart upload that a gateway has begun in the other store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OpenUpload {
    pub key: String,
    pub id: String,
    /// The name and ETag of the version that is sent.
    pub version: String,
    pub etag: String,
    /// A hash of the upload's parts and headers. Only an upload with the same hash is resumed.
    pub fingerprint: String,
    pub has_original_parts: bool,
    pub omitted: Attributes,
    pub state: UploadState,
    pub updated_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum UploadState {
    Resumable,
    /// The upload must be aborted.
    Abandoned,
    AbortRefused,
}

impl OpenUpload {
    /// The record's K2V sort key. It is a hash, because sort keys are not encrypted and must not reveal the object's key.
    fn sort_key(&self) -> String {
        format!("{UPLOADS}{}", Hash::of(format!("{}\n{}", self.id, self.key).as_bytes()))
    }
}

/// The records of one bucket and one destination.
pub struct Journal {
    items: Arc<Items>,
    system_bucket: Arc<Bucket>,
    partition: String,
}

fn to_domain_error(error: ItemError) -> DomainError {
    match error {
        ItemError::Domain(error) => error,
        other => {
            DomainError::Internal(format!("cannot access the record of uploads to the other store: {other}"))
        }
    }
}

fn object_digest(key: &str, etag: &str) -> u32 {
    let [a, b, c, d, ..] = Hash::of(format!("{etag}\n{key}").as_bytes()).0;
    u32::from_be_bytes([a, b, c, d])
}

impl Journal {
    pub(super) fn new(items: Arc<Items>, bucket: BucketId, destination: &str) -> Self {
        Self {
            items,
            system_bucket: Arc::new(Bucket::system(SYSTEM_BUCKET)),
            partition: format!("{bucket}/{destination}"),
        }
    }

    #[boxed]
    pub async fn uploads(&self) -> Result<Vec<OpenUpload>, DomainError> {
        self.read(UPLOADS).await
    }

    #[boxed]
    pub async fn save_upload(&self, upload: &OpenUpload) -> Result<(), DomainError> {
        self.write(&upload.sort_key(), upload).await
    }

    #[boxed]
    pub async fn remove_upload(&self, upload: &OpenUpload) -> Result<(), DomainError> {
        self.remove(upload.sort_key()).await
    }

    /// The attributes that the store has refused or dropped for some object.
    #[boxed]
    pub async fn unsupported(&self) -> Result<Attributes, DomainError> {
        Ok(self.read(UNSUPPORTED).await?.into_iter().collect())
    }

    #[boxed]
    pub async fn add_unsupported(&self, attribute: Attribute) -> Result<(), DomainError> {
        self.write(&format!("{UNSUPPORTED}{}", attribute.header()), &attribute).await
    }

    /// Records the keys and ETags of objects that a comparison, rather than a change event, queued for upload. Only the most recent are remembered.
    #[boxed]
    pub async fn add_queued(&self, objects: &[(String, String)]) -> Result<(), DomainError> {
        if objects.is_empty() {
            return Ok(());
        }
        let mut digests: Vec<u32> = objects.iter().map(|(key, etag)| object_digest(key, etag)).collect();
        digests.extend(self.read::<Vec<u32>>(QUEUED).await?.concat());
        digests.truncate(MAX_QUEUED);
        self.write(QUEUED, &digests).await
    }

    #[boxed]
    pub async fn was_queued(&self, key: &str, etag: &str) -> Result<bool, DomainError> {
        Ok(self.read::<Vec<u32>>(QUEUED).await?.concat().contains(&object_digest(key, etag)))
    }

    #[boxed]
    pub async fn clear_unsupported(&self) -> Result<(), DomainError> {
        self.remove(UNSUPPORTED.to_owned()).await
    }

    /// Warning messages for the operator.
    #[boxed]
    pub async fn warnings(&self) -> Result<Vec<String>, DomainError> {
        let mut warnings: Vec<String> =
            self.unsupported().await?.into_iter().map(Attribute::warning).collect();
        if self.uploads().await?.iter().any(|upload| upload.state == UploadState::AbortRefused) {
            warnings.push("The other store refuses to abort unfinished uploads, and may charge for their parts: the key needs s3:AbortMultipartUpload.".into());
        }
        Ok(warnings)
    }

    async fn read<T: DeserializeOwned>(&self, prefix: &str) -> Result<Vec<T>, DomainError> {
        let mut search = K2vSearch {
            partition_key: self.partition.clone(),
            prefix: Some(prefix.to_owned()),
            start: Some(prefix.to_owned()),
            limit: Some(MAX_LIST_PAGE),
            ..K2vSearch::default()
        };
        let mut records = Vec::new();
        while search.start.is_some() {
            let pages = self
                .items
                .read_batch(&self.system_bucket, &[search.clone()])
                .await
                .map_err(to_domain_error)?;
            let Some(page) = pages.get().first() else { break };
            for (_, item) in &page.items {
                // Take any one of an item's concurrent values, because they describe the same record. Values in the format of a
                // later release are skipped.
                records.extend(
                    item.values()
                        .into_iter()
                        .flatten()
                        .find_map(|json| serde_json::from_slice::<T>(json).ok()),
                );
            }
            search.start.clone_from(&page.next);
        }
        Ok(records)
    }

    async fn write(&self, key: &str, record: &(impl Serialize + Sync)) -> Result<(), DomainError> {
        let json = serde_json::to_vec(record).map_err(|error| DomainError::Internal(error.to_string()))?;
        let replaced = match self.items.read(&self.system_bucket, &self.partition, key).await {
            Ok(item) => item.get().context(),
            Err(ItemError::NoSuchItem) => Context::new(),
            Err(error) => return Err(to_domain_error(error)),
        };
        self.items
            .insert(&self.system_bucket, &self.partition, key, replaced, Some(json.into()))
            .await
            .map_err(to_domain_error)
    }

    async fn remove(&self, prefix: String) -> Result<(), DomainError> {
        let range =
            K2vDelete { partition_key: self.partition.clone(), prefix: Some(prefix), ..K2vDelete::default() };
        self.items.delete_batch(&self.system_bucket, &[range]).await.map(drop).map_err(to_domain_error)
    }
}
