//! Handlers for anti-entropy: other storage nodes read this node's fingerprint totals, leaves and rows (`tables::compare`).
//!
//! Guarantee: a request at one epoch sees every write that this node acknowledged under an earlier one. The request is refused unless this node is at
//! the same epoch, and is served only after a commit barrier, after which no write of an earlier epoch can commit. Partitions of which this node has
//! no complete copy are refused.
//!
//! A node of an earlier release cannot decode a reply that names a table it does not know. Such a table is therefore not compared until all
//! nodes know it.

use super::{HandlerResult, Request, Service, check_at_most, reply, undecided};
use crate::node::Rows;
use crate::tables::compare;
use hayloft_common::layout::Partition;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::sync::{
    LeavesReply, MAX_HAVE, MAX_TOTALS, ReadLeaves, ReadTotals, SumReferences, SyncRows, Totals,
};

impl Service {
    pub(super) async fn read_totals(&self, Request { message, .. }: Request<ReadTotals>) -> HandlerResult {
        check_at_most(message.partitions.len(), MAX_TOTALS, "partitions")?;
        if self.node.is_in_recovery_grace() {
            return Err(undecided::refusal());
        }
        self.barrier().await?;
        let (served, refused): (Vec<Partition>, _) =
            message.partitions.into_iter().partition(|partition| self.node.control.is_member(*partition));
        let totals = self.node.rows.blocking(move |rows| {
            let view = rows.engine.snapshot();
            let mut sums = Vec::new();
            for partition in served {
                let totals = compare::totals(&*view, partition)?;
                sums.extend(totals.into_iter().map(|(table, sum)| (table, partition, sum)));
            }
            Ok(sums)
        });
        reply(&Totals { totals: totals.await?, refused })
    }

    pub(super) async fn read_leaves(&self, Request { message, .. }: Request<ReadLeaves>) -> HandlerResult {
        self.require_complete_copy(message.partition)?;
        self.barrier().await?;
        let ReadLeaves { table, partition } = message;
        let leaves =
            self.node.rows.read_tables(move |_, view| compare::leaves(view, table, partition)).await?;
        reply(&LeavesReply { leaves })
    }

    pub(super) async fn sync_rows(&self, Request { message, .. }: Request<SyncRows>) -> HandlerResult {
        check_at_most(message.have.len(), MAX_HAVE, "hashes")?;
        self.require_complete_copy(message.partition)?;
        self.barrier().await?;
        let (table, partition) = (message.table, message.partition);
        let read =
            move |rows: &Rows| Ok(compare::respond(rows.leaf_index(), &*rows.engine.snapshot(), &message)?);
        let response = self.node.rows.blocking(read).await?;
        if response.is_index_stale {
            self.background.rebuild_leaf_index(partition, table);
        }
        reply(&response.reply)
    }

    pub(super) async fn sum_references(
        &self,
        Request { message, .. }: Request<SumReferences>,
    ) -> HandlerResult {
        self.require_complete_copy(message.partition)?;
        self.barrier().await?;
        reply(&self.node.rows.read_tables(move |tables, view| tables.sum_references(view, message)).await?)
    }

    async fn barrier(&self) -> Result<(), RpcError> {
        self.node.rows.plane()?.commit.barrier().await.map_err(RpcError::from)
    }

    fn require_complete_copy(&self, partition: Partition) -> Result<(), RpcError> {
        if self.node.control.is_member(partition) {
            return Ok(());
        }
        let text = format!("this node has no copy of partition {} to compare with", partition.0);
        Err(RpcError::remote(RemoteCode::NotReady, text))
    }
}
