//! Deletes the objects that arrived in a bucket after its deletion (`common/docs/garbage-collection.md`, "Deleted buckets").

use super::replicas::{call_all, members};
use super::version_liveness::write_merge;
use crate::meta::Space;
use crate::node::Node;
use crate::tables::stored::Stored;
use crate::workers::WorkerError;
use crate::workers::support::pull;
use hayloft_common::codec;
use hayloft_common::id::NodeId;
use hayloft_common::schema::{BucketRow, ObjectRow, ObjectState, Row as _, TableId, placement_hash_of};
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::feed::Shard;
use hayloft_proto_rpc::message::table::{MAX_OMITTED, ReadRange, RowBytes};
use std::sync::Arc;

const PAGE_ROWS: u32 = 500;

/// Empties the bucket whose tombstone is stored at `key`. All its replicas must have confirmed the tombstone at `epoch`.
///
/// Returns false if objects remain. Objects are deleted only if this node received the bucket's tombstone directly from a gateway, because a
/// tombstone copied from a peer could originate from a single faulty node.
pub(super) async fn sweep(node: &Arc<Node>, epoch: u64, key: Vec<u8>) -> Result<bool, WorkerError> {
    let stored = pull::read_blocking(node, move |node| {
        let Some(value) = node.rows.engine.get(Space::Table(TableId::Bucket), &key)? else { return Ok(None) };
        let stored = Stored::parse(TableId::Bucket, &key, &value)?;
        Ok(Some((stored.decode_short::<BucketRow>(&key)?, stored.direct)))
    });
    let Some((bucket, is_from_gateway)) = stored.await?.filter(|(bucket, _)| bucket.deleted) else {
        return Ok(false);
    };
    let layout = node.control.cluster.layout();
    for shard in Shard::all(&bucket) {
        let placement = placement_hash_of(&shard.partition_key());
        // Read every replica, because an object written after the deletion may have reached only one of them.
        for replica in members(&layout, layout.partition_of(&placement)) {
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                let tombstones;
                (tombstones, next) = tombstone_page(node, epoch, replica, shard, from).await?;
                if tombstones.is_empty() {
                    continue;
                }
                if !is_from_gateway {
                    return Ok(false);
                }
                let count = tombstones.len();
                write_merge(node, placement, tombstones).await?;
                tracing::info!(bucket = %bucket.id, count, "deleted objects that arrived in a deleted bucket");
            }
        }
    }
    Ok(true)
}

/// Tombstones for a page of one replica's objects, and the start of the next page.
async fn tombstone_page(
    node: &Arc<Node>,
    epoch: u64,
    replica: NodeId,
    shard: Shard,
    from: Vec<u8>,
) -> Result<(Vec<RowBytes>, Option<Vec<u8>>), RpcError> {
    let (table, partition_key) = (TableId::Object, shard.partition_key());
    let read = ReadRange { table, partition_key, from, to: None, limit: PAGE_ROWS, omit: MAX_OMITTED };
    let page = call_all(node, epoch, &[replica], &read).await?.pop();
    let page = page
        .filter(|page| page.next.as_ref().is_none_or(|next| next[..] > read.from[..]))
        .ok_or_else(|| RpcError::bad_request("a peer returned a page that does not advance"))?;
    let tombstones = page.rows.iter().filter_map(|row| tombstone_of(shard, row)).collect();
    Ok((tombstones, page.next.map(serde_bytes::ByteBuf::into_vec)))
}

/// Builds the tombstone for an object row. `None` if the row is already a tombstone, or is a version in a versioned bucket, which may be locked.
fn tombstone_of(shard: Shard, bytes: &[u8]) -> Option<RowBytes> {
    let row = codec::decode::<ObjectRow>(bytes).ok();
    let row = row.filter(|row| row.is_live() && row.is_current() && !row.has_version_row())?;
    let stamp = row.stamp.successor()?;
    let tombstone = ObjectRow::current(shard.bucket, shard.index, row.key, stamp, ObjectState::Tombstone);
    Some(RowBytes { table: TableId::Object, bytes: codec::encode(&tombstone) })
}
