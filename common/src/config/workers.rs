//! The `[workers]` section: delays and resource limits of a storage node's background work.

use super::bandwidth::TimeRange;
use super::check::Check;
use super::size::{de_duration, de_option_size, de_size, format_duration};
use crate::times::{MIN_PROMISE_KEEP, MIN_TOMBSTONE_SETTLE, MIN_UNCOMMITTED_AGE};
use serde::{Deserialize, Deserializer};
use std::time::Duration;

/// The maximum `recovery_point_retention`, as a multiple of `recovery_point_interval`. It is limited because reading a recovery point
/// keeps one file open for each earlier point.
const MAX_DAILY_POINTS: u32 = 200;

/// The settings of a storage node's background workers.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WorkerSettings {
    /// The interval between anti-entropy rounds with the same peer.
    #[serde(deserialize_with = "de_duration")]
    pub anti_entropy_interval: Duration,
    /// The delay before the block references of a superseded version are dropped.
    #[serde(deserialize_with = "de_duration")]
    pub drop_delay: Duration,
    /// Background work on a partition is normally done by its first replica. The second replica takes over after this delay, and the
    /// third after twice this delay.
    #[serde(deserialize_with = "de_duration")]
    pub takeover_delay: Duration,
    /// A block is released after it has had no live reference for this long.
    #[serde(deserialize_with = "de_duration")]
    pub block_grace: Duration,
    /// The minimum age of a tombstone before garbage collection, measured on the collecting node.
    #[serde(deserialize_with = "de_duration")]
    pub tombstone_delay: Duration,
    /// As `tombstone_delay`, for K2V items: a poller that is inactive for longer may have to reread its whole range.
    #[serde(deserialize_with = "de_duration")]
    pub k2v_tombstone_delay: Duration,
    /// The interval between the two rounds in which all replicas must confirm that they hold a tombstone.
    #[serde(deserialize_with = "de_duration")]
    pub tombstone_settle: Duration,
    /// A Paxos promise is kept until two checks, this far apart, find it unchanged.
    #[serde(deserialize_with = "de_duration")]
    pub promise_keep: Duration,
    /// If a block reference has not been renewed for this long, the node checks whether its object version was committed.
    #[serde(deserialize_with = "de_duration")]
    pub uncommitted_age: Duration,
    /// A node that is silent for this long counts as down. Layout changes proceed without it where quorums allow.
    #[serde(deserialize_with = "de_duration")]
    pub down_after: Duration,
    /// All blocks are read and verified once in this time.
    #[serde(deserialize_with = "de_duration")]
    pub scrub_interval: Duration,
    /// The local times of day at which periodic work may wake the data disks. `None` allows any time.
    pub maintenance_window: Option<TimeRange>,
    /// Concurrent block fetches from nearby nodes: 1 to 64. On high-latency links the window grows beyond this.
    pub resync_parallel: usize,
    /// The bandwidth limit for resync, in bytes per second. `None` is unlimited.
    #[serde(deserialize_with = "de_option_size")]
    pub resync_bandwidth: Option<u64>,
    /// The percentage of dead bytes at which a segment is compacted: 10 to 95.
    pub compact_dead_percent: u8,
    /// Smallest segment that is worth compacting, in bytes.
    #[serde(deserialize_with = "de_size")]
    pub compact_min_size: u64,
    /// The interval between automatic metadata snapshots; `None` disables them. The last two are kept.
    #[serde(deserialize_with = "de_option_duration")]
    pub snapshot_interval: Option<Duration>,
    /// Copied from the top-level key `recovery_points`. It is top-level because scripts append `[workers]`, and TOML forbids repeating a table.
    #[serde(skip)]
    pub recovery_points: Option<bool>,
    /// The interval between daily recovery points.
    #[serde(deserialize_with = "de_duration")]
    pub recovery_point_interval: Duration,
    /// How long a recovery point is kept after the next daily one was taken.
    #[serde(deserialize_with = "de_duration")]
    pub recovery_point_retention: Duration,
}

