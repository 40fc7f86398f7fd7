//! Tracks the software release of each member. During a rolling upgrade, a new feature (a *capability*) may be used only when the members that it
//! affects support it (`common/docs/design.md`, "Capabilities"). An *old* gateway is one that speaks an earlier protocol version.

use crate::message::membership::{OldGateway, PeerInfo};
use hayloft_common::capability::{Capability, OldMember, Release, Scope};
use hayloft_common::id::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The first release that speaks each protocol version. A release that adds a capability for gateways raises the protocol version, because that
/// is all that a gateway reports about itself.
const PROTOCOLS: &[(u16, Release)] = &[(3, Release(0, 4)), (4, Release(0, 6))];

/// Whether every program that speaks this protocol is of `release` or later.
fn protocol_implies_release(protocol: u16, release: Release) -> bool {
    PROTOCOLS.iter().any(|(version, first)| *version <= protocol && *first >= release)
}

/// What one member knows of the others' releases. It is kept in memory only.
#[derive(Default)]
pub struct Releases(Mutex<State>);

#[derive(Default)]
struct State {
    nodes: BTreeMap<NodeId, Node>,
    /// On a storage node: the old gateways that are connected to it, by the number of the connection.
    connected: BTreeMap<u64, OldGateway>,
    /// The old gateways that each storage node listed in its last reply.
    reported: BTreeMap<NodeId, Vec<OldGateway>>,
}

struct Node {
    host: String,
    version: String,
    release: Option<Release>,
}

impl Releases {
    pub(crate) fn record_node(&self, info: &PeerInfo) {
        let (host, version) = (info.hostname.clone(), info.program.clone());
        self.0.lock().nodes.insert(info.id, Node { host, release: Release::of(&version), version });
    }

    /// Records a gateway's connection to this storage node, from the address `from`.
    pub fn gateway_connected(&self, connection: u64, id: NodeId, protocol: u16, from: &str) {
        if protocol < crate::PROTOCOL_MAX {
            let ip = from.parse::<SocketAddr>().ok().map(|from| from.ip().to_canonical());
            let address = ip.filter(|ip| !ip.is_loopback()).map(|ip| ip.to_string());
            self.0.lock().connected.insert(connection, OldGateway { id, protocol, address });
        }
    }

    /// Records the end of any connection to this storage node.
    pub fn disconnected(&self, connection: u64) {
        self.0.lock().connected.remove(&connection);
    }

    /// Whether this gateway is connected to this storage node, and is too old for a capability.
    pub fn gateway_lacks(&self, id: NodeId, capability: Capability) -> bool {
        self.0
            .lock()
            .connected
            .values()
            .any(|old| old.id == id && !protocol_implies_release(old.protocol, capability.since()))
    }

    /// The old gateways that are connected to this storage node, each once.
    pub(crate) fn connected_gateways(&self) -> Vec<OldGateway> {
        let state = self.0.lock();
        let by_id: BTreeMap<NodeId, &OldGateway> =
            state.connected.values().map(|old| (old.id, old)).collect();
        by_id.into_values().cloned().collect()
    }

    /// Replaces the list of old gateways that `node` has reported.
    pub(crate) fn record_gateways(&self, node: NodeId, gateways: Vec<OldGateway>) {
        let reported = &mut self.0.lock().reported;
        if gateways.is_empty() {
            reported.remove(&node);
        } else {
            reported.insert(node, gateways);
        }
    }

    /// Drops the reports of nodes that are no longer polled.
    pub(crate) fn retain_reports(&self, is_polled: impl Fn(NodeId) -> bool) {
        self.0.lock().reported.retain(|node, _| is_polled(*node));
    }

