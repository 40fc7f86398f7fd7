//! What a storage node has found out about its own data, for the cluster's health.

use super::completeness::Completeness;
use hayloft_common::id::NodeId;
use serde::ser::SerializeTuple as _;
use serde::{Deserialize, Serialize, Serializer};
use std::time::Duration;

/// A node counts as a copy while every block that it lacks was written less than this long ago.
pub const MAX_LAG: Duration = Duration::from_mins(1);

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Evidence {
    /// The node has compared its rows with its peers since its last outage, and lacks no block older than [`MAX_LAG`].
    pub is_current: bool,
    pub failing_workers: Vec<String>,
    /// The IDs of the recovery points that cannot be read completely.
    pub damaged_points: Vec<u64>,
    /// The ID of the last recovery point that has vanished from the disks.
    pub lost_point: Option<u64>,
    pub restore: Option<Restore>,
    pub mass_deletion: Option<MassDeletion>,
    /// Mistakes in the settings of its process.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// The kernel's names of the devices below its data directories. Empty if any is unknown.
    #[serde(default)]
    pub devices: Vec<String>,
    /// The other storage nodes that it cannot reach, if they are most of them, or replicas of a partition that it has not compared. `is_current`
    /// holds only while these nodes are down.
    #[serde(default)]
    pub isolated_from: Vec<NodeId>,
    /// Nodes up to release 0.5 omit it.
    #[serde(default)]
    pub completeness: Option<Completeness>,
    /// The node has no client data, and members of another cluster keep dialling it.
    #[serde(default)]
    pub is_dialled_by_other_cluster: bool,
}

/// Fields are positional, so an empty one may be left out only if all later ones are.
impl Serialize for Evidence {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self {
            is_current,
            failing_workers,
            damaged_points,
            lost_point,
            restore,
            mass_deletion,
            warnings,
            devices,
            isolated_from,
            completeness,
            is_dialled_by_other_cluster,
        } = self;
        let length = if completeness.is_some() || *is_dialled_by_other_cluster {
            11
        } else {
            8 + usize::from(!isolated_from.is_empty())
        };
        let mut fields = serializer.serialize_tuple(length)?;
        fields.serialize_element(is_current)?;
        fields.serialize_element(failing_workers)?;
        fields.serialize_element(damaged_points)?;
        fields.serialize_element(lost_point)?;
        fields.serialize_element(restore)?;
        fields.serialize_element(mass_deletion)?;
        fields.serialize_element(warnings)?;
        fields.serialize_element(devices)?;
        if length >= 9 {
            fields.serialize_element(isolated_from)?;
        }
        if length >= 11 {
            fields.serialize_element(completeness)?;
            fields.serialize_element(is_dialled_by_other_cluster)?;
        }
        fields.end()
    }
}

/// A node without other replicas has continued from an earlier state of its metadata, so later writes may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// Distinguishes it from the node's other restores.
    pub id: u64,
    /// The time of the state, if it is known.
    pub state_ms: Option<u64>,
    /// The database was older than the node's last known state. False if it was empty, or an operator's snapshot.
    pub is_rollback: bool,
}

/// A large part of a node's data was deleted or overwritten.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MassDeletion {
    pub bytes: u64,
    /// The node's data before the deletion.
    pub total_bytes: u64,
    /// Distinguishes it from the node's other deletions.
    pub id: u64,
}

impl MassDeletion {
    /// `None` unless `bytes` is at least 100 MB and a quarter of the data. The Prometheus alert `HayloftMassDeletion` has the same thresholds.
    pub fn of(id: u64, bytes: u64, remaining_bytes: u64) -> Option<Self> {
        let total_bytes = remaining_bytes.saturating_add(bytes);
        (bytes >= (total_bytes / 4).max(100_000_000)).then_some(Self { bytes, total_bytes, id })
    }
}
