//! Chooses the registrar: the node that an invited machine contacts to join the cluster.

use super::facts::{Facts, NodeFacts};
use hayloft_common::config::is_host_port;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::RegistrarInfo;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Name suffixes that resolve only inside one network.
const LOCAL_SUFFIXES: [&str; 5] = [".local", ".lan", ".internal", ".home.arpa", ".localdomain"];

/// The networks from which an address is reachable, widest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressScope {
    Public,
    Private,
    Loopback,
}

impl AddressScope {
    /// `None` if `address` cannot be dialled, or cannot be written into a token.
    pub(crate) fn of(address: &str) -> Option<Self> {
        if !is_host_port(address) || address.contains(|c: char| c == ',' || !c.is_ascii_graphic()) {
            return None;
        }
        let Ok(socket) = address.parse::<SocketAddr>() else {
            let host = address.rsplit_once(':')?.0.trim_end_matches('.').to_ascii_lowercase();
            return Some(if host == "localhost" {
                Self::Loopback
            } else if !host.contains('.') || LOCAL_SUFFIXES.iter().any(|suffix| host.ends_with(suffix)) {
                Self::Private
            } else {
                Self::Public
            });
        };
        let ip = socket.ip().to_canonical();
        let is_private = match ip {
            // 100.64.0.0/10 is carrier-grade NAT.
            IpAddr::V4(ip) => {
                ip.is_private() || ip.is_link_local() || matches!(ip.octets(), [100, 64..128, ..])
            }
            IpAddr::V6(ip) => ip.is_unique_local() || ip.is_unicast_link_local(),
        };
        match ip {
            _ if ip.is_unspecified() => None,
            _ if ip.is_loopback() => Some(Self::Loopback),
            _ if is_private => Some(Self::Private),
            _ => Some(Self::Public),
        }
    }
}

/// How many members dial a node directly, and how many have failed to.
fn dial_counts(facts: &Facts, id: NodeId, node: &NodeFacts) -> (usize, usize) {
    // Connections from bridge-only nodes do not count: they may use a temporary tunnel, which looks like an open port.
    let direct = facts
        .links_to(id)
        .filter(|(from, link)| link.connected && link.via.is_none() && !facts.is_bridge_only(*from))
        .count();
    let failed =
        facts.links_to(id).filter(|(_, link)| link.via.is_some() || link.dial_error.is_some()).count();
    (direct, failed + usize::from(node.via.is_some()))
}

/// Chooses a connected node as the registrar, preferring a public address and a port that is known to be open. `gateways` are the names of
/// the machines with a gateway.
///
/// If `addresses` is not empty, prefers the node that announces one of them, and then the node on this gateway's machine.
pub(crate) fn choose_registrar(
    facts: &Facts,
    gateways: &BTreeSet<&str>,
    addresses: &[String],
) -> Option<RegistrarInfo> {
    let members = || {
        let usable = facts.nodes.iter().filter(|(_, node)| node.connected && !node.removed);
        usable.filter_map(|(id, node)| Some((*id, node, node.machine.as_deref()?)))
    };
    let ranked = members().filter_map(|(id, node, name)| {
        let address = node.address.as_ref()?;
        let (direct, failed) = dial_counts(facts, id, node);
        // Among nodes that no member has dialled, prefer a bridge (a relay node), because it is the most likely to have an open port.
        let may_be_closed = direct == 0 && !node.bridge_only;
        let rank = (
            AddressScope::of(address)?,
            direct == 0,
            failed,
            may_be_closed,
            !gateways.contains(name),
            !node.is_colocated,
        );
        (direct > 0 || failed == 0).then_some((rank, id, name, address))
    });
    let best = ranked.min();
    let info = |id, name: &str, addresses| RegistrarInfo { id, name: name.to_owned(), addresses };
    if addresses.is_empty() {
        return best.map(|(_, id, name, address)| info(id, name, vec![address.clone()]));
    }
    let rank = |(id, node, name): &(NodeId, &NodeFacts, &str)| {
        let is_announced = node.address.as_ref().is_some_and(|address| addresses.contains(address));
        (
            !is_announced,
            !node.is_colocated,
            !gateways.contains(*name),
            best.is_none_or(|(_, best, ..)| best != *id),
        )
    };
    members().min_by_key(rank).map(|(id, _, name)| info(id, name, addresses.to_vec()))
}
