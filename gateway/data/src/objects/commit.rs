//! Committing a new version: writing the object's row, which makes the version visible. Its blocks and their references
//! are stored first.
//!
//! A conditional PUT commits as follows:
//!
//! 1. `put_as` starts a `ConditionalWrite` while the body arrives. The Paxos prepare phase obtains promises for a ballot from a quorum and reads the
//!    current row, on which the client's condition is checked.
//! 2. `commit_if` runs the write with the plan `CommitVersion`. For each attempt, the plan makes sure that the version
//!    id is usable, and builds the object's row and its companion rows with the ballot as their stamp.
//! 3. The accept phase sends these rows. Each node stores them in one transaction, unless it has promised a higher ballot or
//!    holds a row newer than the one that was checked. The PUT is committed once a quorum has stored them.
//! 4. If the accept is refused, the driver prepares again and finds out whether the attempt took effect regardless,
//!    because another writer built on it. If not, it checks the condition on the new row, and retries or fails.
//! 5. `finish_commit` determines which attempt took effect, and deletes any versions that the others created.
//!
//! In two cases a version gets a new id and new block references before it is sent. References that are no longer fresh
//! may be garbage collected at any moment (`common/docs/garbage-collection.md`, "References of uncommitted versions"). And without
//! versioning, a node that stored an earlier attempt and then saw a newer row has begun to delete that id's references.
//!
//! A version also gets a new id if its plain blocks must be replaced by encrypted ones, for example because the cluster was encrypted
//! during the upload. Under the old id, the references to the plain blocks would never be deleted.

use super::encryption::VerifiedKey;
use super::import::{Import, ImportGuard};
use super::row::{object_row, owner, shard_of};
use super::types::{PutDone, VersionName};
use super::versioned_write::{committed_version_id, has_lock, is_in_order, new_version_row};
use super::{Objects, change, checksums};
use crate::blocks::checksum::Checksum;
use crate::blocks::read::data_of;
use crate::blocks::receive::{Content, EncodedBlock};
use crate::blocks::references::{ReferencedBlocks, Referrer};
use crate::blocks::renewals::Renewals;
use crate::control::types::{Bucket, VersioningMode};
use crate::error::{DomainError, DomainResult};
use crate::feed::{Change, ChangeKind, Outbox};
use crate::rows::Rows;
use crate::rows::compare_and_set::{PlainWrite, Refused, RetryBudget};
use crate::rows::conditional::{ConditionalWrite, Outcome, Plan, Step};
use crate::rows::read::Consistency;
use crate::store::{Put, SingleBlockWrite, StoreError, row_bytes};
use hayloft_common::id::VersionId;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{
    BlockOwner, ObjectDetail, ObjectMetadata, ObjectRow, ObjectState, ObjectVersion, PartEntry, StorageClass,
    VersionExtension, placement_hash_of,
};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::block::PutBlock;
use hayloft_proto::message::table::{RowBytes, WriteMode, WriteRows};
use std::sync::Arc;

/// A version about to be committed.
pub(crate) struct NewVersion {
    pub(crate) bucket: Arc<Bucket>,
    pub(crate) key: String,
    pub(crate) version: VersionId,
    pub(crate) metadata: ObjectMetadata,
    /// The class of the references in `content`.
    pub(crate) class: StorageClass,
    pub(crate) size: u64,
    /// The plaintext ETag. The commit conceals it if there is a `customer_key`.
    pub(crate) etag: String,
    pub(crate) checksum: Option<Checksum>,
    pub(crate) parts: Vec<PartEntry>,
    pub(crate) content: Content,
    pub(crate) customer_key: Option<VerifiedKey>,
    pub(crate) versioning: VersioningMode,
    pub(crate) import: Option<Import>,
    /// The kind of event to emit in the change feed. Ignored for imports.
    pub(crate) kind: ChangeKind,
}

