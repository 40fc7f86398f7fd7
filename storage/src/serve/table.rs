//! Handlers that read and write table rows. Writes go through the commit queue, and reads use a snapshot of the metadata engine.

use super::repair_row::is_damaged;
use super::{HandlerResult, Request, Service, check_at_most, reply};
use crate::budget::Priority;
use crate::commit::{FeedOfWrite, Job};
use crate::node::Rows;
use crate::tables::read::Folders;
use crate::tables::with_row;
use hayloft_common::codec;
use hayloft_common::crypt::Generation;
use hayloft_common::hash::Hash;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::{ObjectRow, Row as _, TableId};
use hayloft_common::sealing::Sealable as _;
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::Senders;
use hayloft_proto_rpc::message::table::{
    CheckSpace, CountKeys, CountLocked, ListEntry, ListKeys, ListKeysReply, ReadCounters, ReadFolders,
    ReadFoldersReply, ReadRange, ReadRangeReply, ReadRow, ReadRowReply, RowBytes, WriteMode, WriteRows,
    WriteRowsReply,
};
use serde_bytes::ByteBuf;

impl Service {
    pub(super) async fn write_rows(&self, request: Request<WriteRows>) -> HandlerResult {
        let Request { epoch, message, peer, .. } = request;
        if message.mode == WriteMode::Put || !message.events.is_empty() {
            self.authorize(peer, Senders::Gateways, "a client's write")?;
        }
        let redo_pin = self.pin_redo_record(epoch, &message).await;
        let feed = self.check_write(&message.rows, &message.events)?;
        self.check_overwrite(message.mode, &message.rows).await?;
        // Merges of replicated rows need no feed events, because the original writes already recorded them.
        let feed = feed.filter(|_| message.mode == WriteMode::Put || !message.events.is_empty());
        self.node.admit_rows(&message.rows, Priority::NewData).await?;
        let job = Job::rows(message).with_feed(feed).requested_at(self.request_ms());
        let job = if redo_pin.is_some() { job.without_sync() } else { job };
        let outcome = self.node.rows.submit_at(epoch, job).await?;
        reply(&WriteRowsReply { outcomes: outcome.rows, feed: outcome.feed })
    }

    pub(super) async fn check_space(&self, Request { message, .. }: Request<CheckSpace>) -> HandlerResult {
        self.node.check_rows(message.rows, message.bytes).await?;
        reply(&self.node.accepted_bytes())
    }

    /// The time against which the expiry of object locks is checked: the earlier of this node's clock and the time that a majority of the nodes has
    /// reached.
    pub(super) fn request_ms(&self) -> Option<u64> {
        let enforces_locks = !self.node.control.planted.has(PlantedBug::NodeIgnoresLocks);
        enforces_locks.then(|| {
            self.node.control.membership.confirmed_time_ms().unwrap_or(0).min(self.node.env.wall_millis())
        })
    }

    /// Checks the rows and events of a write. Returns the argument of [`Job::with_feed`].
    pub(super) fn check_write(
        &self,
        rows: &[RowBytes],
        events: &[RowBytes],
    ) -> Result<Option<FeedOfWrite>, RpcError> {
        if events.iter().any(|event| event.table != TableId::Feed) {
            return Err(RpcError::bad_request("an event must be a row of the change feed"));
        }
        let mut shard = None;
        for row in rows.iter().chain(events) {
            let partition_key = self.check_row(row)?;
            if shard.is_none() && matches!(row.table, TableId::Object | TableId::Feed) {
                shard = Some(partition_key);
            }
        }
        Ok(shard.map(|partition_key| FeedOfWrite { partition_key, is_sender_old: false }))
    }

    /// Checks that a row belongs to a partition that this node serves, and is encrypted with the newest key generation. Returns its
    /// partition key.
    ///
    /// Key rotation relies on this check. Once all nodes know a generation, no row of an earlier one can be written, so the rotation is complete
    /// when all existing rows are re-encrypted (`common/docs/encryption.md`, "Conversion and rotation").
    fn check_row(&self, row: &RowBytes) -> Result<Vec<u8>, RpcError> {
        let decoded = with_row!(row.table, R => codec::decode::<R>(&row.bytes).map(|row| (row.partition_key(), row.generation())));
        let (key, generation) = decoded.map_err(|e| RpcError::bad_request(e.to_string()))?;
        self.node.control.check_placement(&Hash::of(&key))?;
        generation.map_or(Ok(()), |generation| self.check_generation(generation))?;
        Ok(key)
    }

    pub(super) fn check_generation(&self, generation: Generation) -> Result<(), RpcError> {
        let newest = self.node.control.cluster.key_state().newest;
        if generation == newest {
            return Ok(());
        }
        let reason = format!("the node uses key generation {newest}, and the request {generation}");
        Err(RpcError::StaleKeys { reason })
    }

