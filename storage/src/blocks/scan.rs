//! Scans the data disks to find blocks without the index. The records of a segment are returned in the order in which they were written.
//!
//! Scans rebuild a lost index and find orphaned blocks. Packed records are verified including their payload. For large blocks, only the
//! header and length are checked unless the depth is [`ScanDepth::Full`], because their files get their final names only once complete.
//!
//! A block may be found more than once, if it was deleted and put again or is on two disks. The last occurrence on a disk is the newest. Blocks that
//! were deleted but not yet compacted are found too; they have no reference and are deleted again.

use super::format::{
    BLOCKS, FormatError, HEADER, RecordHeader, RecordKind, SegmentHeader, aligned, plain_hash, segment_path,
};
use super::index::{DiskAddress, DiskId, Location};
use super::pack::list_segments;
use super::volume::Volume;
use crate::disk::{Access, Disk, DiskFile};
use crate::limits::MAX_STORED_BLOCK;
use bytes::Bytes;
use hayloft_common::hash::Hash;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// How much of large blocks is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanDepth {
    /// Only file names are read, and lengths are reported as 0. On a hard disk, opening a file costs a seek.
    Names,
    Headers,
    Full,
}

/// One result of a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScanItem {
    Block {
        hash: Hash,
        location: Location,
    },
    /// Invalid data left by a torn write or a failing disk. `bytes` is the length skipped.
    Damaged {
        disk: DiskId,
        path: String,
        offset: u64,
        bytes: u64,
        reason: String,
    },
}

/// An encoded redo record and the packed block that it follows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRedo {
    pub block: Hash,
    pub location: Location,
    pub redo: Bytes,
}

/// An iterator over the redo records on a disk. Blocks its thread. It stops after an error, so later records may be missed.
pub struct RedoRecords(Scan);

impl RedoRecords {
    pub(super) fn new(volume: &Arc<Volume>, from: DiskAddress) -> io::Result<Self> {
        let DiskAddress::Packed { segment: first, offset } = from else {
            return Err(io::Error::other("the checkpoint does not point into a segment"));
        };
        let mut work = VecDeque::new();
        for segment in list_segments(&*volume.disk)?.into_iter().filter(|segment| *segment >= first) {
            let from = if segment == first { u64::from(offset) } else { 0 };
            work.push_back(Work::Range(volume.clone().into(), segment, from.max(HEADER as u64)..u64::MAX));
        }
        Ok(Self(Scan { work, redo_records: Some(VecDeque::new()), ..Scan::new([], ScanDepth::Full) }))
    }
}

impl Iterator for RedoRecords {
    type Item = io::Result<StoredRedo>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(stored_redo) = self.0.redo_records.as_mut().and_then(VecDeque::pop_front) {
                return Some(Ok(stored_redo));
            }
            if let Some(error) = self.0.failed.take() {
                self.0.work.clear();
                return Some(Err(error));
            }
            // A redo record follows its block and is not a scan item, so it may be queued by the same call that ends the scan.
            let at_end = self.0.next().is_none();
            if at_end
                && self.0.failed.is_none()
                && self.0.redo_records.as_ref().is_none_or(VecDeque::is_empty)
            {
                return None;
            }
        }
    }
}

/// An iterator over everything on the disks. Blocks its thread; reads at most one block at a time.
pub struct Scan {
    work: VecDeque<Work>,
    ready: VecDeque<ScanItem>,
    depth: ScanDepth,
    /// Files up to this path are skipped.
    after: Option<String>,
    /// The redo records found so far, if the caller wants them.
    redo_records: Option<VecDeque<StoredRedo>>,
    /// The most recent disk I/O error.
    failed: Option<io::Error>,
}

/// A pending step of the scan.
enum Work {
    Volume(Source),
    /// A segment that is not open yet.
    Range(Source, u32, Range<u64>),
    Segment(Source, SegmentScan),
    Directory(Source, String),
    Plain(Source, String, String),
}

