//! Writes the files of the setup commands atomically and durably, with the ownership that the daemons need.
//!
//! A lock allows only one setup command at a time. If a command fails before calling [`Files::keep_on_failure`], the files that it created are
//! removed, so that a rejected join leaves nothing behind.

use super::paths::{Kind, Paths};
use super::users::{User, UserError, Users};
use hayloft_common::file::{is_foreign, replace_with};
use rustix::fs::{FlockOperation, flock};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown, fchown, lchown};
use std::path::{Path, PathBuf};

#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error("cannot {action} {}: {reason}{}", path.display(), advice(reason))]
    Io { action: &'static str, path: PathBuf, reason: io::Error },
    #[error("another hayloft command is setting up this machine: wait for it to finish, then try again")]
    Busy,
    #[error(transparent)]
    User(#[from] UserError),
}

fn advice(reason: &io::Error) -> &'static str {
    if reason.kind() == io::ErrorKind::PermissionDenied && !rustix::process::geteuid().is_root() {
        ". Run this command with sudo, or choose a directory of your own with --dir"
    } else {
        ""
    }
}

pub(super) fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError {
    move |reason| FileError::Io { action, path: path.to_owned(), reason }
}

/// `None` if there is no such file.
pub(super) fn read_text(path: &Path) -> Result<Option<String>, FileError> {
    match hayloft_common::text::read_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).map_err(failed("read", path)),
    }
}

pub(super) fn exists(path: &Path) -> Result<bool, FileError> {
    path.try_exists().map_err(failed("access", path))
}

/// The owner and mode of a file.
#[derive(Clone, Copy)]
pub(super) enum Access {
    /// Readable by the daemon's group, and writable only by root.
    Config(Kind),
    /// Owned by the daemon's user, and private to it.
    State(Kind),
}

pub(super) struct Files {
    pub(super) users: Users,
    paths: Paths,
    /// The parent of all configuration directories. Named instances lock it, so that two cannot choose the same ports or disks at once.
    _instances_lock: Option<File>,
    /// The open configuration directory. It is locked as soon as it exists.
    lock: Option<File>,
    /// The paths to remove if the command fails, in order of creation.
    created: Vec<PathBuf>,
    written: Vec<PathBuf>,
}

impl Files {
    /// Locks the configuration directory if it exists, without writing anything. Call it before reading the machine's state.
    pub(super) fn lock(paths: &Paths) -> Result<Self, FileError> {
        let (config_dir, parent) = (paths.config_dir(), paths.at("etc"));
        let locks_parent = paths.instance.name().is_some() && exists(&parent)?;
        Ok(Self {
            _instances_lock: locks_parent.then(|| lock_dir(&parent)).transpose()?,
            users: Users::read(paths)?,
            lock: exists(&config_dir)?.then(|| lock_dir(&config_dir)).transpose()?,
            paths: paths.clone(),
            created: Vec::new(),
            written: Vec::new(),
        })
    }

    /// Creates the users and the configuration directory if they are missing, and locks the directory.
    pub(super) fn begin(&mut self) -> Result<(), FileError> {
        if matches!(self.users, Users::Missing) {
            self.users = Users::create(&self.paths)?;
        }
        let dir = self.paths.config_dir();
        if self.lock.is_none() {
            self.create_parents(&dir)?;
            match self.create_dir(&dir, 0o750) {
                Err(FileError::Io { reason, .. }) if reason.kind() == io::ErrorKind::AlreadyExists => {
                    return Err(FileError::Busy);
                }
                created => created?,
            }
            self.lock = Some(lock_dir(&dir)?);
        }
        chown(&dir, None, self.users.of(Kind::Storage).map(|user| user.gid))
            .map_err(failed("set the group of", &dir))
    }

    /// Creates a directory for a daemon, or makes the daemon's user the owner of an existing one.
    pub(super) fn state_dir(&mut self, dir: &Path, kind: Kind) -> Result<(), FileError> {
        if !exists(dir)? {
            self.create_parents(dir)?;
            self.create_dir(dir, 0o700)?;
        }
        let Some(&User { uid, gid, .. }) = self.users.of(kind) else { return Ok(()) };
        if fs::metadata(dir).map_err(failed("access", dir))?.uid() == uid {
            return Ok(());
        }
        chown(dir, Some(uid), Some(gid)).map_err(failed("set the owner of", dir))
    }

    /// Recursively gives a daemon ownership of a directory's contents, because its user ID differs between installations. Symbolic links are skipped,
    /// so that an untrusted disk cannot give the daemon files outside the directory.
    pub(super) fn chown_recursive(&self, dir: &Path, kind: Kind) -> Result<(), FileError> {
        let Some(&User { uid, gid, .. }) = self.users.of(kind) else { return Ok(()) };
        for entry in fs::read_dir(dir).map_err(failed("list", dir))? {
            let path = entry.map_err(failed("list", dir))?.path();
            let found = path.symlink_metadata().map_err(failed("access", &path))?;
            if found.is_symlink() || path.file_name().is_some_and(is_foreign) {
                continue;
            }
            if found.is_dir() {
                self.chown_recursive(&path, kind)?;
            }
            if found.uid() != uid {
                lchown(&path, Some(uid), Some(gid)).map_err(failed("set the owner of", &path))?;
            }
        }
        Ok(())
    }

    pub(super) fn create_parents(&mut self, dir: &Path) -> Result<(), FileError> {
        let missing: Vec<&Path> = dir.ancestors().skip(1).take_while(|parent| !parent.exists()).collect();
        missing.into_iter().rev().try_for_each(|parent| self.create_dir(parent, 0o755))
    }

