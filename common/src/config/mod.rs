//! The configuration of the daemons: one TOML file each, read at startup and on SIGHUP.
//!
//! [`StorageConfig::load`] and [`GatewayConfig::load`] read and validate a file: unknown keys are rejected and listed with the nearest known key and
//! their line, limits are checked, secrets are loaded from their configured sources. All problems of a file are reported at once.
//! Every key can also come from the environment, which takes precedence. Cluster-wide settings (replication factor, partitions) are
//! part of the layout instead.
//!
//! `deploy/config/*.example.toml` documents every key; a test keeps it equal to the defaults here.

mod acme;
pub mod bandwidth;
mod check;
mod console;
mod data_dir;
mod environment;
mod file;
mod gateway;
pub mod hosting;
mod http_url;
mod keys;
mod known_keys;
mod log;
pub mod moment;
mod peer;
mod problem;
mod reload;
pub mod relocation;
mod rpc_secret;
mod s3_api;
mod secret;
pub mod size;
mod storage;
pub mod variables;
mod workers;

pub use console::ConsoleConfig;
pub use data_dir::{DataDir, Preallocate};
pub use gateway::{
    BlockRelay, CacheConfig, Compression, GatewayAdmin, GatewayConfig, K2vApiConfig, LimitsConfig,
};
pub use known_keys::{KnownKeys, fields};
pub use log::{LogConfig, LogFormat, TraceConfig};
pub use peer::{Peer, PeerError, is_host_port};
pub use problem::{ConfigError, Problem};
pub use reload::Loaded;
pub use rpc_secret::{RpcSecret, RpcSecretError};
pub use s3_api::{S3ApiConfig, UnknownNames};
pub use secret::{EnvVars, Secret, SecretError, check_private, read_file as read_secret_file};
pub use storage::{StorageAdmin, StorageConfig};
pub use workers::WorkerSettings;

#[cfg(test)]
mod tests;
