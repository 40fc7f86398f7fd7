//! Handlers for conditional writes, which run Paxos on a single row. Prepare and accept go through the commit queue, at the layout epoch at which
//! they were admitted. Nodes that are copying a partition also read its Paxos promises here.

use super::{HandlerResult, Request, Service, check_at_most, reply};
use crate::budget::Priority;
use crate::commit::Job;
use crate::tables::promise;
use hayloft_common::cas::Wanted;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::placement_hash_of;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::cas::{
    AcceptRow, AcceptRowReply, MarkDecided, PrepareRow, ReadPromises, ReleasePromises,
};
use hayloft_proto_rpc::message::table::{WriteMode, WriteRows};

/// The maximum number of ballots in one release request.
const MAX_BALLOTS: usize = 1000;

impl Service {
    pub(super) async fn prepare_row(&self, request: Request<PrepareRow>) -> HandlerResult {
        let Request { epoch, message, .. } = request;
        self.check_decided(&message.row).await?;
        if !message.ballot.is_valid() {
            return Err(RpcError::bad_request("the ballot is too far in the future"));
        }
        // A prepare that is always declined writes nothing.
        if message.wanted != Wanted::Never {
            self.node.rows.metadata_space.check()?;
        }
        let outcome = self.node.rows.submit_at(epoch, Job::prepare(message)).await?;
        let mut prepared =
            outcome.prepared.ok_or_else(|| RpcError::internal("the prepare request produced no result"))?;
        if self.node.control.planted.has(PlantedBug::IgnoreChanges) {
            prepared.companion_rows.clear();
        }
        reply(&prepared)
    }

    pub(super) async fn accept_row(&self, request: Request<AcceptRow>) -> HandlerResult {
        let Request { epoch, message, .. } = request;
        let feed = self.check_write(&message.rows, &message.events)?;
        self.check_key_conflicts(&message.rows, |_, _| true).await?;
        let at_least = if message.is_for_read { Priority::Compaction } else { Priority::NewData };
        self.node.admit_rows(&message.rows, at_least).await?;
        if self.node.control.planted.has(PlantedBug::AcceptWithoutCheck) {
            let rows = WriteRows::new(WriteMode::Merge, message.rows);
            self.node.rows.submit_at(epoch, Job::rows(rows)).await?;
            return reply(&AcceptRowReply::Accepted);
        }
        let job = Job::accept(message).with_feed(feed).requested_at(self.request_ms());
        let outcome = self.node.rows.submit_at(epoch, job).await?;
        let accepted =
            outcome.accepted.ok_or_else(|| RpcError::internal("the accept request produced no result"))?;
        reply(&AcceptRowReply::new(accepted, outcome.feed))
    }

    pub(super) async fn release_promises(
        &self,
        Request { message, .. }: Request<ReleasePromises>,
    ) -> HandlerResult {
        check_at_most(message.ballots.len(), MAX_BALLOTS, "ballots")?;
        let job = Job::release_promises(message);
        self.node.rows.plane()?.commit.submit(job).await?;
        reply(&())
    }

    pub(super) async fn mark_decided(&self, Request { message, .. }: Request<MarkDecided>) -> HandlerResult {
        self.node.control.check_placement(&placement_hash_of(&message.partition_key))?;
        self.node.rows.metadata_space.check()?;
        self.node.rows.plane()?.commit.submit(Job::mark_decided(message)).await?;
        reply(&())
    }

    /// Returns a page of promises. The commit barrier ensures that it reflects all promises made under earlier epochs, as `serve::sync`
    /// does for rows.
    pub(super) async fn read_promises(
        &self,
        Request { message, .. }: Request<ReadPromises>,
    ) -> HandlerResult {
        if !self.node.control.is_member(message.partition) {
            let text = format!("this node has no copy of partition {}", message.partition.0);
            return Err(RpcError::remote(RemoteCode::NotReady, text));
        }
        self.node.rows.plane()?.commit.barrier().await?;
        let ReadPromises { partition, from } = message;
        reply(&self.node.rows.read_tables(move |_, view| promise::page(view, partition.0, &from)).await?)
    }
}
