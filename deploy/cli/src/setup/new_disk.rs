//! Prepares a disk for a machine that is set up already. With one node for each disk (`--redundant`), it also creates the disk's node.

use super::files::{failed, replace};
use super::paths::{self, NODE_KEY, Paths};
use super::redundant::MAX_DISKS;
use super::users::Users;
use super::{disks, names};
use crate::client::Client;
use crate::ctl::Signer;
use crate::instance::Instance;
use crate::recovery_key;
use anyhow::Context as _;
use hayloft_common::config::StorageConfig;
use hayloft_common::id::NodeId;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::{Grant, MachineKeys, Statement};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown};
use std::path::{Path, PathBuf};

/// A directory that passed the checks for a data disk.
pub(crate) struct NewDisk {
    pub(crate) path: PathBuf,
    pub(crate) free_bytes: u64,
    pub(crate) warning: Option<String>,
}

impl NewDisk {
    /// Changes nothing. `prefix` is the root of the installation.
    pub(crate) fn check(
        prefix: &Path,
        instance: &Instance,
        config: &StorageConfig,
        path: &Path,
    ) -> anyhow::Result<Self> {
        let (paths, path) = (Paths::new(prefix, instance)?, paths::absolute(path)?);
        let user = Users::read(&paths)?.of(paths::Kind::Storage).cloned();
        let (free_bytes, warning) = disks::check_added(&paths, config, &path, user)?;
        Ok(Self { path, free_bytes, warning })
    }

    pub(crate) fn create(&self, config: &StorageConfig) -> anyhow::Result<()> {
        create_for_node(config, &self.path).map(drop)
    }
}

/// Creates a directory unless it exists, and gives it to the owner of `metadata_dir`. Returns that user and group if this process is root.
fn create_for_node(config: &StorageConfig, dir: &Path) -> anyhow::Result<(Option<u32>, Option<u32>)> {
    let owner = fs::metadata(&config.metadata_dir).map_err(failed("access", &config.metadata_dir))?;
    if !dir.exists() {
        DirBuilder::new().mode(0o700).create(dir).map_err(failed("create", dir))?;
    }
    if !rustix::process::geteuid().is_root() {
        return Ok((None, None));
    }
    // The node's user could have put a link there, so none is followed.
    lchown(dir, Some(owner.uid()), Some(owner.gid())).map_err(failed("set the owner of", dir))?;
    Ok((Some(owner.uid()), Some(owner.gid())))
}

/// Adds a node beside the machine's node `first` to the roster, writes its files, and returns its number. It is safe to repeat.
///
/// The key is derived from the recovery key, so that `hayloft recover` finds the node again.
pub(crate) async fn enrol_node(
    client: &Client,
    config: &StorageConfig,
    first: NodeId,
    key_file: Option<&Path>,
) -> anyhow::Result<u8> {
    let key = recovery_key::read(key_file)
        .context("the new disk gets a node of its own, which needs the recovery key")?;
    let identities = (2..=MAX_DISKS).map(|number| Ok((number, key.disk_node_key(number)?)));
    let identities: Vec<_> = identities.collect::<anyhow::Result<_>>()?;
    let mut signer = Signer::with_key(client, key).await?;
    let (number, identity) = identities
        .into_iter()
        .find(|(number, identity)| {
            config.data_dir.iter().all(|dir| dir.node != *number)
                && !signer.roster().is_removed(identity.id())
        })
        .with_context(|| {
            format!("this machine has had {MAX_DISKS} nodes, which is the limit: use `hayloft disk replace`")
        })?;
    if signer.roster().member(identity.id()).is_none() {
        let machine = signer.roster().member(first).context("this machine is no member of the cluster")?;
        let name = names::with_suffix(&machine.name, &format!("disk{number}"));
        let grant = Grant { name, zone: machine.zone.clone(), storage: true, gateway: false, witness: false };
        signer.sign(&Statement::Add(grant, MachineKeys { node: Some(identity.id()), gateway: None }))?;
        signer.import(client).await?;
    }
    let saved = SavedRoster::load(&config.roster_path())?.context("this machine has no roster")?;
    let saved = SavedRoster { roster: saved.roster.merged(&signer.roster().encode())?, ..saved };
    let dir = StorageConfig::node_dir(&config.metadata_dir, number);
    let (uid, gid) = create_for_node(config, &dir)?;
    for (name, content) in [(NODE_KEY, identity.to_pem().as_bytes()), ("roster", &saved.encode())] {
        let file = dir.join(name);
        replace(&file, content, 0o600, uid, gid).map_err(failed("write", &file))?;
    }
    Ok(number)
}
