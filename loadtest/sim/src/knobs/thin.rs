//! Seed-derived settings for bandwidth: a few runs have slow residential uplinks ("thin links"), and blocks of the default size.

use super::{Knobs, ThinLinks, ZONES, pick, rng};
use crate::options::Options;
use hayloft_common::config::BlockRelay;
use hayloft_common::limits::DEFAULT_BLOCK_SIZE;
use hayloft_proto::limits::Limits;
use hayloft_proto::transport::flow_control::RateLimits;
use rand::RngExt as _;
use std::time::Duration;

/// The fraction of the seeds that have thin links. Such a run moves megabytes, and costs as much as several others.
const SEED_FRACTION: f64 = 0.04;
const UPLINKS_MBIT: [u64; 5] = [2, 5, 10, 20, 40];
/// Bandwidth limits, in bytes per second. Some are above the uplink.
const LIMITS: [Option<u64>; 5] = [None, None, Some(125_000), Some(500_000), Some(2_000_000)];
/// See [`Knobs::size_unit`].
const SIZE_UNIT: u64 = 16 << 10;
/// The bytes that `transfers::run` and the other clients may be uploading at once.
const BACKLOG: u64 = 10 << 20;
/// How many times the backlog may cross one uplink: once for each of the two remote zones, doubled for retries after a fault.
const CROSSINGS: u64 = 4;

impl ThinLinks {
    pub(crate) fn new(uplinks_mbit: [u64; ZONES], backlog: u64) -> Self {
        let uplinks = uplinks_mbit.iter().map(|mbit| mbit * 125_000).collect();
        Self { uplinks, limits: vec![RateLimits::default(); ZONES], backlog }
    }
}

impl Knobs {
    /// The unit by which object sizes are scaled: the block size, or 16 KiB on slow links, where only the `transfers` workload writes full blocks.
    pub(crate) fn size_unit(&self) -> u64 {
        if self.thin.is_some() { SIZE_UNIT } else { self.domain.block_size as u64 }
    }

    /// The longest that a request may wait for bandwidth. It is added to the clients' timeout and to the liveness bound.
    pub(crate) fn queueing_time(&self) -> Duration {
        let Some(thin) = &self.thin else { return Duration::ZERO };
        let limits = thin.limits.iter().flat_map(|limits| [limits.upload, limits.download]).flatten();
        let slowest = limits.chain(thin.uplinks.iter().copied()).min();
        slowest.map_or(Duration::ZERO, |rate| Duration::from_secs(CROSSINGS * thin.backlog / rate))
    }

    pub(super) fn draw_thin_links(&mut self, options: &Options) {
        let random = &mut rng(options.seed, "thin links");
        let drawn = random.random_bool(SEED_FRACTION) && options.bug.is_none() && !options.large;
        if !options.thin.unwrap_or(drawn) {
            return;
        }
        let uplinks = [(); ZONES].map(|()| pick(random, &UPLINKS_MBIT));
        let uplinks = if random.random_bool(0.5) { [uplinks[0]; ZONES] } else { uplinks };
        let mut thin = ThinLinks::new(uplinks, BACKLOG);
        if random.random_bool(0.5) {
            thin.limits
                .fill_with(|| RateLimits { upload: pick(random, &LIMITS), download: pick(random, &LIMITS) });
        }
        self.thin = Some(thin);
        self.domain.block_size = DEFAULT_BLOCK_SIZE;
        self.domain.block_ram_buffer_max = pick(random, &[8, 16, 128]) * DEFAULT_BLOCK_SIZE;
        self.domain.block_relay =
            pick(random, &[BlockRelay::Auto, BlockRelay::Auto, BlockRelay::Always, BlockRelay::Never]);
        // Use the default flow control windows. With the tiny windows of other runs, latency instead of bandwidth would limit a transfer.
        let Limits { data_frame, stream_window, body_budget, max_queued_bytes, .. } = Limits::default();
        self.rpc = Limits { data_frame, stream_window, body_budget, max_queued_bytes, ..self.rpc.clone() };
        self.large_parts = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_seeds_have_thin_links_and_they_keep_their_cluster_and_faults() {
        let draw = |seed, thin| Knobs::draw(&Options { seed, thin, ..Options::default() });
        let thin: Vec<u64> = (0..500).filter(|seed| draw(*seed, None).thin.is_some()).collect();
        assert!((10..40).contains(&thin.len()), "{thin:?}");
        for seed in thin {
            let (with, without) = (draw(seed, None), draw(seed, Some(false)));
            assert_eq!(with.domain.block_size, DEFAULT_BLOCK_SIZE);
            let other_knobs =
                |knobs: Knobs| format!("{:?}", (knobs.storage, knobs.latency, knobs.mix, knobs.workers));
            assert_eq!(other_knobs(with), other_knobs(without));
        }
    }
}
