//! Undoes what happened to a server's directory while it was stopped: a move, new modes or owners, or lost files.

use crate::local::{GATEWAY_CONFIG, RECOVERY_KEY, STORAGE_CONFIG};
use anyhow::{bail, ensure};
use hayloft_common::config::relocation::{LOCATION_FILE, Relocation};
use hayloft_common::config::{GatewayConfig, StorageConfig};
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_common::file::{chown_advice, list_own, remove_world_access, replace_private};
use hayloft_common::sha256::Sha256;
use hayloft_common::text::shell_word;
use hayloft_storage::blocks::MARKER;
use rustix::fs::{Access, access};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const CONFIG_DIR: &str = "etc/hayloft";
const ADMIN_TOKEN: &str = "etc/hayloft/admin_token";
const GATEWAY_DIR: &str = "var/lib/hayloft-gateway";
const METADATA_DIR: &str = "var/lib/hayloft/meta";

/// Refuses files of another user, as one start as root leaves them. The node would take them for a disk's failure.
pub(super) fn check_owners(dir: &Path) -> anyhow::Result<()> {
    let mut pending = [(CONFIG_DIR, Access::READ_OK), ("var", Access::READ_OK | Access::WRITE_OK)]
        .map(|(top, needed)| (dir.join(top), needed))
        .to_vec();
    while let Some((path, needed)) = pending.pop() {
        if access(&path, needed) == Err(rustix::io::Errno::ACCESS) {
            let is_own =
                fs::metadata(&path).is_ok_and(|file| file.uid() == rustix::process::geteuid().as_raw());
            ensure!(
                is_own,
                "cannot use {}, which belongs to another user. {}",
                path.display(),
                chown_advice(dir)
            );
            bail!(
                "cannot use {}, because its mode forbids that: run `chmod -R u+rwX {}`",
                path.display(),
                shell_word(dir)
            );
        }
        // `blocks` can hold millions of files. The daemons report whatever else cannot be listed.
        if !path.ends_with("blocks") && !path.is_symlink() {
            pending.extend(list_own(&path).iter().flatten().map(|entry| (entry.path(), needed)));
        }
    }
    Ok(())
}

/// Takes other users' access to the keys away. Returns a warning if the file system does not allow that.
pub(super) fn restrict_modes(dir: &Path) -> Option<String> {
    let private = [CONFIG_DIR, GATEWAY_DIR, "var/lib/hayloft", METADATA_DIR, RECOVERY_KEY, ADMIN_TOKEN]
        .map(|path| dir.join(path));
    let keys = [dir.join(GATEWAY_DIR).join("gateway_key.pem"), dir.join(METADATA_DIR).join("node_key.pem")];
    let is_exposed = |path: &PathBuf| path.metadata().is_ok_and(|found| found.mode() & 0o007 != 0);
    let exposed: Vec<PathBuf> = private.into_iter().chain(keys).filter(is_exposed).collect();
    let remaining: Vec<_> =
        exposed.iter().filter(|path| remove_world_access(path).is_err() || is_exposed(path)).collect();
    if remaining.is_empty() && exposed.iter().any(|path| path.is_file()) {
        errln!("Warning: other users could read the keys in {}. Their modes are corrected.", dir.display());
    }
    remaining.iter().find(|path| path.is_file()).map(|path| {
        format!(
            "The mode of {} lets other users read the keys, and cannot be changed. Restrict access to the folder on the host, or use a named volume.",
            path.display()
        )
    })
}

/// Refuses a copy that lacks data of the original, and otherwise updates its paths.
pub(super) fn follow_move(dir: &Path) -> anyhow::Result<()> {
    let Some(relocation) = Relocation::of(dir).filter(|relocation| !relocation.is_alias()) else {
        return Ok(());
    };
    let (from, to) = (relocation.real_from.display(), relocation.to.display());
    // Release 0.4 keeps using the original after it was started on a copy.
    ensure!(
        dir.join(LOCATION_FILE).exists() || !has_diverged(&relocation),
        "{to} is a copy of {from}, which may hold newer data; nothing was changed. Start the server on {from}, or copy that directory again. \
         To use this copy instead, rename {from} first"
    );
    check_disks_moved(&relocation)?;
    record_location(dir);
    errln!("This directory has moved from {from}, and now uses its files in {to}.");
    Ok(())
}

