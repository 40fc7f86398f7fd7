//! `hayloft init`: creates a cluster whose first member is this machine.

use super::files::{self, Access};
use super::install::{Daemons, Installer, Keys, Membership, Plan};
use super::machine::Machine;
use super::options::InitOptions;
use super::outcome::Outcome;
use super::paths::Kind;
use super::services;
use super::{adopt, local_api, names, network, new_key, redundant};
use crate::client::Client;
use crate::ctl::Connection;
use crate::recovery_key;
use anyhow::Context as _;
use hayloft_common::config::size::human_size;
use hayloft_common::crypt::Generation;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::layout::partition_bits_for;
use hayloft_proto::admin::{
    ApplyClusterLayout, EncryptionState, Endpoint, LayoutParameters, NodeRole, RoleChange,
    UpdateClusterLayout, ZoneRedundancy,
};
use hayloft_proto::roster::file::{Addresses, SavedRoster};
use hayloft_proto::roster::{Grant, InvitationState, RecoveryKey, Roster, Statement};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// How long to wait for daemons that the user may have started just before this command.
const START_WAIT: Duration = Duration::from_secs(10);
const LAYOUT_TIMEOUT: Duration = Duration::from_mins(1);
/// The oldest key generation that a new cluster accepts. It excludes generation 0 (plaintext), because there is no existing data.
const FIRST_GENERATION: Generation = 1;
const BOTH_DAEMONS: Daemons = Daemons { node: true, gateway: true };

pub(super) async fn run(options: &InitOptions) -> anyhow::Result<Outcome> {
    let mut installer = Installer::open(&options.machine)?;
    check_founder(options, &installer)?;
    let is_new = installer.machine.daemons().len() < 2;
    if is_new {
        if installer.address().is_none() && !installer.neighbours.names().is_empty() {
            options
                .machine
                .instance
                .check_exists(installer.machine.paths.prefix())
                .context("a new cluster needs --public-address")?;
        }
        anyhow::ensure!(
            installer.address().is_some() || installer.machine.node.config.is_some(),
            "a new cluster needs --public-address: the DNS name or IP address at which the other sites will reach this machine"
        );
        create(options, &mut installer)?;
    }
    files::remove(&installer.machine.paths.unfinished_cluster())?;
    let is_applied = if let Some(layout) = FirstLayout::pending(options, &installer.machine)? {
        installer.outcome.capacity = Some(layout.capacity);
        if !is_new {
            if options.machine.capacity.is_some() {
                installer.write_limit(options.machine.capacity)?;
            }
            save_pending(&mut installer, &pending_text(layout.capacity, layout.plan_for))?;
        }
        start_with_layout(options, &mut installer, &layout, is_new).await?
    } else {
        installer.start().await?;
        if options.plan_for.is_some() {
            installer.outcome.warn(
                "--plan-for has no effect, because the first layout has fixed the number of partitions"
                    .to_owned(),
            );
        }
        true
    };
    describe(options, &mut installer, is_applied);
    Ok(installer.outcome)
}

/// Rejects a machine that is a cluster member but was not set up by `init`.
fn check_founder(options: &InitOptions, installer: &Installer<'_>) -> anyhow::Result<()> {
    let machine = &installer.machine;
    let Some(roster) = &machine.roster else { return Ok(()) };
    let has_joined = roster
        .invitations()
        .any(|invited| matches!(invited.state, InvitationState::Used(keys) if machine.holds(keys)));
    let has_both = [machine.node.id(), machine.gateway.id()]
        .iter()
        .all(|id| id.and_then(|id| roster.member(id)).is_some());
    anyhow::ensure!(
        has_both && !has_joined,
        "this machine belongs to cluster {} as {}, and `hayloft init` would create another. To run both, add --instance with a new name. {}",
        roster.authority().cluster,
        machine.name(),
        machine.reset_advice()
    );
    match options.recovery_key_file.as_deref().filter(|file| file.exists()) {
        Some(file) => recovery_key::check(&recovery_key::read(Some(file))?, roster.authority()),
        None => Ok(()),
    }
}

