//! Computes this node's erasure-coded fragment of a block, and verifies it on disk before anything relies on it (invariant P4 in
//! `common/docs/shares.md`). Also prepares the rebuild of a block from fragments.
//!
//! The checksum on disk is computed after erasure coding, so it cannot detect a bit that flipped in memory during the coding. Only rebuilding the
//! block from the fragment can.

use crate::blocks::Location;
use crate::node::Node;
use crate::workers::WorkerError;
use bytes::Bytes;
use hayloft_common::block;
use hayloft_common::fragment::{self, PARITY};
use hayloft_common::hash::Hash;
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::placement_hash_of_block;

/// The fragment `index` of the block in `whole`; `None` if the block should stay whole.
pub(crate) async fn make(
    node: &Node,
    block: Hash,
    whole: &Bytes,
    index: u8,
) -> Result<Option<Bytes>, WorkerError> {
    let planted = node.control.planted;
    let (block, whole) =
        if planted.has(PlantedBug::FragmentsFromCompressedBytes) && whole.first() == Some(&block::ZSTD) {
            (Hash::of(whole), block::encode(whole, None))
        } else {
            (block, whole.clone())
        };
    let encoded = node.rows.blocking(move |_| Ok(fragment::cut(&whole, &block, index))).await??;
    if planted.has(PlantedBug::FlipFragmentBits) && index == PARITY && node.env.random_u64().is_multiple_of(3)
    {
        let flip = |encoded: Bytes| {
            encoded.iter().enumerate().map(|(at, byte)| byte ^ u8::from(at == encoded.len() / 4)).collect()
        };
        return Ok(encoded.map(flip));
    }
    Ok(encoded)
}

/// Reads back the fragment at `location`, and checks it with the help of the whole block.
pub(crate) async fn verify(
    node: &Node,
    block: Hash,
    location: &Location,
    whole: Bytes,
) -> Result<(), WorkerError> {
    let planted = node.control.planted;
    if planted.has(PlantedBug::ParityUnchecked) || planted.has(PlantedBug::FragmentsFromCompressedBytes) {
        return Ok(());
    }
    let stored = node.blocks.store.get(&block, location).await?;
    Ok(node.rows.blocking(move |_| Ok(fragment::check_against(&stored, &whole, &block))).await??)
}

pub(crate) fn has_shares(node: &Node, block: &Hash) -> bool {
    let layout = node.control.cluster.layout();
    layout.has_shares(layout.partition_of(&placement_hash_of_block(block)))
}

/// This node's fragment of a block, if readable. A rebuild uses it because it halves the transfer, and may be one of only two surviving fragments.
pub(crate) async fn own_fragment(node: &Node, block: Hash) -> Result<Option<Bytes>, WorkerError> {
    if node.blocks.store.fragments().0 == 0 && !has_shares(node, &block) {
        return Ok(None);
    }
    let Some(location) = node.blocks.locate(block).await?.filter(|at| at.fragment.is_some()) else {
        return Ok(None);
    };
    Ok(node.blocks.store.get(&block, &location).await.ok())
}

/// Compresses a block that may have been rebuilt from fragments, because a rebuild yields uncompressed data.
pub(crate) async fn compress_rebuilt(
    node: &Node,
    block: Hash,
    envelope: Bytes,
) -> Result<Bytes, WorkerError> {
    if envelope.first() != Some(&block::RAW) || !has_shares(node, &block) {
        return Ok(envelope);
    }
    let compress = move |_: &_| Ok(block::compressed(&envelope[1..], fragment::LEVEL).unwrap_or(envelope));
    Ok(node.rows.blocking(compress).await?)
}
