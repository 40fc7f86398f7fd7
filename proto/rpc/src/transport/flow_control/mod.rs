//! Flow control of a process's link to other zones (`common/docs/flow-control.md`). Uploads, downloads, relaying, repair and bridging all share
//! one [`Flow`].
//!
//! - [`window`] bounds the blocks in flight. Further blocks wait before their calls start, which puts backpressure on clients.
//! - `budget` and `paced` enforce the host's rate limits, and give clients priority over repair.
//! - `external` applies the same limits to transfers with other S3 stores.
//! - `backlog` estimates how long each peer needs for its queued blocks, so that new ones go to the shortest queue.
//! - `progress` replaces fixed deadlines: a transfer fails only when its connection stops making progress.

pub(crate) mod backlog;
mod budget;
mod external;
pub(crate) mod paced;
pub(crate) mod progress;
pub mod window;
mod zones;

pub use crate::message::flow::Usage;
pub use budget::MIN_LIMIT;

use budget::Budget;
use hayloft_common::id::NodeId;
use hayloft_common::layout::ActiveLayout;
use parking_lot::RwLock;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use window::Window;
use zones::Zones;

/// A direction of the link, as this process sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Upload,
    Download,
}

/// Limits for traffic to and from other zones, in bytes per second on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RateLimits {
    pub upload: Option<u64>,
    pub download: Option<u64>,
}

/// Traffic to and from other zones over the last ten seconds, in bytes per second on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    pub upload: u64,
    pub download: u64,
}

/// The flow control state of one process. Arrays are indexed by [`Direction`].
#[derive(Debug, Default)]
pub struct Flow {
    windows: [Arc<Window>; 2],
    budgets: [Budget; 2],
    /// If this process runs several nodes, all but the first point here to the first node's `Flow`, which counts and limits their combined traffic.
    first_node: OnceLock<Arc<Flow>>,
    zones: RwLock<Zones>,
}

impl Flow {
    pub fn window(&self, direction: Direction) -> &Arc<Window> {
        &self.windows[direction as usize]
    }

    fn budget(&self, direction: Direction) -> &Budget {
        &self.charged_budgets()[direction as usize]
    }

    fn charged_budgets(&self) -> &[Budget; 2] {
        self.first_node.get().map_or(&self.budgets, |first| &first.budgets)
    }

    /// Charges all traffic to another node of this process, so that the limits hold for the machine. Only the first call has an effect.
    pub fn share_limits_of(&self, first_node: Arc<Self>) {
        let _ = self.first_node.set(first_node);
    }

    /// Sets the rate limits. They take effect at once, on open connections too. A limit below [`MIN_LIMIT`] is raised to it.
    pub fn set_limits(&self, limits: RateLimits) {
        for (budget, limit) in self.budgets.iter().zip([limits.upload, limits.download]) {
            budget.set_limit(limit.map(|limit| limit.max(MIN_LIMIT)));
        }
    }

    pub fn limits(&self) -> RateLimits {
        let [upload, download] = self.budgets.each_ref().map(Budget::limit);
        RateLimits { upload, download }
    }

    /// The recent transfer rates. A storage node's rates include the traffic of the gateways on its machine.
    pub fn rates(&self) -> Rates {
        let [upload, download] = self.budgets.each_ref().map(Budget::rate);
        Rates { upload, download }
    }

    /// Whether clients are queueing for the link in either direction.
    pub(crate) fn is_saturated(&self) -> bool {
        self.charged_budgets().iter().any(Budget::is_saturated)
    }

    /// On a gateway: returns the usage since the last call, to be reported to the storage node on the same machine.
    pub(crate) fn take_usage(&self) -> [Usage; 2] {
        self.budgets.each_ref().map(Budget::take_usage)
    }

    /// On a storage node: charges the usage of a gateway on its machine. Returns how long the machine must pause to stay within its limits.
    pub fn add_usage(&self, usage: [Usage; 2]) -> [Duration; 2] {
        std::array::from_fn(|index| self.charged_budgets()[index].add_usage(usage[index]))
    }

    /// On a gateway: applies the pauses that [`Flow::add_usage`] returned.
    pub(crate) fn pause(&self, pauses: [Duration; 2]) {
        self.budgets.iter().zip(pauses).for_each(|(budget, pause)| budget.pause(pause));
    }

    /// Takes the zones of the storage nodes from a layout. `own` is this process's zone, if it has one.
    pub(crate) fn set_zones(&self, own: Option<&str>, layout: &ActiveLayout) {
        let nodes = layout.current.roles.iter().map(|(node, role)| (*node, role.zone.clone()));
        self.zones.write().set_nodes(own, nodes.collect());
    }

    /// Records the zone that a gateway has announced.
    pub fn set_gateway_zone(&self, gateway: NodeId, zone: String) {
        self.zones.write().set_gateway(gateway, zone);
    }

    pub(crate) fn is_storage_node(&self, peer: NodeId) -> bool {
        self.zones.read().is_storage_node(peer)
    }

    /// Whether traffic with `peer` crosses the link.
    pub(crate) fn is_remote(&self, peer: NodeId) -> bool {
        self.zones.read().is_remote(peer)
    }
}
