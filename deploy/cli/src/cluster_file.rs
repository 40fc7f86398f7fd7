//! The JSON file in which `hayloft dev` records the endpoints, credentials and processes of its cluster. The `--cluster` option, scripts
//! and tests read it.

use anyhow::Context as _;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

/// The description of a running cluster. It holds secrets, so only the owner may read the file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFile {
    pub s3: S3Access,
    /// K2V uses the credentials and the bucket of `s3`.
    #[serde(default)]
    pub k2v: K2vAccess,
    pub admin: AdminAccess,
    pub processes: Vec<Process>,
    /// The configuration file of each process, by name.
    pub config: BTreeMap<String, PathBuf>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct S3Access {
    /// One for each gateway.
    pub endpoints: Vec<String>,
    pub region: String,
    pub access_key: String,
    pub secret_key: String,
    pub bucket: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct K2vAccess {
    /// One for each gateway.
    pub endpoints: Vec<String>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminAccess {
    pub url: String,
    pub token: String,
}

/// A daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// `storage` or `gateway`.
    pub role: String,
    pub name: String,
    pub zone: String,
    /// The process ID at the time this file was written.
    pub pid: u32,
    /// The directory of its data, configuration and log.
    pub dir: PathBuf,
    /// The RPC address of a storage node, or the S3 address of a gateway.
    pub addr: String,
    /// The address for health checks, metrics and, on a gateway, the admin API.
    pub admin_addr: String,
    /// A storage node's ID in the layout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_id: Option<String>,
    /// Whether this is a storage node that was started without a role.
    #[serde(default)]
    pub spare: bool,
}

/// An entry of `fronts.json`, which lists the proxies in front of storage nodes. The proxy must listen on `front` and forward to `addr`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyEndpoint {
    /// The storage node's name.
    pub name: String,
    /// `host:port` that the node advertises.
    pub front: String,
    /// `host:port` where it listens.
    pub addr: String,
}

impl ClusterFile {
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let text = hayloft_common::text::read_file(path).with_context(|| {
            format!("cannot read {}: give the file that `hayloft dev` wrote", path.display())
        })?;
        serde_json::from_str(&text)
            .with_context(|| format!("{} is not a file that `hayloft dev` wrote", path.display()))
    }

    /// Writes `path` atomically, readable by its owner only.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        write_private(path, &serde_json::to_vec_pretty(self)?)
    }
}

/// Replaces the file at `path` atomically: a reader sees the old content or the new. Mode 0600.
pub fn write_private(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let name = path.file_name().with_context(|| format!("{} is not a valid file name", path.display()))?;
    let mut temporary = name.to_owned();
    temporary.push(format!(".{}.tmp", std::process::id()));
    let temporary = path.with_file_name(temporary);
    let write = || -> std::io::Result<()> {
        let mut file =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(content)?;
        file.sync_all()?;
        std::fs::rename(&temporary, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

pub(crate) fn remove_if_exists(path: &Path) -> anyhow::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn write_private_replaces_the_file_and_leaves_no_temporary() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        write_private(&path, b"one").unwrap();
        write_private(&path, b"two").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"two");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(
            write_private(&dir.path().join("gone/f"), b"").unwrap_err().to_string().contains("cannot write")
        );
    }
}
