//! Handlers for blocks. A put writes the data, then commits the reference and the index entry together. A get verifies what it reads.
//!
//! An *envelope* is the stored encoding of a block, which may be compressed. A node's *share* of a block is the part that it stores: the whole
//! block, one erasure-coded fragment, or nothing.
//!
//! A packed block is written with a redo record of its rows, so that one sync makes both durable (`write_ahead.rs`).
//!
//! Invariant B1: an index entry is committed only after the bytes it names are durable. Invariant B2: a put is answered only after bytes, index entry
//! and reference are durable. At worst, a crash leaves an orphaned block without an index entry, which a disk scan finds.

use super::{HandlerResult, Request, Service, check_at_most, reply};
use crate::arrivals::{Arrival, Record};
use crate::blocks::{BlockError, Location, Purpose};
use crate::budget::{Priority, total_bytes};
use crate::commit::{FeedOfWrite, Job};
use crate::meta::Batch;
use crate::node::indexed_location;
use crate::workers::repair::{backlog, read_ahead};
use crate::workers::support::block_copies;
use crate::write_ahead::RedoRecord;
use bytes::Bytes;
use futures::future::Either;
use hayloft_common::env::BackOff;
use hayloft_common::fragment::{self, FragmentError};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Share;
use hayloft_common::limits::MAX_BLOCK_SIZE;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{BlockOwner, BlockRefRow, TableId, placement_hash_of_block};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_common::{block, codec, slice};
use hayloft_proto_rpc::cluster::Cluster;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message;
use hayloft_proto_rpc::message::block::{
    FindBlock, FoundBlock, GetBlock, GetSlice, PassBlock, PassBlockReply, PutBlock, PutWhole, ReferBlocks,
    ReferBlocksReply, ReportBlock,
};
use hayloft_proto_rpc::message::sync::{HaveBlocks, HaveBlocksReply, ReadAhead, ReadIncomplete};
use hayloft_proto_rpc::message::table::{RowBytes, WriteMode, WriteRows, WriteRowsReply};
use hayloft_proto_rpc::transport::body::Body;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{RwLockReadGuard, RwLockWriteGuard};

/// The maximum number of references in one request.
const MAX_REFERENCES: usize = 1024;
/// Backoff between attempts to relay a block to a node.
const RELAY_BACKOFF: BackOff = BackOff { first: Duration::from_millis(50), longest: CALL_DEADLINE };
/// A block is not relayed if it would wait longer than this for this node's link. The gateway then tries another site.
const MAX_RELAY_BACKLOG: Duration = Duration::from_secs(10);
/// The maximum number of blocks in one `HaveBlocks` request.
const MAX_QUERY_BLOCKS: usize = 4096;

type PutLock<'a> = Either<RwLockReadGuard<'a, ()>, RwLockWriteGuard<'a, ()>>;

/// What a put finds in the block index.
#[derive(Clone, Copy)]
enum Existing {
    /// No copy, or one on a disk that is offline.
    Absent,
    /// The bytes are here already, so only the reference is new.
    Reusable,
    /// A fragment, or a copy whose last read failed.
    ToReplace(Location),
}

impl Service {
    pub(super) async fn put_block(&self, request: Request<PutBlock>) -> HandlerResult {
        let Request { epoch, message: mut put, body, peer, .. } = request;
        let (envelope, arrival) = self.receive_block(peer, &mut put, body).await?;
        self.store_block(epoch, put, None, envelope, arrival).await?;
        reply(&())
    }

    pub(super) async fn put_single_block_object(&self, request: Request<PutWhole>) -> HandlerResult {
        let Request { epoch, message: PutWhole { put, write }, body, .. } = request;
        self.check_put(&put)?;
        let began = self.node.env.now();
        let envelope = body.collect(crate::limits::MAX_STORED_BLOCK).await?;
        if self.node.env.now().saturating_sub(began) > CALL_DEADLINE {
            return Err(RpcError::Overloaded {
                what: "the block took too long to bring rows with it".into(),
            });
        }
        // Check the rows only after receiving the body: key rotation assumes that rows commit within one call deadline of this check.
        let feed = self.check_write(&write.rows, &write.events)?;
        self.check_overwrite(write.mode, &write.rows).await?;
        let put = PutBlock { write: None, ..put };
        reply(&self.store_block(epoch, put, Some((write, feed)), envelope, None).await?)
    }

