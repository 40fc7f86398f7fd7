//! Reads, writes and deletes bucket settings of every kind (`common::schema::setting`).
//!
//! Settings are read together with the bucket's row, and cached. API calls that return a setting bypass the cache and read from a quorum.
//!
//! Writes from every API are validated here. A value is rejected if a cluster member's release is too old to support it. It is
//! also rejected if it names a target that the bucket may not use, or selects the coded storage class while erasure coding is off.

use super::Control;
use super::cached_settings::Settings;
use super::confirmations::Item;
use super::subscribers::SubscriberKind;
use super::table::{ControlRows, Freshness};
use super::types::{Bucket, VersioningMode};
use crate::error::{DomainError, DomainResult};
use hayloft_common::boxed;
use hayloft_common::capability::{Capability, Requirement, UpgradeRequired};
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::number::TARGETS;
use hayloft_common::schema::setting::{
    self, BucketEncryption, DefaultClass, Lifecycle, Notification, Origin, Setting,
};
use hayloft_common::schema::{SettingsRow, StorageClass};
use serde::Serialize;
use std::sync::Arc;

/// Whether a value is an empty notification configuration, which is how S3 clients remove a bucket's notifications.
fn is_empty_notification(number: u16, json: &[u8]) -> bool {
    number == Notification::NUMBER && serde_json::from_slice::<Notification>(json).is_ok_and(|n| n.is_empty())
}

impl Control {
    /// The settings in force, from the cache if possible.
    #[boxed]
    pub async fn settings(&self, bucket: BucketId) -> DomainResult<Arc<Settings>> {
        match self.settings.get(&bucket.0) {
            Some(settings) => Ok(settings),
            None => self.read_settings(bucket).await,
        }
    }

    /// The bucket's versioning mode, from the cache if possible.
    #[boxed]
    pub async fn versioning_mode(&self, bucket: BucketId) -> DomainResult<VersioningMode> {
        self.settings(bucket).await?.versioning_mode()
    }

    /// Reads the settings from a quorum. One round trip.
    #[boxed]
    pub async fn read_settings(&self, bucket: BucketId) -> DomainResult<Arc<Settings>> {
        let empty = || Arc::new(Settings::from(SettingsRow { bucket, ..SettingsRow::default() }));
        Ok(self.settings.read(&bucket.0).await?.unwrap_or_else(empty))
    }

    /// The settings for a job that polls them: from the cache only while nodes report changes, because using it would otherwise cost a
    /// read each second.
    pub async fn reported_settings(&self, bucket: BucketId) -> DomainResult<Arc<Settings>> {
        if self.rows.changes.is_available() {
            self.settings(bucket).await
        } else {
            self.read_settings(bucket).await
        }
    }

    /// One setting, if it is set. One round trip.
    pub async fn setting<S: Setting>(&self, bucket: &Bucket) -> DomainResult<Option<S>> {
        self.read_settings(bucket.id()).await?.get()
    }

    /// The settings of all buckets that have some.
    #[boxed]
    pub async fn all_settings(&self) -> DomainResult<Vec<SettingsRow>> {
        self.settings.all_rows().await
    }

    /// As [`Control::all_settings`], by bucket id.
    #[boxed]
    pub async fn settings_listing(&self, freshness: Freshness) -> DomainResult<ControlRows<Settings>> {
        self.settings.list(freshness).await
    }

    /// Fails, naming the members to upgrade, unless a capability may be used now.
    pub fn require(&self, capability: Capability) -> DomainResult<()> {
        Ok(self.rows.store.require(capability)?)
    }

    /// Fails if [`Control::set_setting`] would refuse this value because a cluster member runs too old a release. One round trip.
    pub async fn require_for<S: Setting>(&self, bucket: BucketId, value: &S) -> DomainResult<()> {
        let stored = self.read_settings(bucket).await?;
        self.check_capability(&stored.row, S::NUMBER, value.requirement())
    }

    /// Checks that all cluster members support the capability that a new value needs. The check is waived if the stored value
    /// needs the same capability, because older gateways already cannot use that value.
    fn check_capability(
        &self,
        stored: &SettingsRow,
        number: u16,
        needed: Option<Requirement>,
    ) -> DomainResult<()> {
        let Some(requirement) = needed else { return Ok(()) };
        let in_use = stored.document(number).and_then(|json| setting::requirement(number, json));
        let is_in_use = in_use.is_some_and(|in_use| in_use.capability == requirement.capability);
        let Err(refusal) = self.rows.store.require(requirement.capability) else { return Ok(()) };
        if is_in_use {
            return Ok(());
        }
        Err(UpgradeRequired { requirement, ..refusal }.into())
    }

