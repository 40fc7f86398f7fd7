//! Writes and reads *runs*, the files of the metadata mirror. A run is immutable, and holds entries in key order in checksummed pages, followed by
//! an index page.

use super::catalog::{FRAME_HEADER, RunInfo, append_frame, frame_payload, run_path};
use super::error::{Damage, RecoveryError};
use crate::disk::{Access, Disk, DiskFile};
use crate::meta::Space;
use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;

/// A page ends with the entry that reaches this size.
const PAGE_BYTES: usize = 16 << 10;
const WRITE_BYTES: usize = 1 << 20;
/// The number of cached pages per run. It suffices for a reader that alternates between several keyspaces.
const CACHED_PAGES: NonZeroUsize = NonZeroUsize::MIN.saturating_add(7);

/// A key that begins with its keyspace's tag, and its value or `None` for a deletion.
pub(super) type Entry = (Bytes, Option<Bytes>);

fn append_entry(page: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    page.extend((key.len() as u32).to_le_bytes());
    page.extend(value.map_or(0, |value| value.len() as u32 + 1).to_le_bytes());
    page.extend_from_slice(key);
    page.extend_from_slice(value.unwrap_or_default());
}

/// Writes a run. The file is removed on drop unless [`RunWriter::finish`] has succeeded.
pub(super) struct RunWriter<'a> {
    disk: &'a dyn Disk,
    file: Option<Arc<dyn DiskFile>>,
    /// The free space that must remain on the disk.
    reserve: u64,
    info: RunInfo,
    page: Vec<u8>,
    last_key: Vec<u8>,
    unwritten: Vec<u8>,
    index: Vec<u8>,
}

impl<'a> RunWriter<'a> {
    pub(super) fn new(disk: &'a dyn Disk, id: u64, reserve: u64) -> Self {
        let (page, last_key, unwritten, index) = Default::default();
        Self {
            disk,
            file: None,
            reserve,
            info: RunInfo { id, ..RunInfo::default() },
            page,
            last_key,
            unwritten,
            index,
        }
    }

    /// Keys must be added in ascending order.
    pub(super) fn add(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecoveryError> {
        // Start a new page for each keyspace, so that one corrupt page cannot also destroy small, critical tables.
        if key.first() != self.last_key.first() || self.page.len() >= PAGE_BYTES {
            self.end_page();
        }
        append_entry(&mut self.page, key, value);
        key.clone_into(&mut self.last_key);
        self.info.entries += 1;
        self.info.deletions += u64::from(value.is_none());
        self.info.has_data |= key.first().is_some_and(|tag| *tag <= Space::BlockIndex.tag());
        if self.unwritten.len() >= WRITE_BYTES {
            self.write()?;
        }
        Ok(())
    }

    pub(super) fn written_bytes(&self) -> u64 {
        self.info.bytes
    }

    fn end_page(&mut self) {
        if !self.page.is_empty() {
            append_frame(&mut self.unwritten, &self.page);
            self.page.clear();
            self.info.index_offset = self.info.bytes + self.unwritten.len() as u64;
            append_entry(&mut self.index, &self.last_key, Some(&self.info.index_offset.to_le_bytes()));
        }
    }

    fn write(&mut self) -> Result<Arc<dyn DiskFile>, RecoveryError> {
        let (io_error, len) = (RecoveryError::io(self.disk), self.unwritten.len() as u64);
        if self.disk.space().map_err(&io_error)?.available < self.reserve + len {
            return Err(RecoveryError::NoSpace { disk: self.disk.name() });
        }
        let file = match &self.file {
            Some(file) => file.clone(),
            None => self.file.insert(self.disk.create(&run_path(self.info.id)).map_err(&io_error)?).clone(),
        };
        file.write_at(&self.unwritten, self.info.bytes).map_err(&io_error)?;
        // Start writeback now, because one long sync at the end would delay the syncs of clients' blocks.
        file.start_writeback(self.info.bytes..self.info.bytes + len);
        self.info.bytes += len;
        self.unwritten.clear();
        Ok(file)
    }

    /// Syncs the run. `None` if it has no entries.
    pub(super) fn finish(mut self) -> Result<Option<RunInfo>, RecoveryError> {
        if self.info.entries == 0 {
            return Ok(None);
        }
        self.end_page();
        append_frame(&mut self.unwritten, &self.index);
        self.write()?.sync().map_err(RecoveryError::io(self.disk))?;
        self.file = None;
        Ok(Some(self.info))
    }
}

impl Drop for RunWriter<'_> {
    fn drop(&mut self) {
        if self.file.take().is_some() {
            // If this fails, the next catalog update removes the file, as it does all unlisted runs.
            let _ = self.disk.remove(&run_path(self.info.id));
        }
    }
}

pub(super) struct Page {
    bytes: Bytes,
    /// Each entry's key, and the length of the value that follows it.
    entries: Vec<(Range<usize>, Option<usize>)>,
}