/// How a version's row is written: a [route](super::commit_route::Route), with its initial state.
pub(crate) enum Write {
    /// An unconditional overwrite, with a stamp above the given one.
    Plain(Stamp),
    WithBlock,
    SingleNode,
    /// The version's id is made from the write's stamp.
    AddVersion,
    /// A conditional write that has been started already.
    Conditional(Box<ConditionalWrite>),
}

impl From<Option<ConditionalWrite>> for Write {
    fn from(write: Option<ConditionalWrite>) -> Self {
        write.map_or(Self::Plain(Stamp::ZERO), |write| Self::Conditional(Box::new(write)))
    }
}

/// A version in its stored format, with the state that its attempts need.
struct Prepared<'a> {
    bucket: &'a Bucket,
    key: &'a str,
    owner: BlockOwner,
    version: ObjectVersion,
    /// The version's stored blocks and the age of their references. `None` for inline data.
    referenced: Option<ReferencedBlocks>,
    versioning: VersioningMode,
    guard: Option<Arc<dyn ImportGuard>>,
    customer_key: Option<VerifiedKey>,
    kind: ChangeKind,
}

/// Identifies a version for its block references. This is not a method of `Prepared`, so that `Prepared::referenced` can be
/// borrowed mutably while the result is in use.
fn referrer<'a>(version: &ObjectVersion, owner: &'a BlockOwner) -> Referrer<'a> {
    Referrer { version: version.id, owner, class: version.class() }
}

impl Prepared<'_> {
    fn change_to(&self, version: &ObjectVersion) -> Change {
        change::written(self.kind, self.key, version, self.versioning)
    }

    fn changes(&self) -> Vec<Change> {
        vec![self.change_to(&self.version)]
    }

    /// The rows of one attempt: the object's row first, then its companions.
    fn rows(&self, stamp: Stamp, extra_rows: Vec<RowBytes>) -> Vec<RowBytes> {
        let state = ObjectState::Live(Box::new(self.version.clone()));
        let mut rows = vec![row_bytes(&object_row(self.bucket, self.key, stamp, state))];
        rows.extend(extra_rows);
        rows
    }

    /// Whether `stored` has the same content. With a customer key, each request masks the ETag with a different salt.
    fn has_content_of(&self, stored: &ObjectVersion) -> bool {
        let stored_key =
            self.customer_key.as_ref().zip(stored.detail.as_ref()).and_then(|(request_key, detail)| {
                VerifiedKey::of(&detail.metadata, Some(&request_key.key)).ok().flatten()
            });
        match (&self.customer_key, stored_key) {
            (Some(request_key), Some(stored_key)) => {
                request_key.reveal_etag(&self.version.etag) == stored_key.reveal_etag(&stored.etag)
            }
            _ => self.version.etag == stored.etag,
        }
    }
}

impl Objects {
    /// Commits a version. `extra_rows` builds, for a given stamp, companion rows that are written in the same transaction.
    /// `new_id` generates a version id when the present one can no longer be used.
    ///
    /// Paths that a plain write does not take are boxed, because this future is moved several times and is as large as
    /// the largest future that it awaits.
    #[tracing::instrument(level = "debug", name = "object insert", skip_all)]
    pub(crate) async fn commit(
        &self,
        mut new: NewVersion,
        write: Write,
        new_id: impl Fn() -> VersionId + Send + Sync,
        extra_rows: impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync,
    ) -> DomainResult<PutDone> {
        self.control.observe_lock(&new.metadata);
        let (bucket, key) = (new.bucket.clone(), std::mem::take(&mut new.key));
        let (checksum, encryption) = (new.checksum.clone(), self.encryption_of_new(&new.metadata));
        let (mut prepared, mut unsent) = self.prepare(&bucket, &key, new);
        let done = move |version: ObjectVersion| {
            let ObjectVersion { id, etag, modified_ms, size, .. } = version;
            PutDone { version: VersionName::of(id), etag, checksum, modified_ms, size, encryption }
        };
        let mut floor = if let Write::Plain(floor) = write { floor } else { Stamp::ZERO };
        if let Some(block) = unsent.take_if(|_| !matches!(write, Write::WithBlock)) {
            if matches!(write, Write::SingleNode)
                && self.commit_on_single_node(&prepared, &mut floor, &block, &extra_rows).await?
            {
                return Ok(done(prepared.version));
            }
            prepared.referenced =
                Some(self.blocks.store_encoded(referrer(&prepared.version, &prepared.owner), block).await?);
        }
        match write {
            Write::Conditional(write) => {
                Box::pin(self.commit_if(&mut prepared, *write, Vec::new(), &new_id, &extra_rows)).await?;
            }
            Write::AddVersion => Box::pin(self.add_version(&mut prepared, &new_id, &extra_rows)).await?,
            Write::Plain(_) | Write::WithBlock | Write::SingleNode => {
                let mut retries = RetryBudget::new(&self.rows, Consistency::of(&bucket.row));
                while let Err(error) =
                    self.commit_plain(&mut prepared, unsent.take(), floor, &new_id, &extra_rows).await
                {
                    retries.allow_after(error)?;
                    // Some node may have stored the previous attempt, seen it replaced, and begun to delete its
                    // references.
                    self.make_committable(&mut prepared, true, &new_id)
                        .await
                        .map_err(DomainError::after_effect)?;
                }
            }
        }
        Ok(done(prepared.version))
    }

