//! `hayloft init --existing`: converts a running cluster from a shared `rpc_secret` to a roster, which is a signed list of its members'
//! keys. The operator runs it on each gateway's machine in turn.
//!
//! Storage nodes adopt the roster while they run. A gateway must restart to load a persistent identity key.

use super::files::{self, Access, Files};
use super::options::InitOptions;
use super::outcome::Outcome;
use super::paths::{self, Kind, NODE_KEY, Paths};
use super::services::{self, Started};
use super::{config, install, local_api, names, new_key};
use crate::client::Client;
use crate::ctl::Connection;
use crate::ctl::table::printable;
use crate::recovery_key;
use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::config::{GatewayConfig, StorageConfig};
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{Endpoint, ImportRoster, Node, RosterDelivery, RosterInfo};
use hayloft_proto::roster::consent::Owner;
use hayloft_proto::roster::file::{Addresses, SavedRoster};
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::{
    Authority, Grant, MachineKeys, MemberRole, RecoveryKey, Roster, SigningKey, Statement,
};
use std::path::{Path, PathBuf};

/// This machine's gateway, and the cluster state that it reports.
struct Gateway {
    paths: Paths,
    file: PathBuf,
    config: GatewayConfig,
    client: Client,
    info: RosterInfo,
    roster: Option<Roster>,
}

impl Gateway {
    async fn query(options: &InitOptions, connection: &Connection, paths: Paths) -> anyhow::Result<Self> {
        let file =
            options.config.as_deref().map_or_else(|| Ok(paths.config(Kind::Gateway)), paths::absolute)?;
        let config = GatewayConfig::load(&file).context(
            "`hayloft init --existing` runs on a gateway's machine, and needs its configuration (--config)",
        )?;
        let client = local_api::gateway(&config, connection)?;
        let info = client.roster().await?;
        anyhow::ensure!(
            config.rpc_secret().is_none_or(|secret| secret.cluster_id() == info.cluster_id),
            "the gateway at {} belongs to another cluster than {}: check --admin-url and --config",
            client.url(),
            file.display()
        );
        let decode = |text: &String| anyhow::Ok(Roster::decode(&BASE64.decode(text)?)?);
        let roster =
            info.roster.as_ref().map(decode).transpose().context("the gateway sent an invalid roster")?;
        // Until the secret is retired, this command admits every node that the gateway lists. Check the gateway's claim against the local
        // roster, so that a compromised gateway cannot get nodes admitted by pretending that the conversion is unfinished.
        if !roster.as_ref().is_some_and(Roster::is_secret_retired) {
            let saved = config.roster_file.as_deref().map(SavedRoster::load).transpose()?.flatten();
            anyhow::ensure!(
                saved.is_none_or(|saved| !saved.roster.is_secret_retired()),
                "nothing was signed, because the gateway at {} denies that the conversion is finished, as this machine's roster says: check --admin-url",
                client.url()
            );
        }
        Ok(Self { paths, file, config, client, info, roster })
    }

    /// Sends the roster to the cluster. Returns the nodes that have not saved it, each with the reason.
    async fn import(&self, roster: &Roster) -> anyhow::Result<Vec<String>> {
        let request = ImportRoster { roster: BASE64.encode(roster.encode()) };
        let (_, delivery): (_, RosterDelivery) =
            match self.config.rpc_secret().filter(|_| self.roster.is_none()) {
                Some(secret) => {
                    self.client
                        .post_as_owner(&Owner::of_secret(secret), (Endpoint::ImportRoster, None), &request)
                        .await?
                }
                None => self.client.post_as(Endpoint::ImportRoster, &[], &request).await?,
            };
        Ok(delivery.unconfirmed.iter().map(|node| format!("{} ({})", node.name, node.error)).collect())
    }

    fn key_file(&self) -> PathBuf {
        self.config.identity_file.clone().unwrap_or_else(|| self.paths.key(Kind::Gateway))
    }

    /// The storage node on this machine, if its files can be read. It is used only to name the gateway.
    fn local_node(&self) -> Option<NodeId> {
        let config = StorageConfig::load(&self.paths.config(Kind::Storage)).ok()?;
        Some(Identity::load(&config.metadata_dir.join(NODE_KEY)).ok()?.id())
    }
}

