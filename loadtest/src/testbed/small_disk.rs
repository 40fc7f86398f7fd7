//! A disk that can be filled: a small tmpfs over a node's data directory. Needs permission to mount.

use anyhow::{Context as _, Result, bail};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The mount option for the file system's size, which is several times the data that a node stores in one run.
const SIZE: &str = "size=1g";
/// The name of the file that uses up the free space.
const BALLAST: &str = "ballast";

/// A mounted file system; unmounted when dropped, with all it holds.
pub(crate) struct SmallDisk {
    dir: PathBuf,
}

fn run(command: &mut Command) -> Result<()> {
    let program = command.get_program().display().to_string();
    let output = command.output().with_context(|| format!("cannot run `{program}`"))?;
    if output.status.success() {
        return Ok(());
    }
    bail!("`{program}` failed: {}", String::from_utf8_lossy(&output.stderr).trim())
}

impl SmallDisk {
    /// Mounts a tmpfs over `dir`, and moves the directory's content into it. The directory must not be in use.
    pub(crate) fn mount(dir: &Path) -> Result<Self> {
        let backup = dir.with_extension("moved");
        std::fs::rename(dir, &backup).with_context(|| dir.display().to_string())?;
        std::fs::create_dir(dir)?;
        if let Err(error) = run(Command::new("mount").args(["-t", "tmpfs", "-o", SIZE, "tmpfs"]).arg(dir)) {
            std::fs::remove_dir(dir)?;
            std::fs::rename(&backup, dir)?;
            return Err(error);
        }
        let disk = Self { dir: dir.to_owned() };
        run(Command::new("cp").arg("-a").arg(backup.join(".")).arg(dir))?;
        std::fs::remove_dir_all(&backup)?;
        Ok(disk)
    }

    /// The mount point.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Uses up all free space by writing a ballast file.
    pub(crate) fn fill(&self) -> Result<()> {
        let path = self.dir.join(BALLAST);
        let mut file = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&path)
            .context("cannot open the ballast file")?;
        let chunk = vec![0; 1 << 20];
        // Writes until ENOSPC.
        while file.write_all(&chunk).is_ok() {}
        Ok(())
    }

    /// Frees the space that `fill` took.
    pub(crate) fn clear(&self) -> Result<()> {
        match std::fs::remove_file(self.dir.join(BALLAST)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).context("cannot delete the ballast file")
            }
            _ => Ok(()),
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg(&self.dir)) {
            eprintln!("warning: {} stays mounted: {error:#}", self.dir.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_disk_keeps_existing_files_fills_up_and_unmounts() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("data");
        std::fs::create_dir(&dir).unwrap();
        std::fs::write(dir.join("kept"), "x").unwrap();
        let Ok(disk) = SmallDisk::mount(&dir) else {
            assert_eq!(std::fs::read(dir.join("kept")).unwrap(), b"x");
            eprintln!("not allowed to mount here: the rest is skipped");
            return;
        };
        assert_eq!(std::fs::read(disk.dir().join("kept")).unwrap(), b"x");
        disk.fill().unwrap();
        assert!(std::fs::write(dir.join("more"), [1; 4096]).is_err());
        disk.clear().unwrap();
        std::fs::write(dir.join("more"), [1; 4096]).unwrap();
        drop(disk);
        assert!(!dir.join("kept").exists());
    }
}
