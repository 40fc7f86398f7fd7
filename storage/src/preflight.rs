//! Checks a node's configuration against the machine and the cluster, for mistakes that the file alone does not show. The checks run at startup and
//! for `--check`.

use crate::blocks;
use crate::disk::{Backing, RealDisk};
use hayloft_common::config::{DataDir, StorageConfig};
use hayloft_common::id::NodeId;
use hayloft_proto_rpc::transport::pool::Pool;
use rustix::fs::{Access, access};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The timeout for dialling this node's own public address. Timeouts are normal, because many routers do not support NAT hairpinning.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// A mistake in the configuration of a node.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    #[error(
        "this node would announce {addr}, which its peer {peer} cannot dial: set `rpc_public_addr` to the HOST:PORT at which \
         other machines reach this one"
    )]
    Unreachable { addr: String, peer: String },
    #[error(
        "this node announces the wildcard address {addr}, so only nodes and gateways on this machine, or with this node in their \
         own configuration, can reach it: set `rpc_public_addr` to the HOST:PORT at which other machines reach this one"
    )]
    Wildcard { addr: String },
    #[error(
        "`rpc_public_addr` is {addr}, but another node ({other}) answers there: each node needs its own address. Was the file \
         copied from that machine?"
    )]
    AddressTaken { addr: String, other: NodeId },
    #[error("{first} and {second} in `data_dir` are on one file system: is a disk not mounted?")]
    SharedFileSystem { first: PathBuf, second: PathBuf },
    #[error(
        "`{key}`: {path} cannot be used as a directory: {reason}; check the path, and that this user has write access{}",
        owner_advice(path, reason)
    )]
    Directory { key: &'static str, path: PathBuf, reason: std::io::Error },
    #[error(transparent)]
    Disk(#[from] blocks::OpenError),
}

fn owner_advice(path: &Path, reason: &std::io::Error) -> String {
    if reason.kind() != std::io::ErrorKind::PermissionDenied || !path.exists() {
        return String::new();
    }
    format!(". {}", hayloft_common::file::chown_advice(path))
}

impl Problem {
    /// Whether the problem is only a warning, because the configuration may still be correct.
    pub fn is_warning(&self) -> bool {
        matches!(self, Self::Wildcard { .. } | Self::SharedFileSystem { .. })
    }
}

/// The problems that the daemon looks for before it starts. Opening the disks finds the rest.
pub fn at_start(config: &StorageConfig) -> Vec<Problem> {
    announced_address(config).into_iter().chain(shared_file_system(config)).collect()
}

/// All problems that can be found without writing anything or using the network.
pub fn all(config: &StorageConfig, identity: &blocks::Identity) -> Vec<Problem> {
    let mut problems = at_start(config);
    problems.extend(writable("metadata_dir", &config.metadata_dir));
    problems.extend(
        config.metadata_snapshots_dir.as_ref().and_then(|dir| writable("metadata_snapshots_dir", dir)),
    );
    for dir in &config.data_dir {
        let unusable = if dir.read_only { None } else { writable("data_dir", &dir.path) };
        let refused = || blocks::inspect(&RealDisk::new(&dir.path), identity).err().map(Problem::Disk);
        problems.extend(unusable.or_else(refused));
    }
    problems
}

/// Dials this node's own public address, and fails if another node of the cluster answers.
pub async fn probe(pool: &Pool, addr: &str) -> Result<(), Problem> {
    match tokio::time::timeout(PROBE_TIMEOUT, pool.dial_unknown(addr)).await {
        Ok(Ok(other)) if other != pool.local_id() => Err(Problem::AddressTaken { addr: addr.into(), other }),
        _ => Ok(()),
    }
}

/// The kind of host in a `HOST:PORT`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Host {
    Wildcard,
    Loopback,
    /// A name without a domain, as container networks give to services.
    ShortName,
    Remote,
}

impl Host {
    fn of(addr: &str) -> Self {
        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']']);
        match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Ok(ip) if ip.is_unspecified() => Self::Wildcard,
            Ok(ip) if ip.is_loopback() => Self::Loopback,
            Err(_) if host.eq_ignore_ascii_case("localhost") => Self::Loopback,
            Err(_) if !host.contains(['.', ':']) => Self::ShortName,
            _ => Self::Remote,
        }
    }
}

/// Whether an address stands for every interface of a machine.
pub fn is_wildcard(addr: &str) -> bool {
    Host::of(addr) == Host::Wildcard
}

