//! Reads from other nodes, for both passes of a verification.

use crate::node::Node;
use crate::workers::WorkerError;
use crate::workers::gc::merge_copies;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::schema::Row;
use hayloft_proto_rpc::message::table::ReadRow;
use hayloft_proto_rpc::quorum;
use std::sync::Arc;
use std::time::Duration;

pub(super) const DEADLINE: Duration = Duration::from_secs(20);

/// A row merged from a read quorum.
pub(super) async fn read<R: Row>(
    node: &Arc<Node>,
    partition_key: Vec<u8>,
    sort_key: Vec<u8>,
) -> Result<Option<R>, WorkerError> {
    let placement = Hash::of(&partition_key);
    let query = ReadRow { table: R::TABLE, partition_key, sort_key };
    let replies = quorum::read(&node.control.cluster, placement, query).await.map_err(WorkerError::other)?;
    let copies = replies.into_iter().filter_map(|(_, reply)| reply.row).map(|row| codec::decode(&row));
    Ok(merge_copies(copies.collect::<Result<_, _>>().map_err(WorkerError::other)?))
}
