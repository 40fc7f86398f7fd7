//! Handlers for K2V: reads, and watches for polling. Gateways write items as ordinary rows (`hayloft_proto_rpc::quorum::k2v`).

use super::{HandlerResult, Request, Service, check_at_most, reply};
use crate::k2v::hub::{HubError, PollOutcome};
use crate::node::Rows;
use crate::tables::TablesError;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::layout::Partition;
use hayloft_common::schema::{K2vItemRow, TableId, placement_hash_of};
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::k2v::{
    K2vCounts, K2vEntry, K2vEntryRow, MAX_K2V_INSERTS, MAX_K2V_WATCHES, PollK2v, PollK2vReply, ReadK2vIndex,
    ReadK2vIndexReply, ReadK2vItems, ReadK2vRange, ReadK2vTotals, ReadK2vTotalsReply, WatchK2v,
    WatchK2vReply, Within,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// A poll with no changes returns after this long, so that each side knows that the other is alive.
const POLL_TIME: Duration = Duration::from_secs(30);
/// Reads of up to this many items may run inline instead of on a blocking thread.
const MAX_INLINE_ITEMS: usize = 4;

fn placement_of(bucket: &BucketId, partition_key: &str) -> Hash {
    placement_hash_of(&K2vItemRow::partition_key_of(bucket, partition_key))
}

fn hub_error(error: HubError) -> RpcError {
    match error {
        HubError::Unknown => RpcError::remote(RemoteCode::NotFound, error.to_string()),
        HubError::Full => RpcError::Overloaded { what: error.to_string() },
    }
}

impl Service {
    pub(super) async fn read_k2v_items(&self, request: Request<ReadK2vItems>) -> HandlerResult {
        self.items_within(request.message, usize::MAX, request.may_confirm).await
    }

    pub(super) async fn read_k2v_items_within(
        &self,
        request: Request<Within<ReadK2vItems>>,
    ) -> HandlerResult {
        self.items_within(request.message.read, request.message.max_bytes as usize, request.may_confirm).await
    }

    async fn items_within(
        &self,
        message: ReadK2vItems,
        max_bytes: usize,
        may_confirm: bool,
    ) -> HandlerResult {
        check_at_most(message.sort_keys.len(), MAX_K2V_INSERTS, "items")?;
        self.node.control.check_placement(&placement_of(&message.bucket, &message.partition_key))?;
        let tables = self.node.rows.plane()?.tables;
        let is_small = message.sort_keys.len() <= MAX_INLINE_ITEMS;
        let read = move |rows: &Rows| Ok(tables.read_k2v_items(&*rows.engine.snapshot(), &message)?);
        let rows = &self.node.rows;
        let mut found = if is_small { rows.read_inline(read).await? } else { rows.blocking(read).await? };
        if found.rows.iter().flatten().map(|row| row.len()).sum::<usize>() > max_bytes {
            found.rows.clear();
        }
        self.reply_or_confirm(
            may_confirm,
            &found,
            TableId::K2vItem,
            found.rows.iter().flatten().map(|row| &row[..]),
        )
    }

    pub(super) async fn read_k2v_range(&self, request: Request<ReadK2vRange>) -> HandlerResult {
        self.range_within(request.message, usize::MAX, request.may_confirm).await
    }

    pub(super) async fn read_k2v_range_within(
        &self,
        request: Request<Within<ReadK2vRange>>,
    ) -> HandlerResult {
        self.range_within(request.message.read, request.message.max_bytes as usize, request.may_confirm).await
    }

    async fn range_within(
        &self,
        message: ReadK2vRange,
        max_bytes: usize,
        may_confirm: bool,
    ) -> HandlerResult {
        self.node.control.check_placement(&placement_of(&message.bucket, &message.partition_key))?;
        let plane = self.node.rows.plane()?;
        let (tables, k2v) = (plane.tables, plane.commit.k2v().clone());
        let read = move |rows: &Rows| {
            // Read the log position before taking the snapshot, so that the snapshot contains everything up to that position.
            let log_position = k2v.log_position(&*rows.engine)?;
            tables.read_k2v_range(&*rows.engine.snapshot(), &message, log_position).map_err(RpcError::from)
        };
        let mut page = self.node.rows.blocking(read).await?;
        let size = |entry: &K2vEntry| match &entry.row {
            K2vEntryRow::Row(row) => entry.sort_key.len() + row.len(),
            K2vEntryRow::Hash(hash) => entry.sort_key.len() + size_of_val(hash),
        };
        if page.entries.iter().map(size).sum::<usize>() > max_bytes {
            page.next = std::mem::take(&mut page.entries).first().map(|first| first.sort_key.clone().into());
        }
        let rows = page.entries.iter().filter_map(|entry| match &entry.row {
            K2vEntryRow::Row(row) => Some(&row[..]),
            K2vEntryRow::Hash(_) => None,
        });
        self.reply_or_confirm(may_confirm, &page, TableId::K2vItem, rows)
    }

    pub(super) async fn read_k2v_index(
        &self,
        Request { message, .. }: Request<ReadK2vIndex>,
    ) -> HandlerResult {
        self.node.rows.plane()?;
        let (held, refused) = self.local_partitions();
        let holds = move |partition: Partition| held.contains(&partition);
        let page =
            self.node.rows.read_tables(move |tables, view| tables.read_k2v_index(view, &message, &holds));
        let (entries, next) = page.await?;
        reply(&ReadK2vIndexReply { entries, next, refused })
    }

    pub(super) async fn read_k2v_totals(
        &self,
        Request { message, .. }: Request<ReadK2vTotals>,
    ) -> HandlerResult {
        self.node.rows.plane()?;
        let (held, refused) = self.local_partitions();
        let read = self.node.rows.read_tables(move |tables, view| {
            let total =
                |partition| Ok((partition, tables.read_k2v_totals(view, &message.bucket, partition)?));
            held.into_iter().map(total).collect::<Result<Vec<_>, TablesError>>()
        });
        let mut totals = read.await?;
        totals.retain(|(_, counts)| *counts != K2vCounts::default());
        reply(&ReadK2vTotalsReply { totals, refused })
    }

    /// The partitions that this node serves, and those that the layout assigns to it but that it does not serve.
    fn local_partitions(&self) -> (BTreeSet<Partition>, Vec<Partition>) {
        let layout = self.node.control.cluster.layout();
        let (held, refused): (Vec<_>, Vec<_>) =
            layout.held_by(self.node.id).partition(|p| self.node.control.serves(*p));
        (held.into_iter().collect(), refused)
    }

    /// Adds and removes watches, and fires the new ones whose items have already changed.
    pub(super) async fn watch_k2v(&self, request: Request<WatchK2v>) -> HandlerResult {
        let Request { epoch, message: WatchK2v { session, begins, add, remove }, .. } = request;
        check_at_most(add.len().max(remove.len()), MAX_K2V_WATCHES, "watches")?;
        let plane = self.node.rows.plane()?;
        let (tables, k2v) = (plane.tables, plane.commit.k2v().clone());
        if begins {
            k2v.hub.begin(session, epoch, self.node.env.now()).map_err(hub_error)?;
        }
        k2v.hub.remove(session, epoch, &remove).map_err(hub_error)?;
        let (mut watches, mut refused) = (Vec::with_capacity(add.len()), Vec::new());
        for watch in add {
            let partition_key = K2vItemRow::partition_key_of(&watch.bucket, &watch.partition_key);
            if self.node.control.check_placement(&Hash::of(&partition_key)).is_err() {
                refused.push(watch.id);
                continue;
            }
            let base = tables.key(&partition_key, &[]).base().to_vec();
            k2v.hub.add(session, epoch, base, watch.clone()).map_err(hub_error)?;
            watches.push(watch);
        }
        let k2v_state = k2v.clone();
        let find_changed = move |rows: &Rows| {
            let log_position = k2v.log_position(&*rows.engine)?;
            let view = rows.engine.snapshot();
            let mut changed = Vec::new();
            for watch in watches {
                if tables.has_unseen_change(&*view, &watch, log_position.log)? {
                    changed.push(watch.id);
                }
            }
            Ok(changed)
        };
        for id in self.node.rows.blocking(find_changed).await? {
            k2v_state.hub.fire(session, id);
        }
        // Fail if the epoch has changed meanwhile, because watches added under the old one are no longer active.
        self.node.control.check_epoch(epoch)?;
        reply(&WatchK2vReply { refused })
    }

    /// Waits until a watch fires, `POLL_TIME` elapses or the layout epoch changes.
    pub(super) async fn poll_k2v(&self, request: Request<PollK2v>) -> HandlerResult {
        let Request { epoch, message: PollK2v { session }, .. } = request;
        let k2v = self.node.rows.plane()?.commit.k2v().clone();
        let _polling = k2v.hub.polling(session, self.node.env.clock.clone());
        let deadline = tokio::time::sleep(POLL_TIME);
        tokio::pin!(deadline);
        loop {
            // A session ends when the epoch changes, or when this node detects that its state was rolled back. Both wake the poll.
            self.node.control.check_epoch(epoch)?;
            let wake = match k2v.hub.take(session, epoch).map_err(hub_error)? {
                PollOutcome::Fired(fired) => return reply(&PollK2vReply { fired }),
                PollOutcome::Nothing(wake) => wake,
            };
            // Biased, so that a notification wins over the deadline. The deadline cannot starve, because a change ends the poll.
            tokio::select! { biased;
                () = wake.notified() => {}
                () = &mut deadline => return reply(&PollK2vReply { fired: Vec::new() }),
            }
        }
    }
}
