//! Handlers that read the rows and blocks of recovery points for a gateway.

use super::{HandlerResult, Request, Service, reply};
use crate::extract::point_coverage;
use crate::recovery::OpenPoint;
use crate::tables::TablesError;
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message;
use hayloft_proto_rpc::message::k2v::ReadK2vIndexReply;
use hayloft_proto_rpc::message::point::{
    AtPoint, FindDeleted, GetRetainedBlock, ListPointKeys, ReadPointCoverage, ReadPointK2vIndex,
    ReadPointRange, ReadPointRow,
};
use hayloft_proto_rpc::transport::body::Body;

impl Service {
    async fn read_point<T: Send + 'static>(
        &self,
        id: u64,
        read: impl Fn(&OpenPoint) -> Result<T, TablesError> + Send + 'static,
    ) -> Result<T, RpcError> {
        let mirror = self.background.recovery.clone();
        let read = move |_: &_| match mirror.read_point(id, read) {
            None => Err(RpcError::remote(RemoteCode::NotFound, "it has expired, or its disk is offline")),
            Some(result) => result.map_err(|error| RpcError::remote(RemoteCode::Corrupt, error.to_string())),
        };
        self.node.blocking(read).await
    }

    pub(super) async fn read_point_coverage(&self, request: Request<ReadPointCoverage>) -> HandlerResult {
        reply(
            &self
                .read_point(request.message.point, |point| Ok(point_coverage(&point.view, point.node)?))
                .await?,
        )
    }

    pub(super) async fn read_point_row(&self, request: Request<ReadPointRow>) -> HandlerResult {
        let AtPoint { point, read } = request.message;
        reply(
            &self.read_point(point, move |point| point.tables.read_with_evidence(&point.view, &read)).await?,
        )
    }

    pub(super) async fn read_point_range(&self, request: Request<ReadPointRange>) -> HandlerResult {
        let AtPoint { point, read } = request.message;
        reply(&self.read_point(point, move |point| point.tables.read_range(&point.view, &read)).await?)
    }

    pub(super) async fn list_point_keys(&self, request: Request<ListPointKeys>) -> HandlerResult {
        let AtPoint { point, read } = request.message;
        reply(&self.read_point(point, move |point| point.tables.list_keys(&point.view, &read)).await?)
    }

    pub(super) async fn read_point_k2v_index(&self, request: Request<ReadPointK2vIndex>) -> HandlerResult {
        let AtPoint { point, read } = request.message;
        let page =
            self.read_point(point, move |point| point.tables.read_k2v_index(&point.view, &read, &|_| true));
        let (entries, next) = page.await?;
        reply(&ReadK2vIndexReply { entries, next, refused: Vec::new() })
    }

    pub(super) async fn find_deleted(&self, Request { message, .. }: Request<FindDeleted>) -> HandlerResult {
        let mirror = self.background.recovery.clone();
        let now_ms =
            self.node.env.wall_millis().saturating_add_signed(self.node.control.membership.clock_offset_ms());
        reply(&self.node.rows.read_tables(move |_, view| mirror.find_deleted(view, &message, now_ms)).await?)
    }

    pub(super) async fn get_retained_block(&self, request: Request<GetRetainedBlock>) -> HandlerResult {
        let block = request.message.block;
        let stored = match self.read_retained_block(block).await {
            // Compaction or garbage collection may have moved the copy meanwhile.
            Err(error) if error.is_bad_copy() => self.read_retained_block(block).await,
            result => result,
        };
        Ok((message::encode(&()), Body::from(stored?)))
    }

    /// Prefers a retained copy, which may be whole where the indexed one is a fragment.
    async fn read_retained_block(&self, block: Hash) -> Result<Bytes, RpcError> {
        for location in self.node.blocks.retained_copies(block).await?.iter().rev() {
            match self.node.blocks.store.get(&block, location).await {
                Err(error) if error.is_lost_copy() => {}
                result => return Ok(result?),
            }
        }
        self.read_stored_block(block).await
    }
}
