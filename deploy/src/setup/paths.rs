//! Where a machine's files are: at the paths of its instance, below the directory of `--prefix`.

use crate::instance::Instance;
use anyhow::Context as _;
use hayloft_common::config::StorageConfig;
use std::path::{Path, PathBuf};

/// The name under which a storage node keeps its key in `metadata_dir`.
pub(super) const NODE_KEY: &str = "node_key.pem";

/// The two daemons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Storage,
    Gateway,
}

impl Kind {
    /// Its subcommand, and the last word of its unit's name.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Gateway => "gateway",
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Paths {
    prefix: PathBuf,
    pub(super) instance: Instance,
    /// The metadata directory, if `--meta` or the configuration names one.
    pub(super) meta: Option<PathBuf>,
}

/// The path as a configuration file can hold it: absolute, and UTF-8.
pub(super) fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    let original = path.display();
    anyhow::ensure!(
        !path.starts_with("~"),
        "{original} begins with `~`, which only a shell expands: use the absolute path"
    );
    let path = std::path::absolute(path).with_context(|| format!("cannot resolve the path `{original}`"))?;
    anyhow::ensure!(path.to_str().is_some(), "{original} is not valid UTF-8: choose another directory");
    Ok(path.components().collect())
}

impl Paths {
    pub(super) fn new(prefix: &Path, instance: &Instance) -> anyhow::Result<Self> {
        Ok(Self { prefix: absolute(prefix)?, instance: instance.clone(), meta: None })
    }

    pub(super) fn prefix(&self) -> &Path {
        &self.prefix
    }

    /// `path` is relative to the root directory.
    pub(super) fn at(&self, path: &str) -> PathBuf {
        self.prefix.join(path)
    }

    pub(super) fn unit(&self, kind: Kind) -> String {
        self.instance.unit(kind.name())
    }

    /// A file that amends a daemon's unit.
    pub(super) fn drop_in(&self, kind: Kind, name: &str) -> PathBuf {
        self.at(&format!("etc/systemd/system/{}.service.d/{name}", self.unit(kind)))
    }

    /// The user and group of a daemon's unit. The local socket recognizes the pair by these names.
    pub(super) fn user(&self, kind: Kind) -> String {
        match kind {
            Kind::Storage => self.instance.user(),
            Kind::Gateway => self.instance.user() + "-gateway",
        }
    }

    pub(super) fn config_dir(&self) -> PathBuf {
        self.instance.config_dir(&self.prefix)
    }

    pub(super) fn config(&self, kind: Kind) -> PathBuf {
        self.config_dir().join(kind.name()).with_extension("toml")
    }

    pub(super) fn admin_token(&self) -> PathBuf {
        self.config_dir().join("admin_token")
    }

    pub(super) fn storage_dir(&self) -> PathBuf {
        self.at("var/lib").join(self.user(Kind::Storage))
    }

    pub(super) fn metadata_dir(&self) -> PathBuf {
        self.meta.clone().unwrap_or_else(|| self.storage_dir().join("meta"))
    }

    /// The metadata directory of one of the machine's nodes.
    pub(super) fn node_dir(&self, number: u8) -> PathBuf {
        StorageConfig::node_dir(&self.metadata_dir(), number)
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.storage_dir().join("data")
    }

    /// Holds the capacity for the first layout, from when `init` creates a cluster until it has applied that layout. Without it
    /// no command applies one, because a recovered machine that has not contacted the other nodes yet has no layout either.
    pub(super) fn first_layout(&self) -> PathBuf {
        self.metadata_dir().join("first_layout")
    }

    /// Holds the ID of the cluster that `init` is creating, until its roster is written.
    pub(super) fn unfinished_cluster(&self) -> PathBuf {
        self.metadata_dir().join("unfinished_cluster")
    }

    pub(super) fn gateway_dir(&self) -> PathBuf {
        self.at("var/lib").join(self.user(Kind::Gateway))
    }

    pub(super) fn key(&self, kind: Kind) -> PathBuf {
        match kind {
            Kind::Storage => self.metadata_dir().join(NODE_KEY),
            Kind::Gateway => self.gateway_dir().join("gateway_key.pem"),
        }
    }

    pub(super) fn roster(&self, kind: Kind) -> PathBuf {
        self.key(kind).with_file_name("roster")
    }
}
