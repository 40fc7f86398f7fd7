//! Writes the objects of `hayloft extract --to` into a local directory.
//!
//! An object is written under a temporary name, and gets its final name once it is complete and synced. A journal then records the file's
//! size, inode and change time. A later run skips a file that matches the journal, and compares any other existing file byte by byte.

use super::directory::{Directory, is_full};
use super::names::{Leaf, Names, STATE_DIR};
use super::output::{Output, version_name};
use bytes::Bytes;
use hayloft_common::file::read_range;
use hayloft_common::hash::Hash;
use hayloft_storage::extract::{Object, ObjectName, Problem, ProblemKind, Sink};
use rustix::fs::{Advice, FileType, OFlags, Stat};
use rustix::io::Errno;
use serde_json::json;
use std::fs::{File, TryLockError};
use std::io::{self, BufWriter, Read as _, Write as _};
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

pub(super) const PROBLEMS: &str = "problems.jsonl";
pub(super) const RENAMED: &str = "renamed.jsonl";
/// Completed files are synced in batches, after this interval or once there are [`SYNC_FILES`] of them.
const SYNC_INTERVAL: Duration = Duration::from_secs(2);
const SYNC_FILES: usize = 20_000;
/// Writes of at least this size start their writeback immediately, so that the source and target disks work concurrently.
const LARGE_WRITE: u64 = 256 << 10;

/// A hash of an object's name and of its extracted file's size, inode and change time.
type JournalEntry = [u8; 16];

fn journal_entry(name: &ObjectName, stat: &Stat) -> JournalEntry {
    let file = format!("{} {} {} {}", stat.st_size, stat.st_ino, stat.st_ctime, stat.st_ctime_nsec);
    let hash = Hash::of(&[&name.digest(), file.as_bytes()].concat());
    std::array::from_fn(|at| hash.0[at])
}

pub(super) struct PendingFile {
    name: ObjectName,
    size: u64,
    modified_ms: u64,
    is_current: bool,
    /// Whether the file already exists. If so, its content is compared with the object instead of being written.
    exists: bool,
    /// The number that serves as the file's temporary name.
    number: u64,
    error: Option<io::Error>,
}

impl PendingFile {
    fn of(object: &Object, number: u64) -> Self {
        let (size, modified_ms) = (object.version.size, object.version.modified_ms);
        Self {
            name: object.name(),
            size,
            modified_ms,
            is_current: object.is_current,
            exists: false,
            number,
            error: None,
        }
    }

    fn leaf(&self) -> Leaf {
        if self.size == 0 && self.name.key.ends_with('/') {
            Leaf::Folder
        } else if self.is_current {
            Leaf::File
        } else {
            Leaf::Noncurrent { version: self.name.version, modified_ms: self.modified_ms }
        }
    }
}

pub(super) struct Files<'a> {
    pub(super) output: &'a mut Output,
    root: Directory,
    temp_dir: Directory,
    names: Names,
    /// The open journal. Its file lock keeps other runs out of the target directory.
    journal: File,
    /// The journal's entries from earlier runs, sorted.
    journal_entries: Vec<JournalEntry>,
    problems: File,
    renamed: BufWriter<File>,
    pub(super) renamed_count: u64,
    files_started: u64,
    /// The most recently used file handle, with the `number` of its [`PendingFile`].
    open: Option<(u64, File)>,
    unsynced: Vec<PendingFile>,
    synced_at: Duration,
}

impl<'a> Files<'a> {
    pub(super) fn open(path: &Path, output: &'a mut Output) -> io::Result<Self> {
        let root = Directory::create(path)?;
        let state = root.subdirectory(STATE_DIR)?;
        let journal = state.open("journal", OFlags::RDWR | OFlags::CREATE | OFlags::APPEND)?;
        // Other errors mean that the file system has no locks.
        if let Err(TryLockError::WouldBlock) = journal.try_lock() {
            return Err(io::Error::other(
                "another `hayloft extract` is writing there: wait until it has ended",
            ));
        }
        let mut journal_entries =
            vec![JournalEntry::default(); journal.metadata()?.len() as usize / size_of::<JournalEntry>()];
        (&journal).read_exact(journal_entries.as_flattened_mut())?;
        // Truncate a partially written last entry, which would misalign the entries appended after it.
        journal.set_len(journal_entries.as_flattened().len() as u64)?;
        journal_entries.sort_unstable();
        let temp_dir = state.subdirectory("partial")?;
        temp_dir.clear()?;
        let create = |name| {
            state.remove(name).and_then(|()| state.open(name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL))
        };
        Ok(Self {
            names: Names::new(temp_dir.probe()?),
            journal,
            problems: create(PROBLEMS)?,
            renamed: BufWriter::new(create(RENAMED)?),
            renamed_count: 0,
            files_started: 0,
            open: None,
            unsynced: Vec::new(),
            synced_at: output.env.now(),
            output,
            root,
            temp_dir,
            journal_entries,
        })
    }

