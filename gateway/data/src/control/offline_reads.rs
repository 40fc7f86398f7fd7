//! Offline reads: the bucket setting that allows possibly stale reads while no quorum is reachable. A [`Control`] that serves such
//! reads resolves only buckets with this setting.

use super::Control;
use super::cached_settings::Settings;
use crate::error::{DomainError, DomainResult};
use hayloft_common::boxed;
use hayloft_common::id::BucketId;
use hayloft_common::schema::BucketRow;
use hayloft_common::schema::setting::number::OFFLINE_READS;

/// Whether a named bucket has offline reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OfflineReads {
    On,
    Off,
    /// No bucket has this global name. It may be a key's local alias.
    UnknownName,
}

impl Settings {
    pub fn has_offline_reads(&self) -> bool {
        self.row.document(OFFLINE_READS).is_some()
    }
}

impl Control {
    /// Turns offline reads of a bucket on or off. Three round trips.
    #[boxed]
    pub async fn set_offline_reads(&self, bucket: BucketId, on: bool) -> DomainResult<()> {
        self.bucket_row(bucket).await?;
        self.set_setting(bucket, OFFLINE_READS, on.then(|| b"{}".to_vec())).await
    }

    /// Whether the cache shows that offline reads are disabled for the bucket with this global alias. Makes no RPC.
    pub fn is_known_without_offline_reads(&self, name: &str) -> bool {
        let settings =
            self.names.peek(name.as_bytes()).and_then(|row| self.settings.peek(&row.target.value?.0));
        settings.is_some_and(|settings| !settings.has_offline_reads())
    }

    /// The offline reads setting of the bucket with this global alias, from the cache if possible.
    #[boxed]
    pub async fn offline_reads(&self, name: &str) -> DomainResult<OfflineReads> {
        let Some(id) = self.alias_target(name, false).await? else { return Ok(OfflineReads::UnknownName) };
        Ok(if self.settings(id).await?.has_offline_reads() { OfflineReads::On } else { OfflineReads::Off })
    }

    /// Adapts a bucket's row for reads without a quorum. Fails unless the bucket has offline reads enabled.
    pub(super) async fn for_offline_reads(&self, mut row: BucketRow) -> DomainResult<BucketRow> {
        if !self.settings(row.id).await?.has_offline_reads() {
            return Err(DomainError::unavailable(format!(
                "no quorum, and bucket {} has no offline reads",
                row.id
            )));
        }
        // Disable monotonic reads, because they would have to write their result back to a quorum.
        row.monotonic_reads.value = false;
        Ok(row)
    }
}