/// Adds the storage nodes and this machine's gateway to the roster, which the first run creates.
pub(super) async fn run(options: &InitOptions, connection: &Connection) -> anyhow::Result<Outcome> {
    let paths = options.machine.paths()?;
    let (mut files, mut outcome) = (Files::lock(&paths)?, Outcome::default());
    let gateway = Gateway::query(options, connection, paths).await?;
    let key_file = gateway.key_file();
    let mut key = files::exists(&key_file)?.then(|| Identity::load(&key_file)).transpose()?;
    let nodes = gateway.client.status().await?.nodes;
    anyhow::ensure!(
        nodes.iter().any(|node| node.is_up),
        "the gateway reaches no storage node: see `hayloft status`"
    );
    let id = key.as_ref().map(Identity::id);
    let roster = match &gateway.roster {
        Some(roster) if id.is_some_and(|id| roster.is_removed(id)) => anyhow::bail!(
            "this gateway was removed from the cluster: to add it again under a new key, move {} aside",
            key_file.display()
        ),
        Some(roster)
            if id.is_some_and(|id| roster.member(id).is_some())
                && nodes_missing_from_roster(roster, &nodes).is_empty() =>
        {
            roster.clone()
        }
        known => {
            let (roster, recovery) = with_recovery_key(options, known.as_ref(), &gateway.info, &mut outcome)?;
            make_parent(&mut files, &gateway.paths, &key_file)?;
            install::make_key(&mut files, Kind::Gateway, &key_file, &mut key)?;
            files.keep_on_failure();
            let id = key.as_ref().context("the gateway has no key")?.id();
            let roster = add_nodes(roster, &nodes, &recovery.root_key(), &mut outcome)?;
            let roster = add_gateway(options, &gateway, roster, id, &recovery.root_key(), &mut outcome)?;
            for node in gateway.import(&roster).await? {
                outcome.warn(format!(
                    "node {node} does not have the roster yet, and gets it when it is reachable"
                ));
            }
            roster
        }
    };
    let id = key.context("the gateway has no key")?.id();
    outcome.identify(&roster, None, Some(id));
    let is_edited = write_files(&gateway, &mut files, roster)?;
    outcome.changes.extend(files.commit());
    let needs_restart = is_edited || gateway.info.gateway_id != id;
    let can_restart_service =
        !options.machine.no_start && gateway.file == gateway.paths.config(Kind::Gateway);
    let is_restarted = needs_restart
        && can_restart_service
        && services::restart(&gateway.paths, Kind::Gateway, &mut outcome).await? == Started::Yes;
    describe(options, &gateway, needs_restart && !is_restarted, &mut outcome);
    Ok(outcome)
}

/// Returns the cluster's roster, or a new empty one, and the recovery key that signs it.
fn with_recovery_key(
    options: &InitOptions,
    known: Option<&Roster>,
    info: &RosterInfo,
    outcome: &mut Outcome,
) -> anyhow::Result<(Roster, RecoveryKey)> {
    let file = options.recovery_key_file.as_deref();
    if let Some(roster) = known {
        let key = recovery_key::read(file)?;
        recovery_key::check(&key, roster.authority())?;
        return Ok((roster.clone(), key));
    }
    let key = new_key::obtain(file, outcome)?;
    Ok((Roster::new(Authority { cluster: info.cluster_id, ..key.authority() }), key))
}

/// The nodes missing from the roster, which still use `rpc_secret`. Empty once the secret is retired: nodes then need an invitation.
fn nodes_missing_from_roster<'a>(roster: &Roster, nodes: &'a [Node]) -> Vec<&'a Node> {
    let is_unlisted = |node: &&Node| roster.member(node.id).is_none() && !roster.is_removed(node.id);
    nodes.iter().filter(is_unlisted).filter(|_| !roster.is_secret_retired()).collect()
}

fn unused_name(roster: &Roster, name: &str) -> String {
    names::unique(name, |name| roster.members().any(|member| member.name.eq_ignore_ascii_case(name)))
}

