//! Finds the ports, directories and clusters of the other Hayloft instances on this machine, so that setup can avoid conflicts. They are
//! read from the configuration files, so stopped instances are included.

use super::config::is_packaged;
use super::files::read_text;
use super::paths::{Kind, Paths};
use super::{machine, network};
use crate::instance::Instance;
use anyhow::Context as _;
use hayloft_common::config::{GatewayConfig, StorageConfig};
use hayloft_proto::roster::Token;
use hayloft_proto::roster::file::SavedRoster;
use std::net::SocketAddr;
use std::path::PathBuf;

struct Neighbour {
    instance: Instance,
    ports: Vec<u16>,
    dirs: Vec<PathBuf>,
    rosters: Vec<PathBuf>,
}

impl Neighbour {
    fn read(paths: Paths) -> anyhow::Result<Self> {
        let (mut addresses, mut rosters) = (Vec::new(), Vec::new());
        let mut dirs = vec![paths.config_dir(), paths.storage_dir(), paths.gateway_dir()];
        // Skip the package's unedited files. They contain only defaults, and refer to a secret file that may not exist.
        let edited =
            |kind| read_text(&paths.config(kind)).map(|text| text.filter(|text| !is_packaged(kind, text)));
        if let Some(text) = edited(Kind::Storage)? {
            let config = machine::parse(&paths, Kind::Storage, &text, StorageConfig::parse)?;
            rosters.push(config.roster_path());
            dirs.extend([config.snapshots_dir(), config.metadata_dir]);
            dirs.extend(config.data_dir.into_iter().map(|dir| dir.path));
            addresses.extend([Some(config.rpc_bind_addr), config.admin.api_bind_addr]);
        }
        if let Some(text) = edited(Kind::Gateway)? {
            let config = machine::parse(&paths, Kind::Gateway, &text, GatewayConfig::parse)?;
            rosters.extend(config.roster_file);
            addresses.extend([
                Some(config.s3_api.api_bind_addr),
                config.admin.api_bind_addr,
                config.s3_web.bind_addr,
                config.k2v_api.api_bind_addr,
                config.console.bind_addr,
            ]);
        }
        let ports = addresses.iter().flatten().filter_map(|address| network::port_of(address)).collect();
        Ok(Self { instance: paths.instance, ports, dirs, rosters })
    }
}

pub(super) struct Neighbours(Vec<Neighbour>);

impl Neighbours {
    pub(super) fn of(own: &Paths) -> anyhow::Result<Self> {
        let others = Instance::all(own.prefix()).into_iter().filter(|other| *other != own.instance);
        let read = |other| {
            Neighbour::read(Paths::new(own.prefix(), &other)?)
                .with_context(|| format!("cannot tell which ports and directories the instance {other} uses"))
        };
        others.map(read).collect::<anyhow::Result<_>>().map(Self)
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.iter().map(|other| other.instance.to_string()).collect()
    }

    pub(super) fn dirs(&self) -> impl Iterator<Item = (&Instance, &PathBuf)> {
        self.0.iter().flat_map(|other| other.dirs.iter().map(|dir| (&other.instance, dir)))
    }

    pub(super) fn with_port(&self, port: u16) -> Option<&Instance> {
        self.0.iter().find(|other| other.ports.contains(&port)).map(|other| &other.instance)
    }

    /// Fails if another instance uses one of these ports. Each address is paired with the option that changes its port.
    pub(super) fn check_ports(&self, addresses: &[(SocketAddr, &str)]) -> anyhow::Result<()> {
        for (address, option) in addresses {
            if let Some(other) = self.with_port(address.port()) {
                anyhow::bail!(
                    "port {} belongs to the instance {other}: choose another with {option}, or select that instance with --instance {other}",
                    address.port()
                );
            }
        }
        Ok(())
    }

    /// The instance that belongs to the token's cluster. A damaged roster is skipped, so that a broken instance cannot block the setup of
    /// another.
    pub(super) fn in_cluster_of(&self, token: &Token) -> Option<&Instance> {
        let matches = |file: &PathBuf| {
            SavedRoster::load(file)
                .ok()
                .flatten()
                .is_some_and(|saved| token.is_for(saved.roster.authority().root))
        };
        self.0.iter().find(|other| other.rosters.iter().any(matches)).map(|other| &other.instance)
    }
}
