//! The topology of a dev cluster. It is chosen once per directory, saved in `state.json`, and used to generate the configuration files and secrets.
//!
//! Configuration files are written only if they are missing, so manual edits are preserved.

use super::files::write_if_missing;
use super::options::Options;
use crate::cluster_file::write_private;
use anyhow::Context as _;
use hayloft_common::env::Env;
use hayloft_common::limits::REPLICATION_FACTORS;
use serde::{Deserialize, Serialize};
use std::fmt::Write as _;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};

/// The format of `state.json` for a cluster with `rpc_secret`.
const FORMAT_SECRET: u32 = 1;
/// The format for an encrypted cluster. Its fields are the same, but releases that cannot run such a cluster refuse it.
const FORMAT_ENCRYPTED: u32 = 2;
const REGION: &str = "hayloft";
/// The bucket that is created at the first start.
const BUCKET: &str = "dev";
/// The capacity of each storage node, in bytes.
pub(super) const CAPACITY: u64 = 10 << 30;
/// The range from which ports are picked. It is below the ephemeral port range.
const PORTS: std::ops::Range<u16> = 20_000..32_000;

/// The two kinds of daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Role {
    Storage,
    Gateway,
}

impl Role {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Gateway => "gateway",
        }
    }
}

/// One daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Node {
    pub(super) role: Role,
    pub(super) name: String,
    pub(super) zone: String,
    /// The RPC port of a storage node, or the S3 port of a gateway.
    pub(super) port: u16,
    pub(super) admin_port: u16,
    /// A gateway's K2V port. Directories made by earlier versions have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) k2v_port: Option<u16>,
    /// The proxy port that a storage node advertises with `--fronts`. An external proxy must listen there and forward to `port`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) front: Option<u16>,
    /// A storage node that runs, but has no role in the first layout.
    #[serde(default)]
    pub(super) spare: bool,
}

impl Node {
    pub(super) fn config(&self, dir: &Path) -> PathBuf {
        dir.join(&self.name).join("config.toml")
    }

    pub(super) fn log(&self, dir: &Path) -> PathBuf {
        dir.join(&self.name).join("log")
    }

    /// The roster's path. It is outside the metadata directory, so that a node can still identify its cluster after losing its metadata.
    pub(super) fn roster(&self, dir: &Path) -> PathBuf {
        dir.join(&self.name).join("roster")
    }

    /// The path of a gateway's identity key. A storage node keeps its key in its metadata directory instead.
    pub(super) fn gateway_key(&self, dir: &Path) -> PathBuf {
        dir.join(&self.name).join("key.pem")
    }

    /// The port that peers connect to.
    pub(super) fn public_port(&self) -> u16 {
        self.front.unwrap_or(self.port)
    }
}

/// The generated access key.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Key {
    pub(super) id: String,
    pub(super) secret: String,
}

/// The state that persists between starts.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct State {
    format: u32,
    pub(super) zones: usize,
    pub(super) replication: usize,
    #[serde(default)]
    pub(super) coding: bool,
    /// The size in bytes of the witness node's spool (its block buffer for outages), if any. The witness is the last non-spare storage node.
    #[serde(default)]
    pub(super) witness: Option<u64>,
    /// The number of data directories per storage node.
    #[serde(default = "default_disks")]
    pub(super) disks: usize,
    pub(super) region: String,
    pub(super) bucket: String,
    pub(super) nodes: Vec<Node>,
    pub(super) key: Option<Key>,
    /// Whether the bucket has been created and the key granted access.
    pub(super) bucket_made: bool,
    #[serde(skip)]
    pub(super) admin_token: String,
}

fn default_disks() -> usize {
    1
}

