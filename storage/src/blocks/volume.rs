//! A *volume* is one open data directory. It reads and writes the directory's blocks, and tracks its health, open files and concurrency limits.
//!
//! Unless noted, every function does blocking I/O, so `BlockStore` calls it on a blocking thread.

use super::disk_health::{Event, Faults, Health, Monitor, record_event};
use super::disk_reserve::DiskReserve;
use super::error::BlockError;
use super::format::{
    BLOCKS, HEADER, RecordHeader, RecordKind, SEGMENTS, TMP, check_record, plain_path, record_position,
    record_size, segment_path,
};
use super::index::{DiskAddress, DiskId, Location};
use super::marker::{self, MarkerFault, log_corrupt_marker};
use super::pack::{PackQueue, PackWriter, Pending, list_segments};
use super::plain::{PlainWriter, WriteError, WriteOptions, clear_tmp};
use super::returns::Returns;
use super::usage::Usage;
use super::{BlockConfig, Purpose};
use crate::budget::Budget;
use crate::disk::{Access, Disk, DiskFile};
use bytes::Bytes;
use hayloft_common::block;
use hayloft_common::hash::Hash;
use hayloft_common::id::Identity;
use lru::LruCache;
use parking_lot::Mutex;
use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// The reply channel of a packed put, and its share of the write queue.
pub(super) struct Ticket {
    pub(super) reply: oneshot::Sender<Result<Location, BlockError>>,
    pub(super) queue_space: OwnedSemaphorePermit,
    pub(super) purpose: Purpose,
}

impl Ticket {
    fn complete(self, result: Result<Location, BlockError>) {
        drop(self.queue_space);
        let _ = self.reply.send(result);
    }
}

pub(super) struct Volume {
    pub(super) id: DiskId,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) name: String,
    /// The placement weight for new blocks: the disk's capacity in bytes.
    pub(super) weight: u64,
    pub(super) capacity: Option<u64>,
    /// Whether the temporary files of the last run are still there, because the disk was opened read-only.
    has_leftovers: AtomicBool,
    identity: Identity,
    /// The file system that the directory was on when it was opened.
    pub(super) file_system: Option<u64>,
    /// See [`Disk::pool`].
    pub(super) pool: Option<u64>,
    pub(super) devices: Vec<String>,
    pub(super) reserve: DiskReserve,
    pub(super) returns: Mutex<Returns>,
    /// Whether a disk check is running, and how many more have fallen due meanwhile.
    pub(super) is_checking: AtomicBool,
    pub(super) missed_checks: AtomicU32,
    /// Attempts to bring the disk back online since it went missing.
    pub(super) reopen_attempts: AtomicU32,
    /// The disk has failed, and its path now has another disk of this node.
    pub(super) is_replaced: AtomicBool,
    pub(super) config: Arc<BlockConfig>,
    pub(super) budget: Arc<Budget>,
    /// The file system's free space when it was last queried. Unlimited if it reports none.
    pub(super) free_bytes: AtomicU64,
    /// The size of the last write that was attempted.
    pub(super) last_write_bytes: AtomicUsize,
    pub(super) monitor: Mutex<Monitor>,
    pub(super) faults: Mutex<Faults>,
    pub(super) usage: Mutex<Usage>,
    segments: Mutex<LruCache<u32, Arc<dyn DiskFile>>>,
    pub(super) queue: Mutex<PackQueue<Ticket>>,
    pub(super) packer: Mutex<PackWriter>,
    /// The number of batches packed since startup.
    pub(super) batches: AtomicU64,
    pub(super) batches_at_last_preallocation: AtomicU64,
    /// Whether a preallocation is running.
    pub(super) is_preallocating: AtomicBool,
    pub(super) plain: PlainWriter,
    pub(super) corrupt: AtomicU64,
    /// Permits for reads, for writes of large blocks, and for queued bytes. The blocking task holds them, not its caller, because
    /// cancelling the caller does not free a thread that is stuck in disk I/O.
    pub(super) reads: Arc<Semaphore>,
    pub(super) writes: Arc<Semaphore>,
    pub(super) queue_space: Arc<Semaphore>,
    pub(super) waiting: AtomicUsize,
}

