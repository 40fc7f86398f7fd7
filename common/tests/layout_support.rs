//! Node ids and random numbers for the random walks over layouts.

use hayloft_common::id::NodeId;

pub(crate) fn node(i: usize) -> NodeId {
    NodeId([i as u8 + 1; 32])
}

pub(crate) fn index(id: &NodeId) -> usize {
    usize::from(id.0[0]) - 1
}

/// A splitmix64 generator, so that a seed reproduces its walk.
#[derive(Default)]
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }

    pub(crate) fn one_in(&mut self, n: usize) -> bool {
        self.below(n) == 0
    }
}
