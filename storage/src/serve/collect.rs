//! Handlers for the garbage collection workers of other nodes: reporting the versions stored in rows and the renewal times of block references,
//! confirming tombstones, and removing those that all replicas hold.

use super::{HandlerResult, Request, Service, reply, undecided};
use crate::commit::Job;
use crate::meta::Space;
use crate::tables::queue::{Entry, Kind, Work};
use crate::tables::{Overlay, TablesError, with_row};
use crate::workers::gc::rollback;
use crate::workers::gc::tombstones::is_permanent;
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::schema::{ObjectRow, Row, RowError, TableId, placement_hash_of_block};
use hayloft_common::times::MESSAGE_LIFETIME;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::sync::{
    AreQueued, AreQueuedReply, CollectTombstones, ExchangeRounds, HoldTombstones, HoldTombstonesReply,
    MAX_ARE_QUEUED, MAX_READ_HEADS, MAX_REFERENCES, MAX_TOMBSTONES, MAX_WORK_DONE, ReadHeads, ReadHeadsReply,
    ReadRenewals, ReadRenewalsReply, WorkDone,
};
use hayloft_proto_rpc::message::table::{ReadRow, RowBytes, WriteMode, WriteRows};
use serde_bytes::ByteBuf;
use std::time::Duration;

fn check_count(count: usize, max: usize, what: &str) -> Result<(), RpcError> {
    if count <= max {
        return Ok(());
    }
    Err(RpcError::bad_request(format!("{count} {what} exceed the limit of {max}")))
}

/// The placement hash of a tombstone sent by a peer. Fails if the row is invalid or live.
fn tombstone_placement(table: TableId, bytes: &[u8]) -> Result<Hash, RpcError> {
    fn check<R: Row>(bytes: &[u8]) -> Result<Option<Hash>, RowError> {
        let row: R = codec::decode(bytes)?;
        row.validate()?;
        Ok((!row.is_live()).then(|| Hash::of(&row.partition_key())))
    }
    let placement =
        with_row!(table, R => check::<R>(bytes)).map_err(|e| RpcError::bad_request(e.to_string()))?;
    placement.ok_or_else(|| RpcError::bad_request("a row sent as a tombstone is live"))
}

impl Service {
    /// Merges tombstones, and reports for each whether it is now exactly the stored row. Every node that takes part in the partition must
    /// confirm this twice before a tombstone is removed.
    pub(super) async fn confirm_tombstones(&self, request: Request<HoldTombstones>) -> HandlerResult {
        let Request { epoch, message: HoldTombstones { table, partition, rows }, .. } = request;
        check_count(rows.len(), MAX_TOMBSTONES, "tombstones")?;
        let layout = self.node.control.cluster.layout();
        for bytes in &rows {
            let placement = tombstone_placement(table, bytes)?;
            if layout.partition_of(&placement) != partition {
                return Err(RpcError::bad_request("a tombstone belongs to another partition"));
            }
            self.node.control.check_placement(&placement)?;
        }
        if self.node.control.staged.has_partition(partition) {
            return Err(undecided::refusal());
        }
        let rows: Vec<RowBytes> =
            rows.into_iter().map(|bytes| RowBytes { table, bytes: bytes.into_vec() }).collect();
        let sent = rows.clone();
        self.node.rows.submit_at(epoch, Job::rows(WriteRows::new(WriteMode::Merge, rows))).await?;
        let held = self.node.rows.read_tables(move |tables, view| {
            let overlay = Overlay::new(view);
            let holds = |row: &RowBytes| tables.holds_exactly(&overlay, table, &row.bytes);
            sent.iter().map(|row| Ok(holds(row)?.is_some())).collect::<Result<Vec<_>, TablesError>>()
        });
        reply(&HoldTombstonesReply { held: held.await? })
    }

    /// Removes tombstones, if they are unchanged.
    pub(super) async fn collect_tombstones(&self, request: Request<CollectTombstones>) -> HandlerResult {
        let Request { epoch, message: CollectTombstones { table, partition, rows }, .. } = request;
        check_count(rows.len(), MAX_TOMBSTONES, "tombstones")?;
        if !self.node.control.is_member(partition) {
            let text = format!("this node is not a replica of partition {}", partition.0);
            return Err(RpcError::remote(RemoteCode::NotReady, text));
        }
        if is_permanent(table, self.node.control.cluster.key_state()) {
            return Err(RpcError::bad_request("the tombstones of this table are never collected"));
        }
        let is_in_partition = |key: &ByteBuf| key.starts_with(&partition.0.to_be_bytes());
        if !rows.iter().all(|(key, _)| is_in_partition(key)) {
            return Err(RpcError::bad_request("a tombstone belongs to another partition"));
        }
        let hash = |bytes: [u8; 16]| u128::from_le_bytes(bytes);
        let rows = rows.into_iter().map(|(key, row)| (table, Bytes::from(key.into_vec()), hash(row.0)));
        self.node.rows.submit_at(epoch, Job::collect(rows.collect())).await?;
        reply(&())
    }