/// The disk that is scanned.
#[derive(Clone)]
struct Source {
    id: DiskId,
    disk: Arc<dyn Disk>,
    max_stored: usize,
    /// The block store's volume for the disk. `None` in a salvage scan, which runs without a block store.
    store_volume: Option<Arc<Volume>>,
    /// Whether a segment is read on past a bad sector. That is slow, and needed only where the index cannot name the later blocks.
    skips_errors: bool,
}

impl From<Arc<Volume>> for Source {
    fn from(volume: Arc<Volume>) -> Self {
        Self {
            id: volume.id,
            disk: volume.disk.clone(),
            max_stored: volume.config.max_stored,
            store_volume: Some(volume),
            skips_errors: false,
        }
    }
}

struct SegmentScan {
    path: String,
    segment: u32,
    reader: BufferedFile,
    offset: u64,
    /// Where the damage being skipped began, and why.
    damage: Option<(u64, String)>,
    /// The block whose record ends at `offset`. A redo record at `offset` belongs to this block.
    previous_block: Option<(Hash, Location)>,
}

/// A record that passed verification.
struct ValidRecord {
    header: RecordHeader,
    /// The payload of a redo record. Empty for a block's record.
    redo: Bytes,
    /// Where the next record may start.
    next: u64,
}

impl Scan {
    pub(super) fn new(volumes: impl IntoIterator<Item = Arc<Volume>>, depth: ScanDepth) -> Self {
        let work = volumes
            .into_iter()
            .map(|volume| Work::Volume(Source { skips_errors: true, ..volume.into() }))
            .collect();
        Self { work, ready: VecDeque::new(), depth, after: None, redo_records: None, failed: None }
    }

    /// The records in a range of one segment.
    pub(super) fn segment_of(volume: Arc<Volume>, segment: u32, range: Range<u64>) -> Self {
        let work = VecDeque::from([Work::Range(volume.into(), segment, range)]);
        Self { work, ..Self::new([], ScanDepth::Full) }
    }

    /// The files of one directory.
    pub(super) fn directory_of(volume: Arc<Volume>, dir: String, depth: ScanDepth) -> Self {
        let work = VecDeque::from([Work::Directory(volume.into(), dir)]);
        Self { work, ..Self::new([], depth) }
    }

    /// Scans a whole disk without a block store, for offline extraction. The scan writes nothing, continues past unreadable sectors and
    /// directories, and reads only the names of large blocks.
    pub(crate) fn salvage(disk: Arc<dyn Disk>, id: DiskId) -> Self {
        let source =
            Source { id, disk, max_stored: MAX_STORED_BLOCK, store_volume: None, skips_errors: true };
        let segments = list_segments(&*source.disk).unwrap_or_default();
        // Scan the newest segments first, because blocks that were moved since they were indexed are there.
        let segments = segments
            .into_iter()
            .rev()
            .map(|segment| Work::Range(source.clone(), segment, HEADER as u64..u64::MAX));
        let work = block_dirs().map(|dir| Work::Directory(source.clone(), dir)).chain(segments).collect();
        Self { work, ..Self::new([], ScanDepth::Names) }
    }

    /// A disk's ID according to its first intact header, so that the marker is not needed. `None` if it holds no blocks.
    pub(crate) fn disk_id(disk: &dyn Disk) -> io::Result<Option<DiskId>> {
        let (segments, mut failed) =
            list_segments(disk).map_or_else(|error| (Vec::new(), Some(error)), |all| (all, None));
        let files = block_dirs().flat_map(|dir| {
            disk.list(&dir)
                .unwrap_or_default()
                .into_iter()
                .map(move |entry| (format!("{dir}/{}", entry.name), None))
        });
        for (path, segment) in
            segments.into_iter().map(|segment| (segment_path(segment), Some(segment))).chain(files)
        {
            match disk.open(&path, Access::Read).and_then(|file| first_disk_id(file, segment)) {
                Ok(None) => {}
                Ok(id) => return Ok(id),
                Err(error) => failed = Some(error),
            }
        }
        failed.map_or(Ok(None), Err)
    }

    /// Skips the files up to this path.
    pub(super) fn after(self, after: Option<String>) -> Self {
        Self { after, ..self }
    }