    pub(super) async fn read_row(
        &self,
        Request { message, may_confirm, .. }: Request<ReadRow>,
    ) -> HandlerResult {
        self.check_decided(&message).await?;
        let table = message.table;
        let found = self.stored_row(message).await?;
        self.reply_or_confirm(may_confirm, &found, table, found.row.iter().map(|row| &row[..]))
    }

    pub(super) async fn stored_row(&self, request: ReadRow) -> Result<ReadRowReply, RpcError> {
        let tables = self.node.rows.plane()?.tables;
        let row_key = request.clone();
        let trusts_details = self.node.control.planted.has(PlantedBug::TrustDetails);
        let read_row = move |rows: &Rows| {
            let view = rows.engine.snapshot();
            if trusts_details {
                let row = tables.read_row_unchecked(&*view, &row_key)?.map(ByteBuf::from);
                return Ok(ReadRowReply { row, evidence: None });
            }
            Ok(tables.read_with_evidence(&*view, &row_key)?)
        };
        let row = self.node.rows.read_inline(read_row).await;
        if is_damaged(&row) {
            self.repair_row(request);
        }
        row
    }

    pub(super) async fn read_range(
        &self,
        Request { message, may_confirm, .. }: Request<ReadRange>,
    ) -> HandlerResult {
        let table = message.table;
        let page = self.decided_range(message, None).await?.into_range();
        self.reply_or_confirm(may_confirm, &page, table, page.rows.iter().map(|row| &row[..]))
    }

    pub(super) async fn read_folders(
        &self,
        Request { message, may_confirm, .. }: Request<ReadFolders>,
    ) -> HandlerResult {
        let ReadFolders { range, prefix, delimiter } = message;
        if range.table != TableId::Object || delimiter.is_empty() {
            return Err(RpcError::bad_request("folders need the object table and a delimiter"));
        }
        let page = self.decided_range(range, Some(Folders { prefix, delimiter })).await?;
        self.reply_or_confirm(may_confirm, &page, TableId::Object, page.rows.iter().map(|row| &row[..]))
    }

    /// A page of a range. Fails if a write in it that a crash interrupted is still undecided.
    async fn decided_range(
        &self,
        range: ReadRange,
        folders: Option<Folders>,
    ) -> Result<ReadFoldersReply, RpcError> {
        let is_requested = |row: &ObjectRow| row.sort_key() >= range.from;
        let undecided = self.undecided(range.table, &range.partition_key, is_requested).await?;
        let to = range.to.clone();
        let read = self
            .node
            .rows
            .read_tables(move |tables, view| tables.read_folders(view, &range, folders.as_ref()));
        let page = read.await?;
        undecided.check_range(page.next.as_ref().or(to.as_ref()))?;
        Ok(page)
    }

    pub(super) async fn stored_range(&self, request: ReadRange) -> Result<ReadRangeReply, RpcError> {
        self.node.rows.read_tables(move |tables, view| tables.read_range(view, &request)).await
    }

    pub(super) async fn list_keys(
        &self,
        Request { message, may_confirm, .. }: Request<ListKeys>,
    ) -> HandlerResult {
        let is_requested =
            |row: &ObjectRow| row.key.starts_with(&message.prefix) && row.sort_key() >= message.from;
        let undecided = self.undecided(message.table, &message.partition_key, is_requested).await?;
        let table = message.table;
        let page = self.stored_keys(message).await?;
        undecided.check_list(&page)?;
        let rows = page
            .entries
            .iter()
            .map(|(ListEntry::Row(row) | ListEntry::Prefix { witness: row, .. })| &row[..]);
        self.reply_or_confirm(may_confirm, &page, table, rows)
    }

    pub(super) async fn stored_keys(&self, request: ListKeys) -> Result<ListKeysReply, RpcError> {
        self.node.rows.read_tables(move |tables, view| tables.list_keys(view, &request)).await
    }

    pub(super) async fn count_locked(&self, Request { message, .. }: Request<CountLocked>) -> HandlerResult {
        self.node.control.check_placement(&Hash::of(&message.partition_key))?;
        reply(&self.node.rows.read_tables(move |tables, view| tables.count_locked(view, &message)).await?)
    }

    pub(super) async fn count_keys(&self, Request { message, .. }: Request<CountKeys>) -> HandlerResult {
        self.node.control.check_placement(&Hash::of(&message.partition_key))?;
        check_at_most(message.prefixes.len(), MAX_LIST_PAGE, "prefixes")?;
        reply(&self.node.rows.read_tables(move |tables, view| tables.count_keys(view, &message)).await?)
    }

    pub(super) async fn read_counters(
        &self,
        Request { message, .. }: Request<ReadCounters>,
    ) -> HandlerResult {
        self.node.control.check_placement(&Hash::of(&message.partition_key))?;
        reply(&self.node.rows.read_tables(move |tables, view| tables.read_counters(view, &message)).await?)
    }
}