    /// As [`Service::put_block`], and also relays the block to the nodes in `others` if its memory and link allow. The reply does not wait
    /// for the relays.
    pub(super) async fn put_and_relay_block(&self, request: Request<PassBlock>) -> HandlerResult {
        let Request { epoch, message: PassBlock { mut put, others }, body, time_left, peer, .. } = request;
        let (envelope, arrival) = self.receive_block(peer, &mut put, body).await?;
        let deadline = self.node.env.now() + time_left;
        let pool = self.node.control.cluster.pool();
        let is_backlog_short = others.iter().all(|node| pool.upload_backlog(*node, 0) < MAX_RELAY_BACKLOG);
        let permit = self
            .relay_budget
            .clone()
            .try_acquire_many_owned(envelope.len() as u32)
            .ok()
            .filter(|_| is_backlog_short);
        let is_relaying = permit.is_some();
        if let Some(permit) = permit {
            // Relay the block without the object's rows, because only gateways may send a client's rows.
            let put = PutBlock { write: None, ..put.clone() };
            let (cluster, envelope) = (self.node.control.cluster.clone(), envelope.clone());
            self.node.env.spawn("relay block", async move {
                let _permit = permit;
                let send = |node| relay_to(&cluster, epoch, node, &put, &envelope, deadline);
                futures::future::join_all(others.into_iter().map(send)).await;
            });
        }
        self.store_block(epoch, put, None, envelope, arrival).await?;
        reply(&PassBlockReply { passes: is_relaying })
    }

    /// Validates a put and receives its block. Clears `put.write` unless this node will stage those rows in the block's redo record.
    async fn receive_block(
        &self,
        peer: NodeId,
        put: &mut PutBlock,
        body: Body,
    ) -> Result<(Bytes, Option<Arrival>), RpcError> {
        self.check_put(put)?;
        let (arrival, began) = (self.begin_arrival(peer, put)?, self.node.env.now());
        let envelope = body.collect(crate::limits::MAX_STORED_BLOCK).await?;
        if let Some(write) = &put.write
            && self.is_feed_open(write).await.unwrap_or(true)
        {
            put.write = None;
        }
        // A block may arrive after the call deadline, but its rows are then dropped: key rotation assumes that rows commit within one deadline of
        // their last check.
        let is_within_deadline = self.node.env.now().saturating_sub(began) <= CALL_DEADLINE;
        put.write
            .take_if(|write| !is_within_deadline || self.check_write(&write.rows, &write.events).is_err());
        Ok((envelope, arrival))
    }

    fn check_put(&self, put: &PutBlock) -> Result<(), RpcError> {
        self.node.control.check_placement(&placement_hash_of_block(&put.block))?;
        check_reference(&put.reference, Some(put.block)).map(drop)
    }

