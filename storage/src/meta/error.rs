//! Errors of the metadata engine.

use hayloft_common::id::{ClusterId, NodeId};
use std::path::PathBuf;

/// A failure of the metadata engine. Cheap to clone, because one failed sync is reported to many writers.
#[derive(Clone, Debug, thiserror::Error, PartialEq, Eq)]
pub enum MetaError {
    #[error(
        "metadata: {operation} failed: {reason}; check the disk and its free space, then restart the node"
    )]
    Io { operation: &'static str, reason: String },
    #[error(
        "metadata: writes are disabled because an earlier write or sync failed; check the disk, then restart the node"
    )]
    Poisoned,
    #[error(
        "metadata: {what} is corrupt: {reason}; restore the directory, or start the node with an empty one to resynchronize it"
    )]
    Corrupt { what: &'static str, reason: String },
    #[error(
        "metadata: the directory has format {found}, but this release reads up to format {known}; upgrade Hayloft"
    )]
    UnknownFormat { found: u16, known: u16 },
    #[error(
        "metadata: {path} is in a format that this release cannot read ({found}) and was left unchanged; use the release that wrote it"
    )]
    UnknownEngineFormat { path: PathBuf, found: String },
    #[error(
        "metadata: the directory belongs to cluster {found}, but `rpc_secret` is that of cluster {expected}. Copy the secret file \
         unchanged from another machine of this node's cluster (after a secret rotation it includes the line `cluster:{found}`). To move \
         the node to another cluster and discard its data, empty `metadata_dir` and `data_dir`"
    )]
    OtherCluster { found: ClusterId, expected: ClusterId },
    #[error(
        "metadata: the directory belongs to node {found}, but this node's key is that of {expected}; \
         check `metadata_dir` and the key file"
    )]
    OtherNode { found: NodeId, expected: NodeId },
    #[error(
        "metadata: {path} is in use by another process; stop that process, or configure a different `metadata_dir`"
    )]
    Locked { path: PathBuf },
    #[error("the metadata mirror is unreadable: {reason}")]
    Mirror { reason: String },
    #[error("metadata: a key of {len} bytes is too long; use a shorter name or prefix")]
    KeyTooLong { len: usize },
    #[error("metadata: the engine was closed")]
    Closed,
}

impl MetaError {
    pub(crate) fn corrupt(what: &'static str, reason: impl ToString) -> Self {
        Self::Corrupt { what, reason: reason.to_string() }
    }
}
