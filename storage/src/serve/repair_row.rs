//! Repair of corrupt rows: when a read finds one, it is replaced with another replica's copy.

use super::Service;
use crate::commit::Job;
use crate::node::{Node, Rows};
use hayloft_common::hash::Hash;
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::table::{ReadRow, RowBytes, WriteMode, WriteRows};
use hayloft_proto_rpc::transport::body::Body;

pub(super) fn is_damaged<T>(read: &Result<T, RpcError>) -> bool {
    matches!(read, Err(RpcError::Remote { code: RemoteCode::Corrupt, .. }))
}

impl Service {
    /// Replaces a corrupt row in the background. Does nothing if a repair is already running; the next read of the row tries again.
    pub(super) fn repair_row(&self, row: ReadRow) {
        let Ok(permit) = self.repairing_row.clone().try_acquire_owned() else { return };
        let node = self.node.clone();
        self.node.env.spawn("repair a row", async move {
            match replace(&node, &row).await {
                Ok(true) => tracing::warn!(
                    table = row.table.name(),
                    "replaced a corrupt row with another replica's copy"
                ),
                Ok(false) => tracing::error!(
                    table = row.table.name(),
                    key = hex::encode(&row.sort_key),
                    "a row is corrupt, and no other node has an intact copy"
                ),
                Err(error) => tracing::warn!(%error, "cannot replace a corrupt row yet"),
            }
            drop(permit);
        });
    }
}

async fn replace(node: &Node, row: &ReadRow) -> Result<bool, RpcError> {
    let (cluster, tables) = (&node.control.cluster, node.rows.plane()?.tables);
    let layout = cluster.layout();
    let replicas = layout.read_set(layout.partition_of(&Hash::of(&row.partition_key)));
    for peer in replicas.unwrap_or_default().into_iter().filter(|peer| *peer != node.id) {
        let copy = cluster.call_at(layout.epoch, peer, row, Body::empty(), CALL_DEADLINE).await;
        // If this peer has no copy or fails, try the next.
        let Ok(Some(bytes)) = copy.map(|(reply, _)| reply.row) else { continue };
        let rows = vec![RowBytes { table: row.table, bytes: bytes.into_vec() }];
        node.rows.submit_at(layout.epoch, Job::rows(WriteRows::new(WriteMode::Merge, rows))).await?;
        let row = row.clone();
        let read = move |rows: &Rows| Ok(tables.read_row(&*rows.engine.snapshot(), &row)?);
        if !is_damaged(&node.rows.blocking(read).await) {
            return Ok(true);
        }
    }
    Ok(false)
}
