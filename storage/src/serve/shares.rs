//! Confirms to a peer that this node holds its share of some blocks (`common/docs/shares.md`). The peer needs this confirmation before it trims its
//! whole copies down to its own share.
//!
//! A node's *share* of a block is the part that it stores: the whole block, one erasure-coded fragment, or nothing.

use super::{HandlerResult, Request, Service, check_at_most, reply};
use crate::tables::Overlay;
use crate::workers::support::block_copies::queue_for_resync;
use futures::stream::{self, StreamExt as _};
use hayloft_common::hash::Hash;
use hayloft_common::layout::Share;
use hayloft_common::limits::MAX_BLOCK_SIZE;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::placement_hash_of_block;
use hayloft_common::{block, fragment};
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::block::{MAX_SHOW_SHARES, ShowShares, ShowSharesReply};

/// Blocks of one request that are read at once.
const CONCURRENT_READS: usize = 2;

impl Service {
    /// Confirms this node's share of each block. References are read first: a live one keeps the block from being deleted before its data is read.
    pub(super) async fn show_shares(&self, Request { message, .. }: Request<ShowShares>) -> HandlerResult {
        check_at_most(message.blocks.len(), MAX_SHOW_SHARES, "blocks")?;
        let plane = self.node.rows.plane()?;
        let tables = plane.tables;
        let compared = self.node.blocking(move |node| {
            let view = node.rows.engine.snapshot();
            let overlay = Overlay::new(&*view);
            let compare = |(block, digest): (Hash, Hash)| {
                let references_match =
                    tables.references(&overlay, &block).is_ok_and(|ours| ours.digest == Some(digest))
                        || node.control.planted.has(PlantedBug::TrimIgnoresReferences);
                (
                    block,
                    references_match
                        && node.control.check_placement(&placement_hash_of_block(&block)).is_ok(),
                )
            };
            Ok(message.blocks.into_iter().map(compare).collect::<Vec<_>>())
        });
        let confirm = |(block, references_match): (Hash, bool)| async move {
            references_match && self.has_intact_share(block).await
        };
        let confirmed = stream::iter(compared.await?).map(confirm).buffered(CONCURRENT_READS).collect().await;
        // Wait for a commit barrier, because the snapshot may include a commit that is not durable yet.
        plane.commit.barrier().await?;
        reply(&ShowSharesReply { confirmed })
    }

    async fn has_intact_share(&self, block: Hash) -> bool {
        let layout = self.node.control.cluster.layout();
        let minimum =
            layout.minimum_share(self.node.id, layout.partition_of(&placement_hash_of_block(&block)));
        if minimum == Share::Nothing {
            return true;
        }
        let read = self.read_verified(block).await;
        if let Err(error) = &read {
            tracing::debug!(%block, %error, "cannot confirm a share");
            // The caller keeps its whole copy until this share is intact, and no client may ever read the share and report it.
            if let Err(error) = queue_for_resync(&self.background, vec![block]).await {
                tracing::debug!(%block, %error, "cannot queue a share for repair");
            }
        }
        read.is_ok_and(|held| held.covers(minimum))
    }

    async fn read_verified(&self, block: Hash) -> Result<Share, RpcError> {
        let stored = self.read_stored_block(block).await?;
        let verify = self.node.rows.blocking(move |_| {
            let verified = match fragment::index_of(&stored) {
                Some(index) => fragment::check(&stored, &block).map(|()| Share::Fragment(index)),
                None => {
                    block::open(&stored, &block, MAX_BLOCK_SIZE).map(|_| Share::Whole).map_err(Into::into)
                }
            };
            verified.map_err(|error| RpcError::remote(RemoteCode::Corrupt, error.to_string()))
        });
        verify.await
    }
}
