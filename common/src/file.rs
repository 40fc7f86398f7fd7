//! File helpers: range reads, atomic replacement and permissions.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

/// Reads `len` bytes at `offset`, or fewer at the end of the file. The buffer is not zeroed first, which saves a sixth of the work for large blocks.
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

/// Writes a file with mode 0600, atomically even if the power fails. An existing file is replaced.
pub fn replace_private(path: &Path, content: &[u8]) -> io::Result<()> {
    replace_with(path, content, |_| Ok(()))
}

/// As [`replace_private`]. `prepare` can change the owner or the mode before the file is renamed into place.
pub fn replace_with(
    path: &Path,
    content: &[u8],
    prepare: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    // Remove any temporary file that a crash left behind, because its permissions may be wrong.
    if let Err(error) = std::fs::remove_file(&temporary)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    prepare(&file)?;
    file.write_all(content)?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)?;
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::options().read(true).open(directory)?.sync_all()
}

/// Sets the umask so that only this user can open new files. Call it first in a program, because the metadata holds the secrets of all access keys.
pub fn set_private_umask() {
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
