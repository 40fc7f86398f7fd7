//! Packs blocks into append-only segment files, with group commit and preallocation.
//!
//! **Group commit.** Puts join a queue. One leader at a time, on a blocking thread, takes the waiting blocks, writes them, syncs once
//! and acknowledges them all. The next batch accumulates during the sync.
//!
//! **A synced record is never overwritten.** After a restart, writing resumes after the end of the last segment's file, rounded up to
//! the record alignment. The remains of a torn write stay as dead bytes, which scans skip. Within one run of the process, a batch whose
//! write failed is overwritten by the next, which is safe because it was never acknowledged.
//!
//! **Preallocation.** On a hard disk, syncing an overwrite is four times as fast as syncing an append, because the file
//! system has no metadata to update. On such disks (`disk::preallocation`) the writer therefore preallocates by writing zeros. While
//! idle, it fills up to one segment's length: the rest of the current segment and the start of the next. If that space runs out, it appends more
//! zeros to a small batch. The zeros are not part of the segment, which ends with its last batch, and a clean shutdown truncates them.

use super::format::{
    HEADER, RecordHeader, SEGMENTS, SegmentHeader, aligned, record_size, segment_number, segment_path,
};
use super::index::{DiskAddress, DiskId, Location};
use super::plain::WriteError;
use crate::disk::{Access, Disk, DiskFile};
use crate::limits::{LONG_RECORD, MAX_PACK_BATCH};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// The blocks waiting to be packed. The leader takes them in batches.
pub(super) struct PackQueue<T> {
    waiting: VecDeque<Pending<T>>,
    has_leader: bool,
}

/// A block waiting to be packed, with the completion handle (`ticket`) that acknowledges its put.
pub(super) struct Pending<T> {
    pub(super) hash: Hash,
    pub(super) payload: Bytes,
    /// The write-ahead record to store after the block (`write_ahead.rs`), or empty if there is none.
    pub(super) redo: Bytes,
    /// Whether the block should stay in the page cache.
    pub(super) cached: bool,
    pub(super) ticket: T,
}

impl<T> Pending<T> {
    fn size(&self) -> usize {
        let redo = if self.redo.is_empty() { 0 } else { record_size(self.redo.len()) };
        (record_size(self.payload.len()) + redo) as usize
    }
}

const PAGE: usize = 4096;
/// The bytes preallocated per step while idle, and the minimum preallocated after a batch.
const PREALLOCATION_STEP: u64 = 4 << 20;
/// Preallocation after a batch grows with the segment up to this limit, because a large step needs no more syncs than a small step.
const MAX_PREALLOCATION_STEP: u64 = 16 << 20;
/// The preallocated file that becomes the next segment. It is among the temporary files, which every startup removes.
const SPARE: &str = "tmp/segment";
/// Nothing is preallocated after a batch above this size, because its cost is dominated by the write rather than the sync.
const SMALL_BATCH: usize = 1200 << 10;
/// Nothing is preallocated for this many small batches after a large one. The first put of a burst gets a batch to itself, so a small
/// batch alone does not indicate a light load.
const MIN_SMALL_BATCHES: u8 = 2;

impl<T> Default for PackQueue<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), has_leader: false }
    }
}

impl<T> PackQueue<T> {
    /// Queues a block. Returns true if the caller must start a leader.
    pub(super) fn push(&mut self, pending: Pending<T>) -> bool {
        self.waiting.push_back(pending);
        !std::mem::replace(&mut self.has_leader, true)
    }

    /// Takes the leader's next batch. An empty batch ends its leadership.
    pub(super) fn take(&mut self) -> Vec<Pending<T>> {
        let mut batch: Vec<Pending<T>> = Vec::new();
        let mut bytes = 0;
        while let Some(next) = self.waiting.front() {
            bytes += next.size();
            if bytes > MAX_PACK_BATCH && !batch.is_empty() {
                break;
            }
            batch.extend(self.waiting.pop_front());
        }
        self.has_leader = !batch.is_empty();
        batch
    }

    /// Whether any blocks are queued or being written.
    pub(super) fn is_busy(&self) -> bool {
        self.has_leader
    }

    /// Removes and returns all queued blocks after the leader has stopped without finishing.
    pub(super) fn abandon(&mut self) -> VecDeque<Pending<T>> {
        self.has_leader = false;
        std::mem::take(&mut self.waiting)
    }
}

