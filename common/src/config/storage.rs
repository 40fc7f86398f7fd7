//! The storage node's configuration file. Keys shared with Garage have the same names and meanings.

use super::check::Check;
use super::data_dir::{self, DataDir, Preallocate};
use super::file::{File, parse};
use super::keys::Keys;
use super::known_keys::KnownKeys;
use super::log::{LogConfig, TraceConfig};
use super::peer::{self, Peer};
use super::problem::{ConfigError, Problem};
use super::reload::Loaded;
use super::rpc_secret::RpcSecret;
use super::secret::{Secret, Source};
use super::size::{de_size, format_size};
use super::workers::WorkerSettings;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

const MIN_META_CACHE: u64 = 8 << 20;

/// A storage node's configuration. The capacity and zone of a node belong to the layout.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StorageConfig {
    /// The directory of the metadata engine, the node's identity and its copy of the layout.
    pub metadata_dir: PathBuf,
    /// The directories of blocks, one for each disk; at least one must be writable.
    #[serde(deserialize_with = "data_dir::deserialize")]
    pub data_dir: Vec<DataDir>,
    /// Metadata writes are on stable storage before they are acknowledged. Off: a power cut may lose
    /// acknowledged writes.
    #[serde(default = "default_true")]
    pub metadata_fsync: bool,
    /// Blocks are on stable storage before they are acknowledged. If disabled, a power cut may lose acknowledged blocks.
    #[serde(default = "default_true")]
    pub data_fsync: bool,
    /// Whether the node keeps recovery points (earlier states of its data). If unset, they are off until an operator runs
    /// `hayloft recovery-points enable`.
    pub recovery_points: Option<bool>,
    /// Whether segment files are filled with zeros before blocks are written to them.
    #[serde(default)]
    pub data_preallocate: Preallocate,
    /// Memory for cached metadata, in bytes: 8 MiB to 1 TiB.
    #[serde(default = "default_meta_cache", deserialize_with = "de_size")]
    pub meta_cache_size: u64,
    /// The cluster's secret as 64 hexadecimal digits; prefer `rpc_secret_file`.
    rpc_secret: Option<Secret>,
    /// A file that holds the secret.
    rpc_secret_file: Option<PathBuf>,
    /// The file with the roster: the signed list of members, which the daemon keeps up to date. If it is set, no cluster secret is needed.
    pub roster_file: Option<PathBuf>,
    /// The file with the limits for traffic to other zones. For the default, see [`super::bandwidth::path`].
    pub bandwidth_file: Option<PathBuf>,
    /// The file in which the machine's owner limits the space used, or asks to leave the cluster. For the default, see [`super::hosting::path`].
    pub hosting_file: Option<PathBuf>,
    /// The listen address for connections from other nodes and gateways.
    #[serde(default = "default_rpc_bind")]
    pub rpc_bind_addr: String,
    /// `host:port` at which others reach this node; may be a DNS name. None: the bind address.
    pub rpc_public_addr: Option<String>,
    /// Lets local processes of the same user connect through an unencrypted Unix socket. If off, they use TCP like remote peers.
    #[serde(default = "default_true")]
    pub rpc_local_socket: bool,
    /// Whether this node forwards connections between members that cannot reach each other.
    #[serde(default = "default_true")]
    pub rpc_bridge: bool,
    /// Nodes to connect to at startup; the other nodes are discovered through them.
    #[serde(default)]
    pub bootstrap_peers: Vec<Peer>,
    /// Accept secrets in files that other users of this machine can read.
    #[serde(default)]
    pub allow_world_readable_secrets: bool,
    /// Health and metrics.
    #[serde(default)]
    pub admin: StorageAdmin,
    /// Background work.
    #[serde(default)]
    pub workers: WorkerSettings,
    /// Where metadata snapshots go; `snapshots` under `metadata_dir` if not given.
    pub metadata_snapshots_dir: Option<PathBuf>,
    #[serde(default)]
    pub log: LogConfig,
    /// Export of traces.
    #[serde(default)]
    pub trace: TraceConfig,
    /// The secret, resolved from the environment, a file or the inline value.
    #[serde(skip)]
    resolved_rpc_secret: Option<RpcSecret>,
}

