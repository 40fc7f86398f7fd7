//! Undoes what happened to a server's directory while it was stopped: a move, or new modes or owners.

use crate::local::{GATEWAY_CONFIG, RECOVERY_KEY, STORAGE_CONFIG};
use anyhow::{Context as _, ensure};
use hayloft_common::config::StorageConfig;
use hayloft_common::config::relocation::{LOCATION_FILE, Relocation};
use hayloft_common::file::{chown_advice, list_own, remove_world_access, replace_private};
use hayloft_storage::blocks::MARKER;
use rustix::fs::{Access, access};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const CONFIG_DIR: &str = "etc/hayloft";
const GATEWAY_DIR: &str = "var/lib/hayloft-gateway";
const METADATA_DIR: &str = "var/lib/hayloft/meta";

/// Refuses files of another user, as one start as root leaves them. The node would take them for a disk's failure.
pub(super) fn check_owners(dir: &Path) -> anyhow::Result<()> {
    let mut pending = [(CONFIG_DIR, Access::READ_OK), ("var", Access::READ_OK | Access::WRITE_OK)]
        .map(|(top, needed)| (dir.join(top), needed))
        .to_vec();
    while let Some((path, needed)) = pending.pop() {
        ensure!(
            access(&path, needed) != Err(rustix::io::Errno::ACCESS),
            "cannot use {}, which belongs to another user or is read-only. {}",
            path.display(),
            chown_advice(dir)
        );
        // `blocks` can hold millions of files. The daemons report whatever else cannot be listed.
        if !path.ends_with("blocks") && !path.is_symlink() {
            pending.extend(list_own(&path).iter().flatten().map(|entry| (entry.path(), needed)));
        }
    }
    Ok(())
}

/// Takes other users' access to the keys away. Returns a warning if the file system does not allow that.
pub(super) fn restrict_modes(dir: &Path) -> Option<String> {
    let private =
        [CONFIG_DIR, GATEWAY_DIR, "var/lib/hayloft", METADATA_DIR, RECOVERY_KEY, "etc/hayloft/admin_token"]
            .map(|path| dir.join(path));
    let keys = [dir.join(GATEWAY_DIR).join("gateway_key.pem"), dir.join(METADATA_DIR).join("node_key.pem")];
    let is_exposed = |path: &PathBuf| path.metadata().is_ok_and(|found| found.mode() & 0o007 != 0);
    let exposed: Vec<PathBuf> = private.into_iter().chain(keys).filter(is_exposed).collect();
    let remaining: Vec<_> =
        exposed.iter().filter(|path| remove_world_access(path).is_err() || is_exposed(path)).collect();
    if remaining.is_empty() && exposed.iter().any(|path| path.is_file()) {
        eprintln!(
            "Warning: other users could read the keys in {}. Their modes are corrected.",
            dir.display()
        );
    }
    remaining.iter().find(|path| path.is_file()).map(|path| {
        format!(
            "The mode of {} lets other users read the keys, and cannot be changed. Restrict access to the folder on the host, or use a named volume.",
            path.display()
        )
    })
}

/// Rewrites the configuration if the directory has moved. It is safe to interrupt and repeat.
pub(super) fn follow_move(dir: &Path) -> anyhow::Result<()> {
    let Some(relocation) = Relocation::of(dir) else { return Ok(()) };
    let (from, to) = (relocation.from.display(), relocation.to.display());
    // Release 0.4 keeps using the original after it was started on a copy.
    ensure!(
        dir.join(LOCATION_FILE).exists() || last_write_secs(&relocation.from) <= last_write_secs(dir) + 2,
        "{to} is a copy of {from}, which holds newer data; nothing was changed. Start the server on {from}, or copy that directory again. \
         To use this older copy instead, rename {from} first"
    );
    check_disks_moved(&relocation)?;
    for file in
        [STORAGE_CONFIG, GATEWAY_CONFIG].map(|file| dir.join(file)).iter().filter(|file| file.exists())
    {
        let rewritten = fs::read_to_string(file)
            .and_then(|text| replace_private(file, relocation.apply(&text).as_bytes()));
        rewritten.with_context(|| {
            format!("this directory has moved from {from}, but {} cannot be updated", file.display())
        })?;
    }
    record_location(dir)?;
    eprintln!("This directory has moved from {from}. Its configuration now refers to {to}.");
    Ok(())
}

fn last_write_secs(dir: &Path) -> i64 {
    let journals = list_own(&dir.join(METADATA_DIR).join("db")).unwrap_or_default();
    journals.iter().filter_map(|entry| Some(entry.metadata().ok()?.mtime())).max().unwrap_or(0)
}

/// A node knows its disks by their paths, so it would take an empty directory at a new path for a new disk.
fn check_disks_moved(relocation: &Relocation) -> anyhow::Result<()> {
    let file = relocation.to.join(STORAGE_CONFIG);
    if !file.exists() {
        return Ok(());
    }
    for disk in StorageConfig::load(&file)?.data_dir {
        let (path, from) = (disk.path.display(), relocation.from.display());
        if disk.path.starts_with(&relocation.to) {
            ensure!(
                disk.path.join(MARKER).exists(),
                "this directory has moved from {from}, but its data directory {path} is empty; nothing was changed. Copy or mount its \
                 data there. If that is lost, run `hayloft storage accept-disk {}`",
                hayloft_common::text::shell_word(&disk.path)
            );
        } else if disk.path.starts_with(&relocation.from) && !relocation.is_alias() {
            eprintln!(
                "Warning: the data directory {path} was not moved, and stays in use. Do not delete it."
            );
        }
    }
    Ok(())
}

pub(super) fn record_location(dir: &Path) -> io::Result<()> {
    let (file, content) = (dir.join(LOCATION_FILE), [dir.as_os_str().as_bytes(), b"\n"].concat());
    match fs::read(&file) {
        Ok(recorded) if recorded == content => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => replace_private(&file, &content),
    }
}
