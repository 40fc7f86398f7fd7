//! Starts a Hayloft cluster on the emulated network. Each host runs a storage node, a gateway or both, according to its roles in the topology.
//!
//! The setup follows the operator's manual: it writes configuration files, then runs the `hayloft` CLI against a gateway's admin API. All settings,
//! including fsync, keep their defaults unless [`Setup`] changes them.

use super::emulator::Emulator;
use super::operator::{Node, Operator};
use super::store::Store;
use super::topology::{Host, HostRole, Topology};
use crate::cluster::{Enrolment, Role, find_program};
use crate::peer::{BUCKET, Daemon, new_client_settings, output, wait, wait_until_usable, write_private};
use anyhow::{Context as _, Result};
use hayloft_common::env::Env;
use hayloft_proto::roster::identity::Identity;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

const RPC_PORT: u16 = 3901;
const S3_PORT: u16 = 3900;
const K2V_PORT: u16 = 3904;
const GATEWAY_ADMIN_PORT: u16 = 3903;
const STORAGE_ADMIN_PORT: u16 = 3905;
const REGION: &str = "hayloft";
const GATEWAY_KEY: &str = "gateway.pem";
/// A gateway's default limit on concurrent requests.
const DEFAULT_MAX_REQUESTS: usize = 1024;
pub(super) const RECOVERY_KEY: &str = "recovery_key";

/// How the cluster is started.
#[derive(Default)]
pub(super) struct Setup<'a> {
    /// The directory of the programs; by default, that of this program.
    pub(super) bin: Option<&'a Path>,
    pub(super) is_encrypted: bool,
    /// Concurrent clients. The gateways' limits are raised to admit them.
    pub(super) clients: usize,
    /// Appended to the configuration of storage nodes.
    pub(super) storage_toml: &'a str,
    /// A host whose storage node gets no role.
    pub(super) spare: Option<usize>,
}

/// Quotes a path as a TOML string.
fn quote(path: &Path) -> String {
    toml::Value::String(path.to_string_lossy().into_owned()).to_string()
}

/// `host:port` on the emulated network.
pub(super) fn socket_address(host: usize, port: u16) -> String {
    format!("{}:{port}", Topology::address(host))
}

fn roster_file(host_dir: &Path, role: Role) -> PathBuf {
    host_dir.join(format!("{}.roster", role.name()))
}

/// The configuration lines with the cluster credentials of the daemon in `host_dir`.
fn credentials(host_dir: &Path, role: Role, is_encrypted: bool) -> String {
    let roster = format!("roster_file = {}", quote(&roster_file(host_dir, role)));
    match role {
        _ if !is_encrypted => format!("rpc_secret_file = {}", quote(&host_dir.with_file_name("rpc_secret"))),
        Role::Storage => roster,
        Role::Gateway => format!("{roster}\nidentity_file = {}", quote(&host_dir.join(GATEWAY_KEY))),
    }
}

/// Writes each daemon's roster file, the signed member list of a new encrypted cluster.
fn write_rosters(env: &Env, topology: &Topology, dir: &Path, nodes: &BTreeMap<usize, Node>) -> Result<()> {
    let (mut enrolment, mut files) = (Enrolment::new(env)?, Vec::new());
    write_private(&dir.join(RECOVERY_KEY), &enrolment.recovery_key())?;
    for Node { id, host, .. } in nodes.values() {
        let Host { name, zone, .. } = host;
        if host.is(HostRole::Bridge) {
            enrolment.add_bridge(name, zone, id.parse()?)?;
        } else {
            enrolment.add(name, zone, Role::Storage, id.parse()?)?;
        }
        files.push(roster_file(&dir.join(name), Role::Storage));
    }
    for host in topology.with_role(HostRole::Gateway) {
        let (spec, host_dir) = (&topology.hosts[host], dir.join(&topology.hosts[host].name));
        let id = Identity::load_or_create(&host_dir.join(GATEWAY_KEY))?.id();
        enrolment.add(&spec.name, &spec.zone, Role::Gateway, id)?;
        files.push(roster_file(&host_dir, Role::Gateway));
    }
    files.iter().try_for_each(|file| enrolment.save(file))
}

fn reachable_nodes(topology: &Topology, from: usize) -> impl Iterator<Item = usize> {
    (0..topology.hosts.len())
        .filter(move |to| topology.hosts[*to].has_node() && !topology.is_closed(from, *to))
}

fn create_host_dir(dir: &Path, host: &Host) -> Result<PathBuf> {
    let host_dir = dir.join(&host.name);
    std::fs::create_dir_all(&host_dir)?;
    let [up, down] = [host.limit_up_mbit, host.limit_down_mbit]
        .map(|limit| limit.map_or("off".into(), |mbit| format!("{mbit} Mbit/s")));
    write_private(&host_dir.join("bandwidth.toml"), &format!("upload = \"{up}\"\ndownload = \"{down}\"\n"))?;
    Ok(host_dir)
}

