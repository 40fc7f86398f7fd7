//! `hayloft remove`: revokes a machine or cancels an invitation.
//!
//! A removed gateway may be compromised. One signed change therefore revokes it, rotates the encryption keys, and pauses the configuration
//! that it could have tampered with until the operator has run `hayloft review`.

use super::encryption::AFTER_ROTATION;
use super::find::confirm;
use super::report::{Report, show_steps, warn};
use super::review;
use super::signer::{Signer, check_plan, decode_roster};
use super::table::printable;
use crate::client::Client;
use clap::Args;
use hayloft_common::errln;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{Endpoint, RemoveMachine, RemovedMachine, RosterInfo};
use hayloft_proto::machines::{self, Target};
use hayloft_proto::roster::{Clients, RecoveryKey, Roster};
use std::fmt::Write as _;
use std::path::PathBuf;

const INCOMPLETE_REMOVAL_ERROR: &str = "the removal is not complete, because too few storage nodes have confirmed it, and the others may still accept \
    the machine. Bring them back, then repeat this command";
const REPLACE_SECRETS_ADVICE: &str = "\nIf you do not trust its host, also run `hayloft encryption --wait`, check `hayloft layout show`, and replace \
    its TLS certificate and any admin token or sign-on secret that its configuration shared with other gateways.\n";

/// Options of `hayloft remove`.
#[derive(Args, Debug)]
pub struct Remove {
    /// Name of a machine or an unused invitation, or at least 8 digits of one of its keys
    name: String,
    /// Confirm the removal of a machine, which cannot be undone
    #[arg(long)]
    yes: bool,
    /// Remove the machine even if that loses data or interrupts service. A gateway never removes itself
    #[arg(long)]
    force: bool,
    /// For a stolen gateway: also refuse all access keys, admin tokens and anonymous requests, until you confirm or replace them
    #[arg(long)]
    pause_clients: bool,
    /// File that holds the recovery key, for a gateway or the last copy of locked data [env: HAYLOFT_RECOVERY_KEY holds the key itself]
    /// [default: ask on the terminal]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
}

pub(super) async fn remove(client: &Client, options: &Remove) -> anyhow::Result<Report> {
    remove_with(client, options, None).await
}

/// Removes a lost machine with a gateway, so that its name is free for a successor. Returns what the operator must know.
pub(super) async fn revoke_lost(client: &Client, name: &str, key: &RecoveryKey) -> anyhow::Result<String> {
    let options = Remove {
        name: name.to_owned(),
        yes: true,
        force: false,
        pause_clients: false,
        recovery_key_file: None,
    };
    let report = remove_with(client, &options, Some(key)).await?;
    let name = printable(name);
    anyhow::ensure!(
        report.refusal.is_none(),
        "{}Nothing was invited, because the lost machine cannot be removed yet: see `hayloft remove {name} --yes`",
        report.text
    );
    let review = match serde_json::from_value::<RemovedMachine>(report.json)?.review {
        Some(review) if !review.is_open => "",
        _ => {
            " Replication, notifications, alerts, migrations and lifecycle rules are paused. If nobody else can have the lost volume, resume them \
             with `hayloft review confirm --all`; otherwise see `hayloft review`."
        }
    };
    Ok(format!("The lost gateway of {name} is revoked.{review}\n"))
}