    fn step(&mut self, work: Work) {
        let (source, path, offset) = match &work {
            Work::Volume(volume) => (volume, String::new(), 0),
            Work::Range(volume, segment, _) => (volume, segment_path(*segment), 0),
            Work::Segment(volume, scan) => (volume, scan.path.clone(), scan.offset),
            Work::Directory(volume, dir) => (volume, dir.clone(), 0),
            Work::Plain(volume, dir, name) => (volume, format!("{dir}/{name}"), 0),
        };
        let (disk, store_volume) = (source.id, source.store_volume.clone());
        let result = match work {
            Work::Volume(volume) => self.volume(&volume),
            Work::Range(volume, segment, range) => self.open_segment(volume, segment, range),
            Work::Segment(volume, scan) => self.segment(volume, scan),
            Work::Directory(volume, dir) => self.directory(&volume, &dir),
            Work::Plain(volume, dir, name) => self.plain(&volume, &dir, &name),
        };
        if let Err(error) = result {
            if let Some(volume) = store_volume.filter(|_| error.kind() != io::ErrorKind::NotFound) {
                volume.read_failed(&path, offset, &error);
            }
            let reason = error.to_string();
            self.ready.push_back(ScanItem::Damaged { disk, path, offset: 0, bytes: 0, reason });
            self.failed = Some(error);
        }
    }

    fn volume(&mut self, volume: &Source) -> io::Result<()> {
        let mut next = VecDeque::new();
        for segment in list_segments(&*volume.disk)? {
            next.push_back(Work::Range(volume.clone(), segment, HEADER as u64..u64::MAX));
        }
        for entry in volume.disk.list(BLOCKS)?.into_iter().filter(|entry| entry.is_dir) {
            next.push_back(Work::Directory(volume.clone(), format!("{BLOCKS}/{}", entry.name)));
        }
        next.append(&mut self.work);
        self.work = next;
        Ok(())
    }

    /// Opens a segment; one that was removed meanwhile is empty.
    fn open_segment(&mut self, volume: Source, segment: u32, range: Range<u64>) -> io::Result<()> {
        let path = segment_path(segment);
        let file = match volume.disk.open(&path, Access::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other?,
        };
        let reader = BufferedFile {
            len: file.len()?.min(range.end),
            file,
            start: 0,
            bytes: Vec::new(),
            skips_errors: volume.skips_errors,
        };
        let scan =
            SegmentScan { path, segment, reader, offset: range.start, damage: None, previous_block: None };
        self.work.push_front(Work::Segment(volume, scan));
        Ok(())
    }

    /// Advances to the next record of a segment, and requeues the segment if more remain.
    fn segment(&mut self, volume: Source, mut scan: SegmentScan) -> io::Result<()> {
        let disk = volume.id;
        while scan.offset + (HEADER as u64) <= scan.reader.len {
            match scan.record(disk, volume.max_stored)? {
                Ok(ValidRecord { header, redo, next }) => {
                    let RecordHeader { kind, hash, place, len, fragment, .. } = header;
                    self.ready.extend(scan.end_damage(disk));
                    scan.offset = next;
                    let previous_block = scan.previous_block.take();
                    if kind == RecordKind::Redo {
                        if let (Some(redo_records), Some((block, location))) =
                            (&mut self.redo_records, previous_block)
                            && block == hash
                        {
                            redo_records.push_back(StoredRedo { block, location, redo });
                        }
                        continue;
                    }
                    let location = Location { disk, place, len, fragment };
                    scan.previous_block = Some((hash, location));
                    self.ready.push_back(ScanItem::Block { hash, location });
                    self.work.push_front(Work::Segment(volume, scan));
                    return Ok(());
                }
                // Zeros are preallocated or unwritten space, not damage.
                Err(FormatError::Unwritten) if scan.damage.is_none() => {
                    scan.previous_block = None;
                    scan.offset += HEADER as u64;
                }
                Err(reason) => {
                    scan.previous_block = None;
                    scan.damage.get_or_insert((scan.offset, reason.to_string()));
                    scan.offset += HEADER as u64;
                }
            }
        }
        scan.offset = scan.reader.len;
        self.ready.extend(scan.end_damage(disk));
        Ok(())
    }