    /// Refuses a setting that asks for the coded class while erasure coding is off.
    fn check_coding(&self, number: u16, current: &Settings, next: &Settings) -> DomainResult<()> {
        let has_transitions = |settings: &Settings| matches!(settings.get::<Lifecycle>(), Ok(Some(rules)) if rules.has_transitions());
        let needs_coding = match number {
            // Clients write all lifecycle rules at once, so an existing transition must not block other changes.
            Lifecycle::NUMBER => has_transitions(next) && !has_transitions(current),
            DefaultClass::NUMBER => next.default_class()? == StorageClass::Coded,
            _ => false,
        };
        if needs_coding { self.require_coding() } else { Ok(()) }
    }

    /// Writes a setting in its stored format, or deletes it; other gateways follow when they refresh their cache. Two round trips.
    #[boxed]
    pub async fn set_setting(
        &self,
        bucket: BucketId,
        number: u16,
        document: Option<Vec<u8>>,
    ) -> DomainResult<()> {
        let document = document.filter(|json| !is_empty_notification(number, json));
        let current = self.read_settings(bucket).await?;
        let needed = document.as_deref().and_then(|json| setting::requirement(number, json));
        self.check_capability(&current.row, number, needed)?;
        let mut settings = current.row.clone();
        let document = document.map(Into::into);
        let register = settings.documents.entry(number).or_default();
        if register.value == document {
            return Ok(());
        }
        self.overwrite(register, document);
        let mut next = Settings::from(settings);
        self.check_coding(number, &current, &next)?;
        current.check_change(&next)?;
        if number == BucketEncryption::NUMBER
            && let Some(setting) = next.get::<BucketEncryption>()?
        {
            self.check_default_encryption(&setting).map_err(DomainError::invalid_argument)?;
        }
        let subscribers = SubscriberKind::of_setting(number);
        if let Some(kind) = subscribers {
            self.subscribe(kind, &current, &mut next).await?;
        }
        self.rows.write_merge(&next.row).await?;
        self.settings.wrote(&bucket.0, Some(next));
        // After a gateway's removal, `hayloft review` lists the settings that it could have altered. A new setting needs no review, but an update
        // does, because the client may have written the altered rules back.
        match (number, current.row.document(number)) {
            (Lifecycle::NUMBER, None) => self.confirm_new(Item::Lifecycle(bucket)).await,
            (Origin::NUMBER, None) => self.confirm_new(Item::Origin(bucket)).await,
            _ => {}
        }
        if subscribers.is_some() || number == TARGETS {
            self.announce_subscriber_change();
        }
        if [Lifecycle::NUMBER, Origin::NUMBER, DefaultClass::NUMBER].contains(&number) {
            self.job_setting_changed.notify_waiters();
        }
        Ok(())
    }

    /// Writes a value as JSON, without the validation that a user's setting gets. Two round trips.
    pub async fn set_record(
        &self,
        bucket: BucketId,
        number: u16,
        record: &(impl Serialize + Sync),
    ) -> DomainResult<()> {
        let json = serde_json::to_vec(record).map_err(|e| DomainError::Internal(e.to_string()))?;
        self.set_setting(bucket, number, Some(json)).await
    }

    /// Completes when this gateway next writes a setting that starts a job, even if the future is first polled later.
    pub fn job_setting_changed(&self) -> impl Future<Output = ()> + Send {
        self.job_setting_changed.notified()
    }

    /// Deletes the settings of a deleted bucket. Any leftovers are unreachable.
    pub(super) async fn discard_settings(&self, bucket: BucketId) {
        let discard = async {
            let mut settings = self.read_settings(bucket).await?.row.clone();
            let set = settings.documents.values_mut().filter(|document| document.value.is_some());
            let changed = set.map(|document| self.overwrite(document, None));
            if changed.count() > 0 { self.rows.write_merge(&settings).await } else { Ok(()) }
        };
        if let Err(error) = discard.await {
            tracing::warn!(%bucket, %error, "cannot delete the settings of a deleted bucket; they remain stored");
        }
        self.settings.wrote(&bucket.0, None);
    }
}
