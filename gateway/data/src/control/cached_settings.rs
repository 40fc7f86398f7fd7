//! A bucket's cached settings, with the values derived from them.

use crate::access::Rules;
use crate::control::subscriber::{Subscriber, parse};
use crate::control::types::VersioningMode;
use crate::error::{DomainError, DomainResult};
use hayloft_common::id::BucketId;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::key_trust::KeyTrust;
use hayloft_common::schema::setting::number::{FEED, KEY_TRUST, NO_NULL};
use hayloft_common::schema::setting::{
    FeedRecord, ObjectLock, Origin, Setting, Snapshots, Versioning, VersioningStatus,
};
use serde::de::DeserializeOwned;
use std::sync::{Arc, OnceLock};

/// A settings row, and the values parsed from it.
#[derive(Debug)]
pub struct Settings {
    pub row: SettingsRow,
    /// The access rules, parsed on first use.
    rules: OnceLock<Result<Arc<Rules>, String>>,
    /// Cached, because every write needs it.
    versioning: OnceLock<VersioningMode>,
    /// Cached, because most requests need it during a migration.
    origin: OnceLock<DomainResult<Option<Origin>>>,
    /// Cached, because delivery goes through all buckets when one changes.
    subscribers: OnceLock<DomainResult<Vec<Subscriber>>>,
    /// Cached, because unauthenticated callers make gateways go through all trusts.
    trust: OnceLock<Option<Arc<KeyTrust>>>,
}

impl From<SettingsRow> for Settings {
    fn from(row: SettingsRow) -> Self {
        Self {
            row,
            rules: OnceLock::new(),
            versioning: OnceLock::new(),
            origin: OnceLock::new(),
            subscribers: OnceLock::new(),
            trust: OnceLock::new(),
        }
    }
}

impl std::borrow::Borrow<SettingsRow> for Settings {
    fn borrow(&self) -> &SettingsRow {
        &self.row
    }
}

impl Settings {
    pub fn rules(&self) -> DomainResult<Arc<Rules>> {
        let rules = self.rules.get_or_init(|| Rules::of(&self.row).map(Arc::new));
        rules.clone().map_err(|detail| DomainError::Damaged { detail })
    }

    /// The bucket's origin (the S3 store that it is being migrated from), unless it has been removed. The setting of a removed
    /// origin remains until its cleanup is done.
    pub fn active_origin(&self) -> DomainResult<Option<&Origin>> {
        let origin =
            self.origin.get_or_init(|| Ok(self.get::<Origin>()?.filter(|origin| !origin.is_detached)));
        origin.as_ref().map(Option::as_ref).map_err(Clone::clone)
    }

    /// The subscribers of the bucket's change feed, in order.
    pub fn subscribers(&self) -> DomainResult<&[Subscriber]> {
        self.subscribers.get_or_init(|| Subscriber::all(&self.row)).as_deref().map_err(Clone::clone)
    }

    /// The trust that this row holds, if it is one's. An unreadable one admits nobody.
    pub(super) fn trust(&self) -> Option<&Arc<KeyTrust>> {
        let read =
            || read_record::<KeyTrust>(&self.row, KEY_TRUST).filter(|trust| trust.id() == self.row.bucket);
        self.trust.get_or_init(|| read().map(Arc::new)).as_ref()
    }

    /// The time in microseconds below which imported versions get their ids. Zero if the bucket never had an origin.
    pub(crate) fn import_ceiling(&self) -> u64 {
        self.row.documents.get(&Origin::NUMBER).map_or(0, |document| document.stamp.micros)
    }

    pub fn versioning_mode(&self) -> DomainResult<VersioningMode> {
        match self.versioning.get() {
            Some(versioning) => Ok(*versioning),
            None => self.read_versioning_mode().map(|versioning| *self.versioning.get_or_init(|| versioning)),
        }
    }

