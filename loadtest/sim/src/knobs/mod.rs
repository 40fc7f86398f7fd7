//! Knobs are the parameters that a seed determines before a run: hosts, zones, latencies, and deliberately small or unusual settings.

mod consumers;
mod encryption;
mod feed;
mod large;
mod members;
mod nat;
mod share_settings;
mod shares;
mod thin;
mod topology;

pub(super) use consumers::{FeedKnobs, Trimming};
pub(super) use large::replacement_count;
pub(super) use share_settings::{CAPACITIES, Loss, Shape, ShareKnobs, Trigger, WITNESS_ZONE};
pub(super) use topology::{EncryptionKnobs, JoinPlan, MemberKnobs, Nat, Rival, Signatures, ThinLinks};

use super::faults::mix::{Kind, Mix};
use super::net::HostId;
use super::options::{Bug, Dishonesty, Options, Redundancy, Workload};
use hayloft_common::config::BlockRelay;
use hayloft_common::frames::MAX_UNFRAMED;
use hayloft_common::limits::DEFAULT_BLOCK_SIZE;
use hayloft_common::times::{MIN_TOMBSTONE_SETTLE, MIN_UNCOMMITTED_AGE};
use hayloft_gateway::limits::{DomainConfig, FAN_OUT};
use hayloft_planted::PlantedBug;
use hayloft_proto::limits::Limits;
use hayloft_storage::blocks::BlockConfig;
use hayloft_storage::commit;
use hayloft_storage::workers::Settings;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use std::time::Duration;

/// Zones of every simulated cluster.
pub(super) const ZONES: usize = 3;
/// The upper limit of `layout_every` in runs with `layout_churn`.
const CHURN_INTERVAL: Duration = Duration::from_secs(5);
/// How long tombstones of K2V items are kept.
const K2V_TOMBSTONE_DELAYS: [Duration; 3] =
    [Duration::from_secs(1), Duration::from_secs(30), Duration::from_hours(24)];
/// Smaller blocks are not erasure coded.
const MIN_CODED_BLOCK: usize = 16 << 10;
const HOUR: i64 = 3_600_000_000;
const YEAR: i64 = 365 * 24 * HOUR;

/// The settings of one simulated host.
#[derive(Clone, Debug)]
pub(super) struct HostKnobs {
    pub(super) zone: usize,
    /// How far its wall clock is off at first, in microseconds.
    pub(super) clock_offset: i64,
}

/// Everything that is fixed for a run.
#[derive(Clone, Debug)]
pub(super) struct Knobs {
    pub(super) storage: Vec<HostKnobs>,
    /// Log2 of the partition count. It is kept small, because per-partition work dominates the cost of simulating an idle cluster.
    pub(super) partition_bits: u8,
    /// The number of storage nodes, counted from the first, that have a role at the start.
    pub(super) roles: usize,
    /// How many storage nodes a daemon has in its configuration, at most. It learns of the others by gossip.
    pub(super) configured_peers: usize,
    /// The mean time between layout changes. `None` disables them.
    pub(super) layout_every: Option<Duration>,
    /// Whether layout changes slowly replace whole replica sets, while gateways learn of them late.
    pub(super) layout_churn: bool,
    pub(super) gateways: Vec<HostKnobs>,
    /// One-way latency and jitter between two zones; the same zone is 0.
    pub(super) latency: Latencies,
    pub(super) disks: usize,
    pub(super) clients: usize,
    pub(super) keys: usize,
    /// Longest pause of a client between two operations.
    pub(super) think_time: Duration,
    /// The total number of requests per round, across all clients. They are sent in bursts that are spread over the round.
    pub(super) budget: u32,
    /// How long clients work and faults are injected.
    pub(super) seconds: u64,
    /// The mean time between faults. `None` disables faults.
    pub(super) fault_every: Option<Duration>,
    pub(super) mix: Mix,
    /// If set, faults affect only these hosts, and all others must keep serving.
    pub(super) victims: Option<Vec<HostId>>,
    /// Whether the bucket has monotonic reads.
    pub(super) monotonic: bool,
    /// Whether the bucket has versioning enabled.
    pub(super) versions: bool,
    /// How often each kind of request is made.
    pub(super) requests: Requests,
    /// Whether parts of 5 MiB occur: they make a run slow.
    pub(super) large_parts: bool,
    pub(super) domain: DomainConfig,
    pub(super) blocks: BlockConfig,
    pub(super) commit: commit::Config,
    pub(super) workers: Settings,
    /// Whether the end of the run waits until uploads that never committed are garbage collected too.
    pub(super) collects_uncommitted: bool,
    /// The number of clients of the conditional workload. Zero in other workloads.
    pub(super) cas_clients: usize,
    /// The number of clients of the versioning workload. Zero in other workloads.
    pub(super) version_clients: usize,
    /// The number of fault phases. The cluster converges after each.
    pub(super) rounds: u32,
    pub(super) rpc: Limits,
    pub(super) members: MemberKnobs,
    pub(super) nat: Nat,
    /// `None` if links have unlimited bandwidth.
    pub(super) thin: Option<ThinLinks>,
    pub(super) encryption: EncryptionKnobs,
    /// `None` if the bucket has no change feed.
    pub(super) feed: Option<FeedKnobs>,
    pub(super) redundancy: Redundancy,
    /// The replication factor.
    pub(super) copies: usize,
    /// Set in `--shares` runs, which check at every commit that enough copies or fragments of each block exist.
    pub(super) shares: Option<ShareKnobs>,
}