impl State {
    /// Loads or creates the state of `dir`, writes the configuration and secrets, and checks the ports.
    pub(super) fn open(dir: &Path, options: &Options, env: &Env) -> anyhow::Result<Self> {
        let path = dir.join("state.json");
        let mut state = match std::fs::read(&path) {
            Ok(text) => {
                let state: Self = serde_json::from_slice(&text).with_context(|| {
                    format!("cannot parse {}: it may have been written by another version", path.display())
                })?;
                anyhow::ensure!(
                    (FORMAT_SECRET..=FORMAT_ENCRYPTED).contains(&state.format),
                    "{} has format {}, but this version supports up to {FORMAT_ENCRYPTED}: choose another --dir",
                    path.display(),
                    state.format
                );
                state.check_options(options)?;
                state.check_ports()?;
                state
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Self::new(options, env)?,
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        // Save the state first, so that a restart after an interruption writes the remaining files for the same plan.
        state.save(dir)?;
        for name in (!state.is_encrypted()).then_some("rpc_secret").into_iter().chain(["admin_token"]) {
            write_if_missing(&dir.join(name), hex::encode(env.random_bytes::<32>()).as_bytes())?;
        }
        let token = dir.join("admin_token");
        let text =
            std::fs::read_to_string(&token).with_context(|| format!("cannot read {}", token.display()))?;
        text.trim().clone_into(&mut state.admin_token);
        for node in &state.nodes {
            let node_dir = dir.join(&node.name);
            std::fs::create_dir_all(&node_dir)
                .with_context(|| format!("cannot create {}", node_dir.display()))?;
            let extra_files = match node.role {
                Role::Storage => &options.storage_toml,
                Role::Gateway => &options.gateway_toml,
            };
            write_if_missing(&node.config(dir), state.config_text(node, dir, extra_files)?.as_bytes())?;
        }
        Ok(state)
    }

    pub(super) fn is_encrypted(&self) -> bool {
        self.format == FORMAT_ENCRYPTED
    }

    /// Writes `state.json`.
    pub(super) fn save(&self, dir: &Path) -> anyhow::Result<()> {
        write_private(&dir.join("state.json"), &serde_json::to_vec_pretty(self)?)
    }

    fn new(options: &Options, env: &Env) -> anyhow::Result<Self> {
        let storage = options.storage.unwrap_or(3);
        let gateways = options.gateways.unwrap_or(1);
        let spares = options.spares.unwrap_or(0);
        let disks = options.disks.unwrap_or(1);
        let zones = options.zones.unwrap_or_else(|| storage.min(3));
        let is_feasible = |factor: &&usize| **factor <= storage.min(3);
        let replication = options
            .replication
            .or_else(|| REPLICATION_FACTORS.iter().rfind(is_feasible).copied())
            .unwrap_or(1);
        anyhow::ensure!((1..=100).contains(&storage), "--storage must be 1 to 100");
        anyhow::ensure!((1..=100).contains(&gateways), "--gateways must be 1 to 100");
        anyhow::ensure!((0..=100).contains(&spares), "--spares must be at most 100");
        anyhow::ensure!((1..=16).contains(&disks), "--disks must be 1 to 16");
        anyhow::ensure!(
            (1..=storage).contains(&zones),
            "--zones must be 1 to the number of storage nodes ({storage})"
        );
        anyhow::ensure!(
            REPLICATION_FACTORS.contains(&replication) && replication <= storage,
            "--copies must be one of {REPLICATION_FACTORS:?} and at most the number of storage nodes ({storage})"
        );
        options.check_coding_and_witness(zones, replication)?;
        let mut ports = Ports { listeners: Vec::new(), next: env.random_u64() };
        let mut nodes = Vec::new();
        for i in 0..storage + spares {
            let (port, admin_port) = (ports.any()?, ports.any()?);
            nodes.push(Node {
                role: Role::Storage,
                name: format!("storage{}", i + 1),
                zone: format!("zone{}", options.zone_of(i, storage, zones) + 1),
                port,
                admin_port,
                k2v_port: None,
                front: if options.fronts { Some(ports.any()?) } else { None },
                spare: i >= storage,
            });
        }
        for i in 0..gateways {
            let port = match options.s3_port {
                Some(first) => ports.reserve(u16::try_from(i).ok().and_then(|i| first.checked_add(i)))?,
                None => ports.any()?,
            };
            nodes.push(Node {
                role: Role::Gateway,
                name: format!("gateway{}", i + 1),
                zone: format!("zone{}", i % zones + 1),
                port,
                admin_port: ports.any()?,
                k2v_port: Some(ports.any()?),
                front: None,
                spare: false,
            });
        }
        Ok(Self {
            format: if options.no_encryption { FORMAT_SECRET } else { FORMAT_ENCRYPTED },
            zones,
            replication,
            coding: options.coding,
            witness: options.witness,
            disks,
            region: REGION.into(),
            bucket: BUCKET.into(),
            nodes,
            key: None,
            bucket_made: false,
            admin_token: String::new(),
        })
    }

    pub(super) fn storage(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.role == Role::Storage)
    }

    /// The storage nodes that have a role in the first layout.
    pub(super) fn members(&self) -> impl Iterator<Item = &Node> {
        self.storage().filter(|node| !node.spare)
    }

    pub(super) fn gateways(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.role == Role::Gateway)
    }

