//! Handlers for reads that accept stale rows. Unlike ordinary reads, they are served even if crash recovery has yet to apply or discard a requested
//! row (`serve::undecided`).

use super::{HandlerResult, Request, Service, reply};
use hayloft_common::schema::placement_hash_of;
use hayloft_proto_rpc::message::stale::{ListStaleKeys, ReadStaleRange, ReadStaleRow};

impl Service {
    pub(super) async fn read_stale_row(
        &self,
        Request { message, .. }: Request<ReadStaleRow>,
    ) -> HandlerResult {
        self.node.control.check_placement(&placement_hash_of(&message.0.partition_key))?;
        reply(&self.stored_row(message.0).await?)
    }

    pub(super) async fn read_stale_range(
        &self,
        Request { message, .. }: Request<ReadStaleRange>,
    ) -> HandlerResult {
        self.node.control.check_placement(&placement_hash_of(&message.0.partition_key))?;
        reply(&self.stored_range(message.0).await?)
    }

    pub(super) async fn list_stale_keys(
        &self,
        Request { message, .. }: Request<ListStaleKeys>,
    ) -> HandlerResult {
        self.node.control.check_placement(&placement_hash_of(&message.0.partition_key))?;
        reply(&self.stored_keys(message.0).await?)
    }
}
