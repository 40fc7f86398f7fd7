//! Finds the disks below a directory. Partitions, logical volumes, btrfs subvolumes and ZFS datasets of one disk all have different device
//! numbers. Only `/proc` and `/sys` are read, so no disk wakes up.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Bounds the walk through stacked devices (LVM on LUKS on RAID on partitions).
const MAX_DEPTH: u32 = 16;

/// Where a directory is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backing {
    /// Equal for directories that share their free space.
    pub volume: String,
    /// The kernel's names of whole disks, such as `sda`. Empty if they are unknown, as below ZFS, NFS or FUSE.
    pub disks: BTreeSet<String>,
}

impl Backing {
    /// Examines `dir`, or its nearest ancestor that exists.
    pub fn of(dir: &Path) -> io::Result<Self> {
        let dir =
            std::path::absolute(dir)?.ancestors().find_map(|dir| dir.canonicalize().ok()).unwrap_or_default();
        // Without /proc, only the device number is known.
        let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
        Ok(Self::find(
            Path::new("/sys"),
            &device_number(&dir)?,
            mount_of(&String::from_utf8_lossy(&mounts), &dir),
        ))
    }

    fn find(sys: &Path, number: &str, mount: Option<(&str, &str)>) -> Self {
        let (volume, devices) = match mount {
            Some(("btrfs", source)) => (source, btrfs_devices(sys, source).unwrap_or_default()),
            Some(("zfs", source)) => (source.split('/').next().unwrap_or(source), Vec::new()),
            _ => (number, vec![sys.join("dev/block").join(number)]),
        };
        let disks = devices
            .iter()
            .map(|device| whole_disks(device))
            .collect::<io::Result<Vec<_>>>()
            .unwrap_or_default();
        Self { volume: volume.to_owned(), disks: disks.iter().flatten().map(|disk| name_of(disk)).collect() }
    }

    /// Whether one failure is known to hit both.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.volume == other.volume || !self.disks.is_disjoint(&other.disks)
    }
}

/// `MAJOR:MINOR` of the file system that holds `dir`.
pub(super) fn device_number(dir: &Path) -> io::Result<String> {
    let device = rustix::fs::stat(dir)?.st_dev;
    Ok(format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device)))
}

pub(super) fn name_of(device: &Path) -> String {
    device.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The type and source of the mount that holds `dir`, from a table in the format of proc_pid_mountinfo(5).
fn mount_of<'a>(table: &'a str, dir: &Path) -> Option<(&'a str, &'a str)> {
    let parse = |line: &'a str| {
        let point = line.split(' ').nth(4)?.replace(r"\040", " ");
        let mut fields = line.split_once(" - ")?.1.split(' ');
        dir.starts_with(&point).then_some((point.len(), (fields.next()?, fields.next()?)))
    };
    table.lines().filter_map(parse).max_by_key(|(length, _)| *length).map(|(_, mount)| mount)
}

fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

/// All devices of the btrfs file system that includes `source`. They are matched by name, because a container has no `/dev` entries for them.
fn btrfs_devices(sys: &Path, source: &str) -> Option<Vec<PathBuf>> {
    let name = name_of(&fs::canonicalize(source).unwrap_or_else(|_| source.into()));
    let is_source = |device: &PathBuf| {
        name_of(device) == name
            || fs::read_to_string(device.join("dm/name")).is_ok_and(|mapped| mapped.trim() == name)
    };
    let all = entries(&sys.join("fs/btrfs")).ok()?;
    all.iter()
        .filter_map(|system| entries(&system.join("devices")).ok())
        .find(|devices| devices.iter().any(is_source))
}

/// The sysfs entries of the disks below the sysfs entry `device`.
pub(super) fn whole_disks(device: &Path) -> io::Result<Vec<PathBuf>> {
    let (mut pending, mut disks) = (vec![(device.to_owned(), 0)], Vec::new());
    while let Some((device, depth)) = pending.pop() {
        if depth == MAX_DEPTH {
            return Err(io::Error::other("too many stacked devices"));
        }
        let mut device = device.canonicalize()?;
        if device.join("partition").exists() {
            device.pop();
        }
        let members = entries(&device.join("slaves"))?;
        if members.is_empty() {
            disks.push(device);
        }
        pending.extend(members.into_iter().map(|member| (member, depth + 1)));
    }
    Ok(disks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_volumes_subvolumes_and_datasets_lead_to_their_disks() {
        let sys = tempfile::tempdir().unwrap();
        let at = |path| sys.path().join(path);
        for dir in
            ["sda/slaves", "sda/sda1/partition", "sda/sda2/partition", "sdb/slaves", "sdc/slaves", "dm-0/dm"]
        {
            fs::create_dir_all(at(dir)).unwrap();
        }
        fs::write(at("dm-0/dm/name"), "vg-pool\n").unwrap();
        for (link, target) in [
            ("dev/block/8:1", "sda/sda1"),
            ("dev/block/8:32", "sdc"),
            ("dm-0/slaves/sda2", "sda/sda2"),
            ("fs/btrfs/id/devices/dm-0", "dm-0"),
            ("fs/btrfs/id/devices/sdb", "sdb"),
        ] {
            fs::create_dir_all(at(link).parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(at(target), at(link)).unwrap();
        }
        let mounts = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:40 /a /my\\040pool rw shared:1 - btrfs /dev/mapper/vg-pool rw\n\
                      3 1 0:50 / /z1 rw - zfs tank/a rw\n4 1 0:51 / /z2 rw - zfs tank/b rw\n5 1 8:32 / /c rw - xfs /dev/sdc rw";
        let [root, pool, first, second, other] =
            [("8:1", "/z"), ("0:41", "/my pool/b"), ("0:50", "/z1"), ("0:51", "/z2"), ("8:32", "/c")]
                .map(|(number, dir)| Backing::find(sys.path(), number, mount_of(mounts, Path::new(dir))));
        assert!(pool.disks.iter().eq(["sda", "sdb"]) && first.disks.is_empty());
        assert!(root.overlaps(&pool) && first.overlaps(&second) && !other.overlaps(&pool));
    }
}
