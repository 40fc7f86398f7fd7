//! Seed-derived settings for membership: whether hosts authenticate with a shared secret or a roster (signed member list), whether messages are
//! signed, and which machines join, leave or send false messages.

use super::{HostKnobs, JoinPlan, Knobs, Rival, Signatures, ZONES, clock_offset, pick, rng};
use crate::faults::mix::Kind;
use crate::net::HostId;
use crate::options::{Members, Needs, Options};
use rand::RngExt as _;
use rand::rngs::StdRng;

impl Knobs {
    /// Whether the cluster depends on a node for joining or for its routes, so that it must not be lost permanently.
    pub(crate) fn is_indispensable(&self, host: HostId) -> bool {
        host == self.members.anchor && !(self.members.joins.is_empty() && self.nat.hosts.is_empty())
    }

    /// Adds a storage host without a role. Faults affect it if they affect the other nodes of its zone.
    pub(crate) fn add_node(&mut self, zone: usize, clock_offset: i64) -> HostId {
        let host = self.storage.len();
        if let Some(victims) = &mut self.victims {
            let is_affected =
                victims.iter().any(|victim| self.storage.get(*victim).is_some_and(|node| node.zone == zone));
            victims.iter_mut().filter(|victim| **victim >= host).for_each(|gateway| *gateway += 1);
            victims.extend(is_affected.then_some(host));
        }
        self.storage.push(HostKnobs { zone, clock_offset });
        host
    }

    /// Adds a bridge: a node that relays connections and stores no data.
    pub(crate) fn add_bridge(&mut self, zone: usize, clock_offset: i64) -> HostId {
        let host = self.add_node(zone, clock_offset);
        self.members.bridges.push(host);
        self.members.without_data.push(host);
        host
    }

    /// Picks the anchor, the node that is reachable from every zone and admits new members. If some hosts are exempt from faults, it is one of them.
    pub(super) fn draw_anchor(&mut self, options: &Options) {
        let random = &mut rng(options.seed, "anchor");
        let is_spared = |host: &HostId| self.victims.is_none() || !self.may_fail(*host);
        let anchor = pick(random, &(0..self.storage.len()).filter(is_spared).collect::<Vec<_>>());
        self.members.anchor = if Self::has_nat(options) && random.random_bool(0.4) {
            self.add_bridge(self.storage[anchor].zone, clock_offset(random))
        } else {
            anchor
        };
    }

    pub(super) fn draw_members(&mut self, options: &Options) {
        use Members::{Conversion, Joining, Roster, Secret};
        let random = &mut rng(options.seed, "members");
        let drawn =
            match pick(random, &[Secret, Secret, Roster, Roster, Joining, Joining, Joining, Conversion]) {
                _ if options.bug_needs(Needs::Joining) => Joining,
                _ if options.bug_needs(Needs::Lies) => Roster,
                // Use the simplest mode with any other planted bug, so that a membership failure is not mistaken for detecting that bug.
                _ if options.bug.is_some() => Secret,
                // Layout churn needs exactly one spare node for each node in the layout.
                Joining if self.layout_churn => Roster,
                drawn => drawn,
            };
        let fits = options.encryption().is_none_or(|encryption| encryption.works_with(drawn));
        self.members.kind = options.members.unwrap_or(if fits { drawn } else { Roster });
        if matches!(self.members.kind, Joining | Conversion) {
            self.mix.add(Kind::RosterDisk, 25);
        }
        self.draw_signatures(options);
        self.members.has_pool = self.members.starts_with_roster()
            && options.bug.is_none()
            && rng(options.seed, "pool").random_bool(0.5);
        if self.members.kind != Joining {
            return;
        }
        for _ in 0..random.random_range(1..=2) {
            self.draw_join(random);
        }
        // Only a gateway that faults may affect can join late. The liveness check requires all others to serve clients from the start.
        let gateway = self.storage.len() + self.gateways.len() - 1;
        if self.may_fail(gateway) && random.random_bool(0.3) {
            self.members.joins.push(JoinPlan { applicant: gateway, rival: None, leaves: false });
        }
    }

    /// Picks the node that forges rows or membership messages. It counts as failed, so it must be one that faults may affect.
    ///
    /// Prefers the node in the first gateway's zone, which that gateway queries first. Hosts `0..ZONES` always have a layout role, and host `n` is in
    /// zone `n`.
    pub(super) fn dishonest_node(&self) -> HostId {
        let nearest = self.gateways[0].zone;
        [nearest].into_iter().chain(0..ZONES).find(|host| self.may_fail(*host)).unwrap_or(nearest)
    }

    fn draw_signatures(&mut self, options: &Options) {
        let random = &mut rng(options.seed, "signatures");
        self.members.signatures = match (self.members.kind, random.random_range(0..10)) {
            (Members::Roster, _) if options.bug_needs(Needs::Lies) => Signatures::FromStart,
            _ if options.bug.is_some() => return,
            (Members::Secret, _) | (_, 0) => return,
            (Members::Conversion, _) | (_, 1..3) => Signatures::Later,
            _ => Signatures::FromStart,
        };
        // Add a lying bridge in only some runs, because each extra host slows the simulation.
        if self.members.bridges.is_empty() && random.random_bool(0.4) {
            self.add_bridge(random.random_range(0..ZONES), clock_offset(random));
        }
        self.members.liars =
            [self.dishonest_node()].into_iter().chain(self.members.bridges.first().copied()).collect();
    }

    fn draw_join(&mut self, random: &mut StdRng) {
        let (zone, is_bridge, leaves) =
            (random.random_range(0..ZONES), random.random_bool(0.25), random.random_bool(0.6));
        let mut add = |random: &mut StdRng| {
            let offset = clock_offset(random);
            if is_bridge { self.add_bridge(zone, offset) } else { self.add_node(zone, offset) }
        };
        let applicant = add(random);
        let rival =
            pick(random, &[None, Some(Rival::AtOnce), Some(Rival::Later)]).map(|when| (add(random), when));
        let plan = JoinPlan { applicant, rival, leaves };
        self.members.without_data.extend(plan.hosts().filter(|_| leaves && !is_bridge));
        self.members.joins.push(plan);
    }
}
