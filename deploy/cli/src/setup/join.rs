//! `hayloft join`: adds this machine to a cluster, using a token from `hayloft invite`.
//!
//! The token holds the address of the registrar, the storage node that checks the invitation and admits the machine.

use super::adopt;
use super::files::{self, failed};
use super::install::{Daemons, Installer, Membership};
use super::local_api;
use super::machine::Machine;
use super::network::{self, PortTest};
use super::options::JoinOptions;
use super::outcome::Outcome;
use super::paths::Kind;
use super::services::{self, Started};
use crate::client::Client;
use crate::ctl::table::printable;
use anyhow::Context as _;
use hayloft_common::config::size::human_size;
use hayloft_common::crypt::PLAINTEXT;
use hayloft_common::env::Env;
use hayloft_proto::admin::EncryptionState;
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::{Entry, Grant, InvitationState, MemberRole, Roster, Statement, Token};
use hayloft_proto::transport::join::{Applicant, Application, JoinError, JoinRefusal, Offer};
use hayloft_proto::transport::secure::tls::TlsSecure;
use hayloft_storage::adoption::UsedDisk;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

const TOKEN_VARIABLE: &str = "HAYLOFT_JOIN_TOKEN";
const CONTACT_TIMEOUT: Duration = Duration::from_secs(20);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const PENDING_GATEWAY: &str = "The new gateway is pending: it gets no keys and serves no requests until another gateway has confirmed it, because only \
    a gateway is trusted to check the token's expiry. That is automatic if one is running before the token expires. Otherwise run `hayloft remove` \
    on that gateway's machine, and invite this one again.";

/// A node that was set up: the result of its RPC port's reachability test, and the disks that it adopted.
struct NewNode {
    reachable_addr: Option<String>,
    lan: Option<SocketAddr>,
    adopted: Vec<UsedDisk>,
}

pub(super) async fn run(options: &JoinOptions) -> anyhow::Result<Outcome> {
    let token = read_token(options)?;
    let mut installer = Installer::open(&options.machine)?;
    let machine = &installer.machine;
    let is_same_cluster = machine.roster.as_ref().map(|roster| token.is_for(roster.authority().root));
    // An explicit new instance name means that the user wants another member, even if this machine is already in that cluster.
    let is_instance_intended = is_same_cluster.unwrap_or(options.machine.instance.name().is_some());
    if !is_instance_intended && let Some(other) = installer.neighbours.in_cluster_of(&token) {
        anyhow::bail!(
            "the token is for the cluster of the instance {other}: repeat this command with --instance {other}"
        );
    }
    if let Some(roster) = &machine.roster {
        anyhow::ensure!(
            is_same_cluster == Some(true),
            "this machine belongs to cluster {} as {}, but the token is for another cluster. To be in both, add --instance with a new name. {}",
            roster.authority().cluster,
            machine.name(),
            machine.reset_advice()
        );
    }
    if machine.is_removed() {
        return Err(add_recovery_advice(JoinRefusal::Removed.into(), options, machine));
    }
    let (is_new, invitation) = (!has_joined(machine, &token), token.key().id());
    let other = installer.neighbours.in_cluster_of(&token).cloned();
    let add_instance_context = |error: anyhow::Error| match other {
        Some(other) => {
            error.context(format!("this machine is already in that cluster, as the instance {other}"))
        }
        None => error,
    };
    let new_node = if is_new {
        admit(options, &mut installer, token).await.map_err(add_instance_context)?
    } else {
        None
    };
    if installer.start().await? == Started::Yes && is_new {
        await_contact(&mut installer).await?;
        await_confirmation(&mut installer).await;
    }
    let mut is_witness = false;
    // Report the name in the invitation. It can differ from the node's name if a gateway is being added to an existing machine.
    if let Some(invited) = installer.machine.roster.as_ref().and_then(|roster| roster.invitation(invitation))
    {
        let Grant { name, zone, witness, .. } = invited.invitation.grant.clone();
        (installer.outcome.name, installer.outcome.zone, is_witness) = (name, zone, witness);
    }
    describe(&mut installer, new_node, is_new, is_witness);
    Ok(installer.outcome)
}

fn read_token(options: &JoinOptions) -> anyhow::Result<Token> {
    let text = if let Some(token) = &options.token {
        token.expose().to_owned()
    } else if let Some(path) = &options.token_file {
        hayloft_common::text::read_file(path).map_err(failed("read", path))?
    } else {
        std::env::var(TOKEN_VARIABLE).ok().filter(|text| !text.is_empty()).with_context(|| {
            format!("no token is given: pass the one from `hayloft invite` as an argument, with --token-file, or in {TOKEN_VARIABLE}")
        })?
    };
    Ok(text.parse()?)
}

