//! The commands `hayloft invite`, which creates join tokens for new machines, and `hayloft machines`, which shows the roster (the signed
//! list of members).
//!
//! If an invitation must be signed with the recovery key, the gateway only drafts it in a dry run. The command checks the draft against
//! the request and signs it locally, so the gateway never sees the key.

use super::apply::summary;
use super::find::known_nodes;
use super::layout::apply_copies;
use super::layout_text::show_warnings;
use super::member_token::{self, MemberTokens};
use super::report::Report;
use super::signer::{Signer, check_plan};
use super::table::{Table, printable};
use crate::client::{Client, Parsed};
use crate::{local, recovery_key};
use anyhow::Context as _;
use clap::Args;
use hayloft_common::config::size::parse_duration;
use hayloft_common::crypt::KeyState;
use hayloft_common::date::read_iso;
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_common::id::NodeId;
use hayloft_common::installation::{self, Installation};
use hayloft_proto::admin::{
    CreateInvitation, CreatedInvitation, EncryptionState, Endpoint, Node, RosterInfo,
};
use hayloft_proto::machines::unused_invitations;
use hayloft_proto::roster::{Grant, Invitation, Roster, Statement, Token};
use serde_json::Value;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const JOIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RECOMMENDED_COPIES: usize = 3;
/// The lifetime of the invitations that [`invite_member`] creates, which is the maximum allowed.
const MEMBER_INVITATION_SECS: u64 = 30 * 24 * 3600;
/// How far the gateway's clock may be ahead of this machine's before an invitation's expiry is rejected as too late.
const CLOCK_TOLERANCE_SECS: u64 = 300;

/// Options of `hayloft invite`.
#[derive(Args, Debug)]
pub struct Invite {
    /// Names of the new machines. An unused invitation of the same name is cancelled
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
    /// Wait until the machines have joined, then apply the staged layout changes. A cluster with one copy gets up to three
    #[arg(long, conflicts_with = "bridge")]
    apply: bool,
    /// Replace the lost machine of this name. The new one gets its role as soon as it has joined, and the lost one is removed after the refill.
    /// With --gateway, a lost gateway is revoked at once
    #[arg(long, conflicts_with_all = ["bridge", "pool"])]
    replace: bool,
    /// Zone (site) of the machine [default: its name]
    #[arg(short, long)]
    zone: Option<String>,
    /// Let the machine run a gateway, which can read and change everything; needs the recovery key
    #[arg(long)]
    gateway: bool,
    /// Create a pool instead of a machine: one secret, from which any number of `hayloft gateway` processes start without a volume
    #[arg(long, requires = "gateway", conflicts_with_all = ["apply", "bridge", "witness", "expires_in"])]
    pool: bool,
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
    #[arg(long = "peer", alias = "address", value_name = "HOST:PORT")]
    addresses: Vec<String>,
    /// File that holds the recovery key [env: HAYLOFT_RECOVERY_KEY holds the key itself] [default: ask on the terminal]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    /// Set where `HAYLOFT_MEMBERS` is, whose servers take their invitations by themselves.
    #[arg(skip)]
    pub members: Option<MemberTokens>,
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
        text += "Waiting for the machines to join. Ctrl-C leaves the tokens valid; then finish with `hayloft layout apply`.";
        errln!("{}", client.instance.qualify(&text));
        client.warnings.mark_shown_in(&text);
        let replaced =
            all.iter().filter_map(|json| serde_json::from_value::<CreatedInvitation>(json.clone()).ok());
        let replaced: Vec<NodeId> = replaced.flat_map(|created| created.replaced_nodes).collect();
        let applied = async {
            loop {
                match apply_joined(client, &options.names, &replaced).await {
                    Err(error) if error.is::<NotJoined>() => tokio::time::sleep(JOIN_POLL_INTERVAL).await,
                    applied => return applied,
                }
            }
        };
        let applied = tokio::time::timeout(options.expires_in, applied)
            .await
            .context("the invitations have expired")??;
        for invitation in all.iter_mut().filter_map(Value::as_object_mut) {
            invitation.insert("applied".to_owned(), applied.json.clone());
        }
        text = applied.text;
    }
    Ok(Report::new(if all.len() == 1 { all.remove(0) } else { all.into() }, text))
}

#[derive(Debug, thiserror::Error)]
#[error("{0} has not joined and connected yet")]
struct NotJoined(String);

