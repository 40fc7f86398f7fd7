//! Checks the data directories of a new node and measures their free space, before a token or a recovery key is used.

use super::adopt;
use super::files::{Files, exists, failed, read_text};
use super::neighbours::Neighbours;
use super::options::MachineOptions;
use super::outcome::Outcome;
use super::paths::{self, Kind, Paths};
use super::services;
use super::users::User;
use crate::ctl::round_down_to_three_digits;
use crate::instance::Instance;
use hayloft_common::config::StorageConfig;
use hayloft_common::config::size::human_size;
use hayloft_common::file::DISK_MARKER;
use hayloft_common::file::{chown_advice, list_own};
use hayloft_storage::adoption::UsedDisk;
use hayloft_storage::disk::Backing;
use rustix::fs::{Access, access, statvfs};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// The directories that the storage unit's sandbox makes unwritable (ProtectHome, ProtectSystem, PrivateTmp and PrivateDevices).
const SANDBOXED: [&str; 10] =
    ["home", "root", "run/user", "usr", "boot", "efi", "etc", "tmp", "var/tmp", "dev"];
/// Where disks are usually mounted.
const MOUNT_DIRS: [&str; 2] = ["mnt", "media"];

#[derive(Debug, thiserror::Error)]
enum DiskError {
    #[error("the parent directory of {} does not exist: check the path, and that the disk is mounted", .0.display())]
    NoParent(PathBuf),
    #[error("{} is on {}, which /etc/fstab lists but which is not mounted: mount it first", dir.display(), mount.display())]
    NotMounted { dir: PathBuf, mount: PathBuf },
    #[error(
        "{} is not empty: it contains {entry:?}. Choose an empty directory, such as a new one on the same disk",
        dir.display()
    )]
    NotEmpty { dir: PathBuf, entry: std::ffi::OsString },
    #[error("{} and {} overlap: give each data directory its own place, apart from the metadata", .0.display(), .1.display())]
    Overlap(PathBuf, PathBuf),
    #[error(
        "cannot use {}, because {} belongs to the instance {other}. Keep its files. Choose a directory beside it, or select that instance \
         with --instance {other}",
        dir.display(), other_dir.display()
    )]
    OtherInstance { dir: PathBuf, other_dir: PathBuf, other: Instance },
    #[error(
        "the systemd unit does not let the storage node write below /{area}, so it cannot use {}: choose another directory, \
         or bind-mount this one at a path such as /srv/hayloft",
        dir.display()
    )]
    Sandboxed { dir: PathBuf, area: &'static str },
    #[error(
        "the user {user} cannot reach {}, because it may not enter {}: run `chmod o+x` on that directory, or choose another",
        dir.display(), inaccessible.display()
    )]
    Inaccessible { dir: PathBuf, inaccessible: PathBuf, user: String },
    #[error("{0}. If that is intended, say how much space to offer with --capacity")]
    PossiblyUnmounted(String),
    #[error("cannot write to {}. {}", .0.display(), chown_advice(.0))]
    NotOwned(PathBuf),
    #[error("the data disks have no free space: free some, or choose another disk with --data")]
    Full,
}

/// The checked data directories of a node.
pub(super) struct Disks {
    pub(super) dirs: Vec<PathBuf>,
    /// The node that uses each directory. Empty if the machine has one node.
    pub(super) nodes: Vec<u8>,
    /// The directories that hold a node's data already.
    pub(super) used: Vec<UsedDisk>,
    pub(super) capacity: u64,
}

/// A data directory that may not exist yet.
struct ResolvedDir {
    dir: PathBuf,
    /// `dir` with symbolic links resolved.
    real: PathBuf,
    /// `real`, or its nearest ancestor that exists.
    existing: PathBuf,
    device: u64,
    backing: Backing,
}

impl ResolvedDir {
    fn of(dir: PathBuf) -> anyhow::Result<Self> {
        let ancestor = dir.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(&dir);
        let existing = ancestor.canonicalize().map_err(failed("resolve", ancestor))?;
        let real = existing.join(dir.strip_prefix(ancestor)?).components().collect();
        let device = fs::metadata(&existing).map_err(failed("access", &existing))?.dev();
        let backing = Backing::of(&existing).map_err(failed("access", &existing))?;
        Ok(Self { dir, real, existing, device, backing })
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.real.starts_with(&other.real) || other.real.starts_with(&self.real)
    }
}

