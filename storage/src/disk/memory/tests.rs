//! The faults of the simulated disk.

use super::*;

#[test]
fn wipe_empties_the_disk_but_open_handles_stay_usable() {
    let disk = MemoryDisk::new("d");
    let file = disk.create("f").unwrap();
    file.write_at(b"abc", 0).unwrap();
    disk.wipe();
    assert!(disk.files().is_empty() && disk.open("f", Access::Read).is_err());
    assert_eq!(file.len().unwrap(), 3);
    disk.crash(1);
    assert!(disk.files().is_empty() && disk.exists("").unwrap());
}

#[test]
fn unplugged_disk_fails_all_operations() {
    let disk = MemoryDisk::new("d");
    let file = disk.create("f").unwrap();
    disk.unplug();
    assert!(file.write_at(b"a", 0).is_err() && file.sync().is_err() && disk.list("").is_err());
    disk.crash(1);
    assert!(disk.create("g").is_err());
    disk.plug_in();
    assert!(disk.create("g").is_ok() && file.len().is_err());
}
