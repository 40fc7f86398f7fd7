//! The storage node's size and count limits. The relations between them are checked at compile time.
//!
//! An *envelope* is the stored encoding of a block, which may be compressed.

use hayloft_common::block;
use hayloft_common::limits::MAX_BLOCK_SIZE;

/// Longest envelope a block store accepts, in bytes: an incompressible block of the largest size.
pub const MAX_STORED_BLOCK: usize = MAX_BLOCK_SIZE + block::OVERHEAD;
/// Envelopes shorter than this are packed into segments, by default; longer ones get a file each.
pub const DEFAULT_PACK_BELOW: usize = 4 << 20;
/// Packed blocks of at least this length justify their own system calls: they are written without buffering, and evicted from the page cache unless a
/// read is expected.
pub const LONG_RECORD: usize = 256 << 10;
/// A segment takes no more records once it is this long, by default.
pub const DEFAULT_SEGMENT_SIZE: u64 = 256 << 20;
/// Largest segment size that may be configured: offsets in a segment are 32 bits.
pub const MAX_SEGMENT_SIZE: u64 = 2 << 30;
/// Records are written (and synced) together up to this many bytes.
pub const MAX_PACK_BATCH: usize = 32 << 20;
/// A disk with less free space than this takes no new blocks, by default.
pub const DEFAULT_DISK_RESERVE: u64 = 1 << 30;
/// The maximum total size of the blocks that a node relays to others at one time.
pub const MAX_RELAY_BYTES: usize = 32 << 20;
#[deprecated = "storage nodes no longer replicate K2V writes"]
pub const K2V_STRAGGLER_BYTES: usize = 16 << 20;
/// The default limit on concurrent reads per disk.
pub const DEFAULT_READS_PER_DISK: usize = 16;
/// The default limit on concurrent writes of large blocks per disk.
pub const DEFAULT_WRITES_PER_DISK: usize = 8;
/// The default size of a disk's write queue, in bytes. Further puts wait.
pub const DEFAULT_WRITE_QUEUE: usize = 64 << 20;
/// The maximum number of puts waiting to enter a disk's write queue. Further ones are refused immediately.
pub const MAX_WAITING_PUTS: usize = 4096;
/// Open segment files kept per disk for reading.
pub const OPEN_SEGMENTS_PER_DISK: usize = 128;
/// Read errors in a row after which a disk is taken offline, unless it can still be read elsewhere.
pub const MAX_READ_ERRORS: u32 = 16;
/// A disk is drained once reads have failed in this many places, if the other disks have the space.
pub const MAX_BAD_PLACES: usize = 16;
/// A disk becomes read-only after this many consecutive write failures whose errors do not clearly indicate a disk fault.
pub const MAX_UNEXPLAINED_WRITE_ERRORS: u32 = 16;
/// A disk counts as hung once a health check has been stuck for this many check intervals.
pub const MAX_MISSED_CHECKS: u32 = 8;
/// Blocks up to this uncompressed size are verified inline, larger ones on a blocking thread.
pub const INLINE_CHECK: u64 = 64 << 10;
/// The maximum number of concurrent calls that wait for a change. It leaves most of the server's call slots to other calls.
pub const MAX_WATCHERS: usize = 2048;
/// The default number of rows from which an anti-entropy hash bucket (*leaf*) is indexed; see `tables::leaf_index`. All leaves of a table reach it
/// at about 32,000 rows.
pub const DEFAULT_LEAF_INDEX_ROWS: u64 = 16;

const _: () = assert!(DEFAULT_PACK_BELOW < MAX_PACK_BATCH);
const _: () = assert!(MAX_PACK_BATCH as u64 <= DEFAULT_SEGMENT_SIZE);
const _: () = assert!(DEFAULT_SEGMENT_SIZE <= MAX_SEGMENT_SIZE);
// A segment may exceed its size by one batch, and one record may exceed a batch.
const _: () = assert!(MAX_SEGMENT_SIZE + (MAX_PACK_BATCH + 2 * MAX_STORED_BLOCK) as u64 <= u32::MAX as u64);
const _: () = assert!(MAX_STORED_BLOCK <= DEFAULT_WRITE_QUEUE);
const _: () = assert!(MAX_STORED_BLOCK <= MAX_RELAY_BYTES);
