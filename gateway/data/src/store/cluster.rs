//! [`Store`] over the real storage nodes. Each method is one call of `proto`, which implements quorums, retries and
//! hedging.

use super::error::{to_block_put_error, to_store_error};
use super::feed::{ClusterFeeds, FeedStore, Receipt};
use super::items::K2vStore;
use super::local::LocalBlockReader;
use super::verify::{ExpectedBlock, KeyExposure};
use super::{
    Conditional, ConditionalError, EarlyRow, Put, RefusedWrite, Replies, SingleBlockWrite, Store, StoreError,
    StoredRow, WriteOutcome,
};
use crate::limits::DomainConfig;
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::cache::ReadCache;
use hayloft_common::capability::{Capability, UpgradeRequired};
use hayloft_common::cas::{CasRow, IdempotencyToken, Lineage, RowStamp, Wanted};
use hayloft_common::crypt::{BlockKey, PLAINTEXT};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, ConsistencyMode, write_quorum};
use hayloft_common::schema::{BlockEntry, ObjectRow, TableId, placement_hash_of, placement_hash_of_block};
use hayloft_common::stamp::{HybridClock, Stamp};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_common::{block, slice};
use hayloft_proto::cluster::Cluster;
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::message::Message;
use hayloft_proto::message::block::{GetSlice, PutBlock, PutWhole, ReportBlock};
use hayloft_proto::message::table::{
    IndexCounters, ListKeys, ListKeysReply, ReadCounters, ReadFolders, ReadFoldersReply, ReadRange,
    ReadRangeReply, ReadRow, RowBytes, RowOutcome, WriteMode, WriteRows, WriteRowsReply,
};
use hayloft_proto::quorum::cas::{self, CasCause, CasError, Operation, StepOutcome};
use hayloft_proto::quorum::k2v::K2v;
use hayloft_proto::quorum::references::{self, RefPurpose};
use hayloft_proto::quorum::relay::Relay;
use hayloft_proto::quorum::stragglers::Stragglers;
use hayloft_proto::quorum::{self, EarlyRead, QuorumError, Verdict, distance, fetch, space};
use hayloft_proto::roster::trust::Trust;
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::flow_control::{Direction, Flow};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Block writes still pending to one slow node (stragglers) may hold at most the block memory divided by this value.
const STRAGGLER_DIVISOR: usize = 12;

/// The storage nodes of a cluster.
pub struct ClusterStore {
    cluster: Arc<Cluster>,
    relay: Relay,
    k2v: Arc<K2v>,
    feeds: ClusterFeeds,
    local_reader: LocalBlockReader,
    key_exposure: KeyExposure,
}

impl ClusterStore {
    pub fn new(cluster: Arc<Cluster>, config: &DomainConfig) -> Self {
        let stragglers = Stragglers::new(config.block_ram_buffer_max / STRAGGLER_DIVISOR);
        let relay = Relay::new(cluster.clone(), config.block_relay, Arc::new(stragglers));
        let k2v = K2v::new(cluster.clone(), config.k2v.max_polls);
        let feeds = ClusterFeeds::new(cluster.clone());
        let local_reader = LocalBlockReader::default();
        cluster.pool().cache().reset(config.cache);
        Self { cluster, relay, k2v, feeds, local_reader, key_exposure: KeyExposure::default() }
    }

    async fn check_space(&self, placement: &Hash, rows: &[RowBytes]) -> Result<(), StoreError> {
        space::check(&self.cluster, placement, rows).await.map_err(to_store_error)
    }

    fn spend(&self, block: &Hash, envelope: &Bytes) {
        space::spend(&self.cluster, &placement_hash_of_block(block), envelope.len());
    }

    /// Fetches a valid copy of a block, or rebuilds it from fragments.
    async fn fetch_valid(&self, block: Hash, expected: ExpectedBlock) -> Result<Bytes, StoreError> {
        let (max, open) = (expected.stored_len() + block::OVERHEAD, |envelope| expected.open(envelope));
        let found = fetch::block(&self.cluster, block, max, None, open).await.map_err(to_store_error)?;
        self.report(block, found.bad);
        Ok(found.value)
    }