    fn create_dir(&mut self, dir: &Path, mode: u32) -> Result<(), FileError> {
        DirBuilder::new().mode(mode).create(dir).map_err(failed("create", dir))?;
        self.created.push(dir.to_owned());
        // The umask may have removed permissions that the services need.
        fs::set_permissions(dir, Permissions::from_mode(mode))
            .or_else(unless_modes_are_fixed)
            .and_then(|()| sync_parent(dir))
            .map_err(failed("create", dir))
    }

    /// Creates or replaces a file.
    pub(super) fn write(&mut self, path: &Path, content: &[u8], access: Access) -> Result<(), FileError> {
        let (Access::Config(kind) | Access::State(kind)) = access;
        let (uid, gid) = self.users.of(kind).map(|user| (user.uid, user.gid)).unzip();
        let (mode, uid) = match access {
            Access::Config(_) => (0o640, None),
            Access::State(_) => (0o600, uid),
        };
        let is_new = !exists(path)?;
        replace(path, content, mode, uid, gid).map_err(failed("write", path))?;
        self.created.extend(is_new.then(|| path.to_owned()));
        self.written.push(path.to_owned());
        Ok(())
    }

    /// Replaces the content of a file, preserving its owner and mode. A symbolic link is followed, not replaced.
    pub(super) fn edit(&mut self, path: &Path, content: &[u8]) -> Result<(), FileError> {
        edit_keeping_owner(path, content).map_err(failed("write", path))?;
        self.written.push(path.to_owned());
        Ok(())
    }

    /// Keeps what was created so far, even if the command fails.
    pub(super) fn keep_on_failure(&mut self) {
        self.created.clear();
    }

    /// Calls [`Self::keep_on_failure`], and returns a line for each file written since the last commit.
    pub(super) fn commit(&mut self) -> Vec<String> {
        self.keep_on_failure();
        self.written.drain(..).map(|path| format!("wrote {}", path.display())).collect()
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        for path in self.created.iter().rev() {
            // Cleanup errors are ignored: the command is already failing, and its next run reuses any leftover files.
            let _ = fs::remove_file(path).or_else(|_| fs::remove_dir(path));
        }
    }
}

fn lock_dir(dir: &Path) -> Result<File, FileError> {
    let file = File::options().read(true).open(dir).map_err(failed("open", dir))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(FileError::Busy),
        Err(error) => Err(failed("lock", dir)(error.into())),
    }
}

pub(super) fn remove(path: &Path) -> Result<(), FileError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| sync_parent(path)).map_err(failed("remove", path)),
    }
}

/// As [`Files::edit`], without the lock.
pub(crate) fn edit_keeping_owner(path: &Path, content: &[u8]) -> io::Result<()> {
    let target = path.canonicalize()?;
    let old = fs::metadata(&target)?;
    replace(&target, content, old.mode() & 0o7777, Some(old.uid()), Some(old.gid()))
}

/// Replaces a file atomically. The owner is set before the file is renamed into place, so that no crash leaves a file that the services
/// cannot read.
pub(super) fn replace(
    path: &Path,
    content: &[u8],
    mode: u32,
    uid: Option<u32>,
    gid: Option<u32>,
) -> io::Result<()> {
    replace_with(path, content, |file| {
        fchown(file, uid, gid)?;
        file.set_permissions(Permissions::from_mode(mode)).or_else(unless_modes_are_fixed)
    })
}

/// A file system with fixed modes refuses even the creator of a file. The check for private files reports the result.
fn unless_modes_are_fixed(error: io::Error) -> io::Result<()> {
    if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported) {
        Ok(())
    } else {
        Err(error)
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    File::options().read(true).open(path.parent().unwrap_or(path))?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::instance::Instance;

    #[test]
    fn a_failed_command_removes_only_what_it_created_since_the_last_keep() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(dir.path(), &Instance::default()).unwrap();
        let mut files = Files::lock(&paths).unwrap();
        files.begin().unwrap();
        files.write(&paths.admin_token(), b"token", Access::Config(Kind::Gateway)).unwrap();
        files.keep_on_failure();
        files.write(&paths.admin_token(), b"other", Access::Config(Kind::Gateway)).unwrap();
        files.state_dir(&paths.metadata_dir(), Kind::Storage).unwrap();
        files.write(&paths.first_layout(), b"1", Access::State(Kind::Storage)).unwrap();
        drop(files);
        assert!(paths.admin_token().exists() && !paths.at("var").exists());
    }

    #[test]
    fn concurrent_setup_commands_fail_as_busy() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(dir.path(), &Instance::default()).unwrap();
        let (mut first, mut second) = (Files::lock(&paths).unwrap(), Files::lock(&paths).unwrap());
        first.begin().unwrap();
        assert!(matches!(second.begin(), Err(FileError::Busy)));
        assert!(matches!(Files::lock(&paths), Err(FileError::Busy)));
    }

    #[test]
    fn an_edit_keeps_the_mode_and_follows_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let (file, link) = (dir.path().join("file"), dir.path().join("link"));
        fs::write(&file, "old").unwrap();
        fs::set_permissions(&file, Permissions::from_mode(0o604)).unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        Files::lock(&Paths::new(dir.path(), &Instance::default()).unwrap())
            .unwrap()
            .edit(&link, b"new")
            .unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"new");
        assert!(link.is_symlink() && fs::metadata(&file).unwrap().mode() & 0o777 == 0o604);
    }
}