    pub(super) async fn exchange_rounds(&self, request: Request<ExchangeRounds>) -> HandlerResult {
        let ExchangeRounds { rounds, advance } = request.message;
        rollback::merge(&self.node, &rounds, advance).await?;
        reply(&self.node.control.layout_store.rounds(rounds.into_keys()).await)
    }

    /// Removes work that another replica has done from the queue, unless it was queued again recently.
    pub(super) async fn work_done(&self, Request { message, .. }: Request<WorkDone>) -> HandlerResult {
        check_count(message.keys.len(), MAX_WORK_DONE, "keys")?;
        let (now_ms, uncommitted_age) =
            (self.node.env.wall_millis(), self.background.settings.uncommitted_age);
        let finished = self.node.rows.blocking(move |rows| {
            let view = rows.engine.snapshot();
            let mut finished = Vec::new();
            for key in message.keys {
                let Some(value) = view.get(Space::Queue, &key)? else { continue };
                let Ok(entry) = codec::decode::<Entry>(&value) else { continue };
                let min_age = match entry.work.kind() {
                    // No minimum age is needed, because a version's deletion is permanent.
                    Kind::DropVersion => Duration::ZERO,
                    // Keep a recent entry, because it may stem from a new part or a renewed reference that the sender did not see.
                    Kind::DropParts => MESSAGE_LIFETIME,
                    Kind::CheckRef => MESSAGE_LIFETIME.min(uncommitted_age / 2),
                    // Each node must do this work itself.
                    Kind::CheckBlock | Kind::Collect | Kind::DropEvents | Kind::TrimBlock => continue,
                };
                let age = now_ms.checked_sub(entry.queued_ms).map(Duration::from_millis);
                if age.is_some_and(|age| age >= min_age) {
                    finished.push((Bytes::from(key.into_vec()), entry));
                }
            }
            Ok(finished)
        });
        let finished = finished.await?;
        if !finished.is_empty() {
            self.node.rows.plane()?.commit.submit(Job::done(finished)).await?;
        }
        reply(&())
    }

    pub(super) async fn read_heads(&self, Request { message, .. }: Request<ReadHeads>) -> HandlerResult {
        check_count(message.sort_keys.len(), MAX_READ_HEADS, "rows")?;
        let is_requested = |row: &ObjectRow| message.sort_keys.contains(&ByteBuf::from(row.sort_key()));
        self.undecided(message.table, &message.partition_key, is_requested).await?.check()?;
        let rows = self.node.rows.read_tables(move |tables, view| {
            let ReadHeads { table, partition_key, sort_keys } = message;
            let mut read = ReadRow { table, partition_key, sort_key: Vec::new() };
            let mut rows = Vec::with_capacity(sort_keys.len());
            for sort_key in sort_keys {
                read.sort_key = sort_key.into_vec();
                let row = tables.read_short(view, &read)?;
                rows.push(row.map(ByteBuf::from));
            }
            Ok(rows)
        });
        reply(&ReadHeadsReply { rows: rows.await? })
    }

    pub(super) async fn read_renewals(
        &self,
        Request { message, .. }: Request<ReadRenewals>,
    ) -> HandlerResult {
        check_count(message.references.len(), MAX_REFERENCES, "references")?;
        for (block, _) in &message.references {
            self.node.control.check_placement(&placement_hash_of_block(block))?;
        }
        let timestamps = self.node.rows.read_tables(move |tables, view| {
            let mut timestamps = Vec::with_capacity(message.references.len());
            for (block, version) in message.references {
                let key = Work::CheckRef { block, version }.key(tables.partition(block.as_bytes()));
                let value = view.get(Space::Queue, &key)?;
                let entry = value.and_then(|value| codec::decode::<Entry>(&value).ok());
                timestamps.push(entry.map(|entry| entry.queued_ms));
            }
            Ok(timestamps)
        });
        let timestamps = timestamps.await?;
        let age =
            |queued_ms: u64| self.background.clock_monitor.age(&self.node.env, queued_ms).as_millis() as u64;
        reply(&ReadRenewalsReply {
            ages_ms: timestamps.into_iter().map(|queued_ms| queued_ms.map(age)).collect(),
        })
    }

    pub(super) async fn are_queued(&self, Request { message, .. }: Request<AreQueued>) -> HandlerResult {
        check_count(message.keys.len(), MAX_ARE_QUEUED, "keys")?;
        reply(&AreQueuedReply { queued: self.node.rows.are_queued(message.keys).await? })
    }
}