impl Default for WorkerSettings {
    fn default() -> Self {
        Self {
            anti_entropy_interval: Duration::from_mins(10),
            drop_delay: Duration::from_secs(10),
            takeover_delay: Duration::from_mins(2),
            block_grace: Duration::from_mins(10),
            tombstone_delay: Duration::from_mins(10),
            k2v_tombstone_delay: Duration::from_hours(7 * 24),
            tombstone_settle: Duration::from_mins(2),
            promise_keep: Duration::from_hours(1),
            uncommitted_age: Duration::from_hours(1),
            down_after: Duration::from_mins(1),
            scrub_interval: Duration::from_hours(30 * 24),
            maintenance_window: None,
            resync_parallel: 4,
            resync_bandwidth: None,
            compact_dead_percent: 50,
            compact_min_size: 1 << 20,
            snapshot_interval: None,
            recovery_points: None,
            recovery_point_interval: Duration::from_hours(24),
            recovery_point_retention: Duration::from_hours(7 * 24),
        }
    }
}

impl WorkerSettings {
    /// Validates the ranges. A loopback-only node (`is_loopback_only`) may use shorter delays for tests, because its messages are never delayed.
    pub(super) fn check(&self, is_loopback_only: bool, check: &mut Check<'_>) {
        for (name, value, safe_min) in [
            ("tombstone_settle", self.tombstone_settle, MIN_TOMBSTONE_SETTLE),
            ("promise_keep", self.promise_keep, MIN_PROMISE_KEEP),
            ("uncommitted_age", self.uncommitted_age, MIN_UNCOMMITTED_AGE),
        ] {
            if value < safe_min && !is_loopback_only {
                let (value, safe_min) = (format_duration(value), format_duration(safe_min));
                let text = format!(
                    "{value} is dangerous: a delayed message could restore deleted data, or delete the blocks of a live \
                     object. Use at least {safe_min}; lower values are allowed only for tests on one machine (`rpc_bind_addr` on 127.0.0.1)"
                );
                check.fail(&format!("workers.{name}"), text);
            }
        }
        let (second, day) = (Duration::from_secs(1), Duration::from_hours(24));
        for (name, value, min, max) in [
            ("anti_entropy_interval", self.anti_entropy_interval, second, day),
            ("drop_delay", self.drop_delay, Duration::ZERO, day),
            ("takeover_delay", self.takeover_delay, second, day),
            ("block_grace", self.block_grace, Duration::ZERO, 30 * day),
            ("tombstone_delay", self.tombstone_delay, second, 30 * day),
            ("k2v_tombstone_delay", self.k2v_tombstone_delay, second, 365 * day),
            ("tombstone_settle", self.tombstone_settle, second, day),
            ("promise_keep", self.promise_keep, second, day),
            ("uncommitted_age", self.uncommitted_age, 5 * second, 30 * day),
            ("down_after", self.down_after, 5 * second, day),
            ("scrub_interval", self.scrub_interval, 60 * second, 3650 * day),
            ("recovery_point_interval", self.recovery_point_interval, second, 30 * day),
            (
                "recovery_point_retention",
                self.recovery_point_retention,
                second,
                self.recovery_point_interval.max(second).saturating_mul(MAX_DAILY_POINTS),
            ),
        ] {
            check.range(&format!("workers.{name}"), value, min, max, format_duration);
        }
        let number = |n: usize| n.to_string();
        check.range("workers.resync_parallel", self.resync_parallel, 1, 64, number);
        let percent = usize::from(self.compact_dead_percent);
        check.range("workers.compact_dead_percent", percent, 10, 95, number);
        if let Some(interval) = self.snapshot_interval {
            check.range("workers.snapshot_interval", interval, 60 * second, 365 * day, format_duration);
        }
    }
}

fn de_option_duration<'de, D: Deserializer<'de>>(d: D) -> Result<Option<Duration>, D::Error> {
    de_duration(d).map(Some)
}
