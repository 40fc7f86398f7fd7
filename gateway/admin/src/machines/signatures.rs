//! Checks whether the cluster can start requiring signed layouts, and reports new gateways that no existing gateway has confirmed yet.

use crate::{Admin, AdminError, AdminResult};
use hayloft_proto::admin::NextStep;
use hayloft_proto::machines::unused_invitations;
use hayloft_proto::roster::{Invited, MemberRole, RosterMember};

impl Admin {
    /// Lists the reasons why signed layouts cannot be required yet. Empty if there are none, or if they are already required.
    pub(super) fn signature_obstacles(&self) -> Vec<String> {
        if self.trust().requires_signatures() {
            return Vec::new();
        }
        let mut obstacles = Vec::new();
        let Some(roster) = self.trust().roster().filter(|roster| roster.is_secret_retired()) else {
            obstacles.push("The cluster accepts rpc_secret. Convert it with `hayloft init --existing`, then with `--finish`.".into());
            return obstacles;
        };
        let (facts, peers) = (self.monitor.facts(), self.membership.peers());
        for id in facts.layout.storage_nodes() {
            if !roster.is_removed(id) && !peers.iter().any(|peer| peer.id == id) {
                obstacles.push(format!(
                    "The release of node {} is unknown. Start it, or remove it.",
                    self.name_of(id)
                ));
            }
        }
        let nodes = || roster.members().filter(|member| member.role == MemberRole::Storage);
        if 2 * nodes().filter(|node| facts.is_connected(node.id)).count() <= nodes().count() {
            obstacles.push(
                "Most storage nodes must be up to store the signed layout. Start them, or remove them."
                    .into(),
            );
        }
        for Invited { invitation, .. } in unused_invitations(&roster) {
            if invitation.grant.gateway && self.announcer.wall_millis() < invitation.expires_ms {
                let (name, key) = (&invitation.grant.name, invitation.key.short());
                obstacles.push(format!(
                    "A gateway is invited. Let {name} join, or cancel that with `hayloft remove {key}`."
                ));
            }
        }
        // Requiring signatures confirms every member, which would release the encryption keys to these gateways.
        obstacles.extend(roster.gateways_without_key().map(|RosterMember { id, name, .. }| {
            format!(
                "The gateway on {name} has no keys, and may have joined with an expired token. Run `hayloft remove {}`.",
                id.short()
            )
        }));
        obstacles
    }

    /// Fails unless the cluster is ready to require signatures. That change cannot be undone, and disconnects members of earlier releases.
    pub(super) fn check_signature_switch(&self) -> AdminResult<()> {
        let obstacles = self.signature_obstacles();
        if obstacles.is_empty() {
            return Ok(());
        }
        Err(AdminError::conflict(
            "SignaturesNotReady",
            format!("signatures cannot be required yet: {}", obstacles.join(" ")),
        ))
    }

    pub(crate) fn signature_step(&self) -> Option<NextStep> {
        (!self.trust().requires_signatures() && self.signature_obstacles().is_empty()).then(|| NextStep {
            text: "Any storage node or bridge can still announce a false layout. Require signed layouts. That needs the recovery key."
                .to_owned(),
            commands: vec!["hayloft require-signatures".to_owned()],
        })
    }

    pub(crate) fn pending_gateway_steps(&self) -> Vec<NextStep> {
        let Some(roster) = self.trust().roster() else { return Vec::new() };
        let step = |RosterMember { id, name, .. }: &RosterMember| {
            if roster
                .invitation_of(*id)
                .is_some_and(|invited| self.announcer.wall_millis() < invited.expires_ms)
            {
                let text = format!(
                    "The gateway on {name} is pending. Start another gateway, which must confirm it before its token expires."
                );
                return NextStep { text, commands: Vec::new() };
            }
            let text = format!(
                "The gateway on {name} is pending and gets no keys, because no gateway confirmed it before its token expired. Remove it. If \
                 the machine is yours, invite it again."
            );
            NextStep { text, commands: vec![format!("hayloft remove {} --yes", id.short())] }
        };
        roster.members().filter(|member| member.role == MemberRole::PendingGateway).map(step).collect()
    }
}
