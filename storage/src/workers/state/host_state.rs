//! Tracks the request of a machine's owner (its *host*) to leave the cluster. The `hosting` module updates this state, and the node's reports to
//! gateways include it.

use crate::blocks::SpaceLimit;
use hayloft_proto_rpc::message::membership::HostingSummary;

#[derive(Clone, Copy, Debug, Default)]
pub struct HostState {
    /// The number of nodes that share the machine's disk space limit.
    pub nodes: u64,
    pub is_leaving: bool,
    /// A gateway has received the request to leave since this process started.
    pub is_reported: bool,
    /// The layout epoch at which the other nodes last confirmed that they need nothing from this one.
    pub drained_at: Option<u64>,
}

impl HostState {
    /// This node's share of the space that is left under the machine's limit.
    pub(crate) fn free_bytes(&self, space: &SpaceLimit) -> Option<u64> {
        space.free().map(|free| free.div_ceil(self.nodes.max(1)))
    }

    /// Builds the hosting section of a report to a gateway. `epoch` is the node's layout epoch.
    pub fn report(&mut self, space: &SpaceLimit, epoch: u64) -> Option<HostingSummary> {
        self.is_reported = self.is_leaving;
        (self.is_leaving || space.limit().is_some()).then(|| HostingSummary {
            limit_bytes: space.limit(),
            used_bytes: space.used(),
            free_bytes: self.free_bytes(space),
            is_leaving: self.is_leaving,
            is_drained: self.drained_at == Some(epoch),
        })
    }
}
