//! The state of a [`super::MemoryDisk`]: visible and durable directory entries and file contents, and the effect of a crash on unsynced changes. The
//! parent module documents the fault model.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::sync::Arc;

const PAGE: usize = 4096;
/// The default disk size, which is effectively unlimited.
pub(super) const UNBOUNDED: u64 = 1 << 40;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Node {
    Dir,
    File(u64),
}

impl Node {
    fn inode(self) -> Option<u64> {
        if let Self::File(id) = self { Some(id) } else { None }
    }
}

#[derive(Clone)]
pub(super) enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Truncate(usize),
}

#[derive(Clone, Default)]
pub(super) struct Inode {
    pub(super) durable: Vec<u8>,
    pub(super) current: Vec<u8>,
    /// Space that was reserved without writing it.
    pub(super) allocated: u64,
    /// Changes since the last sync, oldest first.
    pub(super) pending: Vec<Change>,
    /// The number of leading `pending` changes that a failed sync has lost. No later sync makes them durable.
    pub(super) lost_by_failed_sync: usize,
    pub(super) bad_sectors: BTreeSet<u64>,
    /// Shared with each handle: a removed file lives as long as it is open.
    pub(super) open: Arc<()>,
}

#[derive(Clone, Default)]
pub(super) struct Faults {
    pub(super) failing_syncs: u64,
    pub(super) failing_reads: bool,
    pub(super) read_only: bool,
    pub(super) crash_after: Option<u64>,
}

#[derive(Clone, Default)]
pub(super) struct State {
    /// Directory entries as seen now, and as they would be after a crash.
    pub(super) current: BTreeMap<String, Node>,
    pub(super) durable: BTreeMap<String, Node>,
    pub(super) inodes: BTreeMap<u64, Inode>,
    pub(super) next_inode: u64,
    /// Counts restarts; handles of an earlier run are invalid.
    pub(super) run: u64,
    pub(super) crashed: bool,
    pub(super) unplugged: bool,
    pub(super) capacity: u64,
    /// A limit that [`State::available`] does not show.
    pub(super) quota: Option<u64>,
    /// The sizes of the files in the snapshot. They count against the capacity, but not the quota, after their removal.
    pub(super) snapshot: BTreeMap<u64, u64>,
    /// Space that files outside this directory take.
    pub(super) other_bytes: u64,
    /// See `Disk::file_system`.
    pub(super) file_system: u64,
    pub(super) faults: Faults,
    pub(super) preallocates: bool,
    pub(super) operations: u64,
    pub(super) mutations: u64,
    pub(super) read_bytes: u64,
    pub(super) syncs: u64,
    pub(super) cached_files: u64,
    pub(super) evicted_bytes: u64,
    /// The bytes in use at the last query of the free space, until a file changes. An idle node asks every few seconds.
    pub(super) known_use: Option<u64>,
}

/// The splitmix64 generator, which is small and gives the same sequence on every platform.
pub(super) struct SplitMix(pub(super) u64);

impl SplitMix {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }
}

pub(super) fn fault(kind: ErrorKind, what: &str) -> io::Error {
    io::Error::new(kind, format!("simulated fault: {what}"))
}

pub(super) fn not_found(path: &str) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("no such file or directory: {path}"))
}

/// The entries of one directory.
pub(super) fn children<'a>(
    names: &'a BTreeMap<String, Node>,
    dir: &'a str,
) -> impl Iterator<Item = (&'a String, &'a Node)> {
    // `0` sorts right after `/`, so the range covers all descendants of the directory.
    let range = if dir.is_empty() {
        names.range::<str, _>(..)
    } else {
        names.range(format!("{dir}/")..format!("{dir}0"))
    };
    range.filter(move |(path, _)| parent(path) == dir)
}

pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(dir, _)| dir)
}

impl State {
    /// An empty disk.
    pub(super) fn new(capacity: u64) -> Self {
        Self { next_inode: 1, capacity, file_system: 1, ..Self::default() }
    }

    /// Counts an operation and triggers the scheduled crash if it is due. Fails if the disk has crashed or is unplugged.
    pub(super) fn begin_operation(&mut self) -> io::Result<()> {
        if let Some(left) = &mut self.faults.crash_after {
            if *left == 0 {
                self.crashed = true;
            } else {
                *left -= 1;
            }
        }
        if self.crashed {
            return Err(fault(ErrorKind::Other, "the machine has crashed"));
        }
        if self.unplugged {
            return Err(fault(ErrorKind::Other, "no such device"));
        }
        self.operations += 1;
        Ok(())
    }

    /// As `begin_operation`, for operations that change something.
    pub(super) fn begin_mutation(&mut self) -> io::Result<()> {
        self.begin_operation()?;
        if self.faults.read_only {
            return Err(fault(ErrorKind::ReadOnlyFilesystem, "read-only file system"));
        }
        (self.mutations, self.known_use) = (self.mutations + 1, None);
        Ok(())
    }

    pub(super) fn require_dir(&self, dir: &str) -> io::Result<()> {
        match self.current.get(dir) {
            _ if dir.is_empty() => Ok(()),
            Some(Node::Dir) => Ok(()),
            Some(Node::File(_)) => Err(io::Error::new(ErrorKind::NotADirectory, dir.to_owned())),
            None => Err(not_found(dir)),
        }
    }

