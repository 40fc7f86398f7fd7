//! The real data disk: a directory of the operating system.
//!
//! Writes to segments are buffered and followed by fdatasync. Write-once files bypass the page cache (`O_DIRECT`) unless they will be read soon:
//! copying into fresh pages costs up to twice as much CPU as all other work on a 1 MiB block, and evicts data that is being read. The replica that
//! gateways read first keeps the block in its page cache, so the first download after an upload needs no disk I/O. Missing `O_DIRECT` support is
//! detected at the first file, and buffered writes are used instead. Some file systems reject the open, others (disk pools such as mergerfs, or ZFS
//! on a kernel with large pages) only the write.

use super::{Access, Backing, Disk, DiskFile, Entry, Space, create_with, preallocation};
use hayloft_common::config::Preallocate;
use hayloft_common::file;
use parking_lot::Mutex;
use std::fs::{self, File, OpenOptions};
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Instant;

/// The alignment that `O_DIRECT` requires of addresses, offsets and lengths: the largest logical block size in use.
const ALIGNMENT: usize = 4096;
/// Aligned buffers kept for the next file.
const MAX_POOLED_BUFFERS: usize = 8;
/// Larger buffers are not kept.
const MAX_POOLED_SIZE: usize = 2 << 20;
/// An average sync latency above this indicates a hard disk.
const SLOW_SYNC_US: u32 = 4000;
/// Syncs of more bytes are not timed, because they measure throughput rather than latency.
const MAX_TIMED_SYNC_BYTES: usize = 1200 << 10;

/// A data directory on a file system.
pub struct RealDisk {
    root: PathBuf,
    /// Whether to use `O_DIRECT`. Cleared once the file system rejects it.
    direct: AtomicBool,
    buffers: Mutex<Vec<Vec<u8>>>,
    syncs: Arc<SyncTime>,
    preallocate: Preallocate,
    /// Whether the device and file system suit preallocation; `None` before they were examined.
    suits_preallocation: Mutex<Option<bool>>,
}

struct RealFile {
    file: File,
    /// Bytes written since the last sync.
    unsynced: AtomicUsize,
    /// A writeback error, saved for the next sync because the kernel reports it only once.
    failed: Mutex<Option<io::Error>>,
    syncs: Arc<SyncTime>,
}

/// How long a sync usually takes, in microseconds.
#[derive(Default)]
struct SyncTime(AtomicU32);

impl SyncTime {
    fn are_slow(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= SLOW_SYNC_US
    }

    #[expect(clippy::disallowed_methods, reason = "device latency must be measured with the real clock")]
    fn measure<T>(&self, sync: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = sync();
        let elapsed_us = u32::try_from(began.elapsed().as_micros()).unwrap_or(u32::MAX);
        // Concurrent updates may lose a sample, which is harmless.
        let average = match self.0.load(Ordering::Relaxed) {
            0 => elapsed_us,
            average => average - average / 8 + elapsed_us / 8,
        };
        self.0.store(average, Ordering::Relaxed);
        result
    }
}

