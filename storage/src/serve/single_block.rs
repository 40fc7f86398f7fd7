//! Handlers that overlap the write of an object's rows with the put of its only block (`common/docs/single-block.md`).
//!
//! To *stage* the rows is to save them in the block's redo record, so that the block's sync also makes them durable.

use super::{HandlerResult, Request, Service, reply};
use crate::arrivals::Arrival;
use crate::node::Rows;
use crate::tables::Overlay;
use crate::write_ahead::RedoGuard;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::schema::{ObjectRow, Row as _, TableId, placement_hash_of, placement_hash_of_block};
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::Senders;
use hayloft_proto_rpc::message::block::{AwaitBlock, PutBlock, WriteAfterBlock};
use hayloft_proto_rpc::message::table::{WriteMode, WriteRows};
use hayloft_proto_rpc::quorum::cas;
use hayloft_proto_rpc::transport::body::Body;
use tokio::sync::RwLockReadGuard;

fn is_put_of_object(write: &WriteRows) -> bool {
    write.mode == WriteMode::Put && write.rows.first().is_some_and(|row| row.table == TableId::Object)
}

/// The partition key of the object.
fn shard_of(write: &WriteRows) -> Option<Vec<u8>> {
    codec::decode::<ObjectRow>(&write.rows.first()?.bytes).ok().map(|row| row.partition_key())
}

impl Service {
    /// Registers an incoming put that includes rows, so that other requests can await its block. Clears `put.write` unless the rows will be staged.
    pub(super) fn begin_arrival(
        &self,
        peer: NodeId,
        put: &mut PutBlock,
    ) -> Result<Option<Arrival>, RpcError> {
        let Some(write) = put.write.take() else { return Ok(None) };
        self.authorize(peer, Senders::Gateways, "a client's write")?;
        let is_staging = self.can_stage(&put.block, &write);
        let arrival = self.node.blocks.arrivals.begin(write.digest(), is_staging, self.node.env.now());
        put.write = is_staging.then_some(write);
        Ok(Some(arrival))
    }

    /// Whether the rows may be staged in the block's redo record.
    ///
    /// After a crash, the node cannot serve a staged row until it has copied the block to a write quorum. Staging must not reduce availability, so
    /// it requires that:
    /// - the row and the block have the same replicas;
    /// - a read of the row needs at least as many nodes as a write quorum anyway;
    /// - all replicas are up, because with one down, a full disk on another would block recovery.
    fn can_stage(&self, block: &Hash, write: &WriteRows) -> bool {
        let cluster = &self.node.control.cluster;
        let layout = cluster.layout();
        let nodes_of = |placement: Hash| {
            let [mut nodes] =
                <[_; 1]>::try_from(layout.write_sets(layout.partition_of(&placement)).ok()?).ok()?;
            nodes.sort_unstable();
            Some(nodes)
        };
        let Some(nodes) = shard_of(write).and_then(|shard| nodes_of(placement_hash_of(&shard))) else {
            return false;
        };
        is_put_of_object(write)
            && write.events.is_empty()
            && cluster.read_quorum(nodes.len()) >= cluster.write_quorum(nodes.len())
            && nodes.iter().all(|node| *node == self.node.id || cluster.pool().peer_stats(*node).connected)
            && nodes_of(placement_hash_of_block(block)) == Some(nodes)
            && self.check_write(&write.rows, &write.events).is_ok()
    }

    /// Whether the write's index shard has an open change feed. The write alone does not show this, because a gateway's first write to such a shard
    /// carries no event.
    ///
    /// Such a write must not be staged. Crash recovery could apply it after feed readers have passed its timestamp, and a node has no keys to
    /// encrypt a new event.
    pub(super) async fn is_feed_open(&self, write: &WriteRows) -> Result<bool, RpcError> {
        let Some(shard) = shard_of(write) else { return Ok(false) };
        let tables = self.node.rows.plane()?.tables;
        let read = move |rows: &Rows| {
            let view = rows.engine.snapshot();
            Ok(tables.feed_watermarks(&Overlay::new(&*view), &shard)?.is_open())
        };
        self.node.rows.read_inline(read).await
    }

    /// If a redo record holds `write`, returns guards that prevent a checkpoint past the record and a move of its block. The write then needs no
    /// sync, because a crash replays the record, and a later checkpoint or move syncs the metadata.
    pub(super) async fn pin_redo_record(
        &self,
        epoch: u64,
        write: &WriteRows,
    ) -> Option<(RedoGuard<'_>, RwLockReadGuard<'_, ()>)> {
        if !is_put_of_object(write) {
            return None;
        }
        let blocks = &self.node.blocks;
        let record = blocks.arrivals.record_of(|| write.digest(), epoch, self.node.env.now()).await?;
        let guard = Some(blocks.checkpoints.begin()).filter(|guard| guard.round() == record.round)?;
        let lock = blocks.locks.of(&record.block).try_read().ok()?;
        (blocks.locate(record.block).await.ok()? == Some(record.location)).then_some((guard, lock))
    }

    pub(super) async fn await_block(
        &self,
        Request { epoch, message, .. }: Request<AwaitBlock>,
    ) -> HandlerResult {
        if self.node.blocks.arrivals.wait_for_block(message.write, epoch, self.node.env.now()).await {
            return reply(&());
        }
        Err(RpcError::remote(RemoteCode::NotFound, "the block has not arrived on this node"))
    }

    pub(super) async fn write_after_block(&self, request: Request<WriteAfterBlock>) -> HandlerResult {
        let Request { epoch, peer, protocol, message, time_left, .. } = request;
        cas::await_quorum(&self.node.control.cluster, epoch, &message).await?;
        self.write_rows(Request {
            epoch,
            peer,
            protocol,
            message: message.write,
            body: Body::empty(),
            time_left,
            may_confirm: false,
        })
        .await
    }
}
