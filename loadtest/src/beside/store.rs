//! A store in the comparison: how it is started, and its durability guarantee.

use crate::bench::k2v;
use crate::client::Settings;
use crate::cluster::{Cluster, find_program};
use crate::peer::{
    Daemon, Garage, GarageNode, Running, free_addresses, output, start_minio, start_seaweedfs, stop,
};
use crate::testbed::{Dev, Shape};
use anyhow::{Context as _, Result};
use hayloft_common::env::Env;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The supported stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Hayloft { no_encryption: bool },
    Garage { synced: bool },
    Minio,
    Seaweedfs,
}

/// A store to start, and the path of its program.
#[derive(Clone, Debug)]
pub(super) struct StoreSpec {
    pub(super) name: String,
    kind: Kind,
    program: PathBuf,
}

/// What is durable when a write is acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Durability {
    /// `yes`, `no`, or the part that is synced.
    pub(super) synced: String,
    /// A description, with the configuration that it depends on.
    pub(super) text: String,
}

impl Kind {
    fn durability(self, copies: usize) -> Durability {
        let (synced, state, settings) = match self {
            Self::Hayloft { no_encryption: false } => ("yes", "synced to disk", "defaults"),
            Self::Hayloft { no_encryption: true } => {
                ("yes", "synced to disk", "--no-encryption, otherwise defaults")
            }
            Self::Garage { synced: true } => {
                ("yes", "synced to disk", "metadata_fsync and data_fsync are on, otherwise defaults")
            }
            Self::Garage { synced: false } => {
                ("no", "written, not synced", "defaults: metadata_fsync and data_fsync are off")
            }
            // A system call trace shows that MinIO syncs files before renaming them, but never syncs directories.
            Self::Minio => ("content", "content synced to disk (its name and deletions not)", "defaults"),
            Self::Seaweedfs => ("no", "written, not synced", "defaults"),
        };
        let nodes = match self {
            _ if copies == 1 => "",
            Self::Hayloft { .. } | Self::Garage { .. } => " on two of three nodes",
            Self::Minio => " on three of four nodes (any two of which have the whole object)",
            Self::Seaweedfs => " on three nodes, metadata on one",
        };
        Durability { synced: synced.to_owned(), text: format!("{state}{nodes}; {settings}") }
    }
}

impl StoreSpec {
    /// Reads NAME=PATH.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (name, path) =
            text.split_once('=').ok_or("write NAME=PATH, such as garage=target/stores/garage")?;
        let kind = match name {
            "garage" => Kind::Garage { synced: false },
            "garage-synced" => Kind::Garage { synced: true },
            "minio" => Kind::Minio,
            "seaweedfs" => Kind::Seaweedfs,
            _ if name.starts_with("hayloft-") => Kind::Hayloft { no_encryption: false },
            _ => {
                return Err(format!(
                    "there is no recipe for \"{name}\": garage, garage-synced, minio, seaweedfs, or another Hayloft as hayloft-NAME"
                ));
            }
        };
        let program = PathBuf::from(path);
        if !program.is_file() {
            return Err(format!("there is no program {path}; loadtest/stores.sh installs the other stores"));
        }
        Ok(Self { name: name.to_owned(), kind, program })
    }

    /// The program `hayloft` in this executable's directory.
    pub(super) fn hayloft(no_encryption: bool) -> Self {
        let name = if no_encryption { "unencrypted" } else { "hayloft" };
        Self { name: name.into(), kind: Kind::Hayloft { no_encryption }, program: find_program("hayloft") }
    }

    /// The version that the program reports.
    async fn version(&self) -> Result<String> {
        let mut command = std::process::Command::new(&self.program);
        command.arg(if self.kind == Kind::Seaweedfs { "version" } else { "--version" });
        let text = output(command).await?;
        // Cut off the commit and features that follow the version.
        Ok(text.split(['\n', '(', '[']).next().unwrap_or_default().trim().to_owned())
    }

    /// Starts the store in `dir` with replication factor `copies`, and waits until it accepts objects.
    pub(super) async fn start(&self, env: &Env, dir: &Path, copies: usize) -> Result<Store> {
        let version = self.version().await?;
        let dir = dir.join(&self.name);
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        // Absolute paths do not depend on a daemon's working directory.
        let (dir, program) = (dir.canonicalize()?, self.program.as_path());
        let (process, settings, pids) = match self.kind {
            Kind::Hayloft { no_encryption } => {
                let shape = Shape {
                    storage: Some(copies),
                    replication: Some(copies),
                    no_encryption,
                    ..Shape::default()
                };
                let dev = Dev::start(env, program, Some(&dir), &shape).await?;
                dev.enable_recovery_points(program)?;
                let cluster = Cluster::read(&dev.file)?;
                let pids = cluster.pids().into_iter().map(|(_, pid)| pid).collect();
                (Process::Hayloft(dev), cluster.settings(Duration::from_mins(1)), pids)
            }
            Kind::Garage { synced } => {
                let nodes = garage_nodes(copies)?;
                let garage = Garage { program, dir: &dir, nodes, replication: copies, synced };
                Process::peer(garage.start(env).await?)
            }
            // MinIO gets four nodes, so that it tolerates the loss of more than one.
            Kind::Minio => {
                Process::peer(start_minio(env, program, &dir, if copies == 1 { 1 } else { 4 }).await?)
            }
            Kind::Seaweedfs => Process::peer(start_seaweedfs(env, program, &dir, copies).await?),
        };
        let durability_guarantee = self.kind.durability(copies);
        Ok(Store { name: self.name.clone(), version, durability_guarantee, settings, pids, process })
    }
}

fn garage_nodes(count: usize) -> Result<Vec<GarageNode>> {
    let mut addresses = free_addresses(3 * count)?.into_iter();
    let mut next = || addresses.next().context("too few addresses");
    let node = |number: usize| {
        Ok(GarageNode {
            is_gateway: false,
            name: format!("node{number}"),
            zone: format!("zone{number}"),
            host: (0, Vec::new()),
            rpc: next()?,
            s3: next()?,
            admin: next()?,
        })
    };
    (1..=count).map(node).collect()
}

/// The processes to stop at the end.
enum Process {
    Hayloft(Dev),
    Peer(Vec<Daemon>),
}

impl Process {
    fn peer(Running { daemons, settings }: Running) -> (Self, Settings, Vec<u32>) {
        let pids = daemons.iter().filter_map(Daemon::pid).collect();
        (Self::Peer(daemons), settings, pids)
    }
}

/// A running store.
pub(super) struct Store {
    pub(super) name: String,
    pub(super) version: String,
    pub(super) durability_guarantee: Durability,
    pub(super) settings: Settings,
    /// The process ids of all its daemons.
    pub(super) pids: Vec<u32>,
    process: Process,
}

impl Store {
    /// The settings of a K2V client, if the store is a Hayloft that serves K2V.
    pub(super) fn k2v_settings(&self) -> Result<Option<Settings>> {
        let Process::Hayloft(dev) = &self.process else { return Ok(None) };
        let endpoints = k2v::endpoints_of(&dev.file)?;
        Ok((!endpoints.is_empty()).then(|| Settings { endpoints, ..self.settings.clone() }))
    }

    pub(super) async fn stop(self) -> Result<()> {
        match self.process {
            Process::Hayloft(dev) => dev.stop().await,
            Process::Peer(daemons) => stop(daemons).await,
        }
    }
}
