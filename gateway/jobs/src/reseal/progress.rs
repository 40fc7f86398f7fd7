//! The progress of `hayloft encrypt` (a conversion) or `hayloft rotate`. It is stored as JSON in the lease, so that every gateway can
//! report it.

use hayloft_common::id::NodeId;
use serde::{Deserialize, Serialize};

/// The current stage of a conversion or key rotation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    #[default]
    Idle,
    /// Rows are being re-encrypted under the newest key. The earlier keys are retired at the end.
    Rows,
    /// The blocks of objects from before the conversion are being encrypted.
    Blocks,
    /// Everything is encrypted. The nodes are releasing the plaintext blocks, and will then be told to compact their disks.
    Cleanup,
}

impl Stage {
    /// Whether all data is encrypted under the newest key, if the cluster has one.
    pub fn is_done(self) -> bool {
        matches!(self, Self::Idle | Self::Cleanup)
    }
}

/// An amount of work. [`Stage::Rows`] counts rows and their encoded size; the other stages count object versions or parts, and their data
/// size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amount {
    pub count: u64,
    pub bytes: u64,
}

impl Amount {
    pub(super) fn add(&mut self, other: Self) {
        self.count = self.count.saturating_add(other.count);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }

    pub(super) fn subtract(&mut self, other: Self) {
        self.count = self.count.saturating_sub(other.count);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }
}

/// Why a stage cannot end yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    /// Writes under the earlier keys may still be in flight. This lasts 20 seconds.
    WritesInFlight,
    LayoutChange,
    /// A storage node is down, or lacks a complete copy of one of its partitions.
    Node {
        node: NodeId,
        reason: String,
    },
    /// Open multipart uploads have parts that are not encrypted. They must be completed or aborted.
    Uploads {
        parts: Amount,
        /// The first few uploads. They contain object keys, which are user-supplied.
        examples: Vec<String>,
    },
    /// Object versions could not be encrypted. [`Progress::skipped`] names them.
    Objects {
        count: u64,
    },
}

/// What the last round had to skip: rows that are forged or corrupt, and versions whose data cannot be read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Skipped {
    /// A row counts once for each node that holds it.
    pub count: u64,
    /// The first few, each with its reason. They contain object keys, which are user-supplied.
    pub examples: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub stage: Stage,
    pub done: Amount,
    /// An estimate. `None` until the nodes have counted.
    pub remaining: Option<Amount>,
    /// Empty while the work proceeds.
    pub waiting: Vec<Wait>,
    pub skipped: Skipped,
    /// An error of the current or the previous round. The work is retried.
    pub last_error: Option<String>,
}
