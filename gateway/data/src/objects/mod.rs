//! Operations on objects and multipart uploads: put, get, copy, list and delete.
//!
//! Each key has one row for its current object, called *the object's row*. With versioning, each version and delete
//! marker also has a row of its own, in a *slot* that its id determines. These versions are called *retained*
//! (`common/docs/versions.md`). Small objects are stored inline in their row. Larger ones are stored as blocks, which
//! are protected from garbage collection by *references* that name the version's id.
//!
//! To follow a write, read `put`, then `commit`, then `rows::conditional`.

mod bucket;
mod change;
mod checksums;
mod commit;
mod commit_route;
pub(crate) mod complete;
pub(crate) mod convert;
mod copy;
mod delete;
mod delete_batch;
mod delete_version;
mod encryption;
mod expire;
pub(crate) mod get;
mod growth;
pub mod import;
mod list;
mod list_versions;
mod part_cache;
pub(crate) mod parts;
pub mod purge;
mod put;
pub(crate) mod restore;
pub mod row;
mod shard_reads;
mod snapshot;
pub(crate) mod transition;
pub mod types;
mod uploads;
mod version;
mod versioned_write;
pub(crate) mod wait;

use crate::blocks::Blocks;
use crate::blocks::checksum::ChecksumAlgorithm;
use crate::control::Control;
use crate::control::cache::TtlCache;
use crate::control::types::{Bucket, VersioningMode};
use crate::error::DomainResult;
use crate::limits::{CHECKSUM_CACHE_TTL, PART_MEMORY_BLOCKS};
use crate::rows::Rows;
use crate::rows::conditional::ConditionalWrite;
use crate::rows::precondition::Condition;
use crate::rows::read::Consistency;
use crate::store::Store;
use hayloft_common::id::{UploadId, VersionId};
use hayloft_common::schema::{ChecksumKind, ObjectRow};
use hayloft_common::stamp::{HybridClock, RestoreMark};
use hayloft_proto::message::table::ReadRow;
use part_cache::PartCache;
use std::sync::Arc;
pub(crate) use version::created_at;

/// The object operations for all buckets. A gateway has one instance, and clones share its state.
#[derive(Clone)]
pub struct Objects {
    pub(crate) rows: Arc<Rows>,
    blocks: Arc<Blocks>,
    control: Arc<Control>,
    /// A cache of the checksum settings of open uploads, which never change during an upload.
    checksum_cache: Arc<TtlCache<UploadId, Option<(ChecksumAlgorithm, ChecksumKind)>>>,
    parts: Arc<PartCache>,
}

impl Objects {
    pub(crate) fn new(rows: Arc<Rows>, blocks: Arc<Blocks>, control: Arc<Control>) -> Self {
        let checksum_cache = Arc::new(TtlCache::new((blocks.config.control_entries, CHECKSUM_CACHE_TTL)));
        let parts = Arc::new(PartCache::new(PART_MEMORY_BLOCKS));
        Self { rows, blocks, control, checksum_cache, parts }
    }

    /// The same operations over another store, with the same memory budget.
    pub(crate) fn over(&self, store: Arc<dyn Store>) -> Self {
        let (env, config) = (self.rows.env.clone(), self.blocks.config.clone());
        let rows = Arc::new(Rows::new(env.clone(), HybridClock::new(env), store, config.planted));
        let blocks = Arc::new(Blocks::new(rows.clone(), self.blocks.memory.clone(), config));
        Self { rows, blocks, ..self.clone() }
    }

    /// The same operations, whose writes show that a restore has made them.
    fn marked(&self, mark: RestoreMark) -> Self {
        Self { rows: Arc::new(self.rows.marked(mark)), ..self.clone() }
    }

    pub(crate) fn new_version(&self) -> VersionId {
        let id = VersionId(self.rows.env.random_bytes());
        self.rows.clock.mark().map_or(id, |mark| id.with_restore_mark(mark))
    }

    /// A new version id: ordered by time if versioning is enabled, otherwise random.
    pub(crate) fn new_version_in(&self, versioning: VersioningMode) -> VersionId {
        match versioning {
            VersioningMode::Enabled => VersionId::versioned(self.rows.clock.next()),
            VersioningMode::Unversioned | VersioningMode::Suspended => self.new_version(),
        }
    }

    /// Reads the object's row, which may be a tombstone. One round trip, unless its write is undecided.
    pub async fn row(
        &self,
        consistency: Consistency,
        bucket: &Bucket,
        key: &str,
    ) -> DomainResult<Option<ObjectRow>> {
        let ReadRow { partition_key, sort_key, .. } = row::read_object(bucket, key);
        self.rows.read_as(consistency, partition_key, sort_key).await
    }

    /// Whether an object is stored under the key.
    pub(crate) async fn exists(&self, bucket: &Bucket, key: &str) -> DomainResult<bool> {
        row::check_key(key)?;
        Ok(self.row(Consistency::of(&bucket.row), bucket, key).await?.is_some_and(|row| row.live().is_some()))
    }

    /// Starts a conditional write if the operation depends on the current object: because the client gave a condition,
    /// or because versioning may have to preserve what is replaced. Returns `None` if a plain write is enough, and
    /// fails if the condition is found false. One round trip, or two; none if another write through this gateway has
    /// just read the row.
    async fn begin_if(
        &self,
        bucket: &Bucket,
        key: &str,
        condition: Option<Condition>,
        versioning: VersioningMode,
    ) -> DomainResult<Option<ConditionalWrite>> {
        let shard = row::shard_of(bucket, key);
        // Boxed, so that these futures do not enlarge that of a plain write.
        match condition {
            Some(condition) => Box::pin(self.rows.begin_write_if(shard, key, condition)).await.map(Some),
            None if versioning == VersioningMode::Unversioned => Ok(None),
            None => {
                Box::pin(self.rows.begin_overwrite(shard, key, Consistency::of(&bucket.row))).await.map(Some)
            }
        }
    }
}
