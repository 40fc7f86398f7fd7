//! The gateway's configuration file. Keys shared with Garage have the same names and meanings.

use super::acme;
use super::check::Check;
use super::console::ConsoleConfig;
use super::file::{File, parse};
use super::keys::Keys;
use super::known_keys::KnownKeys;
use super::log::{LogConfig, TraceConfig};
use super::peer::Peer;
use super::problem::{ConfigError, Problem};
use super::reload::Loaded;
use super::rpc_secret::RpcSecret;
use super::s3_api::S3ApiConfig;
use super::secret::{JOIN_TOKEN, Secret, Source};
use super::size::{de_duration, de_usize, format_duration, format_size};
use crate::cache::CacheLimits;
use crate::layout::ConsistencyMode;
use crate::limits::{
    DEFAULT_BLOCK_SIZE, DEFAULT_INLINE_MAX, DEFAULT_K2V_VALUE, MAX_BLOCK_SIZE, MAX_INLINE, MAX_K2V_VALUE,
};
use crate::network::Network;
use serde::{Deserialize, Deserializer, de};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A gateway's configuration. Gateways are stateless, so two may use the same file.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayConfig {
    /// The gateway's zone, whose replicas it prefers. If unset, it prefers those with the lowest round-trip time.
    pub zone: Option<String>,
    /// Storage nodes to connect to at startup; the other nodes are discovered through them. At least one is required,
    /// except in a pool.
    #[serde(default)]
    pub storage_peers: Vec<Peer>,
    /// The cluster's secret as 64 hexadecimal digits; prefer `rpc_secret_file`.
    rpc_secret: Option<Secret>,
    /// A file that holds the secret.
    rpc_secret_file: Option<PathBuf>,
    /// The file with the roster: the signed list of members, which the daemon keeps up to date. If it is set, no cluster secret is needed.
    pub roster_file: Option<PathBuf>,
    /// A file with the secret of a gateway pool. It is used if the gateway has neither a roster file nor a cluster secret.
    join_token_file: Option<PathBuf>,
    /// How long the gateway keeps serving after it has failed its readiness check at shutdown.
    #[serde(default = "default_shutdown_delay", deserialize_with = "de_duration")]
    pub shutdown_delay: Duration,
    /// How long running requests may continue after that.
    #[serde(default = "default_shutdown_grace", deserialize_with = "de_duration")]
    pub shutdown_grace: Duration,
    /// The file with the limits for traffic to other zones. For the default, see [`super::bandwidth::path`].
    pub bandwidth_file: Option<PathBuf>,
    /// Where the gateway keeps its key, so that its id stays the same. If unset, a new key is generated at each start.
    pub identity_file: Option<PathBuf>,
    /// The block size for new objects, before compression: 64 KiB to 16 MiB.
    #[serde(default = "default_block_size", deserialize_with = "de_usize")]
    pub block_size: usize,
    /// Objects up to this many bytes are stored inline in their metadata row: 0 to 256 KiB, at most a block.
    #[serde(default = "default_inline_max", deserialize_with = "de_usize")]
    pub inline_max: usize,
    /// Compression of blocks of new objects.
    #[serde(default)]
    pub compression_level: Compression,
    /// The memory limit for block buffers across all requests, in bytes. Uploads and downloads wait when it is reached.
    /// At least 8 blocks.
    #[serde(default = "default_block_ram", deserialize_with = "de_usize")]
    pub block_ram_buffer_max: usize,
    /// Whether storage nodes relay blocks to one another.
    #[serde(default)]
    pub block_relay: BlockRelay,
    /// Determines the read and write quorums.
    #[serde(default)]
    pub consistency_mode: ConsistencyMode,
    /// Accept secrets in files that other users of this machine can read.
    #[serde(default)]
    pub allow_world_readable_secrets: bool,
    /// Addresses of proxies whose `X-Forwarded-For`, `-Host` and `-Proto` headers are trusted.
    #[serde(default)]
    trusted_proxies: Vec<String>,
    /// A file that gets one JSON line for each request, or `-` for standard output. None: no access log.
    pub access_log: Option<PathBuf>,
    /// Where a copy of the recovery key may have been left on this machine. The cluster status shows a warning while this file exists.
    pub recovery_key_file: Option<PathBuf>,
    #[serde(default)]
    pub s3_api: S3ApiConfig,
    #[serde(default)]
    pub s3_web: S3WebConfig,
    #[serde(default)]
    pub k2v_api: K2vApiConfig,
    #[serde(default)]
    pub admin: GatewayAdmin,
    #[serde(default)]
    pub console: ConsoleConfig,
    /// Request limits, which apply to every HTTP port.
    #[serde(default)]
    pub limits: LimitsConfig,
    #[serde(default)]
    pub cache: CacheConfig,
    #[serde(default)]
    pub log: LogConfig,
    /// Export of traces.
    #[serde(default)]
    pub trace: TraceConfig,
    #[serde(skip)]
    resolved_rpc_secret: Option<RpcSecret>,
    #[serde(skip)]
    resolved_pool_secret: Option<Secret>,
}