/// Weights of the kinds of request.
#[derive(Clone, Debug)]
pub(super) struct Requests {
    pub(super) put: u32,
    /// The fraction of puts that reuse a content, so that blocks are shared.
    pub(super) duplicate_fraction: f64,
    pub(super) delete: u32,
    pub(super) copy: u32,
    pub(super) multipart: u32,
    pub(super) abandon: u32,
    pub(super) list: u32,
    pub(super) get: u32,
}

/// Many small writes, and reads that see them.
const WRITE_HEAVY: Requests = Requests {
    put: 60,
    duplicate_fraction: 0.0,
    delete: 15,
    copy: 5,
    multipart: 2,
    abandon: 1,
    list: 15,
    get: 50,
};

/// One-way latency and jitter between two zones.
type Latencies = [[(Duration, Duration); ZONES]; ZONES];

/// Returns an independent random stream for `purpose`, so that adding random choices in one place does not change those in another.
pub(super) fn rng(seed: u64, purpose: &str) -> StdRng {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes()).update(purpose.as_bytes());
    StdRng::from_seed(*hasher.finalize().as_bytes())
}

pub(super) fn pick<T: Clone>(random: &mut StdRng, of: &[T]) -> T {
    of[random.random_range(0..of.len())].clone()
}

/// Picks a clock offset in microseconds: zero, or up to a minute, five hours or ten years in either direction.
pub(super) fn clock_offset(random: &mut StdRng) -> i64 {
    let upper_bound = match random.random_range(0..10) {
        0..4 => return 0,
        4..6 => 60_000_000,
        6..8 => 5 * HOUR,
        _ => 10 * YEAR,
    };
    random.random_range(-upper_bound..=upper_bound)
}

impl Knobs {
    /// Whether faults may affect a host.
    pub(super) fn may_fail(&self, host: HostId) -> bool {
        self.victims.as_ref().is_none_or(|victims| victims.contains(&host))
    }

    /// Whether the block references of versions that were never committed must be garbage collected by the end of the run.
    pub(super) fn waits_for_uncommitted(&self) -> bool {
        self.collects_uncommitted
    }

    /// Whether all blocks are scrubbed before the run ends.
    pub(super) fn scrubs_in_time(&self) -> bool {
        self.workers.scrub_interval <= Duration::from_mins(1)
    }

