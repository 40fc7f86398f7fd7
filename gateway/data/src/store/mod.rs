//! The data layer's interface to the storage nodes. Each method is one quorum operation, or fetches one valid copy of a block.
//!
//! [`cluster::ClusterStore`] implements it; tests use in-memory replicas that can be stale or down. Retries after a layout change and hedging
//! happen below this interface, and replies are merged above it.
//!
//! Object and alias rows can also be written conditionally ([`Store::conditional`]). Every plain write of such a row goes through
//! [`Store::put_rows`], which tracks the nodes that may have stored it. A retry can then check whether the first attempt took effect,
//! instead of applying the write twice.

use crate::error::DomainError;
pub mod cluster;
mod error;
pub mod feed;
pub mod items;
mod local;
pub mod points;
pub mod reachable;
pub mod read_only;
mod refusing;
pub mod undo;
mod verify;

use async_trait::async_trait;
use bytes::Bytes;
pub use error::StoreError;
use feed::{FeedStore, Receipt};
use hayloft_common::cache::ReadCache;
use hayloft_common::capability::{Capability, UpgradeRequired};
use hayloft_common::cas::{CasRow, Evidence, IdempotencyToken, Lineage, RowStamp, Wanted};
use hayloft_common::codec;
use hayloft_common::crypt::BlockKey;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::ActiveLayout;
use hayloft_common::schema::{BlockEntry, ObjectRow, Row};
use hayloft_common::stamp::{HybridClock, Stamp};
use hayloft_proto::cluster::Cluster;
use hayloft_proto::message::block::PutBlock;
use hayloft_proto::message::table::{
    IndexCounters, ListKeys, ListKeysReply, ReadFolders, ReadFoldersReply, ReadRange, ReadRangeReply,
    ReadRow, ReadRowReply, RowBytes, WriteMode, WriteRows,
};
use hayloft_proto::quorum::cas::StepOutcome;
pub use hayloft_proto::quorum::cas::{Put, RefusedWrite, SingleBlockWrite};
pub use hayloft_proto::quorum::references::RefPurpose;
use hayloft_proto::roster::trust::Trust;
use hayloft_proto::transport::flow_control::{Direction, Flow};
use items::K2vStore;
use serde_bytes::ByteBuf;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The outcome of a write that enough nodes answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The rows are durable on a write quorum of each replica set.
    Done,
    /// The nodes hold a newer row (mode `Put` only). The caller should retry with a stamp above this one. Some nodes may have
    /// stored the rows.
    Outdated(Stamp),
}

/// Why a step of a conditional write got no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{error}")]
pub struct ConditionalError {
    pub error: StoreError,
    /// Whether the write may have taken effect, or may still. If false, it never will.
    pub maybe_written: bool,
}

impl From<ConditionalError> for DomainError {
    fn from(failed: ConditionalError) -> Self {
        match failed {
            ConditionalError { error: StoreError::Contended, maybe_written: true } => Self::AmbiguousConflict,
            ConditionalError { error: error @ StoreError::NoSpace(_), maybe_written: true } => {
                Self::from(error).after_effect()
            }
            ConditionalError { error, maybe_written: true } => Self::outcome_unknown(error),
            ConditionalError { error, .. } => error.into(),
        }
    }
}

/// A conditional write of one row across its attempts: see [`hayloft_proto::quorum::cas::Operation`].
#[async_trait]
pub trait Conditional: Send + Sync {
    /// The row as a quorum holds it, tombstones included.
    fn row(&self) -> Option<&CasRow>;

    /// The ballot of the current attempt. The new row must carry it as its stamp.
    fn stamp(&self) -> Stamp;

    /// See [`hayloft_common::cas::Proposer::row_stamp`].
    fn row_stamp(&self) -> Stamp;

    /// Whether some node may hold the row of an earlier attempt. If so, the next attempt cannot reuse an unversioned version id.
    fn has_sent_attempt(&self) -> bool;

    /// See [`hayloft_proto::quorum::cas::Operation::set_compensating_rows`].
    fn set_compensating_rows(&mut self, rows: Vec<ObjectRow>);

    /// Sets the request's idempotency token. Call this before `prepare`. See [`hayloft_common::cas::IdempotencyToken`].
    fn set_token(&mut self, token: IdempotencyToken);

    /// See [`hayloft_common::cas::Proposer::allow_reapply`].
    fn allow_reapply(&mut self);

    /// Runs the prepare phase, which reads the current row. One round trip.
    async fn prepare(&mut self) -> Result<StepOutcome, ConditionalError>;

    /// See [`hayloft_proto::quorum::cas::Operation::read`].
    async fn read(&mut self) -> Result<(RowStamp, Lineage), ConditionalError>;

    /// Writes the row and its companion rows, after the caller has found that the condition holds. One round trip.
    async fn write(
        &mut self,
        rows: Vec<RowBytes>,
        events: Vec<RowBytes>,
    ) -> Result<StepOutcome, ConditionalError>;

    /// See [`hayloft_proto::quorum::cas::Operation::receipt`].
    fn receipt(&self) -> Option<Receipt>;

