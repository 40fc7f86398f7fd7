//! Cluster-wide sizes and counts, and how they relate (checked at compile time).

/// Longest object key, in bytes of UTF-8 (S3's limit).
pub const MAX_OBJECT_KEY: usize = 1024;
/// Largest object of one PUT, and largest part: 5 GiB (S3's limit).
pub const MAX_PUT_SIZE: u64 = 5 << 30;
/// Largest completed object: 5 TiB (S3's limit).
pub const MAX_OBJECT_SIZE: u64 = 5 << 40;
/// Maximum number of parts of an upload, and the highest part number (S3's limit).
pub const MAX_PARTS: u16 = 10_000;
/// Minimum size of every part except the last, in bytes (S3's limit).
pub const MIN_PART_SIZE: u64 = 5 << 20;
/// Maximum entries in one listing page, and maximum keys in one DeleteObjects (S3's limit).
pub const MAX_LIST_PAGE: usize = 1000;
/// User metadata of one object, names and values together, in bytes (S3's limit).
pub const MAX_USER_METADATA: usize = 2048;

/// Size of a block before compression, by default.
pub const DEFAULT_BLOCK_SIZE: usize = 1 << 20;
/// The bytes that a client must transfer to reset a stall timeout. A slow mobile link needs about a second for them.
pub const MIN_PROGRESS_BYTES: usize = 64 << 10;
/// Largest block size that may be configured; bounds the blocks that a node accepts and their decompressed size.
pub const MAX_BLOCK_SIZE: usize = 16 << 20;
/// Objects up to this many bytes are stored inline in their row, by default.
pub const DEFAULT_INLINE_MAX: usize = 16 << 10;
/// Largest inline limit that may be configured.
pub const MAX_INLINE: usize = 256 << 10;
/// Block lists up to this long are stored in the object row; longer ones go to manifest rows.
pub const MAX_ROW_BLOCKS: usize = 64;
/// Blocks in one manifest row.
pub const MANIFEST_CHUNK: usize = 1024;
/// Largest encoded row, in bytes: an object of 10,000 parts with checksums fits.
pub const MAX_ROW_SIZE: usize = 2 << 20;
/// Longest setting of a bucket, in bytes as it is stored.
pub const MAX_SETTING: usize = 128 << 10;

/// Longest partition key and longest sort key of a K2V item, in bytes of UTF-8.
pub const MAX_K2V_KEY: usize = 1024;
/// The size limit of a K2V value: its default, and the largest that may be configured.
pub const DEFAULT_K2V_VALUE: usize = 1 << 20;
pub const MAX_K2V_VALUE: usize = 2 << 20;
/// Maximum total size of an item's concurrent values, including the one being written. Beyond it, a client has to merge them.
pub const MAX_K2V_ITEM: usize = 4 << 20;
/// Largest encoded K2V row. It must fit the merge of three replicas that each accepted [`MAX_K2V_ITEM`] bytes during a network partition.
pub const MAX_K2V_ROW: usize = 14 << 20;
/// The number of writers (see `WriterId`) that an item remembers. Beyond it, writers without a value are evicted, oldest first. If this many writers
/// have values, clients must merge them.
pub const K2V_WRITERS: usize = 256;
/// The most writers allowed in a row or token. It must fit the merge of three replicas that each accepted [`K2V_WRITERS`] during a network partition.
pub const MAX_K2V_WRITERS: usize = 1024;
/// Longest encoded marker (the resume token of K2V's PollRange), in bytes.
pub const MAX_MARKER_BYTES: usize = 48 << 10;
/// Maximum number of change log positions, and of items listed as already seen, in a PollRange marker.
pub const MAX_MARKER_LOGS: usize = 16;
pub const MAX_MARKER_SEEN: usize = 256;

/// The default and minimum partition count, as a power of two.
pub const DEFAULT_PARTITION_BITS: u8 = 8;
/// The maximum configurable partition count, as a power of two.
pub const MAX_CHOSEN_PARTITION_BITS: u8 = 14;
/// The maximum partition count that the stored formats allow, as a power of two.
pub const MAX_PARTITION_BITS: u8 = 16;
/// Partitions that are planned for each node. With three copies a node then holds 12 or more, and nodes of equal size use over
/// 90 % of their capacity.
pub const PARTITIONS_PER_NODE: u16 = 4;
/// The largest cluster, in nodes, that the partition count can be sized for.
pub const MAX_PLANNED_NODES: u16 = (1 << MAX_CHOSEN_PARTITION_BITS) / PARTITIONS_PER_NODE;
/// Replication factors that can be chosen.
pub const REPLICATION_FACTORS: [usize; 4] = [1, 2, 3, 5];
/// The default number of index shards, over which a bucket's object metadata is spread.
pub const DEFAULT_INDEX_SHARDS: u16 = 1;
/// Maximum number of index shards of a bucket (a power of two).
pub const MAX_INDEX_SHARDS: u16 = 256;

const _: () = assert!(DEFAULT_BLOCK_SIZE <= MAX_BLOCK_SIZE);
const _: () = assert!(DEFAULT_INLINE_MAX <= MAX_INLINE && MAX_INLINE < MAX_ROW_SIZE);
const _: () = assert!(DEFAULT_K2V_VALUE <= MAX_K2V_VALUE && MAX_K2V_VALUE <= MAX_K2V_ITEM);
const _: () = assert!(3 * MAX_K2V_ITEM + (1 << 20) < MAX_K2V_ROW);
const _: () = assert!(3 * K2V_WRITERS < MAX_K2V_WRITERS);
const _: () = assert!(MAX_PUT_SIZE <= MAX_OBJECT_SIZE);
const _: () = assert!(DEFAULT_PARTITION_BITS <= MAX_CHOSEN_PARTITION_BITS);
const _: () = assert!(MAX_CHOSEN_PARTITION_BITS <= MAX_PARTITION_BITS && MAX_PARTITION_BITS <= 16);