    fn directory(&mut self, volume: &Source, dir: &str) -> io::Result<()> {
        let entries = volume.disk.list(dir)?;
        let is_writable =
            volume.store_volume.as_ref().is_some_and(|volume| volume.health().accepts_deletions());
        if !entries.is_empty() && is_writable && self.depth != ScanDepth::Names {
            // A killed process may have renamed a file without syncing the directory. Sync it, so that a file that gets an index entry
            // cannot vanish in a power cut. A scan of names only is never used to create index entries.
            volume.disk.sync_dir(dir)?;
        }
        for entry in entries.into_iter().rev() {
            if self.after.as_ref().is_some_and(|after| format!("{dir}/{}", entry.name) <= *after) {
                break;
            }
            self.work.push_front(Work::Plain(volume.clone(), dir.to_owned(), entry.name));
        }
        Ok(())
    }

    fn plain(&mut self, volume: &Source, dir: &str, name: &str) -> io::Result<()> {
        let disk = volume.id;
        let path = format!("{dir}/{name}");
        let damaged =
            |reason, bytes| ScanItem::Damaged { disk, path: path.clone(), offset: 0, bytes, reason };
        let Some(hash) = plain_hash(name) else {
            self.ready.push_back(damaged("not a valid block file name".into(), 0));
            return Ok(());
        };
        if self.depth == ScanDepth::Names {
            self.ready.push_back(ScanItem::Block { hash, location: Location::of_file(disk, 0) });
            return Ok(());
        }
        let file = match volume.disk.open(&path, Access::Read) {
            // Deleted while the scan runs.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other?,
        };
        let len = file.len()?;
        match check_plain(&*file, len, &hash, disk, self.depth, volume.max_stored)? {
            Ok(len) => self.ready.push_back(ScanItem::Block { hash, location: Location::of_file(disk, len) }),
            Err(reason) => self.ready.push_back(damaged(reason.to_string(), len)),
        }
        Ok(())
    }
}

impl Iterator for Scan {
    type Item = ScanItem;

    fn next(&mut self) -> Option<ScanItem> {
        loop {
            if let Some(item) = self.ready.pop_front() {
                return Some(item);
            }
            let work = self.work.pop_front()?;
            self.step(work);
        }
    }
}

fn block_dirs() -> impl Iterator<Item = String> {
    (0..=u8::MAX).map(|first| format!("{BLOCKS}/{first:02x}"))
}

/// The disk ID in the first intact header of a segment, or of a large block's file.
fn first_disk_id(file: Arc<dyn DiskFile>, segment: Option<u32>) -> io::Result<Option<DiskId>> {
    /// The offset of the disk ID in a record header.
    const DISK_ID_OFFSET: usize = 56;
    let mut reader = BufferedFile { len: file.len()?, file, start: 0, bytes: Vec::new(), skips_errors: true };
    if let Ok(header) = SegmentHeader::decode(reader.get(0, HEADER)?) {
        return Ok(Some(header.disk));
    }
    for offset in (0..segment.map_or(1, |_| reader.len)).step_by(HEADER) {
        let place = segment
            .map_or(DiskAddress::Plain, |segment| DiskAddress::Packed { segment, offset: offset as u32 });
        let header = reader.get(offset, HEADER)?;
        let claimed = header
            .get(DISK_ID_OFFSET..)
            .and_then(<[u8]>::first_chunk)
            .map(|id| DiskId(u32::from_le_bytes(*id)));
        if claimed.is_some_and(|id| RecordHeader::decode(header, id, place).is_ok()) {
            return Ok(claimed);
        }
    }
    Ok(None)
}

