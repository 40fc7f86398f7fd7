//! File helpers: range reads and permissions.

use std::fs::File;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// Up to `len` bytes from `offset` on; fewer only at the end of the file. They are read into memory that was not cleared first:
/// for large blocks that is a sixth of the work.
pub fn read_range(file: &File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let at = offset + bytes.len() as u64;
        match rustix::io::pread(file, rustix::buffer::spare_capacity(&mut bytes), at) {
            Ok(0) => break,
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    // The allocator may have returned more capacity than requested.
    bytes.truncate(len);
    Ok(bytes)
}

/// From now on this process makes files that only its user and nobody else can open. First thing in a program: the metadata
/// holds the secrets of all access keys.
pub fn keep_private() {
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
}

/// Removes the permissions of other users from a directory (`chmod o-rwx`).
pub fn remove_world_access(dir: &Path) -> io::Result<()> {
    const OTHERS: u32 = 0o007;
    let mode = std::fs::metadata(dir)?.permissions().mode();
    if mode & OTHERS == 0 {
        return Ok(());
    }
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode & 0o7777 & !OTHERS))
}