pub(super) fn create(options: &InitOptions, installer: &mut Installer<'_>) -> anyhow::Result<()> {
    let address = installer.address();
    let mut plan = installer.plan(BOTH_DAEMONS, &[])?;
    adopt::refuse_for_new_cluster(plan.used_disks())?;
    let mut node_numbers = Vec::new();
    if let Some(disks) = &mut plan.disks {
        node_numbers = redundant::choose(options.redundant, disks.dirs.len(), installer)?;
        disks.nodes.clone_from(&node_numbers);
    }
    let saved = if let Some(roster) = installer.machine.roster.clone() {
        installer.make_keys(&plan)?;
        SavedRoster { roster, addresses: Addresses::new(), epoch: 0 }
    } else {
        let (key, keys) = new_keys(options.recovery_key_file.as_deref(), installer, &plan)?;
        let capacity = plan.capacity().context("the storage node has a configuration, but no roster")?;
        let pending = installer.machine.paths.first_layout();
        let text = pending_text(capacity, options.plan_for);
        installer.files.write(&pending, text.as_bytes(), Access::State(Kind::Storage))?;
        let name = options.name.clone().unwrap_or_else(names::of_this_host);
        let zone = options.zone.clone().unwrap_or_else(|| name.clone());
        let grant = Grant { name, zone, storage: true, gateway: true, witness: false };
        let mut keys = keys.public();
        if !node_numbers.is_empty() {
            keys.node = Some(key.disk_node_key(1)?.id());
        }
        let roster = Roster::new(key.authority())
            .signed(&Statement::Add(grant.clone(), keys), &key.root_key())?
            .signed(&Statement::RetireSecret, &key.root_key())?;
        let mut roster = redundant::enrol(roster, &grant, &node_numbers, &key)?;
        roster = roster.signed(&roster.signature_requirement(), &key.root_key())?;
        if !options.no_encryption {
            roster = roster.with_new_key(&key, FIRST_GENERATION, &*Env::real().entropy)?;
        }
        let saved = SavedRoster { roster, addresses: Addresses::new(), epoch: 0 };
        redundant::write_nodes(installer, &node_numbers, &key, &saved)?;
        saved
    };
    let member = installer.machine.node.id().and_then(|id| saved.roster.member(id));
    let zone = member.context("the storage node's key is not in its roster")?.zone.clone();
    installer
        .write(&plan, &Membership { saved: &saved, zone: &zone, public_addr: address.as_deref(), peers: &[] })
}

/// Creates the recovery key and the daemons' keys for a new cluster.
///
/// The cluster ID is derived from the recovery key, so two clusters with the same key would merge. An existing key is therefore accepted
/// only when resuming an interrupted `init`, which is recognized by the cluster ID in its marker file.
fn new_keys(
    file: Option<&Path>,
    installer: &mut Installer<'_>,
    plan: &Plan,
) -> anyhow::Result<(RecoveryKey, Keys)> {
    let marker = installer.machine.paths.unfinished_cluster();
    let key = if new_key::is_supplied(file) {
        let key = recovery_key::read(file)?;
        anyhow::ensure!(
            files::read_text(&marker)? == Some(key.authority().cluster.to_string()),
            "this recovery key exists already, and a new cluster needs a new one. To return this machine to the key's cluster, \
             run `hayloft recover`. To create another cluster, give --recovery-key-file a file that does not exist"
        );
        key
    } else {
        let key = RecoveryKey::new(Env::real().random_bytes());
        if file.is_some() {
            installer.make_keys(plan)?;
            installer.files.write(
                &marker,
                key.authority().cluster.to_string().as_bytes(),
                Access::State(Kind::Storage),
            )?;
        }
        new_key::deliver(&key, file, &mut installer.outcome)?;
        key
    };
    installer.files.keep_on_failure();
    Ok((key, installer.make_keys(plan)?))
}