    /// Rejects options that conflict with the directory's saved state.
    fn check_options(&self, options: &Options) -> anyhow::Result<()> {
        let s3_port = self.gateways().next().map_or(0, |node| usize::from(node.port));
        for (name, requested, saved) in [
            ("--storage", options.storage, self.members().count()),
            ("--spares", options.spares, self.storage().count() - self.members().count()),
            ("--disks", options.disks, self.disks),
            ("--zones", options.zones, self.zones),
            ("--gateways", options.gateways, self.gateways().count()),
            ("--copies", options.replication, self.replication),
            ("--s3-port", options.s3_port.map(usize::from), s3_port),
        ] {
            if let Some(requested) = requested.filter(|requested| *requested != saved) {
                anyhow::bail!(
                    "{name} is {requested}, but this directory was made with {saved}: leave it out, or choose another --dir"
                );
            }
        }
        anyhow::ensure!(
            (self.coding || !options.coding)
                && (options.witness.is_none() || options.witness == self.witness),
            "this directory was made without that --coding or --witness: leave it out, or choose another --dir"
        );
        let has_proxy_ports = self.storage().any(|node| node.front.is_some());
        anyhow::ensure!(
            has_proxy_ports || !options.fronts,
            "this directory was made without --fronts: leave it out, or choose another --dir"
        );
        anyhow::ensure!(
            !(self.is_encrypted() && options.no_encryption),
            "the cluster in this directory is encrypted, which cannot be undone: leave out --no-encryption, or choose another --dir"
        );
        Ok(())
    }

    fn check_ports(&self) -> anyhow::Result<()> {
        for node in &self.nodes {
            for port in [node.port, node.admin_port].into_iter().chain(node.k2v_port) {
                TcpListener::bind((Ipv4Addr::LOCALHOST, port)).with_context(|| {
                    format!(
                        "port {port} of {} cannot be used: stop the process that is using it, or choose another --dir",
                        node.name
                    )
                })?;
            }
        }
        Ok(())
    }

    /// The configuration file of `node`, with the files `extra_files` at its end.
    fn config_text(&self, node: &Node, dir: &Path, extra_files: &[PathBuf]) -> anyhow::Result<String> {
        let node_dir = dir.join(&node.name);
        let mut text = "# Generated once by `hayloft dev`. Your edits are kept.\n".to_owned();
        let credentials = if self.is_encrypted() {
            format!("roster_file = {}", quote(&node.roster(dir))?)
        } else {
            format!("rpc_secret_file = {}", quote(&dir.join("rpc_secret"))?)
        };
        let peers: Vec<String> = self
            .storage()
            .filter(|peer| peer.name != node.name)
            .map(|peer| format!("\"127.0.0.1:{}\"", peer.public_port()))
            .collect();
        let peers = peers.join(", ");
        match node.role {
            Role::Storage => {
                let _ = writeln!(text, "metadata_dir = {}", quote(&node_dir.join("meta"))?);
                let _ = writeln!(text, "data_dir = {}", self.data_dirs(&node_dir)?);
                let _ = writeln!(text, "{credentials}");
                let _ = writeln!(text, "rpc_bind_addr = \"127.0.0.1:{}\"", node.port);
                let _ = writeln!(text, "rpc_public_addr = \"127.0.0.1:{}\"", node.public_port());
                let _ = writeln!(text, "bootstrap_peers = [{peers}]");
                if node.front.is_some() {
                    // A local socket would bypass the proxies.
                    let _ = writeln!(text, "rpc_local_socket = false");
                }
                let _ = writeln!(text, "\n[admin]\napi_bind_addr = \"127.0.0.1:{}\"", node.admin_port);
            }
            Role::Gateway => {
                let _ = writeln!(text, "zone = \"{}\"", node.zone);
                let _ = writeln!(text, "storage_peers = [{peers}]");
                let _ = writeln!(text, "{credentials}");
                if self.is_encrypted() {
                    let _ = writeln!(text, "identity_file = {}", quote(&node.gateway_key(dir))?);
                }
                let _ = writeln!(text, "\n[s3_api]\napi_bind_addr = \"127.0.0.1:{}\"", node.port);
                let _ = writeln!(text, "s3_region = \"{}\"", self.region);
                if let Some(port) = node.k2v_port {
                    let _ = writeln!(text, "\n[k2v_api]\napi_bind_addr = \"127.0.0.1:{port}\"");
                }
                let _ = writeln!(text, "\n[admin]\napi_bind_addr = \"127.0.0.1:{}\"", node.admin_port);
                let _ = writeln!(text, "admin_token_file = {}", quote(&dir.join("admin_token"))?);
            }
        }
        for path in extra_files {
            let added = hayloft_common::text::read_file(path)
                .with_context(|| format!("cannot read {}", path.display()))?;
            let _ = write!(text, "\n{}\n", added.trim_end());
        }
        Ok(text)
    }

