//! Finds the storage nodes' directories, and verifies one node's blocks by removing the data directories of all others.

use super::Testbed;
use super::small_disk::SmallDisk;
use super::verify::{Verified, verify};
use crate::cluster::Daemon;
use crate::workload::{Keys, WorkloadContext};
use anyhow::{Context as _, Result, bail};
use std::path::{Path, PathBuf};

fn settings(config: &Path) -> Result<toml::Table> {
    let text =
        std::fs::read_to_string(config).with_context(|| format!("cannot read {}", config.display()))?;
    text.parse().with_context(|| config.display().to_string())
}

/// The data directories that a storage node's configuration names.
pub fn data_dirs(config: &Path) -> Result<Vec<PathBuf>> {
    let dirs: Vec<PathBuf> = match settings(config)?.get("data_dir") {
        Some(toml::Value::String(path)) => vec![path.into()],
        Some(toml::Value::Array(list)) => {
            let path = |entry: &toml::Value| match entry {
                toml::Value::String(path) => Some(PathBuf::from(path)),
                entry => entry.get("path").and_then(toml::Value::as_str).map(PathBuf::from),
            };
            list.iter().filter_map(path).collect()
        }
        _ => Vec::new(),
    };
    if dirs.is_empty() {
        bail!("{} has no data_dir", config.display());
    }
    Ok(dirs)
}

/// The metadata directory that a storage node's configuration names.
pub fn metadata_dir(config: &Path) -> Result<PathBuf> {
    let settings = settings(config)?;
    let dir = settings.get("metadata_dir").and_then(toml::Value::as_str);
    dir.map(PathBuf::from).with_context(|| format!("{} has no metadata_dir", config.display()))
}

/// Deletes a directory recursively, retrying if a process writes into it concurrently.
pub fn delete_dir(dir: &Path) -> Result<()> {
    let mut attempts = 0;
    loop {
        match std::fs::remove_dir_all(dir) {
            Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty && attempts < 100 => {
                attempts += 1;
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            other => return other.with_context(|| format!("cannot delete {}", dir.display())),
        }
    }
}

/// All files under `dir`, added to `files`.
pub fn collect_files(dir: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            collect_files(&entry.path(), files)?;
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
    Ok(())
}

impl Testbed {
    /// Mounts a small tmpfs over the first data directory of the first node, so that tests can fill that disk.
    pub(crate) async fn mount_small_disk(&mut self) -> Result<()> {
        let node = Daemon::storage(0);
        let dirs = data_dirs(&self.processes.member(node)?.config)?;
        self.processes.stop(node).await?;
        let disk = SmallDisk::mount(&dirs[0]);
        self.ensure_started(&[node]).await?;
        self.small_disk = Some(disk?);
        Ok(())
    }
}

/// The path to which a data directory is temporarily moved.
fn unmounted_path(dir: &Path) -> PathBuf {
    dir.with_extension("aside")
}

/// Proves that the node `target` has every block: verifies the keys while all other nodes run without their data directories.
pub async fn verify_from_node(
    bed: &mut Testbed,
    target: Daemon,
    ctx: &WorkloadContext,
    keys: &Keys,
    monotonic: bool,
) -> Result<Verified> {
    let unmount = |dir: &Path| {
        std::fs::rename(dir, unmounted_path(dir)).with_context(|| dir.display().to_string())?;
        // An unmounted disk leaves an empty mount point.
        Ok(std::fs::create_dir(dir)?)
    };
    let mount = |dir: &Path| {
        std::fs::remove_dir(dir).with_context(|| format!("{} was written to", dir.display()))?;
        Ok(std::fs::rename(unmounted_path(dir), dir)?)
    };
    restart_others(bed, target, unmount).await?;
    let verified = verify(bed, ctx, keys, monotonic).await;
    restart_others(bed, target, mount).await?;
    verified
}

/// Stops all storage nodes except `target`, changes each of their data directories, and starts them again.
async fn restart_others(
    bed: &mut Testbed,
    target: Daemon,
    change: impl Fn(&Path) -> Result<()>,
) -> Result<()> {
    let mut others = bed.processes.storage();
    others.retain(|node| *node != target);
    for node in &others {
        bed.processes.stop(*node).await?;
        data_dirs(&bed.processes.member(*node)?.config)?.iter().try_for_each(|dir| change(dir))?;
    }
    bed.ensure_started(&others).await?;
    bed.healthy().await.map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_found_in_both_forms() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("storage.toml");
        for text in ["data_dir = \"/d\"", "data_dir = [{ path = \"/d\", capacity = \"1GiB\" }]"] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(data_dirs(&path).unwrap(), [PathBuf::from("/d")]);
        }
        std::fs::write(&path, "metadata_dir = \"/m\"").unwrap();
        assert_eq!(metadata_dir(&path).unwrap(), Path::new("/m"));
        assert!(data_dirs(&path).is_err());
    }
}