    fn read_versioning_mode(&self) -> DomainResult<VersioningMode> {
        if self.row.document(ObjectLock::NUMBER).is_some() {
            // Object Lock wins over a concurrent versioning change through another gateway.
            return Ok(VersioningMode::Enabled);
        }
        Ok(match self.get::<Versioning>()?.map(|versioning| versioning.status) {
            // Write delete markers during a migration, so that deleted objects cannot reappear from the origin. The tombstones of
            // an unversioned bucket would not do, because they expire.
            None if self.row.document(Origin::NUMBER).is_some() => VersioningMode::Suspended,
            None => VersioningMode::Unversioned,
            Some(VersioningStatus::Enabled) => VersioningMode::Enabled,
            Some(VersioningStatus::Suspended) => VersioningMode::Suspended,
        })
    }

    /// Identifies the current period of enabled versioning. `None` if it is not enabled.
    pub(crate) fn versioning_period(&self) -> Option<Vec<u8>> {
        let since = self.row.documents.get(&Versioning::NUMBER)?.stamp;
        let period = || format!("[{},{}]", since.micros, since.writer).into_bytes();
        matches!(self.versioning_mode(), Ok(VersioningMode::Enabled)).then(period)
    }

    /// Whether versioning is enabled and every object has its own version row, so no `null` version needs preserving.
    pub(crate) fn has_no_null_versions(&self) -> bool {
        self.row
            .document(NO_NULL)
            .is_some_and(|recorded| self.versioning_period().as_deref() == Some(recorded))
    }

    /// Rejects a change to `next` that would undermine Object Lock or snapshots.
    pub(super) fn check_change(&self, next: &Self) -> DomainResult<()> {
        let refuse = |reason| Err(DomainError::BucketState { reason });
        let is_locked = |settings: &Self| settings.row.document(ObjectLock::NUMBER).is_some();
        if is_locked(self) && !is_locked(next) {
            return refuse("Object Lock cannot be disabled once it is enabled on a bucket.");
        }
        let versioning = next.get::<Versioning>()?.map(|versioning| versioning.status);
        if versioning == Some(VersioningStatus::Enabled) {
            return Ok(());
        }
        if is_locked(self) {
            // S3's exact words: Terraform's AWS provider looks for them when it destroys a bucket.
            return refuse(
                "An Object Lock configuration is present on this bucket, so the versioning state cannot be changed.",
            );
        }
        if is_locked(next) {
            return refuse("Object Lock requires versioning. Enable versioning on the bucket first.");
        }
        let snapshots = next.get::<Snapshots>()?.unwrap_or_default();
        if !snapshots.snapshots.is_empty() || snapshots.schedule.is_some() {
            return refuse("Snapshots require versioning: the bucket's versioning must be enabled.");
        }
        Ok(())
    }

    /// The retention limits of the bucket's change feed. `None` if the feed was never opened.
    pub fn feed_record(&self) -> DomainResult<Option<FeedRecord>> {
        let damaged = |e| DomainError::Damaged { detail: format!("the limits of the bucket's feed: {e}") };
        self.row.document(FEED).map(serde_json::from_slice).transpose().map_err(damaged)
    }

    /// Parses one setting, if it is set.
    pub fn get<S: Setting>(&self) -> DomainResult<Option<S>> {
        parse(&self.row)
    }
}

/// A bucket without a row has no settings, which is worth caching too.
pub(super) fn stored_or_empty(sort_key: &[u8], row: Option<SettingsRow>) -> Option<SettingsRow> {
    row.or_else(|| {
        Some(SettingsRow { bucket: BucketId(sort_key.try_into().ok()?), ..SettingsRow::default() })
    })
}

/// Reads a background job's state from the settings row. Corrupt state is treated as absent, so that it cannot block the job forever.
pub fn read_record<R: DeserializeOwned>(settings: &SettingsRow, number: u16) -> Option<R> {
    serde_json::from_slice(settings.document(number)?).ok()
}