    /// The time within which a healed cluster with a stable layout finishes its background work. It allows for several occurrences of each delay,
    /// with errors and backoff in between.
    pub(super) fn convergence_timeout(&self) -> Duration {
        let workers = &self.workers;
        let total_delay = workers.drop_delay
            + 4 * workers.takeover_delay
            + 2 * workers.block_grace
            + if self.keeps_tombstones() { Duration::ZERO } else { workers.tombstone_delay }
            // The second and third replica delay collecting a tombstone, so that the replicas before them have time to confirm it twice.
            + 3 * workers.tombstone_settle
            + 2 * workers.anti_entropy_interval
            + if self.scrubs_in_time() { 2 * workers.scrub_interval } else { Duration::ZERO };
        // Allow twice the age, because an entry dated in the future by a wrong clock starts to age only when the node notices the error.
        let uncommitted =
            if self.collects_uncommitted { 2 * workers.uncommitted_age } else { Duration::ZERO };
        Duration::from_mins(5) + 2 * total_delay + uncommitted
    }

    /// Whether all tombstones outlive the run.
    pub(super) fn keeps_tombstones(&self) -> bool {
        self.workers.tombstone_delay > Duration::from_mins(5)
    }

    /// Whether tombstones of K2V items outlive the run.
    pub(super) fn keeps_item_tombstones(&self) -> bool {
        self.workers.k2v_tombstone_delay > Duration::from_mins(5)
    }

    /// Derives all settings from the seed and the command-line options.
    pub(super) fn draw(options: &Options) -> Self {
        let options = &if options.is_large() { Self::large_options(options) } else { options.clone() };
        let mut knobs = Self::draw_with_secret(options);
        if options.has_shares() {
            knobs.draw_shares(options);
            knobs.draw_cache(options);
            return knobs;
        }
        if options.is_large() {
            knobs.draw_large(options);
        }
        // Storage hosts are added first, because the gateways' numbers follow theirs.
        knobs.draw_anchor(options);
        knobs.draw_members(options);
        knobs.draw_nat(options);
        knobs.draw_encryption(options);
        knobs.draw_feed(options);
        knobs.draw_thin_links(options);
        knobs.draw_disk_faults(options);
        knobs.draw_cache(options);
        knobs.set_redundancy(options.redundancy);
        knobs.set_copies(options.copies());
        // A long run spreads its faults and layout changes out, because tombstones are collected only between them.
        let stretch = (knobs.seconds / 60).clamp(1, 4) as u32;
        for every in [&mut knobs.fault_every, &mut knobs.layout_every].into_iter().flatten() {
            *every *= stretch;
        }
        if options.has_points() {
            knobs.draw_points(options.seed);
        }
        knobs
    }

    /// Draws the gateways' cache, from none to one that keeps everything. Some blocks become large enough to be compressed in frames.
    fn draw_cache(&mut self, options: &Options) {
        let (random, domain) = (&mut rng(options.seed, "cache"), &mut self.domain);
        domain.cache.bytes = pick(random, &[0, 3 * domain.block_size, 40 * domain.block_size, 64 << 20]);
        domain.cache.max_age = Duration::from_secs(pick(random, &[2, 20, 3600]));
        if domain.block_size == MAX_UNFRAMED && domain.compression.is_some() && random.random_bool(0.5) {
            domain.block_size += MAX_UNFRAMED / 4;
            domain.block_ram_buffer_max += domain.block_ram_buffer_max / 4;
        }
    }

    /// `--shares` runs keep track of each disk's contents, and destroy data only on their own terms.
    fn draw_disk_faults(&mut self, options: &Options) {
        let random = &mut rng(options.seed, "disk faults");
        for (kind, weights) in [(Kind::DiskChange, [20, 60]), (Kind::BadSector, [10, 30])] {
            if random.random_bool(0.4) && self.shares.is_none() {
                self.mix.add(kind, pick(random, &weights));
            }
        }
    }

    /// Picks intervals so short that recovery points are taken during the faults and expire before the run ends.
    fn draw_points(&mut self, seed: u64) {
        let random = &mut rng(seed, "points");
        let (interval, retention) = pick(random, &[(3, 10), (7, 5), (7, 40), (15, 90)]);
        // If this stays unset, the simulated operator enables recovery points during the run.
        self.workers.recovery_points = random.random_bool(0.7).then_some(true);
        self.workers.recovery_point_interval = Duration::from_secs(interval);
        self.workers.recovery_point_retention = Duration::from_secs(retention);
    }

    /// With fewer than three copies, any fault can cost a quorum, and no honest majority outvotes a dishonest node.
    fn set_copies(&mut self, copies: usize) {
        self.copies = copies;
        if copies < 3 {
            (self.victims, self.encryption.dishonesty) = (None, Dishonesty::Off);
        }
    }

