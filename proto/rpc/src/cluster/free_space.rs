//! A gateway's estimate of how much new data each storage node still accepts: the node's last figure, less what this gateway has sent since.

use hayloft_common::id::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// A node with less space than this is short of it. The margin covers what other gateways write between two of the node's reports.
const MARGIN: u64 = 32 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Space {
    Ample,
    Short,
    /// The node has given no figure yet.
    Unknown,
}

#[derive(Default)]
pub struct FreeSpace(Mutex<BTreeMap<NodeId, u64>>);

impl FreeSpace {
    /// Records the bytes of new data that a node says it accepts.
    pub fn record(&self, node: NodeId, bytes: u64) {
        self.0.lock().insert(node, bytes);
    }

    pub(crate) fn spend<'a>(&self, nodes: impl IntoIterator<Item = &'a NodeId>, bytes: u64) {
        let mut all = self.0.lock();
        for node in nodes {
            if let Some(free) = all.get_mut(node) {
                *free = free.saturating_sub(bytes);
            }
        }
    }

    pub(crate) fn of(&self, node: NodeId) -> Space {
        self.0
            .lock()
            .get(&node)
            .map_or(Space::Unknown, |free| if *free < MARGIN { Space::Short } else { Space::Ample })
    }
}
