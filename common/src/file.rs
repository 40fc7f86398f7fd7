//! File helpers: range reads, atomic replacement, permissions and foreign names.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

/// The name of the file that marks a directory as a node's data disk.
pub const DISK_MARKER: &str = "hayloft-disk";

/// Whether a file system, a NAS or a desktop creates entries of this name by itself, such as `@eaDir`, `#recycle` or `.nfs0001`.
/// They may appear in any directory, and hold no data of an object store.
pub fn is_foreign(name: impl AsRef<OsStr>) -> bool {
    const NAMES: [&str; 9] = [
        "lost+found",
        "System Volume Information",
        "Recycler",
        "Thumbs.db",
        "ehthumbs.db",
        "desktop.ini",
        "Network Trash Folder",
        "Temporary Items",
        "Icon\r",
    ];
    let name = name.as_ref().to_string_lossy();
    name.starts_with(['.', '@', '#', '$']) && name != ".minio.sys"
        || name.contains("@Syno")
        || NAMES.iter().any(|known| known.eq_ignore_ascii_case(&name))
}

/// The entries of a directory that are not [foreign](is_foreign).
pub fn list_own(dir: &Path) -> io::Result<Vec<std::fs::DirEntry>> {
    std::fs::read_dir(dir)?
        .filter(|entry| !entry.as_ref().is_ok_and(|entry| is_foreign(entry.file_name())))
        .collect()
}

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

/// Removes the permissions of other users from a file or directory (`chmod o-rwx`).
pub fn remove_world_access(dir: &Path) -> io::Result<()> {
    const OTHERS: u32 = 0o007;
    let mode = std::fs::metadata(dir)?.permissions().mode();
    if mode & OTHERS == 0 {
        return Ok(());
    }
    std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode & 0o7777 & !OTHERS))
}

/// Says how to give a directory to the user of this process.
pub fn chown_advice(dir: &Path) -> String {
    let (user, dir) = (rustix::process::geteuid().as_raw(), crate::text::shell_word(dir));
    format!(
        "Make this user its owner: run `chown -R {user} {dir}` as root; for a container, do that on the host, with the host's path"
    )
}
