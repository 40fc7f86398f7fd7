//! A gateway signs a committed layout that has no valid signature (`common/docs/membership.md`, "Signed layouts").
//!
//! Members may be configured to accept only layouts that a current gateway has signed. The active layout lacks such a signature if it predates
//! that requirement, if its signer was removed, or if an operator forced it. Before signing a layout that it has not verified, the gateway reads
//! the storage nodes' consensus state, so that one node cannot get a forged layout signed.

use super::layout_consensus::{AgreeError, Agreement};
use crate::cluster::forced_layout::{is_own_side, node_of_own_machine};
use crate::message::membership::ReadLayout;
use crate::roster::signed::Decision;
use crate::roster::{MemberRole, Roster};
use hayloft_common::boxed;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Acceptors, ActiveLayout, LayoutRegister, acceptors, is_forced_since};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const DEADLINE: Duration = Duration::from_secs(5);

/// The consensus state (committed and accepted layouts) that each node has reported.
type Registers = BTreeMap<NodeId, LayoutRegister>;

impl Agreement {
    /// Signs the current layout if it predates the requirement of signatures, or if its signer was removed.
    #[boxed]
    pub async fn endorse(&self) -> Result<(), AgreeError> {
        if self.is_signed() {
            return Ok(());
        }
        match self.verified_layout() {
            Some(layout) => self.sign_and_announce((*layout).clone()).await,
            None => self.endorse_reported().await,
        }
        if self.is_signed() { Ok(()) } else { Err(AgreeError::Unsigned) }
    }

    fn is_signed(&self) -> bool {
        let layout = self.cluster().layout();
        layout.is_empty() || self.cluster().pool().trust().is_signed_layout(&layout, Decision::Committed)
    }

    /// The current layout, unless it was adopted before this gateway knew that signatures are required, in which case it may be forged.
    fn verified_layout(&self) -> Option<Arc<ActiveLayout>> {
        Some(self.cluster().layout()).filter(|layout| {
            !layout.is_empty() && layout.epoch == self.cluster().pool().trust().saved_epoch()
        })
    }

    /// Signs a layout that this gateway cannot verify, if most nodes have it, if the owner has chosen it, or if it was forced on this machine.
    #[boxed]
    pub async fn endorse_reported(&self) {
        let (cluster, trust) = (self.cluster(), self.cluster().pool().trust());
        let Some(roster) = trust.gateway_key().and(trust.roster()) else { return };
        if trust.is_pool() && self.is_signed() {
            return;
        }
        cluster.leave_abandoned_layout();
        let before = cluster.layout();
        let verified = self.verified_layout();
        let mut voters = voters(&roster, verified.as_deref());
        let read = |node: NodeId| async move {
            Some((node, cluster.request(node, &ReadLayout {}, DEADLINE).await.ok()?))
        };
        let replies = futures::future::join_all(voters.iter().copied().map(read)).await;
        let mut registers: Registers = replies.into_iter().flatten().collect();
        let is_signed = |layout: &ActiveLayout| trust.is_signed_layout(layout, Decision::Committed);
        if !is_signed(&before) && is_decided(&before, &registers, is_signed) && cluster.layout() == before {
            return self.sign_and_announce((*before).clone()).await;
        }
        // A pool's gateway may have its whole roster from one node, which could hide the other voters.
        if trust.is_pool() {
            return;
        }
        // Exclude recovered nodes that have no layout yet. Counting them would keep a single surviving node from being a majority.
        let is_new = |register: &LayoutRegister| {
            verified.is_none() && register.committed().is_empty() && register.accepted().is_none()
        };
        voters.retain(|node| !registers.get(node).is_some_and(is_new));
        // An abandoned node stays a voter, so that fewer nodes do not become a majority.
        registers.retain(|node, register| {
            voters.contains(node) && !trust.is_abandoned(register.committed().epoch)
        });
        let first = first_to_sign(&voters, &registers, &before).filter(|_| trust.saved_epoch() == 0);
        let held = held_by_majority(&roster, &voters, &registers, &before).into_iter().chain(first);
        let found = held
            .max_by_key(|layout| layout.epoch)
            .or_else(|| self.chosen_layout(&roster, &registers))
            .or_else(|| self.locally_forced_layout(&registers));
        let is_update =
            |layout: &ActiveLayout| layout.epoch > before.epoch || *layout == *before && !self.is_signed();
        if let Some(layout) =
            found.filter(|layout| is_update(layout) && !self.membership.awaits_earlier_layout(layout))
            && cluster.layout().epoch == before.epoch
        {
            self.sign_and_announce(layout.clone()).await;
        }
    }

