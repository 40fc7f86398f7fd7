//! Finds a bucket in recovery points, and creates a deleted one again.

use super::access::denials;
use super::{Past, PastBucket};
use crate::control::cached_settings::Settings;
use crate::control::types::{Bucket, NewBucket, VersioningMode, bucket_name};
use crate::error::{DomainError, DomainResult};
use hayloft_common::boxed;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::number::{
    ACL, LIFECYCLE_LEASE, NOTIFICATION, ORIGIN, OWNERSHIP, POLICY, PUBLIC_ACCESS, REPLICATION, SNAPSHOTS,
    TRANSITION_MINIMUM, VERSIONING, WEBSITE,
};
use hayloft_common::schema::setting::{SETTINGS, Snapshots};
use hayloft_common::schema::{AliasRow, BucketRow, Row, SettingsRow, control_partition_key};
use std::collections::BTreeSet;

impl Past {
    pub(super) async fn control_row<R: Row>(&self, sort_key: &[u8]) -> DomainResult<Option<R>> {
        let row: Option<R> =
            self.objects.rows.read(control_partition_key(R::TABLE), sort_key.to_vec()).await?;
        Ok(row.filter(R::is_live))
    }

    /// A bucket that exists, as the points have it.
    pub fn view(&self, mut row: BucketRow) -> Option<PastBucket> {
        let (name, taken_ms) = (bucket_name(&row), self.points.newest_ms()?);
        row.monotonic_reads.value = false;
        Some(PastBucket { objects: self.objects.clone(), bucket: Bucket { name, row }, taken_ms })
    }

    /// The bucket that had this name or ID.
    #[boxed]
    pub async fn find(&self, name: &str) -> DomainResult<Option<PastBucket>> {
        if self.points.newest_ms().is_none() {
            return Ok(None);
        }
        let alias = self.control_row::<AliasRow>(name.as_bytes()).await?;
        let Some(id) = alias.and_then(|alias| alias.target.value).or(name.parse().ok()) else {
            return Ok(None);
        };
        Ok(self.control_row(&id.0).await?.and_then(|row| self.view(row)))
    }

    /// The earlier state of an existing bucket. If it is younger than the points, that of a deleted bucket with one of its names.
    #[boxed]
    pub async fn of(&self, bucket: &BucketRow) -> DomainResult<Option<PastBucket>> {
        let Some(taken_ms) = self.points.newest_ms() else { return Ok(None) };
        if self.control_row::<BucketRow>(&bucket.id.0).await?.is_some() {
            return Ok(self.view(bucket.clone()));
        }
        for name in bucket.names() {
            if let Some(former) = self.find(&name).await?
                && self.existing(former.bucket.id()).await?.is_none()
            {
                return Ok(Some(former));
            }
        }
        // The objects may be in later points than the bucket's row, which is on other nodes.
        Ok(self.view(bucket.clone()).filter(|_| bucket.created_ms <= taken_ms))
    }

    /// A bucket as it is now.
    #[boxed]
    pub async fn existing(&self, id: BucketId) -> DomainResult<Option<Bucket>> {
        match self.control.bucket_row(id).await {
            Err(DomainError::NoSuchBucket { .. }) => Ok(None),
            row => row.map(|row| Some(Bucket { name: bucket_name(&row), row })),
        }
    }

    /// Whether the versions of a bucket cover `at_ms`: its versioning was enabled then.
    #[boxed]
    pub async fn is_versioned_at(&self, bucket: BucketId, at_ms: u64) -> DomainResult<bool> {
        let is_enabled = |row: SettingsRow| {
            Settings::from(row).versioning_mode().is_ok_and(|mode| mode == VersioningMode::Enabled)
        };
        let present = self.control.settings(bucket).await?.row.clone();
        let is_old_enough =
            present.documents.get(&VERSIONING).is_some_and(|it| it.stamp.micros / 1000 <= at_ms);
        Ok(if is_old_enough {
            is_enabled(present)
        } else {
            self.points.newest_ms().is_some() && is_enabled(self.settings_of(bucket).await?)
        })
    }

    /// As [`Past::recreate_after`], if these are the last points that have the bucket.
    pub async fn recreate(&self, former: BucketId) -> DomainResult<Bucket> {
        self.recreate_after(former, self).await
    }

