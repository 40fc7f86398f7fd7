//! RemoveMachine: checks the risks, revokes the machine's keys, and stages the removal of its role.

use super::list::{self, FindError, Target};
use super::{FULL_SCOPE, decode_base64};
use crate::admin::health::{Facts, encryption_state, next_steps, removal_ends_majority, removal_risks};
use crate::admin::state::Holder;
use crate::admin::{Admin, AdminError, AdminResult};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{Machine, RemoveMachine, RemovedMachine, RosterDelivery};
use hayloft_proto::roster::trust::TrustError;
use hayloft_proto::roster::{InvitationState, MemberRole, Roster, Statement};

impl From<FindError> for AdminError {
    fn from(error: FindError) -> Self {
        match error {
            FindError::Unknown => Self::not_found("NoSuchMachine", error.to_string()),
            FindError::Ambiguous(_) => Self::bad(error.to_string()),
        }
    }
}

/// A machine's keys, plus the open invitations to cancel: those that its gateway signed (it may have kept the tokens), those for its name,
/// and those for which it is the registrar. The last kind is kept if cancelling it would be the only reason to need the recovery key.
fn keys_to_revoke(roster: &Roster, machine: &Machine) -> Vec<NodeId> {
    let invitations = roster.entries().filter_map(|entry| {
        let Statement::Invite(invitation) = entry.statement()? else { return None };
        let is_signer = machine.gateway.is_some_and(|gateway| entry.signers().contains(&gateway));
        let is_named = invitation.grant.name.eq_ignore_ascii_case(&machine.name);
        let is_registrar = machine.node == Some(invitation.registrar);
        let may_cancel = !invitation.grant.gateway || machine.gateway.is_some();
        let is_open = roster.invitation(invitation.key)?.state == InvitationState::Open;
        (is_open && (is_signer || is_named || is_registrar && may_cancel)).then_some(invitation.key)
    });
    list::keys_of(machine).chain(invitations).collect()
}

fn is_or_invites_gateway(roster: &Roster, key: NodeId) -> bool {
    roster.member(key).is_some_and(|member| member.role == MemberRole::Gateway)
        || roster.invitation(key).is_some_and(|invited| invited.invitation.grant.gateway)
}

impl Admin {
    pub(in crate::admin) async fn remove_machine(
        &self,
        holder: &Holder,
        request: RemoveMachine,
    ) -> AdminResult<RemovedMachine> {
        // Refresh first: the removal invalidates any of the machine's roster entries that this gateway has not seen.
        let (roster, facts) = self.refresh().await;
        let roster = roster.ok_or(TrustError::NoRoster)?;
        let target = list::find(&roster, &request.name)?;
        let (name, keys, risks) = match &target {
            Target::Invitation { name, keys } => (name, keys.clone(), Vec::new()),
            Target::Machine(machine) if machine.removed => (&machine.name, Vec::new(), Vec::new()),
            Target::Machine(machine) => {
                (&machine.name, keys_to_revoke(&roster, machine), self.risks(&roster, &facts, machine))
            }
        };
        let node = if let Target::Machine(machine) = &target { machine.node } else { None };
        let ends_majority = !keys.is_empty() && node.is_some_and(|node| removal_ends_majority(&facts, node));
        let is_enrolled = roster.member(self.announcer.id()).is_some();
        let mut removed = RemovedMachine {
            name: name.clone(),
            is_invitation: matches!(target, Target::Invitation { .. }),
            needs_recovery_key: ends_majority
                || keys.iter().any(|key| !is_enrolled || is_or_invites_gateway(&roster, *key)),
            keys,
            risks,
            warning: node.and_then(|node| facts.abandoned_writes(node)).map(str::to_owned),
            encryption: encryption_state(&facts),
            new_generation: None,
            delivery: RosterDelivery::default(),
            next_steps: Vec::new(),
        };
        if request.dry_run {
            return Ok(removed);
        }
        if !removed.risks.is_empty() && !request.force {
            let text = format!(
                "{name} was not removed. {} To remove it anyway, use `force`.",
                removed.risks.join(" ")
            );
            return Err(AdminError::conflict("RemovalUnsafe", text));
        }
        if !removed.risks.is_empty() {
            holder.require(FULL_SCOPE, "force a removal that can lose data")?;
        }
        let signed = request.roster.as_deref().map(decode_base64).transpose()?;
        let merged = signed.as_ref().map(|bytes| roster.merged(bytes)).transpose()?;
        let merged = merged.filter(|merged| removed.keys.iter().all(|key| merged.is_removed(*key)));
        if let Some(merged) = &merged {
            self.check_key_change(Some(&*roster), merged)?;
            removed.new_generation =
                Some(merged.key_state().newest).filter(|new| *new > roster.key_state().newest);
        } else if removed.needs_recovery_key {
            return Err(AdminError::conflict(
                "NeedsRecoveryKey",
                format!("only the recovery key can remove {name}: use `hayloft remove`"),
            ));
        }
        // Staged first, because a gateway that removes its own machine can do nothing afterwards.
        self.stage_removals(&facts, node).await?;
        if let Some(bytes) = signed.filter(|_| merged.is_some()) {
            self.trust().learn(&bytes)?;
        } else if !removed.keys.is_empty() {
            self.trust().sign(&roster.removal(removed.keys.clone()))?;
        }
        removed.delivery = self.deliver_roster().await;
        if node.is_some_and(|node| facts.layout.has_role(node)) {
            // Refresh again: the removal cut the connections that this machine relayed, and those nodes appear down until they reconnect.
            removed.next_steps = next_steps(&self.refresh().await.1);
        }
        Ok(removed)
    }

