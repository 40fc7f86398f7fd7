//! Handlers for change feeds: fencing and reading, counting, waiting for a change, and leases (`common/docs/change-feed.md`).
//!
//! A change feed is a bucket's log of write events. Its *fence* is the timestamp up to which the log is closed, so that a reader sees all events
//! until then.

use super::{HandlerResult, Request, Service, reply};
use crate::commit::Job;
use crate::node::Rows;
use hayloft_common::codec;
use hayloft_common::limits::MAX_OBJECT_KEY;
use hayloft_common::schema::feed::{FeedEntry, FeedRow, MAX_SUBSCRIBER};
use hayloft_common::schema::{TableId, placement_hash_of};
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::feed::{
    AWAIT_TIME, AwaitChange, CountEvents, LeaseAction, MAX_LEASE_STATUS, ReadEvents, Shard, UseLease, Watched,
};
use hayloft_proto_rpc::message::table::{RowBytes, WriteMode, WriteRows};

impl Service {
    fn check_shard(&self, shard: Shard) -> Result<(), RpcError> {
        self.node.control.check_placement(&placement_hash_of(&shard.partition_key()))
    }

    /// Raises the feed's watermarks as requested, and reads a page of events. A commit job is submitted even if no watermark changes. It acts as a
    /// barrier, so that every event stored below the fence is durable and in the snapshot.
    pub(super) async fn read_events(&self, request: Request<ReadEvents>) -> HandlerResult {
        let Request { epoch, message: read, .. } = request;
        self.check_shard(read.shard)?;
        self.check_events_decided(read.shard)?;
        let watermarks = FeedRow {
            bucket: read.shard.bucket,
            shard: read.shard.index,
            entry: FeedEntry::Marks(read.raise),
        };
        let row = RowBytes { table: TableId::Feed, bytes: codec::encode(&watermarks) };
        let rows = if read.raise.is_zero() { Vec::new() } else { vec![row] };
        self.node.rows.submit_at(epoch, Job::rows(WriteRows::new(WriteMode::Merge, rows))).await?;
        let (shard, tables) = (read.shard, self.node.rows.plane()?.tables);
        let page = move |rows: &Rows| Ok(tables.read_events(&*rows.engine.snapshot(), &read)?);
        let page = self.node.rows.blocking(page).await?;
        // A node that has left the partition meanwhile may have deleted some of the events.
        self.check_shard(shard)?;
        reply(&page)
    }

    pub(super) async fn count_events(
        &self,
        Request { message: query, .. }: Request<CountEvents>,
    ) -> HandlerResult {
        self.check_shard(query.shard)?;
        self.check_events_decided(query.shard)?;
        let tables = self.node.rows.plane()?.tables;
        let count = move |rows: &Rows| Ok(tables.count_events(&*rows.engine.snapshot(), &query)?);
        reply(&self.node.rows.blocking(count).await?)
    }

    pub(super) async fn await_change(&self, request: Request<AwaitChange>) -> HandlerResult {
        let AwaitChange { shard, watched, seen } = request.message;
        if matches!(&watched, Watched::Object { key } if key.len() > MAX_OBJECT_KEY) {
            return Err(RpcError::bad_request("the watched key is too long"));
        }
        self.check_shard(shard)?;
        let _slot = self.watch_slots.try_acquire().map_err(|_| RpcError::Overloaded {
            what: "too many calls are waiting for changes on this node".into(),
        })?;
        let plane = self.node.rows.plane()?;
        let (tables, deadline) = (plane.tables, tokio::time::Instant::now() + AWAIT_TIME);
        let mut watcher = plane.commit.watchers().watch(tables.watched_key(shard, &watched));
        plane.commit.barrier().await?;
        loop {
            let watched = watched.clone();
            let read =
                move |rows: &Rows| Ok(tables.watched_value(&*rows.engine.snapshot(), shard, &watched)?);
            let value = self.node.rows.blocking(read).await?;
            if value > seen || tokio::time::timeout_at(deadline, watcher.changed()).await.is_err() {
                self.check_shard(shard)?;
                return reply(&value);
            }
        }
    }

    #[expect(clippy::unused_async, reason = "the signature of all handlers")]
    pub(super) async fn use_lease(&self, Request { message, .. }: Request<UseLease>) -> HandlerResult {
        let is_status_too_long =
            matches!(&message.action, LeaseAction::Take { status } if status.len() > MAX_LEASE_STATUS);
        if is_status_too_long || message.name.len() > MAX_SUBSCRIBER {
            return Err(RpcError::bad_request("the name or the status of a lease is too long"));
        }
        let state = self.leases.apply(message, self.node.env.now());
        reply(&state.map_err(|error| RpcError::Overloaded { what: error.to_string() })?)
    }
}
