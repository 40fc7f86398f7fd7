//! Errors of the block store.

use super::format::FormatError;
use super::index::DiskId;
use hayloft_common::block::EnvelopeError;
use hayloft_common::hash::Hash;
use hayloft_common::id::{ClusterId, NodeId};
use hayloft_common::process::is_shortage;
use std::io;

/// Why a block could not be put, read or deleted.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BlockError {
    /// Invalid request: the data does not match the hash. Nothing was written.
    #[error("block {hash} rejected: {reason}")]
    Refused { hash: Hash, reason: EnvelopeError },
    /// Invalid request: the block exceeds the size limit.
    #[error("block of {len} bytes rejected: the limit is {max}")]
    TooLarge { len: usize, max: usize },
    /// Too many puts wait for this disk, or the process has a shortage; try again later or elsewhere.
    #[error("{disk}: the write queue is full, or the node has run out of open files or memory")]
    Busy { disk: String },
    #[error(
        "no space: all writable data disks are full, or the host's limit is reached; see `hayloft status`"
    )]
    NoSpace,
    #[error("no data disk is writable: {states}")]
    ReadOnly { states: String },
    #[error("{disk}: {action} failed: {error}")]
    Io { disk: String, action: &'static str, kind: io::ErrorKind, error: String },
    /// This copy is corrupt. Repair it from another replica.
    #[error("block {hash} on {disk} is corrupt: {reason}")]
    Corrupt { hash: Hash, disk: String, reason: FormatError },
    /// This copy is lost. Restore it from another replica.
    #[error("block {hash} is missing from its recorded location on {disk}")]
    Missing { hash: Hash, disk: String },
    /// The disk was removed from the configuration, or could not be used when the daemon started.
    #[error("data disk {disk} is not in use")]
    UnknownDisk { disk: DiskId },
    /// The disk was taken offline.
    #[error("{disk}: {reason}")]
    DiskFailed { disk: String, reason: String },
    #[error("the node is stopping")]
    Stopping,
}

impl BlockError {
    pub(super) fn io(disk: &str, action: &'static str, error: &io::Error) -> Self {
        if is_shortage(error) {
            return Self::Busy { disk: disk.to_owned() };
        }
        Self::Io { disk: disk.to_owned(), action, kind: error.kind(), error: error.to_string() }
    }

    /// Whether another disk of this node may succeed where this one did not.
    pub(super) fn is_disk_error(&self) -> bool {
        matches!(self, Self::Io { .. } | Self::Busy { .. } | Self::DiskFailed { .. } | Self::NoSpace)
    }

    /// Whether a put failed because the disks are full or broken, rather than busy.
    pub(crate) fn is_unwritable(&self) -> bool {
        matches!(self, Self::Io { .. } | Self::DiskFailed { .. } | Self::NoSpace | Self::ReadOnly { .. })
    }

    /// Whether this node's copy is of no use and should be fetched again from another node.
    pub fn is_lost_copy(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::Missing { .. } | Self::UnknownDisk { .. })
    }
}

/// Why the data directories are rejected at startup. Each is a configuration error that the operator must fix. A failing disk is not an
/// error here (see `DiskStats::health`).
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("no data directory is configured: set data_dir")]
    NoDisks,
    #[error(
        "{disk} belongs to cluster {found}, this node is in cluster {expected}: check data_dir and rpc_secret"
    )]
    ForeignCluster { disk: String, found: ClusterId, expected: ClusterId },
    #[error(
        "{disk} belongs to node {found}, but this is node {expected}: check data_dir and metadata_dir; if that node is permanently \
         gone, run `hayloft storage accept-disk {}` to use its blocks here",
        hayloft_common::text::shell_word(disk)
    )]
    ForeignNode { disk: String, found: NodeId, expected: NodeId },
    #[error("cannot read or write the marker file of {disk}: {reason}")]
    NoMarker { disk: String, reason: String },
    #[error("{disk} has format {found}, but this release supports formats up to {known}: upgrade Hayloft")]
    UnknownFormat { disk: String, found: u16, known: u16 },
    #[error(
        "{disk} is not empty (it contains `{entry}`) and is not a Hayloft data directory: choose an empty directory"
    )]
    NotEmpty { disk: String, entry: String },
    #[error(
        "{disk} contains blocks (`{entry}`) but no `hayloft-disk` file: restore that file, or move the blocks away"
    )]
    MarkerMissing { disk: String, entry: String },
    #[error("{first} and {second} are the same data disk {id}, or copies of it: remove one from data_dir")]
    SameDisk { first: String, second: String, id: DiskId },
    #[error("{what} is {value}, but the allowed range is {allowed}")]
    BadConfig { what: &'static str, value: u64, allowed: String },
}
