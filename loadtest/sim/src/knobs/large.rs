//! The settings of large clusters: `scale`, which has hundreds of nodes, and `sim --large`, in which a few nodes use the
//! mechanisms of a large cluster.

use super::{HostKnobs, Knobs, Requests, ZONES, pick, rng};
use crate::options::{Encryption, Options, Workload};
use hayloft_common::layout::partition_bits_for;
use hayloft_gateway::limits::DomainConfig;
use hayloft_proto::limits::{Limits, Sparse};
use hayloft_storage::blocks::BlockConfig;
use hayloft_storage::commit;
use hayloft_storage::workers::Settings;
use rand::RngExt as _;
use std::time::Duration;

/// The zone that `scale` switches off. It has no gateway.
const LOST_ZONE: usize = ZONES - 1;
const DAY: Duration = Duration::from_hours(24);

/// How many of the nodes are replaced: a tenth, and at least one.
pub(crate) fn replacement_count(nodes: usize) -> usize {
    (nodes / 10).max(1)
}

/// Delays with which a cluster converges within seconds. Collecting a tombstone takes minutes, so tombstones are kept.
fn quick_workers(drawn: &Settings) -> Settings {
    Settings {
        drop_delay: Duration::from_secs(1),
        takeover_delay: Duration::from_secs(1),
        block_grace: Duration::from_secs(2),
        tombstone_delay: DAY,
        scrub_interval: DAY,
        ..drawn.clone()
    }
}

impl Knobs {
    /// The settings for `scale`: `nodes` identical nodes with default limits, plus one spare for each node that will be replaced.
    pub(crate) fn at_scale(seed: u64, nodes: usize, anti_entropy_interval: Duration) -> Self {
        let drawn = Self::draw_with_secret(&Options { seed, nodes: Some(ZONES), ..Options::default() });
        let host = |number: usize| HostKnobs { zone: number % ZONES, clock_offset: 0 };
        let mut latency = [[(Duration::from_millis(2), Duration::from_millis(1)); ZONES]; ZONES];
        for (zone, links) in latency.iter_mut().enumerate() {
            links[zone].0 = Duration::ZERO;
        }
        Self {
            storage: (0..nodes).chain(nodes - replacement_count(nodes)..nodes).map(host).collect(),
            partition_bits: partition_bits_for(nodes),
            roles: nodes,
            configured_peers: ZONES,
            layout_every: None,
            gateways: (0..LOST_ZONE).map(host).collect(),
            latency,
            disks: 1,
            clients: 4,
            keys: 100,
            think_time: Duration::from_millis(50),
            budget: 100,
            fault_every: None,
            // Restricting faults to one zone makes the `liveness` check require that every request succeeds.
            victims: Some((0..nodes).filter(|number| number % ZONES == LOST_ZONE).collect()),
            monotonic: false,
            versions: false,
            requests: Requests {
                put: 40,
                duplicate_fraction: 0.1,
                delete: 5,
                copy: 5,
                multipart: 3,
                abandon: 0,
                list: 1,
                get: 40,
            },
            large_parts: false,
            domain: DomainConfig {
                block_size: 16 << 10,
                inline_max: 3 << 10,
                index_shards: 16,
                ..DomainConfig::default()
            },
            blocks: BlockConfig { disk_reserve: 1 << 20, ..BlockConfig::default() },
            commit: commit::Config::default(),
            workers: Settings {
                anti_entropy_interval,
                down_after: Duration::from_secs(15),
                ..quick_workers(&drawn.workers)
            },
            collects_uncommitted: false,
            rounds: 1,
            rpc: Limits { padding: 0, ..Limits::default() },
            ..drawn
        }
    }

    /// The options of an ordinary run that `--large` starts from. Feeds and encryption are off unless they are asked for.
    pub(super) fn large_options(options: &Options) -> Options {
        let nodes = rng(options.seed, "large nodes").random_range(6..=8);
        Options {
            nodes: options.nodes.or(Some(nodes)),
            seconds: options.seconds.or(Some(15)),
            feed: options.feed().or(Some(false)),
            encryption: options.encryption().or(Some(Encryption::Off)),
            ..options.clone()
        }
    }

    /// Lowers the size thresholds so that a few nodes behave like a large cluster, and shortens the run. The fault settings are unchanged.
    pub(super) fn draw_large(&mut self, options: &Options) {
        let random = &mut rng(options.seed, "large");
        let (strides, idle) = (pick(random, &[1, 1, 2]), Duration::from_secs(pick(random, &[8, 20])));
        self.rpc.sparse = Sparse { above: 2, strides, idle };
        self.partition_bits = pick(random, &[2, 3, 4]);
        self.domain.index_shards = pick(random, &[2, 4, 16]);
        self.commit.leaf_index_rows = pick(random, &[1, 1, 2]);
        (self.budget, self.rounds) = (self.budget.min(100), 1);
        (self.collects_uncommitted, self.large_parts) = (false, false);
        // Most runs skip tombstone collection to save time. The rest still check that anti-entropy does not resurrect a collected row.
        let is_plain = options.workload() == Workload::Objects
            && !options.k2v
            && options.feed == Some(false)
            && options.encryption == Some(Encryption::Off);
        if is_plain && random.random_bool(0.8) {
            let anti_entropy_interval = Duration::from_secs(pick(random, &[8, 15]));
            self.workers = Settings { anti_entropy_interval, ..quick_workers(&self.workers) };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_spare_is_in_the_zone_of_the_node_that_it_replaces() {
        for (nodes, spares) in [(3, 1), (40, 4), (300, 30)] {
            let knobs = Knobs::at_scale(0, nodes, DAY);
            assert_eq!(knobs.storage.len(), nodes + spares);
            for spare in nodes..nodes + spares {
                assert_eq!(knobs.storage[spare].zone, knobs.storage[spare - spares].zone);
            }
            assert!(knobs.gateways.iter().all(|gateway| gateway.zone != LOST_ZONE));
        }
    }
}
