//! A data disk in memory, for tests and the simulator.
//!
//! Fault model. The block store must survive these injected faults:
//! - a **crash** ([`MemoryDisk::crash`], or after a chosen number of operations): synced data survives.
//!   Each 4 KiB page of an unsynced write is kept or lost independently, the last surviving page
//!   may be torn anywhere, the length may be kept while bytes in it are lost (they read as zeros), and
//!   each directory entry that was not synced is either the old one or the new one
//!   ([`MemoryDisk::lose_power`]: nothing unsynced survives);
//! - a **kill** of the process ([`MemoryDisk::kill`]): unsynced writes stay visible, and can still be lost in a later crash;
//! - **failed syncs**: an error, after which the pending writes can no longer be made durable, though
//!   they still read back until the crash (as Linux does);
//! - **bit rot**, truncation and loss of files at rest, on request;
//! - a **full** disk (writes stop part-way), a **read-only** one, **failing reads**, and **bad sectors** that fail until they are written again;
//! - a **quota** that the reported free space does not show, and a **snapshot** that keeps the space of removed files;
//! - a **lost** disk: unplugged ([`MemoryDisk::unplug`]: every operation fails), or its directory removed under
//!   a running node ([`MemoryDisk::wipe`]: open files live on until they are closed, as on Unix).
//!
//! Out of scope: misdirected writes, synced data that silently vanishes, slowness (the simulator's
//! blocking pool models time).
//!
//! All randomness comes from the caller's seeds.

mod model;
#[cfg(test)]
mod tests;

use super::{Access, Disk, DiskFile, Entry, Space, create_with};
use hayloft_common::file::DISK_MARKER;
use model::{Change, Inode, Node, SplitMix, State, UNBOUNDED, children, fault, not_found, parent};
use parking_lot::Mutex;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;

const SECTOR: u64 = 512;

/// A simulated data directory. Clones share it.
#[derive(Clone)]
pub struct MemoryDisk {
    name: String,
    state: Arc<Mutex<State>>,
}

struct MemoryFile {
    state: Arc<Mutex<State>>,
    inode: u64,
    run: u64,
    writable: bool,
    _open: Arc<()>,
}