    /// Tells nodes that their copy of a block is missing or bad.
    fn report(&self, block: Hash, nodes: Vec<NodeId>) {
        for node in nodes {
            let cluster = self.cluster.clone();
            self.cluster.env().spawn("report of a bad block", async move {
                let report = ReportBlock { block };
                if let Err(error) = cluster.call(node, &report, Body::empty(), CALL_DEADLINE).await {
                    tracing::debug!(%block, node = %node.short(), %error, "cannot report a corrupt block to its storage node");
                }
            });
        }
    }
}

/// The layout before a read. Comparing it with the layout afterwards shows whether later reads will see what the replies agree on.
struct LayoutAtRead {
    cluster: Arc<Cluster>,
    placement: Hash,
    before: Arc<ActiveLayout>,
}

impl LayoutAtRead {
    fn new(cluster: &Arc<Cluster>, placement: Hash) -> Self {
        Self { cluster: cluster.clone(), placement, before: cluster.layout() }
    }

    fn replies<R>(&self, replies: Vec<(NodeId, R)>) -> Replies<R> {
        let from_write_quorum = self.are_write_quorum(replies.len());
        let (nodes, all) = replies.into_iter().unzip();
        Replies { nodes, ..Replies::new(all, from_write_quorum) }
    }

    /// See [`Replies::from_write_quorum`]. If the epoch is unchanged, the read used this layout.
    fn are_write_quorum(&self, replies: usize) -> bool {
        let layout = self.cluster.layout();
        let sets = layout.write_sets(layout.partition_of(&self.placement)).unwrap_or_default();
        let [set] = &sets[..] else { return false };
        layout.epoch() == self.before.epoch()
            && replies >= write_quorum(ConsistencyMode::Consistent, set.len())
    }
}

fn newest(reply: &WriteRowsReply) -> Option<Stamp> {
    let stamp = |outcome: &RowOutcome| match outcome {
        RowOutcome::Outdated(stamp) => Some(*stamp),
        // `TooLarge` does not apply to object rows.
        RowOutcome::Written | RowOutcome::TooLarge => None,
    };
    reply.outcomes.iter().filter_map(stamp).max()
}

/// Sends `message` to a read quorum of `placement`.
async fn read<M: Message>(
    cluster: &Arc<Cluster>,
    placement: Hash,
    message: M,
) -> Result<Replies<M::Reply>, StoreError> {
    let layout_at_read = LayoutAtRead::new(cluster, placement);
    let replies = quorum::read(cluster, placement, message).await.map_err(to_store_error)?;
    Ok(layout_at_read.replies(replies))
}

struct PendingRow {
    layout_at_read: LayoutAtRead,
    read: EarlyRead<ReadRow>,
}

#[async_trait]
impl EarlyRow for PendingRow {
    async fn first(&mut self) -> Result<StoredRow, StoreError> {
        let (_, reply) = self.read.first().await.map_err(to_store_error)?;
        Ok(reply.row.as_ref().map(|row| row.to_vec()))
    }

    async fn quorum(self: Box<Self>) -> Result<Replies<StoredRow>, StoreError> {
        let replies = self.read.quorum().await.map_err(to_store_error)?;
        Ok(self.layout_at_read.replies(replies).into())
    }
}

fn to_conditional_error(cas_error: CasError) -> ConditionalError {
    let error = match cas_error.why {
        CasCause::Nodes(error) => to_store_error(error),
        CasCause::Contended => StoreError::Contended,
        why @ CasCause::Row(_) => StoreError::Damaged(why.to_string()),
    };
    ConditionalError { error, maybe_written: cas_error.maybe_written }
}

struct ConditionalCalls {
    operation: Operation,
    cluster: Arc<Cluster>,
    placement: Hash,
}

#[async_trait]
impl Conditional for ConditionalCalls {
    fn row(&self) -> Option<&CasRow> {
        self.operation.row()
    }

    fn stamp(&self) -> Stamp {
        self.operation.stamp()
    }

