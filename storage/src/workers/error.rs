//! The error type of background workers.

use crate::blocks::BlockError;
use crate::commit::CommitError;
use crate::meta::MetaError;
use crate::tables::TablesError;
use hayloft_common::fragment::FragmentError;
use hayloft_proto_rpc::error::RpcError;

/// A failed step. It is counted, reported, and retried after a pause.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error(transparent)]
    Tables(#[from] TablesError),
    #[error(transparent)]
    Meta(#[from] MetaError),
    #[error(transparent)]
    Commit(#[from] CommitError),
    #[error(transparent)]
    Block(#[from] BlockError),
    #[error("cannot make a fragment, so the whole block is kept: {0}")]
    Fragment(#[from] FragmentError),
    #[error("no other replica has an intact copy of the block")]
    NoIntactReplica,
    #[error("{0}")]
    Other(String),
}

impl WorkerError {
    /// Wraps an error of which only the message matters.
    pub(super) fn other(error: impl std::fmt::Display) -> Self {
        Self::Other(error.to_string())
    }

    /// Whether the error resolves by itself, as with a layout change or an unreachable peer.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Commit(CommitError::StaleEpoch | CommitError::Stopped) => true,
            Self::Rpc(error) => matches!(error, RpcError::StaleEpoch { .. }) || error.is_transient(),
            _ => false,
        }
    }
}