/// The HTTP port for health and metrics.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StorageAdmin {
    /// The listen address. `None` disables the port.
    pub api_bind_addr: Option<String>,
    /// The bearer token for `/metrics`.
    metrics_token: Option<Secret>,
    /// A file that contains the metrics token.
    metrics_token_file: Option<PathBuf>,
    /// Refuse `/metrics` when no token is set.
    pub metrics_require_token: bool,
    #[serde(skip)]
    resolved_metrics_token: Option<Secret>,
}

impl Default for StorageAdmin {
    fn default() -> Self {
        Self {
            api_bind_addr: Some("127.0.0.1:3905".into()),
            metrics_token: None,
            metrics_token_file: None,
            metrics_require_token: false,
            resolved_metrics_token: None,
        }
    }
}

impl StorageAdmin {
    /// The token for `/metrics`, if one is set.
    pub fn metrics_token(&self) -> Option<&Secret> {
        self.resolved_metrics_token.as_ref()
    }
}

pub(super) fn default_true() -> bool {
    true
}

fn default_meta_cache() -> u64 {
    32 << 20
}

fn default_rpc_bind() -> String {
    "[::]:3901".into()
}

impl StorageConfig {
    /// The listen address of a machine's additional nodes. Local members reach these nodes through Unix sockets. Remote members reach
    /// them through a bridge, which is a node that forwards connections.
    pub const UNANNOUNCED_ADDR: &'static str = "127.0.0.1:0";

    /// Maps a configured directory to the directory of this machine's node `number`. Node 1 uses `dir` itself, and the others use subdirectories.
    pub fn node_dir(dir: &Path, number: u8) -> PathBuf {
        if number == 1 { dir.to_owned() } else { dir.join(format!("disk{number}")) }
    }

    /// Splits the configuration into one for each node number in `data_dir`. Only the first node listens on the configured ports.
    pub fn nodes(&self) -> Vec<Self> {
        let numbers: BTreeSet<u8> = self.data_dir.iter().map(|dir| dir.node).collect();
        let first_addr = match self.rpc_bind_addr.parse::<SocketAddr>() {
            Ok(addr) if addr.ip().is_unspecified() => format!("127.0.0.1:{}", addr.port()),
            _ => self.rpc_bind_addr.clone(),
        };
        let node = |(index, number): (usize, u8)| {
            let mut node = self.clone();
            node.workers.recovery_points = self.recovery_points;
            node.data_dir.retain(|dir| dir.node == number);
            node.metadata_dir = Self::node_dir(&self.metadata_dir, number);
            node.metadata_snapshots_dir = node.metadata_snapshots_dir.map(|dir| Self::node_dir(&dir, number));
            node.roster_file = node.roster_file.filter(|_| number == 1);
            if index > 0 {
                node.rpc_bind_addr = Self::UNANNOUNCED_ADDR.into();
                (node.rpc_public_addr, node.admin.api_bind_addr, node.rpc_bridge) = (None, None, false);
                node.bootstrap_peers.extend(first_addr.parse::<Peer>());
            }
            node
        };
        numbers.into_iter().enumerate().map(node).collect()
    }

    /// Loads and validates the file at `path`, with this process's environment overrides.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        Loaded::read(path).map(|loaded| loaded.config)
    }

    /// Like `load`, but the result can be reloaded while the daemon runs.
    pub fn open(path: &Path) -> Result<Loaded<Self>, ConfigError> {
        Loaded::read(path)
    }

    /// Parses and validates `text`, ignoring the environment. For simulators and tests.
    pub fn parse(text: &str) -> Result<Self, Vec<Problem>> {
        parse(text, &|_| None)
    }

    /// The smallest configuration, with every default: for simulators and tests.
    #[expect(clippy::expect_used, reason = "the constant text has every required key")]
    pub fn new(metadata_dir: &Path, data_dir: &Path, rpc_secret: RpcSecret) -> Self {
        let defaults: Self =
            toml::from_str("metadata_dir = ''\ndata_dir = []").expect("a minimal configuration");
        let data_dir = vec![DataDir::new(data_dir)];
        Self {
            metadata_dir: metadata_dir.into(),
            data_dir,
            resolved_rpc_secret: Some(rpc_secret),
            ..defaults
        }
    }

    pub fn snapshots_dir(&self) -> PathBuf {
        self.metadata_snapshots_dir.clone().unwrap_or_else(|| self.metadata_dir.join("snapshots"))
    }

    /// The roster's path. A node that switched to a roster at run time has no `roster_file` in its configuration.
    pub fn roster_path(&self) -> PathBuf {
        self.roster_file.clone().unwrap_or_else(|| self.metadata_dir.join("roster"))
    }

    /// The cluster's secret; `None` only with `roster_file`.
    pub fn rpc_secret(&self) -> Option<&RpcSecret> {
        self.resolved_rpc_secret.as_ref()
    }

    /// Whether no other machine can reach this node.
    fn is_loopback_only(&self) -> bool {
        let is_local = |addr: &String| addr.parse().is_ok_and(|addr: SocketAddr| addr.ip().is_loopback());
        is_local(&self.rpc_bind_addr) && self.rpc_public_addr.as_ref().is_none_or(is_local)
    }
}

