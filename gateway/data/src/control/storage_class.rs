//! Which storage class a new object gets, a bucket's default class, and the record of converting its existing objects.

use super::Control;
use super::cached_settings::{Settings, read_record};
use crate::error::{DomainError, DomainResult};
use crate::limits::CONTROL_PROPAGATION;
use hayloft_common::boxed;
use hayloft_common::id::BucketId;
use hayloft_common::schema::StorageClass;
use hayloft_common::schema::setting::number::CLASS_CONVERSION;
use hayloft_common::schema::setting::{DefaultClass, Setting as _};
use serde::{Deserialize, Serialize};

/// The progress of converting a bucket's existing versions to the coded class, and the lease of the gateway that does it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassConversion {
    /// The conversion's cutoff time ([`DefaultClass::convert_until_ms`]), which also identifies the conversion request.
    pub until_ms: u64,
    /// A random number that identifies the worker, or `None` before the conversion starts.
    pub holder: Option<u64>,
    pub renewed_ms: u64,
    /// Completed scans of the bucket.
    pub scans: u32,
    /// The key and the version id after which this scan continues.
    pub after: Option<(String, String)>,
    /// Whether this scan has found a version that it could not convert.
    pub has_skipped: bool,
    pub converted: u64,
    pub converted_bytes: u64,
    /// Versions whose conversion failed in this scan.
    pub failed: u64,
    pub is_done: bool,
}

impl Settings {
    /// The class that the bucket is set to. It applies only while erasure coding is on.
    pub fn default_class(&self) -> DomainResult<StorageClass> {
        Ok(self.get::<DefaultClass>()?.map_or_default(|setting| setting.class))
    }

    /// The conversion that was last requested, unless it was cancelled.
    pub fn class_conversion(&self) -> DomainResult<Option<ClassConversion>> {
        let Some(until_ms) = self.get::<DefaultClass>()?.and_then(|setting| setting.convert_until_ms) else {
            return Ok(None);
        };
        let stored = read_record::<ClassConversion>(&self.row, CLASS_CONVERSION);
        let stored = stored.filter(|record| record.until_ms == until_ms);
        Ok(Some(stored.unwrap_or_else(|| ClassConversion { until_ms, ..ClassConversion::default() })))
    }
}

impl Control {
    /// Whether erasure coding is on in the newest layout.
    pub fn has_coding(&self) -> bool {
        self.rows.store.has_coding()
    }

    pub(crate) fn require_coding(&self) -> DomainResult<()> {
        if self.has_coding() { Ok(()) } else { Err(DomainError::CodingDisabled) }
    }

    /// The class of a new object (the requested class, or else the bucket's default).
    pub(crate) async fn class_of_new(
        &self,
        bucket: BucketId,
        requested: Option<StorageClass>,
    ) -> DomainResult<StorageClass> {
        let settings = self.settings(bucket).await?;
        self.class_for_settings(&settings, requested)
    }

    /// As [`Control::class_of_new`]. While coding is off, every new object is of the standard class, so that uploads keep working.
    pub(crate) fn class_for_settings(
        &self,
        settings: &Settings,
        requested: Option<StorageClass>,
    ) -> DomainResult<StorageClass> {
        let class = requested.map_or_else(|| settings.default_class(), Ok)?;
        Ok(if self.has_coding() { class } else { StorageClass::Standard })
    }

    /// Sets a bucket's default class. `convert_existing` also starts a conversion of all its versions, or restarts it. Setting
    /// the standard class cancels a conversion. All gateways apply the class after [`CONTROL_PROPAGATION`].
    #[boxed]
    pub async fn set_default_class(
        &self,
        bucket: BucketId,
        class: StorageClass,
        convert_existing: bool,
    ) -> DomainResult<()> {
        self.bucket_row(bucket).await?;
        match (class, convert_existing) {
            (StorageClass::Standard, false) => self.set_setting(bucket, DefaultClass::NUMBER, None).await,
            (StorageClass::Standard, true) => Err(DomainError::InvalidArgument {
                reason: "existing objects cannot be converted to the standard class in place. Set the class for new objects only, \
                         then copy each object onto itself: `aws s3 cp s3://BUCKET/ s3://BUCKET/ --recursive --storage-class STANDARD`"
                    .into(),
            }),
            (StorageClass::Coded, _) => {
                let convert_until_ms = if convert_existing {
                    // Include the propagation delay, during which other gateways may still write objects of the standard class.
                    Some(self.rows.env.wall_millis() + CONTROL_PROPAGATION.as_millis() as u64)
                } else {
                    self.read_settings(bucket).await?.get::<DefaultClass>()?.and_then(|old| old.convert_until_ms)
                };
                self.set_record(bucket, DefaultClass::NUMBER, &DefaultClass { class, convert_until_ms }).await
            }
        }
    }
}