/// Whether an earlier run with this token has written all files. A repeated command then needs no network.
fn has_joined(machine: &Machine, token: &Token) -> bool {
    let invited = machine.roster.as_ref().and_then(|roster| roster.invitation(token.key().id()));
    let Some(InvitationState::Used(keys)) = invited.map(|invited| invited.state) else { return false };
    machine.holds(keys)
        && (keys.node.is_none() || machine.node.config.is_some())
        && (keys.gateway.is_none() || machine.gateway.config.is_some())
}

/// Redeems the token and writes the machine's files. Returns `None` if no storage node was set up.
async fn admit(
    options: &JoinOptions,
    installer: &mut Installer<'_>,
    token: Token,
) -> anyhow::Result<Option<NewNode>> {
    let (env, peers) = (Env::real(), token.addresses.clone());
    let applicant =
        Applicant { env: env.clone(), secure: Arc::new(TlsSecure::new(&Identity::generate()?)?), token };
    let offer = applicant.inspect().await?;
    let grant = &offer.invitation.grant;
    let mut plan = installer.plan(daemons(options, &offer, &installer.machine)?, &peers)?;
    plan.is_witness = grant.witness;
    adopt::check_cluster(plan.used_disks(), offer.authority.cluster)?;
    adopt::read_mirrors(plan.used_disks(), &mut installer.outcome);
    let (address, bind) = (installer.address(), installer.ports.rpc);
    let keys = installer.make_keys(&plan)?;
    let observed = offer.observed.parse::<SocketAddr>().ok();
    let observed =
        observed.map(|source| SocketAddr::new(source.ip().to_canonical(), bind.port()).to_string());
    let test = match address.clone().or(observed).filter(|_| plan.capacity().is_some()) {
        Some(address) => Some(
            PortTest::listen(&env, bind, address)
                .await
                .with_context(|| format!("cannot listen on {bind}"))?,
        ),
        None => None,
    };
    // By default a witness offers only half of its free space for spooled blocks, because its metadata usually shares the same disk.
    let is_halved = grant.witness && options.machine.capacity.is_none();
    let capacity =
        plan.capacity().filter(|_| grant.storage).map(|free| if is_halved { free / 2 } else { free });
    let probe = test.as_ref().map(|test| test.probe.clone());
    let result =
        applicant.join(&offer, Application { node: keys.node, gateway: keys.gateway, capacity, probe }).await;
    // Keep the new keys unless the registrar definitely refused the join: the token may already be bound to them.
    if !matches!(&result, Err(JoinError::Refused(refusal)) if !matches!(refusal, JoinRefusal::Failed(_))) {
        installer.files.keep_on_failure();
    }
    let joined = result.map_err(|error| add_recovery_advice(error, options, &installer.machine))?;
    let reachable_addr = match test {
        Some(test) => test.verified().await,
        None => None,
    };
    let lan = network::lan_address(bind, &offer.address).await;
    // Use a loopback address only if all peers are local, because a node refuses to announce one to other machines.
    let is_local = peers.iter().all(|peer| network::is_loopback(peer));
    let mut found = reachable_addr.clone().into_iter().chain(lan.map(|lan| lan.to_string()));
    let public_addr = address.or_else(|| found.find(|address| is_local || !network::is_loopback(address)));
    if plan.capacity().is_some() {
        files::remove(&installer.machine.paths.first_layout())?;
    }
    let public_addr = public_addr.as_deref();
    let membership = Membership { saved: &joined.saved, zone: &grant.zone, public_addr, peers: &peers };
    installer.write(&plan, &membership)?;
    installer.outcome.capacity = capacity;
    Ok(plan.capacity().map(|_| NewNode { reachable_addr, lan, adopted: plan.used_disks().to_vec() }))
}

/// Selects the daemons to set up. When an interrupted join is resumed, selects those that the cluster already admitted.
fn daemons(options: &JoinOptions, offer: &Offer, machine: &Machine) -> anyhow::Result<Daemons> {
    let Grant { storage, gateway, .. } = offer.invitation.grant;
    if let Some(keys) = offer.used_by {
        anyhow::ensure!(machine.holds(keys), JoinRefusal::Used);
        return Ok(Daemons { node: keys.node.is_some(), gateway: keys.gateway.is_some() });
    }
    // A server that has a node takes any new token for that of a gateway. Its host must not be told to ask for one.
    anyhow::ensure!(
        gateway || !options.no_storage || machine.node.config.is_none(),
        "this machine is already a member as {}, so the token was not used: it admits the new machine {}, and does not grant a gateway. \
         Give it to that machine",
        machine.name(),
        printable(&offer.invitation.grant.name)
    );
    anyhow::ensure!(
        gateway || !options.no_storage,
        "--no-storage sets up only a gateway, which this invitation does not grant: ask for one from `hayloft invite --gateway`"
    );
    anyhow::ensure!(
        storage || options.machine.data.is_empty() && options.machine.capacity.is_none(),
        "this invitation is for a bridge, which stores no data: leave out --data and --capacity"
    );
    Ok(Daemons { node: !options.no_storage, gateway })
}