/// When to relay blocks: the gateway sends only the copies that a write quorum needs, and storage nodes forward the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BlockRelay {
    /// For uploads that saturate a link between sites.
    #[default]
    Auto,
    Never,
    /// For every block that has a replica in another zone.
    Always,
}

/// The website port. It uses the S3 port's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct S3WebConfig {
    /// The listen address. `None` disables the port.
    pub bind_addr: Option<String>,
    /// With `.web.example.org`, the host `BUCKET.web.example.org` serves that bucket's website. Any other host name is used as the bucket name.
    pub root_domain: Option<String>,
}

/// The K2V port. It uses the S3 port's region and certificate.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct K2vApiConfig {
    /// The listen address. `None` disables the port.
    pub api_bind_addr: Option<String>,
    /// Largest value, in bytes: 1 byte to 2 MiB.
    #[serde(deserialize_with = "de_usize")]
    pub max_value_size: usize,
    /// The maximum number of items in an InsertBatch, searches in a ReadBatch, or ranges in a DeleteBatch: 1 to 100,000.
    pub max_batch_items: usize,
    /// Largest body of a batch, in bytes of JSON: 4 KiB to 64 MiB.
    #[serde(deserialize_with = "de_usize")]
    pub max_batch_size: usize,
    /// The maximum number of waiting long polls (K2V polls, S3 event listeners and S3 reads with `x-hayloft-wait`): 1 to 1,000,000. They
    /// count towards neither `limits.max_concurrent_requests` nor `limits.max_connections`.
    pub max_polls: usize,
}

impl Default for K2vApiConfig {
    fn default() -> Self {
        Self {
            api_bind_addr: None,
            max_value_size: DEFAULT_K2V_VALUE,
            max_batch_items: 10_000,
            max_batch_size: 16 << 20,
            max_polls: 10_000,
        }
    }
}

/// The admin port: health, metrics, and the admin interface that the CLI uses.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayAdmin {
    /// The listen address. `None` disables the port.
    pub api_bind_addr: Option<String>,
    /// The master token, with full access. If unset, only tokens created through the admin API work.
    admin_token: Option<Secret>,
    /// A file that contains the master token.
    admin_token_file: Option<PathBuf>,
    /// The bearer token for `/metrics`.
    metrics_token: Option<Secret>,
    /// A file that contains the metrics token.
    metrics_token_file: Option<PathBuf>,
    /// Refuse `/metrics` when no token is set.
    pub metrics_require_token: bool,
    #[serde(skip)]
    resolved_admin_token: Option<Secret>,
    #[serde(skip)]
    resolved_metrics_token: Option<Secret>,
}

impl Default for GatewayAdmin {
    fn default() -> Self {
        Self {
            api_bind_addr: Some("127.0.0.1:3903".into()),
            admin_token: None,
            admin_token_file: None,
            metrics_token: None,
            metrics_token_file: None,
            metrics_require_token: false,
            resolved_admin_token: None,
            resolved_metrics_token: None,
        }
    }
}

