//! A disk that reports its writes and their failures to a [`Reserve`], and shows only the space below a hidden limit as free.

use super::{Reserve, is_out_of_space};
use crate::disk::{Access, Disk, DiskFile, Entry, Space};
use std::io;
use std::ops::Range;
use std::sync::Arc;

struct WatchedDisk {
    inner: Arc<dyn Disk>,
    reserve: Arc<Reserve>,
}

struct WatchedFile {
    inner: Arc<dyn DiskFile>,
    reserve: Arc<Reserve>,
}

impl Reserve {
    /// `disk`, with its failed writes reported here, and its free space reduced to the hidden limit.
    pub(crate) fn watch(self: &Arc<Self>, disk: Arc<dyn Disk>) -> Arc<dyn Disk> {
        Arc::new(WatchedDisk { inner: disk, reserve: self.clone() })
    }

    /// Runs an operation that adds `bytes`. On a copy-on-write file system, even one that frees space needs some.
    fn change<T>(&self, bytes: usize, operation: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let guard = self.has_hidden_limit().then(|| self.gate.read());
        let result = operation();
        self.consume(bytes as u64);
        drop(guard);
        if result.as_ref().is_err_and(is_out_of_space) {
            self.report_shortage();
        }
        result
    }
}

impl WatchedDisk {
    fn file(&self, inner: Arc<dyn DiskFile>) -> Arc<dyn DiskFile> {
        Arc::new(WatchedFile { inner, reserve: self.reserve.clone() })
    }
}

impl Disk for WatchedDisk {
    fn name(&self) -> String {
        self.inner.name()
    }

    fn open(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.inner.open(path, access)?;
        Ok(if access == Access::Write { self.file(file) } else { file })
    }

    fn create(&self, path: &str) -> io::Result<Arc<dyn DiskFile>> {
        Ok(self.file(self.reserve.change(0, || self.inner.create(path))?))
    }

    fn create_filled(&self, path: &str, parts: &[&[u8]], cached: bool) -> io::Result<Arc<dyn DiskFile>> {
        let bytes = parts.iter().map(|part| part.len()).sum();
        Ok(self.file(self.reserve.change(bytes, || self.inner.create_filled(path, parts, cached))?))
    }

    fn create_dir(&self, path: &str) -> io::Result<bool> {
        self.reserve.change(0, || self.inner.create_dir(path))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.reserve.change(0, || self.inner.rename(from, to))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.reserve.change(0, || self.inner.remove(path))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<Entry>> {
        self.inner.list(dir)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        self.reserve.change(0, || self.inner.sync_dir(dir))
    }

    fn exists(&self, path: &str) -> io::Result<bool> {
        self.inner.exists(path)
    }

    fn space(&self) -> io::Result<Space> {
        let _guard = self.reserve.has_hidden_limit().then(|| self.reserve.gate.read());
        Ok(self.reserve.limit(self.inner.space()?))
    }

    fn settle(&self) -> io::Result<()> {
        self.inner.settle()
    }

    fn file_name(&self, path: &str) -> Option<String> {
        self.inner.file_name(path)
    }

    fn examine_device(&self) {
        self.inner.examine_device();
    }

    fn devices(&self) -> Vec<String> {
        self.inner.devices()
    }

    fn wants_preallocation(&self) -> bool {
        !self.reserve.has_hidden_limit() && self.inner.wants_preallocation()
    }

    fn file_system(&self) -> io::Result<Option<u64>> {
        self.inner.file_system()
    }

    fn pool(&self) -> Option<u64> {
        self.inner.pool()
    }
}

impl DiskFile for WatchedFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.reserve.change(bytes.len(), || self.inner.write_at(bytes, offset))
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.inner.read_at(buf, offset)
    }

    fn read_range(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.inner.read_range(offset, len)
    }

    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Option<usize> {
        self.inner.read_cached_at(buf, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.reserve.change(0, || self.inner.sync())
    }

    fn start_writeback(&self, range: Range<u64>) {
        self.inner.start_writeback(range);
    }

    fn evict(&self, range: Range<u64>) {
        self.inner.evict(range);
    }

    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        let punch = || self.reserve.change(0, || self.inner.punch_hole(range.clone()));
        // The first failure has released the reserve file.
        punch().or_else(|error| if is_out_of_space(&error) { punch() } else { Err(error) })
    }

    fn is_hole(&self, offset: u64) -> bool {
        self.inner.is_hole(offset)
    }

    fn hole_bytes(&self) -> io::Result<u64> {
        self.inner.hole_bytes()
    }

    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.reserve.change(0, || self.inner.truncate(len))
    }
}