/// Adds recovery advice to refusals that are caused by this machine's old keys.
fn add_recovery_advice(error: JoinError, options: &JoinOptions, machine: &Machine) -> anyhow::Error {
    match error {
        JoinError::Refused(JoinRefusal::Removed) => {
            anyhow::anyhow!("{error}. {}", machine.key_renewal_advice(options.no_storage))
        }
        JoinError::Refused(JoinRefusal::AlreadyMember) if machine.daemons() == [Kind::Storage] => {
            anyhow::anyhow!(
                "{error} as {}, so the token was not used. To add a gateway to it, repeat this command with --no-storage. That \
                 needs an invitation with --gateway",
                machine.name()
            )
        }
        JoinError::Refused(JoinRefusal::AlreadyMember) => anyhow::anyhow!(
            "{error}, so the token was not used. If an earlier join was interrupted, repeat it with its own token. {}",
            machine.reset_advice()
        ),
        other => other.into(),
    }
}

/// Waits until the node has connected to the cluster, because the token's address may be a tunnel that closes when this command exits.
async fn await_contact(installer: &mut Installer<'_>) -> anyhow::Result<()> {
    let config = installer.machine.node.config.as_ref();
    let Some(bind) = config.and_then(|config| config.admin.api_bind_addr.as_deref()) else { return Ok(()) };
    let client = Client::new(&local_api::url(bind), None, None)?;
    let is_connected = async || {
        let (status, state) = client.health().await?;
        anyhow::ensure!(
            status.is_success() && !state.starts_with("alone:") && !state.starts_with("removed:"),
            state
        );
        Ok(())
    };
    if let Err(error) = local_api::retry(CONTACT_TIMEOUT, is_connected).await {
        let text = format!(
            "the storage node has not reached the cluster yet; see `journalctl -u {}` ({error})",
            installer.machine.paths.unit(Kind::Storage)
        );
        installer.outcome.warn(text);
    }
    Ok(())
}

/// Waits until the new gateway's saved roster shows that an existing gateway has confirmed it.
async fn await_confirmation(installer: &mut Installer<'_>) {
    let paths = installer.machine.paths.clone();
    let confirmed = async || {
        let machine = Machine::read(paths.clone())?;
        anyhow::ensure!(!machine.has_pending_gateway());
        Ok(machine)
    };
    // Ignore a timeout: the join is complete, and `describe` tells the operator that the gateway is still pending.
    if let Ok(machine) = local_api::retry(CONFIRMATION_TIMEOUT, confirmed).await {
        installer.machine = machine;
    }
}

fn describe(installer: &mut Installer<'_>, new_node: Option<NewNode>, is_new: bool, is_witness: bool) {
    let verb = if is_new { "Joined" } else { "Already joined" };
    let outcome = &mut installer.outcome;
    outcome.add_line(format!(
        "{verb} cluster {} as {}, in zone {}.",
        outcome.cluster_id, outcome.name, outcome.zone
    ));
    if let Some(new_node) = &new_node {
        describe_reachability(installer, new_node);
    }
    let Installer { machine, outcome, .. } = installer;
    if let Some(size) = outcome.capacity.map(human_size) {
        outcome.add_line(if is_witness {
            format!("This machine is a witness: it holds all metadata, and up to {size} of new data while a site is down. \
                     The data has two copies: it survives one loss, not two.")
        } else {
            format!("This machine offers {size}.")
        });
    }
    if machine.gateway.config.is_some() {
        outcome.add_line(
            "It runs a gateway: anyone who controls this machine can read and change all data in the cluster.",
        );
        if machine.has_pending_gateway() {
            outcome.add_line(PENDING_GATEWAY);
        }
        if is_new && outcome.encryption != Some(EncryptionState::Off) {
            outcome.add_line("It gets the encryption keys from another gateway, and serves requests once any of them has been running.");
        }
    } else if outcome.capacity.is_some() {
        outcome.add_line(match outcome.encryption {
            // The roster does not record whether all blocks written before encryption was enabled have been encrypted.
            Some(EncryptionState::On | EncryptionState::Rotating) if machine.roster.as_ref().is_some_and(was_created_unencrypted) => {
                "This machine has no key. Once `hayloft encrypt` has finished, it sees names, sizes and times, but no contents."
            }
            Some(EncryptionState::On | EncryptionState::Rotating) => {
                "Data is encrypted, and this machine has no key: it sees names, sizes and times, but no contents."
            }
            Some(EncryptionState::Converting) => {
                "Data is still being encrypted: until that is done, anyone who controls this machine can read some of it, and S3 secret keys."
            }
            Some(EncryptionState::Off) | None => {
                "Data is not encrypted: anyone who controls this machine can read the copies on it, and the S3 secret keys."
            }
        });
    } else if is_new {
        outcome
            .add_line("It is a bridge: it stores no data, and cannot read the connections that it carries.");
    }
    services::describe(&machine.daemons(), outcome);
    if machine.gateway.config.is_none() {
        outcome.show_commands(
            "To see this node's space, traffic, disks and connections:",
            &[machine.command("status")],
        );
    }
    if let (Some(roster), Some(_)) = (&machine.roster, outcome.capacity) {
        let adopted = new_node.map_or_default(|node| node.adopted);
        adopt::describe(&adopted, roster, machine.node.id(), outcome);
        let (text, command) = next_step(roster, &outcome.zone, is_witness);
        outcome.next(text, &[command.into()]);
    }
}

