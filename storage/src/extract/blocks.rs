//! Finds, reads and verifies blocks for an offline extraction.
//!
//! An index entry is only a hint, because the block may have moved since. A block's hash decides whether the bytes
//! are right, so a record with a damaged header is still usable.

use crate::blocks::format::{HEADER, plain_path, segment_path};
use crate::blocks::{DiskAddress, DiskId, Location, RetainedCopy, Scan, ScanItem};
use crate::disk::{Access, Disk, DiskFile};
use crate::limits::MAX_STORED_BLOCK;
use crate::meta::{KeyRange, Space, View};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::schema::BlockEntry;
use hayloft_common::{block, fragment};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The disks that hold blocks, and the metadata that may know their locations.
pub(super) struct BlockSources {
    pub(super) disks: Vec<(DiskId, Arc<dyn Disk>)>,
    /// The block indexes to consult, the most recent first.
    pub(super) indexes: Vec<Arc<dyn View>>,
}

/// Where to read a block: one whole copy, or two fragments. Plans sort in disk order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReadPlan(Location, Option<Box<Location>>);

/// Why a block was not read.
pub(super) enum Unavailable {
    /// [`BlockReader::search`] may still find it.
    NotSearched,
    /// The reason, as the last clause of an error message.
    Lost(&'static str),
}

pub(super) struct BlockReader<'a> {
    sources: &'a BlockSources,
    /// The open segment of each disk, by the disk's position in `sources`.
    segments: BTreeMap<usize, (u32, Arc<dyn DiskFile>)>,
    /// The blocks for the next search. These sets keep 64 bits of each hash, because a lost disk adds millions of them.
    wanted: BTreeSet<u64>,
    searched: BTreeSet<u64>,
    found: BTreeMap<u64, Vec<Location>>,
}

impl<'a> BlockReader<'a> {
    pub(super) fn new(sources: &'a BlockSources) -> Self {
        Self {
            sources,
            segments: BTreeMap::new(),
            wanted: BTreeSet::new(),
            searched: BTreeSet::new(),
            found: BTreeMap::new(),
        }
    }

    /// A block's possible locations on the given disks, the likeliest first. Index errors are ignored, because [`BlockReader::search`] finds blocks
    /// without an index.
    fn locations(&self, hash: Hash) -> impl Iterator<Item = Location> {
        let indexed = self.sources.indexes.iter().flat_map(move |index| {
            let live = index.get(Space::BlockIndex, &hash.0).ok().flatten();
            let retained = std::iter::once_with(move || {
                let mut copies = Vec::new();
                let _ = index.for_each(Space::Retained, &KeyRange::prefix(&hash.0), &mut |key, value| {
                    copies.extend(RetainedCopy::decode(key, value).map(|copy| copy.location));
                });
                copies
            });
            live.and_then(|value| Location::decode(&value).ok()).into_iter().chain(retained.flatten())
        });
        let found = self.found.get(&hash.top64()).into_iter().flatten().copied();
        found.chain(indexed).filter(|location| self.sources.disks.iter().any(|(id, _)| *id == location.disk))
    }

    /// Looks a block up. Calls in hash order read the indexes sequentially.
    pub(super) fn plan(&self, hash: Hash) -> Option<ReadPlan> {
        let mut fragment: Option<Location> = None;
        self.locations(hash).find_map(|location| {
            if location.fragment.is_none() {
                return Some(ReadPlan(location, None));
            }
            let first = *fragment.get_or_insert(location);
            (first.fragment != location.fragment).then(|| ReadPlan(first, Some(Box::new(location))))
        })
    }

    /// Reads a block, decrypted and decompressed. If the plan fails, every other known copy is tried.
    pub(super) fn read(&mut self, entry: &BlockEntry, plan: Option<ReadPlan>) -> Result<Bytes, Unavailable> {
        let is_located = plan.is_some();
        if let Some(ReadPlan(first, second)) = plan {
            let planned = std::iter::once(first).chain(second.map(|location| *location));
            let plain = self.read_any(entry, planned).or_else(|| {
                let all: BTreeSet<Location> = self.locations(entry.hash).collect();
                self.read_any(entry, all.into_iter())
            });
            if let Some(plain) = plain {
                return Ok(plain);
            }
        }
        let hash_prefix = entry.hash.top64();
        if !self.searched.contains(&hash_prefix) {
            self.wanted.insert(hash_prefix);
            return Err(Unavailable::NotSearched);
        }
        let has_fragment = self
            .found
            .get(&hash_prefix)
            .is_some_and(|all| all.iter().any(|location| location.fragment.is_some()));
        Err(Unavailable::Lost(match (has_fragment, is_located) {
            (true, _) => {
                "is erasure-coded, and these disks have only one intact fragment. Add the disks of another zone"
            }
            (false, true) => "is corrupt or unreadable. Add another node's disks",
            (false, false) => "is on none of these disks. Add the node's other disks, or another node's",
        }))
    }

