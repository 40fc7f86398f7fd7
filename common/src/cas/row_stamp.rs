//! The state of a row on a replica, reduced to the one stamp that conditional writes compare.

use crate::stamp::Stamp;
use serde::{Deserialize, Serialize};

/// A row's stamp or, if there is no row, the highest stamp of a garbage-collected tombstone (the *floor*).
///
/// It is encoded as a pair: whether the row exists, and the stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(into = "(bool, Stamp)", from = "(bool, Stamp)")]
pub enum RowStamp {
    /// A row with this stamp; it may be a tombstone.
    Row(Stamp),
    /// No row. Tombstones with stamps up to `floor` may have been garbage collected.
    Absent { floor: Stamp },
}

impl From<RowStamp> for (bool, Stamp) {
    fn from(row_stamp: RowStamp) -> Self {
        (matches!(row_stamp, RowStamp::Row(_)), row_stamp.stamp())
    }
}

impl From<(bool, Stamp)> for RowStamp {
    fn from((is_row, stamp): (bool, Stamp)) -> Self {
        if is_row { Self::Row(stamp) } else { Self::Absent { floor: stamp } }
    }
}

impl RowStamp {
    /// The highest stamp known for the row. A new write must exceed it.
    pub fn stamp(self) -> Stamp {
        match self {
            Self::Row(stamp) | Self::Absent { floor: stamp } => stamp,
        }
    }

    /// Combines the states of two replicas. A row takes precedence over its absence, whatever the floor.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Row(a), Self::Row(b)) => Self::Row(a.max(b)),
            (Self::Absent { floor: a }, Self::Absent { floor: b }) => Self::Absent { floor: a.max(b) },
            (row @ Self::Row(_), Self::Absent { .. }) | (Self::Absent { .. }, row @ Self::Row(_)) => row,
        }
    }
}