    /// The members that are known to lack a capability. Only storage nodes with a role count; `local` is this member.
    pub(crate) fn members_lacking(
        &self,
        capability: Capability,
        local: NodeId,
        has_role: impl Fn(NodeId) -> bool,
    ) -> Vec<OldMember> {
        let (state, since) = (self.0.lock(), capability.since());
        let mut members = Vec::new();
        for (id, node) in &state.nodes {
            if node.release.is_some_and(|release| release < since) && has_role(*id) {
                members.push(OldMember::Node {
                    id: *id,
                    host: node.host.clone(),
                    version: node.version.clone(),
                });
            }
        }
        if capability.scope() == Scope::AllMembers {
            let reported = state.reported.iter().flat_map(|(node, all)| all.iter().map(|old| (*node, old)));
            let mut hosts = BTreeMap::new();
            for (node, old) in state.connected.values().map(|old| (local, old)).chain(reported) {
                if protocol_implies_release(old.protocol, since) {
                    continue;
                }
                // A node on the gateway's own machine sees no remote address. Prefer its host name to an address that other nodes report.
                if let Some(address) = &old.address {
                    hosts.entry(old.id).or_insert_with(|| address.clone());
                } else {
                    let host = state.nodes.get(&node).map(|node| node.host.clone());
                    hosts.insert(
                        old.id,
                        host.unwrap_or_else(|| format!("the machine of node {}", node.short())),
                    );
                }
            }
            members.extend(hosts.into_iter().map(|(id, host)| OldMember::Gateway { id, host }));
        }
        members
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::capability::{OLDEST_ADMITTED, PREVIOUS_RELEASE};

    const LOCAL: NodeId = NodeId([0; 32]);
    const GATEWAY: NodeId = NodeId([9; 32]);

    fn node(releases: &Releases, n: u8, version: &str) -> NodeId {
        let (id, hostname, program) = (NodeId([n; 32]), format!("host{n}"), version.to_owned());
        releases.record_node(&PeerInfo {
            id,
            addresses: Vec::new(),
            hostname,
            program,
            incarnation: 1,
            signature: None,
        });
        id
    }

    fn members_lacking(releases: &Releases, capability: Capability) -> Vec<OldMember> {
        releases.members_lacking(capability, LOCAL, |_| true)
    }

    #[test]
    fn every_gateway_capability_has_a_protocol_version() {
        assert_eq!(PROTOCOLS.last().unwrap().0, crate::PROTOCOL_MAX);
        for capability in Capability::ALL.iter().filter(|capability| capability.scope() == Scope::AllMembers)
        {
            assert!(PROTOCOLS.iter().any(|(_, first)| *first == capability.since()), "{capability:?}");
        }
    }

    #[test]
    fn the_oldest_protocol_is_that_of_the_previous_release() {
        let of_previous = PROTOCOLS.iter().rfind(|(_, first)| *first <= PREVIOUS_RELEASE);
        assert_eq!(of_previous, Some(&(crate::PROTOCOL_MIN, OLDEST_ADMITTED)));
    }

    #[test]
    fn only_known_old_nodes_with_a_role_block_a_capability() {
        let releases = Releases::default();
        assert!(Capability::ALL.iter().all(|capability| members_lacking(&releases, *capability).is_empty()));
        node(&releases, 1, "0.6.0");
        node(&releases, 2, "unknown");
        let id = node(&releases, 3, "0.5.1");
        let old = [OldMember::Node { id, host: "host3".into(), version: "0.5.1".into() }];
        assert_eq!(members_lacking(&releases, Capability::PointReads), []);
        assert_eq!(members_lacking(&releases, Capability::FolderSkipping), old);
        assert_eq!(members_lacking(&releases, Capability::KeyTrusts), old);
        assert_eq!(releases.members_lacking(Capability::FolderSkipping, LOCAL, |node| node != id), []);
        node(&releases, 3, "0.6.0");
        assert_eq!(members_lacking(&releases, Capability::FolderSkipping), []);
    }

    #[test]
    fn a_gateway_of_the_previous_protocol_lacks_the_new_capabilities() {
        let releases = Releases::default();
        for (protocol, lacks) in [(crate::PROTOCOL_MAX, false), (crate::PROTOCOL_MIN, true)] {
            releases.gateway_connected(0, GATEWAY, protocol, "192.0.2.9:1");
            assert_eq!(releases.gateway_lacks(GATEWAY, Capability::KeyTrusts), lacks);
            assert_eq!(members_lacking(&releases, Capability::KeyTrusts).len(), usize::from(lacks));
        }
    }

    #[test]
    fn an_old_gateway_blocks_until_its_last_connection_ends() {
        let releases = Releases::default();
        releases.gateway_connected(0, NodeId([8; 32]), crate::PROTOCOL_MAX, "192.0.2.8:1");
        releases.gateway_connected(1, GATEWAY, 3, "192.0.2.9:1");
        releases.gateway_connected(2, GATEWAY, 3, "[::ffff:192.0.2.9]:2");
        assert_eq!(releases.connected_gateways().len(), 1);
        assert_eq!(members_lacking(&releases, Capability::FolderSkipping), []);
        for connection in [1, 2] {
            let old = OldMember::Gateway { id: GATEWAY, host: "192.0.2.9".into() };
            assert_eq!(members_lacking(&releases, Capability::KeyTrusts), [old]);
            releases.disconnected(connection);
        }
        assert_eq!(members_lacking(&releases, Capability::KeyTrusts), []);
    }

    #[test]
    fn a_gateway_that_several_nodes_report_is_named_once_by_its_host() {
        let releases = Releases::default();
        let seen =
            |address: Option<&str>| OldGateway { id: GATEWAY, protocol: 3, address: address.map(Into::into) };
        let nodes = [1, 2, 3].map(|n| node(&releases, n, "0.6.0"));
        for (id, address) in nodes.into_iter().zip([Some("192.0.2.2"), None, Some("192.0.2.2")]) {
            releases.record_gateways(id, vec![seen(address)]);
        }
        let old = OldMember::Gateway { id: GATEWAY, host: "host2".into() };
        assert_eq!(members_lacking(&releases, Capability::KeyTrusts), [old]);
        for id in nodes {
            assert_eq!(members_lacking(&releases, Capability::KeyTrusts).len(), 1);
            releases.record_gateways(id, Vec::new());
        }
        assert_eq!(members_lacking(&releases, Capability::KeyTrusts), []);
    }
}