    fn row_stamp(&self) -> Stamp {
        self.operation.row_stamp()
    }

    fn has_sent_attempt(&self) -> bool {
        self.operation.has_sent_attempt()
    }

    fn set_compensating_rows(&mut self, rows: Vec<ObjectRow>) {
        self.operation.set_compensating_rows(rows);
    }

    fn allow_reapply(&mut self) {
        self.operation.allow_reapply();
    }

    fn set_token(&mut self, token: IdempotencyToken) {
        self.operation.set_token(token);
    }

    async fn prepare(&mut self) -> Result<StepOutcome, ConditionalError> {
        self.operation.prepare().await.map_err(to_conditional_error)
    }

    async fn read(&mut self) -> Result<(RowStamp, Lineage), ConditionalError> {
        self.operation.read().await.map_err(to_conditional_error)
    }

    async fn write(
        &mut self,
        rows: Vec<RowBytes>,
        events: Vec<RowBytes>,
    ) -> Result<StepOutcome, ConditionalError> {
        let maybe_written = self.operation.has_sent_attempt();
        let checked = space::check(&self.cluster, &self.placement, &rows).await;
        checked.map_err(|error| ConditionalError { error: to_store_error(error), maybe_written })?;
        self.operation.write(rows, events).await.map_err(to_conditional_error)
    }

    fn receipt(&self) -> Option<Receipt> {
        self.operation.receipt()
    }

    async fn fail(&mut self) -> Result<StepOutcome, ConditionalError> {
        self.operation.fail().await.map_err(to_conditional_error)
    }
}

#[async_trait]
impl Store for ClusterStore {
    fn k2v(&self) -> &dyn K2vStore {
        &*self.k2v
    }

    fn feeds(&self) -> &dyn FeedStore {
        &self.feeds
    }

    fn partition_of(&self, placement: &Hash) -> u16 {
        self.cluster.layout().partition_of(placement).0
    }

    fn layout(&self) -> Option<Arc<ActiveLayout>> {
        Some(self.cluster.layout())
    }

    fn cluster(&self) -> Option<Arc<Cluster>> {
        Some(self.cluster.clone())
    }

    fn is_encrypted(&self) -> bool {
        self.cluster.key_state().is_encrypted()
    }

    fn trust(&self) -> Option<&Trust> {
        Some(self.cluster.pool().trust())
    }

    fn has_keys(&self) -> bool {
        self.cluster.keys().is_ok()
    }

    fn accepts_plaintext(&self) -> bool {
        self.cluster.key_state().oldest == PLAINTEXT
    }

    fn require(&self, capability: Capability) -> Result<(), UpgradeRequired> {
        self.cluster.require(capability)
    }

    fn decides_reads(&self) -> bool {
        self.cluster.consistency_mode() == ConsistencyMode::Consistent
    }

    async fn write_rows(
        &self,
        placement: Hash,
        mode: WriteMode,
        rows: Vec<RowBytes>,
    ) -> Result<WriteOutcome, StoreError> {
        let verdict = |reply: &WriteRowsReply| match newest(reply) {
            Some(_) => Verdict::Reject,
            None => Verdict::Accept,
        };
        // A merge of objects is a repair, which makes nothing visible that was not.
        if mode == WriteMode::Put || rows.iter().any(|row| row.table != TableId::Object) {
            self.check_space(&placement, &rows).await?;
        }
        match quorum::write_rows(&self.cluster, placement, WriteRows::new(mode, rows), verdict).await {
            Ok(()) => Ok(WriteOutcome::Done),
            Err(QuorumError::Rejected { replies }) => {
                Ok(WriteOutcome::Outdated(replies.iter().filter_map(newest).max().unwrap_or_default()))
            }
            Err(error) => Err(to_store_error(error)),
        }
    }

    async fn put_rows(
        &self,
        placement: Hash,
        stamp: Stamp,
        rows: Vec<RowBytes>,
        events: Vec<RowBytes>,
    ) -> Result<Put, StoreError> {
        self.check_space(&placement, &rows).await?;
        cas::put(&self.cluster, placement, stamp, rows, events).await.map_err(to_store_error)
    }