    fn set_redundancy(&mut self, wanted: Redundancy) {
        let in_witness_zone =
            self.storage[..self.roles].iter().filter(|host| host.zone == WITNESS_ZONE).count();
        // A witness must be alone in its zone.
        self.redundancy =
            if wanted == Redundancy::Witness && in_witness_zone > 1 { Redundancy::Coding } else { wanted };
        if self.redundancy == Redundancy::Coding && self.domain.block_size < MIN_CODED_BLOCK {
            self.domain.block_ram_buffer_max *= MIN_CODED_BLOCK / self.domain.block_size;
            self.domain.block_size = MIN_CODED_BLOCK;
        }
    }

    /// Picks the base settings: a cluster that authenticates with a shared secret and has no NAT.
    fn draw_with_secret(options: &Options) -> Self {
        let random = &mut rng(options.seed, "knobs");
        let nodes = options.nodes.unwrap_or(random.random_range(3..=6)).max(ZONES);
        let host = |random: &mut StdRng, zone| HostKnobs { zone, clock_offset: clock_offset(random) };
        let layout_every = random.random_bool(0.6).then(|| Duration::from_secs(random.random_range(2..20)));
        let spares = if layout_every.is_some() { random.random_range(0..=3) } else { 0 };
        let layout_churn = layout_every.is_some()
            && options.nodes.is_none()
            && rng(options.seed, "turmoil").random_bool(0.4);
        // One spare for each node, so that all data moves.
        let (nodes, spares) = if layout_churn { (ZONES, ZONES) } else { (nodes, spares) };
        let storage: Vec<HostKnobs> = (0..nodes + spares).map(|index| host(random, index % ZONES)).collect();
        let gateways = random.random_range(2..=3);
        let gateways: Vec<HostKnobs> = (0..gateways)
            .map(|_| {
                let zone = random.random_range(0..ZONES);
                host(random, zone)
            })
            .collect();
        let latency = draw_latency(random);
        let is_fault_free = random.random_bool(0.05);
        let mix = Mix::new(random);
        let victims = random.random_bool(0.3).then(|| draw_victims(random, &storage, &gateways));
        let victims = victims.filter(|_| !layout_churn);
        let seconds = pick(random, &[5, 10, 20, 20, 40]);
        // Inject fewer faults during layout churn, because a layout change does not advance while nodes are down.
        let fault_every =
            Duration::from_millis(random.random_range(500..5_000)) * if layout_churn { 6 } else { 1 };
        let mut domain = draw_domain(random);
        if layout_churn {
            domain.inline_max = domain.inline_max.max(512);
        }
        let conditional = options.workload() == Workload::Conditional;
        let is_versions_workload = options.workload() == Workload::Versions;
        let versions_rng = &mut rng(options.seed, "keeping");
        let version_clients = if is_versions_workload { versions_rng.random_range(3..=8) } else { 0 };
        // Storage nodes must enforce locks even if gateways don't check them.
        let only_nodes_check_locks = is_versions_workload
            && (options.bug == Some(Bug::NodeIgnoresLocks) || !versions_rng.random_bool(0.5));
        let planted = options.bug.map_or_default(crate::options::planted);
        domain.planted = planted
            .with_if(PlantedBug::GatewayIgnoresLocks, only_nodes_check_locks)
            // The checker of conditional writes assumes that each write happens at most once.
            .with_if(PlantedBug::NeverRepeat, conditional);
        let cas_rng = &mut rng(options.seed, "promises");
        let cas_clients = if conditional { cas_rng.random_range(3..=8) } else { 0 };
        let bits = pick(&mut rng(options.seed, "partitions"), &[1, 3, 4, 4, 4, 5, 8]);
        // A full cluster must still count its buckets, which queries all shards of many at once. The shipped limits admit that.
        let min_calls = if options.fills() { 2 * FAN_OUT * usize::from(domain.index_shards) } else { 0 };
        Self {
            storage,
            partition_bits: if layout_churn { 3 } else { bits },
            roles: nodes,
            configured_peers: usize::MAX,
            layout_every: if layout_churn {
                layout_every.map(|every| every.min(CHURN_INTERVAL))
            } else {
                layout_every
            },
            layout_churn,
            gateways,
            latency,
            disks: random.random_range(1..=3),
            clients: if layout_churn { 4 } else { random.random_range(2..=4) }
                * usize::from(!conditional && !is_versions_workload),
            cas_clients,
            version_clients,
            keys: random.random_range(2..=8),
            think_time: if layout_churn {
                Duration::from_millis(50)
            } else {
                Duration::from_millis(pick(random, &[5, 50, 300, 1_000]))
            },
            budget: if layout_churn {
                300
            } else {
                pick(&mut rng(options.seed, "budget"), &[50, 100, 200, 400])
            },
            seconds: options.seconds.unwrap_or(if layout_churn { 30 } else { seconds }),
            fault_every: (!is_fault_free).then_some(fault_every),
            mix,
            victims,
            monotonic: random.random_bool(0.3),
            versions: is_versions_workload || rng(options.seed, "versions").random_bool(0.3),
            requests: if layout_churn { WRITE_HEAVY } else { draw_requests(random) },
            // With small blocks, uploading a 5 MiB part would exceed the client timeout.
            large_parts: random.random_bool(0.2) && domain.block_size >= 64 << 10,
            domain,
            blocks: blocks(random),
            commit: draw_commit(random),
            workers: Settings {
                promise_keep: Duration::from_secs(pick(cas_rng, &[130, 600, 3600])),
                k2v_tombstone_delay: pick(&mut rng(options.seed, "k2v"), &K2V_TOMBSTONE_DELAYS),
                ..draw_workers(random)
            },
            collects_uncommitted: random.random_bool(0.04),
            rounds: pick(random, &[1, 1, 2]),
            rpc: rpc(random, min_calls),
            members: MemberKnobs::default(),
            nat: Nat::default(),
            thin: None,
            encryption: EncryptionKnobs::default(),
            feed: None,
            redundancy: Redundancy::Copies,
            copies: 3,
            shares: None,
        }
    }
}

