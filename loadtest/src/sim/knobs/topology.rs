//! The settings of a run that concern membership, reachability, bandwidth and encryption.

use crate::sim::net::{HostId, Inbound};
use crate::sim::options::{Dishonesty, Encryption, Members};
use hayloft_proto::transport::flow_control::RateLimits;

/// The nodes that accept no connections from other zones.
#[derive(Clone, Debug, Default)]
pub(in crate::sim) struct Nat {
    pub(in crate::sim) hosts: Vec<HostId>,
    pub(in crate::sim) inbound: Inbound,
}

/// Zones with low-bandwidth residential links. Rates are in bytes per second.
#[derive(Clone, Debug)]
pub(in crate::sim) struct ThinLinks {
    /// The uplink bandwidth of each zone.
    pub(in crate::sim) uplinks: Vec<u64>,
    /// The rate limits configured on the daemons of each zone.
    pub(in crate::sim) limits: Vec<RateLimits>,
    /// The bytes that clients may be transferring at once, and that a request may therefore have to wait for.
    pub(in crate::sim) backlog: u64,
}

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::sim) struct EncryptionKnobs {
    pub(in crate::sim) mode: Encryption,
    pub(in crate::sim) dishonesty: Dishonesty,
    /// The node that is dishonest, if one is.
    pub(in crate::sim) forger: HostId,
    /// Whether all gateways are replaced by means of the recovery key before the final reads.
    pub(in crate::sim) ends_with_recovery: bool,
}

/// How the hosts authenticate each other, and which of them join and leave.
#[derive(Clone, Debug)]
pub(in crate::sim) struct MemberKnobs {
    pub(in crate::sim) kind: Members,
    /// A node that accepts connections from everywhere, and acts as the registrar: it admits the machines that present a join token.
    pub(in crate::sim) anchor: HostId,
    /// Nodes that may only relay connections for hosts behind NAT.
    pub(in crate::sim) bridges: Vec<HostId>,
    /// Nodes that never get a role in the layout: the bridges, and those that join only to be removed again.
    pub(in crate::sim) without_data: Vec<HostId>,
    pub(in crate::sim) joins: Vec<JoinPlan>,
    pub(in crate::sim) signatures: Signatures,
    /// The hosts that send false membership messages once signatures are required: one storage node, and at most one bridge.
    pub(in crate::sim) liars: Vec<HostId>,
}

/// When the roster requires signed layouts and gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum Signatures {
    Never,
    FromStart,
    /// The cluster switches over while clients work.
    Later,
}

/// One invitation, and the machines that try to use it.
#[derive(Clone, Copy, Debug)]
pub(in crate::sim) struct JoinPlan {
    pub(in crate::sim) applicant: HostId,
    pub(in crate::sim) rival: Option<(HostId, Rival)>,
    /// The machine that is admitted is removed again later.
    pub(in crate::sim) leaves: bool,
}

/// When a second machine presents the same token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) enum Rival {
    AtOnce,
    /// After the first has joined and the registrar has restarted.
    Later,
}

impl Default for MemberKnobs {
    fn default() -> Self {
        Self {
            kind: Members::Secret,
            anchor: 0,
            bridges: Vec::new(),
            without_data: Vec::new(),
            joins: Vec::new(),
            signatures: Signatures::Never,
            liars: Vec::new(),
        }
    }
}

impl JoinPlan {
    pub(in crate::sim) fn hosts(self) -> impl Iterator<Item = HostId> {
        [self.applicant].into_iter().chain(self.rival.map(|(host, _)| host))
    }
}

impl MemberKnobs {
    pub(in crate::sim) fn starts_with_roster(&self) -> bool {
        matches!(self.kind, Members::Roster | Members::Joining)
    }

    /// Whether a host is not a member at first.
    pub(in crate::sim) fn joins_later(&self, host: HostId) -> bool {
        self.joins.iter().flat_map(|plan| plan.hosts()).any(|other| other == host)
    }
}
