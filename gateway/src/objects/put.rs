//! PutObject: receiving the body and choosing how to commit it ([`super::commit`]).
//!
//! Round trips, if this gateway's clock is not behind and the layout is not changing:
//!
//! - An inline object takes one, for the row.
//! - An object with blocks takes two after the last byte, for the blocks and then the row. A single block takes one
//!   if a replica is nearby (`common/docs/single-block.md`).
//! - A put that replicas refuse as outdated takes one more. If some replica stored it nevertheless, it takes two more
//!   for an inline object and three for one with blocks.
//! - A conditional put takes two if inline, and two after the last byte otherwise, because the condition is checked
//!   while the body arrives. A failed condition takes one ([`crate::rows::compare_and_set`]).

use super::Objects;
use super::commit::{NewVersion, Write};
use super::encryption::VerifiedKey;
use super::import::Import;
use super::row::{check_key, owner};
use super::types::{PutDone, PutObject};
use crate::blocks::body::Body;
use crate::blocks::receive::{Target, receive};
use crate::control::types::VersioningMode;
use crate::error::DomainError;
use crate::feed::ChangeKind;
use crate::rows::precondition::Condition;

impl Objects {
    /// Stores an object. After an error the previous object remains and nothing of the new one is visible, unless the
    /// error says that the outcome is unknown (`Unavailable`).
    pub async fn put(&self, put: PutObject, body: Body) -> Result<PutDone, DomainError> {
        self.put_if(put, None::<Condition>, false, body).await
    }

    /// As [`Objects::put`], if `condition` holds for the current object. The condition is checked while the body
    /// arrives, and a failure stops the upload. With `judge_first` it is checked before any of the body is read. Either
    /// way, the commit replaces only a state for which the condition holds.
    pub async fn put_if(
        &self,
        put: PutObject,
        condition: Option<impl Into<Condition> + Send>,
        judge_first: bool,
        body: Body,
    ) -> Result<PutDone, DomainError> {
        self.put_as(put, None, condition.map(Into::into), judge_first, body).await
    }

    pub(super) async fn put_as(
        &self,
        put: PutObject,
        import: Option<Import>,
        condition: Option<Condition>,
        judge_first: bool,
        body: Body,
    ) -> Result<PutDone, DomainError> {
        check_key(&put.key)?;
        let customer_key = VerifiedKey::of(&put.metadata, put.checks.customer_key.as_ref())?;
        let settings = self.control.settings(put.bucket.id()).await?;
        let versioning = settings.versioning_mode()?;
        let class = self.control.class_under(&settings, put.class)?;
        let announced = put.checks.length;
        // If the length is known, the quota is checked before the body is read. The reservation lasts until the put
        // ends.
        let mut _reservation = match announced {
            Some(size) => self.admit_object(&put.bucket, &put.key, size).await?,
            None => None,
        };
        let target = Target {
            version: self.new_version_in(versioning),
            owner: owner(&put.bucket, &put.key),
            class,
            inline_max: self.blocks.config.inline_max.min(self.blocks.config.block_size),
            whole: condition.is_none() && versioning == VersioningMode::Unversioned,
            algorithm: put.checks.checksum.as_ref().map(|c| c.algorithm),
        };
        // Only small objects gain from skipping the prepare. For larger ones it overlaps with the transfer of the
        // blocks.
        let is_small = announced.is_some_and(|size| size <= target.inline_max as u64);
        let goes_on_top = is_small && condition.is_none() && settings.has_no_null();
        let condition = async {
            if goes_on_top {
                Ok(None)
            } else {
                self.begin_if(&put.bucket, &put.key, condition, versioning).await
            }
        };
        let receive = receive(&self.blocks, &target, &put.checks, body);
        let (write, received) = if judge_first {
            (condition.await?, receive.await?)
        } else {
            tokio::try_join!(condition, receive)?
        };
        if announced.is_none() {
            _reservation = self.admit_object(&put.bucket, &put.key, received.size).await?;
        }
        // A body may take hours to arrive. If versioning was enabled meanwhile, the object that it replaces must be
        // preserved.
        let settings = self.control.settings(put.bucket.id()).await?;
        let is_enabled = settings.versioning_mode()? == VersioningMode::Enabled;
        let versioning = if is_enabled { VersioningMode::Enabled } else { versioning };
        let write = match write {
            None if goes_on_top && settings.has_no_null() => Write::OnTop,
            None => self.begin_if(&put.bucket, &put.key, None, versioning).await?.into(),
            write => write.into(),
        };
        let new = NewVersion {
            bucket: put.bucket,
            key: put.key,
            version: target.version,
            metadata: put.metadata,
            class,
            size: received.size,
            etag: hex::encode(received.digests.md5),
            checksum: received.digests.checksum,
            parts: Vec::new(),
            content: received.content,
            customer_key,
            versioning,
            import,
            kind: ChangeKind::Put,
        };
        self.commit(new, write, || self.new_version_in(versioning), |_| Vec::new()).await
    }
}