/// Formats the file that records a pending first layout: the capacity, followed by the value of `--plan-for` if it was given.
fn pending_text(capacity: u64, plan_for: Option<u16>) -> String {
    plan_for.map_or_else(|| capacity.to_string(), |nodes| format!("{capacity} {nodes}"))
}

/// Updates the pending layout's file if a repeated `init` changed `--capacity` or `--plan-for`, so that later runs use the new values.
fn save_pending(installer: &mut Installer<'_>, text: &str) -> anyhow::Result<()> {
    let file = installer.machine.paths.first_layout();
    if files::read_text(&file)?.as_deref() != Some(text) {
        installer.files.write(&file, text.as_bytes(), Access::State(Kind::Storage))?;
        installer.outcome.changes.extend(installer.files.commit());
    }
    Ok(())
}

/// The initial layout of a new cluster, which contains only this machine's nodes.
pub(super) struct FirstLayout {
    client: Client,
    roles: Vec<(NodeId, NodeRole)>,
    capacity: u64,
    plan_for: Option<u16>,
}

impl FirstLayout {
    /// Applies this layout, unless the cluster already has one.
    pub(super) async fn apply(&self, client: &Client) -> anyhow::Result<()> {
        let status = client.status().await?;
        let is_up =
            self.roles.iter().all(|(id, _)| status.nodes.iter().any(|node| node.id == *id && node.is_up));
        anyhow::ensure!(is_up, "the storage node is not up");
        if status.layout_version == 0 {
            let parameters = LayoutParameters {
                zone_redundancy: Some(ZoneRedundancy::Maximum),
                replication_factor: Some(redundant::copies(self.roles.len())),
                partition_bits: self.plan_for.map(usize::from).map(partition_bits_for),
                coding: None,
            };
            let roles =
                self.roles.iter().cloned().map(|(id, role)| RoleChange::Assign { id, role }).collect();
            let update = UpdateClusterLayout { roles, parameters: Some(parameters) };
            client.post(Endpoint::UpdateClusterLayout, &[], &update).await?;
            client.post(Endpoint::ApplyClusterLayout, &[], &ApplyClusterLayout { version: 1 }).await?;
        }
        Ok(())
    }

    pub(super) fn pending(options: &InitOptions, machine: &Machine) -> anyhow::Result<Option<Self>> {
        let file = machine.paths.first_layout();
        let Some(text) = files::read_text(&file)? else { return Ok(None) };
        let mut saved = text.split_whitespace();
        let capacity = options.machine.capacity.or(saved.next().and_then(|word| word.parse().ok()));
        let capacity = capacity.with_context(|| format!("{} is damaged: give --capacity", file.display()))?;
        let plan_for = options.plan_for.map(Ok).or_else(|| saved.next().map(str::parse::<u16>)).transpose();
        let plan_for = plan_for.with_context(|| format!("{} is damaged: give --plan-for", file.display()))?;
        let node = machine.roster.as_ref().zip(machine.node.id()).and_then(|(roster, id)| roster.member(id));
        let (config, node) = machine.gateway.config.as_ref().zip(node).context("a daemon is not set up")?;
        let roles = redundant::roles(machine, &node.zone, capacity)?;
        let client = local_api::gateway(config, &Connection::default())?;
        Ok(Some(Self { client, roles, capacity, plan_for }))
    }
}