    fn conditional(
        &self,
        clock: &HybridClock,
        read: ReadRow,
        wanted: Wanted,
        floor: Stamp,
        tried: Option<RefusedWrite>,
    ) -> Box<dyn Conditional> {
        let placement = placement_hash_of(&read.partition_key);
        let mut operation = Operation::new(&self.cluster, clock, read, wanted, tried);
        operation.raise_floor(floor);
        Box::new(ConditionalCalls { operation, cluster: self.cluster.clone(), placement })
    }

    async fn read_row(&self, request: ReadRow) -> Result<Replies<StoredRow>, StoreError> {
        self.read_row_early(request).quorum().await
    }

    fn read_row_early(&self, request: ReadRow) -> Box<dyn EarlyRow> {
        let placement = placement_hash_of(&request.partition_key);
        let layout_at_read = LayoutAtRead::new(&self.cluster, placement);
        Box::new(PendingRow { layout_at_read, read: quorum::read_early(&self.cluster, placement, request) })
    }

    async fn read_nearest_row(&self, request: ReadRow) -> Result<StoredRow, StoreError> {
        let reply =
            quorum::read_nearest(&self.cluster, placement_hash_of(&request.partition_key), request).await;
        Ok(reply.map_err(to_store_error)?.row.map(serde_bytes::ByteBuf::into_vec))
    }

    async fn read_range(&self, request: ReadRange) -> Result<Replies<ReadRangeReply>, StoreError> {
        read(&self.cluster, placement_hash_of(&request.partition_key), request).await
    }

    async fn read_folders(&self, request: ReadFolders) -> Result<Replies<ReadFoldersReply>, StoreError> {
        let (placement, range) = (placement_hash_of(&request.range.partition_key), request.range.clone());
        // A node whose release is not known yet may still refuse the message.
        if self.require(Capability::FolderSkipping).is_ok() {
            let layout_at_read = LayoutAtRead::new(&self.cluster, placement);
            match quorum::read(&self.cluster, placement, request).await {
                Ok(replies) => return Ok(layout_at_read.replies(replies)),
                Err(error) if error.is_unsupported() => {}
                Err(error) => return Err(to_store_error(error)),
            }
        }
        Ok(self.read_range(range).await?.map(|page| ReadFoldersReply::new(page, Vec::new())))
    }

    async fn list_keys(&self, request: ListKeys) -> Result<Replies<ListKeysReply>, StoreError> {
        read(&self.cluster, placement_hash_of(&request.partition_key), request).await
    }

    async fn read_counters(&self, partition_key: Vec<u8>) -> Result<Vec<IndexCounters>, StoreError> {
        let placement = placement_hash_of(&partition_key);
        Ok(read(&self.cluster, placement, ReadCounters { partition_key }).await?.all)
    }

    async fn put_block(&self, block: Hash, reference: RowBytes, envelope: Bytes) -> Result<(), StoreError> {
        self.spend(&block, &envelope);
        self.relay
            .put(PutBlock::new(block, reference), envelope)
            .await
            .map_err(|error| to_block_put_error(&self.cluster.layout(), error))
    }

    async fn put_with_block(
        &self,
        rows: SingleBlockWrite,
        put: PutBlock,
        envelope: Bytes,
    ) -> Result<Put, StoreError> {
        self.spend(&put.block, &envelope);
        self.check_space(&rows.place, &rows.write.rows).await?;
        let put = cas::put_with_block(&self.relay, rows, put, envelope).await;
        put.map_err(|error| to_block_put_error(&self.cluster.layout(), error))
    }

    fn is_single_node(&self) -> bool {
        self.cluster.layout().current.storage_nodes().len() == 1
    }

