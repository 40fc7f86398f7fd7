//! The checks that every revocation of a gateway passes, whether it arrives as a removal or in an imported roster, and what a revoked
//! gateway still answers.
//!
//! A gateway never revokes itself. The gateway that handles a removal therefore outlives it, so no removal stops the only running gateway.

use crate::{Admin, AdminError, AdminResult};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::Endpoint;
use hayloft_proto::roster::{MemberRole, Roster};

pub(super) const LAST_GATEWAY: &str = "It runs the last gateway, so no client or command could reach the cluster. First add another with \
    `hayloft invite NAME --gateway`, and run the command there.";
const OWN_GATEWAY: &str = "It runs the gateway that this request was sent to, which may be the only one that is running, and could not finish \
    the removal. Use another machine's gateway.";
const PENDING_GATEWAY: &str = "This gateway is not confirmed yet, so it could not serve in place of the removed one. Use another machine's gateway.";

/// The endpoints of `hayloft status`, which says that the gateway was removed.
const STATUS: [Endpoint; 3] =
    [Endpoint::GetClusterStatus, Endpoint::GetClusterHealth, Endpoint::GetClusterLayoutHistory];

/// Why the gateway `own` must not revoke `keys`, even with `force`.
pub(super) fn refusal(roster: &Roster, own: NodeId, keys: &[NodeId]) -> Option<String> {
    let member = roster.member(own)?;
    if !keys.contains(&own) {
        let revokes_gateway = roster.gateways().any(|gateway| keys.contains(&gateway.id));
        return (revokes_gateway && member.role == MemberRole::PendingGateway)
            .then(|| PENDING_GATEWAY.to_owned());
    }
    let cause = if roster.gateways().all(|gateway| gateway.id == own) { LAST_GATEWAY } else { OWN_GATEWAY };
    let is_successor = roster.removed_members().any(|old| old.role.is_gateway() && old.name == member.name);
    let advice = if is_successor {
        " The earlier gateway of this name is already revoked. If that was stolen, run `hayloft review pause-clients`."
    } else {
        ""
    };
    Some(format!("{cause}{advice}"))
}

impl Admin {
    /// A removed gateway's answers would be outdated, and its changes would reach no node.
    pub(crate) fn check_not_removed(&self, endpoint: Endpoint) -> AdminResult<()> {
        if self.trust().is_removed() && !STATUS.contains(&endpoint) {
            let text =
                "this gateway was removed from the cluster: run the command on another machine's gateway";
            return Err(AdminError::conflict("GatewayRemoved", text));
        }
        Ok(())
    }

    /// Validates the revocations in a signed roster before it is adopted, because they cannot be undone.
    pub(super) fn check_revocations(&self, before: &Roster, after: &Roster) -> AdminResult<()> {
        let revoked: Vec<NodeId> = before.gateways_revoked_in(after).map(|gateway| gateway.id).collect();
        if let Some(refusal) = refusal(before, self.announcer.id(), &revoked) {
            return Err(AdminError::conflict("RemovalUnsafe", format!("nothing was changed. {refusal}")));
        }
        if before.is_revocation_partial(after) {
            let text = "nothing was changed, because the roster revokes a gateway without rotating the keys and starting a review: run \
                        `hayloft remove` again, with the program of this gateway's release";
            return Err(AdminError::conflict("IncompleteRevocation", text));
        }
        Ok(())
    }
}