impl GatewayAdmin {
    /// The master token, if one is set.
    pub fn admin_token(&self) -> Option<&Secret> {
        self.resolved_admin_token.as_ref()
    }

    /// The token for `/metrics`, if one is set.
    pub fn metrics_token(&self) -> Option<&Secret> {
        self.resolved_metrics_token.as_ref()
    }
}

/// Limits on client requests and connections.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsConfig {
    /// The maximum size of the request line and headers: 8 KiB to 1 MiB.
    #[serde(deserialize_with = "de_usize")]
    pub max_header_size: usize,
    /// The time limit for receiving a request's headers, from its first byte (or from the start of the connection).
    #[serde(deserialize_with = "de_duration")]
    pub header_timeout: Duration,
    /// The longest wait for a client to send or read the next part of a body.
    #[serde(deserialize_with = "de_duration")]
    pub body_timeout: Duration,
    /// An idle connection is closed after this long.
    #[serde(deserialize_with = "de_duration")]
    pub idle_timeout: Duration,
    /// Requests beyond this limit get 503 `SlowDown`, except from addresses that have few in progress.
    pub max_concurrent_requests: usize,
    /// Connections beyond this limit wait to be accepted.
    pub max_connections: usize,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            max_header_size: 64 << 10,
            header_timeout: Duration::from_secs(30),
            body_timeout: Duration::from_mins(1),
            idle_timeout: Duration::from_mins(2),
            max_concurrent_requests: 1024,
            max_connections: 4096,
        }
    }
}

const MAX_DEFAULT_BLOCK_RAM: usize = 1 << 30;
const MAX_DEFAULT_CACHE: usize = 1 << 30;
/// What a slow transfer can hold outside `block_ram_buffer_max`, in HTTP and socket buffers.
const MEMORY_PER_REQUEST: usize = 512 << 10;

/// Caches of a gateway.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CacheConfig {
    /// The maximum number of cached access keys, buckets and aliases.
    pub control_entries: usize,
    /// The time to live of an entry, at most 60 s. It bounds how long a revoked permission keeps working if the invalidation message is lost.
    #[serde(deserialize_with = "de_duration")]
    pub control_max_age: Duration,
    /// The memory for blocks and long rows from other sites, in bytes. 0 disables that cache.
    #[serde(deserialize_with = "de_usize")]
    pub data_size: usize,
    /// How long a block stays in the cache at most, also after its object was deleted.
    #[serde(deserialize_with = "de_duration")]
    pub data_max_age: Duration,
}

impl Default for CacheConfig {
    fn default() -> Self {
        let CacheLimits { bytes: data_size, max_age: data_max_age } = CacheLimits::default();
        Self { control_entries: 100_000, control_max_age: Duration::from_secs(30), data_size, data_max_age }
    }
}

/// zstd's level for blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// Blocks are sent and stored uncompressed.
    None,
    /// −99 (fast) to 22 (small); 0 is zstd's default.
    Level(i32),
}

impl Default for Compression {
    fn default() -> Self {
        Self::Level(1)
    }
}

impl<'de> Deserialize<'de> for Compression {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        struct Level;
        impl de::Visitor<'_> for Level {
            type Value = Compression;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a level from -99 to 22, or \"none\"")
            }

            fn visit_i64<E: de::Error>(self, level: i64) -> Result<Compression, E> {
                match level {
                    -99..=22 => Ok(Compression::Level(level as i32)),
                    _ => Err(E::invalid_value(de::Unexpected::Signed(level), &self)),
                }
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Compression, E> {
                match text {
                    "none" => Ok(Compression::None),
                    _ => Err(E::invalid_value(de::Unexpected::Str(text), &self)),
                }
            }
        }
        d.deserialize_any(Level)
    }
}

fn default_block_size() -> usize {
    DEFAULT_BLOCK_SIZE
}

fn default_inline_max() -> usize {
    DEFAULT_INLINE_MAX
}

fn default_shutdown_delay() -> Duration {
    Duration::from_secs(3)
}

fn default_shutdown_grace() -> Duration {
    Duration::from_secs(30)
}