/// Applies the staged roles of these machines and returns a summary. Fails with `NotJoined` unless each has a role or is connected.
pub(crate) async fn apply_joined(
    client: &Client,
    names: &[String],
    replaced: &[NodeId],
) -> anyhow::Result<Report> {
    let (layout, status) = known_nodes(client).await?;
    let mut needs_apply = false;
    for name in names {
        let mut named = status.nodes.iter().filter(|node| {
            !node.removed && !replaced.contains(&node.id) && node.machine.as_ref() == Some(name)
        });
        let node =
            named.find(|node| node.role.is_some() || node.is_up).ok_or_else(|| NotJoined(name.clone()))?;
        let Some(staged) = node.staged_role.as_ref().filter(|_| node.role.is_none()) else { continue };
        // The gateway applies a replacement.
        anyhow::ensure!(layout.roles.iter().all(|old| !replaced.contains(&old.id)), NotJoined(name.clone()));
        if let Some(down) = status.nodes.iter().find(|old| {
            !old.is_up && !old.removed && old.role.as_ref().is_some_and(|role| role.zone == staged.zone)
        }) {
            let down = down.machine.as_ref().map_or(down.id.short(), |name| printable(name).into_owned());
            anyhow::bail!(
                "nothing was applied, because {name} has joined the zone of {down}, which is down. If it replaces that machine, run \
                 `hayloft node replace {down} {name} --apply`. Otherwise bring that back, and run `hayloft layout apply`"
            );
        }
        needs_apply = true;
    }
    if !needs_apply && !replaced.is_empty() {
        return Ok(Report::new(
            Value::Null,
            "The replacement is under way. To watch progress: hayloft layout wait\n".to_owned(),
        ));
    } else if !needs_apply {
        return Ok(Report::new(
            Value::Null,
            "The machines have joined, and no role is staged for them.\n".to_owned(),
        ));
    }
    let nodes = status.nodes.iter().filter(|node| node.role.is_some() || node.staged_role.is_some()).count();
    let copies = layout.parameters.replication_factor.unwrap_or(1).max(nodes.min(RECOMMENDED_COPIES));
    let report = apply_copies(client, copies, None, false).await?;
    // The report has no applied layout if another command has applied the roles meanwhile.
    let text = serde_json::from_value(report.json.clone()).map_or(report.text, |applied| summary(&applied));
    Ok(Report::new(report.json, text))
}

/// Invites a machine that will run a gateway. The token is derived from `seed`, and `registrar` is the address of the node that admits it.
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
        replace: false,
        dry_run: true,
    };
    let mut signer = Signer::new(client, Some(key_file)).await?;
    invite_signed(client, &mut signer, &request, |_| seed).await.map(drop)
}

async fn invite_one(client: &Client, options: &Invite, name: &str) -> anyhow::Result<Report> {
    let members = options
        .members
        .as_ref()
        .filter(|members| options.replace && members.names.iter().any(|member| member == name));
    let request = CreateInvitation {
        name: name.to_owned(),
        zone: options.zone.clone(),
        bridge_only: options.bridge,
        witness: options.witness,
        gateway: options.gateway || members.is_some(),
        expires_in_secs: Some(options.expires_in.as_secs()),
        addresses: options.addresses.clone(),
        replace: options.replace,
        dry_run: true,
    };
    if options.pool {
        return super::pool::create(client, &request, options.recovery_key_file.as_deref()).await;
    }
    if request.replace && request.gateway {
        return replace_with_gateway(client, &request, options.recovery_key_file.as_deref(), members).await;
    }
    let (json, created, is_member) = if create(client, &request).await?.1.needs_recovery_key {
        let mut signer = Signer::new(client, options.recovery_key_file.as_deref()).await?;
        let created = invite_signed(client, &mut signer, &request, |_| Env::real().random_bytes()).await?;
        let is_member =
            !options.replace && signer.roster().members().any(|member| member.name == created.name);
        (serde_json::to_value(&created)?, created, is_member)
    } else {
        let (json, created) = create(client, &CreateInvitation { dry_run: false, ..request }).await?;
        (json, created, false)
    };
    Ok(Report::new(json, show_invitation(&created, is_member)))
}

