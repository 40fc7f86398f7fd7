//! Finds the daemon that opened a connection, by looking up the socket's inode and its owner in /proc.
//!
//! The source address does not help, because all daemons connect from 127.0.0.1. No privileges are needed. A process that has exited is not found.

use hayloft_common::env::Env;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Mutex;

/// The local and the remote port of a connection.
type Ports = (u16, u16);

/// Finds the daemons that hold connections. Callers that wait at the same time share one scan of /proc, because a cluster of
/// 30 nodes opens a thousand connections at once.
#[derive(Default)]
pub(super) struct Owners {
    scans_begun: AtomicU64,
    /// The sequence number and result of the latest scan. Callers queue on this fair async lock, so each waits for at most two scans. If
    /// they queued for the blocking pool instead, each would run its own scan.
    latest: Mutex<(u64, BTreeMap<Ports, String>)>,
}

impl Owners {
    /// The name of the daemon under the cluster directory `dir` that holds the connection from port `from` to port
    /// `to`, both on this machine.
    pub(super) async fn find(&self, env: &Env, dir: &Path, from: u16, to: u16) -> Option<String> {
        // Use only a scan that begins after this point. An earlier one may show a previous connection between the same ports.
        let outdated = self.scans_begun.load(Ordering::SeqCst);
        let mut latest = self.latest.lock().await;
        if latest.0 <= outdated {
            let number = self.scans_begun.fetch_add(1, Ordering::SeqCst) + 1;
            let dir = dir.to_owned();
            let owners = env.run_blocking(move || scan(&dir)).await.ok().flatten()?;
            *latest = (number, owners);
        }
        latest.1.get(&(from, to)).cloned()
    }
}

/// All connections of the daemons under `dir`.
fn scan(dir: &Path) -> Option<BTreeMap<Ports, String>> {
    let sockets = sockets(&std::fs::read_to_string("/proc/net/tcp").ok()?);
    let mut owners = BTreeMap::new();
    for process in std::fs::read_dir("/proc").ok()?.flatten() {
        let command_line = std::fs::read(process.path().join("cmdline")).unwrap_or_default();
        let Some(name) = daemon(&command_line, dir) else { continue };
        let Ok(handles) = std::fs::read_dir(process.path().join("fd")) else { continue };
        let targets = handles.flatten().filter_map(|fd| std::fs::read_link(fd.path()).ok());
        owners.extend(targets.filter_map(|target| Some((*sockets.get(&target)?, name.clone()))));
    }
    Some(owners)
}

/// Parses /proc/net/tcp into a map from `socket:[INODE]`, the link target of a socket's file descriptor, to its ports.
fn sockets(table: &str) -> BTreeMap<PathBuf, Ports> {
    let port = |address: &str| u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok();
    let socket = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let ports = (port(fields.get(1)?)?, port(fields.get(2)?)?);
        // A socket in `TIME_WAIT` has inode 0.
        let inode = fields.get(9)?.parse::<u64>().ok().filter(|number| *number != 0)?;
        Some((PathBuf::from(format!("socket:[{inode}]")), ports))
    };
    table.lines().skip(1).filter_map(socket).collect()
}

/// The name of the daemon whose command line this is: its directory under `dir`.
fn daemon(command_line: &[u8], dir: &Path) -> Option<String> {
    command_line.split(|byte| *byte == 0).find_map(|word| {
        let config = Path::new(std::str::from_utf8(word).ok()?);
        let home = config.parent()?;
        let is_in_cluster = home.parent()? == dir && config.file_name()? == "config.toml";
        Some(home.file_name().filter(|_| is_in_cluster)?.to_str()?.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1F90 0100007F:C001 06 00000000:00000000 03:00000000 00000000     0        0 0 3 0000000000000000
   1: 0100007F:C001 0100007F:1F90 01 00000000:00000000 00:00000000 00000000     0        0 4242 1 0000000000000000 20
   2: 0100007F:C002 0100007F:1F90 01 00000000:00000000 00:00000000 00000000     0        0 77 1 0000000000000000 20";

    #[test]
    fn a_socket_is_found_by_both_its_ports() {
        let found = sockets(TABLE);
        assert_eq!(found[Path::new("socket:[4242]")], (0xC001, 0x1F90));
        assert_eq!(found[Path::new("socket:[77]")], (0xC002, 0x1F90));
        assert_eq!(found.len(), 2, "a closed socket has no owner");
    }

    #[tokio::test]
    async fn concurrent_callers_share_scans() {
        let (env, owners) = (Env::real(), Owners::default());
        let dir = Path::new("/d/data");
        futures::future::join_all((1..=2000).map(|from| owners.find(&env, dir, from, 1))).await;
        let scans = owners.scans_begun.load(Ordering::SeqCst);
        assert!((1..10).contains(&scans), "{scans} scans for 2,000 callers");
    }

    #[test]
    fn a_daemon_is_identified_by_its_config_path() {
        let dir = Path::new("/d/data");
        let line = |config: &str| format!("hayloft-storage\0--config\0{config}\0").into_bytes();
        assert_eq!(daemon(&line("/d/data/storage2/config.toml"), dir), Some("storage2".into()));
        assert_eq!(daemon(&line("/other/storage2/config.toml"), dir), None);
        assert_eq!(daemon(&line("/d/data/storage2/log"), dir), None);
    }
}
