//! What a node reports about its disk space.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceReport {
    pub account: SpaceAccount,
    pub forecast: Option<SpaceForecast>,
    /// The part of the recently retained bytes that was also deleted on the days before.
    pub regular_churn_bytes: u64,
    /// The node has refused writes, and has not yet fetched them all from the others.
    pub has_missed_writes: bool,
    /// Set if the metadata's disk is too full even for deletions: how much has to be freed there.
    pub shortfall_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "ObservedLimits::is_empty")]
    pub observed: ObservedLimits,
}

/// What a node has found out about its file systems, beyond the free space that they report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedLimits {
    /// Deleted bytes that a file system has not freed, as beside a snapshot. It is 0 while they are small beside the free space.
    pub unreturned_bytes: u64,
    /// A file system refuses writes although it reports free space, as at a quota.
    pub has_hidden_limit: bool,
}

impl ObservedLimits {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Where the space of a node's file systems goes. The first four parts add up to what `du` shows, and the next two to what `df` shows as available.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SpaceAccount {
    /// Blocks of objects, versions and unfinished uploads, and deleted ones until they are garbage collected.
    pub live_bytes: u64,
    /// Deleted blocks that recovery points keep.
    pub retained_bytes: u64,
    /// The database with its journal, mirrors and snapshots. It includes small objects and K2V items.
    pub metadata_bytes: u64,
    /// Deleted blocks that compaction frees when the space is needed.
    pub reclaimable_bytes: u64,
    /// What new blocks may use.
    pub free_bytes: u64,
    /// Unused space that new blocks may not use: the reserve, a separate metadata disk, and all beyond a limit.
    pub reserved_bytes: u64,
    /// Other programs' files, and the file systems' overhead.
    pub other_bytes: u64,
}

impl SpaceAccount {
    /// Each part with its name in tables and metrics.
    pub fn parts(&self) -> [(&'static str, u64); 7] {
        [
            ("live", self.live_bytes),
            ("retained", self.retained_bytes),
            ("metadata", self.metadata_bytes),
            ("reclaimable", self.reclaimable_bytes),
            ("free", self.free_bytes),
            ("reserved", self.reserved_bytes),
            ("other", self.other_bytes),
        ]
    }
}

/// When a node will be full if the last days repeat themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SpaceForecast {
    pub full_in_secs: u64,
    /// The node's `recovery_point_interval`, normally a day.
    pub interval_secs: u64,
    /// The growth of the stored data in each interval.
    pub growth_bytes: u64,
    /// What recovery points begin to retain in each interval.
    pub churn_bytes: u64,
}
