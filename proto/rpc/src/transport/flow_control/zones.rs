//! Tracks which peers are in another zone. A peer whose zone is unknown counts as remote, so that rate limits still apply to it.

use hayloft_common::id::NodeId;
use std::collections::BTreeMap;

/// The gateway map is cleared at this size, because restarted gateways leave stale IDs. Running gateways announce themselves again.
const MAX_GATEWAYS: usize = 1024;

#[derive(Debug, Default)]
pub(super) struct Zones {
    own_zone: Option<String>,
    /// The zone of all storage nodes, if they share one. Members without a zone are assumed to be in it.
    single_zone: Option<String>,
    nodes: BTreeMap<NodeId, String>,
    gateways: BTreeMap<NodeId, String>,
}

impl Zones {
    pub(super) fn set_nodes(&mut self, own_zone: Option<&str>, nodes: BTreeMap<NodeId, String>) {
        self.single_zone =
            nodes.values().next().filter(|first| nodes.values().all(|zone| zone == *first)).cloned();
        self.own_zone = own_zone.map(str::to_owned).or_else(|| self.single_zone.clone());
        self.nodes = nodes;
    }

    pub(super) fn set_gateway(&mut self, gateway: NodeId, zone: String) {
        if self.gateways.len() >= MAX_GATEWAYS {
            self.gateways.clear();
        }
        self.gateways.insert(gateway, zone);
    }

    pub(super) fn is_storage_node(&self, peer: NodeId) -> bool {
        self.nodes.contains_key(&peer)
    }

    pub(super) fn is_remote(&self, peer: NodeId) -> bool {
        let zone = self.nodes.get(&peer).or_else(|| self.gateways.get(&peer)).or(self.single_zone.as_ref());
        zone.is_none() || zone != self.own_zone.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_peers_known_to_share_the_zone_are_local() {
        let [near, far, gateway] = [1, 2, 3].map(|n| NodeId([n; 32]));
        let remote = |zones: &Zones| [near, far, gateway].map(|peer| zones.is_remote(peer));
        let mut zones = Zones::default();
        assert_eq!(remote(&zones), [true; 3]);
        zones.set_nodes(None, [(near, "a".into()), (far, "a".into())].into());
        assert_eq!(remote(&zones), [false; 3]);
        zones.set_nodes(Some("a"), [(near, "a".into()), (far, "b".into())].into());
        assert_eq!(remote(&zones), [false, true, true]);
        zones.set_gateway(gateway, "a".into());
        assert_eq!(remote(&zones), [false, true, false]);
    }
}
