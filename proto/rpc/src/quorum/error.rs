//! Why a quorum operation failed.

use crate::error::{RemoteCode, RpcError};
use hayloft_common::id::NodeId;

#[derive(Debug, thiserror::Error)]
pub enum QuorumError<R = ()> {
    /// No layout has been applied: nothing can be stored yet.
    #[error(
        "no storage node is reachable, or the cluster has no layout yet (`hayloft layout init` makes one)"
    )]
    NoLayout,
    /// Too many nodes refused; their replies say why.
    #[error("rejected by {} of the nodes contacted", replies.len())]
    Rejected { replies: Vec<R> },
    /// Too many nodes failed or could not be reached.
    #[error("no quorum: {} (wanted {wanted}, {answered} answered)", reasons(errors))]
    NoQuorum { wanted: usize, answered: usize, errors: Vec<(NodeId, RpcError)> },
    /// A write of rows has no quorum, and some nodes had no space for it. Others may have stored it, so it may take effect.
    #[error("no quorum: {}", reasons(errors))]
    PartlyRefused { errors: Vec<(NodeId, RpcError)> },
    /// The layout changed during every attempt.
    #[error("the layout kept changing during the operation; try again")]
    LayoutChanging,
}

impl<R> QuorumError<R> {
    /// Whether a node has refused the message because its release does not know it.
    pub fn is_unsupported(&self) -> bool {
        let is_unsupported =
            |error: &RpcError| matches!(error, RpcError::Remote { code: RemoteCode::Unsupported, .. });
        matches!(self, Self::NoQuorum { errors, .. } if errors.iter().any(|(_, error)| is_unsupported(error)))
    }

    /// Whether a write was refused for lack of space, and no node has stored it.
    pub fn is_no_space(&self) -> bool {
        matches!(self, Self::NoQuorum { errors, .. } if errors.iter().any(|(_, error)| error.is_no_space()))
    }

    /// The error of a write whose rows some node may have stored. A conflict or a lock is reported as it is.
    pub(super) fn with_rows_stored(self) -> Self {
        let is_specific = |error: &RpcError| {
            error.is_conflict() || matches!(error, RpcError::Remote { code: RemoteCode::Locked, .. })
        };
        match self {
            Self::NoQuorum { errors, .. }
                if errors.iter().any(|(_, error)| error.is_no_space())
                    && !errors.iter().any(|(_, error)| is_specific(error)) =>
            {
                Self::PartlyRefused { errors }
            }
            error => error,
        }
    }

    pub(crate) fn without_replies(self) -> QuorumError {
        match self {
            Self::NoLayout => QuorumError::NoLayout,
            Self::Rejected { .. } => QuorumError::Rejected { replies: Vec::new() },
            Self::NoQuorum { wanted, answered, errors } => QuorumError::NoQuorum { wanted, answered, errors },
            Self::PartlyRefused { errors } => QuorumError::PartlyRefused { errors },
            Self::LayoutChanging => QuorumError::LayoutChanging,
        }
    }
}

fn reasons(errors: &[(NodeId, RpcError)]) -> String {
    if errors.is_empty() {
        return "no node answered".into();
    }
    errors.iter().map(|(node, e)| format!("{}: {e}", node.short())).collect::<Vec<_>>().join("; ")
}