/// Picks the hosts that faults may affect: the storage nodes of one zone, and possibly some gateways. At least one gateway is exempt.
fn draw_victims(random: &mut StdRng, storage: &[HostKnobs], gateways: &[HostKnobs]) -> Vec<HostId> {
    let zone = random.random_range(0..ZONES);
    let affected = storage.iter().enumerate().filter(|(_, host)| host.zone == zone).map(|(index, _)| index);
    let spared = random.random_range(1..=gateways.len());
    affected.chain(storage.len() + spared..storage.len() + gateways.len()).collect()
}

fn draw_requests(random: &mut StdRng) -> Requests {
    let mut weight = |base: u32| pick(random, &[0, 1, 1, 1, 3]) * base;
    let (delete, copy, multipart, abandon) = (weight(10), weight(8), weight(5), weight(2));
    let (list, get) = (weight(7), weight(40));
    let duplicate_fraction = pick(random, &[0.0, 0.2, 0.8]);
    Requests { put: 30, duplicate_fraction, delete, copy, multipart, abandon, list, get: get.max(10) }
}

fn draw_commit(random: &mut StdRng) -> commit::Config {
    let defaults = commit::Config::default();
    commit::Config {
        queue: pick(random, &[1, 8, defaults.queue]),
        queue_bytes: pick(random, &[4 << 10, defaults.queue_bytes]),
        batch_jobs: pick(random, &[1, 3, defaults.batch_jobs]),
        batch_bytes: pick(random, &[1 << 10, defaults.batch_bytes]),
        ..defaults
    }
}