/// Configuration of the storage node on `host`.
fn storage_config(topology: &Topology, host: usize, dir: &Path, is_encrypted: bool) -> String {
    let host_dir = dir.join(&topology.hosts[host].name);
    let peers = reachable_nodes(topology, host).filter(|peer| *peer != host);
    let peers: Vec<_> = peers.map(|peer| format!("\"{}\"", socket_address(peer, RPC_PORT))).collect();
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = writeln!(text, "metadata_dir = {}", quote(&host_dir.join("meta")));
    let _ = writeln!(text, "data_dir = {}", quote(&host_dir.join("data")));
    let _ = writeln!(text, "{}", credentials(&host_dir, Role::Storage, is_encrypted));
    let _ = writeln!(text, "rpc_bind_addr = \"{}\"", socket_address(host, RPC_PORT));
    let _ = writeln!(text, "rpc_public_addr = \"{}\"", socket_address(host, RPC_PORT));
    if topology.hosts[host].roles.contains(&HostRole::Storage) {
        // As `hayloft init` and `hayloft join` configure a node.
        let _ = writeln!(text, "recovery_points = true");
    }
    let _ = writeln!(text, "bootstrap_peers = [{}]", peers.join(", "));
    let _ = writeln!(text, "\n[admin]\napi_bind_addr = \"{}\"", socket_address(host, STORAGE_ADMIN_PORT));
    text
}

/// The configuration of the gateway on `host`, sized for the number of concurrent clients.
fn gateway_config(
    topology: &Topology,
    host: usize,
    dir: &Path,
    clients: usize,
    is_encrypted: bool,
) -> String {
    let host_dir = dir.join(&topology.hosts[host].name);
    let peers = reachable_nodes(topology, host);
    let peers: Vec<_> = peers.map(|peer| format!("\"{}\"", socket_address(peer, RPC_PORT))).collect();
    let mut text = String::new();
    let _ = writeln!(text, "zone = {}", toml::Value::from(topology.hosts[host].zone.as_str()));
    let _ = writeln!(text, "storage_peers = [{}]", peers.join(", "));
    let _ = writeln!(text, "{}", credentials(&host_dir, Role::Gateway, is_encrypted));
    let _ = writeln!(text, "\n[s3_api]\napi_bind_addr = \"{}\"", socket_address(host, S3_PORT));
    let _ = writeln!(text, "s3_region = \"{REGION}\"");
    let _ = writeln!(text, "\n[k2v_api]\napi_bind_addr = \"{}\"", socket_address(host, K2V_PORT));
    let _ = writeln!(text, "\n[admin]\napi_bind_addr = \"{}\"", socket_address(host, GATEWAY_ADMIN_PORT));
    let _ = writeln!(text, "admin_token_file = {}", quote(&dir.join("admin_token")));
    if clients >= DEFAULT_MAX_REQUESTS {
        // Raise the limit as an operator would, because requests beyond it get `SlowDown`.
        let _ = writeln!(text, "\n[limits]\nmax_concurrent_requests = {}", 2 * clients);
        let _ = writeln!(text, "max_connections = {}", 4 * clients);
    }
    text
}

