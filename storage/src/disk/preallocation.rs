//! Decides whether a data directory gets preallocated (zero-filled) segments.
//!
//! Preallocation writes every byte twice. It helps only if syncs cost seeks and data overwrites the zeros in place, which requires a rotating disk
//! and a file system without copy-on-write. Unidentified devices and file systems count as unsuitable.

use super::devices::{device_number, name_of, whole_disks};
use std::fs;
use std::io;
use std::path::Path;

/// `statfs` magic numbers of ext2/3/4 and XFS.
const IN_PLACE_FILE_SYSTEMS: [u32; 2] = [0xef53, 0x5846_5342];
/// Parts of the vendor and model names of emulated SCSI and ATA disks, in lower case.
const HYPERVISORS: [&str; 7] = ["qemu", "vmware", "vbox", "virtual", "google", "blockvolume", "xen"];

/// Why preallocation does not suit a directory.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unsuitable {
    #[error("the file system is neither ext4 nor XFS")]
    FileSystem,
    #[error("{0} is not a rotating disk")]
    Flash(String),
    #[error("{0} is a virtual or removable device, whose claim to rotate is unreliable")]
    Virtual(String),
    #[error("the device cannot be identified: {0}")]
    Unknown(String),
}

impl From<io::Error> for Unsuitable {
    fn from(error: io::Error) -> Self {
        Self::Unknown(error.to_string())
    }
}

/// Examines the file system and the devices under `dir`. Reads only sysfs, so it wakes no disk.
pub(super) fn examine(dir: &Path) -> Result<(), Unsuitable> {
    let file_system = rustix::fs::statfs(dir).map_err(io::Error::from)?.f_type;
    // The field's type differs between platforms; the magic numbers have 32 bits.
    decide(i128::from(file_system) as u32, &Path::new("/sys/dev/block").join(device_number(dir)?))
}

fn decide(file_system: u32, device: &Path) -> Result<(), Unsuitable> {
    if !IN_PLACE_FILE_SYSTEMS.contains(&file_system) {
        return Err(Unsuitable::FileSystem);
    }
    // One SSD in a mirror or a cache is enough to fail, since it would take the double writes.
    whole_disks(device)?.iter().try_for_each(|disk| require_hard_disk(disk))
}

fn require_hard_disk(device: &Path) -> Result<(), Unsuitable> {
    let name = name_of(device);
    if fs::read_to_string(device.join("queue/rotational"))?.trim() != "1" {
        return Err(Unsuitable::Flash(name));
    }
    // Not every driver has these attributes.
    let attribute = |name| fs::read_to_string(device.join(name)).unwrap_or_default().trim().to_lowercase();
    let product = format!("{} {}", attribute("device/vendor"), attribute("device/model"));
    // Hard disks are `sd*`. Drivers such as virtio and nbd, and USB sticks, report "rotational" by default.
    let is_physical = name.starts_with("sd") && !HYPERVISORS.iter().any(|word| product.contains(word));
    if is_physical && attribute("removable") != "1" { Ok(()) } else { Err(Unsuitable::Virtual(name)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXT4: u32 = 0xef53;

    /// A sysfs tree with one device of each kind.
    fn sysfs() -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        let write = |path: String, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        let devices: [(&str, &str, &str, &[&str]); 12] = [
            ("sda", "1", "WDC WD40EFRX", &[]),
            ("sdb", "1", "ST8000VN004", &[]),
            ("sdc", "0", "Samsung SSD 870", &[]),
            ("sdd", "1", "QEMU HARDDISK", &[]),
            ("sde", "1", "Cruzer Blade", &[]),
            ("nvme0n1", "0", "", &[]),
            ("mmcblk0", "0", "", &[]),
            ("vda", "1", "", &[]),
            ("md0", "1", "", &["sda/sda1", "sdb"]),
            ("md1", "1", "", &["sda/sda1", "sdc/sdc1"]),
            ("dm-0", "0", "", &["md0"]),
            ("dm-1", "1", "", &["dm-1"]),
        ];
        for (name, rotational, model, members) in devices {
            write(format!("{name}/queue/rotational"), rotational);
            write(format!("{name}/device/model"), model);
            write(format!("{name}/removable"), if name == "sde" { "1" } else { "0" });
            write(format!("{name}/{name}1/partition"), "1");
            let slaves = root.path().join(name).join("slaves");
            fs::create_dir(&slaves).unwrap();
            for (i, member) in members.iter().enumerate() {
                std::os::unix::fs::symlink(root.path().join(member), slaves.join(i.to_string())).unwrap();
            }
        }
        root
    }

    #[test]
    fn only_physical_hard_disks_are_suitable_however_they_are_stacked() {
        let root = sysfs();
        let decide_for = |device: &str| decide(EXT4, &root.path().join(device));
        for device in ["sda", "sda/sda1", "md0", "md0/md01", "dm-0"] {
            assert_eq!(decide_for(device), Ok(()), "{device}");
        }
        for (device, disk) in
            [("sdc/sdc1", "sdc"), ("nvme0n1", "nvme0n1"), ("mmcblk0", "mmcblk0"), ("md1", "sdc")]
        {
            assert_eq!(decide_for(device), Err(Unsuitable::Flash(disk.into())));
        }
        for device in ["vda", "sdd", "sde"] {
            assert_eq!(decide_for(device), Err(Unsuitable::Virtual(device.into())));
        }
        for device in ["missing", "dm-1"] {
            assert!(matches!(decide_for(device), Err(Unsuitable::Unknown(_))), "{device}");
        }
    }

    #[test]
    fn only_ext4_and_xfs_are_suitable() {
        let root = sysfs();
        let disk = root.path().join("sda");
        assert_eq!(decide(u32::from_be_bytes(*b"XFSB"), &disk), Ok(()));
        let (btrfs, zfs, f2fs, fuse, nfs) = (0x9123_683e, 0x2fc1_2fc1, 0xf2f5_2010, 0x6573_5546, 0x6969);
        for file_system in [btrfs, zfs, f2fs, fuse, nfs] {
            assert_eq!(decide(file_system, &disk), Err(Unsuitable::FileSystem));
        }
    }
}
