//! `hayloft invite`, `remove` and `machines`.
//!
//! The gateway checks every request. A change that needs the recovery key is validated in a dry run, then signed locally.

use super::find::{confirm, known_nodes};
use super::layout::apply_copies;
use super::layout_text::show_warnings;
use super::report::{Report, show_steps, warn};
use super::signer::Signer;
use super::table::{Table, printable};
use crate::client::{Client, Parsed};
use anyhow::Context as _;
use clap::Args;
use hayloft_common::config::size::parse_duration;
use hayloft_common::crypt::KeyState;
use hayloft_common::date::read_iso;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{
    CreateInvitation, CreatedInvitation, EncryptionState, Endpoint, RemoveMachine, RemovedMachine, RosterInfo,
};
use hayloft_proto::roster::{Grant, Invitation, MemberRole, Statement, Token};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const JOIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RECOMMENDED_COPIES: usize = 3;
/// The longest that an invitation may last.
const MEMBER_INVITATION_SECS: u64 = 30 * 24 * 3600;

/// Options of `hayloft invite`.
#[derive(Args, Debug)]
pub struct Invite {
    /// Names of the new machines. An unused invitation of the same name is cancelled
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Wait until the machines have joined, then apply the staged layout changes. A cluster with one copy gets up to three
    #[arg(long, conflicts_with = "bridge")]
    apply: bool,
    /// Zone (site) of the machine [default: its name]
    #[arg(short, long)]
    zone: Option<String>,
    /// Let the machine run a gateway, which can read and change everything; needs the recovery key
    #[arg(long)]
    gateway: bool,
    /// Let the machine only bridge connections between the others, and store no data
    #[arg(long)]
    bridge: bool,
    /// Make the machine the witness of two sites, so that writes continue while one is down. It holds all metadata, and blocks
    /// only during an outage; `hayloft join --capacity` limits those
    #[arg(long, conflicts_with = "bridge")]
    witness: bool,
    /// Time for which the token is valid, up to 30d
    #[arg(long, value_parser = parse_duration, default_value = "24h", value_name = "TIME")]
    expires_in: Duration,
    /// Address at which the new machine reaches the node on the gateway's machine, or the node that announces it; may be
    /// repeated [default: the address of a reachable node]
    #[arg(long = "address", value_name = "HOST:PORT")]
    addresses: Vec<String>,
    /// File that holds the recovery key [env: HAYLOFT_RECOVERY_KEY holds the key itself] [default: ask on the terminal]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
}

/// Options of `hayloft remove`.
#[derive(Args, Debug)]
pub struct Remove {
    /// Name of a machine or an unused invitation, or at least 8 digits of one of its keys
    name: String,
    /// Confirm the removal of a machine, which cannot be undone
    #[arg(long)]
    yes: bool,
    /// Remove the machine even if that loses data or interrupts service
    #[arg(long)]
    force: bool,
    /// File that holds the recovery key, which a machine with a gateway needs [env: HAYLOFT_RECOVERY_KEY holds the key itself]
    /// [default: ask on the terminal]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
}

async fn create(client: &Client, request: &CreateInvitation) -> Parsed<CreatedInvitation> {
    client.post_as(Endpoint::CreateInvitation, &[], request).await
}

pub(super) async fn invite(client: &Client, options: &Invite) -> anyhow::Result<Report> {
    let (mut all, mut text) = (Vec::new(), String::new());
    for name in &options.names {
        let report = invite_one(client, options, name).await?;
        all.push(report.json);
        text += &report.text;
    }
    if options.apply {
        // Print the tokens now, because the machines need them to join while this command waits.
        eprintln!(
            "{text}Waiting for the machines to join. Ctrl-C leaves the tokens valid; then finish with `hayloft layout apply`."
        );
        let applied = async {
            loop {
                match apply_joined(client, &options.names).await {
                    Err(error) if error.is::<NotJoined>() => tokio::time::sleep(JOIN_POLL_INTERVAL).await,
                    applied => return applied,
                }
            }
        };
        text = tokio::time::timeout(options.expires_in, applied)
            .await
            .context("the invitations have expired")??;
    }
    Ok(Report::new(if all.len() == 1 { all.remove(0) } else { all.into() }, text))
}

#[derive(Debug, thiserror::Error)]
#[error("{0} has not joined and connected yet")]
struct NotJoined(String);