    /// Creates a deleted bucket again under a new ID. It gets its names last, so that no client finds it without its policy.
    ///
    /// What was revoked after the point stays revoked. Keys get the rights that they had at its deletion, no setting grants access, and the
    /// settings that restrict it come from `last`, the last points that have the bucket.
    #[boxed]
    pub async fn recreate_after(&self, former: BucketId, last: &Self) -> DomainResult<Bucket> {
        let row: BucketRow = self
            .control_row(&former.0)
            .await?
            .ok_or_else(|| DomainError::NoSuchBucket { name: former.to_string() })?;
        let (settings, last) = (self.settings_of(former).await?, last.settings_of(former).await?);
        let (control, keys) = (&self.control, self.control.list_keys_with_grants_on(&[former]).await?);
        let id = control
            .create_bucket(NewBucket { index_shards: Some(row.index_shards), ..NewBucket::default() })
            .await?
            .id;
        control.set_quotas(id, row.quotas.value).await?;
        control.set_monotonic_reads(id, row.monotonic_reads.value).await?;
        // In this order, versioning precedes the settings that need it.
        for number in settings.documents.keys().chain(last.documents.keys()).copied().collect::<BTreeSet<_>>()
        {
            if let Some(document) = document_to_restore(&settings, &last, number) {
                let name = SETTINGS
                    .iter()
                    .find(|kind| kind.number == number)
                    .map_or("storage class", |kind| kind.name);
                self.warn_if_refused(
                    &format!("The setting `{name}`"),
                    control.set_setting(id, number, Some(document)).await,
                )?;
            }
        }
        for key in &keys {
            if let Some(rights) = key.buckets.get(&former).filter(|rights| rights.value.any()) {
                control.allow(id, &key.id, rights.value).await?;
            }
            for (name, alias) in &key.local_aliases {
                if alias.value == Some(former) {
                    control.set_local_alias(&key.id, name, Some(id)).await?;
                }
            }
        }
        for name in row.names() {
            self.warn_if_refused(
                &format!("The name {name}"),
                control.add_global_alias(id, &name).await.map(drop),
            )?;
        }
        if control.bucket_row(id).await?.names().is_empty() {
            let name = spare_name(former);
            self.warn_if_refused(
                &format!("The name {name}"),
                control.add_global_alias(id, &name).await.map(drop),
            )?;
        }
        let row = control.bucket_row(id).await?;
        Ok(Bucket { name: bucket_name(&row), row })
    }

    /// The bucket that an earlier restore may have created for `former`, so that a repeat creates no second one.
    #[boxed]
    pub async fn successor_of(&self, former: BucketId) -> DomainResult<Option<Bucket>> {
        let names = self.control_row::<BucketRow>(&former.0).await?.map_or_default(|row| row.names());
        for name in [spare_name(former)].into_iter().chain(names) {
            match self.control.bucket_access(None, &name, true).await {
                Ok(found) if self.has_same_owners(former, found.bucket.id()).await? => {
                    return Ok(Some((*found.bucket).clone()));
                }
                Ok(_) | Err(DomainError::NoSuchBucket { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    pub(super) fn warn_if_refused(&self, what: &str, result: DomainResult<()>) -> DomainResult<()> {
        match result {
            Err(error) if !error.is_retryable() => {
                self.points.warn(format!("{what} was not restored: {error}."));
            }
            result => result?,
        }
        Ok(())
    }
}

/// For a restored bucket whose own names are taken. Clients cannot reach a bucket without a name.
fn spare_name(former: BucketId) -> String {
    format!("restored-{former}")
}

/// Leaves out the records of background jobs, a migration, and snapshots, whose versions are gone.
fn document_to_restore(settings: &SettingsRow, last: &SettingsRow, number: u16) -> Option<Vec<u8>> {
    if number == POLICY {
        return denials(last);
    }
    let document =
        if [PUBLIC_ACCESS, OWNERSHIP].contains(&number) { last } else { settings }.document(number)?;
    match number {
        ORIGIN | ACL | WEBSITE => None,
        // These send data elsewhere, so one that was changed later counts as revoked.
        NOTIFICATION | REPLICATION if last.document(number) != Some(document) => None,
        SNAPSHOTS => {
            serde_json::to_vec(&Snapshots { snapshots: Vec::new(), ..serde_json::from_slice(document).ok()? })
                .ok()
        }
        ..LIFECYCLE_LEASE | TRANSITION_MINIMUM => Some(document.to_vec()),
        _ => None,
    }
}