    /// Registers an object's path for collision detection. Must be called for all objects before any is extracted.
    pub(super) fn reserve(&mut self, object: &Object) {
        self.names.reserve(
            self.output.bucket_name(object.bucket),
            &object.key,
            PendingFile::of(object, 0).leaf(),
        );
    }

    /// Keeps the completed files and removes the others. Call it after a failure too.
    pub(super) fn close(&mut self) -> io::Result<()> {
        self.open = None;
        let published = self.publish();
        self.temp_dir.clear()?;
        published?;
        Ok(rustix::fs::syncfs(&self.root.0)?)
    }

    fn path(&self, file: &PendingFile) -> String {
        self.names.path(self.output.bucket_name(file.name.bucket), &file.name.key, file.leaf())
    }

    /// Checks what already exists at the file's final path. Returns whether the object's content must be read.
    fn prepare(&mut self, file: &mut PendingFile) -> io::Result<bool> {
        let path = self.path(file);
        let (parent, name) = self.root.parent_of(&path)?;
        match parent.stat(name)? {
            stat if file.leaf() == Leaf::Folder => {
                parent.subdirectory(name)?;
                if stat.is_some() { &mut self.output.present } else { &mut self.output.extracted }.add(0);
            }
            None => return Ok(true),
            Some(stat) if self.journal_entries.binary_search(&journal_entry(&file.name, &stat)).is_ok() => {
                self.output.present.add(file.size);
            }
            Some(stat)
                if FileType::from_raw_mode(stat.st_mode).is_file() && stat.st_size as u64 == file.size =>
            {
                file.exists = true;
                return Ok(true);
            }
            Some(_) => return Err(Errno::EXIST.into()),
        }
        self.record_if_renamed(file, &path).map(|()| false)
    }

    fn handle(&mut self, file: &PendingFile) -> io::Result<&File> {
        let handle = match self.open.take() {
            Some((number, handle)) if number == file.number => handle,
            _ if file.exists => self
                .root
                .parent_of(&self.path(file))
                .and_then(|(dir, name)| dir.open(name, OFlags::RDONLY))?,
            _ => self.temp_dir.open(&file.number.to_string(), OFlags::WRONLY | OFlags::CREATE)?,
        };
        Ok(&self.open.insert((file.number, handle)).1)
    }

    fn write_or_compare(&mut self, file: &PendingFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let handle = self.handle(file)?;
        if file.exists {
            return if read_range(handle, offset, bytes.len())? == bytes {
                Ok(())
            } else {
                Err(Errno::EXIST.into())
            };
        }
        handle.write_all_at(bytes, offset)?;
        if bytes.len() as u64 >= LARGE_WRITE {
            let _ =
                rustix::fs::fadvise(handle, offset, NonZeroU64::new(bytes.len() as u64), Advice::DontNeed);
        }
        Ok(())
    }

    fn publish_if_due(&mut self) -> io::Result<()> {
        let is_due =
            self.unsynced.len() >= SYNC_FILES || self.output.env.now() >= self.synced_at + SYNC_INTERVAL;
        if is_due && !self.unsynced.is_empty() { self.publish() } else { Ok(()) }
    }

    /// Syncs the completed files, and gives them their final names.
    fn publish(&mut self) -> io::Result<()> {
        // Take the list before syncing: a failed sync must not be retried, because the retry could falsely report success.
        let files = std::mem::take(&mut self.unsynced);
        self.output.unsynced = 0;
        rustix::fs::syncfs(&self.root.0)?;
        let mut journal_entries = Vec::with_capacity(files.len());
        for file in files {
            match self.publish_file(&file) {
                Ok(journal_entry) => journal_entries.extend(journal_entry),
                Err(error) => self.fail_file(file, error)?,
            }
        }
        self.synced_at = self.output.env.now();
        self.journal.write_all(journal_entries.as_flattened())?;
        self.renamed.flush()
    }