/// Draws minimal worker delays. Those that guard against late messages cannot be shorter than the message lifetime.
fn draw_workers(random: &mut StdRng) -> Settings {
    let seconds = |random: &mut StdRng, of: &[u64]| Duration::from_secs(pick(random, of));
    Settings {
        anti_entropy_interval: seconds(random, &[5, 20, 60]),
        drop_delay: seconds(random, &[0, 1, 10]),
        takeover_delay: seconds(random, &[1, 5, 20]),
        block_grace: seconds(random, &[0, 1, 30]),
        tombstone_delay: seconds(random, &[1, 10, 60]),
        tombstone_settle: MIN_TOMBSTONE_SETTLE,
        uncommitted_age: MIN_UNCOMMITTED_AGE,
        down_after: seconds(random, &[5, 15, 60]),
        scrub_interval: seconds(random, &[60, 600, 86_400]),
        resync_parallel: pick(random, &[1, 4]),
        compact_dead_percent: pick(random, &[10, 50, 95]),
        compact_min_size: pick(random, &[1, 4 << 10, 1 << 20]),
        ..Settings::default()
    }
}

fn draw_latency(random: &mut StdRng) -> Latencies {
    let mut latency = Latencies::default();
    for (a, b) in (0..ZONES).flat_map(|a| (a..ZONES).map(move |b| (a, b))) {
        let base = if a == b { 0 } else { pick(random, &[1, 5, 20, 80, 150]) };
        let jitter = random.random_range(0..=base / 2 + 1);
        latency[a][b] = (Duration::from_millis(base), Duration::from_millis(jitter));
        latency[b][a] = latency[a][b];
    }
    latency
}

fn draw_domain(random: &mut StdRng) -> DomainConfig {
    let block_size = pick(random, &[4 << 10, 16 << 10, 64 << 10]);
    DomainConfig {
        block_size,
        inline_max: pick(random, &[0, 512, 3 << 10]),
        compression: pick(random, &[None, Some(1)]),
        block_ram_buffer_max: pick(random, &[8 * block_size, 16 * block_size, 128 << 20]),
        block_relay: pick(random, &[BlockRelay::Never, BlockRelay::Always]),
        control_entries: pick(random, &[1, 10_000]),
        control_max_age: Duration::from_secs(pick(random, &[2, 30])),
        index_shards: pick(random, &[1, 1, 2, 8]),
        ..DomainConfig::default()
    }
}

fn blocks(random: &mut StdRng) -> BlockConfig {
    let defaults = BlockConfig::default();
    BlockConfig {
        pack_below: pick(random, &[0, 8 << 10, 256 << 10]),
        punch_from: 4 << 10,
        segment_size: pick(random, &[4 << 10, 256 << 10, 256 << 20]),
        disk_reserve: 1 << 20,
        reads_per_disk: pick(random, &[1, defaults.reads_per_disk]),
        writes_per_disk: pick(random, &[1, defaults.writes_per_disk]),
        // The smallest queue that fits the largest accepted block.
        write_queue: pick(random, &[defaults.max_stored, defaults.write_queue]),
        ..defaults
    }
}

fn rpc(random: &mut StdRng, min_calls_per_peer: usize) -> Limits {
    let defaults = Limits::default();
    Limits {
        data_frame: pick(random, &[1 << 10, 16 << 10, defaults.data_frame]),
        stream_window: pick(random, &[8 << 10, DEFAULT_BLOCK_SIZE as u32, defaults.stream_window]),
        body_budget: pick(random, &[64 << 10, defaults.body_budget]),
        max_streams: pick(random, &[16, defaults.max_streams]),
        max_queued_bytes: pick(random, &[1 << 20, defaults.max_queued_bytes]),
        max_calls_per_peer: pick(random, &[64, defaults.max_calls_per_peer]).max(min_calls_per_peer),
        // Simulated links have no congestion window to warm up.
        padding: 0,
        ..defaults
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_decides_everything_and_seeds_differ() {
        let text = |seed| format!("{:?}", Knobs::draw(&Options { seed, ..Options::default() }));
        assert_eq!(text(7), text(7));
        assert_ne!(text(7), text(8));
    }

    #[test]
    fn clusters_have_all_zones_and_clocks_that_are_years_off() {
        let mut years = false;
        for seed in 0..200 {
            let knobs = Knobs::draw(&Options { seed, ..Options::default() });
            assert!((3..=6).contains(&knobs.roles) && (2..=3).contains(&knobs.gateways.len()));
            for zone in 0..ZONES {
                assert!(knobs.storage.iter().any(|host| host.zone == zone));
            }
            years |= knobs.gateways.iter().any(|host| host.clock_offset.abs() > YEAR);
        }
        assert!(years);
    }
}
