//! The block index, which maps hashes to locations on disk. The daemon keeps it in the metadata engine. This module defines the entries,
//! their encoding, and the lookups that the block store needs.
//!
//! Rule for the caller: a block's entry is committed only after `put` returned its location, and removed
//! (durably) before `delete` is called for it. So an entry always names bytes that were synced, and what
//! a crash leaves behind is at worst bytes without an entry, which a scan finds.

use hayloft_common::fragment::FRAGMENTS;
use hayloft_common::hash::Hash;
use hayloft_common::layout::Share;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The id of a data directory. It is chosen at random on first use and stored in the directory's marker file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DiskId(pub u32);

impl fmt::Display for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl fmt::Debug for DiskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// A block's address on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskAddress {
    /// The record starts at `offset` bytes in the segment file.
    Packed { segment: u32, offset: u32 },
    /// A file of its own, found by its hash.
    Plain,
}

/// A block's disk and address, and the length of its envelope in bytes. An *envelope* is the stored encoding of a block, which may be compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub disk: DiskId,
    pub place: DiskAddress,
    /// Only a hint for a block in its own file, which may have been replaced by another envelope of the same block.
    pub len: u32,
    /// The index of the erasure-coded fragment that is stored in place of the whole block. Fragments are always packed.
    pub fragment: Option<u8>,
}

/// Why the bytes of a location cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LocationError {
    #[error(
        "block location format {0} is not supported by this release, which reads formats 1 to 3; upgrade Hayloft"
    )]
    UnknownEncoding(u8),
    #[error("corrupt block location: invalid length of {0} bytes")]
    Length(usize),
}

/// First byte of an encoded packed location: disk 4, segment 4, offset 4, length 4 follow (little-endian).
const PACKED: u8 = 1;
/// First byte of an encoded plain location: disk 4, length 4 follow.
const PLAIN: u8 = 2;
/// First byte of the location of a fragment: the fields of a packed location, then the index as a fifth word.
const FRAGMENT: u8 = 3;

impl Location {
    /// The location of a block in a file of its own.
    pub(crate) fn of_file(disk: DiskId, len: u32) -> Self {
        Self { disk, place: DiskAddress::Plain, len, fragment: None }
    }

    /// How much of the block is stored here.
    pub fn share(&self) -> Share {
        self.fragment.map_or(Share::Whole, Share::Fragment)
    }

    /// Whether an encoded location is that of a fragment.
    pub fn encodes_fragment(bytes: &[u8]) -> bool {
        bytes.first() == Some(&FRAGMENT)
    }

    /// Encodes the location in 9 (plain), 17 (packed) or 21 (fragment) bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(17);
        match self.place {
            DiskAddress::Packed { segment, offset } => {
                out.push(if self.fragment.is_some() { FRAGMENT } else { PACKED });
                out.extend_from_slice(&self.disk.0.to_le_bytes());
                out.extend_from_slice(&segment.to_le_bytes());
                out.extend_from_slice(&offset.to_le_bytes());
            }
            DiskAddress::Plain => {
                out.push(PLAIN);
                out.extend_from_slice(&self.disk.0.to_le_bytes());
            }
        }
        out.extend_from_slice(&self.len.to_le_bytes());
        out.extend(self.fragment.into_iter().flat_map(|index| u32::from(index).to_le_bytes()));
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, LocationError> {
        let (&tag, body) = bytes.split_first().ok_or(LocationError::Length(0))?;
        let (words, rest) = body.as_chunks::<4>();
        let words: Vec<u32> = words.iter().map(|word| u32::from_le_bytes(*word)).collect();
        match (tag, words.as_slice(), rest) {
            (PACKED, &[disk, segment, offset, len], []) => {
                let place = DiskAddress::Packed { segment, offset };
                Ok(Self { disk: DiskId(disk), place, len, fragment: None })
            }
            (FRAGMENT, &[disk, segment, offset, len, index], []) if index < u32::from(FRAGMENTS) => {
                let place = DiskAddress::Packed { segment, offset };
                Ok(Self { disk: DiskId(disk), place, len, fragment: Some(index as u8) })
            }
            (PLAIN, &[disk, len], []) => Ok(Self::of_file(DiskId(disk), len)),
            (PACKED | PLAIN | FRAGMENT, ..) => Err(LocationError::Length(bytes.len())),
            (tag, ..) => Err(LocationError::UnknownEncoding(tag)),
        }
    }

    /// Whether both name the same bytes on disk. When a block was put again and its entry moves from
    /// `old` to `new`, `old` is to be deleted only if this is false.
    pub fn same_address(&self, other: &Self) -> bool {
        self.disk == other.disk && self.place == other.place
    }
}