fn was_created_unencrypted(roster: &Roster) -> bool {
    let mut statements = roster.entries().filter_map(Entry::statement);
    statements.any(|statement| matches!(statement, Statement::NewKey(new) if new.state.oldest == PLAINTEXT))
}

fn describe_reachability(installer: &mut Installer<'_>, new_node: &NewNode) {
    let (given, port) = (installer.address(), installer.ports.rpc.port());
    let (file, outcome) = (installer.machine.paths.config(Kind::Storage), &mut installer.outcome);
    let local_host = new_node.lan.map_or("this machine".into(), |lan| lan.ip().to_string());
    outcome.reachable = Some(new_node.reachable_addr.is_some());
    let is_bridge = outcome.capacity.is_none();
    match (&new_node.reachable_addr, given) {
        (Some(address), _) if is_bridge && network::is_private(address) => outcome.warn(format!(
            "this bridge is reachable at {address}, which other sites cannot dial: set rpc_public_addr in {} to its public \
             address, and restart the node",
            file.display()
        )),
        (Some(address), _) if network::is_private(address) => {
            outcome.add_line(format!("It is reachable at {address} inside this network. Other sites reach it through a bridge."));
        }
        (Some(address), Some(_)) => outcome.add_line(format!("It is reachable at {address}.")),
        (Some(address), None) => outcome.add_line(format!(
            "It is reachable at {address}. If that IP address can change, set rpc_public_addr in {} to a DNS name.",
            file.display()
        )),
        (None, Some(address)) => outcome.warn(format!(
            "the cluster cannot connect to {address}, so this machine is reached through a bridge for now. Check the name and \
             the firewall, and forward that TCP port to port {port} of {local_host}"
        )),
        (None, None) => {
            outcome.add_line("No open port is needed: this machine is reached through a bridge.");
            outcome.add_line(format!(
                "To connect directly, forward TCP port {port} to {local_host}, set rpc_public_addr in {} to your public address, \
                 and restart the node.",
                file.display()
            ));
        }
    }
    if is_bridge && new_node.reachable_addr.is_none() {
        outcome.warn(format!(
            "a bridge is useful only if the other members can connect to it: open TCP port {port}"
        ));
    }
}

/// Returns the advice and the command to suggest after a storage node has joined in `zone`.
fn next_step(roster: &Roster, zone: &str, is_witness: bool) -> (&'static str, &'static str) {
    let nodes = || roster.members().filter(|member| member.role == MemberRole::Storage);
    let zones: BTreeSet<&str> = nodes().map(|member| member.zone.as_str()).collect();
    let is_new_zone = nodes().filter(|member| member.zone == zone).count() == 1;
    match (zones.len(), is_new_zone) {
        (3, _) if is_witness => (
            "To start using the witness, run this on a gateway's machine:",
            "hayloft layout apply --copies 3",
        ),
        (2, true) if !is_witness => (
            "It holds no data until the layout is applied. For three copies, invite a third site on a gateway's machine:",
            "hayloft invite NAME",
        ),
        (3, true) => (
            "The cluster now has three sites. To keep a copy in each, run this on a gateway's machine:",
            "hayloft layout apply --copies 3",
        ),
        _ => (
            "It holds no data until the layout is applied. To review the change, run this on a gateway's machine:",
            "hayloft layout show",
        ),
    }
}