    /// The TOML value of `data_dir`: a single path, or a list of directories that split the node's capacity equally.
    fn data_dirs(&self, node_dir: &Path) -> anyhow::Result<String> {
        if self.disks == 1 {
            return quote(&node_dir.join("data"));
        }
        let share = CAPACITY / self.disks as u64;
        let dirs: Vec<String> = (1..=self.disks)
            .map(|i| {
                Ok(format!("{{ path = {}, capacity = {share} }}", quote(&node_dir.join(format!("data{i}")))?))
            })
            .collect::<anyhow::Result<_>>()?;
        Ok(format!("[{}]", dirs.join(", ")))
    }
}

/// A path as a TOML string.
fn quote(path: &Path) -> anyhow::Result<String> {
    let text =
        path.to_str().with_context(|| format!("{} is not UTF-8: choose another --dir", path.display()))?;
    Ok(toml::Value::String(text.to_owned()).to_string())
}

/// Allocates free ports. They stay bound until all are allocated, so that none is picked twice.
///
/// Until a daemon listens on its port, another cluster that is starting could pick it too. Each port is therefore reserved by binding the UDP port of
/// the same number for the lifetime of this process.
struct Ports {
    listeners: Vec<TcpListener>,
    next: u64,
}

impl Ports {
    fn any(&mut self) -> anyhow::Result<u16> {
        let count = u64::from(PORTS.end - PORTS.start);
        for _ in 0..count {
            self.next = self.next.wrapping_add(1);
            let port = PORTS.start + (self.next % count) as u16;
            if let Ok(reservation) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port))
                && let Ok(listener) = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            {
                std::mem::forget(reservation);
                self.listeners.push(listener);
                return Ok(port);
            }
        }
        anyhow::bail!("no port from {} to {} is free on 127.0.0.1", PORTS.start, PORTS.end)
    }

    fn reserve(&mut self, port: Option<u16>) -> anyhow::Result<u16> {
        let port = port.context("--s3-port is too high for that many gateways")?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .with_context(|| format!("S3 port {port} cannot be used: choose another --s3-port"))?;
        self.listeners.push(listener);
        Ok(port)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::config::{GatewayConfig, StorageConfig};

    fn open(dir: &Path, options: &Options) -> anyhow::Result<State> {
        State::open(dir, options, &Env::real())
    }

    #[test]
    fn reserved_port_is_not_allocated_twice() {
        let allocate = || Ports { listeners: Vec::new(), next: 0 }.any().unwrap();
        assert_ne!(allocate(), allocate());
    }

    #[test]
    fn a_second_start_finds_the_same_nodes_ports_and_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { storage: Some(4), zones: Some(2), gateways: Some(2), ..Options::default() };
        let first = open(dir.path(), &options).unwrap();
        let second = open(dir.path(), &Options::default()).unwrap();
        assert_eq!(first.nodes, second.nodes);
        assert_eq!(first.admin_token, second.admin_token);
        assert_eq!(first.admin_token.len(), 64);
        let zones: Vec<_> = first.nodes.iter().map(|node| node.zone.as_str()).collect();
        assert_eq!(zones, ["zone1", "zone2", "zone1", "zone2", "zone1", "zone2"]);
        assert_eq!(first.replication, 3);
        let other = Options { storage: Some(5), ..Options::default() };
        let error = open(dir.path(), &other).err().unwrap().to_string();
        assert!(error.starts_with("--storage is 5, but this directory was made with 4"), "{error}");
    }

    #[test]
    fn the_configuration_files_are_accepted_by_the_daemons_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let state = open(dir.path(), &Options::default()).unwrap();
        for node in &state.nodes {
            let path = node.config(dir.path());
            match node.role {
                Role::Storage => {
                    let config = StorageConfig::load(&path).unwrap();
                    assert_eq!(config.bootstrap_peers.len(), 2);
                    assert_eq!(config.rpc_public_addr, Some(format!("127.0.0.1:{}", node.port)));
                }
                Role::Gateway => {
                    let config = GatewayConfig::load(&path).unwrap();
                    assert_eq!(config.storage_peers.len(), 3);
                    let k2v = format!("127.0.0.1:{}", node.k2v_port.unwrap());
                    assert_eq!(config.k2v_api.api_bind_addr, Some(k2v));
                    assert!(config.admin.admin_token().unwrap().matches(&state.admin_token));
                }
            }
        }
        let edited = "# mine\n";
        std::fs::write(state.nodes[0].config(dir.path()), edited).unwrap();
        open(dir.path(), &Options::default()).unwrap();
        assert_eq!(std::fs::read_to_string(state.nodes[0].config(dir.path())).unwrap(), edited);
    }

    #[test]
    fn configuration_includes_spares_disks_proxy_ports_and_extra_settings() {
        let dir = tempfile::tempdir().unwrap();
        let extra_files = dir.path().join("more.toml");
        std::fs::write(&extra_files, "[log]\nlevel = \"debug\"\n").unwrap();
        let options = Options {
            spares: Some(2),
            disks: Some(2),
            fronts: true,
            storage_toml: vec![extra_files],
            ..Options::default()
        };
        let state = open(dir.path(), &options).unwrap();
        assert_eq!((state.storage().count(), state.members().count(), state.replication), (5, 3, 3));
        for node in state.storage() {
            let config = StorageConfig::load(&node.config(dir.path())).unwrap();
            assert_eq!((config.data_dir.len(), config.bootstrap_peers.len()), (2, 4));
            assert_eq!(config.data_dir[1].capacity, Some(CAPACITY / 2));
            let front = node.front.unwrap();
            assert_eq!(config.rpc_public_addr, Some(format!("127.0.0.1:{front}")));
            assert!(config.rpc_bind_addr.ends_with(&format!(":{}", node.port)) && front != node.port);
            assert!(!config.rpc_local_socket);
            assert_eq!(config.log.level, "debug");
        }
        let other = Options { spares: Some(1), ..Options::default() };
        assert!(open(dir.path(), &other).err().unwrap().to_string().starts_with("--spares is 1"));
    }

    #[test]
    fn the_first_start_decides_on_encryption() {
        let plain = Options { no_encryption: true, ..Options::default() };
        for (options, is_encrypted) in [(&Options::default(), true), (&plain, false)] {
            let dir = tempfile::tempdir().unwrap();
            open(dir.path(), options).unwrap();
            let state = open(dir.path(), &Options::default()).unwrap();
            assert_eq!(state.is_encrypted(), is_encrypted);
            assert_eq!(dir.path().join("rpc_secret").exists(), !is_encrypted);
            let gateway = GatewayConfig::load(&state.nodes[3].config(dir.path())).unwrap();
            assert_eq!(gateway.roster_file.is_some(), is_encrypted);
            assert_eq!(gateway.rpc_secret().is_some(), !is_encrypted);
            let refusal = open(dir.path(), &plain).err().map(|error| error.to_string());
            assert_eq!(refusal.is_some_and(|text| text.contains("leave out --no-encryption")), is_encrypted);
        }
    }

    #[test]
    fn port_conflict_error_names_the_port() {
        let dir = tempfile::tempdir().unwrap();
        let state = open(dir.path(), &Options::default()).unwrap();
        let port = state.nodes[1].admin_port;
        let _taken = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        let error = open(dir.path(), &Options::default()).err().unwrap().to_string();
        assert!(error.contains(&format!("port {port} of storage2")), "{error}");
        let fresh = tempfile::tempdir().unwrap();
        let options = Options { s3_port: Some(port), ..Options::default() };
        let error = open(fresh.path(), &options).err().unwrap().to_string();
        assert!(error.contains(&format!("S3 port {port}")), "{error}");
    }

    #[test]
    fn invalid_counts_are_rejected_and_defaults_scale_down() {
        let make = |options: &Options| State::new(options, &Env::real());
        let small = make(&Options { storage: Some(1), ..Options::default() }).unwrap();
        assert_eq!((small.zones, small.replication), (1, 1));
        for options in [
            Options { storage: Some(0), ..Options::default() },
            Options { gateways: Some(0), ..Options::default() },
            Options { zones: Some(4), ..Options::default() },
            Options { replication: Some(4), storage: Some(6), ..Options::default() },
            Options { replication: Some(5), ..Options::default() },
        ] {
            assert!(make(&options).is_err(), "{options:?}");
        }
    }
}