/// Starts the daemons if allowed, and applies the layout if they run. False if the layout is still pending.
async fn start_with_layout(
    options: &InitOptions,
    installer: &mut Installer<'_>,
    first_layout: &FirstLayout,
    is_new: bool,
) -> anyhow::Result<bool> {
    let client = &first_layout.client;
    let is_manual_start = options.machine.no_start || !services::is_systemd_running(&installer.machine.paths);
    let layout = async {
        let check_health = async || Ok(client.health().await?);
        if is_manual_start && (is_new || local_api::retry(START_WAIT, check_health).await.is_err()) {
            return Ok(false);
        }
        let apply_and_check = async || {
            first_layout.apply(client).await?;
            let (health, body) = client.health().await?;
            anyhow::ensure!(health.is_success(), "the gateway is not ready: {body}");
            Ok(())
        };
        local_api::retry(LAYOUT_TIMEOUT, apply_and_check)
            .await
            .context(
                "cannot apply the first layout; check the logs of both daemons, then repeat this command",
            )
            .map(|()| true)
    };
    // Run concurrently, because a gateway waits for a layout before it tells systemd that it has started.
    let (_, is_applied) = tokio::try_join!(installer.start(), layout)?;
    let Installer { machine, outcome, .. } = installer;
    if is_applied {
        files::remove(&machine.paths.first_layout())?;
        outcome.changes.push("applied the first layout".into());
        outcome.start_commands.clear();
    }
    Ok(is_applied)
}

fn describe_encryption(options: &InitOptions, outcome: &mut Outcome) {
    if outcome.encryption == Some(EncryptionState::Off) {
        outcome.add_line("The cluster is not encrypted: whoever controls a storage node can read its data. `hayloft encrypt` changes that.");
        return;
    }
    if options.no_encryption {
        outcome.warn(
            "--no-encryption is ignored, because the cluster is encrypted already, which cannot be undone"
                .into(),
        );
    }
    outcome.add_line("The cluster is encrypted. Without the recovery key and without a gateway, its data is lost for good.");
}

fn describe(options: &InitOptions, installer: &mut Installer<'_>, is_applied: bool) {
    let Installer { machine, outcome, .. } = installer;
    outcome.layout_applied = Some(is_applied);
    if options.name.as_ref().is_some_and(|name| *name != outcome.name) {
        outcome.warn("--name is ignored, because a member cannot be renamed".into());
    }
    if options.zone.as_ref().is_some_and(|zone| *zone != outcome.zone) {
        outcome.warn(format!(
            "--zone is ignored, because the node is set up already: once it has a role, use `hayloft layout assign {} --zone ZONE`",
            outcome.name
        ));
    }
    outcome.add_line(format!(
        "This machine is {}, in zone {} of cluster {}.",
        outcome.name, outcome.zone, outcome.cluster_id
    ));
    describe_encryption(options, outcome);
    new_key::advise(options.recovery_key_file.as_deref(), outcome);
    let redundancy = redundant::summary(machine);
    if options.redundant.is_some_and(|is_wanted| is_wanted != redundancy.is_some()) {
        outcome.warn("--redundant is ignored, because the machine is set up already".into());
    }
    if let Some(text) = redundancy.filter(|_| outcome.capacity.is_some()) {
        outcome.add_line(text);
    } else if let Some(capacity) = outcome.capacity.filter(|_| is_applied) {
        outcome.add_line(format!(
            "The cluster is running, with {} and one copy of its data.",
            human_size(capacity)
        ));
    }
    let bind =
        machine.node.config.as_ref().and_then(|config| config.rpc_bind_addr.parse::<SocketAddr>().ok());
    if let Some((address, bind)) = outcome.address.clone().zip(bind) {
        let port = address.rsplit(':').next().unwrap_or_default();
        outcome.add_line(if network::is_private(&address) {
            format!("Other machines will dial {address}, which works only inside this network or VPN.")
        } else {
            format!(
                "Other sites will dial {address}. On your router, forward TCP port {port} to port {} of this machine.",
                bind.port()
            )
        });
    }
    if is_applied {
        outcome.next("To add a machine:", &["hayloft invite NAME".into()]);
    } else {
        services::describe(&machine.daemons(), outcome);
        outcome.next("Then apply the first layout:", &[machine.command("init")]);
    }
}
