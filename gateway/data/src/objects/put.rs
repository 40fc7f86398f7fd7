//! PutObject: receives the body, and commits it by the route that [`super::commit_route`] chooses.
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
use super::commit_route::{self, Payload, Route, RouteInputs};
use super::encryption::VerifiedKey;
use super::import::Import;
use super::row::{check_key, owner};
use super::types::{PutDone, PutObject};
use crate::blocks::body::Body;
use crate::blocks::receive::{Content, Target, receive};
use crate::control::types::VersioningMode;
use crate::error::DomainResult;
use crate::feed::ChangeKind;
use crate::rows::precondition::Condition;
use hayloft_common::boxed;
use hayloft_common::stamp::Stamp;

impl Objects {
    /// Stores an object. After an error the previous object remains and nothing of the new one is visible, unless the
    /// error says that the outcome is unknown (`Unavailable`).
    #[boxed]
    pub async fn put(&self, put: PutObject, body: Body) -> DomainResult<PutDone> {
        self.put_if(put, None::<Condition>, false, body).await
    }

    /// As [`Objects::put`], if `condition` holds for the current object. The condition is checked while the body
    /// arrives, and a failure stops the upload. With `check_before_body` it is checked before any of the body is read. Either
    /// way, the commit replaces only a state for which the condition holds.
    pub async fn put_if(
        &self,
        put: PutObject,
        condition: Option<impl Into<Condition> + Send>,
        check_before_body: bool,
        body: Body,
    ) -> DomainResult<PutDone> {
        self.put_as(put, None, condition.map(Into::into), check_before_body, body).await
    }

    #[boxed]
    pub async fn put_as(
        &self,
        put: PutObject,
        import: Option<Import>,
        condition: Option<Condition>,
        check_before_body: bool,
        body: Body,
    ) -> DomainResult<PutDone> {
        check_key(&put.key)?;
        let customer_key = VerifiedKey::of(&put.metadata, put.checks.customer_key.as_ref())?;
        let settings = self.control.settings(put.bucket.id()).await?;
        let versioning = settings.versioning_mode()?;
        let class = self.control.class_for_settings(&settings, put.class)?;
        let declared = put.checks.length;
        // If the length is known, the quota is checked before the body is read. The reservation lasts until the put
        // ends.
        let mut _reservation = match declared {
            Some(size) => self.admit_object(&put.bucket, &put.key, size).await?,
            None => None,
        };
        let inline_max = self.blocks.config.inline_max.min(self.blocks.config.block_size);
        let is_inline = declared.is_some_and(|size| size <= inline_max as u64);
        // Assume that a body which is not inline is a single block. The route is chosen again once the body has arrived.
        let expected = RouteInputs {
            has_condition: condition.is_some(),
            versioning,
            has_no_null_versions: settings.has_no_null_versions(),
            payload: if is_inline { Payload::Inline } else { Payload::SingleBlock },
            is_single_node: !is_inline && self.rows.store.is_single_node(),
        };
        let route = commit_route::choose(expected);
        let target = Target {
            version: self.new_version_in(versioning),
            is_new_id: true,
            owner: owner(&put.bucket, &put.key),
            class,
            inline_max,
            defers_single_block: matches!(route, Route::WithBlock | Route::SingleNode),
            algorithm: put.checks.checksum.as_ref().map(|c| c.algorithm),
        };
        let condition = async {
            if route == Route::Conditional {
                self.begin_if(&put.bucket, &put.key, condition, versioning).await
            } else {
                Ok(None)
            }
        };
        let receive = receive(&self.blocks, &target, &put.checks, body);
        let (write, received) = if check_before_body {
            (condition.await?, receive.await?)
        } else {
            tokio::try_join!(condition, receive)?
        };
        if declared.is_none() {
            _reservation = self.admit_object(&put.bucket, &put.key, received.size).await?;
        }
        // A body may take hours to arrive. If versioning was enabled meanwhile, the object that it replaces must be
        // preserved.
        let settings = self.control.settings(put.bucket.id()).await?;
        let is_enabled = settings.versioning_mode()? == VersioningMode::Enabled;
        let versioning = if is_enabled { VersioningMode::Enabled } else { versioning };
        let payload = match &received.content {
            Content::SingleBlock(block) if !self.blocks.must_encrypt(&[block.entry]) => Payload::SingleBlock,
            _ if is_inline => Payload::Inline,
            _ => Payload::Other,
        };
        let inputs = RouteInputs {
            versioning,
            has_no_null_versions: settings.has_no_null_versions(),
            payload,
            ..expected
        };
        let write = match (write, commit_route::choose(inputs)) {
            (Some(begun), _) => Write::Conditional(Box::new(begun)),
            (None, Route::Conditional) => {
                self.begin_if(&put.bucket, &put.key, None, versioning).await?.into()
            }
            (None, Route::AddVersion) => Write::AddVersion,
            (None, Route::Plain) => Write::Plain(Stamp::ZERO),
            (None, Route::WithBlock) => Write::WithBlock,
            (None, Route::SingleNode) => Write::SingleNode,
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