/// Refuses a directory that contains or is inside another instance's directory, because setup would change its owner.
pub(super) fn check_neighbours(
    paths: &Paths,
    options: &MachineOptions,
    neighbours: &Neighbours,
) -> anyhow::Result<()> {
    let mut own = data_dirs(paths, options)?;
    own.extend([paths.storage_dir(), paths.metadata_dir()]);
    for (other, other_dir) in neighbours.dirs() {
        // Skip a directory that cannot be resolved, such as a link to an unmounted disk. A path below it would fail to resolve too.
        let Ok(resolved) = ResolvedDir::of(other_dir.clone()) else { continue };
        for dir in &own {
            if ResolvedDir::of(dir.clone())?.overlaps(&resolved) {
                anyhow::bail!(DiskError::OtherInstance {
                    dir: dir.clone(),
                    other_dir: other_dir.clone(),
                    other: other.clone()
                });
            }
        }
    }
    Ok(())
}

/// Validates the data directories and determines the capacity. It changes nothing on disk.
pub(super) fn check(
    paths: &Paths,
    options: &MachineOptions,
    files: &Files,
    outcome: &mut Outcome,
) -> anyhow::Result<Disks> {
    let dirs = data_dirs(paths, options)?;
    let (root, metadata) =
        (ResolvedDir::of(paths.prefix().to_owned())?, ResolvedDir::of(paths.metadata_dir())?);
    let unmounted = unmounted(&read_text(&paths.at("etc/fstab"))?.unwrap_or_default(), &root.real)?;
    let is_sandboxed = services::is_systemd_running(paths) && !options.no_start;
    let (mut checked, mut warnings, mut free) = (Vec::<ResolvedDir>::new(), Vec::new(), 0_u64);
    let constraints = AccessConstraints {
        root: &root.real,
        unmounted,
        is_sandboxed,
        user: files.users.planned_node(paths),
    };
    if paths.meta.is_some() {
        constraints.check(&metadata)?;
        check_directory(&metadata, paths, exists(&paths.key(Kind::Storage))?)?;
    }
    let mut used = Vec::new();
    for dir in &dirs {
        let data_dir = ResolvedDir::of(dir.clone())?;
        let is_below = |area: &&str| data_dir.real.starts_with(root.real.join(area));
        constraints.check(&data_dir)?;
        if let Some(other) = checked.iter().chain([&metadata]).find(|other| other.overlaps(&data_dir)) {
            anyhow::bail!(DiskError::Overlap(other.dir.clone(), dir.clone()));
        }
        let found = adopt::inspect(dir, &used)?;
        check_directory(&data_dir, paths, found.is_some())?;
        if found.is_some() {
            free = free.saturating_add(stored_bytes(dir).map_err(failed("measure", dir))?);
        }
        used.extend(found);
        if MOUNT_DIRS.iter().any(is_below) && data_dir.device == root.device {
            warnings.push(format!(
                "{} is on the root file system, so its disk may not be mounted",
                dir.display()
            ));
        }
        if let Some(other) = checked.iter().find(|other| other.device == data_dir.device) {
            let (first, second) = (other.dir.display(), dir.display());
            warnings
                .push(format!("{first} and {second} are on one file system, so a disk may not be mounted"));
        } else if let Some(other) = checked.iter().find(|other| other.backing.overlaps(&data_dir.backing)) {
            outcome.warn(format!(
                "{} and {} are on the same disk or pool",
                other.dir.display(),
                dir.display()
            ));
        }
        if checked.iter().all(|other| other.backing.volume != data_dir.backing.volume) {
            free = free.saturating_add(free_bytes(&data_dir.existing)?);
        }
        checked.push(data_dir);
    }
    for warning in warnings {
        anyhow::ensure!(options.capacity.is_some(), DiskError::PossiblyUnmounted(warning));
        outcome.warn(warning);
    }
    let capacity = options.capacity.or_else(|| round_down_to_three_digits(free)).ok_or(DiskError::Full)?;
    if capacity > free {
        outcome.warn(format!(
            "the capacity is {}, but only {} are free",
            human_size(capacity),
            human_size(free)
        ));
    }
    Ok(Disks { dirs, nodes: Vec::new(), used, capacity })
}