impl File for StorageConfig {
    const DEFAULT_PATH: &'static str = "/etc/hayloft/storage.toml";
    const RELOADABLE: &'static [&'static str] =
        &["admin.metrics_require_token", "admin.metrics_token", "admin.metrics_token_file", "log.level"];

    fn known_keys() -> KnownKeys {
        let mut root = KnownKeys::leaf::<Self>();
        root.sections = vec![
            ("data_dir", KnownKeys::leaf::<DataDir>()),
            ("admin", KnownKeys::leaf::<StorageAdmin>()),
            ("workers", KnownKeys::leaf::<WorkerSettings>()),
            ("log", KnownKeys::leaf::<LogConfig>()),
            ("trace", KnownKeys::leaf::<TraceConfig>()),
        ];
        root
    }

    fn holds_secret(&self) -> bool {
        self.rpc_secret.is_some() || self.admin.metrics_token.is_some()
    }

    fn allow_world_readable(&self) -> bool {
        self.allow_world_readable_secrets
    }

    fn log(&self) -> &LogConfig {
        &self.log
    }

    fn fit_memory(&mut self, memory: u64, set: &Keys) {
        if !set.contains_key("meta_cache_size") {
            self.meta_cache_size =
                (memory / 16 / self.nodes().len().max(1) as u64).clamp(MIN_META_CACHE, default_meta_cache());
        }
    }

    fn validate_and_resolve(&mut self, check: &mut Check<'_>) {
        if self.metadata_dir.as_os_str().is_empty() {
            check.fail("metadata_dir", "the path is empty".into());
        }
        check.path("metadata_dir", &self.metadata_dir);
        check.optional_path("metadata_snapshots_dir", self.metadata_snapshots_dir.as_deref());
        check.optional_path("bandwidth_file", self.bandwidth_file.as_deref());
        check.optional_path("hosting_file", self.hosting_file.as_deref());
        data_dir::check(&self.data_dir, &self.metadata_dir, check);
        if self.roster_file.is_none() && self.data_dir.iter().any(|dir| dir.node > 1) {
            check.fail(
                "data_dir",
                "`node` needs a roster: set the machine up with `hayloft init --redundant`".into(),
            );
        }
        check.range("meta_cache_size", self.meta_cache_size, MIN_META_CACHE, 1 << 40, format_size);
        check.bind_addr("rpc_bind_addr", Some(&self.rpc_bind_addr));
        if let Some(addr) = &self.rpc_public_addr
            && !peer::is_host_port(addr)
        {
            check.fail("rpc_public_addr", format!("`{addr}` is not HOST:PORT"));
        }
        check.bind_addr("admin.api_bind_addr", self.admin.api_bind_addr.as_deref());
        self.workers.check(self.is_loopback_only(), check);
        self.log.check(check);
        self.trace.check(check);
        self.resolved_rpc_secret = check.rpc_secret(
            self.rpc_secret.as_ref(),
            self.rpc_secret_file.as_deref(),
            self.roster_file.as_deref(),
        );
        let source = Source {
            key: "metrics_token",
            env: "HAYLOFT_METRICS_TOKEN",
            inline: self.admin.metrics_token.as_ref(),
            file: self.admin.metrics_token_file.as_deref(),
        };
        self.admin.resolved_metrics_token = check.secret("admin.metrics_token", &source).map(Secret::new);
    }
}
