//! The routes between a topology's hosts: which connections NAT lets through, and which bridges they need. Pure.
//!
//! A pair's `[[route]]` takes priority over the `nat` and `keeps_ports` of its hosts.

use super::topology::{HostRole, Route, RouteKind, Topology};
use anyhow::{Context as _, Result, ensure};
use std::time::Duration;

impl Route {
    pub(super) fn describe(&self) -> String {
        match (self.kind, &self.via) {
            (RouteKind::Bridged, Some(via)) => format!("bridged by {via}"),
            (kind, _) => format!("{kind:?}").to_lowercase(),
        }
    }
}

impl Topology {
    pub(super) fn host_named(&self, name: &str) -> Option<usize> {
        self.hosts.iter().position(|host| host.name == name)
    }

    pub(super) fn route(&self, from: usize, to: usize) -> Option<&Route> {
        self.routes
            .iter()
            .find(|route| route.from == self.hosts[from].name && route.to == self.hosts[to].name)
    }

    /// Whether a route that was `seen` counts as the `expected` one. If the two directions of a pair have different bridges, either will do: both
    /// directions use the same links to a bridge, so no cut moves only one of them.
    pub(super) fn accepts_route(&self, expected: &Route, seen: &Route) -> bool {
        let is_way_back = |route: &Route| route.from == expected.to && route.to == expected.from;
        let is_bridge_back = self
            .routes
            .iter()
            .any(|route| is_way_back(route) && route.via.is_some() && route.via == seen.via);
        expected.kind == seen.kind && (expected.via.is_none() || expected.via == seen.via || is_bridge_back)
    }

    fn route_kind(&self, from: usize, to: usize) -> Option<RouteKind> {
        self.route(from, to).map(|route| route.kind)
    }

    pub(super) fn check_route(&self, route: &Route) -> Result<()> {
        let host = |name: &str| {
            self.host_named(name)
                .with_context(|| format!("there is no host {name}: correct or delete the route"))
        };
        let (from, to) = (host(&route.from)?, host(&route.to)?);
        let via = route.via.as_deref().map(host).transpose()?;
        ensure!(from != to && via != Some(from) && via != Some(to), "`from`, `to` and `via` must differ");
        ensure!(
            self.hosts[from].has_node() || self.hosts[from].is(HostRole::Gateway),
            "`from` must run a node or a gateway"
        );
        ensure!(
            via.into_iter().chain([to]).all(|host| self.hosts[host].has_node()),
            "`to` and `via` must run a node"
        );
        ensure!(
            ![from, to].contains(&self.client()),
            "the client reaches every host: give it a host of its own"
        );
        ensure!(via.is_none() || route.kind == RouteKind::Bridged, "only a bridged route has a `via`");
        ensure!(self.route(from, to) == Some(route), "the pair has two routes");
        Ok(())
    }

    /// Whether NAT drops a new connection. The client is exempt, because it also sets up the cluster.
    pub(super) fn is_closed(&self, from: usize, to: usize) -> bool {
        match (self.route_kind(from, to), self.route_kind(to, from)) {
            (Some(kind), _) => kind != RouteKind::Direct,
            (None, Some(RouteKind::Reversed)) => false,
            // No node calls a gateway, but an attempt at hole punching would get through to an open one.
            (None, Some(RouteKind::Punched | RouteKind::Bridged)) if !self.hosts[to].has_node() => true,
            (None, _) => {
                self.hosts[to].nat && self.hosts[from].zone != self.hosts[to].zone && from != self.client()
            }
        }
    }

    pub(super) fn can_punch(&self, from: usize, to: usize) -> bool {
        match [self.route_kind(from, to), self.route_kind(to, from)] {
            [None, None] => self.hosts[from].keeps_ports && self.hosts[to].keeps_ports,
            kinds => kinds.contains(&Some(RouteKind::Punched)),
        }
    }

    /// The nodes that both hosts can dial, and that can therefore connect them.
    fn bridges(&self, from: usize, to: usize) -> impl Iterator<Item = usize> {
        (0..self.hosts.len()).filter(move |&via| {
            self.hosts[via].has_node()
                && [from, to].iter().all(|&end| end == via || !self.is_closed(end, via))
        })
    }

    /// The pairs outside `zone` that only its nodes can connect, and whether hole punching lets each pair bypass those nodes afterwards.
    pub(super) fn pairs_that_need(&self, zone: &str) -> Vec<((usize, usize), bool)> {
        let is_inside = |host: usize| self.hosts[host].zone == zone;
        let outside = || (0..self.hosts.len()).filter(|host| !is_inside(*host));
        let callers =
            outside().filter(|host| self.hosts[*host].has_node() || self.hosts[*host].is(HostRole::Gateway));
        callers
            .flat_map(|from| outside().map(move |to| (from, to)))
            .filter(|&(from, to)| {
                from != to && self.hosts[to].has_node() && self.bridges(from, to).all(is_inside)
            })
            .map(|(from, to)| ((from, to), self.can_punch(from, to) || !self.is_closed(to, from)))
            .collect()
    }

    /// The hosts that have `role`, starting with the hosts in the client's zone.
    pub(super) fn nearest_first(&self, role: HostRole) -> Vec<usize> {
        let client_zone = &self.hosts[self.client()].zone;
        let mut hosts = self.with_role(role);
        hosts.sort_by_key(|host| (self.hosts[*host].zone != *client_zone, self.round_trip(*host)));
        hosts
    }

