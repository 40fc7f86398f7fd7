//! Quota checks: how much a write of an object or a part adds to its bucket's usage.
//!
//! Usage is an array: `[object count, object bytes, uploaded part bytes]`.

use super::Objects;
use super::types::UploadRef;
use crate::control::types::{Bucket, VersioningMode};
use crate::control::usage::{Admitted, minus};
use crate::error::DomainResult;
use crate::rows::read::Consistency;
use futures::FutureExt as _;
use hayloft_common::schema::PartRow;

impl Objects {
    /// Reserves quota for an object. See [`crate::control::Control::admit`].
    pub(super) async fn admit_object(
        &self,
        bucket: &Bucket,
        key: &str,
        size: u64,
    ) -> DomainResult<Option<Admitted>> {
        let max_growth = [1, size as i64, 0];
        let growth = || {
            async move {
                let replaced = self.replaced_size(bucket, key).await?;
                Ok(minus(max_growth, replaced.map_or([0; 3], |size| [1, size, 0])))
            }
            .boxed()
        };
        self.control.admit(bucket, max_growth, growth).await
    }

    /// Reserves quota for a part.
    pub(super) async fn admit_part(
        &self,
        upload: &UploadRef,
        number: u16,
        size: u64,
    ) -> DomainResult<Option<Admitted>> {
        // The part also counts as bytes of the future object, so that an upload that could not be completed is refused
        // early.
        let max_growth = [0, size as i64, size as i64];
        let growth = || {
            async move {
                let sort_key = PartRow::sort_key_of(&upload.key, &upload.upload, number);
                let part = self.rows.read::<PartRow>(upload.partition_key(), sort_key);
                let (object, part) = tokio::try_join!(self.replaced_size(&upload.bucket, &upload.key), part)?;
                let part = part.as_ref().and_then(PartRow::live).map_or(0, |part| part.size as i64);
                Ok(minus(max_growth, [0, object.unwrap_or(0), part]))
            }
            .boxed()
        };
        self.control.admit(&upload.bucket, max_growth, growth).await
    }

    /// The size of the current object, if a write would discard it. An object that becomes a noncurrent version still counts.
    async fn replaced_size(&self, bucket: &Bucket, key: &str) -> DomainResult<Option<i64>> {
        if self.control.versioning_mode(bucket.id()).await? == VersioningMode::Enabled {
            return Ok(None);
        }
        let row = self.row(Consistency::Plain, bucket, key).await?;
        Ok(row.and_then(|row| {
            row.live().filter(|version| !version.id.is_versioned()).map(|version| version.size as i64)
        }))
    }
}
