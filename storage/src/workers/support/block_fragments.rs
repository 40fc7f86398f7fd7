//! Computes this node's erasure-coded fragment of a block, and verifies it on disk before anything relies on it (invariant P4 in
//! `common/docs/shares.md`).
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