/// Applies the staged roles of these machines and returns a summary. Fails with `NotJoined` unless each has a role or is connected.
pub(crate) async fn apply_joined(client: &Client, names: &[String]) -> anyhow::Result<String> {
    let (layout, status) = known_nodes(client).await?;
    let mut needs_apply = false;
    for name in names {
        let node = status.nodes.iter().find(|node| !node.removed && node.machine.as_ref() == Some(name));
        let node =
            node.filter(|node| node.role.is_some() || node.is_up).ok_or_else(|| NotJoined(name.clone()))?;
        needs_apply |= node.role.is_none() && node.staged_role.is_some();
    }
    if !needs_apply {
        return Ok("The machines have joined, and no role is staged for them.\n".to_owned());
    }
    let nodes = status.nodes.iter().filter(|node| node.role.is_some() || node.staged_role.is_some()).count();
    let copies = layout.parameters.replication_factor.unwrap_or(1).max(nodes.min(RECOMMENDED_COPIES));
    Ok(apply_copies(client, copies, None).await?.text)
}

/// Invites a machine with a gateway, using a token derived from `seed`.
pub(crate) async fn invite_member(
    client: &Client,
    name: &str,
    registrar: &str,
    key_file: &Path,
    seed: [u8; 16],
) -> anyhow::Result<()> {
    let request = CreateInvitation {
        name: name.to_owned(),
        zone: None,
        bridge_only: false,
        witness: false,
        gateway: true,
        expires_in_secs: Some(MEMBER_INVITATION_SECS),
        addresses: vec![registrar.to_owned()],
        dry_run: true,
    };
    let mut signer = Signer::new(client, Some(key_file)).await?;
    invite_signed(client, &mut signer, create(client, &request).await?.1, seed).await.map(drop)
}

async fn invite_one(client: &Client, options: &Invite, name: &str) -> anyhow::Result<Report> {
    let request = CreateInvitation {
        name: name.to_owned(),
        zone: options.zone.clone(),
        bridge_only: options.bridge,
        witness: options.witness,
        gateway: options.gateway,
        expires_in_secs: Some(options.expires_in.as_secs()),
        addresses: options.addresses.clone(),
        dry_run: true,
    };
    let (json, created, is_member) = if create(client, &request).await?.1.needs_recovery_key {
        let mut signer = Signer::new(client, options.recovery_key_file.as_deref()).await?;
        // Checked again: an earlier invitation may have been used during the prompt.
        let created =
            invite_signed(client, &mut signer, create(client, &request).await?.1, Env::real().random_bytes())
                .await?;
        let is_member = signer.roster().members().any(|member| member.name == created.name);
        (serde_json::to_value(&created)?, created, is_member)
    } else {
        let (json, created) = create(client, &CreateInvitation { dry_run: false, ..request }).await?;
        (json, created, false)
    };
    Ok(Report::new(json, show_invitation(&created, is_member)))
}

async fn invite_signed(
    client: &Client,
    signer: &mut Signer,
    plan: CreatedInvitation,
    seed: [u8; 16],
) -> anyhow::Result<CreatedInvitation> {
    let root = signer.roster().authority().root;
    let token = Token::new(seed, root, plan.registrar.addresses.clone());
    let key = token.key().id();
    let invitation = Invitation {
        key,
        grant: Grant {
            name: plan.name.clone(),
            zone: plan.zone.clone(),
            storage: !plan.bridge_only,
            gateway: plan.gateway,
            witness: plan.witness,
        },
        registrar: plan.registrar.id,
        expires_ms: read_iso(&plan.expires).context("the gateway sent an invalid expiry")?,
        keys: if plan.gateway { signer.roster().key_state() } else { KeyState::default() },
    };
    signer.sign(&Statement::Invite(invitation))?;
    if !plan.replaces.is_empty() {
        let cancellation = signer.roster().removal(plan.replaces.clone());
        signer.sign(&cancellation)?;
    }
    let delivery = signer.import(client).await?;
    anyhow::ensure!(
        delivery.confirmed.contains(&plan.registrar.id),
        "node {} did not save the invitation: see `hayloft status`, then try again",
        printable(&plan.registrar.name)
    );
    Ok(CreatedInvitation { id: Some(key), token: Some(token.to_text()), ..plan })
}

/// A date of the API to the minute, such as `2030-01-02 03:04 UTC`.
fn short_date(iso: &str) -> String {
    iso.get(..16).map_or(iso.to_owned(), |minute| minute.replace('T', " ") + " UTC")
}

