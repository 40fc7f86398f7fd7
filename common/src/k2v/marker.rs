//! What a poller has seen of a range of items (PollRange's `seenMarker`): an opaque token that stays valid across gateways and restarts.
//!
//! Every storage node assigns ascending sequence numbers to the item changes that it commits (its *log*). A node that loses its state
//! starts a new log. For each log that it tracks, a marker records the position up to which all changes in the range were delivered.
//!
//! A poller can query any read quorum without missing an acknowledged write. At least one node of the quorum has the write in its log,
//! and returns it unless the marker shows that it was already delivered.
//!
//! To avoid duplicates, the marker also lists recent items that were delivered before they reached all tracked logs. These entries may be
//! dropped at any time, which only causes a repeated delivery.
//!
//! Encoding: base64url without padding of a checksum (8 bytes of blake3) and a zstd frame of the encoded marker.

use super::{Context, KeyRange};
use crate::codec::{self, Format};
use crate::hash::Hash;
use crate::limits::{MAX_K2V_KEY, MAX_MARKER_BYTES, MAX_MARKER_LOGS, MAX_MARKER_SEEN};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A node's log of changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogId(pub u64);

/// An item that was delivered before it had reached all of the marker's logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveredItem {
    #[serde(with = "serde_bytes")]
    pub sort_key: Vec<u8>,
    pub context: Context,
}

/// A poller's position in a range of items. See the module documentation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// Identifies the partition key by the first bytes of its placement hash.
    pub place: u64,
    pub range: KeyRange,
    /// For each log, the position up to which changes were delivered. Limited to [`MAX_MARKER_LOGS`].
    pub logs: BTreeMap<LogId, u64>,
    /// In delivery order; at most [`MAX_MARKER_SEEN`].
    pub seen: Vec<DeliveredItem>,
}

impl Format for Marker {
    const NAME: &'static str = "poll marker";
}

/// Why a marker can't be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MarkerError {
    #[error("the marker is corrupt: send it exactly as it was received")]
    Damaged,
    #[error("the marker belongs to another partition key, or to a range that does not include this one")]
    OtherRange,
    #[error(
        "the marker is too old: deletions since then may have been garbage collected; read the range again without a marker"
    )]
    Expired,
}

const CHECKSUM_LEN: usize = 8;

impl Marker {
    /// An empty marker for a range of the partition key that hashes to `placement_hash`.
    pub fn new(placement_hash: Hash, range: KeyRange) -> Self {
        Self { place: placement_hash.top64(), range, logs: BTreeMap::new(), seen: Vec::new() }
    }

    /// The approximate memory usage, in bytes.
    pub fn weight(&self) -> usize {
        let seen = |seen: &DeliveredItem| seen.sort_key.len() + 64 + 32 * seen.context.len();
        32 * self.logs.len() + self.seen.iter().map(seen).sum::<usize>()
    }

    /// Checks that the marker belongs to this partition key and covers `range`.
    pub fn check(&self, placement_hash: Hash, range: &KeyRange) -> Result<(), MarkerError> {
        let fits = self.place == placement_hash.top64() && self.range.includes(range);
        if fits { Ok(()) } else { Err(MarkerError::OtherRange) }
    }

    /// The context already delivered for an item, beyond what the log positions cover.
    pub fn seen_of(&self, sort_key: &[u8]) -> Option<&Context> {
        self.seen.iter().find(|seen| seen.sort_key == sort_key).map(|seen| &seen.context)
    }

    /// Records an item as the most recently delivered, and evicts the oldest if there are too many.
    pub fn mark_seen(&mut self, sort_key: &[u8], mut context: Context) {
        let old = self.seen.iter().position(|seen| seen.sort_key == sort_key);
        if let Some(old) = old {
            context.merge(&self.seen.remove(old).context);
        }
        self.seen.push(DeliveredItem { sort_key: sort_key.to_vec(), context });
        let too_many = self.seen.len().saturating_sub(MAX_MARKER_SEEN);
        self.seen.drain(..too_many);
    }

    /// The text for the client, at most [`MAX_MARKER_BYTES`].
    pub fn to_text(&self) -> String {
        let mut trimmed = self.clone();
        loop {
            let packed = pack(&trimmed);
            // Base64 encodes three bytes as four characters.
            if packed.len().div_ceil(3) * 4 <= MAX_MARKER_BYTES || trimmed.seen.is_empty() {
                return URL_SAFE_NO_PAD.encode(packed);
            }
            trimmed.seen.drain(..trimmed.seen.len().div_ceil(2));
        }
    }

    pub fn from_text(text: &str) -> Result<Self, MarkerError> {
        if text.len() > MAX_MARKER_BYTES {
            return Err(MarkerError::Damaged);
        }
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| MarkerError::Damaged)?;
        let (sum, packed) = bytes.split_first_chunk::<CHECKSUM_LEN>().ok_or(MarkerError::Damaged)?;
        if Hash::of(packed).0[..CHECKSUM_LEN] != *sum {
            return Err(MarkerError::Damaged);
        }
        let max_size = MAX_MARKER_SEEN * (MAX_K2V_KEY + 64) + (64 << 10);
        let plain = zstd::bulk::decompress(packed, max_size).map_err(|_| MarkerError::Damaged)?;
        let marker: Self = codec::decode(&plain).map_err(|_| MarkerError::Damaged)?;
        let valid = marker.logs.len() <= MAX_MARKER_LOGS
            && marker.seen.len() <= MAX_MARKER_SEEN
            && marker.seen.iter().all(|seen| seen.context.is_valid());
        if valid { Ok(marker) } else { Err(MarkerError::Damaged) }
    }
}

fn pack(marker: &Marker) -> Vec<u8> {
    let plain = codec::encode(marker);
    #[expect(clippy::expect_used, reason = "compressing memory into memory cannot fail")]
    let packed = zstd::bulk::compress(&plain, 3).expect("zstd accepts any input");
    let mut out = Hash::of(&packed).0[..CHECKSUM_LEN].to_vec();
    out.extend_from_slice(&packed);
    out
}