fn default_block_ram() -> usize {
    128 << 20
}

impl GatewayConfig {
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
    pub fn new(storage_peers: Vec<Peer>, rpc_secret: RpcSecret) -> Self {
        let defaults: Self = toml::from_str("storage_peers = []").expect("a minimal configuration");
        Self { storage_peers, resolved_rpc_secret: Some(rpc_secret), ..defaults }
    }

    /// The cluster's secret; `None` only with `roster_file`, or in a pool.
    pub fn rpc_secret(&self) -> Option<&RpcSecret> {
        self.resolved_rpc_secret.as_ref()
    }

    pub fn pool_secret(&self) -> Option<&Secret> {
        self.resolved_pool_secret.as_ref()
    }

    /// A machine that has joined may still have its used token in the environment, so its own credentials come first.
    fn resolve_credentials(&mut self, check: &mut Check<'_>) {
        let (inline, file) = (self.rpc_secret.as_ref(), self.rpc_secret_file.as_deref());
        let token = Source {
            key: "join_token",
            env: JOIN_TOKEN,
            inline: None,
            file: self.join_token_file.as_deref(),
        };
        let is_member = self.roster_file.is_some() || Source::rpc_secret(inline, file).is_set(check.env);
        if !is_member && token.is_set(check.env) {
            self.resolved_pool_secret = check.secret("join_token", &token).map(Secret::new);
            return;
        }
        check.optional_path("join_token_file", token.file);
        if !is_member && self.storage_peers.is_empty() {
            let text = "no secret is set: put a pool's secret into HAYLOFT_JOIN_TOKEN, or run `hayloft init` or `hayloft join`, or set \
                        `storage_peers` and `rpc_secret_file`";
            return check.fail("join_token", text.into());
        }
        if self.storage_peers.is_empty() {
            check.fail("storage_peers", "at least one storage node is required, as \"HOST:PORT\"".into());
        }
        self.resolved_rpc_secret = check.rpc_secret(inline, file, self.roster_file.as_deref());
    }

    /// The networks whose forwarding headers are trusted.
    pub fn trusted_proxies(&self) -> Vec<Network> {
        self.trusted_proxies.iter().filter_map(|text| Network::parse(text.trim())).collect()
    }

    fn check_sizes(&self, check: &mut Check<'_>) {
        let show = |bytes: usize| format_size(bytes as u64);
        check.range("block_size", self.block_size, 64 << 10, MAX_BLOCK_SIZE, show);
        check.range("inline_max", self.inline_max, 0, MAX_INLINE.min(self.block_size), show);
        let max_buffer = usize::try_from(1_u64 << 40).unwrap_or(usize::MAX);
        check.range("block_ram_buffer_max", self.block_ram_buffer_max, 8 * self.block_size, max_buffer, show);
        check.range("cache.data_size", self.cache.data_size, 0, max_buffer, show);
        let (min_age, max_age) = (Duration::from_secs(1), Duration::from_hours(7 * 24));
        check.range("cache.data_max_age", self.cache.data_max_age, min_age, max_age, format_duration);
        let limits = &self.limits;
        check.range("limits.max_header_size", limits.max_header_size, 8 << 10, 1 << 20, show);
        for (path, value) in [
            ("limits.max_concurrent_requests", limits.max_concurrent_requests),
            ("limits.max_connections", limits.max_connections),
            ("cache.control_entries", self.cache.control_entries),
        ] {
            check.range(path, value, 1, 10_000_000, |value| value.to_string());
        }
        let k2v = &self.k2v_api;
        check.range("k2v_api.max_value_size", k2v.max_value_size, 1, MAX_K2V_VALUE, show);
        check.range("k2v_api.max_batch_size", k2v.max_batch_size, 4 << 10, 64 << 20, show);
        check.range("k2v_api.max_batch_items", k2v.max_batch_items, 1, 100_000, |n| n.to_string());
        check.range("k2v_api.max_polls", k2v.max_polls, 1, 1_000_000, |n| n.to_string());
        for (path, value) in [
            ("limits.header_timeout", limits.header_timeout),
            ("limits.body_timeout", limits.body_timeout),
            ("limits.idle_timeout", limits.idle_timeout),
        ] {
            check.range(path, value, Duration::from_secs(1), Duration::from_hours(1), format_duration);
        }
        let (min, max) = (Duration::ZERO, Duration::from_mins(1));
        check.range("shutdown_delay", self.shutdown_delay, min, max, format_duration);
        check.range("shutdown_grace", self.shutdown_grace, min, Duration::from_hours(1), format_duration);
        check.range("cache.control_max_age", self.cache.control_max_age, min, max, format_duration);
    }