    fn read_any(&mut self, entry: &BlockEntry, locations: impl Iterator<Item = Location>) -> Option<Bytes> {
        let (sources, mut fragments) = (self.sources, Vec::new());
        for location in locations {
            // Try every disk with this ID, because an image of a disk has the same ID as the original.
            for (disk_index, _) in
                sources.disks.iter().enumerate().filter(|(_, (id, _))| *id == location.disk)
            {
                let Some(stored) = self.payload(disk_index, &entry.hash, &location) else { continue };
                let envelope = if fragment::index_of(&stored).is_some() {
                    let rebuilt = fragments
                        .iter()
                        .find_map(|other| fragment::rebuild(other, &stored, &entry.hash).ok());
                    fragments.push(stored);
                    rebuilt
                } else {
                    Some(stored)
                };
                if let Some(plain) = envelope.and_then(|envelope| decode_block(entry, envelope)) {
                    return Some(plain);
                }
            }
        }
        None
    }

    fn payload(&mut self, disk_index: usize, hash: &Hash, location: &Location) -> Option<Bytes> {
        let disk = &self.sources.disks.get(disk_index)?.1;
        let (file, offset, len) = match location.place {
            DiskAddress::Plain => {
                let file = disk.open(&plain_path(hash).1, Access::Read).ok()?;
                let len = (file.len().ok()? as usize).checked_sub(HEADER)?;
                (file, 0, len)
            }
            DiskAddress::Packed { segment, offset } => {
                if self.segments.get(&disk_index).is_none_or(|(open, _)| *open != segment) {
                    self.segments
                        .insert(disk_index, (segment, disk.open(&segment_path(segment), Access::Read).ok()?));
                }
                (self.segments.get(&disk_index)?.1.clone(), u64::from(offset), location.len as usize)
            }
        };
        file.read_range(offset + HEADER as u64, len.min(MAX_STORED_BLOCK)).ok().map(Bytes::from)
    }

    /// Scans the disks for the blocks that could not be read so far. `progress` receives the bytes scanned.
    pub(super) fn search(&mut self, progress: &mut dyn FnMut(u64)) {
        let mut scanned = 0;
        for item in self.sources.disks.iter().flat_map(|(id, disk)| Scan::salvage(disk.clone(), *id)) {
            let ScanItem::Block { hash, location } = item else { continue };
            scanned += u64::from(location.len);
            progress(scanned);
            let hash_prefix = hash.top64();
            if self.wanted.contains(&hash_prefix) {
                self.found.entry(hash_prefix).or_insert_with(|| Vec::with_capacity(1)).push(location);
                // Stop searching only after a whole, packed copy. The scan does not verify blocks in their own files, and one fragment is not
                // enough.
                if location.fragment.is_none() && location.place != DiskAddress::Plain {
                    self.searched.extend(self.wanted.take(&hash_prefix));
                }
            }
            if self.wanted.is_empty() {
                break;
            }
        }
        self.searched.append(&mut self.wanted);
    }
}

/// Verifies, decrypts and decompresses a whole block. The hash is checked even for an encrypted block, because a compromised gateway knows the
/// block's key and could forge data that decrypts.
fn decode_block(entry: &BlockEntry, envelope: Bytes) -> Option<Bytes> {
    let stored = block::open(&envelope, &entry.hash, entry.stored_len().min(MAX_STORED_BLOCK)).ok()?;
    // Drop this reference to the buffer, so that it can be decrypted in place.
    drop(envelope);
    match entry.key {
        Some(key) => key.decrypt(stored, entry.len as usize).ok(),
        None => (stored.len() == entry.len as usize).then_some(stored),
    }
}