fn add_nodes(
    mut roster: Roster,
    nodes: &[Node],
    root: &SigningKey,
    outcome: &mut Outcome,
) -> anyhow::Result<Roster> {
    for node in nodes_missing_from_roster(&roster, nodes) {
        let host = node.hostname.clone().unwrap_or_else(|| format!("node-{}", node.id.short()));
        let name = unused_name(&roster, &names::from_host(&host));
        let zone = zone_or(node.role.as_ref().map(|role| role.zone.as_str()), &name);
        outcome.add_line(format!("Added storage node {name} ({}), in zone {zone}.", node.id.short()));
        outcome.changes.push(format!("added storage node {name} to the roster"));
        let keys = MachineKeys { node: Some(node.id), gateway: None };
        let grant = Grant { name, zone, storage: true, gateway: false, witness: false };
        roster = roster.signed(&Statement::Add(grant, keys), root)?;
    }
    Ok(roster)
}

fn zone_or(zone: Option<&str>, name: &str) -> String {
    zone.map(names::zone_for_roster).filter(|zone| !zone.is_empty()).unwrap_or_else(|| name.to_owned())
}

/// Adds this machine's gateway to the roster. A gateway on the same machine as a storage node shares its name, so that `hayloft remove`
/// removes the whole machine.
fn add_gateway(
    options: &InitOptions,
    gateway: &Gateway,
    roster: Roster,
    id: NodeId,
    root: &SigningKey,
    outcome: &mut Outcome,
) -> anyhow::Result<Roster> {
    if roster.member(id).is_some() {
        return Ok(roster);
    }
    let has_gateway =
        |name: &str| roster.members().any(|other| other.role == MemberRole::Gateway && other.name == name);
    let node = gateway.local_node().and_then(|node| roster.member(node));
    let name = match (&options.name, node) {
        (Some(name), _) if has_gateway(name) => {
            anyhow::bail!("a gateway is already named {name}: choose another --name")
        }
        (Some(name), _) => name.clone(),
        (None, Some(node)) if !has_gateway(&node.name) => node.name.clone(),
        (None, _) => unused_name(&roster, &names::of_this_host()),
    };
    let zone = options.zone.as_ref().or(gateway.config.zone.as_ref()).or(node.map(|node| &node.zone));
    let zone = zone_or(zone.map(String::as_str), &name);
    outcome.add_line(format!("Added this machine's gateway as {name}."));
    outcome.changes.push(format!("added gateway {name} to the roster"));
    let keys = MachineKeys { node: None, gateway: Some(id) };
    let grant = Grant { name, zone, storage: false, gateway: true, witness: false };
    Ok(roster.signed(&Statement::Add(grant, keys), root)?)
}

/// Creates the gateway's default state directory if it is the parent of `file`. Custom directories are not created.
fn make_parent(files: &mut Files, paths: &Paths, file: &Path) -> anyhow::Result<()> {
    if file.parent() == Some(&paths.gateway_dir()) {
        files.state_dir(&paths.gateway_dir(), Kind::Gateway)?;
    }
    Ok(())
}

/// Writes the gateway's roster file, and adds `roster_file` and `identity_file` to its configuration. Returns whether the configuration was
/// edited.
fn write_files(gateway: &Gateway, files: &mut Files, roster: Roster) -> anyhow::Result<bool> {
    let Gateway { paths, file, config, .. } = gateway;
    let roster_file = config.roster_file.clone().unwrap_or_else(|| paths.roster(Kind::Gateway));
    if config.roster_file.is_none() || !files::exists(&roster_file)? {
        make_parent(files, paths, &roster_file)?;
        let saved = SavedRoster { roster, addresses: Addresses::new(), epoch: 0 };
        files.write(&roster_file, &saved.encode(), Access::State(Kind::Gateway))?;
        files.keep_on_failure();
    }
    let mut lines = Vec::new();
    lines.extend(
        config.identity_file.is_none().then(|| config::path_line("identity_file", &gateway.key_file())),
    );
    lines.extend(config.roster_file.is_none().then(|| config::path_line("roster_file", &roster_file)));
    if lines.is_empty() {
        return Ok(false);
    }
    let mut edit = || {
        let text = files::read_text(file)?.context("the file does not exist")?;
        anyhow::Ok(files.edit(file, config::with_lines(&text, &lines)?.as_bytes())?)
    };
    edit().map_err(|error| {
        anyhow::anyhow!(
            "the gateway is in the roster, but {} could not be edited: {error}. Add these lines at its top, and restart the \
             gateway:\n  {}",
            file.display(),
            lines.join("\n  ")
        )
    })?;
    Ok(true)
}