/// Revokes the lost machine if it had a gateway, and invites its successor. The recovery key is asked for once.
async fn replace_with_gateway(
    client: &Client,
    request: &CreateInvitation,
    key_file: Option<&Path>,
    members: Option<&MemberTokens>,
) -> anyhow::Result<Report> {
    let (info, name) = (member_token::roster_with_salt(client).await?, &request.name);
    members.map(|_| member_token::salt(&info)).transpose()?;
    let lost = info
        .machines
        .iter()
        .find(|machine| machine.name == *name && !machine.removed && machine.gateway.is_some());
    if lost.is_some() {
        let is_running = |node: &Node| node.is_up && node.machine.as_ref() == Some(name);
        anyhow::ensure!(
            !client.status().await?.nodes.iter().any(is_running),
            "nothing was changed, because {} is up. Only a lost machine can be replaced under its name",
            printable(name)
        );
    } else {
        create(client, request).await?;
    }
    let key = recovery_key::read(key_file)?;
    let revoked = match lost {
        Some(_) => super::remove::revoke_lost(client, name, &key).await?,
        None => String::new(),
    };
    let invited = async {
        // The revocation has rotated the keys, and the salt with them.
        let info = member_token::roster_with_salt(client).await?;
        let salt = members.map(|_| member_token::salt(&info)).transpose()?;
        let seed = |expires_ms| {
            members.map_or_else(
                || Env::real().random_bytes(),
                |members| members.seed(name, salt, Some(expires_ms)),
            )
        };
        invite_signed(client, &mut Signer::with_key(client, key).await?, request, seed).await
    };
    let created = invited
        .await
        .inspect_err(|_| errln!("{revoked}The successor is not invited yet: repeat this command."))?;
    let text = match members {
        Some(_) => format!(
            "{} is invited. Its server joins by itself once it runs on an empty volume, and takes over the lost one's role: see `hayloft status`.\n",
            printable(name)
        ),
        None => show_invitation(&created, false),
    };
    Ok(Report::new(serde_json::to_value(&created)?, revoked + &text))
}

/// Checks the gateway's draft of an invitation before it is signed. The gateway may choose only the registrar, the node that admits the
/// new machine. Everything else must follow from the request and the roster.
fn check_invitation_draft(
    request: &CreateInvitation,
    draft: &CreatedInvitation,
    roster: &Roster,
    expires_ms: u64,
) -> anyhow::Result<()> {
    let removed = || roster.removed_members().filter(|member| draft.replaced_nodes.contains(&member.id));
    let named = || roster.members().chain(removed()).filter(|member| member.name == request.name);
    let is_named = |node: &NodeId| request.replace && named().any(|member| member.id == *node);
    check_plan(draft.replaced_nodes.iter().all(is_named), "to replace other nodes")?;
    let member = named().next();
    // A replacement takes the zone of a role in the layout, which any gateway may change.
    let inherited = member.map(|member| if request.replace { &draft.zone } else { &member.zone });
    let zone = request.zone.as_ref().or(inherited).unwrap_or(&request.name);
    check_plan(draft.name == request.name && draft.zone == *zone, "another name or zone")?;
    check_plan(
        (draft.gateway, draft.bridge_only, draft.witness)
            == (request.gateway, request.bridge_only, request.witness || request.replace && draft.witness),
        "another role",
    )?;
    let lifetime_secs = expires_ms.saturating_sub(Env::real().wall_millis()) / 1000;
    check_plan(
        Some(lifetime_secs.saturating_sub(CLOCK_TOLERANCE_SECS)) <= request.expires_in_secs,
        "a later expiry (by this machine's clock)",
    )?;
    let is_node = roster.member(draft.registrar.id).is_some_and(|member| !member.role.is_gateway());
    check_plan(
        is_node && (request.addresses.is_empty() || request.addresses == draft.registrar.addresses),
        "another registrar",
    )?;
    let earlier = unused_invitations(roster)
        .map(|invited| &invited.invitation)
        .filter(|earlier| earlier.grant.name.eq_ignore_ascii_case(&request.name));
    let earlier: Vec<_> = earlier.map(|earlier| earlier.key).collect();
    check_plan(draft.replaces.iter().all(|key| earlier.contains(key)), "to revoke other keys")
}

