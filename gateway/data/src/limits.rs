//! A gateway's size and count limits, with compile-time checks of their relations. Operator settings are in `common::config::GatewayConfig`;
//! [`DomainConfig`] is the part that the data layer reads. Safety-critical timeouts are in `common::times`.

use hayloft_common::cache::CacheLimits;
use hayloft_common::config::{BlockRelay, Compression, GatewayConfig, K2vApiConfig};
use hayloft_common::limits::{DEFAULT_BLOCK_SIZE, DEFAULT_INLINE_MAX, MAX_ROW_BLOCKS};
use hayloft_common::planted::PlantedBugs;
use std::time::Duration;

pub use hayloft_common::limits::MIN_PROGRESS_BYTES;

/// Minimum blocks in flight per upload, unless the link is saturated. High latency raises it (`proto::transport::flow_control::window`).
pub const MIN_PUT_WINDOW: usize = 3;
/// Concurrent block rewrites per object version. A block is rewritten if it gains a reference whose storage class requires more
/// erasure-coded shares than are available.
pub const BLOCK_REWRITE_CONCURRENCY: usize = 4;
/// Minimum read-ahead of a download in blocks, including the one being sent, unless the link is saturated. High latency raises it.
pub const MIN_GET_WINDOW: usize = 4;
/// Work on up to this many bytes runs inline, because a thread handoff would cost as much.
pub const OFFLOAD_BYTES: usize = 64 << 10;
/// How many blocks of one upload may be queued for checksum computation.
pub const DIGEST_QUEUE: usize = 2;
/// How long a block may wait to be hashed in one batch with blocks of other uploads. The upload continues meanwhile.
pub const DIGEST_GATHER: Duration = Duration::from_millis(30);
/// The maximum number of attempts of a conflicting write. Each retry uses a timestamp above the newest one seen.
pub const MAX_WRITE_ATTEMPTS: usize = 12;
/// Longest wait for this gateway's other conditional writes of the same row.
pub const ROW_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the gateway polls for the outcome of a conditional write whose accept phase reached no quorum, and at what interval.
pub const OUTCOME_TIMEOUT: Duration = Duration::from_secs(5);
pub const OUTCOME_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A request queued for buffer memory fails with `SlowDown` if the queue makes no progress for this long.
pub const MEMORY_WAIT: Duration = Duration::from_secs(20);
/// A client is slow if the gateway waits this long for it within one block's worth of bytes. No other client-chosen time applies to memory
/// outside the slow clients' share.
pub const SLOW_CLIENT_WAIT: Duration = Duration::from_millis(100);
/// The bytes that a transfer may buffer without a claim. The limit on concurrent requests bounds their total.
pub const UNCLAIMED_BYTES: usize = 64 << 10;
/// How often a part that waits for lower-numbered parts checks the link, and for how long it waits before each block at most.
pub const PART_ORDER_POLL_INTERVAL: Duration = Duration::from_millis(50);
pub const PART_ORDER_TIMEOUT: Duration = Duration::from_mins(3);
/// Memory for buffered XML bodies and their parsed form, and for K2V bodies that arrive slowly, for signed and for anonymous requests.
pub const DOCUMENT_MEMORY: usize = 96 << 20;
pub const ANONYMOUS_DOCUMENT_MEMORY: usize = 24 << 20;
/// Concurrent read repairs. Further ones are left to anti-entropy.
pub const MAX_REPAIRS: usize = 64;
/// The rows and approximate bytes in one write-back batch.
pub const WRITE_BACK_ROWS: usize = 500;
pub const WRITE_BACK_BYTES: usize = 512 << 10;
/// The maximum number of block references in one message.
pub const REFER_BATCH: usize = 1024;
/// Concurrent calls to different partitions, in one operation on many rows, references or prefixes.
pub const FAN_OUT: usize = 16;
/// Further concurrent calls that the batches of a gateway share. Each holds about one row, which makes 16 MiB with the default `inline_max`.
pub const BATCH_CALLS: usize = 512;
/// The rounds after which a listing that finds only tombstones returns a short page.
pub const LIST_MAX_ROUNDS: usize = 256;
/// The fewest entries that a listing requests from a node, because many tombstones may follow the last key.
pub const LIST_MIN_READ: usize = 100;
/// The refresh interval of control records (buckets, their settings, and access keys) that are in use, while no quorum confirms them.
pub const CONTROL_REFRESH: Duration = Duration::from_secs(1);
/// After this long, every gateway that uses a control record has refreshed it.
pub const CONTROL_PROPAGATION: Duration = CONTROL_REFRESH.saturating_add(Duration::from_millis(250));
/// Control records refreshed per round.
pub const CONTROL_REFRESH_BATCH: usize = 64;
/// Concurrent lookups of uncached access keys.
pub const KEY_LOOKUPS: usize = 32;
/// A write to a bucket with quotas refreshes a usage count older than this.
pub const QUOTA_COUNT_AGE: Duration = Duration::from_secs(10);
/// Longest wait for writes in progress to release their quota reservations before a write is refused.
pub const QUOTA_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an open upload's checksum settings are cached.
pub const CHECKSUM_CACHE_TTL: Duration = Duration::from_hours(24);
/// The capacity, in blocks, of the cache of parts that this gateway stored (144 bytes each; see `objects::complete`).
pub const PART_MEMORY_BLOCKS: usize = 64 << 10;

