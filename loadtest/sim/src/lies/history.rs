//! Checks every layout that a member adopts against the proposals that the nodes have received. It ignores signatures.

use crate::net::HostId;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, acceptors};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Default)]
pub(super) struct History {
    /// The nodes that received each genuine proposal, by its digest. All count as voters, because the outcome of a cancelled call is unknown.
    votes: BTreeMap<Hash, BTreeSet<NodeId>>,
    committed: BTreeMap<u64, Arc<ActiveLayout>>,
    /// The oldest epoch that each gateway may adopt: the minimum of its saved epoch and the epochs that nodes have held since the gateway started.
    floors: BTreeMap<HostId, u64>,
}

impl History {
    pub(super) fn record_votes(&mut self, proposal: &ActiveLayout, nodes: impl Iterator<Item = NodeId>) {
        self.votes.entry(proposal.digest()).or_default().extend(nodes);
    }

    pub(super) fn set_floor(&mut self, gateway: HostId, epoch: u64) {
        self.floors.insert(gateway, epoch);
    }

    pub(super) fn committed_before(&self, epoch: u64) -> Vec<Arc<ActiveLayout>> {
        self.committed.range(..epoch).map(|(_, layout)| layout.clone()).collect()
    }

    /// Records that a host holds `layout`. The error says what is wrong with that layout.
    pub(super) fn record(
        &mut self,
        host: HostId,
        layout: &Arc<ActiveLayout>,
        is_removed: impl Fn(NodeId) -> bool,
    ) -> Result<(), &'static str> {
        let Some(previous) = layout.epoch.checked_sub(1) else { return Ok(()) };
        match self.floors.get(&host) {
            Some(floor) if layout.epoch < *floor => {
                return Err("is older than the one it had before its restart");
            }
            Some(_) => {}
            None => self.floors.values_mut().for_each(|floor| *floor = layout.epoch.min(*floor)),
        }
        if self.committed.get(&layout.epoch) == Some(layout) {
            return Ok(());
        }
        let votes = self.votes.get(&layout.digest()).ok_or("was never proposed")?;
        if let Some(previous) = self.committed.get(&previous) {
            let mut nodes = acceptors(previous, layout).nodes;
            nodes.retain(|node| votes.contains(node) || !is_removed(*node));
            if votes.len() <= nodes.len() / 2 {
                return Err("no majority has accepted");
            }
        }
        let first = self.committed.entry(layout.epoch).or_insert_with(|| layout.clone());
        if first == layout { Ok(()) } else { Err("differs from another member's") }
    }
}