    /// Makes a block and its reference durable, together with the rows of `object` if the block is a whole object. Returns the outcomes of
    /// those rows.
    async fn store_block(
        &self,
        epoch: u64,
        PutBlock { block, reference, reader, write: staged }: PutBlock,
        object: Option<(WriteRows, Option<FeedOfWrite>)>,
        envelope: Bytes,
        arrival: Option<Arrival>,
    ) -> Result<WriteRowsReply, RpcError> {
        if fragment::index_of(&envelope).is_some() {
            return Err(RpcError::bad_request("a put must bring the whole block, not a fragment"));
        }
        let rows = object.iter().flat_map(|(write, _)| &write.rows).chain([&reference]);
        self.node.claim_space(Priority::NewData, total_bytes(rows)).await?;
        let mut guard = self.node.blocks.checkpoints.begin();
        let (_lock, existing) = self.lock_for_put(block).await?;
        // Replay keeps an index entry whose disk is readable, so replacing a copy needs an engine sync instead of a redo record.
        let writes_redo = self.node.blocks.store.syncs()
            && !matches!(existing, Existing::ToReplace(_))
            && (object.is_some() || self.node.blocks.store.packs(envelope.len()));
        let (mut write, feed) =
            object.unwrap_or((WriteRows::new(WriteMode::Merge, Vec::with_capacity(1)), None));
        let rows = write.rows.len();
        write.rows.push(reference);
        let (mut put, mut record, mut spool_reservation) = (None, None, None);
        let job = match existing {
            Existing::Reusable => Job::block(write, Batch::new()),
            Existing::Absent | Existing::ToReplace(_) => {
                let partition =
                    self.node.control.cluster.layout().partition_of(&placement_hash_of_block(&block));
                spool_reservation = self.node.claim_spool(partition, envelope.len() as u64)?;
                let put_guard = put.insert(self.background.block_work.guard_put(&self.node.env, block));
                let purpose = if reader == Some(self.node.id) { Purpose::Read } else { Purpose::Store };
                let redo = RedoRecord { epoch, write, staged };
                let encoded = if writes_redo { codec::encode(&redo).into() } else { Bytes::new() };
                let location = self.write_block(purpose, block, &redo.write, envelope, encoded).await?;
                put_guard.set_location(location);
                let is_staged = writes_redo && redo.staged.is_some() && guard.covers(&location);
                record = is_staged.then(|| Record { round: guard.round(), block, location });
                let job = Job::block(redo.write, block_copies::entries_of_copy(&self.node, block, &location));
                if writes_redo { guard.job(&location, job) } else { job }
            }
        };
        let mut outcome = self.node.rows.submit_at(epoch, job.with_feed(feed)).await?;
        // Release the space reserved on a witness node only now, because its usage does not include the block before the commit.
        drop(spool_reservation);
        refuse_deleted(&outcome.refused)?;
        if outcome.is_written() {
            guard.committed();
            if let Some(arrival) = arrival {
                arrival.stored(epoch, record);
            }
            if let Some(put_guard) = put {
                put_guard.committed();
            }
            if let Existing::ToReplace(location) = existing {
                block_copies::free(&self.node, &block, &location).await;
            }
        }
        outcome.rows.truncate(rows);
        Ok(WriteRowsReply { outcomes: outcome.rows, feed: outcome.feed })
    }

    /// Writes a client's block. The last row of `write` is its reference. Parts belong to large objects, so they get no allowance.
    async fn write_block(
        &self,
        purpose: Purpose,
        block: Hash,
        write: &WriteRows,
        envelope: Bytes,
        redo: Bytes,
    ) -> Result<Location, BlockError> {
        let store = &self.node.blocks.store;
        let mut written = store.put_with_redo(purpose, block, envelope.clone(), redo.clone()).await;
        if matches!(written, Err(BlockError::NoSpace))
            && let Some(Ok(reference)) = write.rows.last().map(|row| check_reference(row, None))
            && matches!(reference.owner, BlockOwner::Object { .. })
        {
            written = store.put_in_allowance(reference.version, block, envelope, redo).await;
        }
        if written.as_ref().is_err_and(BlockError::is_unwritable) {
            store.record_refusal();
        }
        written
    }

    /// Takes a block's lock and reads its index entry. The lock is exclusive if the put will replace a copy (invariant B8).
    async fn lock_for_put(&self, block: Hash) -> Result<(PutLock<'_>, Existing), RpcError> {
        let lock = self.node.blocks.locks.of(&block);
        let shared = lock.read().await;
        let existing = self.existing_copy(block).await?;
        if !matches!(existing, Existing::ToReplace(_)) {
            return Ok((Either::Left(shared), existing));
        }
        drop(shared);
        let exclusive = lock.write().await;
        Ok((Either::Right(exclusive), self.existing_copy(block).await?))
    }

    async fn existing_copy(&self, block: Hash) -> Result<Existing, RpcError> {
        let Some(location) = self.node.blocks.locate(block).await? else { return Ok(Existing::Absent) };
        let is_fragment =
            location.fragment.is_some() && !self.node.control.planted.has(PlantedBug::FragmentCountsAsCopy);
        Ok(if is_fragment || self.node.blocks.store.has_failed_read(&block, &location) {
            Existing::ToReplace(location)
        } else if self.node.blocks.store.is_readable(&location) {
            Existing::Reusable
        } else {
            Existing::Absent
        })
    }