/// A block copy that was removed from the index, but stays on its disk while a recovery point may need it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetainedCopy {
    pub block: Hash,
    pub location: Location,
    /// The sequence number of the newest recovery point that needs the copy. `None` until the "retained blocks" worker has determined it.
    pub point: Option<u64>,
}

impl RetainedCopy {
    /// The key of the entry for the copy at this address.
    pub fn key(block: &Hash, location: &Location) -> Vec<u8> {
        [&block.0[..], &Location { len: 0, fragment: None, ..*location }.encode()].concat()
    }

    pub fn value(&self) -> Vec<u8> {
        [&self.point.unwrap_or(0).to_le_bytes()[..], &self.location.encode()].concat()
    }

    pub fn decode(key: &[u8], value: &[u8]) -> Option<Self> {
        let (point, location) = value.split_first_chunk()?;
        let point = Some(u64::from_le_bytes(*point)).filter(|point| *point != 0);
        Some(Self { block: Hash(*key.first_chunk()?), location: Location::decode(location).ok()?, point })
    }
}

/// Receives the changes of the block index. Each change is reported after its commit, and before the job that made it is acknowledged.
pub trait IndexObserver: Send + Sync {
    fn entry_changed(&self, old: Option<Location>, new: Option<Location>);

    /// As `entry_changed`, for a [`RetainedCopy`].
    fn retained_changed(&self, old: Option<Location>, new: Option<Location>);

    /// Whether a copy that leaves the index must become a [`RetainedCopy`].
    fn is_retaining(&self) -> bool;
}

/// The node's index of blocks.
pub trait BlockIndex: Send + Sync {
    /// A block's location, or `None` if this node does not have it.
    fn get(&self, hash: &Hash) -> Option<Location>;
    /// Calls `visit` for each entry, in any order.
    fn for_each(&self, visit: &mut dyn FnMut(Hash, Location));

    /// Calls `visit` for each [`RetainedCopy`].
    fn for_each_retained(&self, _visit: &mut dyn FnMut(Location)) {}
}

/// An index in memory: for tests, and to collect what a rebuild finds.
#[derive(Default)]
pub struct MemoryIndex(RwLock<BTreeMap<Hash, Location>>);

impl MemoryIndex {
    /// Sets a block's entry and returns the previous one.
    pub fn insert(&self, hash: Hash, location: Location) -> Option<Location> {
        self.0.write().insert(hash, location)
    }

    /// Removes the entry of a block and returns it.
    pub fn remove(&self, hash: &Hash) -> Option<Location> {
        self.0.write().remove(hash)
    }

    /// All entries, by hash.
    pub fn entries(&self) -> Vec<(Hash, Location)> {
        self.0.read().iter().map(|(hash, location)| (*hash, *location)).collect()
    }
}

impl BlockIndex for MemoryIndex {
    fn get(&self, hash: &Hash) -> Option<Location> {
        self.0.read().get(hash).copied()
    }

    fn for_each(&self, visit: &mut dyn FnMut(Hash, Location)) {
        for (hash, location) in self.entries() {
            visit(hash, location);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn locations_round_trip(disk: u32, packed: Option<(u32, u32)>, len: u32, index in prop::option::of(0..FRAGMENTS)) {
            let place = packed.map_or(DiskAddress::Plain, |(segment, offset)| DiskAddress::Packed { segment, offset });
            let location = Location { disk: DiskId(disk), place, len, fragment: packed.and(index) };
            prop_assert_eq!(Location::decode(&location.encode()), Ok(location));
        }

        #[test]
        fn decoding_arbitrary_bytes_fails_or_round_trips(bytes in prop::collection::vec(any::<u8>(), 0..24)) {
            if let Ok(location) = Location::decode(&bytes) {
                prop_assert_eq!(location.encode(), bytes);
            }
        }
    }

    #[test]
    fn location_encoding_is_stable() {
        let place = DiskAddress::Packed { segment: 2, offset: 64 };
        let packed = Location { disk: DiskId(1), place, len: 300, fragment: None };
        assert_eq!(hex::encode(packed.encode()), "010100000002000000400000002c010000");
        let plain = Location { place: DiskAddress::Plain, ..packed };
        assert_eq!(hex::encode(plain.encode()), "02010000002c010000");
        let parity = Location { fragment: Some(2), ..packed };
        assert_eq!(hex::encode(parity.encode()), "030100000002000000400000002c01000002000000");
        assert_eq!(Location::decode(&[9, 0, 0, 0, 0]), Err(LocationError::UnknownEncoding(9)));
    }
}
