//! Tells small objects from large ones on a full node, where only they have an allowance (`budget`).
//!
//! A put does not say how large its object is, so the node adds up the blocks that each version has brought since it was first refused.

use hayloft_common::id::VersionId;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// More than the uploads that are in progress at a time.
const MAX_VERSIONS: usize = 256;

/// The bytes of the latest versions.
#[derive(Default)]
pub(super) struct Sizes(Mutex<VecDeque<(VersionId, u64)>>);

impl Sizes {
    /// Returns the version's new total.
    pub(super) fn add(&self, version: VersionId, bytes: u64) -> u64 {
        let mut sizes = self.0.lock();
        let earlier = sizes.iter().position(|(id, _)| *id == version).and_then(|at| sizes.remove(at));
        let total = earlier.map_or(0, |(_, bytes)| bytes).saturating_add(bytes);
        sizes.push_front((version, total));
        sizes.truncate(MAX_VERSIONS);
        total
    }
}
