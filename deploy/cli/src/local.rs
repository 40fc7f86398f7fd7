//! Finds the directory of the `hayloft server` that runs on this machine, so that commands need no options there.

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
/// The server locks this file while it starts.
const STARTUP_LOCK_FILE: &str = ".starting";
const MAX_START_WAIT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Marks the server as starting. CLI commands wait in [`await_start`] until the returned file is closed.
pub(crate) fn mark_starting(dir: &Path) -> std::io::Result<File> {
    let file = File::options().create(true).write(true).truncate(false).open(dir.join(STARTUP_LOCK_FILE))?;
    file.lock()?;
    Ok(file)
}

/// Waits until the server has finished starting. A command that ran earlier would report its daemons as down.
pub(crate) fn await_start(dir: &Path) {
    let Ok(file) = File::options().read(true).open(dir.join(STARTUP_LOCK_FILE)) else { return };
    for _ in 0..MAX_START_WAIT.as_millis() / POLL_INTERVAL.as_millis() {
        if !matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)) {
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    eprintln!("Warning: the server is still starting: see its log.");
}

/// Returns the directory that [`VARIABLE`] names. If the variable is unset and `/etc/hayloft` has no configuration, searches `/proc` for
/// the container's `hayloft server` process and returns its directory.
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
    <[PathBuf; 1]>::try_from(dirs).ok().map(|[dir]| dir)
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
    open.find(|path| path.is_absolute() && path.join(STARTUP_LOCK_FILE).exists())
}

/// Where a process on this machine reaches a daemon that listens on `bind`.
pub(crate) fn local_dial_addr(bind: &str) -> String {
    match bind.parse::<std::net::SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => format!("127.0.0.1:{}", address.port()),
        _ => bind.to_owned(),
    }
}
