//! The running storage daemon, as `hayloft disk` sees and changes it (`hayloft_storage::disk_changes`).

use crate::client::{Client, poll};
use crate::ctl::{ConfigLocation, Connection};
use crate::host::LocalNode as Daemon;
use crate::host::local::config_files;
use crate::setup::new_disk::NewDisk;
use crate::setup::{edit_keeping_owner, local_gateway, with_data_dirs};
use anyhow::{Context as _, anyhow, bail, ensure};
use hayloft_common::config::{DataDir, GatewayConfig, StorageConfig};
use hayloft_common::errln;
use hayloft_common::file::replace_with;
use hayloft_proto::admin::{Disk, DiskDetail};
use hayloft_storage::adoption::match_disks_to_nodes;
use hayloft_storage::disk_changes::{REQUEST_FILE, Request};
use hayloft_storage::hosting::status::{HostStatus, LocalNode};
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const VARIABLE: &str = "HAYLOFT_DATA_DIR";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Opening a disk reads the whole block index.
const APPLY_TIMEOUT: Duration = Duration::from_mins(5);
const ONLINE_TIMEOUT: Duration = Duration::from_secs(15);

/// A disk that the daemon reports, or that `data_dir` lists.
pub(super) struct Known {
    pub(super) path: PathBuf,
    /// The number of its node.
    pub(super) number: u8,
    /// `None` if the daemon does not use it, as after its retirement.
    pub(super) detail: Option<DiskDetail>,
}

pub(super) struct Machine<'a> {
    location: &'a ConfigLocation,
    connection: &'a Connection,
    daemon: Daemon,
    pub(super) status: HostStatus,
    /// What the command has done, and what is left to do.
    pub(super) notes: Vec<String>,
    /// The configuration's directory, locked so that concurrent commands lose no change.
    _lock: Option<File>,
}

impl<'a> Machine<'a> {
    pub(super) async fn find(
        location: &'a ConfigLocation,
        connection: &'a Connection,
        will_change: bool,
    ) -> anyhow::Result<Self> {
        let file = Daemon::find(location, connection)?.config_file;
        let lock = || {
            let dir = File::options().read(true).open(file.canonicalize()?.with_file_name("."))?;
            dir.lock().map(|()| dir)
        };
        let lock =
            will_change.then(lock).transpose().with_context(|| format!("cannot lock {}", file.display()))?;
        let daemon = Daemon::find(location, connection)?;
        let status = daemon.status().await?.with_context(|| {
            format!(
                "the storage node is stopped, or still starting. {}",
                crate::local::start_advice(&connection.instance)
            )
        })?;
        ensure!(
            !status.nodes.is_empty(),
            "the storage node still runs an older release: restart it to run the installed one"
        );
        Ok(Self { location, connection, daemon, status, notes: Vec::new(), _lock: lock })
    }

    pub(super) fn config(&self) -> &StorageConfig {
        &self.daemon.config
    }

    /// `data_dir`, with each entry describing the disk that is mounted there now.
    pub(super) fn dirs(&self) -> Vec<DataDir> {
        let mut dirs = match_disks_to_nodes(self.config()).data_dir;
        let has_capacities = dirs.iter().any(|dir| dir.capacity.is_some());
        for dir in &mut dirs {
            let mut retired = self.status.nodes.iter().flat_map(|node| &node.retired_disks);
            let disk = self.disks_at(&dir.path).find(|(_, detail)| !detail.is_offline);
            let is_retiring = match disk {
                Some((_, detail)) => detail.is_retiring,
                None => dir.read_only || retired.any(|path| Path::new(path) == dir.path),
            };
            if std::mem::replace(&mut dir.read_only, is_retiring) != is_retiring {
                dir.capacity = disk.filter(|_| has_capacities && !is_retiring).map(|(disk, _)| disk.total);
            }
        }
        dirs
    }

    pub(super) fn node(&self, number: u8) -> anyhow::Result<&LocalNode> {
        let node = self.status.nodes.iter().find(|node| node.number == number);
        node.with_context(|| {
            format!("`data_dir` names the node {number}, which does not run: restart the storage service")
        })
    }

    pub(super) fn disks_of(&self, number: u8) -> impl Iterator<Item = (&Disk, &DiskDetail)> {
        let is_own = move |disk: &&Disk| self.node(number).is_ok_and(|node| node.disks.contains(&disk.path));
        self.status.disks.iter().filter(is_own).filter_map(|disk| Some((disk, disk.detail.as_ref()?)))
    }

    /// The disk at `path`, and any missing one whose place it has taken.
    pub(super) fn disks_at(&self, path: &Path) -> impl Iterator<Item = (&Disk, &DiskDetail)> {
        let disks = self.status.disks.iter().filter(move |disk| Path::new(&disk.path) == path);
        disks.filter_map(|disk| Some((disk, disk.detail.as_ref()?)))
    }

