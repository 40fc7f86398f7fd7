//! Messages about a node's metadata mirror and recovery points.
//!
//! The *mirror* is a copy of the node's metadata on its data disks. A *recovery point* is a snapshot of the node's state, which keeps deleted
//! blocks on disk until it expires.

use super::message;
use hayloft_common::id::{ClusterId, NodeId};
use serde::{Deserialize, Serialize};

/// A node appends this to a `NoSpace` error while its points hold space. It names no node, so gateways pass it on to S3 clients.
pub const FULL_DISK_REMEDY: &str = "Recovery points hold deleted data: an operator can free that space with `hayloft recovery-points release`.";

/// A node appends one of these causes to a `NoSpace` error, and gateways pass it on likewise.
pub const HOST_LIMIT_REACHED: &str = "The limit that a node's host has set is reached.";
pub const DISK_FULL: &str = "A node's disk is full.";

/// A state of a node that it keeps for `hayloft extract --at`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPoint {
    /// Random, so that a signed request to release a point cannot be replayed for another point.
    pub id: u64,
    /// When the point was taken, by the node's wall clock.
    pub taken_ms: u64,
    /// False for a point taken outside the daily schedule.
    pub is_daily: bool,
    /// The point's age for expiry, in node uptime. A point starts to age when the next daily point is taken, and this is `None` until then.
    pub aged_ms: Option<u64>,
    /// The bytes of deleted blocks that this point needs and no later point does. A block counts for an hourly point only if no other kind needs it.
    pub retained_bytes: u64,
    /// An hourly point starts to age with the next point of any kind, and lasts [`RecoveryStatus::retention_of`] from then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_hourly: bool,
}

/// The metadata mirror and the recovery points of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryStatus {
    pub is_enabled: bool,
    /// The node was removed from the roster or the layout, so it neither takes nor expires points.
    pub is_frozen: bool,
    pub interval_ms: u64,
    pub retention_ms: u64,
    /// The time until the next daily point. `None` if points are off, or nothing has changed since the last one.
    pub next_point_in_ms: Option<u64>,
    /// Oldest first.
    pub points: Vec<RecoveryPoint>,
    /// The bytes of all released blocks that are still stored.
    pub retained_bytes: u64,
    /// The size of the mirror and the points' metadata, summed over the data disks.
    pub mirror_bytes: u64,
    /// The age of the oldest change that no data disk has yet; 0 if there is none.
    pub mirror_lag_ms: u64,
    /// Why the mirror could not be written, for each data disk whose last update failed.
    pub errors: Vec<String>,
    /// The IDs of the points that cannot be read completely.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged_points: Vec<u64>,
}

impl RecoveryStatus {
    /// The points without the hourly ones. Figures about deletions use these, so that data which lives for a few hours does not count.
    pub fn lasting_points(&self) -> impl DoubleEndedIterator<Item = &RecoveryPoint> {
        self.points.iter().filter(|point| !point.is_hourly)
    }

    /// The lasting points of this interval and the previous one, so that a deletion just before a daily point is still reported for a day.
    pub fn recent_points(&self) -> impl Iterator<Item = &RecoveryPoint> {
        self.lasting_points().filter(|point| self.is_recent(point))
    }

    pub fn is_recent(&self, point: &RecoveryPoint) -> bool {
        point.aged_ms.is_none_or(|aged| aged < self.interval_ms)
    }

    pub fn retention_of(&self, point: &RecoveryPoint) -> u64 {
        if point.is_hourly { self.interval_ms.min(self.retention_ms) } else { self.retention_ms }
    }

    /// Ages are counted up to the wall-clock time `now_ms`.
    pub fn summary(&self, now_ms: u64) -> RecoverySummary {
        let age = |point: &RecoveryPoint| now_ms.saturating_sub(point.taken_ms) / 1000;
        RecoverySummary {
            is_enabled: self.is_enabled,
            is_frozen: self.is_frozen,
            point_count: self.lasting_points().count(),
            oldest_secs_ago: self.lasting_points().next().map(age),
            newest_secs_ago: self.lasting_points().next_back().map(age),
            next_in_secs: self.next_point_in_ms.map(|ms| ms.div_ceil(1000)),
            retained_bytes: self.retained_bytes,
            recently_retained_bytes: self
                .recent_points()
                .map(|point| point.retained_bytes)
                .fold(0, u64::saturating_add),
            mirror_bytes: self.mirror_bytes,
            mirror_lag_secs: self.mirror_lag_ms / 1000,
            mirror_error: self.errors.first().cloned(),
            hourly: HourlyPoints {
                count: self.points.len() - self.lasting_points().count(),
                is_paused: false,
            },
        }
    }
}

/// The totals of a node's recovery points, and the state of the metadata mirror on its data disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RecoverySummary {
    pub is_enabled: bool,
    /// The node was removed from the roster or the layout, so it neither takes nor expires points.
    pub is_frozen: bool,
    /// Like the ages, it leaves out the hourly points.
    pub point_count: usize,
    pub oldest_secs_ago: Option<u64>,
    pub newest_secs_ago: Option<u64>,
    /// The time until the next daily point; `null` if points are off, or nothing has changed since the last one.
    pub next_in_secs: Option<u64>,
    /// Blocks that only recovery points need. They count as used space until those points expire.
    pub retained_bytes: u64,
    /// The part of `retainedBytes` that was deleted, overwritten or moved away in the current or the previous daily interval.
    pub recently_retained_bytes: u64,
    /// The size of the mirror and the points' metadata, summed over the data disks.
    pub mirror_bytes: u64,
    /// The age of the oldest change that no data disk has yet.
    pub mirror_lag_secs: u64,
    /// Why the last update of the mirror failed on some disk.
    pub mirror_error: Option<String>,
    #[serde(default, skip_serializing_if = "HourlyPoints::is_empty")]
    pub hourly: HourlyPoints,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HourlyPoints {
    pub count: usize,
    /// The node takes none, because it is low on space. Only the cluster's health reports this.
    pub is_paused: bool,
}

impl HourlyPoints {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Lists the node's points.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRecovery {}

/// Turns recovery points on. No message turns them off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnablePoints {}

/// Takes a recovery point now, outside the daily schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakePoint {}

/// Releases points before they expire. Returns how many of them still existed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasePoints {
    /// Each point's ID and `taken_ms`. The time is signed too, because the operator chooses points by the times that a gateway reports.
    pub points: Vec<(u64, u64)>,
    /// The root key's signature of `signed_bytes`.
    #[serde(with = "serde_bytes")]
    pub signature: Vec<u8>,
}

impl ReleasePoints {
    pub(crate) fn signed_bytes(&self, cluster: ClusterId, node: NodeId) -> Vec<u8> {
        let mut bytes = [b"hayloft release recovery points", cluster.as_bytes(), node.as_bytes()].concat();
        bytes.extend(
            self.points
                .iter()
                .flat_map(|&(id, taken_ms)| [id.to_be_bytes(), taken_ms.to_be_bytes()])
                .flatten(),
        );
        bytes
    }
}

message!(ReadRecovery => RecoveryStatus, 89, Small, epoch: false, from: Gateways);
message!(EnablePoints => (), 90, Small, epoch: false, from: Gateways);
message!(TakePoint => RecoveryPoint, 91, Small, epoch: false, from: Gateways);
message!(ReleasePoints => usize, 92, Small, epoch: false, from: Gateways);