impl MemoryDisk {
    /// An empty disk of 1 TiB, called `name` in messages.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), state: Arc::new(Mutex::new(State::new(UNBOUNDED))) }
    }

    /// Copies this disk's durable state to a new disk, like a VM snapshot.
    #[must_use]
    pub fn copy(&self) -> Self {
        let copy = Self { name: self.name.clone(), state: Arc::new(Mutex::new(self.state.lock().clone())) };
        copy.state.lock().inodes.values_mut().for_each(|inode| inode.open = Arc::default());
        copy.lose_power();
        copy
    }

    /// Copies the durable entries whose paths begin with `prefix` to a read-only disk that has no other faults.
    #[must_use]
    pub fn salvage(&self, prefix: &str) -> Self {
        let (state, mut copy) = (self.state.lock(), State::new(UNBOUNDED));
        for (path, node) in state.durable.iter().filter(|(path, _)| path.starts_with(prefix)) {
            copy.current.insert(path.clone(), *node);
            if let Node::File(id) = node
                && let Some(inode) = state.inodes.get(id)
            {
                copy.inodes.insert(*id, Inode { current: inode.durable.clone(), ..Inode::default() });
            }
        }
        copy.faults.read_only = true;
        Self { name: self.name.clone(), state: Arc::new(Mutex::new(copy)) }
    }

    /// Crashes the machine now and starts it again: unsynced changes survive as `seed` decides, handles
    /// opened earlier become invalid. Other faults stay as they are.
    pub fn crash(&self, seed: u64) {
        let mut rng = SplitMix(seed);
        // A quarter of crashes lose all unsynced changes, a quarter lose none, and half lose a random subset.
        let mode = rng.below(4);
        self.state.lock().crash(mode, &mut rng);
    }

    /// A crash that loses all that was not synced.
    pub fn lose_power(&self) {
        self.state.lock().crash(0, &mut SplitMix(0));
    }

    /// Simulates killing the process: handles become invalid, unsynced changes stay visible and unsynced, and a scheduled crash is cleared.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        state.run += 1;
        state.crashed = false;
        state.faults.crash_after = None;
    }

    /// Lets `operations` more operations succeed, then fails all until [`MemoryDisk::crash`] is called.
    pub fn crash_after(&self, operations: u64) {
        self.state.lock().faults.crash_after = Some(operations);
    }

    /// Whether the scheduled crash has happened.
    pub fn has_crashed(&self) -> bool {
        self.state.lock().crashed
    }

    /// The next `count` syncs (of files or directories) fail.
    pub fn fail_syncs(&self, count: u64) {
        self.state.lock().faults.failing_syncs = count;
    }

    /// Sets whether all reads fail.
    pub fn fail_reads(&self, fail: bool) {
        self.state.lock().faults.failing_reads = fail;
    }

    /// Sets whether the file system is read-only.
    pub fn set_read_only(&self, read_only: bool) {
        self.state.lock().faults.read_only = read_only;
    }

    /// The device is gone: from now on every operation fails.
    pub fn unplug(&self) {
        self.state.lock().unplugged = true;
    }

    /// Reconnects the device. Unsynced changes are lost, and open handles become invalid.
    pub fn plug_in(&self) {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.unplugged) {
            let planned = state.faults.crash_after;
            state.crash(0, &mut SplitMix(0));
            state.faults.crash_after = planned;
        }
    }

    /// Durably removes everything, like `rm -rf` of the directory's contents. Open handles stay usable.
    pub fn wipe(&self) {
        let mut state = self.state.lock();
        state.current.clear();
        state.durable.clear();
        state.free_unused_inodes();
    }

    /// As [`MemoryDisk::wipe`], for the contents of one directory.
    pub fn wipe_dir(&self, dir: &str) {
        let (mut state, prefix) = (self.state.lock(), format!("{dir}/"));
        state.current.retain(|path, _| !path.starts_with(&prefix));
        state.durable.retain(|path, _| !path.starts_with(&prefix));
        state.free_unused_inodes();
    }

    /// Simulates an unmount: the directory becomes empty and reports a different file system ID.
    pub fn unmount(&self) {
        self.wipe();
        self.state.lock().file_system += 1;
    }

    /// The total size of all files that have a directory entry.
    pub fn used(&self) -> u64 {
        self.state.lock().used()
    }

    fn handle(&self, state: &State, inode: u64, writable: bool) -> io::Result<Arc<dyn DiskFile>> {
        let open = state.inodes.get(&inode).ok_or_else(|| not_found("a removed file"))?.open.clone();
        let run = state.run;
        Ok(Arc::new(MemoryFile { state: self.state.clone(), inode, run, writable, _open: open }))
    }

    /// Total bytes the disk can hold.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity = bytes;
    }

    /// Sets a limit that [`Disk::space`] does not show.
    pub fn set_quota(&self, bytes: Option<u64>) {
        self.state.lock().quota = bytes;
    }

    /// Takes or deletes a snapshot of the file system. Removing a file that is in it frees no space.
    pub fn set_snapshot(&self, exists: bool) {
        let mut state = self.state.lock();
        state.snapshot = state.sizes().filter(|_| exists).collect();
    }

    /// Sets the space that files outside this directory take, such as the metadata. Returns whether they fit.
    pub fn set_other_bytes(&self, bytes: u64) -> bool {
        let mut state = self.state.lock();
        state.other_bytes = bytes;
        state.used() + bytes <= state.capacity.min(state.quota.unwrap_or(u64::MAX))
    }

    /// Sets the ID of its file system. All disks begin with the same.
    pub fn set_file_system(&self, id: u64) {
        self.state.lock().file_system = id;
    }

    /// Sets whether the disk reports that it benefits from preallocation.
    pub fn set_preallocation(&self, is_enabled: bool) {
        self.state.lock().preallocates = is_enabled;
    }

    /// How many syncs of files and directories were asked for.
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    /// The number of files that [`Disk::create_filled`] wrote with `cached` set.
    pub fn cached_files(&self) -> u64 {
        self.state.lock().cached_files
    }

    /// The total bytes covered by page cache eviction hints.
    pub fn evicted_bytes(&self) -> u64 {
        self.state.lock().evicted_bytes
    }

    /// The number of operations so far, including failed ones, except those attempted while crashed or unplugged.
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// The paths of all files, in order.
    pub fn files(&self) -> Vec<String> {
        let state = self.state.lock();
        state.current.iter().filter(|(_, node)| **node != Node::Dir).map(|(path, _)| path.clone()).collect()
    }

    /// Flips one bit (counted from the start of the file) at rest; false if there is no such bit.
    pub fn flip_bit(&self, path: &str, bit: u64) -> bool {
        let mut state = self.state.lock();
        let Some(inode) = state.file(path) else { return false };
        let (byte, mask) = ((bit / 8) as usize, 1 << (bit % 8));
        let Some(current) = inode.current.get_mut(byte) else { return false };
        *current ^= mask;
        if let Some(durable) = inode.durable.get_mut(byte) {
            *durable ^= mask;
        }
        true
    }

    /// Makes the sector with this byte unreadable. Returns false if there is no such byte.
    pub fn fail_sector(&self, path: &str, byte: u64) -> bool {
        let mut state = self.state.lock();
        let inode = state.file(path).filter(|inode| byte < inode.current.len() as u64);
        inode.map(|inode| inode.bad_sectors.insert(byte / SECTOR)).is_some()
    }

    /// What a file holds now, whatever faults the disk has.
    pub fn contents(&self, path: &str) -> Option<Vec<u8>> {
        self.state.lock().file(path).map(|inode| inode.current.clone())
    }

    /// The bytes read from files other than the marker, which the node reads so often that it stays in the page cache.
    pub fn read_bytes(&self) -> u64 {
        self.state.lock().read_bytes
    }

    /// The number of operations that change something.
    pub fn mutations(&self) -> u64 {
        self.state.lock().mutations
    }

    /// Truncates a file at rest. Returns false if it does not exist.
    pub fn truncate_file(&self, path: &str, len: u64) -> bool {
        let mut state = self.state.lock();
        let Some(inode) = state.file(path) else { return false };
        inode.current.truncate(len as usize);
        inode.durable.truncate(len as usize);
        inode.pending.clear();
        inode.lost_by_failed_sync = 0;
        state.known_use = None;
        true
    }

    /// Flips one bit in a file chosen by `seed`. Returns its path, or `None` if all files are empty.
    pub fn corrupt_random_file(&self, seed: u64) -> Option<String> {
        self.corrupt_among(seed, &|_| true)
    }

    /// As [`MemoryDisk::corrupt_random_file`], among the files whose path `is_eligible` allows.
    pub fn corrupt_among(&self, seed: u64, is_eligible: &dyn Fn(&str) -> bool) -> Option<String> {
        let mut rng = SplitMix(seed);
        let files: Vec<(String, usize)> = {
            let mut state = self.state.lock();
            let paths: Vec<String> = state.current.keys().filter(|path| is_eligible(path)).cloned().collect();
            paths
                .into_iter()
                .filter_map(|path| state.file(&path).map(|inode| inode.current.len()).map(|len| (path, len)))
                .filter(|(_, len)| *len > 0)
                .collect()
        };
        let (path, len) = files.get(rng.below(files.len()))?;
        self.flip_bit(path, rng.below(len * 8) as u64);
        Some(path.clone())
    }
}

