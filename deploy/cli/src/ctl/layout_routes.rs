//! How the members of a cluster reach each other, as `hayloft layout export` records it. Pure.

use hayloft_common::id::NodeId;
use hayloft_proto::admin::{ClusterStatus, ClusterTopology};

/// The route of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    /// The target opens the connection on request.
    Reversed,
    Punched,
    Bridged(NodeId),
}

impl Route {
    /// Its name in a topology file.
    pub(super) fn kind(self) -> &'static str {
        match self {
            Self::Direct => "direct",
            Self::Reversed => "reversed",
            Self::Punched => "punched",
            Self::Bridged(_) => "bridged",
        }
    }

    /// The third node that carries the traffic.
    pub(super) fn carrier(self) -> Option<NodeId> {
        if let Self::Bridged(via) = self { Some(via) } else { None }
    }
}

/// The open connections that one gateway knows of.
pub(super) struct Connections<'a> {
    pub(super) status: &'a ClusterStatus,
    pub(super) topology: &'a ClusterTopology,
}

impl Connections<'_> {
    /// The route from a node, or from the gateway that answers. `None` if no open connection is reported.
    pub(super) fn route(&self, from: Option<NodeId>, to: NodeId) -> Option<Route> {
        match self.topology.routes.iter().find(|route| route.from == from && route.to == to) {
            Some(route) if route.punched => Some(Route::Punched),
            Some(route) if Some(route.via) == from => Some(Route::Reversed),
            Some(route) => Some(Route::Bridged(route.via)),
            None if from.is_none() => {
                self.status.nodes.iter().any(|node| node.id == to && node.is_up).then_some(Route::Direct)
            }
            None => {
                let mut trips = self.topology.round_trips.iter();
                trips.any(|trip| trip.from == from && trip.to == to).then_some(Route::Direct)
            }
        }
    }

    /// Whether the gateway that answers sends its traffic the same ways as `node`, so that one emulated host can run both.
    pub(super) fn has_routes_of(&self, node: NodeId) -> bool {
        self.status.nodes.iter().all(|to| {
            let gateway = self.route(None, to.id).map(|route| route.carrier().filter(|via| *via != node));
            let own = if to.id == node { Some(Route::Direct) } else { self.route(Some(node), to.id) };
            gateway.zip(own).is_none_or(|(carrier, own)| carrier == own.carrier())
        })
    }
}