async fn invite_signed(
    client: &Client,
    signer: &mut Signer,
    request: &CreateInvitation,
    seed_for_expiry: impl FnOnce(u64) -> [u8; 16],
) -> anyhow::Result<CreatedInvitation> {
    // Request a fresh draft, because an earlier invitation may have been used while the user was entering the recovery key.
    let (_, draft) = create(client, request).await?;
    let expires_ms = read_iso(&draft.expires).context("the gateway sent an invalid expiry")?;
    check_invitation_draft(request, &draft, signer.roster(), expires_ms)?;
    let root = signer.roster().authority().root;
    let token = Token::new(seed_for_expiry(expires_ms), root, draft.registrar.addresses.clone());
    let key = token.key().id();
    let invitation = Invitation {
        key,
        grant: Grant {
            name: draft.name.clone(),
            zone: draft.zone.clone(),
            storage: !draft.bridge_only,
            gateway: draft.gateway,
            witness: draft.witness,
        },
        registrar: draft.registrar.id,
        signed_nodes: signer.roster().signed_nodes(),
        expires_ms,
        keys: if draft.gateway { signer.roster().key_state() } else { KeyState::default() },
    };
    signer.sign(&Statement::Invite(invitation))?;
    for &node in &draft.replaced_nodes {
        signer.sign(&Statement::Replace { node, by: key })?;
    }
    if !draft.replaces.is_empty() {
        let cancellation = signer.roster().removal(draft.replaces.clone());
        signer.sign(&cancellation)?;
    }
    let delivery = signer.import(client).await?;
    anyhow::ensure!(
        delivery.confirmed.contains(&draft.registrar.id),
        "node {} did not save the invitation: see `hayloft status`, then try again",
        printable(&draft.registrar.name)
    );
    Ok(CreatedInvitation { id: Some(key), token: Some(token.to_text()), ..draft })
}

/// Shortens an ISO 8601 timestamp to the minute, such as `2030-01-02 03:04 UTC`.
fn short_date(iso: &str) -> String {
    iso.get(..16).map_or(iso.to_owned(), |minute| minute.replace('T', " ") + " UTC")
}

/// The commands that join a machine, with this installation's form first.
fn join_commands(created: &CreatedInvitation, is_member: bool, own: Installation) -> String {
    let token = printable(created.token.as_deref().unwrap_or_default());
    let (install, option) = if is_member { ("", " --no-storage") } else { ("install Hayloft and ", "") };
    let package = format!("{install}run:\n\n  sudo hayloft join {token}{option}\n\n");
    let ports = match (created.gateway, created.bridge_only) {
        (true, _) => "-p 3900:3900 -p 127.0.0.1:3909:3909 ",
        (false, true) => "-p 3901:3901 -e HAYLOFT_PUBLIC_ADDRESS=HOST ",
        (false, false) => "",
    };
    let container = if is_member {
        format!("recreate the container with this variable:\n\n  HAYLOFT_JOIN_TOKEN={token}")
    } else {
        format!(
            "start a container:\n\n  docker run -d --name hayloft --restart unless-stopped -v hayloft:/data {ports}\\\n    -e HAYLOFT_JOIN_TOKEN={token} {}",
            installation::image()
        )
    };
    match own {
        Installation::Package => format!("{package}In a container, set HAYLOFT_JOIN_TOKEN to that token. "),
        _ => format!("{container}\n\nOr, with the package, {package}"),
    }
}

/// Formats the join instructions. If the machine is already a member (`is_member`), the invitation only adds a gateway.
fn show_invitation(created: &CreatedInvitation, is_member: bool) -> String {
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
             not two.\n",
            if is_encrypted { "encrypted " } else { "" }
        )
    } else {
        String::new()
    };
    let successor = if created.replaced_nodes.is_empty() {
        ""
    } else {
        "If data disks have survived, give each with --data. The machine takes over the lost one's role by itself: see `hayloft status`.\n"
    };
    let replaced =
        if created.replaces.is_empty() { "" } else { " The earlier token for this name is cancelled." };
    format!(
        "On {}, {}The token admits one machine and expires at {}. Send it \
         privately.{replaced}\nThe machine will contact {} at {}.\n\n{successor}{witness}{trust}\n{}",
        printable(&created.name),
        join_commands(created, is_member, local::installation()),
        printable(&short_date(&created.expires)),
        printable(&created.registrar.name),
        printable(&created.registrar.addresses.join(" or ")),
        show_warnings(&created.warnings),
    )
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
            (false, _) if machine.pending => "gateway PENDING: see `hayloft status`",
            (false, true) => "up",
            (false, false) => "DOWN",
        };
        let kind = node_kind(machine.bridge_only, machine.witness);
        let (services, state) = match machine.pool_size {
            Some(count) => ("gateway pool".to_owned(), format!("{count} running")),
            None => {
                (services_text(machine.node.is_some(), kind, machine.gateway.is_some()), state.to_owned())
            }
        };
        table.row([
            machine.name.clone(),
            if machine.pool_size.is_some() && machine.zone == machine.name {
                "any".to_owned()
            } else {
                machine.zone.clone()
            },
            services,
            machine.node.or(machine.gateway).map_or_default(|key| key.short()),
            state,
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