    /// Describes the machine or invitation that a request names, for the event log.
    pub(in crate::admin) fn removal_label(&self, text: &str) -> String {
        match self.trust().roster().and_then(|roster| list::find(&roster, text).ok()) {
            Some(Target::Machine(machine)) => format!("the machine \"{}\"", machine.name),
            Some(Target::Invitation { name, .. }) => format!("the invitation for \"{name}\""),
            None => format!("the machine \"{text}\""),
        }
    }

    fn risks(&self, roster: &Roster, facts: &Facts, machine: &Machine) -> Vec<String> {
        let mut risks = machine.node.map(|node| removal_risks(facts, node)).unwrap_or_default();
        if machine.gateway.is_some() && roster.gateways().count() == 1 {
            risks.push(
                "It runs the last gateway, so no client or command could reach the cluster. First add another with `hayloft invite \
                 NAME --gateway`."
                    .to_owned(),
            );
        } else if machine.gateway == Some(self.announcer.id()) {
            risks.push(
                "It runs the gateway that this request was sent to, which could not confirm or finish the removal. Use another \
                 machine's gateway."
                    .to_owned(),
            );
        }
        if !roster.is_secret_retired() {
            risks.push(
                "It could connect again with rpc_secret. First finish the conversion with `hayloft init --existing --finish`."
                    .to_owned(),
            );
        }
        risks
    }

    /// Stages the removal of the roles of `node` and of all removed nodes, and withdraws those that were only staged.
    async fn stage_removals(&self, facts: &Facts, node: Option<NodeId>) -> AdminResult<()> {
        let newest = facts.layout.newest();
        let is_gone = |id: &NodeId| {
            node == Some(*id) || self.trust().roster().is_some_and(|roster| roster.is_removed(*id))
        };
        let gone: Vec<NodeId> = facts.staged.apply_to(newest).into_keys().filter(is_gone).collect();
        if gone.is_empty() {
            return Ok(());
        }
        let staging = self.layout.stage(|staged, stamp| {
            for id in gone {
                if newest.roles.contains_key(&id) {
                    staged.stage_role(id, None, stamp);
                } else {
                    staged.withdraw_role(id, stamp);
                }
            }
        });
        staging.await?;
        Ok(())
    }

    /// Fails for a node that the roster does not allow to store data.
    pub(in crate::admin) fn check_may_store(&self, node: NodeId) -> Result<(), String> {
        let why = match self.trust().role_of(node) {
            Ok(None | Some(MemberRole::Storage)) => return Ok(()),
            Ok(Some(MemberRole::Bridge)) => {
                "it was invited as a bridge only; to store data on it, remove it and invite it again"
            }
            Ok(Some(MemberRole::Gateway)) => "that is the key of a gateway",
            Err(_) => "it is not a member; add it with `hayloft invite`",
        };
        Err(format!("node {} cannot have a role: {why}", self.name_of(node)))
    }
}