    /// Makes a failed condition final. Takes one round trip to rewrite the row, or none if the row is already known to be committed.
    async fn fail(&mut self) -> Result<StepOutcome, ConditionalError>;
}

/// The replies of a read quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replies<T> {
    pub all: Vec<T>,
    /// Whether every later read will see what these replies agree on: they come from a write quorum, and the rows have only one replica set.
    /// False when in doubt.
    ///
    /// With `n` copies, the read quorum is `r = ceil(n / 2)` and the write quorum `w = n + 1 - r`. For odd `n` they are equal, so agreement is
    /// proof. For even `n`, `r = w - 1`, and the other `r` nodes form a read quorum that may lack the data. During a layout change, reads move
    /// to another replica set, which may not have it yet.
    pub from_write_quorum: bool,
    /// For a read of one row, the evidence of each reply. A page carries its own.
    pub evidence: Vec<Evidence>,
    /// The nodes that replied. Empty for a test store.
    pub nodes: Vec<NodeId>,
}

impl<T> Replies<T> {
    pub fn new(all: Vec<T>, from_write_quorum: bool) -> Self {
        Self { all, from_write_quorum, evidence: Vec::new(), nodes: Vec::new() }
    }

    pub(crate) fn map<U>(self, convert: impl FnMut(T) -> U) -> Replies<U> {
        let Self { all, from_write_quorum, evidence, nodes } = self;
        Replies { all: all.into_iter().map(convert).collect(), from_write_quorum, evidence, nodes }
    }
}

impl From<Replies<ReadRowReply>> for Replies<StoredRow> {
    fn from(Replies { all, from_write_quorum, nodes, .. }: Replies<ReadRowReply>) -> Self {
        let split =
            |reply: ReadRowReply| (reply.row.map(ByteBuf::into_vec), reply.evidence.unwrap_or_default());
        let (all, evidence) = all.into_iter().map(split).unzip();
        Self { all, from_write_quorum, evidence, nodes }
    }
}

/// An encoded row of one node; `None` if it never had one.
pub type StoredRow = Option<Vec<u8>>;

/// A quorum read in progress.
#[async_trait]
pub trait EarlyRow: Send {
    /// The first reply, which may be stale.
    async fn first(&mut self) -> Result<StoredRow, StoreError>;
    /// The replies of a read quorum.
    async fn quorum(self: Box<Self>) -> Result<Replies<StoredRow>, StoreError>;
}