/// Formats the join instructions. If the machine is already a member (`is_member`), the invitation only adds a gateway.
fn show_invitation(created: &CreatedInvitation, is_member: bool) -> String {
    let (install, option) = if is_member { ("", " --no-storage") } else { ("install Hayloft and ", "") };
    let trust = match (created.gateway, created.bridge_only) {
        (true, _) => {
            "Anyone who controls a machine with a gateway can read, change and delete all data, and manage the cluster."
        }
        (false, true) => {
            "A bridge stores no data and cannot read what it forwards. Its host can see who talks to whom, and disrupt that."
        }
        (false, false) if created.encryption == EncryptionState::Off => {
            "Anyone who controls that machine can read the data that it stores, including S3 secret keys, and could tamper with it: \
             this cluster is not encrypted. To change that, run `hayloft encrypt` before the machine gets a role."
        }
        (false, false) if created.encryption == EncryptionState::Converting => {
            "Until the conversion has finished, anyone who controls that machine can read the data that is not yet encrypted, including \
             S3 secret keys, and could tamper with it."
        }
        (false, false) => {
            "That machine stores encrypted data, and gets no key. Its host sees names, sizes and times, but no contents and no secrets. \
             With modified software, the host could delete data or bring back earlier states."
        }
    };
    let witness = if created.witness {
        let is_encrypted = matches!(created.encryption, EncryptionState::On | EncryptionState::Rotating);
        format!(
            "A witness holds all metadata, including names and {}objects up to 16 KiB. While a site is down, it also holds new \
             data, in half of its free space or in the size given with --capacity.\nThe data has two copies: it survives one loss, \
             not two. Once the witness is in the layout, the cluster cannot go back to release 0.2.\n",
            if is_encrypted { "encrypted " } else { "" }
        )
    } else {
        String::new()
    };
    let replaced =
        if created.replaces.is_empty() { "" } else { " The earlier token for this name is cancelled." };
    format!(
        "On {}, {install}run:\n\n  sudo hayloft join {}{option}\n\nIn a container, set HAYLOFT_JOIN_TOKEN to that token. The token admits one machine and expires at {}. Send it \
         privately.{replaced}\nThe machine will contact {} at {}.\n\n{witness}{trust}\n{}",
        printable(&created.name),
        printable(created.token.as_deref().unwrap_or_default()),
        printable(&short_date(&created.expires)),
        printable(&created.registrar.name),
        printable(&created.registrar.addresses.join(" or ")),
        show_warnings(&created.warnings),
    )
}

pub(super) async fn remove(client: &Client, options: &Remove) -> anyhow::Result<Report> {
    let request =
        RemoveMachine { name: options.name.clone(), force: options.force, dry_run: true, roster: None };
    let (json, plan) = client.post_as::<RemovedMachine>(Endpoint::RemoveMachine, &[], &request).await?;
    let name = printable(&plan.name);
    warn_of_disk_nodes(client, &plan.name).await;
    let risks = plan.risks.iter().fold(String::new(), |text, risk| text + "- " + &printable(risk) + "\n");
    let is_confirmed = options.force && options.yes;
    if !risks.is_empty() && !is_confirmed {
        return Ok(Report {
            json,
            text: format!("Removing {name} now is not safe:\n{risks}"),
            refusal: Some("nothing was changed. To remove it anyway, for example because it was stolen, add --force --yes".to_owned()),
        });
    }
    if !plan.is_invitation && !plan.keys.is_empty() {
        if let Some(warning) = &plan.warning {
            eprintln!("Warning about {name}: {}", printable(warning));
        }
        confirm(options.yes, &format!("cut {name} off from the cluster for good"))?;
    }
    let roster = if plan.needs_recovery_key {
        let signer = Signer::new(client, options.recovery_key_file.as_deref()).await?;
        Some(sign_removal(signer, &plan.keys)?)
    } else {
        None
    };
    // Remove by key: if the invitation was used in the meantime, removing by name would remove the new machine without confirmation.
    let key = plan.keys.first().filter(|_| plan.keys.len() == 1 || !plan.is_invitation);
    let name = key.map_or(request.name, NodeId::to_string);
    let request = RemoveMachine { name, force: options.force, dry_run: false, roster };
    let (json, info) = client.post_as(Endpoint::RemoveMachine, &[], &request).await?;
    Ok(Report::new(json, show_removal(&info)))
}

/// A machine of `init --redundant` has further members, which keep their access until each is removed.
async fn warn_of_disk_nodes(client: &Client, name: &str) {
    // A token may be allowed to remove machines, but not to list them.
    let Ok(info) = client.roster().await else { return };
    for machine in info.machines.iter().filter(|machine| !machine.removed) {
        let number = machine.name.strip_prefix(name).and_then(|rest| rest.strip_prefix("-disk"));
        if number.is_some_and(|number| number.parse::<u8>().is_ok()) {
            let other = printable(&machine.name);
            warn(&format!(
                "{other} runs on the same machine, and stays a member until you run `hayloft remove {other}`"
            ));
        }
    }
}

