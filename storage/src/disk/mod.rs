//! The data disk abstraction: one data directory, seen as a small file system.
//!
//! Synchronous and object-safe: the block store calls it from blocking threads. [`RealDisk`] is a
//! directory of the operating system, `MemoryDisk` a simulated one that crashes, tears writes, flips bits,
//! fills up and fails syncs. Both pass the suite in `tests/blocks_disk.rs`.
//!
//! Paths are relative to the data directory, `/`-separated, without `.` or `..`; `""` is the directory
//! itself.
//!
//! The only guarantees: bytes written before a successful [`DiskFile::sync`] survive a crash; a creation, rename or removal is durable after a
//! successful [`Disk::sync_dir`] of its directory; a rename replaces its target atomically. Any other change may be lost, reordered or partly
//! applied.

mod devices;
mod memory;
mod preallocation;
mod real;

pub use devices::Backing;
pub use memory::MemoryDisk;
pub use real::RealDisk;

use std::io;
use std::ops::Range;
use std::sync::Arc;

/// What an opened file is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Read,
    Write,
}

/// One entry of a directory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    pub name: String,
    pub is_dir: bool,
}

/// Space of the file system that holds the directory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Space {
    pub total: u64,
    /// What this process may still write.
    pub available: u64,
}

/// A data directory.
pub trait Disk: Send + Sync + 'static {
    /// The name shown in messages: the directory's path.
    fn name(&self) -> String;
    /// Opens an existing file.
    fn open(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a file for reading and writing; it must not exist.
    fn create(&self, path: &str) -> io::Result<Arc<dyn DiskFile>>;
    /// Creates a file with the concatenation of `parts`; it must not exist. Not synced. Meant for large files written once: unless `cached` is set,
    /// the write may bypass the page cache.
    fn create_filled(&self, path: &str, parts: &[&[u8]], _cached: bool) -> io::Result<Arc<dyn DiskFile>> {
        create_with(self, path, parts)
    }
    /// Creates a directory in an existing one; returns whether it is new. `""` creates the data directory
    /// itself, with its parents.
    fn create_dir(&self, path: &str) -> io::Result<bool>;
    /// Renames a file, replacing the target if there is one.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, path: &str) -> io::Result<()>;
    /// The entries of a directory, sorted by name, without those that other programs create.
    fn list(&self, dir: &str) -> io::Result<Vec<Entry>>;
    /// Makes the entries of a directory durable.
    fn sync_dir(&self, dir: &str) -> io::Result<()>;
    /// Whether a file or directory is there.
    fn exists(&self, path: &str) -> io::Result<bool>;
    /// Total and free space.
    fn space(&self) -> io::Result<Space>;
    /// Asks the file system to free the space of removed files now. btrfs otherwise waits for its next commit.
    fn settle(&self) -> io::Result<()> {
        Ok(())
    }
    /// The path at which other processes can open a file, or `None` if they cannot.
    fn file_name(&self, _path: &str) -> Option<String> {
        None
    }
    /// Detects the properties of the underlying device. Called whenever the directory is opened, because another device may have been mounted
    /// there.
    fn examine_device(&self) {}
    /// The names of the devices that hold the directory. Empty if they are unknown.
    fn devices(&self) -> Vec<String> {
        vec![self.name()]
    }
    /// Whether segments should be zero-filled before blocks are written to them.
    fn wants_preallocation(&self) -> bool {
        false
    }
    /// An ID of the file system that holds the directory, or would hold it if it were recreated. It distinguishes a deleted directory from an
    /// unmounted disk. `None` if unknown.
    fn file_system(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }
    /// An ID that is equal for directories that share their free space, such as btrfs subvolumes and ZFS datasets. `None` if unknown.
    fn pool(&self) -> Option<u64> {
        self.file_system().ok().flatten()
    }
}

/// [`Disk::create_filled`] by ordinary writes.
fn create_with<D: Disk + ?Sized>(disk: &D, path: &str, parts: &[&[u8]]) -> io::Result<Arc<dyn DiskFile>> {
    let file = disk.create(path)?;
    let mut offset = 0;
    for part in parts {
        file.write_at(part, offset)?;
        offset += part.len() as u64;
    }
    Ok(file)
}

/// An open file. All offsets are explicit: several threads may use one handle.
pub trait DiskFile: Send + Sync + 'static {
    /// Writes all the bytes at `offset`; a gap before it reads as zeros. On an error any part may be
    /// written.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Reads at `offset` until `buf` is full or the file ends; returns how much was read.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;
    /// Reads `len` bytes at `offset`, or fewer at the end of the file.
    fn read_range(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        let read = self.read_at(&mut bytes, offset)?;
        bytes.truncate(read);
        Ok(bytes)
    }
    /// As `read_at`, but only if that needs no waiting for the device; `None` otherwise. May be called
    /// where blocking is forbidden.
    fn read_cached_at(&self, _buf: &mut [u8], _offset: u64) -> Option<usize> {
        None
    }
    /// Makes the file's bytes and length durable (not its name: see [`Disk::sync_dir`]). After an error
    /// nothing written since the last success may be trusted, and no later success changes that.
    fn sync(&self) -> io::Result<()>;
    /// A hint to start writeback of this range. If that fails, so does the next [`DiskFile::sync`].
    fn start_writeback(&self, _range: Range<u64>) {}
    /// A hint to drop this range from the page cache.
    fn evict(&self, _range: Range<u64>) {}
    /// Deallocates the range, which then reads as zeros. Not synced. Not every file system supports it.
    fn punch_hole(&self, _range: Range<u64>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Whether the file system knows, without reading, that nothing is stored at this offset.
    fn is_hole(&self, _offset: u64) -> bool {
        false
    }
    /// How much of the length takes no space on the disk.
    fn hole_bytes(&self) -> io::Result<u64> {
        Ok(0)
    }
    /// Reserves space for the range without writing it. Not every file system supports it, and some only pretend to.
    fn allocate(&self, _range: Range<u64>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// The space that the file takes on the disk.
    fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(self.len()?.saturating_sub(self.hole_bytes()?))
    }
    /// Length in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
    /// Truncates or extends (with zeros) the file.
    fn truncate(&self, len: u64) -> io::Result<()>;
}
