//! Seed-derived settings for the change feed: whether the bucket has one, and who consumes it.

use super::{FeedKnobs, Knobs, Trimming, pick, rng};
use crate::faults::mix::Kind;
use crate::options::{Bug, Needs, Options};
use rand::RngExt as _;
use std::time::Duration;

/// The fraction of seeds that have a change feed when `--feed` is not given.
const SEED_FRACTION: f64 = 0.3;

impl Knobs {
    /// Picks the change feed settings. Uses a separate random stream, so that seeds without a feed are unaffected.
    pub(super) fn draw_feed(&mut self, options: &Options) {
        use Trimming::{Beyond, Never, ReadEvents};
        let random = &mut rng(options.seed, "feed");
        let is_drawn = random.random_bool(SEED_FRACTION);
        if !options.feed().unwrap_or(is_drawn) {
            return;
        }
        let drawn = FeedKnobs {
            fence_delay: Duration::from_millis(pick(random, &[0, 0, 100, 1_000])),
            starts_late: random.random_bool(0.3),
            readers: random.random_range(1..=2),
            trimming: pick(random, &[Never, Never, Never, ReadEvents, Beyond(1), Beyond(10)]),
            has_webhook: random.random_bool(0.35),
            has_replication: random.random_bool(0.35),
        };
        // Usually limit the shards to keep the run fast. Each shard has its own readers and leases, which dominate the cost of an idle feed.
        if random.random_bool(0.8) {
            self.domain.index_shards = self.domain.index_shards.min(2);
        }
        match options.bug {
            Some(Bug::FenceNotDurable) => self.mix.add(Kind::PowerCut, 100),
            Some(Bug::CursorBeforeDelivery) => self.mix.add(Kind::CrashGateway, 100),
            _ => {}
        }
        // With a planted bug, enable only the consumers and retention limits that expose it.
        let readers_only = FeedKnobs { readers: 2, ..FeedKnobs::default() };
        self.feed = Some(match options.bug {
            Some(Bug::DropBeforeTrimmed) => FeedKnobs { trimming: Beyond(1), ..readers_only },
            Some(Bug::CursorBeforeDelivery) => FeedKnobs { has_webhook: true, ..FeedKnobs::default() },
            Some(Bug::NoSecondRead | Bug::ReplicaFollowsLoss) => {
                FeedKnobs { has_replication: true, ..FeedKnobs::default() }
            }
            Some(bug) if Needs::of(bug) == Needs::Feed => readers_only,
            _ => drawn,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_seeds_have_a_feed_and_it_changes_only_the_number_of_shards() {
        let mut feeds = 0;
        for seed in 0..200 {
            let mut knobs = Knobs::draw(&Options { seed, ..Options::default() });
            let without = Knobs::draw(&Options { seed, feed: Some(false), ..Options::default() });
            if knobs.feed.take().is_some() {
                feeds += 1;
                knobs.domain.index_shards = without.domain.index_shards;
            }
            assert_eq!(format!("{knobs:?}"), format!("{without:?}"));
        }
        assert!((30..90).contains(&feeds), "{feeds}");
    }
}
