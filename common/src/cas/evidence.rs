//! How a quorum read proves, without a further message, that the newest row it has found is *decided*: part of the order of writes, and
//! visible to every later read. The argument is in `common/docs/conditional-writes.md`, "Reads".

use super::is_ballot;
use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

/// What one replica knows about the row that it returns, as a set of flags. The default proves nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Evidence(u8);

impl Evidence {
    /// A proposer has told the replica that the row is decided.
    pub const DECIDED: Self = Self(1);
    /// The replica received the row from its writer, not from another replica.
    pub const DIRECT: Self = Self(2);
    /// The replica keeps no [`super::Acceptor`] for the row.
    pub const IDLE: Self = Self(4);

    #[must_use]
    pub fn with_if(self, flag: Self, is_set: bool) -> Self {
        if is_set { Self(self.0 | flag.0) } else { self }
    }

    pub fn has(self, flag: Self) -> bool {
        self.0 & flag.0 != 0
    }
}

/// The evidence for the newest row among the replies to a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Proof {
    stamp: Stamp,
    is_marked: bool,
    direct: usize,
    idle: usize,
}

impl Proof {
    /// Counts a reply that has the row with this stamp.
    pub fn add(&mut self, stamp: Stamp, evidence: Evidence) {
        if stamp > self.stamp {
            *self = Self { stamp, ..Self::default() };
        }
        if stamp == self.stamp {
            self.is_marked |= evidence.has(Evidence::DECIDED);
            self.direct += usize::from(evidence.has(Evidence::DIRECT));
            self.idle += usize::from(evidence.has(Evidence::IDLE));
        }
    }

    /// Whether the row was written with a ballot.
    pub fn is_conditional(&self) -> bool {
        is_ballot(self.stamp)
    }

    /// Whether the `replies` of a read quorum prove that the row is decided. `are_write_quorum` means that they are also a write quorum of
    /// the row's only replica set.
    pub fn is_decided(&self, replies: usize, are_write_quorum: bool) -> bool {
        // Every read quorum includes a replica that promised the row's ballot, and that replica keeps its acceptor until the row is decided.
        self.is_marked
            || are_write_quorum && self.direct == replies
            || self.is_conditional() && self.idle == replies
    }

    /// Whether a companion row may belong to an attempt that loses. A copy may do so whatever its stamp, because proposers restamp the
    /// companions of the rows that they build on.
    pub fn is_doubtful_companion(&self, replies: usize, are_write_quorum: bool) -> bool {
        let is_plain_write = !self.is_conditional() && self.direct > 0;
        !(is_plain_write || self.idle == replies || self.is_decided(replies, are_write_quorum))
    }
}