/// Without `owner`, the recovery key is read if it is needed.
async fn remove_with(
    client: &Client,
    options: &Remove,
    owner: Option<&RecoveryKey>,
) -> anyhow::Result<Report> {
    // Ignore a failure, because the token may be allowed to remove machines but not to list them.
    let members = client.roster().await.ok();
    if let Some(members) = &members {
        check_successor(options, members)?;
    }
    let request =
        RemoveMachine { name: options.name.clone(), force: options.force, dry_run: true, roster: None };
    let (json, plan) = client.post_as::<RemovedMachine>(Endpoint::RemoveMachine, &[], &request).await?;
    let name = printable(&plan.name);
    if let Some(members) = &members {
        warn_of_disk_nodes(client, members, &plan.name);
    }
    if plan.refusal.is_some() || !(plan.risks.is_empty() || options.force && options.yes) {
        return Ok(Report { json, text: show_risks(&plan), refusal: Some(describe_refusal(&plan)) });
    }
    if !plan.is_invitation && !plan.keys.is_empty() {
        if let Some(warning) = &plan.warning {
            errln!("Warning about {name}: {}", printable(warning));
            client.warnings.mark_shown_in(&printable(warning));
        }
        plan.next_steps.iter().filter(|_| !options.yes).for_each(|step| warn(&printable(&step.text)));
        let pause = if plan.review.is_some() {
            ", and pause replication, notifications, alerts, migrations and lifecycle rules until you confirm them (for a stolen \
             gateway, add --pause-clients, which also locks out all clients)"
        } else {
            ""
        };
        confirm(options.yes, &format!("cut {name} off from the cluster for good{pause}"))?;
    }
    // Remove by public key: if the invitation was used in the meantime, removing by name would remove the new machine without confirmation.
    let key = plan.keys.first().filter(|_| plan.keys.len() == 1 || !plan.is_invitation);
    let mut request =
        RemoveMachine { name: key.map_or(request.name, NodeId::to_string), dry_run: false, ..request };
    let (mut recipients, mut is_pool) = (String::new(), false);
    if plan.needs_recovery_key
        || options.pause_clients
        || options.force && options.recovery_key_file.is_some() && !plan.keys.is_empty()
    {
        let signer = match owner {
            Some(owner) => Signer::with_key(client, owner.clone()).await,
            None => Signer::new(client, options.recovery_key_file.as_deref()).await,
        };
        let mut signer = signer.inspect_err(|_| plan.risks.iter().for_each(|risk| warn(risk)))?;
        let target = machines::find(signer.roster(), &options.name)?;
        check_removal(&plan, &target, signer.roster())?;
        sign_removal(&mut signer, options, &plan, &target)?;
        // Use the gateway's key, not the storage node's: a compromised gateway could remove its node from the roster first, but cannot remove itself.
        if let Some(gateway) = target.machine().and_then(|machine| machine.gateway) {
            request.name = gateway.to_string();
            is_pool = signer.roster().is_pool(gateway);
        }
        (request.roster, recipients) = (Some(signer.encode()), signer.key_recipients());
    }
    let (json, removed) = client.post_as::<RemovedMachine>(Endpoint::RemoveMachine, &[], &request).await?;
    // A gateway of release 0.3 does not set `is_incomplete`, so also treat a removal that no node confirmed as incomplete.
    let is_incomplete = removed.is_incomplete || removed.delivery.confirmed.is_empty();
    let text = show_removal(&removed, is_incomplete, is_pool)
        + &recipients
        + &show_review(&removed)
        + &show_steps(&removed.next_steps);
    Ok(Report { json, text, refusal: is_incomplete.then(|| INCOMPLETE_REMOVAL_ERROR.to_owned()) })
}

fn show_risks(plan: &RemovedMachine) -> String {
    let risks = plan.risks.iter().filter(|risk| Some(*risk) != plan.refusal.as_ref());
    let list = risks.fold(String::new(), |text, risk| text + "- " + &printable(risk) + "\n");
    if list.is_empty() {
        list
    } else {
        format!("Removing {} now is not safe:\n{list}", printable(&plan.name))
    }
}

fn describe_refusal(plan: &RemovedMachine) -> String {
    match &plan.refusal {
        Some(refusal) => format!(
            "{} cannot be removed here, even with --force. {}",
            printable(&plan.name),
            printable(refusal)
        ),
        None => {
            "nothing was changed. To remove it anyway, for example because it was stolen, add --force --yes"
                .to_owned()
        }
    }
}

/// Refuses the options for a stolen gateway if its name has passed to a replacement that is up. The operator most likely means the former.
fn check_successor(options: &Remove, info: &RosterInfo) -> anyhow::Result<()> {
    let is_named = |name: &str| name.eq_ignore_ascii_case(&options.name);
    let mut running =
        info.machines.iter().filter(|machine| machine.is_up && !machine.removed && is_named(&machine.name));
    let Some(gateway) = running.find_map(|machine| machine.gateway) else { return Ok(()) };
    if !options.force && !options.pause_clients
        || !decode_roster(info)?.removed_members().any(|old| old.role.is_gateway() && is_named(&old.name))
    {
        return Ok(());
    }
    anyhow::bail!(
        "nothing was changed, because the lost gateway of {} is already revoked, and that name now belongs to its running replacement. If \
         the lost machine was stolen, run `hayloft review pause-clients`. To remove the replacement, name it by its key, {}, on another \
         machine's gateway",
        printable(&options.name),
        gateway.short()
    )
}

/// Warns about the other nodes on a machine that was set up with `init --redundant`. They are separate members, named `NAME-diskN`, and
/// keep their access until each one is removed.
fn warn_of_disk_nodes(client: &Client, info: &RosterInfo, name: &str) {
    for machine in info.machines.iter().filter(|machine| !machine.removed) {
        let number = machine.name.strip_prefix(name).and_then(|rest| rest.strip_prefix("-disk"));
        if number.is_some_and(|number| number.parse::<u8>().is_ok()) {
            let other = printable(&machine.name);
            warn(&client.instance.qualify(&format!(
                "{other} runs on the same machine, and stays a member until you run `hayloft remove {other}`"
            )));
        }
    }
}

