//! Refers again to blocks that may be left only in recovery points.
//!
//! A node that gets such a reference reads its retained copy, and uses it if it is intact. The gateway transfers a block only if that leaves it with
//! less redundancy than an upload has. Other nodes that lack it fetch it by themselves.

use super::Blocks;
use super::references::{ReferencedBlocks, Referrer};
use super::renewals::Renewals;
use crate::error::DomainResult;
use crate::store::RefPurpose;
use hayloft_common::schema::BlockEntry;

const CHUNK: usize = 16;

impl Blocks {
    /// As [`Blocks::adopt`]. `past` reads from the points.
    pub(crate) async fn adopt_retained(
        &self,
        past: &Self,
        referrer: Referrer<'_>,
        blocks: &[BlockEntry],
    ) -> DomainResult<ReferencedBlocks> {
        let mut referenced =
            ReferencedBlocks { blocks: Vec::new(), renewals: Renewals::begin(&self.rows.env) };
        for chunk in blocks.chunks(CHUNK) {
            let adopted = self.adopt_chunk(past, referrer, &mut referenced, chunk).await;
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
        chunk: &[BlockEntry],
    ) -> DomainResult<()> {
        if earlier.renewals.is_due(&self.rows.env) {
            self.renew(referrer, &earlier.blocks, None, &mut earlier.renewals).await?;
        }
        let permits = self.restoring.acquire_many(chunk.len() as u32).await;
        let lacking = self.write_references(referrer, chunk, RefPurpose::Restore(referrer.class)).await?;
        drop(permits);
        self.re_replicate_blocks(past, referrer, lacking).await
    }
}