fn describe(options: &InitOptions, gateway: &Gateway, must_restart: bool, outcome: &mut Outcome) {
    outcome.add_line(format!("Cluster ID: {}", outcome.cluster_id));
    outcome.add_line("Keep it with the recovery key: `hayloft recover` needs both.");
    new_key::advise(options.recovery_key_file.as_deref(), outcome);
    if must_restart {
        let commands = if services::is_systemd_running(&gateway.paths) {
            vec![format!("systemctl restart {}", gateway.paths.unit(Kind::Gateway))]
        } else {
            Vec::new()
        };
        outcome.show_commands("Restart this machine's gateway, so that it uses its key.", &commands);
        outcome.start_commands = commands;
    }
    if gateway.info.secret_retired {
        outcome.add_line("The conversion is finished: rpc_secret is no longer accepted.");
    } else {
        outcome.next(
            "The secret still works. On the machine of every other gateway, run:",
            &["hayloft init --existing".into()],
        );
        outcome.next("Then stop accepting the secret:", &["hayloft init --existing --finish".into()]);
        outcome.add_line("This does not encrypt the data. `hayloft encrypt` can do that afterwards.");
    }
}

/// Retires the secret, unless that would cut off a node or a gateway.
pub(super) async fn finish(options: &InitOptions, connection: &Connection) -> anyhow::Result<Outcome> {
    let gateway = Gateway::query(options, connection, options.machine.paths()?).await?;
    let roster = gateway
        .roster
        .as_ref()
        .context("the cluster has no roster yet: run `hayloft init --existing` first")?;
    let mut outcome = Outcome::default();
    if !roster.is_secret_retired() {
        let blockers = retirement_blockers(&gateway, roster).await?;
        let lines: Vec<_> = blockers.iter().map(|blocker| printable(blocker)).collect();
        anyhow::ensure!(
            lines.is_empty(),
            "the secret is still needed, so nothing was changed:\n  {}",
            lines.join("\n  ")
        );
        let key = recovery_key::read(options.recovery_key_file.as_deref())?;
        recovery_key::check(&key, roster.authority())?;
        for node in gateway.import(&roster.signed(&Statement::RetireSecret, &key.root_key())?).await? {
            outcome.warn(format!("node {node} accepts the secret until it reaches another member"));
        }
        outcome.changes.push("retired rpc_secret".into());
    }
    outcome.identify(roster, None, Some(gateway.info.gateway_id));
    outcome.add_line(
        "The conversion is finished: rpc_secret is no longer accepted. Add machines with `hayloft invite`.",
    );
    outcome.add_line("");
    outcome.add_line("To delete the secret, on each machine:");
    outcome.add_line("  1. Remove rpc_secret_file or rpc_secret from storage.toml and gateway.toml.");
    outcome.add_line(
        "  2. In its place in storage.toml, name the file `roster` in that node's metadata_dir. By default:",
    );
    outcome.add_line(format!(
        "       {}",
        config::path_line("roster_file", &gateway.paths.roster(Kind::Storage))
    ));
    outcome.add_line("  3. Delete the secret's file. No restart is needed.");
    if !roster.requires_signatures() {
        outcome
            .next("To keep storage nodes from changing the layout:", &["hayloft require-signatures".into()]);
    }
    if !roster.key_state().is_encrypted() {
        outcome.next(
            "The data is not encrypted. To encrypt it while the cluster runs:",
            &["hayloft encrypt".into()],
        );
    }
    Ok(outcome)
}

/// Lists the members that retiring the secret would disconnect, each with a remedy.
async fn retirement_blockers(gateway: &Gateway, roster: &Roster) -> anyhow::Result<Vec<String>> {
    let mut blockers = Vec::new();
    for user in &gateway.info.using_secret {
        let (name, id) = (&user.hostname, user.id.short());
        blockers.push(if user.is_gateway {
            format!("the gateway on {name} ({id}) uses it: restart that gateway, after `hayloft init --existing` has run on its machine")
        } else {
            format!("node {name} ({id}) is not in the roster: run `hayloft init --existing` again")
        });
    }
    if gateway.config.roster_file.is_none() && blockers.is_empty() {
        blockers.push("this gateway has no roster_file: run `hayloft init --existing` again".into());
    }
    for node in gateway.import(roster).await? {
        blockers.push(format!(
            "node {node} has not confirmed the roster: bring it back, or remove it with `hayloft remove`"
        ));
    }
    Ok(blockers)
}
