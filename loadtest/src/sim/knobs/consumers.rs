//! The settings of a run that concern the change feed and its consumers.

use hayloft_gateway::data::Retention;
use std::time::Duration;

/// No event gets this old, however the clocks jump.
const CENTURY: Duration = Duration::from_hours(100 * 365 * 24);

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::sim) struct FeedKnobs {
    /// How old events are when readers fence them. With zero, many events are late.
    pub(in crate::sim) fence_delay: Duration,
    /// Consumers subscribe while clients work, instead of before.
    pub(in crate::sim) starts_late: bool,
    /// Direct readers of each shard.
    pub(in crate::sim) readers: usize,
    pub(in crate::sim) trimming: Trimming,
    pub(in crate::sim) has_webhook: bool,
    pub(in crate::sim) has_replication: bool,
}

/// Which events are dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::sim) enum Trimming {
    #[default]
    Never,
    /// Those that all subscribers have read, after a second.
    ReadEvents,
    /// All but this many of each shard.
    Beyond(u64),
}

impl Trimming {
    pub(in crate::sim) fn retention(self) -> Retention {
        Retention {
            keep_read: if self == Self::ReadEvents { Duration::from_secs(1) } else { CENTURY },
            keep_unread: CENTURY,
            max_events: if let Self::Beyond(count) = self { count } else { Retention::default().max_events },
        }
    }
}

impl FeedKnobs {
    /// Whether a direct reader stores its cursor in the feed. The delivery manager would not know of that subscriber.
    pub(in crate::sim) fn has_direct_subscriber(self) -> bool {
        !self.has_targets()
    }

    /// Whether a consumer may get a gap. A subscriber's events are kept only once its cursor is stored.
    pub(in crate::sim) fn may_lose_events(self, is_subscriber: bool) -> bool {
        match self.trimming {
            Trimming::Never => false,
            Trimming::ReadEvents => !is_subscriber || self.starts_late,
            Trimming::Beyond(_) => true,
        }
    }

    /// Whether the gateways run the delivery manager.
    pub(in crate::sim) fn has_targets(self) -> bool {
        self.has_webhook || self.has_replication
    }
}
