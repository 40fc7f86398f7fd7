//! Writes and deletions during a migration. A write that depends on the current object first copies it from the origin store. A
//! permanent deletion first records a whiteout, so that a later import cannot undo it.
//!
//! After this preparation, each method calls the method of the same name in [`crate::objects::Objects`].

use super::history::history_of;
use super::remote::unexpected;
use super::whiteouts::Fingerprint;
use super::{Fetched, Origin, Overlay};
use crate::blocks::body::Body;
use crate::control::types::{Bucket, VersioningMode};
use crate::error::{DomainError, DomainResult};
use crate::limits::FAN_OUT;
use crate::objects::purge::PurgedVersion;
use crate::objects::types::{
    CompleteUpload, CopyObject, DeleteOutcome, Deleted, Deletion, ListRequest, ObjectHead, PutDone,
    PutObject, Restore, Restored, VersionKind, VersionName,
};
use crate::rows::precondition::Condition;
use futures::stream::{self, StreamExt as _};
use hayloft_common::boxed;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{BlockOwner, ObjectMetadata};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl Overlay {
    #[boxed]
    pub async fn put_if(
        &self,
        put: PutObject,
        condition: Option<Condition>,
        check_before_body: bool,
        body: Body,
    ) -> DomainResult<PutDone> {
        if condition.is_some() {
            self.copy_up(&put.bucket, &put.key).await?;
        }
        self.objects.put_if(put, condition, check_before_body, body).await
    }

    #[boxed]
    pub async fn copy_if(
        &self,
        source: &ObjectHead,
        copy: CopyObject,
        condition: Option<Condition>,
    ) -> DomainResult<PutDone> {
        if condition.is_some() {
            self.copy_up(&copy.bucket, &copy.key).await?;
        }
        self.objects.copy_if(source, copy, condition).await
    }

    #[boxed]
    pub async fn complete_upload_if(
        &self,
        complete: CompleteUpload,
        condition: Option<Condition>,
    ) -> DomainResult<PutDone> {
        if condition.is_some() {
            self.copy_up(&complete.target.bucket, &complete.target.key).await?;
        }
        self.objects.complete_upload_if(complete, condition).await
    }

    pub async fn update_metadata(
        &self,
        bucket: &Bucket,
        key: &str,
        name: Option<VersionName>,
        change: impl Fn(&mut ObjectMetadata) -> DomainResult<()> + Send + Sync,
    ) -> DomainResult<VersionId> {
        self.copy_up(bucket, key).await?;
        self.objects.update_metadata(bucket, key, name, change).await
    }

    #[boxed]
    pub async fn remove(&self, bucket: &Bucket, deletion: Deletion) -> DomainResult<Deleted> {
        if let Some(origin) = self.origin(bucket).await? {
            Box::pin(self.prepare_deletions(bucket, &origin, &deletion.key, &[&deletion])).await?;
        }
        self.objects.remove(bucket, deletion).await
    }

    #[boxed]
    pub async fn remove_many(&self, bucket: &Bucket, deletions: Vec<Deletion>) -> Vec<DeleteOutcome> {
        let failed = match self.origin(bucket).await {
            Ok(None) => return self.objects.remove_many(bucket, deletions).await,
            Ok(Some(origin)) => Box::pin(self.prepare_batch(bucket, &origin, &deletions)).await,
            Err(error) => deletions.iter().map(|deletion| (deletion.key.clone(), error.clone())).collect(),
        };
        let prepared = deletions.iter().filter(|deletion| !failed.contains_key(&deletion.key));
        let mut done = self.objects.remove_many(bucket, prepared.cloned().collect()).await.into_iter();
        let outcome = |Deletion { key, version, .. }| match failed.get(&key) {
            Some(error) => Some(DeleteOutcome { key, version, result: Err(error.clone()) }),
            None => done.next(),
        };
        deletions.into_iter().filter_map(outcome).collect()
    }

    #[boxed]
    pub async fn expire_version(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
        required_kind: VersionKind,
    ) -> DomainResult<()> {
        if let Some(origin) = self.origin(bucket).await? {
            Box::pin(self.record_deletions(bucket, &origin, key, &[name])).await?;
        }
        self.objects.expire_version(bucket, key, name, required_kind).await
    }

    #[boxed]
    pub async fn expire_versions(
        &self,
        bucket: &Bucket,
        deletions: &[Deletion],
        required_kind: VersionKind,
    ) -> DomainResult<Vec<DomainResult<()>>> {
        if let Some(origin) = self.origin(bucket).await?
            && let Some((_, error)) =
                Box::pin(self.prepare_batch(bucket, &origin, deletions)).await.pop_first()
        {
            return Err(error);
        }
        Ok(self.objects.expire_versions(bucket, deletions, required_kind).await)
    }

    #[boxed]
    pub async fn purge_version(&self, version: VersionId, owner: &BlockOwner) -> DomainResult<PurgedVersion> {
        if let BlockOwner::Object { bucket, key, .. } | BlockOwner::Converted { bucket, key, .. } = owner
            && let Some(origin) = self.origin_in(&*self.control.settings(*bucket).await?)?
            && self.objects.has_blocks(version, owner).await?
        {
            let bucket = self.control.bucket_by_id(*bucket).await?;
            self.record_deletions(&bucket, &origin, key, &[VersionName::of(owner.version(version))]).await?;
        }
        self.objects.purge_version(version, owner).await
    }

    #[boxed]
    pub async fn delete_bucket(&self, bucket: &Bucket) -> DomainResult<()> {
        if self.origin(bucket).await?.is_some()
            && !self.list(bucket, ListRequest { max: 1, ..ListRequest::default() }).await?.entries.is_empty()
        {
            return Err(DomainError::BucketNotEmpty { name: bucket.name.clone() });
        }
        self.objects.delete_bucket(bucket).await
    }

    #[boxed]
    pub async fn restore(&self, bucket: &Arc<Bucket>, restore: &Restore) -> DomainResult<Restored> {
        self.check_restorable(bucket).await?;
        self.objects.restore(bucket, restore).await
    }

    pub(crate) async fn check_restorable(&self, bucket: &Bucket) -> DomainResult<()> {
        if self.origin(bucket).await?.is_some_and(|origin| !origin.is_filled) {
            let reason = "The bucket is still being migrated, so the versions to restore may not have arrived. Wait until it is filled.";
            return Err(DomainError::BucketState { reason });
        }
        Ok(())
    }

    /// Prepares the deletions of a batch, key by key. Returns the keys that failed, with their errors.
    async fn prepare_batch(
        &self,
        bucket: &Bucket,
        origin: &Origin,
        deletions: &[Deletion],
    ) -> BTreeMap<String, DomainError> {
        let mut by_key: BTreeMap<&str, Vec<&Deletion>> = BTreeMap::new();
        for deletion in deletions {
            by_key.entry(&deletion.key).or_default().push(deletion);
        }
        let mut work = Vec::new();
        for (key, deletions) in by_key {
            work.push(async move {
                let prepared = self.prepare_deletions(bucket, origin, key, &deletions).await;
                prepared.err().map(|error| (key.to_owned(), error))
            });
        }
        let failed: Vec<_> = stream::iter(work).buffer_unordered(FAN_OUT).collect().await;
        failed.into_iter().flatten().collect()
    }

    async fn prepare_deletions(
        &self,
        bucket: &Bucket,
        origin: &Origin,
        key: &str,
        deletions: &[&Deletion],
    ) -> DomainResult<()> {
        if deletions.iter().any(|deletion| deletion.condition.is_some()) {
            self.copy_up(bucket, key).await?;
        }
        let names: Vec<VersionName> = deletions.iter().filter_map(|deletion| deletion.version).collect();
        self.record_deletions(bucket, origin, key, &names).await
    }

    /// Records that these versions of a key are about to be deleted permanently. Nonexistent versions leave no record.
    async fn record_deletions(
        &self,
        bucket: &Bucket,
        origin: &Origin,
        key: &str,
        names: &[VersionName],
    ) -> DomainResult<()> {
        let mut versions = BTreeSet::new();
        for name in names {
            versions.extend(self.fingerprint(bucket, key, *name).await?);
        }
        // Without versioning, the origin's object is the version `null` even before it is imported.
        let is_versioned = self.control.versioning_mode(bucket.id()).await? == VersioningMode::Enabled;
        if !versions.is_empty() || (!is_versioned && names.contains(&VersionName::Null)) {
            self.detach(bucket, origin, key).await?;
        }
        for version in versions {
            self.whiteouts.add_version(bucket.id(), key, &version, self.env.wall_millis()).await?;
        }
        Ok(())
    }

    /// Identifies a local version in a way that can be matched with the origin's copy. Returns `None` if there is no such version.
    async fn fingerprint(
        &self,
        bucket: &Bucket,
        key: &str,
        name: VersionName,
    ) -> DomainResult<Option<Fingerprint>> {
        match self.objects.head_version(bucket, key, Some(name), None).await {
            Ok(head) => Ok(Some(Fingerprint::of(&head.version))),
            Err(DomainError::DeleteMarker { modified_ms, .. }) => Ok(Some(Fingerprint::Marker(modified_ms))),
            Err(DomainError::NoSuchVersion { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Writes a key's whiteout, so that one of its versions can be deleted. A whiteout blocks all imports of the key, so a versioned
    /// bucket first imports the key's remaining versions.
    async fn detach(&self, bucket: &Bucket, origin: &Origin, key: &str) -> DomainResult<()> {
        let now_ms = self.env.wall_millis();
        if self.control.versioning_mode(bucket.id()).await? != VersioningMode::Enabled {
            return self.whiteouts.add(bucket.id(), key, now_ms).await;
        }
        // With versioning, keep the date of the first whiteout, because nothing was imported after it.
        if let Some(since_ms) = self.whiteouts.date(bucket.id(), key).await? {
            return self.whiteouts.add(bucket.id(), key, since_ms).await;
        }
        match self.import_all_versions(bucket, origin, key).await {
            // Ignore origin errors once the bucket is fully copied. The import only looks for versions written to the origin since then.
            Err(DomainError::Origin { .. }) if origin.is_filled => {}
            imported => imported?,
        }
        self.whiteouts.add(bucket.id(), key, now_ms).await
    }

    async fn import_all_versions(&self, bucket: &Bucket, origin: &Origin, key: &str) -> DomainResult<()> {
        let history = history_of(&*origin.remote, key).await?;
        match self.import_history(&Arc::new(bucket.clone()), origin, key, history, &|_| ()).await? {
            Fetched::Stored(_) | Fetched::Shadowed => Ok(()),
            Fetched::Conflict => Err(DomainError::Contention),
            Fetched::NotFound => Err(unexpected(format!("a listed version of {key} does not exist"))),
        }
    }
}
