//! RemoveMachine: checks the risks, revokes the machine's keys, and stages the removal of its role.

use super::revocation::{LAST_GATEWAY, refusal};
use super::{FULL_SCOPE, decode_base64};
use crate::compliance::AT_STAKE;
use crate::health::{
    Facts, encryption_state, next_steps, removal_ends_majority, removal_risks,
    removed_gateway_can_reach_quorum,
};
use crate::state::AdminCaller;
use crate::{Admin, AdminError, AdminResult};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{Machine, NextStep, RemoveMachine, RemovedMachine, RosterDelivery};
use hayloft_proto::machines::{self, FindError, Target};
use hayloft_proto::roster::trust::TrustError;
use hayloft_proto::roster::{MemberRole, Roster};

impl From<FindError> for AdminError {
    fn from(error: FindError) -> Self {
        match error {
            FindError::Unknown => Self::not_found("NoSuchMachine", error.to_string()),
            FindError::Ambiguous(_) => Self::bad_request(error.to_string()),
        }
    }
}

fn is_or_invites_gateway(roster: &Roster, key: NodeId) -> bool {
    roster.member(key).is_some_and(|member| member.role.is_gateway())
        || roster.invitation(key).is_some_and(|invited| invited.invitation.grant.gateway)
}

fn risks(roster: &Roster, facts: &Facts, machine: &Machine) -> Vec<String> {
    let mut risks = machine.node.map_or_default(|node| removal_risks(facts, node));
    if !roster.is_secret_retired() {
        risks.push(
            "It could connect again with rpc_secret. First finish the conversion with `hayloft init --existing --finish`."
                .to_owned(),
        );
    }
    risks
}

fn check_risks(caller: &AdminCaller, request: &RemoveMachine, plan: &RemovedMachine) -> AdminResult<()> {
    if plan.risks.is_empty() {
        return Ok(());
    }
    // A refused removal that needs the recovery key fails later, when its signed roster is checked.
    if request.force && (plan.refusal.is_none() || plan.needs_recovery_key) {
        return Ok(caller.require(FULL_SCOPE, "force a removal that can lose data")?);
    }
    let advice = if plan.refusal.is_none() { " To remove it anyway, use `force`." } else { "" };
    let text = format!("{} was not removed. {}{advice}", plan.name, plan.risks.join(" "));
    Err(AdminError::conflict("RemovalUnsafe", text))
}

impl Admin {
    pub(crate) async fn remove_machine(
        &self,
        caller: &AdminCaller,
        request: RemoveMachine,
    ) -> AdminResult<RemovedMachine> {
        // Refresh first: the removal invalidates any of the machine's roster entries that this gateway has not seen.
        let (roster, facts) = self.refresh().await;
        let roster = roster.ok_or(TrustError::NoRoster)?;
        let target = machines::find(&roster, &request.name)?;
        let (node, gateway) =
            target.machine().map_or((None, None), |machine| (machine.node, machine.gateway));
        let had_gateway_access =
            gateway.is_some() && target.machine().is_some_and(|machine| !machine.pending);
        let (name, mut removed) = (target.name(), self.plan_removal(&roster, &facts, &target));
        let leaving = node.filter(|_| !removed.needs_recovery_key && !removed.keys.is_empty());
        let guarded = if leaving.is_some() && self.may_have_compliance().await { leaving } else { None };
        if guarded.is_some_and(|node| facts.needs_any(&[node].into())) {
            removed.needs_recovery_key = true;
            removed.risks.push(format!("It needs the recovery key, because {AT_STAKE}."));
        }
        if request.dry_run {
            if node.is_some_and(|node| facts.layout.newest().roles.contains_key(&node)) {
                let text = format!(
                    "{name} is part of the layout. After its removal, the cluster lacks what it stores until you apply a new layout, \
                     which may need a replacement or fewer copies."
                );
                removed.next_steps.push(NextStep { text, commands: Vec::new() });
            }
            if had_gateway_access {
                removed.review = self.review_for_removal(caller, false).await;
            }
            return Ok(removed);
        }
        check_risks(caller, &request, &removed)?;
        let signed = request.roster.as_deref().map(decode_base64).transpose()?;
        let merged = signed.as_ref().map(|bytes| roster.merged(bytes)).transpose()?;
        // For a gateway, require only its own key to be revoked. A compromised gateway could keep adding other keys under its name, and
        // revoking its own key invalidates those too.
        let required = gateway.map_or_else(|| removed.keys.clone(), |gateway| vec![gateway]);
        let merged = merged.filter(|merged| required.iter().all(|key| merged.is_removed(*key)));
        if let Some(merged) = &merged {
            self.check_revocations(&roster, merged)?;
            crate::encryption::check_key_change(Some(&*roster), merged)?;
            removed.keys.retain(|key| merged.is_removed(*key));
            removed.new_generation =
                Some(merged.key_state().newest).filter(|new| *new > roster.key_state().newest);
        } else if removed.needs_recovery_key {
            let text = match &removed.refusal {
                Some(refusal) => format!("{name} was not removed. {refusal}"),
                None => format!("only the recovery key can remove {name}: use `hayloft remove`"),
            };
            return Err(AdminError::conflict("NeedsRecoveryKey", text));
        } else if let Some(node) =
            guarded.filter(|node| facts.layout.has_role(*node) && facts.is_connected(*node))
            && self.conflicts_with_removals(node).await
        {
            let text = format!(
                "{name} was not removed, because {AT_STAKE} together with another removal. Try again, or use `hayloft remove` with --force and --recovery-key-file"
            );
            return Err(AdminError::conflict("NeedsRecoveryKey", text));
        }
        // Stage the layout change before the revocation, which cuts the connections that this machine relays.
        match self.stage_removals(&facts, node).await {
            // A staging failure must not block a gateway's revocation. The next steps list the roles that remain.
            Err(error) if gateway.is_some() => tracing::warn!(%error, "cannot stage the removal of a role"),
            staged => staged?,
        }
        if let Some(bytes) = signed.filter(|_| merged.is_some()) {
            self.trust().learn(&bytes)?;
        } else if !removed.keys.is_empty() {
            self.trust().sign(&roster.removal(removed.keys.clone()))?;
        }
        removed.delivery = self.deliver_roster().await;
        let confirmed = &removed.delivery.confirmed;
        removed.is_incomplete = confirmed.is_empty()
            || had_gateway_access && removed_gateway_can_reach_quorum(&self.monitor.facts(), confirmed);
        if had_gateway_access && !confirmed.is_empty() {
            self.layout.endorse().await;
            removed.review = self.review_for_removal(caller, removed.delivery.unconfirmed.is_empty()).await;
        }
        if node.is_some_and(|node| facts.layout.has_role(node)) {
            // Refresh again: the removal cut the connections that this machine relayed, and those nodes appear down until they reconnect.
            removed.next_steps = next_steps(&self.refresh().await.1);
        }
        Ok(removed)
    }

