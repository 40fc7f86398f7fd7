//! Errors of the metadata mirror and of recovery points.

use crate::blocks::BlockError;
use crate::meta::{KeyRange, MetaError, Space};
use std::io;

/// An unreadable part of a run, which is one sorted file of the mirror. The keys `from` and `to` begin with their keyspace's tag byte.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot read a part of {file}: {reason}")]
pub struct Damage {
    pub file: String,
    pub reason: String,
    pub from: Vec<u8>,
    /// The last affected key. `None` if the whole file is unreadable.
    pub to: Option<Vec<u8>>,
}

impl Damage {
    /// Whether entries in `range` may be missing or outdated.
    pub fn affects(&self, space: Space, range: &KeyRange) -> bool {
        let range = space.tagged_range(range);
        self.to.as_ref().is_none_or(|last| range.from <= *last) && range.to.is_none_or(|to| self.from < to)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("cannot access the metadata mirror on {disk}: {source}; check the disk")]
    Io { disk: String, source: io::Error },
    #[error("{disk} is too full for the metadata mirror; free some space")]
    NoSpace { disk: String },
    #[error("the catalog of the metadata mirror on {disk} is corrupt; use another disk or node")]
    CorruptCatalog { disk: String },
    #[error("the metadata mirror on {disk} was written by a newer release; upgrade Hayloft")]
    UnknownFormat { disk: String },
    #[error(transparent)]
    Damaged(#[from] Damage),
    #[error(transparent)]
    Meta(#[from] MetaError),
    #[error(transparent)]
    Block(#[from] BlockError),
    #[error("no data disk has stored the node's state: {0}")]
    NotWritten(String),
    #[error("the disk's metadata mirror could not be read yet")]
    Unread,
    #[error("recovery points are off on this node; run `hayloft recovery-points enable`")]
    Disabled,
    #[error(
        "the host has turned recovery points off; remove `recovery_points = false` from the node's configuration"
    )]
    RefusedByHost,
    #[error("this node has no role in the layout, so it takes no recovery points")]
    NoRole,
    #[error("this node already has {0} extra recovery points; wait until one expires, or release some")]
    TooManyPoints(usize),
    #[error("this node has taken {0} such points since its last daily one, which is the limit")]
    TooManyAutomaticPoints(usize),
    #[error(
        "this node is short of space or its points were just released, and a point would retain what is deleted next"
    )]
    FreeingSpace,
}

impl RecoveryError {
    pub(super) fn io(disk: &dyn crate::disk::Disk) -> impl Fn(io::Error) -> Self {
        move |source| Self::Io { disk: disk.name(), source }
    }
}