/// Whether the same node is still at the former place, with other journals. Times would not tell, because copying may change them.
fn has_diverged(relocation: &Relocation) -> bool {
    let [old, new] = [&relocation.real_from, &relocation.to].map(|dir| dir.join(METADATA_DIR));
    let digest = |file: PathBuf| fs::read(file).ok().map(Sha256::digest);
    let journals = |dir: &Path| -> BTreeSet<_> {
        list_own(&dir.join("db"))
            .iter()
            .flatten()
            .map(|entry| (entry.file_name(), digest(entry.path())))
            .collect()
    };
    digest(old.join("node_key.pem")) == digest(new.join("node_key.pem")) && journals(&old) != journals(&new)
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
        }
        let is_in = |dir: &Path| {
            disk.path
                .canonicalize()
                .is_ok_and(|disk| dir.canonicalize().is_ok_and(|dir| disk.starts_with(dir)))
        };
        if is_in(&relocation.real_from) && !is_in(&relocation.to) {
            errln!("Warning: the data directory {path} was not moved, and stays in use. Do not delete it.");
        }
    }
    Ok(())
}

/// Writes the configuration's paths for the present place, and records that. It is safe to interrupt and repeat.
pub(super) fn record_location(dir: &Path) {
    // Loading a configuration corrects its paths too, so a full disk need not stop the start.
    if let Err(error) = write_location(dir) {
        errln!("Warning: cannot record the directory's path in it: {error}");
    }
}

fn write_location(dir: &Path) -> io::Result<()> {
    if let Some(relocation) = Relocation::of(dir) {
        for file in
            [STORAGE_CONFIG, GATEWAY_CONFIG].map(|file| dir.join(file)).iter().filter(|file| file.exists())
        {
            replace_private(file, relocation.apply(&fs::read_to_string(file)?).as_bytes())?;
        }
    }
    let (file, content) = (
        dir.join(LOCATION_FILE),
        [dir.as_os_str().as_bytes(), b"\n", dir.canonicalize()?.as_os_str().as_bytes(), b"\n"].concat(),
    );
    match fs::read(&file) {
        Ok(recorded) if recorded == content => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => replace_private(&file, &content),
    }
}

/// Replaces a lost admin token. Lets the node start without a gateway that has lost its key, because `hayloft recover` needs it running.
/// Returns a warning while the gateway is lost.
pub(super) fn check_gateway(dir: &Path) -> io::Result<Option<String>> {
    let (config, token) = (dir.join(GATEWAY_CONFIG), dir.join(ADMIN_TOKEN));
    if !token.exists()
        && fs::read_to_string(&config).is_ok_and(|text| text.contains(ADMIN_TOKEN))
        && GatewayConfig::load(&config).is_err()
    {
        replace_private(&token, hex::encode(Env::real().random_bytes::<32>()).as_bytes())?;
        errln!("Warning: {} was missing, and has a new token.", token.display());
    }
    let is_lost = |config: GatewayConfig| {
        [config.identity_file, config.roster_file]
            .iter()
            .flatten()
            .any(|file| file.starts_with(dir) && !file.exists())
    };
    let aside = config.with_added_extension("lost");
    if !config.exists() && GatewayConfig::load(&aside).is_ok_and(|config| !is_lost(config)) {
        // The files are back, such as on a disk that was not mounted.
        fs::rename(&aside, &config)?;
    } else if dir.join(STORAGE_CONFIG).exists() && GatewayConfig::load(&config).is_ok_and(is_lost) {
        fs::rename(&config, &aside)?;
        errln!(
            "Warning: the gateway's key or roster is missing. Its configuration is now {}.",
            aside.display()
        );
    }
    Ok((token.exists() && !config.exists()).then(|| {
        format!(
            "This machine serves no S3, because files of its gateway are lost. Restore {GATEWAY_CONFIG} and {GATEWAY_DIR} from a backup, or \
             run `hayloft recover` here with the recovery key. Then restart the server."
        )
    }))
}