    fn check_s3(&self, check: &mut Check<'_>) {
        let s3 = &self.s3_api;
        check.bind_addr("s3_api.api_bind_addr", Some(&s3.api_bind_addr));
        check_region(check, "s3_api.s3_region", &s3.s3_region);
        for region in &s3.extra_regions {
            check_region(check, "s3_api.extra_regions", region);
        }
        if let Some(domain) = &s3.root_domain
            && domain.trim_matches('.').is_empty()
        {
            check.fail(
                "s3_api.root_domain",
                "the domain is empty: remove the key for path-style access only".into(),
            );
        }
        for proxy in self.trusted_proxies.iter().filter(|text| Network::parse(text.trim()).is_none()) {
            let text =
                format!("`{proxy}` is not an IP address or CIDR range, such as 192.0.2.7 or 192.0.2.0/24");
            check.fail("trusted_proxies", text);
        }
        check.http_url("s3_api.public_url", s3.public_url.as_deref());
        acme::check(s3, check);
        let missing = |key: &str| format!("`{key}` is missing: TLS needs both a certificate and a key");
        match (&s3.tls_cert, &s3.tls_key) {
            (Some(_), None) => check.fail("s3_api.tls_cert", missing("tls_key")),
            (None, Some(_)) => check.fail("s3_api.tls_key", missing("tls_cert")),
            _ => {}
        }
    }
}

/// Whether a browser can send an `Origin` header that matches `pattern`.
fn can_match_origin(pattern: &str) -> bool {
    let Some((scheme, host)) = pattern.split_once("://") else {
        return pattern.contains('*') || pattern == "null";
    };
    let has_default_port =
        matches!((scheme, host.rsplit_once(':')), ("http", Some((_, "80"))) | ("https", Some((_, "443"))));
    !(has_default_port || host.contains(['/', ' ']) || pattern.contains(char::is_uppercase))
}

fn check_region(check: &mut Check<'_>, key: &str, region: &str) {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if !(1..=64).contains(&region.len()) || !region.bytes().all(is_allowed) {
        check.fail(key, format!("`{region}` is not a valid region: use only letters, digits, - and _"));
    }
}