    pub(super) async fn refer_blocks(&self, request: Request<ReferBlocks>) -> HandlerResult {
        let Request { epoch, message: request, .. } = request;
        check_at_most(request.references.len(), MAX_REFERENCES, "references")?;
        self.node.rows.metadata_space.check()?;
        let mut references = Vec::with_capacity(request.references.len());
        for reference in &request.references {
            let reference = check_reference(reference, None)?;
            self.node.control.check_placement(&placement_hash_of_block(&reference.block))?;
            references.push(reference);
        }
        let outcome = self.node.rows.submit_at(epoch, Job::references(request.references)).await?;
        refuse_deleted(&outcome.refused)?;
        // The references are now live, so none of these blocks can be released.
        let layout = self.node.control.cluster.layout();
        let (mut response, mut to_fetch) = (ReferBlocksReply::default(), Vec::new());
        for BlockRefRow { block, class, .. } in references {
            let mut held = self.node.blocks.readable_share(&block, self.node.blocks.locate(block).await?);
            if held == Share::Nothing {
                let reinstated = block_copies::reinstate(&self.background, block).await;
                reinstated.map_err(|error| RpcError::Overloaded { what: error.to_string() })?;
                held = self.node.blocks.readable_share(&block, self.node.blocks.locate(block).await?);
            }
            match held {
                Share::Nothing => response.missing.push(block),
                Share::Fragment(index) => response.fragments.push((block, index)),
                Share::Whole => {}
            }
            let partition = layout.partition_of(&placement_hash_of_block(&block));
            if !held.covers(layout.target_share(self.node.id, partition, class)) {
                to_fetch.push(block);
            }
        }
        // A node that holds a reference must also hold its share of the block. Queue it anew, because an old entry may be about to end.
        self.background.check_blocks(&to_fetch).await?;
        reply(&response)
    }

    pub(super) async fn get_block(&self, Request { message, .. }: Request<GetBlock>) -> HandlerResult {
        Ok((message::encode(&()), Body::from(self.read_stored_block(message.block).await?)))
    }

    pub(super) async fn get_slice(&self, Request { message, .. }: Request<GetSlice>) -> HandlerResult {
        let GetSlice { block, from, to, may_omit_proof } = message;
        if may_omit_proof
            && let Some(location) = self.node.blocks.locate(block).await?
            && let Some(bytes) = self.node.blocks.store.get_unverified(block, location, from..to).await
        {
            return Ok((message::encode(&()), Body::from(bytes)));
        }
        let envelope = self.read_stored_block(block).await?;
        let slice = self.node.rows.blocking(move |_| {
            let range = from as usize..to as usize;
            let corrupt = |error: FragmentError| RpcError::remote(RemoteCode::Corrupt, error.to_string());
            if fragment::index_of(&envelope).is_some() {
                let out_of_range =
                    || RpcError::remote(RemoteCode::Unsupported, "this node's fragment lacks those bytes");
                return fragment::slice_of(&envelope, &range).map_err(corrupt)?.ok_or_else(out_of_range);
            }
            let plain = block::plain(&envelope, MAX_BLOCK_SIZE).map_err(|error| corrupt(error.into()))?;
            slice::cut(&plain, &range)
                .ok_or_else(|| RpcError::bad_request(format!("block {block} has no slice {from}..{to}")))
        });
        Ok((message::encode(&()), Body::from(Bytes::from(slice.await?))))
    }

    pub(super) async fn find_block(&self, request: Request<FindBlock>) -> HandlerResult {
        let block = request.message.block;
        let location = self.node.blocks.locate(block).await?.filter(|at| at.fragment.is_none());
        let location = location.ok_or_else(|| not_stored(block))?;
        let found = self.node.blocks.store.find(&block, &location).await?;
        let Some((file, at, len, crc)) = found else {
            return Err(RpcError::remote(
                RemoteCode::Unsupported,
                "the block cannot be read directly from disk; request it by RPC",
            ));
        };
        reply(&FoundBlock { file, at, len, crc })
    }

    /// Reads a block's envelope or fragment. If the copy is lost, queues the block to be fetched from another node.
    pub(super) async fn read_stored_block(&self, block: Hash) -> Result<Bytes, RpcError> {
        let mut location = self.node.blocks.locate(block).await?.ok_or_else(|| not_stored(block))?;
        let mut read = self.node.blocks.store.get(&block, &location).await;
        if read.as_ref().is_err_and(BlockError::is_lost_copy) {
            // The block may have been moved between the index lookup and the read.
            let current = self.node.blocks.locate(block).await?.ok_or_else(|| not_stored(block))?;
            if current != location {
                location = current;
                read = self.node.blocks.store.get(&block, &location).await;
            }
        }
        let (store, Err(error)) = (&self.node.blocks.store, &read) else { return Ok(read?) };
        // Callers must treat a bad sector as a corrupt copy, or they would wait forever for a block that no node can read.
        let has_bad_sector =
            matches!(error, BlockError::Io { .. }) && store.has_bad_sector(block, location).await?;
        if has_bad_sector || error.is_lost_copy() || !store.is_readable(&location) {
            tracing::warn!(%block, %error, "this node's copy of a block is lost; fetching it from another node");
            block_copies::queue_for_resync(&self.background, vec![block]).await?;
        }
        if has_bad_sector { Err(RpcError::remote(RemoteCode::Corrupt, error.to_string())) } else { Ok(read?) }
    }