impl RealDisk {
    /// The directory at `root`; nothing is touched before the first operation.
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self {
            root: root.into(),
            direct: AtomicBool::new(cfg!(target_os = "linux")),
            buffers: Mutex::default(),
            syncs: Arc::default(),
            preallocate: Preallocate::default(),
            suits_preallocation: Mutex::default(),
        }
    }

    /// Sets the configured preallocation mode.
    pub fn with_preallocation(self, preallocate: Preallocate) -> Self {
        Self { preallocate, ..self }
    }

    fn file(&self, file: File) -> Arc<dyn DiskFile> {
        let syncs = self.syncs.clone();
        Arc::new(RealFile { file, unsynced: AtomicUsize::new(0), failed: Mutex::default(), syncs })
    }

    /// Writes a whole file with `O_DIRECT`. Returns `None` if the file system does not support it.
    #[cfg(target_os = "linux")]
    fn create_direct(&self, path: &str, parts: &[&[u8]]) -> io::Result<Option<Arc<dyn DiskFile>>> {
        use std::os::unix::fs::OpenOptionsExt as _;
        let path = self.full_path(path);
        let flags = rustix::fs::OFlags::DIRECT.bits().cast_signed();
        let opened =
            OpenOptions::new().read(true).write(true).create_new(true).custom_flags(flags).open(&path);
        let file = match opened {
            Ok(file) => file,
            Err(error) if is_unsupported(&error) => {
                // Some kernels create the file before they refuse the flag.
                let _ = fs::remove_file(&path);
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        let len: usize = parts.iter().map(|part| part.len()).sum();
        let padded = len.next_multiple_of(ALIGNMENT);
        let mut buffer = self.buffers.lock().pop().unwrap_or_default();
        buffer.resize(buffer.len().max(padded + ALIGNMENT), 0);
        let start = buffer.as_ptr().align_offset(ALIGNMENT);
        let window = &mut buffer[start..start + padded];
        let mut at = 0;
        for part in parts {
            window[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        window[at..].fill(0);
        let written = file.write_all_at(window, 0).and_then(|()| file.set_len(len as u64));
        if buffer.len() <= MAX_POOLED_SIZE && self.buffers.lock().len() < MAX_POOLED_BUFFERS {
            self.buffers.lock().push(buffer);
        }
        match written {
            Ok(()) => Ok(Some(self.file(file))),
            Err(error) if is_unsupported(&error) => {
                fs::remove_file(&path)?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn full_path(&self, path: &str) -> PathBuf {
        if path.is_empty() { self.root.clone() } else { self.root.join(path) }
    }
}

/// Whether the error means that the file system does not support the operation.
#[cfg(target_os = "linux")]
fn is_unsupported(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let unsupported = [Errno::INVAL, Errno::OPNOTSUPP];
    unsupported.iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

#[expect(clippy::disallowed_methods, reason = "the one place that opens data directories")]
fn open_dir(path: &Path) -> io::Result<File> {
    File::open(path)
}

impl Disk for RealDisk {
    fn name(&self) -> String {
        self.root.display().to_string()
    }

    fn open(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let (mut options, path) = (OpenOptions::new(), self.full_path(path));
        options.read(true).write(access == Access::Write);
        // An update of the access time would wake the disk, even for a read from the page cache. Only a file's owner may prevent it.
        #[cfg(target_os = "linux")]
        {
            use std::os::unix::fs::OpenOptionsExt as _;
            match options.clone().custom_flags(rustix::fs::OFlags::NOATIME.bits().cast_signed()).open(&path) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                opened => return Ok(self.file(opened?)),
            }
        }
        Ok(self.file(options.open(path)?))
    }

    fn create(&self, path: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(self.full_path(path))?;
        Ok(self.file(file))
    }

    #[cfg(target_os = "linux")]
    fn create_filled(&self, path: &str, parts: &[&[u8]], cached: bool) -> io::Result<Arc<dyn DiskFile>> {
        if !cached && self.direct.load(Ordering::Relaxed) {
            if let Some(file) = self.create_direct(path, parts)? {
                return Ok(file);
            }
            self.direct.store(false, Ordering::Relaxed);
        }
        create_with(self, path, parts)
    }

    fn create_dir(&self, path: &str) -> io::Result<bool> {
        if path.is_empty() {
            return create_root(&self.root);
        }
        match fs::create_dir(self.full_path(path)) {
            Ok(()) => Ok(true),
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists && self.full_path(path).is_dir() => Ok(false),
            Err(e) => Err(e),
        }
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.full_path(from), self.full_path(to))
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        fs::remove_file(self.full_path(path))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        for entry in file::list_own(&self.full_path(dir))? {
            let name = entry.file_name().to_string_lossy().into_owned();
            entries.push(Entry { name, is_dir: entry.file_type()?.is_dir() });
        }
        entries.sort();
        Ok(entries)
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let dir = open_dir(&self.full_path(dir))?;
        self.syncs.measure(|| dir.sync_all())
    }

    fn exists(&self, path: &str) -> io::Result<bool> {
        self.full_path(path).try_exists()
    }

    fn space(&self) -> io::Result<Space> {
        let stat = rustix::fs::statvfs(&self.root)?;
        // A file system without free inodes counts as full. (Some file systems report no inode count.)
        let has_free_inodes = stat.f_files == 0 || stat.f_favail > 0;
        let available = if has_free_inodes { stat.f_bavail.saturating_mul(stat.f_frsize) } else { 0 };
        Ok(Space { total: stat.f_blocks.saturating_mul(stat.f_frsize), available })
    }

    #[cfg(target_os = "linux")]
    fn settle(&self) -> io::Result<()> {
        Ok(rustix::fs::syncfs(open_dir(&self.root)?)?)
    }

    fn pool(&self) -> Option<u64> {
        Some(xxhash_rust::xxh3::xxh3_64(Backing::of(&self.root).ok()?.volume.as_bytes()))
    }

    fn file_name(&self, path: &str) -> Option<String> {
        // A path that is not valid UTF-8 cannot be returned.
        std::path::absolute(self.full_path(path)).ok()?.into_os_string().into_string().ok()
    }

    fn examine_device(&self) {
        let decision = match self.preallocate {
            Preallocate::Always => Ok("on: the configuration says \"always\""),
            Preallocate::Never => Err("the configuration says \"never\"".to_owned()),
            Preallocate::Auto => preallocation::examine(&self.root)
                .map(|()| "on while syncs are slow: a rotating disk under ext4 or XFS")
                .map_err(|reason| reason.to_string()),
        };
        if self.suits_preallocation.lock().replace(decision.is_ok()) != Some(decision.is_ok()) {
            let decision = decision.map_or_else(|reason| format!("off: {reason}"), str::to_owned);
            tracing::info!(disk = self.name(), "preallocation (data_preallocate) is {decision}");
        }
    }

    fn devices(&self) -> Vec<String> {
        Backing::of(&self.root).into_iter().flat_map(|backing| backing.disks).collect()
    }

    fn wants_preallocation(&self) -> bool {
        match self.preallocate {
            Preallocate::Always => true,
            Preallocate::Never => false,
            // Fast syncs reveal an SSD in a USB enclosure or a RAID controller's cache, which both report themselves as rotational.
            Preallocate::Auto => self.syncs.are_slow() && *self.suits_preallocation.lock() == Some(true),
        }
    }

    fn file_system(&self) -> io::Result<Option<u64>> {
        use std::os::unix::fs::MetadataExt as _;
        for path in self.root.ancestors().filter(|path| !path.as_os_str().is_empty()) {
            match fs::metadata(path) {
                Ok(metadata) => return Ok(Some(metadata.dev())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Some(fs::metadata(".")?.dev()))
    }
}

/// Creates the data directory and any missing ancestors, and syncs the parent of each.
fn create_root(root: &Path) -> io::Result<bool> {
    if root.is_dir() {
        return Ok(false);
    }
    let parent = root.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
    create_root(parent)?;
    match fs::create_dir(root) {
        Ok(()) => open_dir(parent)?.sync_all().map(|()| true),
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists && root.is_dir() => Ok(false),
        Err(e) => Err(e),
    }
}

impl DiskFile for RealFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.unsynced.fetch_add(bytes.len(), Ordering::Relaxed);
        self.file.write_all_at(bytes, offset)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < buf.len() {
            match self.file.read_at(&mut buf[done..], offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(done)
    }

    fn read_range(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        file::read_range(&self.file, offset, len)
    }

    #[cfg(target_os = "linux")]
    fn read_cached_at(&self, buf: &mut [u8], offset: u64) -> Option<usize> {
        // On any error (cache miss, unsupported flag, I/O fault), the caller falls back to a blocking read, which reports real faults.
        let flags = rustix::io::ReadWriteFlags::NOWAIT;
        let read = rustix::io::preadv2(&self.file, &mut [IoSliceMut::new(buf)], offset, flags).ok()?;
        (read == buf.len()).then_some(read)
    }

    fn sync(&self) -> io::Result<()> {
        if let Some(error) = self.failed.lock().take() {
            return Err(error);
        }
        // fdatasync: it also makes the length durable, which is all that is needed to read back.
        let sync = || self.file.sync_data();
        if self.unsynced.swap(0, Ordering::Relaxed) <= MAX_TIMED_SYNC_BYTES {
            self.syncs.measure(sync)
        } else {
            sync()
        }
    }

    #[cfg(target_os = "linux")]
    fn start_writeback(&self, range: Range<u64>) {
        use std::os::fd::AsRawFd as _;
        // On a hard disk, wait for each record to reach the drive's cache, so that records arrive in order and reads don't queue behind a batch.
        let wait = if self.syncs.are_slow() { libc::SYNC_FILE_RANGE_WAIT_AFTER } else { 0 };
        let (at, len) = (range.start.cast_signed(), (range.end - range.start).cast_signed());
        #[expect(unsafe_code, reason = "the call takes no pointer, and the file is open")]
        let status = unsafe {
            libc::sync_file_range(self.file.as_raw_fd(), at, len, libc::SYNC_FILE_RANGE_WRITE | wait)
        };
        if status != 0 {
            let error = io::Error::last_os_error();
            if !is_unsupported(&error) && !matches!(error.raw_os_error(), Some(libc::ENOSYS | libc::EPERM)) {
                *self.failed.lock() = Some(error);
            }
        }
    }

    #[cfg(target_os = "linux")]
    fn evict(&self, range: Range<u64>) {
        let len = std::num::NonZeroU64::new(range.end - range.start);
        // If the hint fails, the kernel still evicts the pages under memory pressure.
        let _ = rustix::fs::fadvise(&self.file, range.start, len, rustix::fs::Advice::DontNeed);
    }

    #[cfg(target_os = "linux")]
    fn punch_hole(&self, range: Range<u64>) -> io::Result<()> {
        use rustix::fs::{FallocateFlags, fallocate};
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(fallocate(&self.file, flags, range.start, range.end - range.start)?)
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, range: Range<u64>) -> io::Result<()> {
        let flags = rustix::fs::FallocateFlags::empty();
        Ok(rustix::fs::fallocate(&self.file, flags, range.start, range.end - range.start)?)
    }

    #[cfg(target_os = "linux")]
    fn is_hole(&self, offset: u64) -> bool {
        let data = rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(offset));
        data.map_or_else(|error| error == rustix::io::Errno::NXIO, |data| data > offset)
    }

    fn hole_bytes(&self) -> io::Result<u64> {
        let metadata = self.file.metadata()?;
        Ok(metadata.len().saturating_sub(metadata.blocks() * 512))
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direct_and_buffered_writes_round_trip_at_any_length() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path());
        for (i, len) in [0, 1, 4095, 4096, 4097, 1 << 20, (1 << 20) + 77].into_iter().enumerate() {
            let body: Vec<u8> = (0..len).map(|n| (n % 251) as u8).collect();
            let name = format!("f{i}");
            let file = disk.create_filled(&name, &[b"head", &body], i % 2 == 1).unwrap();
            file.sync().unwrap();
            assert_eq!(file.len().unwrap(), 4 + len as u64);
            assert_eq!(fs::read(dir.path().join(&name)).unwrap(), [b"head", &body[..]].concat());
            assert!(
                disk.create_filled(&name, &[b"again"], false).is_err(),
                "an existing file is not overwritten"
            );
        }
    }

    #[test]
    fn automatic_preallocation_needs_a_suitable_device_and_slow_syncs() {
        use Preallocate::{Always, Auto, Never};
        for (setting, suits, sync_us, expected) in [
            (Auto, true, SLOW_SYNC_US, true),
            (Auto, true, 100, false),
            (Auto, false, SLOW_SYNC_US, false),
            (Always, false, 100, true),
            (Never, true, SLOW_SYNC_US, false),
        ] {
            let disk = RealDisk::new("unused").with_preallocation(setting);
            *disk.suits_preallocation.lock() = Some(suits);
            disk.syncs.0.store(sync_us, Ordering::Relaxed);
            assert_eq!(disk.wants_preallocation(), expected, "{setting:?} {suits} {sync_us}");
        }
    }

    #[test]
    fn buffered_writes_are_used_without_direct_io() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path());
        disk.direct.store(false, Ordering::Relaxed);
        disk.create_filled("f", &[b"ab", b"cd"], false).unwrap();
        assert_eq!(fs::read(dir.path().join("f")).unwrap(), b"abcd");
    }
}