    /// Finds a disk by any spelling of its path.
    pub(super) fn known(&self, given: &Path) -> Option<Known> {
        let resolve = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
        let is_given = |path: &Path| resolve(path).is_some_and(|path| Some(path) == resolve(given));
        let reported = self.status.nodes.iter().find_map(|node| {
            let (disk, detail) =
                self.disks_of(node.number).find(|(disk, _)| is_given(Path::new(&disk.path)))?;
            Some(Known { path: PathBuf::from(&disk.path), number: node.number, detail: Some(detail.clone()) })
        });
        let listed = || self.dirs().into_iter().find(|dir| is_given(&dir.path));
        reported.or_else(|| listed().map(|dir| Known { path: dir.path, number: dir.node, detail: None }))
    }

    pub(super) fn check_new(&self, path: &Path) -> anyhow::Result<NewDisk> {
        let prefix = crate::local::root(self.location.prefix.as_deref());
        let new = NewDisk::check(&prefix, &self.connection.instance, self.config(), path).map_err(|error| {
            let advice = if hayloft_common::config::relocation::is_server_dir(&prefix) {
                ". A container sees a disk only if it was created with -v for it, and needs a directory that belongs to its user"
            } else {
                ""
            };
            anyhow!("nothing was changed: {error:#}{advice}")
        })?;
        if let Some(warning) = &new.warning {
            errln!("hayloft: warning: {warning}");
        }
        Ok(new)
    }

    /// A client of this machine's gateway.
    pub(super) fn gateway(&self) -> anyhow::Result<Client> {
        let [_, file] = config_files(self.location, &self.connection.instance)?;
        local_gateway(&GatewayConfig::load(&file).context("this machine has no gateway")?, self.connection)
    }

    /// Makes the daemon use `dirs`, and give up the disks in `lost`. If it refuses, the configuration is put back.
    pub(super) async fn change(&mut self, dirs: Vec<DataDir>, lost: Vec<PathBuf>) -> anyhow::Result<()> {
        let file = self.daemon.config_file.clone();
        let old = hayloft_common::text::read_file(&file).unwrap_or_default();
        let write = |text: &str| {
            edit_keeping_owner(&file, text.as_bytes()).with_context(|| {
                format!("cannot write {}. Run this command with sudo; in a container, its directory must be writable", file.display())
            })
        };
        let is_edited = dirs != self.config().data_dir;
        if is_edited {
            ensure!(
                std::env::var(VARIABLE).unwrap_or_default().trim().is_empty(),
                "nothing was changed, because {VARIABLE} sets the disks. Change that variable and restart, or list the disks as `data_dir` in {}",
                file.display()
            );
            write(&with_data_dirs(&old, &dirs).with_context(|| format!("cannot edit {}", file.display()))?)?;
        }
        let lost = lost.iter().map(|path| path.display().to_string()).collect();
        let refusal = match self.request(&Request { lost }).await {
            Ok(()) => self.status.disk_error.clone(),
            Err(error) if self.request_file().exists() => return Err(error),
            Err(error) => Some(format!("{error:#}")),
        };
        if let Some(reason) = refusal {
            if is_edited {
                write(&old)?;
                self.request(&Request::default()).await.with_context(|| reason.clone())?;
            }
            bail!("nothing was changed: {reason}");
        }
        self.daemon.config.data_dir = dirs;
        Ok(())
    }

    fn request_file(&self) -> PathBuf {
        self.config().metadata_dir.join(REQUEST_FILE)
    }

    async fn request(&mut self, request: &Request) -> anyhow::Result<()> {
        let file = self.request_file();
        let readable = |file: &File| file.set_permissions(Permissions::from_mode(0o644));
        replace_with(&file, &serde_json::to_vec(request)?, readable)
            .with_context(|| format!("cannot write {}. Run this command with sudo", file.display()))?;
        let confirmed = poll(APPLY_TIMEOUT, POLL_INTERVAL, async || {
            ensure!(!file.try_exists()?);
            self.daemon.status().await?.context("the node is restarting")
        });
        self.status = confirmed.await.map_err(|_| {
            anyhow!(
                "the change is saved, but the node has not confirmed it. See its log, and `hayloft disk list`"
            )
        })?;
        Ok(())
    }

    pub(super) async fn await_online(&mut self, path: &Path) -> anyhow::Result<()> {
        let online = poll(ONLINE_TIMEOUT, POLL_INTERVAL, async || {
            let status = self.daemon.status().await?.context("the node has stopped")?;
            let disk = status.disks.iter().find(|disk| Path::new(&disk.path) == path);
            let disk = disk.with_context(|| {
                format!("the node does not see it. Check that its service does not set {VARIABLE}")
            })?;
            if disk.detail.as_ref().is_some_and(|detail| detail.is_offline || detail.is_retiring) {
                bail!("{}", disk.trouble.as_deref().unwrap_or_default());
            }
            Ok(status)
        });
        let failed =
            |last: Option<anyhow::Error>| last.unwrap_or_else(|| anyhow!("the node does not answer"));
        self.status = online
            .await
            .map_err(failed)
            .with_context(|| format!("{} is listed, but not in use", path.display()))?;
        Ok(())
    }
}