impl Disk for MemoryDisk {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn open(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.begin_operation()?;
        let writable = access == Access::Write;
        if writable && state.faults.read_only {
            return Err(fault(ErrorKind::ReadOnlyFilesystem, "read-only file system"));
        }
        match state.current.get(path) {
            Some(&Node::File(inode)) => self.handle(&state, inode, writable),
            Some(Node::Dir) => Err(io::Error::new(ErrorKind::IsADirectory, path.to_owned())),
            None => Err(not_found(path)),
        }
    }

    fn create(&self, path: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.begin_mutation()?;
        state.require_dir(parent(path))?;
        if state.current.contains_key(path) {
            return Err(io::Error::new(ErrorKind::AlreadyExists, path.to_owned()));
        }
        let inode = state.next_inode;
        state.next_inode += 1;
        state.inodes.insert(inode, Inode::default());
        state.current.insert(path.to_owned(), Node::File(inode));
        self.handle(&state, inode, true)
    }

    fn create_filled(&self, path: &str, parts: &[&[u8]], cached: bool) -> io::Result<Arc<dyn DiskFile>> {
        let file = create_with(self, path, parts)?;
        self.state.lock().cached_files += u64::from(cached);
        Ok(file)
    }

    fn create_dir(&self, path: &str) -> io::Result<bool> {
        let mut state = self.state.lock();
        state.begin_mutation()?;
        if path.is_empty() {
            return Ok(false);
        }
        state.require_dir(parent(path))?;
        match state.current.get(path) {
            Some(Node::Dir) => Ok(false),
            Some(Node::File(_)) => Err(io::Error::new(ErrorKind::AlreadyExists, path.to_owned())),
            None => {
                state.current.insert(path.to_owned(), Node::Dir);
                Ok(true)
            }
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_mutation()?;
        state.require_dir(parent(to))?;
        match state.current.get(from) {
            Some(&node @ Node::File(_)) if state.current.get(to) != Some(&Node::Dir) => {
                state.current.remove(from);
                if state.current.insert(to.to_owned(), node).is_some() {
                    state.free_unused_inodes();
                }
                Ok(())
            }
            Some(_) => Err(io::Error::new(ErrorKind::IsADirectory, from.to_owned())),
            None => Err(not_found(from)),
        }
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_mutation()?;
        match state.current.get(path) {
            Some(&node @ Node::File(_)) => {
                state.current.remove(path);
                // Free the inode now, unless a durable entry still refers to it. In that case the next directory sync frees it.
                if state.durable.get(path) != Some(&node) {
                    state.free_unused_inodes();
                }
                Ok(())
            }
            Some(Node::Dir) => Err(io::Error::new(ErrorKind::IsADirectory, path.to_owned())),
            None => Err(not_found(path)),
        }
    }

    fn list(&self, dir: &str) -> io::Result<Vec<Entry>> {
        let mut state = self.state.lock();
        state.begin_operation()?;
        if state.faults.failing_reads {
            return Err(fault(ErrorKind::Other, "read error"));
        }
        state.require_dir(dir)?;
        let mut entries: Vec<Entry> = children(&state.current, dir)
            .map(|(path, node)| Entry {
                name: path.rsplit('/').next().unwrap_or(path).to_owned(),
                is_dir: *node == Node::Dir,
            })
            .collect();
        entries.sort();
        Ok(entries)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_operation()?;
        state.require_dir(dir)?;
        state.syncs += 1;
        if state.faults.failing_syncs > 0 {
            state.faults.failing_syncs -= 1;
            return Err(fault(ErrorKind::Other, "sync failed"));
        }
        let State { current, durable, .. } = &mut *state;
        let removed: Vec<String> = children(durable, dir)
            .filter(|(path, _)| !current.contains_key(*path))
            .map(|(path, _)| path.clone())
            .collect();
        for path in &removed {
            durable.remove(path);
        }
        for (path, node) in children(current, dir) {
            durable.insert(path.clone(), *node);
        }
        if !removed.is_empty() {
            state.free_unused_inodes();
        }
        Ok(())
    }

    fn exists(&self, path: &str) -> io::Result<bool> {
        let mut state = self.state.lock();
        state.begin_operation()?;
        Ok(path.is_empty() || state.current.contains_key(path))
    }

    fn space(&self) -> io::Result<Space> {
        let mut state = self.state.lock();
        state.begin_operation()?;
        state.known_use = state.known_use.or_else(|| Some(state.used()));
        Ok(Space { total: state.capacity, available: state.available() })
    }

    fn wants_preallocation(&self) -> bool {
        self.state.lock().preallocates
    }

    fn file_system(&self) -> io::Result<Option<u64>> {
        let mut state = self.state.lock();
        state.begin_operation()?;
        Ok(Some(state.file_system))
    }
}

impl MemoryFile {
    fn inode<'a>(&self, state: &'a mut State) -> io::Result<&'a mut Inode> {
        if state.run != self.run {
            return Err(fault(ErrorKind::Other, "the file was opened before the crash"));
        }
        state.inodes.get_mut(&self.inode).ok_or_else(|| not_found("a removed file"))
    }

    fn ensure_writable(&self) -> io::Result<()> {
        if self.writable {
            Ok(())
        } else {
            Err(io::Error::new(ErrorKind::PermissionDenied, "opened for reading only"))
        }
    }
}