    /// Reports this node's readable share of each block.
    pub(super) async fn have_blocks(&self, Request { message, .. }: Request<HaveBlocks>) -> HandlerResult {
        check_at_most(message.blocks.len(), MAX_QUERY_BLOCKS, "blocks")?;
        let shares = self.node.blocking(move |node| {
            let view = node.rows.engine.snapshot();
            let held = |block: &Hash| Ok(node.blocks.readable_share(block, indexed_location(&*view, block)?));
            message.blocks.iter().map(held).collect::<Result<Vec<Share>, RpcError>>()
        });
        reply(&HaveBlocksReply::of(&shares.await?))
    }

    pub(super) async fn read_incomplete(&self, _: Request<ReadIncomplete>) -> HandlerResult {
        /// Half of the callers' deadline, so that scans do not pile up when they retry.
        const TIME_LIMIT: Duration = Duration::from_secs(5);
        let found = self.node.blocking(|node| {
            Ok(backlog::incomplete_partitions(node, &*node.rows.engine.snapshot(), TIME_LIMIT)?)
        });
        let mut incomplete = found.await?;
        incomplete.extend(self.node.control.not_serving());
        // After a disaster recovery, report all partitions until the node has verified its data, because the resync queue may not list every
        // missing block.
        if self.background.verification.is_required() {
            incomplete.extend(self.node.control.cluster.layout().current.partitions_of(self.node.id));
        }
        reply(&incomplete)
    }

    pub(super) async fn read_ahead(&self, request: Request<ReadAhead>) -> HandlerResult {
        reply(&read_ahead::respond(&self.node, request.message.from).await?)
    }

    /// Queues a check of a block whose copy a gateway found missing or corrupt.
    pub(super) async fn report_block(&self, Request { message, .. }: Request<ReportBlock>) -> HandlerResult {
        self.node.control.check_placement(&placement_hash_of_block(&message.block))?;
        block_copies::queue_for_resync(&self.background, vec![message.block]).await?;
        reply(&())
    }
}

/// Relays a block to a node, and retries transient errors. No attempt starts after `deadline`.
async fn relay_to(
    cluster: &Arc<Cluster>,
    epoch: u64,
    node: NodeId,
    put: &PutBlock,
    envelope: &Bytes,
    deadline: Duration,
) {
    for attempt in 1.. {
        let body = Body::from(envelope.clone());
        let Err(error) = cluster.call_at(epoch, node, put, body, CALL_DEADLINE).await else { return };
        let remaining = deadline.saturating_sub(cluster.env().now());
        let pause = RELAY_BACKOFF.wait(attempt);
        if !error.is_transient() || remaining <= pause {
            tracing::debug!(block = %put.block, node = %node.short(), %error, "cannot relay a block");
            return;
        }
        tokio::time::sleep(pause).await;
    }
}

fn not_stored(block: Hash) -> RpcError {
    RpcError::remote(RemoteCode::NotFound, format!("block {block} is not stored on this node"))
}

/// Fails if a reference has been deleted. Its version was garbage collected as abandoned and can never be written again.
fn refuse_deleted(refused: &[Hash]) -> Result<(), RpcError> {
    let Some(block) = refused.first() else { return Ok(()) };
    let text =
        format!("the reference to block {block} was deleted: its version was garbage collected as abandoned");
    Err(RpcError::remote(RemoteCode::Conflict, text))
}

/// Decodes a reference row. Its block must be `expected`, if given.
fn check_reference(row: &RowBytes, expected: Option<Hash>) -> Result<BlockRefRow, RpcError> {
    if row.table != TableId::BlockRef {
        return Err(RpcError::bad_request("the reference is not a block reference row"));
    }
    let row: BlockRefRow = codec::decode(&row.bytes).map_err(|e| RpcError::bad_request(e.to_string()))?;
    if expected.is_some_and(|block| block != row.block) {
        return Err(RpcError::bad_request("the reference is to another block"));
    }
    Ok(row)
}