/// Checks that the gateway's removal plan matches `target`, whose revocation is about to be signed.
///
/// The plan may list additional invitations, and additional storage nodes under the target's name. A stolen gateway can create both, so a
/// strict comparison would let it block its own removal.
fn check_removal(plan: &RemovedMachine, target: &Target, roster: &Roster) -> anyhow::Result<()> {
    let keys = target.keys(roster);
    let is_harmless = |key: NodeId| match roster.member(key) {
        Some(member) => member.name == plan.name && !member.role.is_gateway(),
        None => roster.is_removed(key) || roster.invitation(key).is_some(),
    };
    let is_same_target = plan.name == target.name()
        && plan.is_invitation == target.machine().is_none()
        && (keys.is_empty() || !plan.keys.is_empty());
    check_plan(
        is_same_target && plan.keys.iter().all(|key| keys.contains(key) || is_harmless(*key)),
        "to revoke other keys",
    )
}

/// Signs the removal of `target`.
fn sign_removal(
    signer: &mut Signer,
    options: &Remove,
    plan: &RemovedMachine,
    target: &Target,
) -> anyhow::Result<()> {
    let gateway = target.machine().filter(|machine| machine.gateway.is_some());
    anyhow::ensure!(
        gateway.is_some() || !options.pause_clients,
        "nothing was changed, because --pause-clients is only for a machine with a gateway"
    );
    let keys = target.keys(signer.roster());
    let were_clients_paused = signer.roster().review().is_some_and(|review| review.pauses_clients);
    let are_clients_paused = were_clients_paused && plan.review.as_ref().is_none_or(|review| review.is_open);
    if keys.is_empty() {
        // The machine is already removed. Restart the review only to pause clients, because a restart discards earlier confirmations.
        if options.pause_clients && !were_clients_paused {
            confirm(options.yes, review::PAUSE_CLIENTS_PROMPT)?;
            signer.pause_clients()?;
        }
        return Ok(());
    }
    anyhow::ensure!(
        options.pause_clients || !are_clients_paused || gateway.is_none_or(|machine| machine.pending),
        "nothing was changed, because this would resume the clients that are paused: add --pause-clients, or finish `hayloft review` first"
    );
    if gateway.is_some() && signer.roster().key_state().is_encrypted() && !signer.roster().can_rotate() {
        warn("the removed gateway keeps the current key, because no key generation is left");
    }
    let removal = signer.roster().removal(keys);
    Ok(signer.sign_with(&removal, if options.pause_clients { Clients::Paused } else { Clients::Served })?)
}

fn show_review(removed: &RemovedMachine) -> String {
    match &removed.review {
        Some(info) => format!("\n{}{REPLACE_SECRETS_ADVICE}", review::show(info)),
        None if removed.new_generation.is_some() => {
            "\n`hayloft review` lists what it could have left behind.\n".to_owned()
        }
        None => String::new(),
    }
}

/// Describes the data and secrets that a removed machine still holds, and what the operator should do.
fn describe_exposure(removed: &RemovedMachine) -> String {
    if let Some(generation) = removed.new_generation {
        return format!(
            "The keys are rotated to generation {generation}, so it cannot decrypt new data. {AFTER_ROTATION}"
        );
    }
    let text = if removed.encryption.has_plaintext() {
        "Unless it was only a bridge, it keeps the data and secrets on its disks: if you do not trust its host, replace the access \
         keys and admin tokens that it may have seen."
    } else {
        "A storage node keeps names, sizes and encrypted data on its disks, and whatever it saw before the cluster was encrypted."
    };
    text.to_owned()
}

fn show_removal(removed: &RemovedMachine, is_incomplete: bool, is_pool: bool) -> String {
    let name = printable(&removed.name);
    let mut text = match (removed.is_invitation, removed.keys.is_empty()) {
        _ if is_incomplete => format!("The removal of {name} has begun, but is NOT COMPLETE.\n"),
        (true, false) => format!("The invitation for {name} is cancelled.\n"),
        (true, true) => format!("The invitation for {name} was already cancelled.\n"),
        (false, false) if is_pool => {
            format!("The pool {name} is removed, and its gateways exit. {}\n", describe_exposure(removed))
        }
        (false, false) => format!(
            "Machine {name} is removed. {} Any recovery points on it no longer expire: its host can delete them with \
             `hayloft storage release-points`.\n",
            describe_exposure(removed)
        ),
        (false, true) => format!("Machine {name} was already removed.\n"),
    };
    if !removed.delivery.unconfirmed.is_empty() {
        text += "\nThese nodes have not confirmed it, and may accept its keys until they hear from another member:\n";
    }
    for node in &removed.delivery.unconfirmed {
        let _ = writeln!(text, "- {}: {}", printable(&node.name), printable(&node.error));
    }
    text
}
