//! The record that marks a bucket as having a change feed, and holds the feed's retention limits. Gateways use these records to find the
//! feeds whose old events they must delete.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The limits that an operator has set, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedRecord {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_seconds: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_events: Option<u64>,
}

/// How many events a feed keeps. Ages are measured from its newest event, so an idle feed is never trimmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// How long to keep events that all subscribers have received, so that a listener can resume.
    pub keep_read: Duration,
    /// How long to keep events that a subscriber still needs.
    pub keep_unread: Duration,
    /// The maximum number of events per index shard.
    pub max_events: u64,
}

impl Default for Retention {
    fn default() -> Self {
        let keep_read = Duration::from_hours(24);
        Self { keep_read, keep_unread: 7 * keep_read, max_events: 10_000_000 }
    }
}

impl FeedRecord {
    pub fn retention(&self) -> Retention {
        let defaults = Retention::default();
        let keep_unread = self.keep_seconds.map_or(defaults.keep_unread, Duration::from_secs);
        let max_events = self.max_events.unwrap_or(defaults.max_events);
        Retention { keep_read: defaults.keep_read.min(keep_unread), keep_unread, max_events }
    }
}
