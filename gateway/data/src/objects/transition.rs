//! Moves an existing version to the coded storage class (erasure coding), without reading its data.
//!
//! The version's block references are changed to the coded class first, and then its row is changed by a conditional write. It
//! keeps its id, its date and its lock, and no event is emitted. Storage nodes later reduce full copies to fragments. An interruption between
//! the two steps leaves a standard row with coded references, which reads do not notice; repeating the transition completes it.

use super::Objects;
use super::row::{check_key, shard_of};
use super::types::detail_of;
use super::version::commit_rewritten;
use crate::blocks::references::Referrer;
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::feed::Shard;
use crate::limits::MAX_WRITE_ATTEMPTS;
use crate::rows::conditional::{Committed, ConditionalWrite, Outcome, Plan, Step};
use crate::rows::read::Consistency;
use hayloft_common::boxed;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{BlockOwner, ObjectData, ObjectRow, ObjectState, ObjectVersion, StorageClass};

/// The result of [`Objects::transition`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transition {
    Coded,
    AlreadyCoded,
    /// The key has no such version, or it is a delete marker. The `null` version gets another id when it becomes noncurrent.
    Gone,
}

/// Marks a version as coded, provided that it still uses the blocks whose references were changed to the coded class.
struct MarkCoded<'a> {
    objects: &'a Objects,
    shard: Shard,
    key: &'a str,
    source: &'a ObjectVersion,
}

impl Plan for MarkCoded<'_> {
    type Abort = ();

    /// An abort restores nothing: an attempt that lingers on some node equals the row that it was built on, except for its class.
    async fn decide(&mut self, write: &mut ConditionalWrite) -> DomainResult<Step<()>> {
        let stored = self.objects.row_of_version(self.shard, self.key, self.source.id, write.row()).await?;
        let Some(mut row) = stored else { return Ok(Step::Abort(())) };
        match &mut row.state {
            ObjectState::Live(version) if version.blocks_id() == self.source.blocks_id() => {
                version.extension.class = StorageClass::Coded;
                Ok(commit_rewritten(write, row))
            }
            _ => Ok(Step::Abort(())),
        }
    }
}

impl Objects {
    /// Makes the version `id` of a key coded, whether it is current or not. Four to six round trips.
    #[boxed]
    pub async fn transition(&self, bucket: &Bucket, key: &str, id: VersionId) -> DomainResult<Transition> {
        check_key(key)?;
        self.control.require_coding()?;
        let shard = shard_of(bucket, key);
        let mut result_if_coded = Transition::AlreadyCoded;
        let mut failed: Option<(VersionId, DomainError)> = None;
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let current = self.row(Consistency::Monotonic, bucket, key).await?;
            let Some(row) = self.row_of_version(shard, key, id, current.as_ref()).await? else {
                return Ok(Transition::Gone);
            };
            let Some(source) = row.live().filter(|version| !version.is_marker()) else {
                return Ok(Transition::Gone);
            };
            if source.class() == StorageClass::Coded {
                return Ok(result_if_coded);
            }
            if let Some((_, error)) = failed.take().filter(|(blocks_id, _)| *blocks_id == source.blocks_id())
            {
                return Err(error);
            }
            if let Err(error) = self.raise_references(&row, source).await {
                // This fails if the version has just been deleted or encrypted, which deletes its references. Read it again, and
                // report the error only if it still has the same blocks.
                failed = Some((source.blocks_id(), error));
                continue;
            }
            let mut plan = MarkCoded { objects: self, shard, key, source };
            match self.rows.run_write(shard, key, &mut plan).await? {
                Outcome::Committed(Committed::Last) => return Ok(Transition::Coded),
                // An earlier attempt committed, but later writers may have missed the version row that it wrote. Read the
                // version again to check that it is coded.
                Outcome::Committed(Committed::Earlier) => result_if_coded = Transition::Coded,
                Outcome::Aborted(()) => {}
            }
        }
        Err(DomainError::Contention)
    }

    async fn raise_references(&self, row: &ObjectRow, version: &ObjectVersion) -> DomainResult<()> {
        let blocks = match detail_of(version)?.data {
            ObjectData::Inline(_) | ObjectData::InlineBlock { .. } => return Ok(()),
            _ => self.all_blocks(version).await?,
        };
        let owner = BlockOwner::of_version(row, version);
        let referrer = Referrer { version: version.blocks_id(), owner: &owner, class: StorageClass::Coded };
        self.blocks.change_class(referrer, &blocks).await
    }
}