/// The limit on concurrent background fetches of whole objects from a migration origin. Range reads trigger them.
pub const BACKGROUND_FETCHES: usize = 16;

/// The approximate size limit of a K2V response, raw plus base64. Searches beyond it are truncated.
pub const MAX_K2V_RESPONSE: usize = 16 << 20;
/// The bytes of items that the concurrent small reads of one K2V batch share.
pub const K2V_BATCH_BYTES: usize = 8 << 20;
/// Concurrent reads of one K2V batch that exceed their share of [`K2V_BATCH_BYTES`].
pub const K2V_RANGE_CONCURRENCY: usize = 4;
/// The batch size for single-item reads within one partition key.
pub const K2V_READ_BATCH: usize = 50;
/// The average memory per waiting poll, for markers and keys.
pub const K2V_POLL_MEMORY: usize = 4 << 10;
/// The default and maximum number of partition keys in an index page.
pub const K2V_INDEX_PAGE: usize = 1000;
pub const MAX_K2V_INDEX_PAGE: usize = 10_000;

const _: () = assert!(DIGEST_QUEUE >= 1 && MIN_PUT_WINDOW >= 1 && MIN_GET_WINDOW >= 1);
const _: () = assert!(PART_MEMORY_BLOCKS >= MAX_ROW_BLOCKS);

/// The configuration that the data layer reads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DomainConfig {
    /// Bytes of a block before compression.
    pub block_size: usize,
    /// Objects up to this many bytes are stored inline in their row.
    pub inline_max: usize,
    /// zstd's level; `None` never compresses.
    pub compression: Option<i32>,
    /// Bytes of blocks in memory, half for uploads, half for downloads; at least 8 blocks.
    pub block_ram_buffer_max: usize,
    /// Which blocks storage nodes pass on to one another.
    pub block_relay: BlockRelay,
    /// The rows of each control table in the cache.
    pub control_entries: usize,
    /// A control record older than this is never used.
    pub control_max_age: Duration,
    /// The cache of blocks and rows from other sites.
    pub cache: CacheLimits,
    /// Index shards of new buckets (a power of two), unless the request or the layout decides.
    pub index_shards: u16,
    /// The size of the cluster decides the index shards of new buckets. Tests and the simulator set `index_shards` instead.
    pub shards_follow_layout: bool,
    /// The operator has declared that all disks of all storage nodes are encrypted.
    pub disks_are_encrypted: bool,
    /// Empty except in tests and the simulator.
    pub planted: PlantedBugs,
    pub k2v: K2vApiConfig,
}

impl Default for DomainConfig {
    fn default() -> Self {
        Self {
            block_size: DEFAULT_BLOCK_SIZE,
            inline_max: DEFAULT_INLINE_MAX,
            compression: Some(1),
            block_ram_buffer_max: 128 << 20,
            block_relay: BlockRelay::default(),
            control_entries: 100_000,
            control_max_age: Duration::from_secs(30),
            cache: CacheLimits::default(),
            index_shards: hayloft_common::limits::DEFAULT_INDEX_SHARDS,
            shards_follow_layout: false,
            disks_are_encrypted: false,
            planted: PlantedBugs::default(),
            k2v: K2vApiConfig::default(),
        }
    }
}

impl From<&GatewayConfig> for DomainConfig {
    fn from(config: &GatewayConfig) -> Self {
        Self {
            block_size: config.block_size,
            inline_max: config.inline_max,
            compression: match config.compression_level {
                Compression::None => None,
                Compression::Level(level) => Some(level),
            },
            block_ram_buffer_max: config.block_ram_buffer_max,
            block_relay: config.block_relay,
            control_entries: config.cache.control_entries,
            control_max_age: config.cache.control_max_age,
            cache: CacheLimits { bytes: config.cache.data_size, max_age: config.cache.data_max_age },
            shards_follow_layout: true,
            disks_are_encrypted: config.s3_api.disks_are_encrypted,
            k2v: config.k2v_api.clone(),
            ..Self::default()
        }
    }
}
