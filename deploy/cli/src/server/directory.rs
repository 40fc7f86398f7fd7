//! Validates and locks the directory of `hayloft server`. A directory that contains other data is rejected and left unchanged.

use anyhow::{Context as _, bail, ensure};
use hayloft_common::file::{chown_advice, is_foreign};
use hayloft_storage::blocks::MARKER;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::path::Path;

const OWN_ENTRIES: [&str; 2] = ["etc", "var"];

/// Locks the directory against a second server for as long as the returned file stays open.
pub(super) fn lock(dir: &Path, data_dirs: &[std::path::PathBuf]) -> anyhow::Result<File> {
    let dir_name = dir.display();
    ensure!(
        !dir.to_string_lossy().contains("...}"),
        "{dir_name} is MinIO's notation for several disks: give one directory, and each disk with --data; --redundant keeps copies on them"
    );
    let unusable = |error: io::Error| {
        let user = rustix::process::geteuid().as_raw();
        match error.kind() {
            ErrorKind::PermissionDenied => anyhow::anyhow!(
                "user {user} cannot write to {dir_name}. {}. Or use a named volume, or run the container as the directory's owner",
                chown_advice(dir)
            ),
            ErrorKind::ReadOnlyFilesystem => {
                anyhow::anyhow!("{dir_name} is read-only: mount a writable volume there")
            }
            _ => anyhow::anyhow!("cannot use {dir_name}: {error}"),
        }
    };
    refuse_minio(dir)?;
    ensure!(
        !dir.join(MARKER).exists(),
        "{dir_name} is a Hayloft data directory. Keep its files: give it with --data, and another directory to the server"
    );
    fs::create_dir_all(dir).map_err(unusable)?;
    if !dir.join("etc/hayloft").is_dir() {
        for entry in fs::read_dir(dir).map_err(unusable)? {
            refuse_foreign(&entry.map_err(unusable)?.path(), data_dirs)?;
        }
    }
    rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).map_err(|error| unusable(error.into()))?;
    let file = File::options().read(true).open(dir).map_err(unusable)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            bail!("another `hayloft server` runs on {dir_name}: stop it, or choose another directory")
        }
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("cannot lock {dir_name}")),
    }
}

fn refuse_minio(dir: &Path) -> anyhow::Result<()> {
    ensure!(
        !dir.join(".minio.sys").exists(),
        "{} holds MinIO's data, which Hayloft cannot read in place; nothing was changed. Start Hayloft on an empty directory beside \
         MinIO, and copy the buckets with `hayloft import minio`: see \"Migration\" in the manual",
        dir.display()
    );
    Ok(())
}

fn refuse_foreign(entry: &Path, data_dirs: &[std::path::PathBuf]) -> anyhow::Result<()> {
    let name = entry.file_name().unwrap_or_default().to_string_lossy();
    let is_expected = is_foreign(&*name) || OWN_ENTRIES.contains(&&*name);
    if is_expected || !entry.is_dir() || data_dirs.iter().any(|disk| disk.starts_with(entry)) {
        return Ok(());
    }
    refuse_minio(entry)?;
    let advice = if entry.join(MARKER).exists() && !entry.with_file_name("meta").exists() {
        "It holds Hayloft data. Keep its files, and give it with --data"
    } else if entry.with_file_name("meta").exists() {
        "It may belong to a storage node with a shared secret: keep running that with `hayloft storage`"
    } else {
        "Choose an empty directory. Directories do not become buckets: name those in HAYLOFT_BUCKETS"
    };
    bail!("the directory is not empty: it contains {}; nothing was changed. {advice}", entry.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_data_is_refused_and_left_alone() {
        for (name, advice) in [
            (".minio.sys", "import minio"),
            ("disk/.minio.sys", "import minio"),
            ("meta", "shared secret"),
            ("photos", "HAYLOFT_BUCKETS"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir_all(dir.path().join(name)).unwrap();
            assert!(lock(dir.path(), &[]).unwrap_err().to_string().contains(advice), "{name}");
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn fresh_file_system_is_accepted_and_locked_exclusively() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        let _held = lock(dir.path(), &[]).unwrap();
        assert!(lock(dir.path(), &[]).unwrap_err().to_string().contains("another `hayloft server`"));
    }
}
