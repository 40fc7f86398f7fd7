//! The zone that a member is in.

use super::Cluster;
use hayloft_common::layout::ActiveLayout;
use std::collections::BTreeSet;
use std::time::Duration;

/// Only a local network is faster than this.
const LAN_RTT: Duration = Duration::from_millis(1);

impl Cluster {
    /// The configured zone, or that of this node's role.
    pub(super) fn own_zone<'a>(&'a self, layout: &'a ActiveLayout) -> Option<&'a str> {
        self.zone.as_deref().or_else(|| Some(layout.current.roles.get(&self.pool.local_id())?.zone.as_str()))
    }

    /// For a pool's gateway: the zone of the nodes on its local network, if they have only one.
    fn measured_zone<'a>(&self, layout: &'a ActiveLayout) -> Option<&'a str> {
        let is_near = |node| self.pool.peer_stats(node).min_rtt.is_some_and(|rtt| rtt < LAN_RTT);
        let near = layout.current.roles.iter().filter(|(node, _)| is_near(**node));
        let zones: BTreeSet<&str> = near.map(|(_, role)| role.zone.as_str()).collect();
        zones.first().copied().filter(|_| zones.len() == 1 && self.pool.trust().is_pool())
    }

    /// Tells flow control which peers are remote, and returns this member's zone.
    pub fn update_zones(&self) -> Option<String> {
        let layout = self.layout.load();
        let zone = self.own_zone(&layout).or_else(|| self.measured_zone(&layout));
        self.pool.flow().set_zones(zone, &layout);
        zone.map(str::to_owned)
    }
}
