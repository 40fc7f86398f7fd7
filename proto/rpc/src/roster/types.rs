//! The members and invitations that follow from a roster's entries.

use super::entry::{Invitation, MachineKeys};
use hayloft_common::id::NodeId;

/// What a member may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    Storage,
    /// A storage node that only gossips and bridges connections. It never receives rows or blocks.
    Bridge,
    Gateway,
    /// A gateway whose admission no other gateway has confirmed. It may only gossip, and gets no keys.
    PendingGateway,
}

impl MemberRole {
    /// Whether the member is a gateway daemon, confirmed or not.
    pub fn is_gateway(self) -> bool {
        matches!(self, Self::Gateway | Self::PendingGateway)
    }
}

/// One daemon. A machine with a node and a gateway is two members of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RosterMember {
    pub id: NodeId,
    pub name: String,
    pub zone: String,
    pub role: MemberRole,
}

/// An invitation and its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invited {
    pub invitation: Invitation,
    pub state: InvitationState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InvitationState {
    /// Unused; it may have expired.
    Open,
    Used(MachineKeys),
    Cancelled,
    /// Two admissions arrived together, and neither is confirmed. The intended machine is unknown, so neither is a member.
    UsedTwice,
}