/// Appends to the last segment of a disk. Used by one thread at a time.
pub(super) struct PackWriter {
    node: NodeId,
    disk: DiskId,
    segment_size: u64,
    /// The number of the next new segment.
    next: u32,
    current: Option<OpenSegment>,
    /// The file at [`SPARE`], and its length.
    spare: Option<(Arc<dyn DiskFile>, u64)>,
    /// The number of consecutive small batches.
    small_batches: u8,
}

struct OpenSegment {
    segment: u32,
    file: Arc<dyn DiskFile>,
    tail: u64,
    /// The offset up to which the file has been written, with batches or preallocated zeros.
    written_end: u64,
    /// Whether the file's directory entry is known to be durable.
    is_dir_synced: bool,
}

/// Where a batch was written, and the new length of its segment.
pub(super) struct Packed {
    pub(super) locations: Vec<Location>,
    pub(super) segment: u32,
    pub(super) file_bytes: u64,
}

impl PackWriter {
    /// A writer that starts with a new segment, numbered above all in `segments`.
    pub(super) fn new(node: NodeId, disk: DiskId, segment_size: u64, segments: &[u32]) -> Self {
        let next = segments.iter().max().map_or(1, |last| last.saturating_add(1));
        Self { node, disk, segment_size, next, current: None, spare: None, small_batches: MIN_SMALL_BATCHES }
    }

    /// Resumes the last segment if it is not full, its header names this node and disk, and its end can be read. An append to a bad sector would
    /// fail, and make the whole disk read-only.
    ///
    /// The file is synced first. A killed process may have left unsynced bytes in the page cache, and these must not vanish after a scan
    /// has found them.
    pub(super) fn resume(&mut self, disk: &dyn Disk, fsync: bool) -> io::Result<()> {
        let Some(segment) = self.next.checked_sub(1).filter(|last| *last > 0) else { return Ok(()) };
        let path = segment_path(segment);
        if !disk.exists(&path)? {
            return Ok(());
        }
        let file = disk.open(&path, Access::Write)?;
        if fsync {
            file.sync()?;
            disk.sync_dir(SEGMENTS)?;
        }
        let len = file.len()?;
        let tail = aligned(len);
        if tail < self.segment_size
            && has_segment_header(&*file, self.node, self.disk, segment)
            && file.read_range(len.saturating_sub(1), 1).is_ok()
        {
            self.current = Some(OpenSegment { segment, file, tail, written_end: tail, is_dir_synced: fsync });
        }
        Ok(())
    }

    /// The segment being appended to, if any.
    pub(super) fn current(&self) -> Option<u32> {
        self.current.as_ref().map(|current| current.segment)
    }

    /// A position after all acknowledged records, and at or before the start of the next batch.
    pub(super) fn end(&self) -> DiskAddress {
        let (segment, offset) = self
            .current
            .as_ref()
            .map_or((self.next, HEADER as u64), |current| (current.segment, current.tail));
        // The offset fits in 32 bits, as the compile-time assertions in `limits.rs` ensure.
        DiskAddress::Packed { segment, offset: offset as u32 }
    }

    /// Preallocates one step towards `max_bytes` bytes after the tail. Returns whether more may remain to do. Blocks the calling thread.
    pub(super) fn preallocate(&mut self, disk: &dyn Disk, max_bytes: u64) -> Result<bool, WriteError> {
        let mut current = self.take_or_roll(disk).map_err(WriteError::Write)?;
        let end = current.tail + max_bytes.min(self.segment_size);
        let len = end.min(self.segment_size).saturating_sub(current.written_end).min(PREALLOCATION_STEP);
        let zeroed = if len > 0 {
            let (zeros, file_offset) = (vec![0; len as usize], current.written_end);
            current
                .file
                .write_at(&zeros, file_offset)
                .map_err(WriteError::Write)
                .and_then(|()| current.sync(disk))
        } else {
            Ok(())
        };
        if zeroed.is_ok() {
            current.written_end += len;
        }
        self.current = Some(current);
        zeroed?;
        Ok(len > 0 || self.grow_spare(disk, end.saturating_sub(self.segment_size))?)
    }

