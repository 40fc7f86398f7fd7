//! Converts this node's errors to RPC errors.

use crate::blocks::BlockError;
use crate::commit::CommitError;
use crate::meta::MetaError;
use crate::tables::TablesError;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use std::io::ErrorKind;

impl From<MetaError> for RpcError {
    fn from(error: MetaError) -> Self {
        match error {
            MetaError::KeyTooLong { .. } => Self::bad_request(error.to_string()),
            _ => Self::remote(RemoteCode::Io, error.to_string()),
        }
    }
}

impl From<TablesError> for RpcError {
    fn from(error: TablesError) -> Self {
        match error {
            TablesError::Row(_)
            | TablesError::TooLarge { .. }
            | TablesError::NotCasTable(_)
            | TablesError::EventsMissing
            | TablesError::MissingBallotRow => Self::bad_request(error.to_string()),
            TablesError::Locked { .. } => Self::remote(RemoteCode::Locked, error.to_string()),
            TablesError::Damaged { .. } | TablesError::DamagedEntry { .. } => {
                Self::remote(RemoteCode::Corrupt, error.to_string())
            }
            TablesError::Meta(error) => error.into(),
        }
    }
}

impl From<CommitError> for RpcError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Tables(error) => error.into(),
            CommitError::Engine(error) => error.into(),
            CommitError::Derived(_) => Self::internal(error.to_string()),
            CommitError::StaleEpoch => Self::remote(RemoteCode::NotReady, error.to_string()),
            CommitError::Stopped => Self::remote(RemoteCode::ShuttingDown, error.to_string()),
        }
    }
}

impl From<BlockError> for RpcError {
    fn from(error: BlockError) -> Self {
        let code = match error {
            BlockError::Refused { .. } | BlockError::TooLarge { .. } => RemoteCode::BadRequest,
            BlockError::Busy { .. } => return Self::Overloaded { what: error.to_string() },
            BlockError::NoSpace
            | BlockError::Io { kind: ErrorKind::StorageFull | ErrorKind::QuotaExceeded, .. } => {
                RemoteCode::NoSpace
            }
            BlockError::ReadOnly { .. } => RemoteCode::ReadOnlyDisk,
            BlockError::Io { .. } | BlockError::DiskFailed { .. } => RemoteCode::Io,
            BlockError::Corrupt { .. } => RemoteCode::Corrupt,
            BlockError::Missing { .. } | BlockError::UnknownDisk { .. } => RemoteCode::NotFound,
            BlockError::Stopping => RemoteCode::ShuttingDown,
        };
        Self::remote(code, error.to_string())
    }
}
