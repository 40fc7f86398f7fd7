//! File operations below an open directory that never follow a symbolic link and never replace a file.

use super::names::Rules;
use rustix::fs::{self, AtFlags, Mode, OFlags, RenameFlags};
use rustix::io::Errno;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

const MAX_NAME: u64 = 255;

pub(super) struct Directory(pub(super) File);

impl Directory {
    /// Opens the directory at `path`. A missing one is created with mode 0700, because it receives decrypted data.
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        File::options().read(true).open(path).map(Self)
    }

    /// Opens an entry of this directory. `NONBLOCK` keeps a named pipe from stalling the command.
    pub(super) fn open(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(fs::openat(&self.0, name, flags, Mode::from_raw_mode(0o666))?.into())
    }

    /// Opens the directory at a relative path, and creates any missing components.
    pub(super) fn subdirectory(&self, path: &str) -> io::Result<Self> {
        path.split('/').try_fold(Self(self.0.try_clone()?), |parent, name| {
            match parent.open(name, OFlags::DIRECTORY) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    fs::mkdirat(&parent.0, name, Mode::from_raw_mode(0o777))?;
                    parent.open(name, OFlags::DIRECTORY).map(Self)
                }
                opened => opened.map(Self),
            }
        })
    }

    /// Opens the parent directory of a relative path, and returns it with the path's last component.
    pub(super) fn parent_of<'a>(&self, path: &'a str) -> io::Result<(Self, &'a str)> {
        let (parent, name) = path.rsplit_once('/').unwrap_or((".", path));
        Ok((self.subdirectory(parent)?, name))
    }

    pub(super) fn stat(&self, name: &str) -> io::Result<Option<fs::Stat>> {
        match fs::statat(&self.0, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(None),
            stat => Ok(Some(stat?)),
        }
    }

    /// Removes a file, if it exists.
    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        match fs::unlinkat(&self.0, name, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// Removes all files of this directory.
    pub(super) fn clear(&self) -> io::Result<()> {
        for entry in fs::Dir::read_from(&self.0)? {
            match &*entry?.file_name().to_string_lossy() {
                "." | ".." => {}
                name => self.remove(name)?,
            }
        }
        Ok(())
    }

    /// Moves a file, unless the new name exists.
    pub(super) fn move_to(&self, name: &str, to: &Self, new_name: &str) -> io::Result<()> {
        match fs::renameat_with(&self.0, name, &to.0, new_name, RenameFlags::NOREPLACE) {
            // NFS and many FUSE file systems do not support `RENAME_NOREPLACE`, so check for the destination separately.
            Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => match to.stat(new_name)? {
                None => Ok(fs::renameat(&self.0, name, &to.0, new_name)?),
                Some(_) => Err(Errno::EXIST.into()),
            },
            moved => Ok(moved?),
        }
    }

    /// Detects the file system's restrictions on names by creating test files. This directory must be empty.
    pub(super) fn probe(&self) -> io::Result<Rules> {
        let create = |name| self.open(name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL).map(drop);
        let is_refused = |name| match create(name) {
            Err(error) if is_full(&error) => Err(error),
            created => Ok(created.is_err()),
        };
        create("probe")?;
        let rules = Rules {
            max_name: Some(fs::fstatvfs(&self.0)?.f_namemax)
                .filter(|max| *max > 0)
                .map_or(MAX_NAME, |max| max.min(MAX_NAME)) as usize,
            ignores_case: is_refused("PROBE")?,
            is_restricted: is_refused("probe.")? || is_refused("probe:?\\")?,
        };
        self.clear()?;
        Ok(rules)
    }
}

pub(super) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