impl Volume {
    /// Opens a data directory that is marked as `id`. I/O errors affect only the disk's health, so the node still starts.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        id: DiskId,
        capacity: Option<u64>,
        read_only: bool,
        identity: Identity,
        config: Arc<BlockConfig>,
    ) -> Self {
        disk.examine_device();
        let name = disk.name();
        let mut monitor = Monitor::new(read_only);
        let segments = Self::list(&*disk, &name, &mut monitor);
        let mut packer = PackWriter::new(identity.node, id, config.segment_size, &segments);
        if monitor.health().accepts_deletions() {
            let fsync = config.data_fsync;
            let ready = marker::make_dirs(&*disk)
                .and_then(|()| clear_tmp(&*disk))
                .and_then(|()| packer.resume(&*disk, fsync));
            if let Err(error) = ready {
                record_event(&name, &mut monitor, Event::WriteFailed(&error));
            }
        }
        let mut usage = Usage::default();
        for segment in segments {
            let file = disk.open(&segment_path(segment), Access::Read);
            match file.and_then(|file| Ok((file.len()?, file.hole_bytes()?))) {
                Ok((len, holes)) => {
                    usage.set_file_bytes(segment, len);
                    usage.set_hole_bytes(segment, holes);
                }
                Err(error) => record_event(&name, &mut monitor, Event::ReadFailed(&error)),
            }
        }
        let total = disk.space().map_or(0, |space| space.total);
        let file_system = disk.file_system().ok().flatten();
        let (reserve, disk) = DiskReserve::watch(disk, &config);
        let volume = Self {
            id,
            name,
            weight: capacity.unwrap_or(total),
            capacity,
            has_leftovers: AtomicBool::new(read_only),
            faults: Mutex::default(),
            identity,
            file_system,
            pool: disk.pool(),
            devices: disk.devices(),
            reserve,
            returns: Mutex::default(),
            is_checking: AtomicBool::new(false),
            missed_checks: AtomicU32::new(0),
            reopen_attempts: AtomicU32::new(0),
            is_replaced: AtomicBool::new(false),
            budget: Arc::new(Budget::new(config.disk_reserve)),
            free_bytes: AtomicU64::new(u64::MAX),
            last_write_bytes: AtomicUsize::new(0),
            monitor: Mutex::new(monitor),
            usage: Mutex::new(usage),
            segments: Mutex::new(LruCache::new(
                NonZeroUsize::new(config.open_segments).unwrap_or(NonZeroUsize::MIN),
            )),
            queue: Mutex::default(),
            packer: Mutex::new(packer),
            batches: AtomicU64::new(0),
            batches_at_last_preallocation: AtomicU64::new(u64::MAX),
            is_preallocating: AtomicBool::new(false),
            plain: PlainWriter::default(),
            corrupt: AtomicU64::new(0),
            reads: Arc::new(Semaphore::new(config.reads_per_disk)),
            writes: Arc::new(Semaphore::new(config.writes_per_disk)),
            queue_space: Arc::new(Semaphore::new(config.write_queue)),
            waiting: AtomicUsize::new(0),
            disk,
            config,
        };
        volume.refresh();
        volume
    }

    fn list(disk: &dyn Disk, name: &str, monitor: &mut Monitor) -> Vec<u32> {
        // A directory with a marker was fully initialized, so missing subdirectories mean that it is damaged or partly mounted.
        match disk.list(BLOCKS).and_then(|_| list_segments(disk)) {
            Ok(segments) => segments,
            Err(error) => {
                let reason = format!("its directories cannot be listed: {error}");
                let missing = error.kind() == io::ErrorKind::NotFound;
                let event = if missing { Event::Missing(reason) } else { Event::Unusable(reason) };
                record_event(name, monitor, event);
                Vec::new()
            }
        }
    }

    pub(super) fn health(&self) -> Health {
        self.monitor.lock().health()
    }

    pub(super) fn is_retiring(&self) -> bool {
        self.monitor.lock().is_retiring
    }

    pub(super) fn set_retiring(&self, is_retiring: bool) {
        if !is_retiring
            && self.health().accepts_reads()
            && self.has_leftovers.swap(false, Ordering::Relaxed)
            && let Err(error) = clear_tmp(&*self.disk)
        {
            self.event(Event::WriteFailed(&error));
        }
        self.event(Event::Retiring(is_retiring));
    }

    /// Whether the disk failed because its directory is not there.
    pub(super) fn is_missing(&self) -> bool {
        self.monitor.lock().is_missing() || self.is_replaced.load(Ordering::Relaxed)
    }

    /// Checks that the directory is still present and complete, and refreshes its free space.
    pub(super) fn check_health(&self) {
        if matches!(self.health(), Health::Failed { .. }) {
            return;
        }
        match self.find_fault() {
            Ok(None) => {}
            Ok(Some(reason)) => return self.event(Event::Missing(reason)),
            Err(error) => return self.read_failed(marker::MARKER, 0, &error),
        }
        self.refresh();
    }

    /// Describes what is missing from the directory, if anything.
    fn find_fault(&self) -> io::Result<Option<String>> {
        match marker::read(&*self.disk, &self.identity) {
            Ok(Some(id)) if id == self.id => {}
            Ok(Some(other)) => return Ok(Some(format!("disk {other} is mounted in its place"))),
            Ok(None) => {
                let text =
                    "its marker file is missing: the directory was deleted, or the disk is no longer mounted";
                return Ok(Some(text.into()));
            }
            Err(MarkerFault::Damaged(reason)) => {
                log_corrupt_marker(&self.name, &reason);
                if !self.is_retiring() && marker::write(&*self.disk, &self.identity, self.id).is_err() {
                    return Err(io::Error::other("its marker file is corrupt and cannot be rewritten"));
                }
            }
            Err(MarkerFault::Failed(error)) => return Err(error),
            Err(MarkerFault::Refused(error)) => return Ok(Some(error.to_string())),
        }
        for dir in [SEGMENTS, BLOCKS, TMP] {
            if !self.disk.exists(dir)? {
                return Ok(Some(format!("its directory `{dir}` is missing")));
            }
        }
        // Writes to an open file that has been unlinked succeed, but are lost.
        let current = self.packer.try_lock().and_then(|packer| packer.current());
        if let Some(path) = current.map(segment_path)
            && !self.disk.exists(&path)?
        {
            return Ok(Some(format!("its file `{path}` was deleted")));
        }
        Ok(None)
    }

    /// Applies a health event, and logs the new state if it changed.
    pub(super) fn event(&self, event: Event<'_>) {
        record_event(&self.name, &mut self.monitor.lock(), event);
    }

    /// Fails if the disk is read-only or offline. One that is merely full does not invalidate a write.
    pub(super) fn ensure_online(&self) -> Result<Health, BlockError> {
        match self.health() {
            health @ (Health::Healthy | Health::Full) => Ok(health),
            other => Err(BlockError::DiskFailed { disk: self.name.clone(), reason: other.to_string() }),
        }
    }

    pub(super) fn write_failed(&self, error: &WriteError) -> BlockError {
        let (WriteError::Write(cause) | WriteError::Sync(cause)) = error;
        self.count_write_error(cause);
        match error {
            WriteError::Write(error) => {
                match error.kind() {
                    io::ErrorKind::NotFound => {
                        self.event(Event::Missing(format!("a directory is missing: {error}")));
                    }
                    _ => self.event(Event::WriteFailed(error)),
                }
                BlockError::io(&self.name, "write", error)
            }
            WriteError::Sync(error) => {
                self.event(Event::SyncFailed(error));
                BlockError::io(&self.name, "sync", error)
            }
        }
    }

    pub(super) fn write_plain(
        &self,
        purpose: Purpose,
        hash: Hash,
        payload: &Bytes,
    ) -> Result<Location, BlockError> {
        self.refresh();
        self.admit(purpose, 0)?;
        self.last_write_bytes.store(payload.len(), Ordering::Relaxed);
        let options = WriteOptions { fsync: self.config.data_fsync, cached: purpose == Purpose::Read };
        let written = self.plain.write(&*self.disk, self.id, hash, payload, options);
        let location = written.map_err(|error| self.write_failed(&error))?;
        self.event(Event::WriteSucceeded);
        // If another writer's sync failed meanwhile, this write may not be durable either.
        self.ensure_online()?;
        Ok(location)
    }

    /// Writes the queued blocks in batches until the queue is empty.
    pub(super) fn pack_all(&self) {
        loop {
            let batch = self.queue.lock().take();
            if batch.is_empty() {
                return;
            }
            self.batches.fetch_add(1, Ordering::Relaxed);
            self.pack(batch);
        }
    }

    fn pack(&self, batch: Vec<Pending<Ticket>>) {
        self.refresh();
        let (mut allowed, mut bytes) = (Vec::with_capacity(batch.len()), 0);
        for pending in batch {
            match self.admit(pending.ticket.purpose, bytes) {
                Ok(()) => {
                    bytes += pending.payload.len();
                    allowed.push(pending);
                }
                Err(error) => pending.ticket.complete(Err(error)),
            }
        }
        if !allowed.is_empty() {
            self.last_write_bytes.store(bytes, Ordering::Relaxed);
            self.append(allowed);
        }
    }

    fn append(&self, batch: Vec<Pending<Ticket>>) {
        let written = self
            .packer
            .lock()
            .append(&*self.disk, &batch, self.config.data_fsync)
            .map_err(|error| self.write_failed(&error));
        let written = written.and_then(|packed| self.ensure_online().map(|_| packed));
        match written {
            Ok(packed) => {
                self.event(Event::WriteSucceeded);
                self.usage.lock().set_file_bytes(packed.segment, packed.file_bytes);
                for (Pending { ticket, .. }, location) in batch.into_iter().zip(packed.locations) {
                    ticket.complete(Ok(location));
                }
            }
            Err(error) => {
                for Pending { ticket, .. } in batch {
                    ticket.complete(Err(error.clone()));
                }
            }
        }
    }

    /// Reads and verifies a block's envelope (its stored encoding).
    pub(super) fn read(&self, hash: &Hash, location: &Location) -> Result<Bytes, BlockError> {
        let read = match location.place {
            DiskAddress::Plain => self.read_plain(hash),
            DiskAddress::Packed { segment, offset } => self.read_packed(location, segment, offset),
        };
        match read {
            Ok(bytes) => {
                self.event(Event::ReadSucceeded);
                self.check(hash, location.place, bytes)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(BlockError::Missing { hash: *hash, disk: self.name.clone() })
            }
            Err(error) => {
                if let DiskAddress::Packed { segment, .. } = location.place {
                    // The handle may be from before the disk was mounted again.
                    self.segments.lock().pop(&segment);
                }
                let (path, offset) = record_position(hash, location.place);
                self.read_failed(&path, offset, &error);
                Err(BlockError::io(&self.name, "read", &error))
            }
        }
    }

    /// The file that holds a block's envelope, the envelope's offset, and its header. `None` if other processes cannot read it directly.
    pub(super) fn find(
        &self,
        hash: &Hash,
        location: &Location,
    ) -> Result<Option<(String, u64, RecordHeader)>, BlockError> {
        let (path, record_offset) = record_position(hash, location.place);
        let Some(name) = self.disk.file_name(&path) else { return Ok(None) };
        let file = match location.place {
            DiskAddress::Plain => self.disk.open(&path, Access::Read),
            DiskAddress::Packed { segment, .. } => self.segment(segment),
        };
        let mut header = [0; HEADER];
        let read = file.and_then(|file| file.read_at(&mut header, record_offset));
        let read = read.map_err(|error| BlockError::io(&self.name, "read", &error))?;
        match RecordHeader::decode(&header[..read], self.id, location.place) {
            Ok(header) if header.hash == *hash => Ok(Some((name, record_offset + HEADER as u64, header))),
            // The caller falls back to a normal read, which reports the cause and triggers a repair.
            _ => Ok(None),
        }
    }

    /// A range of a raw envelope's payload, unverified.
    pub(super) fn read_range(&self, hash: &Hash, location: &Location, range: Range<u32>) -> Option<Vec<u8>> {
        let (file, record_offset) = match location.place {
            DiskAddress::Plain => (self.disk.open(&plain_path(hash).1, Access::Read), 0),
            DiskAddress::Packed { segment, offset } => (self.segment(segment), u64::from(offset)),
        };
        let at = record_offset + (HEADER + block::OVERHEAD) as u64 + u64::from(range.start);
        file.ok()?.read_range(at, range.len()).ok().filter(|bytes| bytes.len() == range.len())
    }

    /// As `read`, for a packed block whose bytes are in the page cache and whose segment is open; never blocks.
    pub(super) fn read_cached(&self, hash: &Hash, location: &Location) -> Option<Result<Bytes, BlockError>> {
        let DiskAddress::Packed { segment, offset } = location.place else { return None };
        let file = self.segments.lock().get(&segment).cloned()?;
        let mut bytes = vec![0; HEADER + location.len as usize];
        file.read_cached_at(&mut bytes, u64::from(offset)).filter(|read| *read == bytes.len())?;
        Some(self.check(hash, location.place, bytes))
    }

    fn check(&self, hash: &Hash, place: DiskAddress, bytes: Vec<u8>) -> Result<Bytes, BlockError> {
        match check_record(&bytes, hash, self.id, place) {
            Ok(end) => Ok(Bytes::from(bytes).slice(HEADER..end)),
            Err(reason) => {
                self.corrupt.fetch_add(1, Ordering::Relaxed);
                Err(BlockError::Corrupt { hash: *hash, disk: self.name.clone(), reason })
            }
        }
    }

    fn read_plain(&self, hash: &Hash) -> io::Result<Vec<u8>> {
        let file = self.disk.open(&plain_path(hash).1, Access::Read)?;
        // A longer file is corrupt, and the truncated read fails verification.
        let max_len = (HEADER + self.config.max_stored) as u64;
        file.read_range(0, file.len()?.min(max_len) as usize)
    }

    fn read_packed(&self, location: &Location, segment: u32, offset: u32) -> io::Result<Vec<u8>> {
        self.segment(segment)?.read_range(u64::from(offset), HEADER + location.len as usize)
    }

    /// Opens a segment, or returns the cached handle. The segment header is not checked: each record identifies its own location, so a
    /// corrupt segment header loses no blocks.
    fn segment(&self, segment: u32) -> io::Result<Arc<dyn DiskFile>> {
        if let Some(file) = self.segments.lock().get(&segment) {
            return Ok(file.clone());
        }
        let file = self.disk.open(&segment_path(segment), Access::Read)?;
        self.segments.lock().put(segment, file.clone());
        Ok(file)
    }

    /// Fails if the disk does not accept deletions.
    pub(super) fn ensure_deletable(&self) -> Result<(), BlockError> {
        let health = self.health();
        if health.accepts_deletions() {
            return Ok(());
        }
        Err(BlockError::ReadOnly { states: format!("{}: {health}", self.name) })
    }

    /// Removes the file of a large block; says whether there was one.
    pub(super) fn remove_plain(&self, hash: &Hash) -> Result<bool, BlockError> {
        self.ensure_deletable()?;
        match self.disk.remove(&plain_path(hash).1) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(self.write_failed(&WriteError::Write(error))),
        }
        self.refresh();
        Ok(true)
    }

    /// Frees a packed block's space by punching a hole, if the record at `location` is that block. Scans skip the hole as they skip
    /// preallocated zeros. The hole includes the block's redo record, which has the object's name.
    pub(super) fn punch(&self, hash: &Hash, location: &Location) -> io::Result<()> {
        let DiskAddress::Packed { segment, offset } = location.place else { return Ok(()) };
        let (file, offset) = (self.disk.open(&segment_path(segment), Access::Write)?, u64::from(offset));
        let header = RecordHeader::decode(&file.read_range(offset, HEADER)?, location.disk, location.place);
        if let Some(header) = header.ok().filter(|header| header.hash == *hash) {
            let mut end = offset + record_size(header.len as usize);
            let next = DiskAddress::Packed { segment, offset: end as u32 };
            if let Ok(bytes) = file.read_range(end, HEADER)
                && let Ok(redo) = RecordHeader::decode(&bytes, location.disk, next)
                && (redo.kind, redo.hash) == (RecordKind::Redo, *hash)
            {
                end += record_size(redo.len as usize);
            }
            file.punch_hole(offset..end)?;
            let holes = file.hole_bytes()?;
            self.usage.lock().set_hole_bytes(segment, holes);
        }
        Ok(())
    }

    /// The segment that is appended to, if there is one.
    pub(super) fn active_segment(&self) -> Option<u32> {
        self.packer.lock().current()
    }

    /// The position just after the last packed block.
    pub(super) fn end(&self) -> Location {
        Location { disk: self.id, place: self.packer.lock().end(), len: 0, fragment: None }
    }

    /// Makes sure that nothing is appended to a segment any more.
    pub(super) fn close_segment(&self, segment: u32) {
        self.packer.lock().close_segment(segment);
    }

    pub(super) fn retire_segment(&self, segment: u32) {
        self.packer.lock().retire_segment(segment);
    }

    /// Removes a closed segment that has no live data.
    pub(super) fn remove_segment(&self, segment: u32) -> Result<(), BlockError> {
        self.ensure_deletable()?;
        self.segments.lock().pop(&segment);
        match self.disk.remove(&segment_path(segment)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(self.write_failed(&WriteError::Write(error))),
        }
        self.segments.lock().pop(&segment);
        self.usage.lock().forget_segment(segment);
        self.refresh();
        Ok(())
    }

    /// Whether the file of a location is there and long enough; its bytes are not read.
    pub(super) fn is_present(&self, hash: &Hash, location: &Location) -> io::Result<bool> {
        match location.place {
            DiskAddress::Plain => self.disk.exists(&plain_path(hash).1),
            DiskAddress::Packed { segment, offset } => {
                let end = u64::from(offset) + (HEADER + location.len as usize) as u64;
                if self.usage.lock().segment_too_short_for(location).is_some() {
                    return Ok(false);
                }
                // Deleting a block leaves a hole, and so does appending to a segment that another program has truncated. Open the segment by
                // path, because a cached handle would hide that the file was deleted.
                match self.disk.open(&segment_path(segment), Access::Read) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {
                        self.segments.lock().pop(&segment);
                        Ok(false)
                    }
                    file => file.and_then(|file| {
                        Ok(end <= file.len()? && !file.is_hole(end.midpoint(offset.into())))
                    }),
                }
            }
        }
    }
}
