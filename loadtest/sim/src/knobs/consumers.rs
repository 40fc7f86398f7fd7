//! The settings of a run that concern the change feed and its consumers.

use hayloft_gateway::data::Retention;
use std::time::Duration;

/// A retention period that never expires, even with the largest simulated clock jump.
const CENTURY: Duration = Duration::from_hours(100 * 365 * 24);

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FeedKnobs {
    /// How long a reader waits before it fences a position in the feed, that is, closes it to new events. With zero, many events arrive too late.
    pub(crate) fence_delay: Duration,
    /// Consumers subscribe while clients work, instead of before.
    pub(crate) starts_late: bool,
    /// Direct readers of each shard.
    pub(crate) readers: usize,
    pub(crate) trimming: Trimming,
    pub(crate) has_webhook: bool,
    pub(crate) has_replication: bool,
}

/// Which events are dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Trimming {
    #[default]
    Never,
    /// Drops events that all subscribers have read, after one second.
    ReadEvents,
    /// Keeps only this many events per shard.
    Beyond(u64),
}

impl Trimming {
    pub(crate) fn retention(self) -> Retention {
        Retention {
            keep_read: if self == Self::ReadEvents { Duration::from_secs(1) } else { CENTURY },
            keep_unread: CENTURY,
            max_events: if let Self::Beyond(count) = self { count } else { Retention::default().max_events },
        }
    }
}

impl FeedKnobs {
    /// Whether a direct reader stores its cursor in the feed. This is done only in runs without a webhook or replication, because their delivery
    /// manager trims the feed without knowing of that reader.
    pub(crate) fn has_direct_subscriber(self) -> bool {
        !self.has_targets()
    }

    /// Whether trimming may drop events before a consumer reads them. A subscriber is protected only once it has stored its cursor.
    pub(crate) fn may_lose_events(self, is_subscriber: bool) -> bool {
        match self.trimming {
            Trimming::Never => false,
            Trimming::ReadEvents => !is_subscriber || self.starts_late,
            Trimming::Beyond(_) => true,
        }
    }

    /// Whether the feed has a delivery target: a webhook or replication.
    pub(crate) fn has_targets(self) -> bool {
        self.has_webhook || self.has_replication
    }
}