    async fn put_single_block_object(
        &self,
        placement: Hash,
        write: WriteRows,
        block: Hash,
        reference: RowBytes,
        envelope: Bytes,
    ) -> Result<Option<Put>, StoreError> {
        let layout = self.cluster.layout();
        let node_of = |placement: &Hash| match &layout.write_sets(layout.partition_of(placement)).ok()?[..] {
            [set] if set.len() == 1 => set.first().copied(),
            _ => None,
        };
        let Some(node) =
            node_of(&placement).filter(|node| node_of(&placement_hash_of_block(&block)) == Some(*node))
        else {
            return Ok(None);
        };
        self.spend(&block, &envelope);
        let put = PutBlock { reader: Some(node), ..PutBlock::new(block, reference) };
        let message = PutWhole { put, write };
        let (bytes, body) = (envelope.len(), Body::from(envelope));
        let admission = self.relay.admit(&block, bytes).await;
        let result = self.cluster.call_at(layout.epoch, node, &message, body, CALL_DEADLINE).await;
        if result.is_ok() {
            admission.delivered(bytes);
        }
        match result {
            Ok((reply, _)) => Ok(Some(match newest(&reply) {
                Some(newest) => Put::Outdated { newest, tried: None },
                None => Put::Done([reply.feed].into_iter().collect()),
            })),
            Err(error) if error.maybe_executed() => Err(StoreError::Unavailable(error.to_string())),
            Err(_) => Ok(None),
        }
    }

    fn round_trip(&self, block: &Hash, direction: Direction) -> Option<Duration> {
        distance::round_trip(&self.cluster, block, direction)
    }

    fn cache(&self) -> Option<ReadCache> {
        Some(self.cluster.pool().cache().clone())
    }

    fn needs_hash(&self) -> bool {
        self.cluster.pool().trust().roster().is_some_and(|roster| self.key_exposure.is_possible(&roster))
    }

    fn flow(&self) -> Arc<Flow> {
        self.cluster.pool().flow().clone()
    }

    fn has_coding(&self) -> bool {
        self.cluster.layout().newest().parameters.coding
    }

    async fn refer_blocks(
        &self,
        placement: Hash,
        references: Vec<RowBytes>,
        purpose: RefPurpose,
    ) -> Result<Vec<Hash>, StoreError> {
        references::write(&self.cluster, placement, references, purpose).await.map_err(to_store_error)
    }

    async fn get_block(&self, block: Hash, max: usize) -> Result<Bytes, StoreError> {
        // In an encrypted cluster, verify the hash even on a local read: nodes are not trusted, so the node's checksum is not
        // enough.
        let local = ExpectedBlock { hash: self.is_encrypted().then_some(block), key: None, len: max };
        if let Some(plain) = self.local_reader.get(&self.cluster, block, local).await {
            return Ok(plain);
        }
        self.fetch_valid(block, ExpectedBlock { hash: Some(block), ..local }).await
    }

    async fn get_decrypted(&self, block: Hash, key: BlockKey, len: usize) -> Result<Bytes, StoreError> {
        let expected = ExpectedBlock { hash: self.needs_hash().then_some(block), key: Some(key), len };
        if let Some(plain) = self.local_reader.get(&self.cluster, block, expected).await {
            return Ok(plain);
        }
        self.fetch_valid(block, expected).await
    }

    async fn get_slice(&self, block: BlockEntry, range: Range<usize>) -> Result<Bytes, StoreError> {
        let (hash, len) = (block.hash, block.stored_len());
        let key = block.key.filter(|key| key.can_authenticate(&range) && !self.needs_hash());
        let verify = |found: Bytes| {
            if key.is_some_and(|key| key.authenticates(&found, &range)) {
                return Ok(found);
            }
            slice::verify(&found, &hash, len, &range)
                .map(Bytes::from)
                .map_err(|e| RpcError::remote(RemoteCode::Corrupt, e.to_string()))
        };
        let request = GetSlice {
            block: hash,
            from: range.start as u32,
            to: range.end as u32,
            may_omit_proof: key.is_some(),
        };
        let found = fetch::slice(&self.cluster, request, slice::max_size(&range), verify);
        let found = found.await.map_err(to_store_error)?;
        self.report(hash, found.bad);
        Ok(found.value)
    }
}