fn announced_address(config: &StorageConfig) -> Option<Problem> {
    if config.rpc_secret().is_none() && config.rpc_public_addr.is_none() {
        // In a cluster without `rpc_secret`, omitting `rpc_public_addr` is valid: peers then reach the node through relaying nodes (bridges).
        return None;
    }
    let addr = config.rpc_public_addr.as_ref().unwrap_or(&config.rpc_bind_addr).clone();
    let peer =
        |kinds: &[Host]| config.bootstrap_peers.iter().find(|peer| kinds.contains(&Host::of(&peer.addr)));
    let remote_peer = match Host::of(&addr) {
        // Containers that list each other by service name work without announcing an address.
        Host::Wildcard => peer(&[Host::Remote]),
        Host::Loopback => Some(peer(&[Host::Remote, Host::ShortName])?),
        Host::ShortName | Host::Remote => return None,
    };
    Some(match remote_peer {
        Some(peer) => Problem::Unreachable { addr, peer: peer.addr.clone() },
        None => Problem::Wildcard { addr },
    })
}

/// Detects data directories that share a file system. Skips those with a configured capacity, which may share one on purpose.
fn shared_file_system(config: &StorageConfig) -> Option<Problem> {
    let dirs = config.data_dir.iter().filter(|dir| !dir.read_only && dir.capacity.is_none());
    let [first, second] = find_pair(dirs, |(_, first), (_, second)| first.volume == second.volume)?;
    Some(Problem::SharedFileSystem { first, second })
}

/// A warning if two nodes of this machine keep their copies on one disk.
pub fn shared_disk(config: &StorageConfig) -> Option<String> {
    let [first, second] =
        find_pair(&config.data_dir, |(a, first), (b, second)| a.node != b.node && first.overlaps(second))?;
    Some(format!(
        "{} and {} are on the same disk or pool, so one failure can destroy both copies. Check that all disks are mounted, or move \
         one directory to another disk.",
        first.display(),
        second.display()
    ))
}

fn find_pair<'a>(
    dirs: impl IntoIterator<Item = &'a DataDir>,
    is_match: impl Fn(&(&DataDir, Backing), &(&DataDir, Backing)) -> bool,
) -> Option<[PathBuf; 2]> {
    let all: Vec<_> = dirs.into_iter().filter_map(|dir| Some((dir, Backing::of(&dir.path).ok()?))).collect();
    all.iter().enumerate().find_map(|(index, second)| {
        let first = all[..index].iter().find(|first| is_match(first, second))?;
        Some([first.0.path.clone(), second.0.path.clone()])
    })
}

/// Checks that `dir` is writable or, if it does not exist yet, that its nearest existing ancestor is.
pub(crate) fn writable(key: &'static str, dir: &Path) -> Option<Problem> {
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let reason = if existing.is_dir() {
        access(existing, Access::WRITE_OK | Access::EXEC_OK).err()?.into()
    } else {
        std::io::ErrorKind::NotADirectory.into()
    };
    Some(Problem::Directory { key, path: dir.to_owned(), reason })
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::config::RpcSecret;

    #[test]
    fn an_address_is_refused_only_if_a_peer_cannot_dial_it() {
        let (accepted, warning, refused) = (None, Some(true), Some(false));
        for (bind, public, peer, expected) in [
            ("[::]:3901", None, Some("lyon.example.org:3901"), refused),
            ("0.0.0.0:3901", None, Some("192.0.2.1:3901"), refused),
            ("[::]:3901", Some("0.0.0.0:3901"), Some("[2001:db8::1]:3901"), refused),
            ("[::]:3901", Some("127.0.0.1:3901"), Some("lyon.example.org:3901"), refused),
            ("[::]:3901", Some("localhost:3901"), Some("lyon:3901"), refused),
            ("[::1]:3901", None, Some("192.0.2.1:3901"), refused),
            ("[::]:3901", None, None, warning),
            ("[::]:3901", None, Some("127.0.0.1:3911"), warning),
            ("[::]:3901", None, Some("storage2:3901"), warning),
            ("[::]:3901", Some("127.0.0.1:3901"), None, accepted),
            ("127.0.0.1:3901", None, Some("localhost:3911"), accepted),
            ("192.0.2.2:3901", None, Some("192.0.2.1:3901"), accepted),
            ("127.0.0.1:3901", Some("paris.example.org:3901"), Some("lyon.example.org:3901"), accepted),
            ("[::]:3901", Some("storage1:3901"), Some("storage2:3901"), accepted),
        ] {
            let mut config = StorageConfig::new(Path::new("/m"), Path::new("/d"), RpcSecret::new([1; 32]));
            config.rpc_bind_addr = bind.into();
            config.rpc_public_addr = public.map(Into::into);
            config.bootstrap_peers.extend(peer.map(|peer| peer.parse().unwrap()));
            let found = announced_address(&config).map(|problem| problem.is_warning());
            assert_eq!(found, expected, "{bind} {public:?} {peer:?}");
        }
    }
}
