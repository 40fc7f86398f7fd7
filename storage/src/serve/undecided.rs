//! Refuses the requests whose answer depends on a staged row that a crash has left undecided (`common/docs/single-block.md`).
//!
//! A *staged row* is an object's row that was saved in the redo record of the object's only block, before being applied to the tables. After a
//! crash, such a row is *undecided* until recovery has applied or discarded it.
//!
//! Every check runs before the request's snapshot or commit, so the request sees all rows that were decided by the time of the check.

use super::Service;
use crate::node::StagedRow;
use crate::tables::reaction::React as _;
use hayloft_common::codec;
use hayloft_common::schema::{ObjectRow, Row as _, TableId, placement_hash_of};
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::feed::Shard;
use hayloft_proto_rpc::message::table::{ListEntry, ListKeysReply, ReadRow, RowBytes, WriteMode};
use serde_bytes::ByteBuf;
use std::sync::Arc;

/// The error for a request that depends on an undecided row. It omits the key, which the client may not be allowed to see.
pub(super) fn refusal() -> RpcError {
    let text = "this node is completing an upload that a crash interrupted, and the answer depends on it";
    RpcError::remote(RemoteCode::NotReady, text)
}

/// Undecided rows that concern a request.
pub(super) struct Undecided(Vec<Arc<StagedRow>>);

impl Undecided {
    fn refuse_if(&self, is_relevant: impl Fn(&ObjectRow) -> bool) -> Result<(), RpcError> {
        if self.0.iter().any(|staged| is_relevant(&staged.row)) { Err(refusal()) } else { Ok(()) }
    }

    pub(super) fn check(&self) -> Result<(), RpcError> {
        self.refuse_if(|_| true)
    }

    /// Fails if an undecided row would belong in a page that ends before the sort key `end`.
    pub(super) fn check_range(&self, end: Option<&ByteBuf>) -> Result<(), RpcError> {
        self.refuse_if(|row| is_below(row, end))
    }

    /// Checks a listing page. A row cannot affect a common prefix whose first live row (`witness`) sorts before it.
    pub(super) fn check_list(&self, page: &ListKeysReply) -> Result<(), RpcError> {
        let is_in_listed_prefix = |entry: &ListEntry, row: &ObjectRow| {
            matches!(entry, ListEntry::Prefix { prefix, witness } if row.key.starts_with(prefix)
                && codec::decode::<ObjectRow>(witness).is_ok_and(|witness| witness.key < row.key))
        };
        self.refuse_if(|row| {
            is_below(row, page.next.as_ref())
                && !page.entries.iter().any(|entry| is_in_listed_prefix(entry, row))
        })
    }
}

fn is_below(row: &ObjectRow, end: Option<&ByteBuf>) -> bool {
    end.is_none_or(|end| row.sort_key()[..] < end[..])
}

impl Service {
    /// Checks that this node serves a partition key. Returns its undecided rows that match the `is_requested` filter and are not superseded.
    pub(super) async fn undecided(
        &self,
        table: TableId,
        partition_key: &[u8],
        is_requested: impl Fn(&ObjectRow) -> bool + Send,
    ) -> Result<Undecided, RpcError> {
        self.node.control.check_placement(&placement_hash_of(partition_key))?;
        let mut found = self.node.control.staged.matching(|staged| {
            table == TableId::Object
                && is_requested(&staged.row)
                && staged.row.partition_key() == partition_key
        });
        if found.is_empty() {
            return Ok(Undecided(found));
        }
        let filtered = self.node.rows.read_tables(move |tables, view| {
            found.retain(|staged| !tables.supersedes(view, &staged.row));
            Ok(Undecided(found))
        });
        filtered.await
    }

    /// Checks that this node serves a row, and that no undecided row could change it.
    pub(super) async fn check_decided(&self, read: &ReadRow) -> Result<(), RpcError> {
        self.undecided(read.table, &read.partition_key, |row| row.sort_key() == read.sort_key).await?.check()
    }

    /// Refuses an unconditional write whose outcome depends on an undecided row. Merges of replicated rows are always admitted.
    pub(super) async fn check_overwrite(&self, mode: WriteMode, rows: &[RowBytes]) -> Result<(), RpcError> {
        if mode == WriteMode::Merge {
            return Ok(());
        }
        self.check_key_conflicts(rows, |new, staged| {
            new.stamp < staged.stamp || !new.is_current() || new.displaces(staged)
        })
        .await
    }

    /// Refuses a write if one of its rows `conflicts` with an undecided row of the same object.
    pub(super) async fn check_key_conflicts(
        &self,
        rows: &[RowBytes],
        conflicts: fn(&ObjectRow, &ObjectRow) -> bool,
    ) -> Result<(), RpcError> {
        if self.node.control.staged.is_empty() {
            return Ok(());
        }
        for row in rows {
            if row.table == TableId::Object
                && let Ok(new) = codec::decode::<ObjectRow>(&row.bytes)
            {
                let is_requested = |staged: &ObjectRow| staged.key == new.key && conflicts(&new, staged);
                self.undecided(row.table, &new.partition_key(), is_requested).await?.check()?;
            }
        }
        Ok(())
    }

    /// Refuses to read a shard's feed while it has staged events, because the reader could skip them.
    pub(super) fn check_events_decided(&self, shard: Shard) -> Result<(), RpcError> {
        Undecided(self.node.control.staged.matching(|staged| staged.has_events))
            .refuse_if(|row| (row.bucket, row.shard) == (shard.bucket, shard.index))
    }
}