/// Validates a directory for a node that is set up already. Changes nothing. Returns its free bytes, and a warning if it is not on a disk of its own.
pub(super) fn check_added(
    paths: &Paths,
    config: &StorageConfig,
    dir: &Path,
    user: Option<User>,
) -> anyhow::Result<(u64, Option<String>)> {
    let (root, added) = (ResolvedDir::of(paths.prefix().to_owned())?, ResolvedDir::of(dir.to_owned())?);
    let unmounted = unmounted(&read_text(&paths.at("etc/fstab"))?.unwrap_or_default(), &root.real)?;
    let is_sandboxed = services::is_systemd_running(paths);
    AccessConstraints { root: &root.real, unmounted, is_sandboxed, user }.check(&added)?;
    for (other, other_dir) in Neighbours::of(paths)?.dirs() {
        if ResolvedDir::of(other_dir.clone()).is_ok_and(|resolved| resolved.overlaps(&added)) {
            anyhow::bail!(DiskError::OtherInstance {
                dir: dir.to_owned(),
                other_dir: other_dir.clone(),
                other: other.clone()
            });
        }
    }
    let mut warning = None;
    let others = config.data_dir.iter().map(|other| &other.path).filter(|other| *other != dir);
    // A path that cannot be resolved leads to a disk that is gone.
    for other in others.chain([&config.metadata_dir]).filter_map(|other| ResolvedDir::of(other.clone()).ok())
    {
        anyhow::ensure!(!other.overlaps(&added), DiskError::Overlap(other.dir, dir.to_owned()));
        if other.real == other.existing
            && (other.device == added.device || other.backing.overlaps(&added.backing))
        {
            warning.get_or_insert(format!(
                "{} is on the same disk or pool as {}. If the new disk is not mounted there, retire this directory before you mount it, or the mount hides its data",
                dir.display(),
                other.dir.display()
            ));
        }
    }
    check_directory(&added, paths, dir.join(DISK_MARKER).exists())?;
    Ok((free_bytes(&added.existing)?, warning))
}

/// The directories of `--data`, or else the default one.
pub(super) fn data_dirs(paths: &Paths, options: &MachineOptions) -> anyhow::Result<Vec<PathBuf>> {
    if options.data.is_empty() {
        return Ok(vec![paths.data_dir()]);
    }
    options.data.iter().map(|dir| paths::absolute(dir)).collect()
}

pub(super) fn free_bytes(dir: &Path) -> anyhow::Result<u64> {
    let space = statvfs(dir).map_err(|error| failed("measure", dir)(error.into()))?;
    Ok(space.f_bavail.saturating_mul(space.f_frsize))
}

/// The size of the files below `dir`. On an adopted disk, it counts towards the capacity.
fn stored_bytes(dir: &Path) -> std::io::Result<u64> {
    let mut sum = 0_u64;
    for entry in list_own(dir)? {
        let found = entry.metadata()?;
        sum = sum.saturating_add(if found.is_dir() { stored_bytes(&entry.path())? } else { found.len() });
    }
    Ok(sum)
}

/// The mounts, sandboxing and service user that determine whether the storage node can access a directory.
struct AccessConstraints<'a> {
    root: &'a Path,
    unmounted: Vec<PathBuf>,
    is_sandboxed: bool,
    user: Option<User>,
}

impl AccessConstraints<'_> {
    fn check(&self, resolved: &ResolvedDir) -> anyhow::Result<()> {
        let ResolvedDir { dir, real, .. } = resolved;
        if let Some(mount) = self.unmounted.iter().find(|mount| real.starts_with(mount)) {
            anyhow::bail!(DiskError::NotMounted { dir: dir.clone(), mount: mount.clone() });
        }
        if let Some(area) =
            SANDBOXED.into_iter().find(|area| self.is_sandboxed && real.starts_with(self.root.join(area)))
        {
            anyhow::bail!(DiskError::Sandboxed { dir: dir.clone(), area });
        }
        self.user.as_ref().map_or(Ok(()), |user| check_reachable(resolved, self.root, user))
    }
}