    /// As [`Self::round_trip`], but through the bridge that carries the traffic of the client's gateway.
    pub(super) fn routed_round_trip(&self, host: usize) -> Duration {
        let gateway = self.nearest_first(HostRole::Gateway).first().copied().unwrap_or(self.client());
        let is_bridged =
            self.is_closed(gateway, host) && self.is_closed(host, gateway) && !self.can_punch(gateway, host);
        let named = self.route(gateway, host).and_then(|route| self.host_named(route.via.as_ref()?));
        self.bridges(gateway, host)
            .filter(|via| is_bridged && named.is_none_or(|named| named == *via))
            .map(|via| self.round_trip(via) + self.path(via, host).delay + self.path(host, via).delay)
            .min()
            .unwrap_or(self.round_trip(host))
    }

    /// Moves the client to a new host in `zone`, behind the link of that zone's first host.
    pub(super) fn move_client(&mut self, zone: &str) -> Result<()> {
        let first = self.hosts.iter().position(|host| host.zone == zone);
        let first =
            first.with_context(|| format!("there is no zone {zone}, only {}", self.zones().join(", ")))?;
        let old = self.client();
        if self.hosts[old].zone == zone {
            return Ok(());
        }
        let mut client = self.hosts[self.link_of(first)].clone();
        client.shares_link_with = Some(std::mem::replace(&mut client.name, "application".to_owned()));
        while self.host_named(&client.name).is_some() {
            client.name.push('0');
        }
        (client.roles, client.up_mbit, client.down_mbit) = (vec![HostRole::Client], None, None);
        self.hosts[old].roles.retain(|role| *role != HostRole::Client);
        self.hosts.push(client);
        self.check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only paris has an open port. The flags contradict the routes, which must win.
    const FILE: &str = r#"
        name = "t"
        inside = { rtt_ms = 0 }
        outside = { rtt_ms = 20 }
        host = [
            { name = "app", zone = "shop", roles = ["gateway"] },
            { name = "paris", zone = "paris", roles = ["storage"], nat = true },
            { name = "lyon", zone = "lyon", roles = ["storage"], keeps_ports = true },
            { name = "nice", zone = "nice", roles = ["storage"], keeps_ports = true },
            { name = "client", zone = "shop", roles = ["client"] },
        ]
        route = [
            { from = "app", to = "paris", kind = "direct" },
            { from = "app", to = "lyon", kind = "punched" },
            { from = "app", to = "nice", kind = "bridged", via = "paris" },
            { from = "lyon", to = "paris", kind = "direct" },
            { from = "nice", to = "paris", kind = "direct" },
            { from = "paris", to = "lyon", kind = "reversed" },
            { from = "lyon", to = "nice", kind = "bridged" },
            { from = "nice", to = "lyon", kind = "bridged" },
        ]
    "#;

    #[test]
    fn each_pair_follows_its_own_route() {
        let topology = Topology::parse(FILE).unwrap();
        let rule = |(from, to)| (topology.is_closed(from, to), topology.can_punch(from, to));
        assert_eq!([(0, 1), (2, 1), (4, 3)].map(rule), [(false, false); 3]);
        assert_eq!([(0, 2), (2, 0)].map(rule), [(true, true); 2]);
        assert_eq!([(0, 3), (3, 0), (2, 3), (1, 2)].map(rule), [(true, false); 4]);
        assert_eq!([1, 2, 3].map(|host| topology.routed_round_trip(host).as_millis()), [20, 20, 40]);
        assert_eq!(
            topology.pairs_that_need("paris"),
            [((0, 2), true), ((0, 3), false), ((2, 3), false), ((3, 2), false)]
        );
        assert_eq!(topology.pairs_that_need("lyon"), []);
    }

    #[test]
    fn a_pair_with_two_bridges_may_use_either_in_both_directions() {
        let mut topology = Topology::parse(FILE).unwrap();
        let route = |from: &str, to: &str, via: &str| Route {
            from: from.into(),
            to: to.into(),
            kind: RouteKind::Bridged,
            via: Some(via.into()),
        };
        topology.routes = vec![route("a", "b", "x"), route("b", "a", "y"), route("c", "b", "x")];
        for (expected, via, is_accepted) in [(0, "x", true), (0, "y", true), (0, "z", false), (2, "y", false)]
        {
            let expected = &topology.routes[expected];
            let seen = route(&expected.from, &expected.to, via);
            assert_eq!(topology.accepts_route(expected, &seen), is_accepted, "{} via {via}", expected.from);
        }
    }

    #[test]
    fn a_wrong_route_is_refused_with_its_reason() {
        for (from, to, reason) in [
            ("via = \"paris\"", "via = \"rome\"", "no host rome"),
            ("via = \"paris\"", "via = \"nice\"", "must differ"),
            ("\"punched\"", "\"punched\", via = \"paris\"", "only a bridged"),
            ("from = \"paris\", to = \"lyon\"", "from = \"paris\", to = \"app\"", "must run a node"),
            ("from = \"paris\", to = \"lyon\"", "from = \"app\", to = \"lyon\"", "two routes"),
        ] {
            let error = Topology::parse(&FILE.replace(from, to)).unwrap_err();
            assert!(format!("{error:#}").contains(reason), "{to}: {error:#}");
        }
    }

    #[test]
    fn a_moved_client_shares_the_link_of_its_site() {
        let mut topology = Topology::parse(FILE).unwrap();
        topology.move_client("lyon").unwrap();
        assert_eq!((topology.client(), topology.link_of(5)), (5, 2));
        assert!(topology.move_client("rome").unwrap_err().to_string().contains("shop, paris"));
    }
}