impl File for GatewayConfig {
    const DEFAULT_PATH: &'static str = "/etc/hayloft/gateway.toml";
    const RELOADABLE: &'static [&'static str] = &[
        "admin.admin_token",
        "admin.admin_token_file",
        "admin.metrics_require_token",
        "admin.metrics_token",
        "admin.metrics_token_file",
        "log.level",
    ];

    fn known_keys() -> KnownKeys {
        let mut root = KnownKeys::leaf::<Self>();
        root.sections = vec![
            ("s3_api", KnownKeys::leaf::<S3ApiConfig>()),
            ("s3_web", KnownKeys::leaf::<S3WebConfig>()),
            ("k2v_api", KnownKeys::leaf::<K2vApiConfig>()),
            ("admin", KnownKeys::leaf::<GatewayAdmin>()),
            ("console", KnownKeys::leaf::<ConsoleConfig>()),
            ("limits", KnownKeys::leaf::<LimitsConfig>()),
            ("cache", KnownKeys::leaf::<CacheConfig>()),
            ("log", KnownKeys::leaf::<LogConfig>()),
            ("trace", KnownKeys::leaf::<TraceConfig>()),
        ];
        root
    }

    fn holds_secret(&self) -> bool {
        let admin = &self.admin;
        let secrets =
            [&self.rpc_secret, &admin.admin_token, &admin.metrics_token, &self.console.oidc_client_secret];
        secrets.into_iter().any(Option::is_some)
    }

    fn allow_world_readable(&self) -> bool {
        self.allow_world_readable_secrets
    }

    fn log(&self) -> &LogConfig {
        &self.log
    }

    fn fit_memory(&mut self, memory: u64, set: &Keys) {
        let memory = usize::try_from(memory.min(crate::process::machine_memory())).unwrap_or(usize::MAX);
        if !set.contains_key("block_ram_buffer_max") {
            let of_large_machine =
                if memory == usize::MAX { 0 } else { (memory / 64).min(MAX_DEFAULT_BLOCK_RAM) };
            let bytes = (memory / 8).min(default_block_ram()).max(of_large_machine);
            self.block_ram_buffer_max = bytes.max(8 * self.block_size);
        }
        if !set.contains_key("cache.data_size") && memory != usize::MAX {
            self.cache.data_size = (memory / 16).min(MAX_DEFAULT_CACHE);
        }
        if !set.contains_key("limits.max_concurrent_requests") {
            let limit = &mut self.limits.max_concurrent_requests;
            *limit = (memory / MEMORY_PER_REQUEST).clamp(1, *limit);
        }
    }

    fn warnings(&self) -> Vec<String> {
        let weak = self.admin.admin_token().filter(|token| token.is_guessable(crate::guesses::STRONG_LENGTH));
        let text = "The admin token is weak, and could be guessed. Use at least 32 random characters, such as from `openssl rand -hex 32`.";
        let mistyped = self.s3_api.cors_allow_origins.iter().filter(|origin| !can_match_origin(origin));
        let mistyped = mistyped.map(|origin| {
            format!(
                "The CORS origin {origin:?} matches no web page. Write it as browsers send it, such as https://example.org: in lower case, \
                 without a path or a default port. Separate several by commas."
            )
        });
        weak.map(|_| text.to_owned()).into_iter().chain(mistyped).collect()
    }

    fn validate_and_resolve(&mut self, check: &mut Check<'_>) {
        if self.zone.as_deref().is_some_and(|zone| zone.trim().is_empty()) {
            check.fail("zone", "the zone name is empty: remove the key to prefer the nearest copy".into());
        }
        self.resolve_credentials(check);
        self.check_sizes(check);
        self.check_s3(check);
        check.optional_path("identity_file", self.identity_file.as_deref());
        check.optional_path("s3_api.tls_cert", self.s3_api.tls_cert.as_deref());
        check.optional_path("s3_api.tls_key", self.s3_api.tls_key.as_deref());
        check.optional_path("bandwidth_file", self.bandwidth_file.as_deref());
        check.optional_path("access_log", self.access_log.as_deref());
        check.optional_path("recovery_key_file", self.recovery_key_file.as_deref());
        check.bind_addr("s3_web.bind_addr", self.s3_web.bind_addr.as_deref());
        check.bind_addr("k2v_api.api_bind_addr", self.k2v_api.api_bind_addr.as_deref());
        check.bind_addr("admin.api_bind_addr", self.admin.api_bind_addr.as_deref());
        self.log.check(check);
        self.trace.check(check);
        self.console.validate_and_resolve(check);
        if self.roster_file.is_some() && self.identity_file.is_none() {
            check
                .fail("roster_file", "the roster knows a gateway by its key: set `identity_file` too".into());
        }
        let admin = &mut self.admin;
        let source = Source {
            key: "admin_token",
            env: "HAYLOFT_ADMIN_TOKEN",
            inline: admin.admin_token.as_ref(),
            file: admin.admin_token_file.as_deref(),
        };
        admin.resolved_admin_token = check.secret("admin.admin_token", &source).map(Secret::new);
        let source = Source {
            key: "metrics_token",
            env: "HAYLOFT_METRICS_TOKEN",
            inline: admin.metrics_token.as_ref(),
            file: admin.metrics_token_file.as_deref(),
        };
        admin.resolved_metrics_token = check.secret("admin.metrics_token", &source).map(Secret::new);
    }
}