fn check_plain(
    file: &dyn DiskFile,
    len: u64,
    hash: &Hash,
    disk: DiskId,
    depth: ScanDepth,
    max_stored: usize,
) -> io::Result<Result<u32, FormatError>> {
    let mut header = [0; HEADER];
    let read = file.read_at(&mut header, 0)?;
    let header = match RecordHeader::decode(&header[..read], disk, DiskAddress::Plain) {
        Ok(header) if header.hash != *hash || header.kind != RecordKind::Block => {
            return Ok(Err(FormatError::OtherBlock { found: header.hash }));
        }
        Ok(header) => header,
        Err(reason) => return Ok(Err(reason)),
    };
    let size = header.len as usize;
    if size > max_stored {
        return Ok(Err(FormatError::TooLong { found: size, max: max_stored }));
    }
    if len < (HEADER + size) as u64 {
        return Ok(Err(FormatError::Short { found: len as usize, needed: HEADER + size }));
    }
    if depth == ScanDepth::Full {
        let payload = file.read_range(HEADER as u64, size)?;
        if let Err(reason) = header.check_payload(&payload) {
            return Ok(Err(reason));
        }
    }
    Ok(Ok(header.len))
}

impl SegmentScan {
    /// The record at the current offset, checked.
    fn record(&mut self, disk: DiskId, max_stored: usize) -> io::Result<Result<ValidRecord, FormatError>> {
        let Ok(offset) = u32::try_from(self.offset) else {
            return Ok(Err(FormatError::Misplaced));
        };
        let place = DiskAddress::Packed { segment: self.segment, offset };
        let header = match RecordHeader::decode(self.reader.get(self.offset, HEADER)?, disk, place) {
            Ok(header) => header,
            Err(reason) => return Ok(Err(reason)),
        };
        let size = header.len as usize;
        if size > max_stored {
            return Ok(Err(FormatError::TooLong { found: size, max: max_stored }));
        }
        let payload = self.reader.get(self.offset + HEADER as u64, size)?;
        if let Err(reason) = header.check_payload(payload) {
            return Ok(Err(reason));
        }
        let redo = match header.kind {
            RecordKind::Block => Bytes::new(),
            RecordKind::Redo => Bytes::copy_from_slice(payload),
        };
        Ok(Ok(ValidRecord { header, redo, next: aligned(self.offset + (HEADER + size) as u64) }))
    }

    fn end_damage(&mut self, disk: DiskId) -> Option<ScanItem> {
        let (offset, reason) = self.damage.take()?;
        let bytes = self.offset - offset;
        Some(ScanItem::Damaged { disk, path: self.path.clone(), offset, bytes, reason })
    }
}

/// A view of a file that is read in large steps.
struct BufferedFile {
    file: Arc<dyn DiskFile>,
    len: u64,
    start: u64,
    bytes: Vec<u8>,
    /// Whether unreadable sectors read as zeros.
    skips_errors: bool,
}

/// The size of one read, in bytes.
const READ_BYTES: usize = 512 << 10;

impl BufferedFile {
    /// Fills the buffer in small reads, with zeros for those that fail. Returns its length.
    fn read_sectors(&mut self, offset: u64) -> usize {
        const SECTOR: usize = 4096;
        for (sector, at) in self.bytes.chunks_mut(SECTOR).zip((offset..).step_by(SECTOR)) {
            let read = self.file.read_at(sector, at).unwrap_or(0);
            sector[read..].fill(0);
        }
        self.bytes.len()
    }

    /// The bytes at `offset`, fewer than `len` only at the end of the file.
    fn get(&mut self, offset: u64, len: usize) -> io::Result<&[u8]> {
        let end = offset + len as u64;
        let buffered = self.start..self.start + self.bytes.len() as u64;
        if !(buffered.contains(&offset) && end <= buffered.end) {
            self.bytes.resize(len.max(READ_BYTES), 0);
            let read = match self.file.read_at(&mut self.bytes, offset) {
                Err(_) if self.skips_errors => self.read_sectors(offset),
                read => read?,
            };
            self.bytes.truncate(read);
            self.start = offset;
        }
        let from = (offset - self.start) as usize;
        let rest = self.bytes.get(from..).unwrap_or_default();
        Ok(&rest[..len.min(rest.len())])
    }
}