impl Page {
    fn read(file: &dyn DiskFile, range: Range<u64>) -> io::Result<Self> {
        let bytes = file.read_range(range.start, range.end.saturating_sub(range.start) as usize)?;
        Self::parse(&bytes.into())
            .ok_or_else(|| io::Error::other(format!("the page at byte {} is corrupt", range.start)))
    }

    fn parse(frame: &Bytes) -> Option<Self> {
        let bytes = frame.slice_ref(frame_payload(frame)?);
        let read_u32 = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize);
        let (mut at, mut entries) = (0, Vec::new());
        while at < bytes.len() {
            let (key, value_len) =
                (at + 8..(at + 8).checked_add(read_u32(at)?)?, read_u32(at + 4)?.checked_sub(1));
            at = key.end.checked_add(value_len.unwrap_or(0)).filter(|end| *end <= bytes.len())?;
            entries.push((key, value_len));
        }
        Some(Self { bytes, entries })
    }

    pub(super) fn entry(&self, number: usize) -> Option<Entry> {
        let (key, value_len) = self.entries.get(number)?;
        Some((self.bytes.slice(key.clone()), value_len.map(|len| self.bytes.slice(key.end..key.end + len))))
    }

    /// The number of the first entry at or above `key`.
    pub(super) fn find(&self, key: &[u8]) -> usize {
        self.entries.partition_point(|(other, _)| self.bytes[other.clone()] < *key)
    }
}

/// Each page's last key, and the offset at which it ends.
type Index = Vec<(Bytes, u64)>;

/// An open run.
pub(super) struct Run {
    name: String,
    file: Arc<dyn DiskFile>,
    index: Index,
    cache: Mutex<LruCache<usize, Arc<Page>>>,
}

impl Run {
    pub(super) fn open(disk: &dyn Disk, info: &RunInfo) -> Result<Self, Damage> {
        let name = format!("{}/{}", disk.name().trim_end_matches('/'), run_path(info.id));
        let open = || -> io::Result<_> {
            let file = disk.open(&run_path(info.id), Access::Read)?;
            let len = file.len()?;
            let index = match read_index(&*file, info.index_offset..info.bytes.min(len)) {
                Some(index) => index,
                None => rebuild_index(&*file, info.index_offset, len)?,
            };
            Ok((file, index))
        };
        match open() {
            Ok((file, index)) => {
                Ok(Self { name, file, index, cache: Mutex::new(LruCache::new(CACHED_PAGES)) })
            }
            Err(error) => Err(Damage { file: name, reason: error.to_string(), from: Vec::new(), to: None }),
        }
    }

    /// The numbers of the pages that may have keys from `from` up to `to`.
    pub(super) fn pages(&self, from: &[u8], to: Option<&[u8]>) -> Range<usize> {
        let find = |key: &[u8]| self.index.partition_point(|(last, _)| **last < *key);
        let Some(to) = to else { return find(from)..self.index.len() };
        let last = find(to);
        // A page holds only one keyspace, so the last page is skipped if its keyspace starts at or after `to`.
        let may_overlap = self.index.get(last).is_some_and(|(key, _)| key.get(..1) < Some(to));
        find(from)..last + usize::from(may_overlap)
    }

    /// Reads a page through the cache. `number` must come from [`Run::pages`].
    pub(super) fn page(&self, number: usize) -> Result<Arc<Page>, Damage> {
        if let Some(page) = self.cache.lock().get(&number) {
            return Ok(page.clone());
        }
        let (previous_key, start) = number.checked_sub(1).map_or_default(|at| self.index[at].clone());
        let (last_key, end) = &self.index[number];
        let page = Arc::new(Page::read(&*self.file, start..*end).map_err(|error| Damage {
            file: self.name.clone(),
            reason: error.to_string(),
            from: [&previous_key[..], &[0]].concat().max(last_key.iter().take(1).copied().collect()),
            to: Some(last_key.to_vec()),
        })?);
        self.cache.lock().put(number, page.clone());
        Ok(page)
    }
}

fn read_index(file: &dyn DiskFile, range: Range<u64>) -> Option<Index> {
    let page = Page::read(file, range.clone()).ok()?;
    let decode = |number| {
        let (key, end) = page.entry(number)?;
        let end = u64::from_le_bytes(*end?.first_chunk()?);
        (end <= range.start).then_some((key, end))
    };
    (0..page.entries.len()).map(decode).collect()
}

/// Rebuilds an unreadable index by walking the data pages, which end at offset `end` in a file of `file_len` bytes.
fn rebuild_index(file: &dyn DiskFile, end: u64, file_len: u64) -> io::Result<Index> {
    let (mut offset, mut index) = (0, Index::new());
    while offset < end {
        let mut len = [0; 4];
        file.read_at(&mut len, offset)?;
        let page_end = offset + FRAME_HEADER as u64 + u64::from(u32::from_le_bytes(len));
        let page = Page::read(file, offset..page_end.min(file_len))?;
        index.extend(
            page.entries.last().map(|(key, _)| (Bytes::copy_from_slice(&page.bytes[key.clone()]), page_end)),
        );
        offset = page_end;
    }
    Ok(index)
}