    fn plan_removal(&self, roster: &Roster, facts: &Facts, target: &Target) -> RemovedMachine {
        let (keys, machine) = (target.keys(roster), target.machine());
        let node = machine.and_then(|machine| machine.node);
        let ends_majority = !keys.is_empty() && node.is_some_and(|node| removal_ends_majority(facts, node));
        let is_enrolled = roster.member(self.announcer.id()).is_some();
        let refusal = refusal(roster, self.announcer.id(), &keys);
        let member = machine.filter(|machine| !machine.removed);
        let mut risks = member.map_or_default(|machine| risks(roster, facts, machine));
        let is_last = |gateway| roster.gateways().map(|member| member.id).eq([gateway]);
        let is_last_gateway = member.and_then(|machine| machine.gateway).is_some_and(is_last);
        risks.extend(refusal.clone().or_else(|| is_last_gateway.then(|| LAST_GATEWAY.to_owned())));
        RemovedMachine {
            name: target.name().to_owned(),
            is_invitation: machine.is_none(),
            needs_recovery_key: ends_majority
                || keys.iter().any(|key| !is_enrolled || is_or_invites_gateway(roster, *key)),
            keys,
            risks,
            warning: node.and_then(|node| facts.abandoned_writes(node)).map(str::to_owned),
            encryption: encryption_state(facts),
            new_generation: None,
            delivery: RosterDelivery::default(),
            is_incomplete: false,
            review: None,
            next_steps: Vec::new(),
            refusal,
        }
    }

    /// Describes the machine or invitation that a request names, for the event log.
    pub(crate) fn removal_label(&self, text: &str) -> String {
        match self.trust().roster().and_then(|roster| machines::find(&roster, text).ok()) {
            Some(Target::Machine(machine)) => format!("the machine \"{}\"", machine.name),
            Some(Target::Invitation { name, .. }) => format!("the invitation for \"{name}\""),
            None => format!("the machine \"{text}\""),
        }
    }

    /// Stages the removal of the roles of `node` and of all removed nodes, and unstages any such role that was never applied.
    async fn stage_removals(&self, facts: &Facts, node: Option<NodeId>) -> AdminResult<()> {
        let newest = facts.layout.newest();
        let is_removed = |id: &NodeId| {
            node == Some(*id) || self.trust().roster().is_some_and(|roster| roster.is_removed(*id))
        };
        let removed_nodes: Vec<NodeId> =
            facts.staged.apply_to(newest).into_keys().filter(is_removed).collect();
        if removed_nodes.is_empty() {
            return Ok(());
        }
        let staging = self.layout.stage(|staged, stamp| {
            for id in removed_nodes {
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
    pub(crate) fn check_storage_allowed(&self, node: NodeId) -> Result<(), String> {
        let reason = match self.trust().role_of(node) {
            Ok(None | Some(MemberRole::Storage)) => return Ok(()),
            Ok(Some(MemberRole::Bridge)) => {
                "it was invited as a bridge only; to store data on it, remove it and invite it again"
            }
            Ok(Some(MemberRole::Gateway | MemberRole::PendingGateway)) => "that is the key of a gateway",
            Err(_) => "it is not a member; add it with `hayloft invite`",
        };
        Err(format!("node {} cannot have a role: {reason}", self.name_of(node)))
    }
}