    /// Builds the stored form of a version. Also returns its only block, if that has not been sent yet.
    fn prepare<'a>(
        &self,
        bucket: &'a Bucket,
        key: &'a str,
        new: NewVersion,
    ) -> (Prepared<'a>, Option<EncodedBlock>) {
        let NewVersion { mut metadata, etag, parts, customer_key, versioning, .. } = new;
        let (data, referenced, unsent) = match new.content {
            Content::Inline(data) => (data, None, None),
            Content::Blocks(referenced) => (data_of(referenced.blocks.clone()), Some(referenced), None),
            Content::SingleBlock(encoded) => (data_of(vec![encoded.entry]), None, Some(encoded)),
        };
        let kind = if new.import.is_some() { ChangeKind::Import } else { new.kind };
        let (etag, modified_ms, guard) = match new.import {
            Some(Import { etag, modified_ms, guard }) => (etag, modified_ms, Some(guard)),
            None => (etag, self.rows.env.wall_millis(), None),
        };
        let etag = match &customer_key {
            Some(customer_key) => customer_key.conceal_etag(&etag),
            None => etag,
        };
        let stored = checksums::store_in_object(new.checksum.as_ref(), &mut metadata);
        let detail = ObjectDetail { metadata, checksum: stored, parts, data, sealed: None };
        let version = ObjectVersion {
            id: new.version,
            modified_ms,
            size: new.size,
            etag,
            checksum: detail.checksum.as_ref().map(|c| (c.algorithm, c.kind)),
            detail: Some(Box::new(detail)),
            extension: VersionExtension::of_class(new.class),
        };
        let owner = owner(bucket, key);
        (Prepared { bucket, key, owner, version, referenced, versioning, guard, customer_key, kind }, unsent)
    }

    /// Writes a version and its only block in one request, which is possible where one node stores everything. Returns false if nothing was written;
    /// the caller then stores the block and the row separately, with a stamp above `floor`.
    async fn commit_on_single_node(
        &self,
        prepared: &Prepared<'_>,
        floor: &mut Stamp,
        EncodedBlock { entry, envelope }: &EncodedBlock,
        extra_rows: &(impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync),
    ) -> DomainResult<bool> {
        let stamp = self.rows.clock.above(*floor);
        let shard = shard_of(prepared.bucket, prepared.key);
        let (place, mut outbox) = (placement_hash_of(&shard.partition_key()), self.rows.feed.outbox(shard));
        let reference = self.blocks.reference(referrer(&prepared.version, &prepared.owner), entry.hash);
        let (rows, events) =
            (prepared.rows(stamp, extra_rows(stamp)), outbox.attempt(stamp, prepared.changes()));
        let write = WriteRows { mode: WriteMode::Put, rows, events };
        match self
            .rows
            .store
            .put_single_block_object(place, write, entry.hash, reference, envelope.clone())
            .await?
        {
            Some(Put::Done(receipt)) => {
                return outbox.commit(stamp, Some((stamp, receipt))).await.map(|()| true);
            }
            Some(Put::Outdated { newest, .. }) => *floor = newest.max(*floor),
            None => {}
        }
        Ok(false)
    }

    /// Prepares the version for another attempt. It gets a new id and new block references if `needs_new_id` is set, or if its
    /// references are too old to commit. Plaintext blocks are then encrypted, if the cluster requires that.
    async fn make_committable(
        &self,
        prepared: &mut Prepared<'_>,
        needs_new_id: bool,
        new_id: &(impl Fn() -> VersionId + Send + Sync),
    ) -> DomainResult<()> {
        match &mut prepared.referenced {
            Some(referenced) if needs_new_id || !self.blocks.is_committable(referenced) => {
                let old = referrer(&prepared.version, &prepared.owner);
                (prepared.version.id, *referenced) =
                    Box::pin(self.blocks.make_committable(old, referenced, needs_new_id, new_id)).await?;
                if let Some(detail) = &mut prepared.version.detail {
                    detail.data = data_of(referenced.blocks.clone());
                }
            }
            None if needs_new_id => prepared.version.id = new_id(),
            _ => {}
        }
        Ok(())
    }

    /// Commits with a plain write. If that is refused as outdated and no node stored it, it is retried with a higher stamp. If some node may have
    /// stored it, it continues as a conditional write, so that it is not applied twice. `unsent` is the version's only block, which is sent with the
    /// first attempt.
    async fn commit_plain(
        &self,
        prepared: &mut Prepared<'_>,
        mut unsent: Option<EncodedBlock>,
        floor: Stamp,
        new_id: &(impl Fn() -> VersionId + Send + Sync),
        extra_rows: &(impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync),
    ) -> DomainResult<()> {
        let mut outbox = self.rows.feed.outbox(shard_of(prepared.bucket, prepared.key));
        let mut attempts = self.rows.plain_attempts(floor);
        let mut needs_new_id = false;
        loop {
            self.make_committable(prepared, needs_new_id, new_id).await?;
            let stamp = attempts.stamp();
            let (rows, events) =
                (prepared.rows(stamp, extra_rows(stamp)), outbox.attempt(stamp, prepared.changes()));
            // If the rows are sent together with their block, a retry needs a new id: a node that refuses such rows may still
            // apply them after a crash.
            needs_new_id = unsent.is_some();
            let refused = match unsent.take() {
                Some(encoded) => {
                    let write = WriteRows { mode: WriteMode::Put, rows, events };
                    Box::pin(self.send_with_block(prepared, &mut outbox, stamp, write, encoded)).await?
                }
                None => self.rows.send_plain(&mut outbox, stamp, rows, events).await?,
            };
            match refused {
                None => return Ok(()),
                Some(refused @ Refused { tried: Some(_), .. }) => {
                    let resume = async {
                        let Some(write) = self.rows.resume_plain_write(prepared.key, refused, outbox).await?
                        else {
                            return Ok(());
                        };
                        // The conditional write replaces the id itself if it knows of an earlier attempt.
                        self.make_committable(prepared, needs_new_id && !write.has_sent_attempt(), new_id)
                            .await?;
                        self.commit_if(prepared, write, Vec::new(), new_id, extra_rows).await
                    };
                    return Box::pin(resume).await;
                }
                Some(Refused { newest, tried: None }) => attempts.retry_above(newest).await?,
            }
        }
    }

    /// As `Rows::send_plain`, and stores the version's only block meanwhile.
    async fn send_with_block(
        &self,
        prepared: &mut Prepared<'_>,
        outbox: &mut Outbox,
        stamp: Stamp,
        write: WriteRows,
        EncodedBlock { entry, envelope }: EncodedBlock,
    ) -> DomainResult<Option<Refused>> {
        let env = self.rows.env.clone();
        let referenced = ReferencedBlocks { blocks: vec![entry], renewals: Renewals::begin(&env) };
        prepared.referenced = Some(ReferencedBlocks { blocks: vec![entry], ..referenced });
        let is_fresh = Arc::new(move || referenced.is_fresh(&env));
        let reference = self.blocks.reference(referrer(&prepared.version, &prepared.owner), entry.hash);
        let place = placement_hash_of(&outbox.shard().partition_key());
        let rows = SingleBlockWrite { place, stamp, write, is_fresh: is_fresh.clone() };
        let outcome =
            self.rows.store.put_with_block(rows, PutBlock::new(entry.hash, reference), envelope).await;
        if matches!(outcome, Err(StoreError::Unavailable(_))) && !is_fresh() {
            // The write is repeated under a new id, like any write whose outcome is unknown.
            return Err(DomainError::AmbiguousConflict);
        }
        Rows::end_plain(outbox, stamp, outcome).await
    }

    /// With versioning enabled, makes sure that the version's id sorts above all earlier versions of the key, replacing
    /// the id if necessary. Returns the row that this write needs for the `null` version, if any.
    async fn ensure_id_order(
        &self,
        prepared: &mut Prepared<'_>,
        write: &ConditionalWrite,
    ) -> DomainResult<Option<ObjectRow>> {
        if prepared.versioning == VersioningMode::Enabled && !is_in_order(prepared.version.id, write) {
            prepared.version.id = VersionId::versioned(write.stamp());
            if let Some(referenced) = &mut prepared.referenced {
                // If these references are stale when they are written, so are the older promises, and the attempt is not sent.
                let new = referrer(&prepared.version, &prepared.owner);
                *referenced = self.blocks.adopt(new, referenced.blocks.clone()).await?;
            }
        }
        self.null_version_row(prepared.bucket, prepared.key, prepared.versioning, write.row()).await
    }

    /// Finishes a write that took effect, possibly through an earlier attempt: adopts the version id of that attempt,
    /// and deletes the versions that the other attempts created.
    async fn finish_commit(
        &self,
        prepared: &mut Prepared<'_>,
        write: &ConditionalWrite,
        attempts: &[(Stamp, VersionId)],
    ) -> DomainResult<()> {
        // If no attempt was sent, an earlier request with the same idempotency token wrote the row. A request that
        // reuses the token with a different body is not a retry of it, and must not report success.
        let earlier = write.row().filter(|row| attempts.is_empty() && write.written() == Some(row.stamp));
        if let Some(stored) = earlier.and_then(ObjectRow::live) {
            if !prepared.has_content_of(stored) {
                return Err(DomainError::Conflict);
            }
            prepared.version.etag.clone_from(&stored.etag);
        }
        prepared.version.id = committed_version_id(write, attempts).unwrap_or(prepared.version.id);
        let Prepared { bucket, key, version, .. } = prepared;
        self.delete_other_attempts(bucket, key, attempts, version.id, has_lock(version)).await
    }

    /// Commits by the route [`Write::AddVersion`]. If nodes refuse the plain write, it becomes the first attempt of a
    /// conditional one.
    async fn add_version(
        &self,
        prepared: &mut Prepared<'_>,
        new_id: &(impl Fn() -> VersionId + Send + Sync),
        extra_rows: &(impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync),
    ) -> DomainResult<()> {
        let (bucket, key) = (prepared.bucket, prepared.key);
        let rows = |stamp| {
            prepared.version.id = VersionId::versioned(stamp);
            PlainWrite { rows: prepared.rows(stamp, extra_rows(stamp)), changes: prepared.changes() }
        };
        let (stamp, write) = self
            .rows
            .write_optimistically(shard_of(bucket, key), key, Consistency::of(&bucket.row), rows)
            .await?;
        let Some(write) = write else { return Ok(()) };
        self.commit_if(prepared, write, vec![(stamp, VersionId::versioned(stamp))], new_id, extra_rows).await
    }

    /// Commits through a conditional write, which checks the client's condition, if any, before each attempt. `attempts`
    /// has the stamp and version id of each attempt that was sent already.
    async fn commit_if(
        &self,
        prepared: &mut Prepared<'_>,
        mut write: ConditionalWrite,
        attempts: Vec<(Stamp, VersionId)>,
        new_id: &(impl Fn() -> VersionId + Send + Sync),
        extra_rows: &(impl Fn(Stamp) -> Vec<RowBytes> + Send + Sync),
    ) -> DomainResult<()> {
        let mut plan = CommitVersion { objects: self, prepared, attempts, new_id, extra_rows };
        match write.run(&mut plan).await? {
            Outcome::Committed(_) => self.finish_commit(plan.prepared, &write, &plan.attempts).await,
            Outcome::Aborted(error) => Err(error),
        }
    }
}