    /// Preallocates one more step of the spare file, up to `len` bytes. Returns whether the file grew.
    fn grow_spare(&mut self, disk: &dyn Disk, len: u64) -> Result<bool, WriteError> {
        let step = PREALLOCATION_STEP.min(self.segment_size / 2);
        if self.spare.as_ref().map_or(0, |(_, written_end)| *written_end) + step > len {
            return Ok(false);
        }
        let (file, written_end) = match &mut self.spare {
            Some(spare) => spare,
            none => {
                // A spare file whose rename failed may still exist.
                let _ = disk.remove(SPARE);
                none.insert((disk.create(SPARE).map_err(WriteError::Write)?, 0))
            }
        };
        file.write_at(&vec![0; step as usize], *written_end).map_err(WriteError::Write)?;
        file.sync().map_err(WriteError::Sync)?;
        *written_end += step;
        Ok(true)
    }

    /// Removes the spare file, and truncates the zeros after the open segment's last record.
    pub(super) fn free_preallocated(&mut self, disk: &dyn Disk) -> io::Result<()> {
        if self.spare.take().is_some() {
            disk.remove(SPARE)?;
        }
        match self.current.take() {
            Some(current) if current.written_end > current.tail => current.file.truncate(current.tail),
            _ => Ok(()),
        }
    }

    /// Stops appending to `segment`, so that the next batch starts a new one.
    pub(super) fn close_segment(&mut self, segment: u32) {
        self.current.take_if(|current| current.segment == segment);
    }

    /// Closes a deleted or truncated segment and skips its number. New records there would make the lost ones look present.
    pub(super) fn retire_segment(&mut self, segment: u32) {
        self.close_segment(segment);
        self.next = self.next.max(segment.saturating_add(1));
    }

    /// Appends a batch, which is durable on success unless `fsync` is off. Blocks the calling thread.
    pub(super) fn append<T>(
        &mut self,
        disk: &dyn Disk,
        batch: &[Pending<T>],
        fsync: bool,
    ) -> Result<Packed, WriteError> {
        let mut current = self.take_or_roll(disk).map_err(WriteError::Write)?;
        let size: usize = batch.iter().map(Pending::size).sum();
        let end = current.tail + size as u64;
        self.small_batches = if size <= SMALL_BATCH { self.small_batches.saturating_add(1) } else { 0 };
        let zero_len = if fsync
            && self.small_batches > MIN_SMALL_BATCHES
            && end > current.written_end
            && disk.wants_preallocation()
        {
            self.segment_size.saturating_sub(end).min(end.clamp(PREALLOCATION_STEP, MAX_PREALLOCATION_STEP))
                as usize
        } else {
            0
        };
        let written = current.write(self.disk, batch, zero_len).map_err(WriteError::Write);
        let written = written.and_then(|locations| {
            if fsync {
                current.sync(disk)?;
            }
            Ok(locations)
        });
        current.written_end = current.written_end.max(end + zero_len as u64);
        if written.is_ok() {
            for pending in batch {
                let record = current.tail..current.tail + pending.size() as u64;
                current.tail = record.end;
                if !pending.cached && pending.payload.len() >= LONG_RECORD {
                    current.file.evict(record);
                }
            }
        }
        let (segment, file_bytes) = (current.segment, current.tail);
        self.current = Some(current);
        written.map(|locations| Packed { locations, segment, file_bytes })
    }

    /// Takes the open segment, or creates the next one if there is none or it is full. The caller puts it back.
    fn take_or_roll(&mut self, disk: &dyn Disk) -> io::Result<OpenSegment> {
        if let Some(current) = self.current.take().filter(|current| current.tail < self.segment_size) {
            return Ok(current);
        }
        let segment = self.next;
        self.next = segment.checked_add(1).ok_or_else(|| io::Error::other("no segment numbers are left"))?;
        let path = segment_path(segment);
        // The spare file may have been deleted by an external cleanup of temporary files.
        let spare = self.spare.take().map(|spare| disk.rename(SPARE, &path).map(|()| spare));
        let (file, written_end) = match spare {
            Some(Ok(spare)) => spare,
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => (disk.create(&path)?, 0),
        };
        let header = SegmentHeader { node: self.node, disk: self.disk, segment }.encode();
        if let Err(error) = file.write_at(&header, 0) {
            // Best effort: a leftover empty segment is harmless.
            let _ = disk.remove(&path);
            return Err(error);
        }
        let tail = HEADER as u64;
        Ok(OpenSegment { segment, file, tail, written_end: written_end.max(tail), is_dir_synced: false })
    }
}

