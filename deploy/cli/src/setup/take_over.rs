//! The part of `hayloft recover` that needs the other nodes: it revokes the machine's lost gateway, and takes over from its lost node.

use super::machine::Machine;
use super::outcome::Outcome;
use super::{local_api, redundant, reinstall};
use crate::ctl::{Connection, Signer};
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::Node;
use hayloft_proto::machines::replacements;
use hayloft_proto::roster::{Clients, MemberRole, RecoveryKey, Roster, Statement};
use std::time::Duration;

const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The other nodes have yet to connect.
#[derive(Debug, thiserror::Error)]
#[error(
    "no other machine's node is up yet, or the nodes lack part of the roster. They dial the lost machine's address: forward its port to this \
     machine, or run `hayloft add-peer` on them. If none ever appears, the recovery key belongs to another cluster"
)]
pub(super) struct NoContact;

/// Whether the gateway cannot serve until [`finish`] has succeeded.
pub(super) fn is_waiting(machine: &Machine) -> bool {
    lacks_key(machine) || machine.roster.as_ref().is_some_and(|roster| !is_synced_from_nodes(roster))
}

/// Signs the removal of lost gateways, while no gateway is running that could be sent it.
pub(super) fn revoke(roster: &Roster, removal: &Statement, key: &RecoveryKey) -> anyhow::Result<Roster> {
    let roster = roster.signed_by_owner(removal, key, Clients::AsBefore, &*Env::real().entropy)?;
    errln!("{}", review_notice(&roster));
    Ok(roster)
}

/// Says what the review after a revocation pauses, and how to end it.
fn review_notice(roster: &Roster) -> String {
    let clients = if roster.review().is_some_and(|review| review.pauses_clients) {
        "Access keys and admin tokens are paused too, because the previous review paused them."
    } else {
        "If the machine was stolen, run `hayloft review pause-clients` instead."
    };
    format!(
        "Revoking a lost gateway pauses alerts, replication and lifecycle rules. Check them with `hayloft review`, and resume them with \
         `hayloft review confirm --all`. {clients}"
    )
}

pub(super) fn has_lost_gateway(machine: &Machine) -> bool {
    machine
        .roster
        .as_ref()
        .zip(machine.gateway.id())
        .is_some_and(|(roster, own)| reinstall::lost_gateways(roster, own).is_some())
}

/// The removed nodes with the name of `gateway` that nothing replaces. After a theft, the machine may have been removed from another one first.
fn unreplaced_nodes(roster: &Roster, gateway: NodeId) -> Vec<NodeId> {
    let (name, replaced) = (roster.member(gateway).map(|member| &member.name), replacements(roster));
    let namesakes = roster
        .removed_members()
        .filter(|member| member.role == MemberRole::Storage && Some(&member.name) == name);
    namesakes.map(|member| member.id).filter(|id| !replaced.contains_key(id)).collect()
}

pub(super) fn has_unreplaced_node(machine: &Machine) -> bool {
    machine
        .roster
        .as_ref()
        .zip(machine.gateway.id())
        .is_some_and(|(roster, own)| !unreplaced_nodes(roster, own).is_empty())
}

/// Takes the steps that need another node's roster: revokes the machine's lost gateway, and gives the newest keys to the new one.
pub(super) async fn finish(
    machine: &mut Machine,
    key: &RecoveryKey,
    outcome: &mut Outcome,
) -> anyhow::Result<()> {
    let (Some(config), Some(gateway)) = (&machine.gateway.config, machine.gateway.id()) else {
        return Ok(());
    };
    let client = local_api::gateway(config, &Connection::default())?;
    let local_nodes =
        redundant::nodes(machine).iter().map(redundant::node_id).collect::<anyhow::Result<Vec<_>>>()?;
    let mut signer = Signer::with_key(&client, key.clone()).await?;
    let (nodes, roster) = (client.status().await?.nodes, signer.roster().clone());
    anyhow::ensure!(is_synced_from_nodes(&roster), NoContact);
    let removal = reinstall::lost_gateways(&roster, gateway);
    if removal.is_some() {
        // The removal would void the admission of a node that this roster lacks.
        let mut in_layout = nodes.iter().filter(|node| node.role.is_some());
        let has_contact = in_layout.clone().any(|node| node.is_up && !local_nodes.contains(&node.id));
        anyhow::ensure!(
            has_contact
                && in_layout.all(|node| roster.member(node.id).is_some() || roster.is_removed(node.id)),
            NoContact
        );
    }
    let name = roster.member(gateway).map(|member| &member.name);
    let unreplaced = unreplaced_nodes(&roster, gateway);
    let is_lost = |node: &&Node| {
        let is_unreplaced = if node.removed {
            node.role.is_some() && unreplaced.contains(&node.id)
        } else {
            removal.is_some()
        };
        is_unreplaced && node.machine.as_ref() == name && !local_nodes.contains(&node.id)
    };
    for old in nodes.iter().filter(is_lost) {
        anyhow::ensure!(
            old.removed || !old.is_up,
            "the machine that this one would replace is still running: stop one of the two"
        );
        if let Some(&by) = local_nodes.first() {
            signer.sign(&Statement::Replace { node: old.id, by })?;
            outcome.add_line(format!(
                "Its node takes over the role of the lost node {}, and refills from the others.",
                old.id.short()
            ));
        }
    }
    if let Some(removal) = &removal {
        signer.sign(removal)?;
        outcome.add_line(review_notice(signer.roster()));
        outcome.changes.push("removed the lost gateway".into());
    } else if lacks_key(machine) && !nodes.iter().any(|node| is_lost(&node)) {
        outcome.add_line(
            "No lost gateway has this machine's name, so none was replaced: follow `hayloft status`.",
        );
    }
    signer.wrap_key()?;
    signer.import(&client).await?;
    // Poll the roster file, because the gateway saves it in the background.
    let paths = machine.paths.clone();
    let reread = async || {
        let machine = Machine::read(paths.clone())?;
        anyhow::ensure!(
            !is_waiting(&machine) && !has_lost_gateway(&machine),
            "the gateway has not saved the key: see its log, or run `hayloft rotate`"
        );
        Ok(machine)
    };
    *machine = local_api::retry(SAVE_TIMEOUT, reread).await?;
    outcome.changes.push("gave the encryption keys to the gateway".into());
    Ok(())
}

/// Whether the roster has entries from a storage node, beyond the one that this command signs.
pub(super) fn is_synced_from_nodes(roster: &Roster) -> bool {
    roster.is_secret_retired() || roster.entries().len() > 1
}

pub(super) fn lacks_key(machine: &Machine) -> bool {
    machine.roster.as_ref().zip(machine.gateway.key.as_ref()).is_some_and(|(roster, gateway)| {
        roster.key_state().is_encrypted() && roster.ring_for(&gateway.signing_key()).is_none()
    })
}
