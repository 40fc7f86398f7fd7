//! Finds this machine's installation, for every command: the package's files, or the directory of a `hayloft server`.

use crate::instance::{Instance, InstanceError};
use hayloft_common::config::relocation::{SERVER_MARKER, is_server_dir};
use hayloft_common::errln;
use hayloft_common::installation::Installation;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The environment variable that names the directory.
pub const VARIABLE: &str = "HAYLOFT_DIR";
/// Paths relative to the server's directory. In a package installation, the two configuration paths are relative to `/`.
pub(crate) const STORAGE_CONFIG: &str = "etc/hayloft/storage.toml";
pub(crate) const GATEWAY_CONFIG: &str = "etc/hayloft/gateway.toml";
pub(crate) const RECOVERY_KEY: &str = "recovery.key";
/// A file with which a command asks `hayloft server` to restart its daemons.
pub(crate) const RESTART_REQUEST: &str = "var/lib/hayloft/restart";
/// Where the container image keeps the server's directory.
const IMAGE_VOLUME: &str = "/data";
const MAX_START_WAIT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Marks the server as starting. CLI commands wait in [`await_start`] until the returned file is closed.
pub(crate) fn mark_starting(dir: &Path) -> std::io::Result<File> {
    let file = File::options().create(true).write(true).truncate(false).open(dir.join(SERVER_MARKER))?;
    file.lock()?;
    Ok(file)
}

fn is_locked(path: &Path) -> bool {
    let file = File::options().read(true).open(path);
    file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Waits until the server has finished starting, or a requested restart. A command that ran earlier would find its daemons down or outdated.
pub(crate) fn await_start(dir: &Path) {
    for _ in 0..MAX_START_WAIT.as_millis() / POLL_INTERVAL.as_millis() {
        // A running server locks its directory. It marks itself as starting before it removes the request, so this order leaves no gap.
        let will_restart = dir.join(RESTART_REQUEST).exists() && is_locked(dir);
        if !will_restart && !is_locked(&dir.join(SERVER_MARKER)) {
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    errln!("Warning: the server is still starting: see its log.");
}

/// Returns the directory that [`VARIABLE`] names. If the variable is unset and `/etc/hayloft` has no configuration, searches `/proc` for
/// the container's `hayloft server` process and returns its directory, or else the volume of a stopped one.
pub fn server_dir() -> Option<PathBuf> {
    if let Some(dir) = std::env::var_os(VARIABLE).filter(|dir| !dir.is_empty()) {
        return Some(dir.into());
    }
    if [STORAGE_CONFIG, GATEWAY_CONFIG].iter().any(|file| Path::new("/").join(file).exists()) {
        return None;
    }
    let dirs: Vec<PathBuf> = fs::read_dir("/proc")
        .ok()?
        .flatten()
        .filter_map(|process| server_dir_of_process(&process.path()))
        .collect();
    match &dirs[..] {
        [dir] => Some(dir.clone()),
        [] => is_main_process().then_some(PathBuf::from(IMAGE_VOLUME)).filter(|dir| is_server_dir(dir)),
        _ => None,
    }
}

/// How Hayloft is installed on this machine.
pub(crate) fn installation() -> Installation {
    Installation::of(server_dir().is_some_and(|dir| is_server_dir(&dir)))
}

/// The advice for a storage node that is stopped.
pub(crate) fn start_advice(instance: &Instance) -> String {
    match installation() {
        Installation::Package => format!("Run `sudo systemctl start {}`", instance.unit("storage")),
        _ => "Start its container".to_owned(),
    }
}

/// Whether this is a container's main process, or the child of its init.
fn is_main_process() -> bool {
    std::os::unix::process::parent_id() <= 1
}

/// The directory that holds the installation's `etc` and `var`.
pub fn root(prefix: Option<&Path>) -> PathBuf {
    prefix.map(Path::to_owned).or_else(server_dir).unwrap_or_else(|| "/".into())
}

/// The configuration files of the storage node and of the gateway.
pub fn config_files(prefix: Option<&Path>, instance: &Instance) -> Result<[PathBuf; 2], InstanceError> {
    let is_default = prefix.is_none() && instance.name().is_none();
    let from_env = |variable| std::env::var_os(variable).filter(|path| is_default && !path.is_empty());
    let (storage, gateway, root) =
        (from_env("HAYLOFT_STORAGE_CONFIG"), from_env("HAYLOFT_GATEWAY_CONFIG"), root(prefix));
    if storage.is_none() && gateway.is_none() {
        instance.check_exists(&root)?;
    }
    let [default_storage, default_gateway] = instance.config_files(&root);
    Ok([storage.map_or(default_storage, PathBuf::from), gateway.map_or(default_gateway, PathBuf::from)])
}

/// If `process` is a `hayloft server` and a container's main process, returns its directory, which it keeps open as a lock. Other users'
/// processes are ignored, because they could redirect this command to any directory.
fn server_dir_of_process(process: &Path) -> Option<PathBuf> {
    let command_line = fs::read(process.join("cmdline")).ok()?;
    let status = fs::read_to_string(process.join("status")).ok()?;
    let is_main =
        status.lines().any(|line| matches!(line.strip_prefix("PPid:").map(str::trim), Some("0" | "1")));
    let is_server = command_line.split(|byte| *byte == 0).any(|word| word == b"server");
    let is_ours = fs::metadata(process).ok()?.uid() == rustix::process::geteuid().as_raw();
    if !(is_main && is_server && is_ours) {
        return None;
    }
    let mut open =
        fs::read_dir(process.join("fd")).ok()?.flatten().filter_map(|fd| fs::read_link(fd.path()).ok());
    open.find(|path| path.is_absolute() && path.join(SERVER_MARKER).exists())
}

/// Where a process on this machine reaches a daemon that listens on `bind`.
pub(crate) fn local_dial_addr(bind: &str) -> String {
    match bind.parse::<std::net::SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => format!("127.0.0.1:{}", address.port()),
        _ => bind.to_owned(),
    }
}