fn check_directory(data_dir: &ResolvedDir, paths: &Paths, allow_non_empty: bool) -> anyhow::Result<()> {
    let dir = &data_dir.dir;
    if data_dir.real == data_dir.existing {
        // The package's commands run as root, and change the owner themselves.
        let is_denied = access(dir, Access::READ_OK | Access::WRITE_OK) == Err(rustix::io::Errno::ACCESS);
        anyhow::ensure!(!is_denied || paths.prefix() == Path::new("/"), DiskError::NotOwned(dir.clone()));
        if let Some(entry) = list_own(dir).map_err(failed("list", dir))?.first().filter(|_| !allow_non_empty)
        {
            anyhow::bail!(DiskError::NotEmpty { dir: dir.clone(), entry: entry.file_name() });
        }
    } else if data_dir.real.parent() != Some(&data_dir.existing) && dir.parent() != Some(&paths.storage_dir())
    {
        anyhow::bail!(DiskError::NoParent(dir.clone()));
    }
    let writable = access(&data_dir.existing, Access::WRITE_OK | Access::EXEC_OK);
    Ok(writable.map_err(|error| failed("write to", &data_dir.existing)(error.into()))?)
}

/// Checks that `user` can traverse the path to the directory. The user will own the directory itself, so only its ancestors are checked.
fn check_reachable(data_dir: &ResolvedDir, root: &Path, user: &User) -> anyhow::Result<()> {
    for parent in
        data_dir.existing.ancestors().filter(|path| *path != data_dir.real && !root.starts_with(path))
    {
        let found = fs::metadata(parent).map_err(failed("access", parent))?;
        let search = match (found.uid() == user.uid, found.gid() == user.gid) {
            (true, _) => 0o100,
            (false, true) => 0o010,
            (false, false) => 0o001,
        };
        let inaccessible = DiskError::Inaccessible {
            dir: data_dir.dir.clone(),
            inaccessible: parent.to_owned(),
            user: user.name.clone(),
        };
        anyhow::ensure!(found.mode() & search != 0, inaccessible);
    }
    Ok(())
}

/// The mount points in `fstab` that have nothing mounted on them.
fn unmounted(fstab: &str, root: &Path) -> anyhow::Result<Vec<PathBuf>> {
    // Without /proc the mounts are unknown, so the check is skipped.
    let Some(mounts) = read_text(Path::new("/proc/self/mounts"))? else { return Ok(Vec::new()) };
    let listed = mount_points(fstab).filter_map(|point| Some(root.join(point.strip_prefix("/").ok()?)));
    let resolved = listed.map(|point| point.canonicalize().unwrap_or(point));
    Ok(resolved
        .filter(|point| point != root && mount_points(&mounts).all(|mounted| mounted != *point))
        .collect())
}

/// The second column of a table in the format of fstab(5).
fn mount_points(table: &str) -> impl Iterator<Item = PathBuf> {
    let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    lines.filter_map(|line| line.split_whitespace().nth(1)).map(|point| point.replace(r"\040", " ").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_read_without_comments() {
        let fstab =
            " # UUID=0 /old ext4\n\nUUID=1\t/mnt/my\\040disk  ext4 nofail 0 2\n/swap none swap sw 0 0\n";
        assert!(mount_points(fstab).eq(["/mnt/my disk", "none"].map(PathBuf::from)));
        let root = Path::new("/nowhere");
        assert_eq!(unmounted(&format!("{fstab}UUID=2 / ext4\n"), root).unwrap(), [root.join("mnt/my disk")]);
        assert!(unmounted("proc /proc proc\n", Path::new("/")).unwrap().is_empty());
    }

    #[test]
    fn free_space_is_rounded_down() {
        assert_eq!([0, 7, 1_999_999].map(round_down_to_three_digits), [None, Some(7), Some(1_990_000)]);
    }
}