/// Starts the cluster in `dir` and waits until a client can use it.
pub(super) async fn start(env: &Env, emulator: &Emulator, dir: &Path, setup: &Setup<'_>) -> Result<Store> {
    let (topology, is_encrypted) = (emulator.topology(), setup.is_encrypted);
    let program = |name: &str| setup.bin.map_or_else(|| find_program(name), |bin| bin.join(name));
    let (storage, gateway) = (program("hayloft-storage"), program("hayloft-gateway"));
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    for name in (!is_encrypted).then_some("rpc_secret").into_iter().chain(["admin_token"]) {
        write_private(&dir.join(name), &hex::encode(env.random_bytes::<32>()))?;
    }
    let (mut daemons, mut nodes) = (Vec::new(), BTreeMap::new());
    for (host, spec) in topology.hosts.iter().enumerate().filter(|(_, spec)| spec.has_node()) {
        let host_dir = create_host_dir(dir, spec)?;
        let config = host_dir.join("storage.toml");
        write_private(&config, &(storage_config(topology, host, dir, is_encrypted) + setup.storage_toml))?;
        let arguments = vec!["--config".to_owned(), config.to_string_lossy().into_owned()];
        let mut command = std::process::Command::new(&storage);
        command.args(&arguments).arg("--print-node-id");
        let id = output(command).await?.trim().to_owned();
        nodes.insert(host, Node { id, host: spec.clone(), data: host_dir.join("data") });
        let log = host_dir.join("storage.log");
        let daemon = Daemon::new(format!("storage {}", spec.name), &storage, arguments, log);
        daemons.push(daemon.on(host, emulator.command_prefix(host)));
    }
    let gateways = topology.nearest_first(HostRole::Gateway);
    for &host in &gateways {
        let host_dir = create_host_dir(dir, &topology.hosts[host])?;
        let config = host_dir.join("gateway.toml");
        write_private(&config, &gateway_config(topology, host, dir, setup.clients, is_encrypted))?;
        let arguments = vec!["--config".to_owned(), config.to_string_lossy().into_owned()];
        let (name, log) = (format!("gateway {}", topology.hosts[host].name), host_dir.join("gateway.log"));
        daemons.push(Daemon::new(name, &gateway, arguments, log).on(host, emulator.command_prefix(host)));
    }
    if is_encrypted {
        write_rosters(env, topology, dir, &nodes)?;
    }
    daemons.iter_mut().try_for_each(Daemon::start)?;
    let first = *gateways.first().context("no host has the role \"gateway\"")?;
    let operator = Operator {
        program: program("hayloft"),
        url: format!("http://{}", socket_address(first, GATEWAY_ADMIN_PORT)),
        token: dir.join("admin_token"),
        nodes,
    };
    let mut store = Store {
        name: "hayloft".into(),
        daemons,
        settings: new_client_settings(
            env,
            gateways.iter().map(|host| socket_address(*host, S3_PORT)),
            REGION,
        ),
        k2v: gateways.iter().map(|host| format!("http://{}", socket_address(*host, K2V_PORT))).collect(),
        operator: None,
    };
    provision(&operator, &mut store, topology, setup.spare).await?;
    wait_until_usable(env, &mut store.daemons, &store.settings).await?;
    store.operator = Some(operator);
    Ok(store)
}

async fn provision(
    operator: &Operator,
    store: &mut Store,
    topology: &Topology,
    spare: Option<usize>,
) -> Result<()> {
    let description = "all storage nodes to be seen by the gateway";
    wait(&mut store.daemons, description, async || operator.all_up().await).await?;
    let hosts: Vec<usize> = operator.nodes.keys().copied().filter(|host| Some(*host) != spare).collect();
    operator.assign(&hosts).await?;
    let (replication, zones) = (
        topology.replication.to_string(),
        topology.zone_redundancy.map_or("maximum".into(), |zones| zones.to_string()),
    );
    operator.run(&["layout", "config", "--replication-factor", &replication, "-r", &zones]).await?;
    if topology.coding {
        operator.run(&["layout", "config", "--coding", "on"]).await?;
    }
    operator.apply().await.context("the topology's roles and zones give no valid layout")?;
    operator.run(&["layout", "wait", "--timeout", "1m"]).await?;
    let (key, secret) = (store.settings.access_key.as_str(), store.settings.secret_key.as_str());
    operator.run(&["key", "import", key, secret, "--name", BUCKET]).await?;
    operator.run(&["bucket", "create", BUCKET]).await?;
    operator.run(&["bucket", "allow", BUCKET, "--read", "--write", "--owner", "--key", key]).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::config::{GatewayConfig, StorageConfig};

    #[test]
    fn the_configuration_is_accepted_by_the_daemons() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["rpc_secret", "admin_token"] {
            write_private(&dir.path().join(name), &"ab".repeat(32)).unwrap();
        }
        let topology = Topology::load("3dc").unwrap();
        let path = dir.path().join("config.toml");
        for is_encrypted in [false, true] {
            write_private(&path, &storage_config(&topology, 0, dir.path(), is_encrypted)).unwrap();
            let storage = StorageConfig::load(&path).unwrap();
            assert_eq!(storage.bootstrap_peers.len(), 5);
            assert_eq!(storage.rpc_public_addr.as_deref(), Some("10.213.0.1:3901"));
            write_private(&path, &gateway_config(&topology, 2, dir.path(), 3200, is_encrypted)).unwrap();
            let gateway = GatewayConfig::load(&path).unwrap();
            assert_eq!((gateway.zone.as_deref(), gateway.storage_peers.len()), (Some("dc2"), 6));
            assert!(gateway.limits.max_concurrent_requests > 3200);
            assert_eq!([storage.roster_file.is_some(), gateway.roster_file.is_some()], [is_encrypted; 2]);
        }
    }

    #[test]
    fn the_gateway_in_the_clients_zone_comes_first() {
        let gateways = Topology::load("europe").unwrap().nearest_first(HostRole::Gateway);
        assert_eq!((gateways[0], gateways.len()), (0, 5));
    }
}
