//! Refers again to blocks that may be left only in recovery points.
//!
//! A node that gets such a reference reads its retained copy, and uses it if it is intact. The gateway transfers a block only if that leaves it with
//! less redundancy than an upload has. Other nodes that lack it fetch it by themselves.

use super::Blocks;
use super::references::{ReferencedBlocks, Referrer};
use crate::error::DomainResult;
use crate::rows::dual_instant::DualInstant;
use crate::store::RefPurpose;
use hayloft_common::schema::BlockEntry;
use hayloft_common::times::{HEARTBEAT, HEARTBEAT_RETRY};
use std::time::Duration;

const CHUNK: usize = 16;

impl Blocks {
    /// As [`Blocks::adopt`]. `past` reads from the points.
    pub(crate) async fn adopt_retained(
        &self,
        past: &Self,
        referrer: Referrer<'_>,
        blocks: &[BlockEntry],
    ) -> DomainResult<ReferencedBlocks> {
        let mut referenced = ReferencedBlocks { blocks: Vec::new(), since: DualInstant::now(&self.rows.env) };
        let mut renew_at = self.rows.env.now() + HEARTBEAT;
        for chunk in blocks.chunks(CHUNK) {
            let adopted = self.adopt_chunk(past, referrer, &mut referenced, &mut renew_at, chunk).await;
            referenced.blocks.extend(chunk);
            // Nodes would report a referenced block that none of them has as lost.
            adopted.inspect_err(|_| self.abandon(referrer, &referenced.blocks))?;
        }
        self.write_manifest_if_long(referrer.version, blocks).await?;
        Ok(referenced)
    }

    async fn adopt_chunk(
        &self,
        past: &Self,
        referrer: Referrer<'_>,
        earlier: &mut ReferencedBlocks,
        renew_at: &mut Duration,
        chunk: &[BlockEntry],
    ) -> DomainResult<()> {
        if self.rows.env.now() >= *renew_at {
            let renewed = self.renew(referrer, &earlier.blocks, earlier.since).await?;
            *renew_at = self.rows.env.now() + if renewed.is_some() { HEARTBEAT } else { HEARTBEAT_RETRY };
            earlier.since = renewed.unwrap_or(earlier.since);
        }
        let permits = self.restoring.acquire_many(chunk.len() as u32).await;
        let lacking = self.write_references(referrer, chunk, RefPurpose::Restore(referrer.class)).await?;
        drop(permits);
        self.re_replicate_blocks(past, referrer, lacking).await
    }
}