impl DiskFile for MemoryFile {
    fn evict(&self, range: std::ops::Range<u64>) {
        self.state.lock().evicted_bytes += range.end - range.start;
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.ensure_writable()?;
        let mut state = self.state.lock();
        state.begin_mutation()?;
        let (free_space, error) = state.writable();
        let inode = self.inode(&mut state)?;
        let offset = offset as usize;
        let growth = (offset + bytes.len()).saturating_sub(inode.current.len()) as u64;
        let writable_len = bytes.len().saturating_sub(growth.saturating_sub(free_space) as usize);
        Inode::write(&mut inode.current, offset, &bytes[..writable_len]);
        let written = offset as u64 / SECTOR..((offset + writable_len) as u64).div_ceil(SECTOR);
        inode.bad_sectors.retain(|sector| !written.contains(sector) || sector * SECTOR < offset as u64);
        inode.pending.push(Change::Write { offset, bytes: bytes[..writable_len].to_vec() });
        if writable_len < bytes.len() { Err(error) } else { Ok(()) }
    }

    fn allocate(&self, range: Range<u64>) -> io::Result<()> {
        self.ensure_writable()?;
        let mut state = self.state.lock();
        state.begin_mutation()?;
        let (free_space, error) = state.writable();
        let inode = self.inode(&mut state)?;
        inode.allocated = range.end.min(inode.size() + free_space);
        if inode.allocated < range.end { Err(error) } else { Ok(()) }
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(self.inode(&mut self.state.lock())?.size())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut state = self.state.lock();
        state.begin_operation()?;
        if state.faults.failing_reads {
            return Err(fault(ErrorKind::Other, "read error"));
        }
        let inode = self.inode(&mut state)?;
        let rest = inode.current.get(offset as usize..).unwrap_or_default();
        let len = rest.len().min(buf.len());
        if len > 0
            && inode
                .bad_sectors
                .range(offset / SECTOR..(offset + len as u64).div_ceil(SECTOR))
                .next()
                .is_some()
        {
            return Err(fault(ErrorKind::Other, "bad sector"));
        }
        buf[..len].copy_from_slice(&rest[..len]);
        if state.current.get(DISK_MARKER) != Some(&Node::File(self.inode)) {
            state.read_bytes += len as u64;
        }
        Ok(len)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_operation()?;
        state.syncs += 1;
        let fails = state.faults.failing_syncs > 0;
        if fails {
            state.faults.failing_syncs -= 1;
        }
        let inode = self.inode(&mut state)?;
        if fails {
            inode.lost_by_failed_sync = inode.pending.len();
            return Err(fault(ErrorKind::Other, "sync failed"));
        }
        inode.sync();
        Ok(())
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        let len = range.end.min(self.len()?).saturating_sub(range.start);
        if len == 0 { Ok(()) } else { self.write_at(&vec![0; len as usize], range.start) }
    }

    fn is_hole(&self, offset: u64) -> bool {
        self.read_range(offset, 64).is_ok_and(|bytes| bytes == [0; 64])
    }

    fn len(&self) -> io::Result<u64> {
        let mut state = self.state.lock();
        state.begin_operation()?;
        Ok(self.inode(&mut state)?.current.len() as u64)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.ensure_writable()?;
        let mut state = self.state.lock();
        state.begin_mutation()?;
        let inode = self.inode(&mut state)?;
        inode.current.resize(len as usize, 0);
        inode.pending.push(Change::Truncate(len as usize));
        Ok(())
    }
}