    pub(super) fn used(&self) -> u64 {
        let files = self.current.values().filter_map(|node| self.inodes.get(&node.inode()?));
        files.map(Inode::size).sum()
    }

    pub(super) fn available(&self) -> u64 {
        let kept = if self.snapshot.is_empty() {
            0
        } else {
            self.snapshot.values().sum::<u64>()
                - self.sizes().filter_map(|(id, _)| self.snapshot.get(&id)).sum::<u64>()
        };
        self.capacity.saturating_sub(self.known_use.unwrap_or_else(|| self.used()) + self.other_bytes + kept)
    }

    /// The size of each file that has a directory entry.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (u64, u64)> {
        let ids = self.current.values().filter_map(|node| node.inode());
        ids.filter_map(|id| Some((id, self.inodes.get(&id)?.size())))
    }

    /// How much can really be written, and the error of a longer write.
    pub(super) fn writable(&self) -> (u64, io::Error) {
        // Computing usage is slow, so a disk with the default capacity is treated as never full.
        let free = if self.capacity < UNBOUNDED { self.available() } else { UNBOUNDED };
        match self.quota.map(|quota| quota.saturating_sub(self.used() + self.other_bytes)) {
            Some(left) if left < free => (left, ErrorKind::QuotaExceeded.into()),
            _ => (free, ErrorKind::StorageFull.into()),
        }
    }

    pub(super) fn file(&mut self, path: &str) -> Option<&mut Inode> {
        self.inodes.get_mut(&self.current.get(path)?.inode()?)
    }

    /// Frees inodes that have no directory entry and no open handle.
    pub(super) fn free_unused_inodes(&mut self) {
        self.known_use = None;
        let entries = self.current.values().chain(self.durable.values());
        let linked: BTreeSet<u64> = entries.copied().filter_map(Node::inode).collect();
        self.inodes.retain(|id, inode| linked.contains(id) || Arc::strong_count(&inode.open) > 1);
    }

    pub(super) fn crash(&mut self, mode: usize, rng: &mut SplitMix) {
        let keep = |rng: &mut SplitMix| match mode {
            0 => false,
            1 => true,
            _ => rng.below(2) == 0,
        };
        let paths: BTreeSet<String> = self.current.keys().chain(self.durable.keys()).cloned().collect();
        for path in paths {
            let (old, new) = (self.durable.get(&path).copied(), self.current.get(&path).copied());
            if old != new {
                match if keep(rng) { new } else { old } {
                    Some(node) => drop(self.durable.insert(path, node)),
                    None => drop(self.durable.remove(&path)),
                }
            }
        }
        // An entry below a directory that did not survive is gone with it.
        let dirs: BTreeSet<String> =
            self.durable.iter().filter(|(_, n)| **n == Node::Dir).map(|(p, _)| p.clone()).collect();
        self.durable.retain(|path, _| parent(path).is_empty() || dirs.contains(parent(path)));
        self.current = self.durable.clone();
        self.free_unused_inodes();
        for inode in self.inodes.values_mut() {
            inode.crash(&keep, rng);
        }
        self.run += 1;
        self.crashed = false;
        self.faults.crash_after = None;
    }
}

impl Inode {
    pub(super) fn size(&self) -> u64 {
        self.allocated.max(self.current.len() as u64)
    }

    pub(super) fn write(bytes: &mut Vec<u8>, offset: usize, new: &[u8]) {
        let end = offset + new.len();
        if bytes.len() < end {
            bytes.resize(end, 0);
        }
        bytes[offset..end].copy_from_slice(new);
    }

    pub(super) fn sync(&mut self) {
        let synced = self.pending.drain(..).skip(self.lost_by_failed_sync);
        for change in synced {
            match change {
                Change::Write { offset, bytes } => Self::write(&mut self.durable, offset, &bytes),
                Change::Truncate(len) => self.durable.resize(len, 0),
            }
        }
        self.lost_by_failed_sync = 0;
    }

    pub(super) fn crash(&mut self, keep: &dyn Fn(&mut SplitMix) -> bool, rng: &mut SplitMix) {
        for change in self.pending.drain(..) {
            match change {
                Change::Truncate(len) => {
                    if keep(rng) {
                        self.durable.resize(len, 0);
                    }
                }
                Change::Write { offset, bytes } => {
                    if rng.below(4) == 0 && self.durable.len() < offset + bytes.len() && keep(rng) {
                        self.durable.resize(offset + bytes.len(), 0);
                    }
                    let mut at = 0;
                    let mut last = None;
                    while at < bytes.len() {
                        let len = (PAGE - (offset + at) % PAGE).min(bytes.len() - at);
                        if keep(rng) {
                            last = Some((at, len));
                            Self::write(&mut self.durable, offset + at, &bytes[at..at + len]);
                        }
                        at += len;
                    }
                    if let Some((at, len)) = last.filter(|_| rng.below(3) == 0) {
                        // Torn write: the end of the last surviving page is lost.
                        let torn_at = offset + at + rng.below(len);
                        self.durable[torn_at..offset + at + len].fill(0);
                        if self.durable.len() == offset + at + len {
                            self.durable.truncate(torn_at);
                        }
                    }
                }
            }
        }
        self.lost_by_failed_sync = 0;
        self.current = self.durable.clone();
    }
}