    /// The layout that the owner has chosen, if all nodes that the choice names still have it.
    fn chosen_layout<'a>(&self, roster: &Roster, registers: &'a Registers) -> Option<&'a ActiveLayout> {
        let pool = self.cluster().pool();
        let known = self.cluster().layout().epoch.max(pool.trust().saved_epoch());
        let mut choices = roster.choices().in_force().filter(|choice| choice.epoch >= known);
        choices.find_map(|choice| {
            let layout = registers.get(choice.nodes.first()?)?.committed();
            let has_it = |node| registers.get(node).is_some_and(|register| register.committed() == layout);
            (layout.epoch == choice.epoch
                && choice.nodes.iter().all(has_it)
                && is_own_side(pool, known, layout.epoch))
            .then_some(layout)
        })
    }

    /// A layout forced on this machine. It is trusted because a user who can run `force-new-cluster` here also administers this gateway.
    fn locally_forced_layout<'a>(&self, registers: &'a Registers) -> Option<&'a ActiveLayout> {
        let cluster = self.cluster();
        let node = node_of_own_machine(cluster.pool()).or_else(|| cluster.colocated_node())?;
        let known = cluster.layout().epoch.max(cluster.pool().trust().saved_epoch()).max(1);
        Some(registers.get(&node)?.committed()).filter(|layout| {
            is_forced_since(known, layout.epoch)
                && !layout.is_changing()
                && layout.current.nodes.contains(&node)
                // Otherwise this node could name the others as survivors, and so avoid the check that they are gone.
                && layout.current.nodes.iter().all(|survivor| registers.get(survivor).is_some_and(|other| other.committed() == *layout))
        })
    }

    async fn sign_and_announce(&self, layout: ActiveLayout) {
        let trust = self.cluster().pool().trust();
        let layout = trust.sign_layout(layout, Decision::Committed);
        if trust.gateway_key().is_some() && self.cluster().adopt(layout.clone()).await {
            self.announce(&layout, &layout).await;
        }
    }
}

/// The storage nodes of the layout that are still members, or all storage nodes in the roster if no layout is known.
fn voters(roster: &Roster, layout: Option<&ActiveLayout>) -> Vec<NodeId> {
    let nodes = layout.map(ActiveLayout::storage_nodes);
    let members =
        roster.members().filter(|member| member.role == MemberRole::Storage).map(|member| member.id);
    members.filter(|node| nodes.as_ref().is_none_or(|nodes| nodes.contains(node))).collect()
}

/// Whether the nodes of a signed layout have decided on `layout` as the next one. A gateway that commits a change just before it learns that
/// signatures are required is the only member that knows the result, because the nodes refuse to learn it.
fn is_decided(
    layout: &ActiveLayout,
    registers: &Registers,
    is_signed: impl Fn(&ActiveLayout) -> bool,
) -> bool {
    let holds = |node: &&NodeId| {
        registers.get(node).is_some_and(|register| {
            register.committed() == layout
                || register.accepted().is_some_and(|(_, accepted)| accepted == layout)
        })
    };
    registers.values().map(LayoutRegister::committed).any(|previous| {
        let Acceptors { nodes, quorum } = acceptors(previous, layout);
        layout.check_follows(previous).is_ok()
            && is_signed(previous)
            && nodes.iter().filter(holds).count() >= quorum
    })
}

/// Chooses the first layout to sign while most nodes have an unsigned one: the newest held by this gateway or by two nodes. A majority
/// might never form, because nodes that were behind when signatures became required can no longer learn an unsigned layout.
fn first_to_sign<'a>(
    electorate: &[NodeId],
    registers: &'a Registers,
    own: &'a ActiveLayout,
) -> Option<&'a ActiveLayout> {
    let committed = || registers.values().map(LayoutRegister::committed);
    if committed().filter(|layout| layout.signature.is_none()).count() <= electorate.len() / 2 {
        return None;
    }
    let is_shared = |layout: &&ActiveLayout| committed().filter(|other| other == layout).nth(1).is_some();
    committed()
        .filter(is_shared)
        .chain([own])
        .filter(|layout| !layout.is_empty())
        .max_by_key(|layout| layout.epoch)
}

/// Of the committed layouts of the nodes and of this gateway, the newest that a majority has committed or accepted.
fn held_by_majority<'a>(
    roster: &Roster,
    electorate: &[NodeId],
    registers: &'a Registers,
    own: &'a ActiveLayout,
) -> Option<&'a ActiveLayout> {
    // An accepted proposal counts only if the electorate includes all acceptors of that proposal. Otherwise a majority of the electorate would not
    // prove that the proposal was chosen.
    let is_counted = |register: &LayoutRegister| {
        voters(roster, Some(register.committed())).iter().all(|node| electorate.contains(node))
    };
    let has_majority = |layout: &&ActiveLayout| {
        let holds = |register: &&LayoutRegister| {
            register.committed() == *layout
                || register.accepted().is_some_and(|(_, accepted)| accepted == *layout)
                    && is_counted(register)
        };
        registers.values().filter(holds).count() > electorate.len() / 2
    };
    let mut committed: Vec<&ActiveLayout> =
        registers.values().map(LayoutRegister::committed).chain([own]).collect();
    committed.sort_by_key(|layout| layout.epoch);
    committed.into_iter().rfind(has_majority)
}
