//! Writes and checks blocks on individual running nodes, without a quorum.

use super::block;
use crate::support::{SLOW_POLL, block_ref, poll_until, row_bytes};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::schema::{BlockOwner, BlockRefRow};
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::Message;
use hayloft_proto_rpc::message::block::PutBlock;
use hayloft_proto_rpc::message::table::{RowBytes, WriteMode, WriteRows};
use hayloft_proto_rpc::transport::body::Body;
use hayloft_storage::blocks::format::segment_path;
use hayloft_storage::blocks::{DiskAddress, Location};
use hayloft_storage::daemon::Running;
use hayloft_storage::disk::MemoryDisk;
use hayloft_storage::node::Node;
use std::sync::Arc;
use std::time::Duration;

/// Sends a request from a node to itself.
pub(crate) async fn call<M: Message>(
    node: &Node,
    request: &M,
    body: Body,
) -> Result<(M::Reply, Body), RpcError> {
    node.control.cluster.call(node.id, request, body, Duration::from_secs(20)).await
}

pub(crate) fn reference(hash: Hash, deleted: bool) -> RowBytes {
    let owner = BlockOwner::Object { bucket: BucketId::default(), shard: 0, key: "k".into() };
    row_bytes(&BlockRefRow { created_ms: 0, owner, ..block_ref(hash, 9, deleted) })
}

/// Puts a block with a reference on each of the nodes.
pub(crate) async fn put_on_all(running: &[Running], seed: u64, len: usize) -> Hash {
    let (hash, envelope) = block(seed, len);
    for one in running {
        put_on(&one.node, hash, envelope.clone()).await;
    }
    hash
}

pub(crate) async fn put_on(node: &Arc<Node>, hash: Hash, envelope: Bytes) {
    call(node, &PutBlock::new(hash, reference(hash, false)), Body::from(envelope)).await.unwrap();
}

/// Deletes the reference of a block on a node.
pub(crate) async fn drop_reference(node: &Arc<Node>, hash: Hash) {
    let message = WriteRows::new(WriteMode::Merge, vec![reference(hash, true)]);
    call(node, &message, Body::empty()).await.unwrap();
}

/// Removes a directory in which a running node may be creating files.
pub(crate) fn remove(dir: &std::path::Path) {
    while let Err(error) = std::fs::remove_dir_all(dir) {
        assert_eq!(error.kind(), std::io::ErrorKind::DirectoryNotEmpty, "{error}");
    }
}

/// Whether a node has a good copy.
pub(crate) async fn has(node: &Arc<Node>, hash: &Hash) -> bool {
    match node.blocks.locate(*hash).await.unwrap() {
        Some(location) => node.blocks.store.get(hash, &location).await.is_ok(),
        None => false,
    }
}

/// Waits until `done` holds, for a minute at most.
pub(crate) async fn until(what: &str, done: impl AsyncFnMut() -> bool) {
    assert!(poll_until(Duration::from_mins(1), SLOW_POLL, done).await, "timed out: {what}");
}

/// Waits until the node has good copies of all the blocks.
pub(crate) async fn until_has_all(node: &Arc<Node>, hashes: &[Hash]) {
    let mut at = 0;
    until("all blocks are there", async || {
        while at < hashes.len() && has(node, &hashes[at]).await {
            at += 1;
        }
        at == hashes.len()
    })
    .await;
}

/// The locations of those of the blocks that a node has indexed.
pub(crate) async fn locations(node: &Node, hashes: &[Hash]) -> Vec<Location> {
    let mut found = Vec::new();
    for hash in hashes {
        found.extend(node.blocks.locate(*hash).await.unwrap());
    }
    found
}

/// The segment and offset of a packed block.
pub(crate) async fn packed_at(node: &Node, hash: Hash) -> (u32, u64) {
    match node.blocks.locate(hash).await.unwrap().unwrap().place {
        DiskAddress::Packed { segment, offset } => (segment, offset.into()),
        DiskAddress::Plain => panic!("{hash} is not packed"),
    }
}

/// Flips a bit in byte `byte` of a packed block's record.
pub(crate) async fn corrupt_record(node: &Node, disk: &MemoryDisk, hash: Hash, byte: u64) {
    let (segment, offset) = packed_at(node, hash).await;
    assert!(disk.flip_bit(&segment_path(segment), 8 * (offset + byte)));
}