impl OpenSegment {
    /// Writes a batch at the tail, followed by `zero_len` zeros. Returns the locations of its blocks.
    fn write<T>(&self, disk: DiskId, batch: &[Pending<T>], zero_len: usize) -> io::Result<Vec<Location>> {
        let buffered_len: usize = batch.iter().map(Pending::size).filter(|size| *size < LONG_RECORD).sum();
        let mut records = RecordWriter {
            file: &*self.file,
            file_offset: self.tail,
            buffer: Vec::with_capacity(buffered_len + zero_len),
        };
        // The offset fits in 32 bits, as the compile-time assertions in `limits.rs` ensure.
        let address_at = |offset: u64| DiskAddress::Packed { segment: self.segment, offset: offset as u32 };
        let mut locations = Vec::with_capacity(batch.len());
        for Pending { hash, payload, redo, .. } in batch {
            let address = address_at(records.end());
            let header = RecordHeader::new(*hash, disk, address, payload);
            locations.push(Location { disk, place: address, len: header.len, fragment: header.fragment });
            records.add(&header, payload)?;
            if !redo.is_empty() {
                records.add(&RecordHeader::for_redo(*hash, disk, address_at(records.end()), redo), redo)?;
            }
        }
        records.buffer.resize(records.buffer.len() + zero_len, 0);
        records.flush()?;
        Ok(locations)
    }

    fn sync(&mut self, disk: &dyn Disk) -> Result<(), WriteError> {
        self.file.sync().map_err(WriteError::Sync)?;
        if !self.is_dir_synced {
            disk.sync_dir(SEGMENTS).map_err(WriteError::Sync)?;
            self.is_dir_synced = true;
        }
        Ok(())
    }
}

/// Writes records to a file. Short records are buffered, and long ones are written directly from their payload to avoid a copy.
struct RecordWriter<'a> {
    file: &'a dyn DiskFile,
    /// The file offset of the start of the buffer.
    file_offset: u64,
    buffer: Vec<u8>,
}

impl RecordWriter<'_> {
    fn end(&self) -> u64 {
        self.file_offset + self.buffer.len() as u64
    }

    fn add(&mut self, header: &RecordHeader, mut payload: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(&header.encode());
        if payload.len() >= LONG_RECORD {
            // Write whole pages, so that no page is modified again during its writeback.
            let (first, rest) =
                payload.split_at((self.end().next_multiple_of(PAGE as u64) - self.end()) as usize);
            let (pages, last) = rest.split_at(rest.len() - rest.len() % PAGE);
            let writeback_start = self.file_offset;
            self.buffer.extend_from_slice(first);
            self.flush()?;
            self.file.write_at(pages, self.file_offset)?;
            self.file_offset += pages.len() as u64;
            // Start writeback now, so that the disk works while the next record is copied.
            self.file.start_writeback(writeback_start..self.file_offset);
            payload = last;
        }
        self.buffer.extend_from_slice(payload);
        self.buffer.resize((aligned(self.end()) - self.file_offset) as usize, 0);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_at(&self.buffer, self.file_offset)?;
        self.file_offset = self.end();
        self.buffer.clear();
        Ok(())
    }
}

/// Whether the file starts with a readable header of this segment.
fn has_segment_header(file: &dyn DiskFile, node: NodeId, disk: DiskId, segment: u32) -> bool {
    file.read_range(0, HEADER)
        .is_ok_and(|bytes| SegmentHeader::decode(&bytes) == Ok(SegmentHeader { node, disk, segment }))
}

/// The numbers of the segments on a disk, ascending.
pub(super) fn list_segments(disk: &dyn Disk) -> io::Result<Vec<u32>> {
    let files = disk.list(SEGMENTS)?.into_iter().filter(|entry| !entry.is_dir);
    let mut numbers: Vec<u32> = files.filter_map(|entry| segment_number(&entry.name)).collect();
    numbers.sort_unstable();
    Ok(numbers)
}