    fn publish_file(&mut self, file: &PendingFile) -> io::Result<Option<JournalEntry>> {
        let path = self.path(file);
        let (parent, name) = self.root.parent_of(&path)?;
        if file.exists {
            self.output.compared_equal(file.size);
        } else {
            self.temp_dir.move_to(&file.number.to_string(), &parent, name)?;
            self.output.extracted.add(file.size);
        }
        self.record_if_renamed(file, &path)?;
        Ok(parent.stat(name)?.map(|stat| journal_entry(&file.name, &stat)))
    }

    fn record_if_renamed(&mut self, file: &PendingFile, path: &str) -> io::Result<()> {
        let (bucket, key) = (self.output.bucket_name(file.name.bucket), &file.name.key);
        if format!("{bucket}/{key}").trim_end_matches('/') == path {
            return Ok(());
        }
        self.renamed_count += 1;
        let version = version_name(file.name.version);
        writeln!(
            self.renamed,
            "{}",
            json!({"bucket": bucket, "key": key, "versionId": version, "path": path})
        )
    }

    /// Reports `error` and discards the file. If the error affects the whole target, such as a full disk, returns it instead to stop the copy.
    fn fail_file(&mut self, file: PendingFile, error: io::Error) -> io::Result<()> {
        let path = self.path(&file);
        let message = match Errno::from_io_error(&error) {
            _ if is_full(&error) => return Err(error),
            Some(Errno::IO | Errno::ROFS | Errno::NOTCONN) => return Err(error),
            Some(Errno::EXIST) => format!(
                "{path} exists with other content, and was left unchanged. Move it away, or use an empty directory"
            ),
            Some(Errno::NOTDIR | Errno::LOOP) => format!(
                "a file or symbolic link is in the way of {path}. Move it away, or use an empty directory"
            ),
            _ => format!("cannot write {path}: {error}"),
        };
        self.discard(file, Some(Problem::new(ProblemKind::Target, message)))
    }
}

impl Sink for Files<'_> {
    type File = PendingFile;
    type Error = io::Error;

    fn begin(&mut self, object: &Object) -> io::Result<Option<PendingFile>> {
        self.files_started += 1;
        self.output.copied(0);
        let mut file = PendingFile::of(object, self.files_started);
        match self.prepare(&mut file) {
            Ok(is_needed) => Ok(is_needed.then_some(file)),
            Err(error) => self.fail_file(file, error).map(|()| None),
        }
    }

    fn write(&mut self, file: &mut PendingFile, offset: u64, bytes: Bytes) -> io::Result<()> {
        self.output.copied(bytes.len());
        if file.error.is_none() {
            file.error = self.write_or_compare(file, offset, &bytes).err();
        }
        file.error.take_if(|error| is_full(error)).map_or_else(|| self.publish_if_due(), Err)
    }

    fn finish(&mut self, mut file: PendingFile) -> io::Result<()> {
        if file.error.is_none() && !file.exists {
            let modified = UNIX_EPOCH + Duration::from_millis(file.modified_ms);
            // Ignore a failure to set the time: FAT and SMB mounts of another user refuse it, but the content is intact.
            file.error = self.handle(&file).map(|handle| drop(handle.set_modified(modified))).err();
        }
        self.open = None;
        match file.error.take() {
            Some(error) => self.fail_file(file, error)?,
            None => self.unsynced.push(file),
        }
        self.output.unsynced = self.unsynced.len() as u64;
        self.publish_if_due()
    }

    fn discard(&mut self, file: PendingFile, problem: Option<Problem>) -> io::Result<()> {
        self.open = None;
        self.temp_dir.remove(&file.number.to_string())?;
        problem.map_or(Ok(()), |problem| self.report(problem.of(file.name)))
    }

    fn report(&mut self, problem: Problem) -> io::Result<()> {
        self.problems.write_all(format!("{}\n", self.output.problem(problem)).as_bytes())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.publish()
    }

    fn searching(&mut self, bytes: u64) {
        self.output.searching(bytes);
    }
}
