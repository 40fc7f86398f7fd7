//! Storing an object, or one more version of it.
//!
//! Round trips (R, clock not behind, no layout change): inline 1 (the row); blocks 2 behind the last byte (blocks, row), or 1
//! for a single block where one node keeps everything. A put that replicas call outdated takes another one; if some took it all
//! the same, two for an inline object and three for one of blocks ([`super::commit`]). With a condition: inline 2, blocks 2
//! behind the last byte (the condition is looked at meanwhile), 1 if it fails ([`crate::rows::compare_and_set`]).

use super::Objects;
use super::commit::{NewVersion, Write};
use super::import::Import;
use super::row::{check_key, owner};
use super::types::{PutDone, PutObject};
use crate::blocks::body::Body;
use crate::blocks::receive::{Target, receive};
use crate::control::types::Keeps;
use crate::error::DomainError;
use crate::rows::precondition::Condition;

impl Objects {
    /// Stores an object. Nothing is visible of it, and the previous one stays, unless this answers success (or the
    /// outcome is unknown: `Unavailable`).
    pub async fn put(&self, put: PutObject, body: Body) -> Result<PutDone, DomainError> {
        self.put_if(put, None::<Condition>, false, body).await
    }

    /// As [`Objects::put`], if `condition` holds of what is there. It is looked at while the body comes in, and
    /// ends that if it fails; with `judge_first` it is looked at before the body is asked for.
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
        let settings = self.control.settings(put.bucket.id()).await?;
        let keeps = settings.keeps()?;
        let announced = put.checks.length;
        // Before the body is asked for, if its length is known.
        let mut _room = match announced {
            Some(size) => self.admit_object(&put.bucket, &put.key, size).await?,
            None => None,
        };
        let target = Target {
            version: self.new_version_in(keeps),
            owner: owner(&put.bucket, &put.key),
            inline_max: self.blocks.config.inline_max.min(self.blocks.config.block_size),
            whole: condition.is_none() && keeps == Keeps::Nothing && self.rows.store.is_one_node(),
            algorithm: put.checks.checksum.as_ref().map(|c| c.algorithm),
        };
        // Larger objects lose no time by looking at what is there: their blocks travel meanwhile.
        let is_small = announced.is_some_and(|size| size <= target.inline_max as u64);
        let goes_on_top = is_small && condition.is_none() && settings.has_no_null();
        let condition = async {
            if goes_on_top { Ok(None) } else { self.begin_if(&put.bucket, &put.key, condition, keeps).await }
        };
        let receive = receive(&self.blocks, &target, &put.checks, body);
        let (write, received) = if judge_first {
            (condition.await?, receive.await?)
        } else {
            tokio::try_join!(condition, receive)?
        };
        if announced.is_none() {
            _room = self.admit_object(&put.bucket, &put.key, received.size).await?;
        }
        // A body may take hours: if versioning was switched on meanwhile, what it replaces is kept.
        let settings = self.control.settings(put.bucket.id()).await?;
        let keeps = if settings.keeps()? == Keeps::Versions { Keeps::Versions } else { keeps };
        let write = match write {
            None if goes_on_top && settings.has_no_null() => Write::OnTop,
            None => self.begin_if(&put.bucket, &put.key, None, keeps).await?.into(),
            write => write.into(),
        };
        let new = NewVersion {
            bucket: put.bucket,
            key: put.key,
            version: target.version,
            headers: put.headers,
            size: received.size,
            etag: hex::encode(received.digests.md5),
            checksum: received.digests.checksum,
            parts: Vec::new(),
            content: received.content,
            keeps,
            import,
        };
        self.commit(new, write, || self.new_version_in(keeps), |_| Vec::new()).await
    }
}
