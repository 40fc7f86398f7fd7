//! Replaces a lost machine under its name, with the steps that an operator would take: `node replace --apply`, `layout wait` and `remove`.
//!
//! The roster records the intention, so any gateway continues it. The old node stays a member until its successor has all data.

use crate::health::{
    Facts, REPLACEMENTS_JOB, has_live_majority, has_unrelated_changes, pending_replacements, removal_risks,
};
use crate::{Admin, AdminError, AdminResult};
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Role;
use hayloft_common::worker::{Next, Report, Worker};
use hayloft_gateway_data::Gateway;
use hayloft_proto::admin::{ApplyClusterLayout, EventKind};
use hayloft_proto::roster::Roster;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Every change of the roster wakes the job.
const IDLE_INTERVAL: Duration = Duration::from_hours(1);
const NO_MAJORITY: &str = "too few nodes are up to agree on a replacement. Start the others. If the machine's data disks have survived, run \
    `hayloft recover` with them. If only one machine is left, run `hayloft recover --last-survivor` on it";

/// The nodes that an invitation under this name replaces. There are several if an earlier successor was lost too.
pub(super) fn predecessors(roster: &Roster, facts: &Facts, name: &str) -> AdminResult<Vec<NodeId>> {
    let removed = roster.removed_members().filter(|member| facts.layout.has_role(member.id));
    let named: Vec<_> = roster.members().chain(removed).filter(|member| member.name == name).collect();
    let refusal = if named.is_empty() {
        format!("no machine is named `{name}`: see `hayloft machines`, or leave out --replace")
    } else if named.iter().any(|member| facts.is_connected(member.id)) {
        format!(
            "{name} is up. To move to another machine, invite that under a new name, and use `hayloft node replace`"
        )
    } else if named.iter().any(|member| member.role.is_gateway()) {
        format!(
            "{name} had a gateway, which only the recovery key can revoke: add --gateway, or first run `hayloft remove {name} --yes`"
        )
    } else if !has_live_majority(facts) {
        NO_MAJORITY.to_owned()
    } else {
        return Ok(named.iter().map(|member| member.id).collect());
    };
    Err(AdminError::conflict("CannotReplace", refusal))
}

pub struct Replacements(pub Arc<Admin>);

impl Worker<Gateway> for Replacements {
    type Error = AdminError;

    const BACK_OFF: BackOff = BackOff { first: POLL_INTERVAL, longest: Duration::from_secs(30) };

    fn name(&self) -> &'static str {
        REPLACEMENTS_JOB
    }

    fn wakeup(&self, _: &Gateway) -> impl Future<Output = ()> + Send {
        self.0.trust().roster_changed(self.0.trust().digest())
    }

    async fn step(&self, _: &Arc<Gateway>, _: &Report) -> AdminResult<Next> {
        let (admin, layout) = (&self.0, self.0.membership.cluster().layout());
        let Some(roster) = admin.trust().roster() else { return Ok(Next::After(IDLE_INTERVAL)) };
        let mut pending = pending_replacements(&roster, &layout);
        if pending.is_empty() {
            return Ok(Next::After(IDLE_INTERVAL));
        }
        let is_connected = |node: &NodeId| admin.membership.cluster().pool().peer_stats(*node).connected;
        if pending.iter().any(|(old, new)| layout.newest().roles.contains_key(old) && is_connected(new)) {
            Box::pin(admin.transfer_roles()).await?;
        } else if !layout.is_changing() {
            let facts = admin.monitor.facts();
            pending.retain(|old, new| {
                !layout.has_role(*old) && layout.has_role(*new) && is_removable(&facts, *old)
            });
            Box::pin(admin.remove_predecessors(pending.into_keys().collect())).await?;
        }
        Ok(Next::After(POLL_INTERVAL))
    }
}

fn is_removable(facts: &Facts, node: NodeId) -> bool {
    removal_risks(facts, node).is_empty()
}

impl Admin {
    async fn transfer_roles(&self) -> AdminResult<()> {
        let (_, facts) = self.refresh().await;
        if !has_live_majority(&facts) {
            return Err(AdminError::unavailable(NO_MAJORITY));
        }
        let (newest, pending) = (facts.layout.newest(), &facts.replacements);
        let (staged, mut wanted) = (facts.staged.apply_to(newest), newest.roles.clone());
        for (old, new) in pending.iter().filter(|(_, new)| facts.is_connected(**new)) {
            if let Some(role) = wanted.remove(old) {
                let offer = staged.get(new).unwrap_or(&role);
                wanted.insert(
                    *new,
                    Role { capacity: role.capacity.min(offer.capacity), zone: offer.zone.clone(), ..role },
                );
            }
        }
        if wanted == newest.roles {
            return Ok(());
        } else if has_unrelated_changes(&facts) {
            let text = "a machine cannot be replaced while other layout changes are staged: see `hayloft layout show`, and apply or revert them";
            return Err(AdminError::conflict("LayoutConflict", text));
        }
        let staging = self.layout.stage(|changes, stamp| {
            for node in pending.keys().chain(pending.values()).copied() {
                match wanted.get(&node) {
                    role if role == newest.roles.get(&node) => changes.withdraw_role(node, stamp),
                    role => changes.stage_role(node, role.cloned(), stamp),
                }
            }
        });
        staging.await?;
        self.apply_layout(ApplyClusterLayout { version: newest.version + 1 }, false).await.map(drop)
    }

    async fn remove_predecessors(&self, nodes: Vec<NodeId>) -> AdminResult<()> {
        for node in nodes {
            // A removal voids the node's roster entries that this gateway has not seen.
            let (roster, facts) = self.refresh().await;
            if let Some(roster) =
                roster.filter(|roster| roster.member(node).is_some() && is_removable(&facts, node))
            {
                let text = format!(
                    "The replacement of {} is complete, and its former node {} is removed.",
                    self.name_of(node),
                    node.short()
                );
                self.trust().sign(&roster.removal(vec![node]))?;
                self.deliver_roster().await;
                self.gateway.events.record_observation(EventKind::Change, text);
            }
        }
        Ok(())
    }
}