/// Makes a new version the current object, and preserves the `null` version that it replaces if versioning requires
/// that.
struct CommitVersion<'a, 'p, F, O> {
    objects: &'a Objects,
    prepared: &'a mut Prepared<'p>,
    /// The stamp and version id of each attempt that some node may hold.
    attempts: Vec<(Stamp, VersionId)>,
    new_id: &'a F,
    extra_rows: &'a O,
}

impl<F, O> Plan for CommitVersion<'_, '_, F, O>
where
    F: Fn() -> VersionId + Send + Sync,
    O: Fn(Stamp) -> Vec<RowBytes> + Send + Sync,
{
    type Abort = DomainError;

    async fn before_attempt(&mut self, write: &ConditionalWrite) -> DomainResult<()> {
        // Without versioning, a node that saw an attempt replaced has begun to delete its block references, so the id is unusable. A
        // versioned id has a row of its own and stays valid; replacing it could delete an attempt that took effect after all.
        let needs_new_id = write.has_sent_attempt() && !self.prepared.version.id.is_versioned();
        self.objects.make_committable(self.prepared, needs_new_id, self.new_id).await
    }

    async fn decide(&mut self, write: &mut ConditionalWrite) -> DomainResult<Step<DomainError>> {
        if let Some(guard) = &self.prepared.guard {
            match guard.allows().await {
                Ok(true) => {}
                Ok(false) => {
                    return Ok(Step::Abort(DomainError::PreconditionFailed { condition: "If-None-Match" }));
                }
                Err(error) => return Ok(Step::Abort(error)),
            }
        }
        let null_version_row = self.objects.ensure_id_order(self.prepared, write).await?;
        let (stamp, Prepared { bucket, key, version, .. }) = (write.stamp(), &*self.prepared);
        let mut companions = (self.extra_rows)(stamp);
        companions.extend(null_version_row.map(|row| row_bytes(&ObjectRow { stamp, ..row })));
        // If no node can hold an earlier attempt, there is nothing of it to clean up.
        if !write.has_sent_attempt() {
            self.attempts.clear();
        }
        self.attempts.push((stamp, version.id));
        // A node that stores this attempt also creates the version's own row, which must not outlive an abort.
        if version.id.is_versioned() && !self.objects.blocks.config.planted.has(PlantedBug::LeakAttempts) {
            let slots = self.attempts.iter().filter_map(|(_, id)| id.slot());
            write.delete_on_abort(
                slots.map(|slot| new_version_row(bucket, key, slot, stamp, ObjectState::Tombstone)).collect(),
            );
        }
        let (rows, changes) = (self.prepared.rows(stamp, companions), self.prepared.changes());
        Ok(Step::Commit { rows, etag: Some(version.etag.clone()), changes })
    }

    fn replayed_change(&self, write: &ConditionalWrite, stamp: Stamp) -> Option<Change> {
        match write.row().filter(|row| row.stamp == stamp).and_then(ObjectRow::live) {
            Some(stored) => self.prepared.has_content_of(stored).then(|| self.prepared.change_to(stored)),
            None => Some(self.prepared.change_to(&self.prepared.version)),
        }
    }
}