/// The removal of a gateway also rotates the keys, so that nothing written afterwards is readable with its key.
fn sign_removal(mut signer: Signer, keys: &[NodeId]) -> anyhow::Result<String> {
    let roster = signer.roster();
    let has_gateway =
        roster.members().any(|member| member.role == MemberRole::Gateway && keys.contains(&member.id));
    let (removal, state) = (roster.removal(keys.to_vec()), roster.key_state());
    signer.sign(&removal)?;
    // A failed rotation is only a warning: a stolen gateway must be removable even if the key generations are exhausted.
    if has_gateway
        && state.is_encrypted()
        && let Err(error) = signer.start_generation(state.oldest)
    {
        warn(&format!("the removed gateway keeps the current key: {error}"));
    }
    Ok(signer.encode()?)
}

/// Describes the data and secrets that a removed machine still holds, and what the operator should do.
fn exposure(removed: &RemovedMachine) -> String {
    if let Some(generation) = removed.new_generation {
        return format!(
            "The keys are rotated to generation {generation}, so it cannot read new data. Its gateway could read everything until now: if \
             you do not trust its host, run `hayloft encryption --wait`, then replace all access keys and admin tokens, and check \
             rights and policies."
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

fn show_removal(removed: &RemovedMachine) -> String {
    let name = printable(&removed.name);
    let mut text = match (removed.is_invitation, removed.keys.is_empty()) {
        (true, false) => format!("The invitation for {name} is cancelled.\n"),
        (true, true) => format!("The invitation for {name} was already cancelled.\n"),
        (false, false) => format!(
            "Machine {name} is removed. {} Its recovery points no longer expire: its host can delete them with \
             `hayloft storage release-points`.\n",
            exposure(removed)
        ),
        (false, true) => format!("Machine {name} was already removed.\n"),
    };
    if !removed.delivery.unconfirmed.is_empty() {
        text += "\nThese nodes have not confirmed it, and may accept its keys until they hear from another member:\n";
    }
    for node in &removed.delivery.unconfirmed {
        let _ = writeln!(text, "- {}: {}", printable(&node.name), printable(&node.error));
    }
    text + &show_steps(&removed.next_steps)
}

pub(super) async fn list(client: &Client) -> anyhow::Result<Report> {
    let (json, info) = client.get_as(Endpoint::GetRoster, &[]).await?;
    Ok(Report::new(json, show_roster(&info)))
}

fn node_kind(bridge_only: bool, witness: bool) -> &'static str {
    match (bridge_only, witness) {
        (true, _) => "bridge",
        (false, true) => "witness",
        (false, false) => "storage",
    }
}

fn services_text(has_node: bool, node: &str, gateway: bool) -> String {
    let node = has_node.then_some(node);
    node.into_iter().chain(gateway.then_some("gateway")).collect::<Vec<_>>().join(", ")
}

fn show_roster(info: &RosterInfo) -> String {
    if info.roster.is_none() {
        return "This cluster uses rpc_secret and has no roster. `hayloft status` lists its nodes, and `hayloft init --existing` \
                converts it.\n"
            .to_owned();
    }
    let mut table = Table::new(&["Name", "Zone", "Runs", "Key", "State"]);
    for machine in &info.machines {
        let state = match (machine.removed, machine.is_up) {
            (true, _) => "removed, still in the layout",
            (false, true) => "up",
            (false, false) => "DOWN",
        };
        let kind = node_kind(machine.bridge_only, machine.witness);
        table.row([
            machine.name.clone(),
            machine.zone.clone(),
            services_text(machine.node.is_some(), kind, machine.gateway.is_some()),
            machine.node.or(machine.gateway).map(|key| key.short()).unwrap_or_default(),
            state.to_owned(),
        ]);
    }
    for invitation in &info.invitations {
        let state = if invitation.expired { "invitation expired" } else { "invited until" };
        table.row([
            invitation.name.clone(),
            invitation.zone.clone(),
            services_text(true, node_kind(invitation.bridge_only, invitation.witness), invitation.gateway),
            invitation.id.short(),
            format!("{state} {}", short_date(&invitation.expires)),
        ]);
    }
    let mut text = table.to_string();
    if !info.secret_retired {
        text += "\nrpc_secret is still accepted. When every machine is listed, run `hayloft init --existing --finish`.\n";
    }
    for user in &info.using_secret {
        let kind = if user.is_gateway { "gateway" } else { "node" };
        let _ = writeln!(
            text,
            "- Not converted: the {kind} on {} ({})",
            printable(&user.hostname),
            user.id.short()
        );
    }
    text
}