/// The storage nodes. `placement` is the hash of the rows' partition key.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// The partition that a placement hash maps to. Callers use it to batch writes by partition.
    fn partition_of(&self, placement: &Hash) -> u16;

    /// The cluster's layout. `None` for a test store.
    fn layout(&self) -> Option<Arc<ActiveLayout>> {
        None
    }

    /// The cluster whose nodes report changes to what this store reads. `None` for a test store, and for stores of stale or past rows.
    fn cluster(&self) -> Option<Arc<Cluster>> {
        None
    }

    /// Whether a capability may be used now. A test store allows all capabilities.
    fn require(&self, _capability: Capability) -> Result<(), UpgradeRequired> {
        Ok(())
    }

    /// Whether the cluster is encrypted. Rows are then encrypted below this interface, and blocks must be encrypted above it.
    fn is_encrypted(&self) -> bool {
        false
    }

    /// This gateway's credentials and roster. `None` for a test store.
    fn trust(&self) -> Option<&Trust> {
        None
    }

    /// False while a gateway of an encrypted cluster waits for the keys.
    fn has_keys(&self) -> bool {
        true
    }

    /// Whether some rows may be stored in plaintext: the cluster is not encrypted, or its conversion is unfinished.
    fn accepts_plaintext(&self) -> bool {
        !self.is_encrypted()
    }

    /// Whether reads return only decided rows. False where reads are meant to work without a quorum.
    fn decides_reads(&self) -> bool {
        true
    }

    /// Writes rows of one partition in one transaction per node.
    async fn write_rows(
        &self,
        placement: Hash,
        mode: WriteMode,
        rows: Vec<RowBytes>,
    ) -> Result<WriteOutcome, StoreError>;

    /// A plain write of rows of one partition, all stamped `stamp`. At least the first row must support conditional writes. One round trip.
    async fn put_rows(
        &self,
        placement: Hash,
        stamp: Stamp,
        rows: Vec<RowBytes>,
        events: Vec<RowBytes>,
    ) -> Result<Put, StoreError>;

    /// Creates a conditional write of one row, with a ballot above `floor`. `wanted` is the part of the condition that nodes can check.
    /// `tried` is the refused plain write that it continues, if any.
    fn conditional(
        &self,
        clock: &HybridClock,
        read: ReadRow,
        wanted: Wanted,
        floor: Stamp,
        tried: Option<RefusedWrite>,
    ) -> Box<dyn Conditional>;

    async fn read_row(&self, read: ReadRow) -> Result<Replies<StoredRow>, StoreError>;

    fn read_row_early(&self, read: ReadRow) -> Box<dyn EarlyRow>;

    /// A row as one replica has it. Only for rows that the caller can verify.
    async fn read_nearest_row(&self, read: ReadRow) -> Result<StoredRow, StoreError> {
        self.read_row_early(read).first().await
    }

    async fn read_range(&self, read: ReadRange) -> Result<Replies<ReadRangeReply>, StoreError>;

    /// As [`Store::read_range`]. The replicas may skip rows.
    async fn read_folders(&self, read: ReadFolders) -> Result<Replies<ReadFoldersReply>, StoreError> {
        Ok(self.read_range(read.range).await?.map(|page| ReadFoldersReply::new(page, Vec::new())))
    }

    async fn list_keys(&self, list: ListKeys) -> Result<Replies<ListKeysReply>, StoreError>;

    async fn read_counters(&self, partition_key: Vec<u8>) -> Result<Vec<IndexCounters>, StoreError>;

    /// Stores an encoded block (`envelope`) and its reference row on a write quorum. Writes to slower nodes may keep the buffer alive after
    /// this returns. Fails with `Conflict` if any node reports a conflict.
    async fn put_block(&self, block: Hash, reference: RowBytes, envelope: Bytes) -> Result<(), StoreError>;

    /// As [`Store::put_block`] followed by [`Store::put_rows`], in as little as one round trip (`common/docs/single-block.md`). If the rows are
    /// outdated, the block is stored, and a retry needs a new version id.
    async fn put_with_block(
        &self,
        rows: SingleBlockWrite,
        put: PutBlock,
        envelope: Bytes,
    ) -> Result<Put, StoreError> {
        self.put_block(put.block, put.reference, envelope).await?;
        if !(rows.is_fresh)() {
            return Err(StoreError::Unavailable("the block was not stored in time".into()));
        }
        self.put_rows(rows.place, rows.stamp, rows.write.rows, rows.write.events).await
    }

    /// Whether one node stores everything, so that [`Store::put_single_block_object`] is worth trying.
    fn is_single_node(&self) -> bool {
        false
    }

    /// Atomically stores an envelope, its reference row and rows of the partition at `placement`. One round trip. Returns `None` if the operation is
    /// unsupported. Nothing is written in that case, or if the rows are outdated.
    async fn put_single_block_object(
        &self,
        _placement: Hash,
        _write: WriteRows,
        _block: Hash,
        _reference: RowBytes,
        _envelope: Bytes,
    ) -> Result<Option<Put>, StoreError> {
        Ok(None)
    }

    /// The round trip to the nodes that reading or writing `block` waits for. `None` for a test store.
    fn round_trip(&self, _block: &Hash, _direction: Direction) -> Option<Duration> {
        None
    }

    /// The cache that this store uses for rows, so that blocks can share it.
    fn cache(&self) -> Option<ReadCache> {
        None
    }

    /// Whether a block or a slice that decrypts must also match the block's hash.
    fn needs_hash(&self) -> bool {
        true
    }

    /// The flow control of the link to the storage nodes.
    fn flow(&self) -> Arc<Flow> {
        Arc::default()
    }

    /// Whether the newest layout stores the coded class with erasure coding.
    fn has_coding(&self) -> bool {
        false
    }

    /// Adds references to blocks of one partition, on a write quorum. Returns the blocks that must be put again before anything relies on the
    /// references. Fails with `Conflict` if any node reports a conflict.
    async fn refer_blocks(
        &self,
        placement: Hash,
        references: Vec<RowBytes>,
        purpose: RefPurpose,
    ) -> Result<Vec<Hash>, StoreError>;

    /// Fetches the block with the hash `block`, at most `max` bytes, from the nearest node that has a good copy. For an encrypted
    /// block, returns the ciphertext.
    async fn get_block(&self, block: Hash, max: usize) -> Result<Bytes, StoreError>;

    /// The `len` plain bytes of an encrypted block, from the nearest node that has a good copy. Any SSE-C mask must be removed from `key`.
    async fn get_decrypted(&self, block: Hash, key: BlockKey, len: usize) -> Result<Bytes, StoreError> {
        let stored = self.get_block(block, key.stored_len()).await?;
        key.decrypt(stored, len).map_err(|error| StoreError::Damaged(format!("block {block}: {error}")))
    }

    /// A range of what [`Store::get_block`] returns, verified, from the nearest node that has a good copy. The range must support a
    /// verified slice (`common::slice`). If `block` has its key, the node may need to read only the range.
    async fn get_slice(&self, block: BlockEntry, range: Range<usize>) -> Result<Bytes, StoreError> {
        let plain = self.get_block(block.hash, block.stored_len()).await?;
        let short = || {
            StoreError::Damaged(format!(
                "block {} is shorter than the length recorded in its object",
                block.hash
            ))
        };
        if range.end <= plain.len() { Ok(plain.slice(range)) } else { Err(short()) }
    }

    fn k2v(&self) -> &dyn K2vStore;

    fn feeds(&self) -> &dyn FeedStore;
}

/// Encodes a row for a write.
pub fn row_bytes<R: Row>(row: &R) -> RowBytes {
    RowBytes { table: R::TABLE, bytes: codec::encode(row) }
}
