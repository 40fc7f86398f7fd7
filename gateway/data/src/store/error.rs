//! The errors of quorum operations.

use crate::error::DomainError;
use hayloft_common::id::NodeId;
use hayloft_common::layout::ActiveLayout;
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::quorum::QuorumError;

/// Why a quorum operation failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// Too few nodes answered. A write may have reached some of them.
    #[error("{0}")]
    Unavailable(String),
    /// An offline read needs a block of which no reachable node has a whole copy.
    #[error("{0}")]
    NoReachableCopy(String),
    /// The storage nodes are out of disk space, and none has stored a row that clients can see.
    #[error("{0}")]
    NoSpace(String),
    /// Some nodes are out of disk space, and others may have stored the rows.
    #[error("{0}")]
    PartlyRefused(String),
    /// The spool of the witness (the tie-breaker node) has no space to buffer a block that a zone cannot accept.
    #[error("{0}")]
    SpoolFull(String),
    /// Every copy requested is missing or damaged.
    #[error("{0}")]
    Damaged(String),
    /// A node has garbage collected one of this version's block references as abandoned. The version id must not be reused, even if other
    /// nodes accepted the write.
    #[error("{0}")]
    Conflict(String),
    /// Nodes refused to delete a locked version.
    #[error("{0}")]
    Locked(String),
    /// The write lost to concurrent writes on every attempt.
    #[error("write conflict: too many concurrent writes to the same row")]
    Contended,
}

impl From<StoreError> for DomainError {
    fn from(error: StoreError) -> Self {
        match error {
            // After a conflict, a retry with a new version id may succeed.
            StoreError::Unavailable(detail) | StoreError::Conflict(detail) => Self::unavailable(detail),
            StoreError::NoReachableCopy(detail) => Self::NoReachableCopy { detail },
            StoreError::NoSpace(detail) => Self::NoSpace { detail },
            StoreError::PartlyRefused(detail) => Self::NoSpace { detail }.after_effect(),
            StoreError::SpoolFull(why) => Self::SpoolFull { why },
            StoreError::Damaged(detail) => Self::Damaged { detail },
            StoreError::Locked(why) => Self::Locked { key: String::new(), why },
            StoreError::Contended => Self::Contention,
        }
    }
}

/// As [`to_store_error`], for the put of a block.
pub(super) fn to_block_put_error(layout: &ActiveLayout, error: QuorumError) -> StoreError {
    let errors = if let QuorumError::NoQuorum { errors, .. } = &error { &errors[..] } else { &[] };
    let spool = errors.iter().find_map(|(node, error)| match error {
        RpcError::Remote { code: RemoteCode::NoSpace, message }
            if layout.live().any(|layout| layout.is_witness(*node)) =>
        {
            Some(message.clone())
        }
        _ => None,
    });
    match (to_store_error(error), spool) {
        (StoreError::NoSpace(_), Some(why)) => StoreError::SpoolFull(why),
        (error, _) => error,
    }
}

pub(super) fn to_store_error<R>(error: QuorumError<R>) -> StoreError {
    let code = |code: RemoteCode| move |e: &(NodeId, RpcError)| matches!(&e.1, RpcError::Remote { code: c, .. } if *c == code);
    if let QuorumError::NoQuorum { errors, .. } = &error {
        let is_rejected = |(_, error): &(NodeId, RpcError)| matches!(error, RpcError::RejectedRow { .. });
        if !errors.is_empty() && errors.iter().all(|error| error.1.is_bad_copy() || is_rejected(error)) {
            let advice =
                if errors.iter().any(is_rejected) { "; `hayloft encryption` says what to do" } else { "" };
            return StoreError::Damaged(format!("{error}{advice}"));
        }
        if errors.iter().any(code(RemoteCode::Conflict)) {
            return StoreError::Conflict(error.to_string());
        }
        let locked = errors.iter().find_map(|(_, error)| match error {
            RpcError::Remote { code: RemoteCode::Locked, message } => Some(message.clone()),
            _ => None,
        });
        if let Some(why) = locked {
            return StoreError::Locked(why);
        }
    }
    no_space_or_unavailable(&error)
}

pub(super) fn no_space_or_unavailable<R>(error: &QuorumError<R>) -> StoreError {
    match error {
        _ if error.is_no_space() => StoreError::NoSpace(error.to_string()),
        QuorumError::PartlyRefused { .. } => StoreError::PartlyRefused(error.to_string()),
        _ => StoreError::Unavailable(error.to_string()),
    }
}
