//! The metadata engine on fjall: an LSM tree per keyspace behind one journal. The only module that knows
//! fjall; `storage/docs/fjall.md` lists its workarounds.
//!
//! A commit appends one journal record. A durable commit then calls fdatasync on the journal, which also covers all earlier
//! records. (A new journal is preallocated, so that sync writes only the record. A journal that was reopened after a
//! restart grows with each record, and its syncs are slower.) Rows are flushed from memory to tables by fjall's own threads. Details (inline data,
//! block lists) are kept in blob files, apart from the tree, so that compaction does not copy them at each level.
//!
//! fjall's background threads publish their work through the same sequence number as batches, which also exposes the part of a batch that is already
//! in the memtables. A snapshot opened at that moment sees a partial batch, and may see more of it later. While a batch is being written, snapshots
//! are therefore clones of a snapshot that was opened before the batch began.
//!
//! After a flush or compaction, the engine syncs its table list under a lock that blocks all reads and writes of the keyspace: for milliseconds, or
//! seconds on a busy disk. Replicas receive the same rows, so equal memtables would fill together and stall all replicas at once. Each node therefore
//! has its own memtable size ([`Config::for_node`]).

use super::key::check_key;
use super::{
    Batch, Direction, Engine, Identity, KeyRange, MetaError, Snapshot, Space, SpaceStats, Stats, View,
    Visitor, format,
};
pub use config::Config;
use error::engine_error;
use files::HeldFiles;
use upkeep::Blobs;
use view::FjallView;
mod blobs;
mod config;
#[cfg(test)]
mod defects;
mod error;
mod files;
mod foreign;
mod journals;
mod spin;
mod upkeep;
mod view;

use bytes::Bytes;
use fjall::{AbstractTree as _, Database, Keyspace, PersistMode};
use parking_lot::{Mutex, RwLock};
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The attempts, and the delay between them, to open a locked directory. The previous engine may still be closing.
const OPEN_ATTEMPTS: (u32, std::time::Duration) = (10, std::time::Duration::from_millis(50));
/// fjall's smallest journal limit.
const MIN_JOURNAL: u64 = 64 << 20;

/// The fjall engine. It holds the directory's lock from opening until it is dropped.
pub struct FjallEngine {
    db: Database,
    spaces: Arc<Vec<Keyspace>>,
    path: PathBuf,
    /// The journals' space at a sequence number and a journal count. It is cached so that an idle disk is not woken.
    allocated_journals: Mutex<((u64, usize), u64)>,
    files: HeldFiles,
    /// Each keyspace's blob sizes at its last compaction.
    blobs_at_compaction: Vec<Mutex<Blobs>>,
    /// Keyspaces that were not there when the directory was opened.
    created: Vec<Space>,
    /// The corruption found when the directory was opened, if any.
    damage: Option<String>,
    /// The configured journal limit. Above twice this size, `remove_obsolete_files` forces flushes to release journals.
    journal_bytes: u64,
    /// A file that is created when a write fails, so that the next start marks the metadata as untrusted.
    failure_flag: PathBuf,
    poisoned: AtomicBool,
    /// Whether there are batches that were not synced.
    unsynced: AtomicBool,
    /// Serializes batch writes.
    writing: Mutex<()>,
    /// The state before the batch that is being written.
    before: RwLock<Option<fjall::Snapshot>>,
    /// The directory lock, held from before the engine opens. Released last.
    _directory_lock: Option<File>,
}

impl FjallEngine {
    /// Opens or creates the directory and checks its owner (see [`format::claim`]). Marks the metadata as untrusted if it may be incomplete
    /// ([`format::mark_untrusted`]).
    pub fn open(config: &Config, identity: &Identity) -> Result<Self, MetaError> {
        Self::claim(Self::open_unclaimed(config)?, identity)
    }

    /// Opens a private copy of any node's directory. It must be a copy, because opening writes to it.
    pub fn open_copy(path: &Path) -> Result<Self, MetaError> {
        let engine = Self::open_unclaimed(&Config::new(path))?;
        match format::owner(&engine)? {
            Some(owner) => Self::claim(engine, &owner),
            None => Ok(engine),
        }
    }

    fn claim(engine: Self, identity: &Identity) -> Result<Self, MetaError> {
        format::claim(&engine, identity)?;
        for space in format::lost_keyspaces(&engine, &engine.created)? {
            format::mark_untrusted(&engine, &format!("the tables of `{}` are missing", space.name()))?;
            if space == Space::BlockIndex {
                engine.commit(Batch::of_delete(Space::Node, format::INDEX_KEY), true)?;
            }
        }
        if let Some(damage) = &engine.damage {
            format::mark_untrusted(&engine, damage)?;
        }
        let failed = io_error("checking for an earlier write failure");
        if engine.failure_flag.try_exists().map_err(&failed)? {
            format::mark_untrusted(&engine, "a write failed before the last start")?;
            std::fs::remove_file(&engine.failure_flag).map_err(&failed)?;
        }
        Ok(engine)
    }

    /// Opens or creates the directory without checking its owner.
    pub(crate) fn open_unclaimed(config: &Config) -> Result<Self, MetaError> {
        let directory_lock = lock_directory(&config.path)?;
        foreign::move_aside(&config.path)
            .map_err(io_error("moving another program's files out of the database"))?;
        let damage = journals::repair(&config.path).map_err(|error| error.in_directory(&config.path))?;
        let failed = |e| open_error(&config.path, e);
        spin::prevent();
        let db = Database::builder(&config.path)
            .cache_size(config.cache_bytes)
            .max_cached_files(Some(config.open_files))
            .max_journaling_size(config.journal_bytes.max(MIN_JOURNAL))
            .worker_threads(config.workers.max(1))
            .open()
            .map_err(failed)?;
        let (mut spaces, mut created) = (Vec::with_capacity(Space::COUNT), Vec::new());
        for space in Space::ALL {
            if !db.keyspace_exists(space.name()) {
                created.push(space);
            }
            spaces.push(db.keyspace(space.name(), || config.options_of(space)).map_err(failed)?);
        }
        let blobs_at_compaction =
            spaces.iter().map(|space| Mutex::new(Blobs { dead: 0, ..Blobs::of(space) })).collect();
        Ok(Self {
            db,
            spaces: Arc::new(spaces),
            path: config.path.clone(),
            allocated_journals: Mutex::default(),
            files: HeldFiles::default(),
            blobs_at_compaction,
            created,
            damage,
            journal_bytes: config.journal_bytes.max(MIN_JOURNAL),
            failure_flag: config.path.with_extension("failed"),
            poisoned: AtomicBool::new(false),
            unsynced: AtomicBool::new(false),
            writing: Mutex::default(),
            before: RwLock::default(),
            _directory_lock: directory_lock,
        })
    }

    fn space(&self, space: Space) -> &Keyspace {
        &self.spaces[space.index()]
    }

    /// Disables writes after a failed one, which leaves the journal in an unknown state.
    ///
    /// After an I/O error it also creates `failure_flag`, because the page cache may serve data that never reached the disk, even to the next
    /// process. A full disk needs no flag, since the write fails before the sync. Nor does a failed flush, whose data is still in the journal.
    fn poison(&self, operation: &'static str, error: fjall::Error) -> MetaError {
        let clean_failures =
            [ErrorKind::StorageFull, ErrorKind::QuotaExceeded, ErrorKind::ReadOnlyFilesystem];
        let is_in_doubt = matches!(&error, fjall::Error::Io(e) if !clean_failures.contains(&e.kind()));
        if !self.poisoned.swap(true, Ordering::AcqRel)
            && is_in_doubt
            && let Err(error) = std::fs::write(&self.failure_flag, operation)
        {
            tracing::error!(%error, path = %self.failure_flag.display(), "cannot record that a write failed");
        }
        engine_error(operation, error)
    }

    /// The size of the journals on disk. An unreadable file is reported as 0 and logged.
    fn journal_bytes(&self) -> u64 {
        self.db.journal_disk_space().unwrap_or(0)
    }

    fn release_files(&self) -> Result<(), MetaError> {
        // The engine's automatic compactions also drop blob files.
        self.files.hold_blobs(self.space(Space::Detail));
        // The engine releases unused tree versions whenever it starts a flush of any keyspace.
        self.files.release(&self.db, &self.spaces, || {
            self.commit(upkeep::no_op_deletes(&[Space::Node]), false)?;
            upkeep::flush_memtables(std::slice::from_ref(self.space(Space::Node)))
        })
    }

    /// Starts flushing every keyspace, after which fjall deletes all journals but the active one.
    fn release_journals(&self) -> Result<(), MetaError> {
        self.commit(upkeep::no_op_deletes(&Space::ALL), false)?;
        upkeep::flush_memtables(&self.spaces)
    }

    /// Stores a key's present value again. The lock keeps that from undoing a concurrent write.
    fn rewrite_value(&self, keyspace: &Keyspace, key: &[u8]) -> Result<(), MetaError> {
        let _guard = self.writing.lock();
        self.check_writable()?;
        let Some(value) = keyspace.get(key).map_err(|e| engine_error("a read", e))? else { return Ok(()) };
        keyspace.insert(key, value).map_err(|e| self.poison("a write", e))
    }

    fn check_writable(&self) -> Result<(), MetaError> {
        if self.is_poisoned() { Err(MetaError::Poisoned) } else { Ok(()) }
    }
}

impl View for FjallEngine {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, MetaError> {
        check_key(key)?;
        let value = self.space(space).get(key).map_err(|e| engine_error("a read", e))?;
        Ok(value.map(Bytes::from))
    }

    fn scan(
        &self,
        space: Space,
        range: &KeyRange,
        direction: Direction,
        visit: &mut Visitor<'_>,
    ) -> Result<(), MetaError> {
        self.snapshot().scan(space, range, direction, visit)
    }
}

impl Engine for FjallEngine {
    fn commit(&self, batch: Batch, durable: bool) -> Result<(), MetaError> {
        self.check_writable()?;
        batch.check_keys()?;
        if batch.is_empty() {
            return if durable { self.sync() } else { Ok(()) };
        }
        let mode = if durable { PersistMode::SyncData } else { PersistMode::Buffer };
        let mut write = self.db.batch().durability(Some(mode));
        for (space, key, value) in batch.into_ops() {
            match value {
                Some(value) => write.insert(self.space(space), key, value),
                None => write.remove(self.space(space), key),
            }
        }
        let _guard = self.writing.lock();
        *self.before.write() = Some(self.db.snapshot());
        let written = write.commit();
        *self.before.write() = None;
        self.unsynced.store(!durable, Ordering::Release);
        written.map_err(|e| self.poison("a write or its sync", e))
    }

    fn sync(&self) -> Result<(), MetaError> {
        let _guard = self.writing.lock();
        self.check_writable()?;
        if !self.unsynced.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        self.db.persist(PersistMode::SyncData).map_err(|e| self.poison("a sync", e))
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        // Hold the lock while opening a snapshot, so that no batch can begin meanwhile.
        let before = self.before.read();
        let snapshot = before.as_ref().map_or_else(|| self.db.snapshot(), Clone::clone);
        Arc::new(FjallView { snapshot, spaces: self.spaces.clone() })
    }

    fn compact(&self, space: Space) -> Result<(), MetaError> {
        upkeep::compact(&self.db, self.space(space), &self.files, || {
            *self.blobs_at_compaction[space.index()].lock() = Blobs::of(self.space(space));
            self.release_files()
        })
    }

    fn erase_dead_values(&self, max_bytes: u64) -> Result<bool, MetaError> {
        let keyspace = self.space(Space::Detail);
        let (files, is_all) = blobs::files_with_dead_values(keyspace, max_bytes);
        if !files.is_empty() {
            for key in blobs::keys_in(keyspace, &files) {
                self.rewrite_value(keyspace, &key?)?;
            }
            // The first compaction finds that the files are entirely dead, and the second drops them.
            self.compact(Space::Detail)?;
            self.compact(Space::Detail)?;
        }
        Ok(is_all)
    }

    fn replace_journal(&self) -> Result<(), MetaError> {
        upkeep::replace_journal(&self.spaces, |batch| self.commit(batch, true))
    }

    fn remove_obsolete_files(&self) -> Result<(), MetaError> {
        self.release_files()?;
        if self.journal_bytes() <= 2 * self.journal_bytes {
            return Ok(());
        }
        self.release_journals()
    }

    fn prepare_restart(&self) -> Result<(), MetaError> {
        if self.db.journal_count() > 1 {
            self.release_journals()?;
            upkeep::wait(|| self.db.journal_count() == 1);
        }
        Ok(())
    }

    fn stats(&self) -> Stats {
        let spaces = Space::ALL
            .into_iter()
            .map(|space| SpaceStats {
                space,
                entries: self.space(space).approximate_len() as u64,
                bytes: self.space(space).disk_space(),
                removals: self.space(space).tree.tombstone_count(),
                dead_bytes: self.space(space).fragmented_blob_bytes(),
                unexamined_bytes: Blobs::of(self.space(space))
                    .since(*self.blobs_at_compaction[space.index()].lock()),
            })
            .collect();
        Stats { spaces, journal_bytes: self.journal_bytes(), memtable_bytes: self.db.write_buffer_size() }
    }

    fn unflushed_bytes(&self) -> u64 {
        self.db.write_buffer_size()
    }

    fn compaction_bytes(&self, space: Space) -> u64 {
        upkeep::compaction_bytes(self.space(space))
    }

    fn allocated_bytes(&self) -> u64 {
        let state = (self.db.seqno(), self.db.journal_count());
        let mut journals = self.allocated_journals.lock();
        if journals.0 != state {
            *journals = (state, journals::allocated_bytes(&self.path));
        }
        journals.1 + self.spaces.iter().map(Keyspace::disk_space).sum::<u64>()
    }

    fn is_poisoned(&self) -> bool {
        self.poisoned.load(Ordering::Acquire)
    }
}

fn io_error(operation: &'static str) -> impl Fn(std::io::Error) -> MetaError {
    move |error| MetaError::Io { operation, reason: error.to_string() }
}

/// Locks the directory against other processes, including earlier releases, which lock a file in it as fjall does.
#[expect(clippy::disallowed_methods, reason = "locks, not data")]
fn lock_directory(path: &Path) -> Result<Option<File>, MetaError> {
    let failed = io_error("locking the directory");
    std::fs::create_dir_all(path).map_err(&failed)?;
    let lock = |file: &File| {
        for _ in 0..OPEN_ATTEMPTS.0 {
            match file.try_lock() {
                Err(TryLockError::WouldBlock) => std::thread::sleep(OPEN_ATTEMPTS.1),
                Ok(()) => return Ok(true),
                // Some file systems can't lock directories.
                Err(TryLockError::Error(_)) => return Ok(false),
            }
        }
        Err(MetaError::Locked { path: path.to_owned() })
    };
    let directory = File::open(path).map_err(&failed)?;
    let is_held = lock(&directory)?;
    match File::open(path.join("lock")) {
        Ok(file) => lock(&file).map(drop)?,
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(failed(error)),
    }
    Ok(is_held.then_some(directory))
}

fn open_error(path: &Path, error: fjall::Error) -> MetaError {
    match error {
        fjall::Error::Locked => MetaError::Locked { path: path.to_owned() },
        fjall::Error::InvalidVersion(found) => MetaError::UnknownEngineFormat {
            path: path.to_owned(),
            found: found.map_or_else(|| "unknown".to_owned(), |v| format!("{v:?}")),
        },
        other => engine_error("opening the directory", other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::conformance;
    use hayloft_common::id::{ClusterId, NodeId};
    use std::time::Duration;

    const IDENTITY: Identity = Identity { cluster: ClusterId([1; 16]), node: NodeId([2; 32]) };

    fn small_config(path: &Path) -> Config {
        // The smallest memtables, to force frequent flushes.
        Config { cache_bytes: 1 << 20, memtable_bytes: 1, workers: 1, ..Config::new(path) }
    }

    #[test]
    fn fjall_passes_the_conformance_suite() {
        conformance::run(|| {
            let dir = tempfile::tempdir().unwrap();
            let reopen = move || {
                Box::new(FjallEngine::open_unclaimed(&small_config(dir.path())).unwrap()) as Box<dyn Engine>
            };
            Box::new(reopen)
        });
    }

    #[test]
    fn a_full_scan_keeps_no_later_memtable() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open_unclaimed(&small_config(dir.path())).unwrap();
        let queue = engine.space(Space::Queue);
        let write_and_flush = || {
            let memtable = Arc::downgrade(&queue.tree.active_memtable());
            engine.commit(Batch::of_put(Space::Queue, "key", "value"), false).unwrap();
            queue.rotate_memtable_and_wait().unwrap();
            memtable
        };
        write_and_flush();
        let _scan = engine.snapshot().full_scan();
        let [current, later] = [write_and_flush(), write_and_flush()];
        // fjall frees memtables during later flushes.
        assert!((0..100).map(|_| write_and_flush()).any(|_| later.strong_count() == 0));
        assert!(current.strong_count() > 0);
    }

    /// Simulates a directory from a release that predates conditional writes.
    #[test]
    fn missing_newer_keyspace_is_created_on_open() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(&small_config(dir.path()), &IDENTITY).unwrap();
        engine.commit(Batch::of_put(Space::Queue, "key", "value"), true).unwrap();
        engine.db.delete_keyspace(engine.space(Space::Promise).clone()).unwrap();
        drop(engine);
        let engine = FjallEngine::open(&small_config(dir.path()), &IDENTITY).unwrap();
        assert_eq!(engine.get(Space::Queue, b"key").unwrap().as_deref(), Some(&b"value"[..]));
        engine.commit(Batch::of_put(Space::Promise, "key", "value"), true).unwrap();
        assert!(engine.get(Space::Promise, b"key").unwrap().is_some());
    }

    #[test]
    fn possibly_incomplete_directory_is_marked_untrusted_once() {
        let dir = tempfile::tempdir().unwrap();
        let config = small_config(&dir.path().join("db"));
        let open = || FjallEngine::open(&config, &IDENTITY).unwrap();
        let untrusted_reason = |engine: &FjallEngine| engine.get(Space::Node, format::UNTRUSTED_KEY).unwrap();
        let engine = open();
        let tables = engine.space(Space::Detail).path().to_owned();
        assert_eq!(untrusted_reason(&engine), None);
        engine.poison("a test", fjall::Error::Io(std::io::Error::other("a test")));
        drop(engine);
        let engine = open();
        assert!(untrusted_reason(&engine).is_some());
        engine.commit(Batch::of_delete(Space::Node, format::UNTRUSTED_KEY), true).unwrap();
        drop(engine);
        assert_eq!(untrusted_reason(&open()), None);
        std::fs::remove_file(tables.join("current")).unwrap();
        let engine = open();
        assert!(String::from_utf8_lossy(&untrusted_reason(&engine).unwrap()).contains("detail"));
    }

    #[test]
    fn a_second_opening_and_another_node_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let engine = FjallEngine::open(&small_config(dir.path()), &IDENTITY).unwrap();
        assert!(matches!(
            FjallEngine::open(&small_config(dir.path()), &IDENTITY),
            Err(MetaError::Locked { .. })
        ));
        drop(engine);
        let other = Identity { node: NodeId([3; 32]), ..IDENTITY };
        assert!(matches!(
            FjallEngine::open(&small_config(dir.path()), &other),
            Err(MetaError::OtherNode { .. })
        ));
        FjallEngine::open(&small_config(dir.path()), &IDENTITY).unwrap();
    }

    #[test]
    fn a_directory_of_another_engine_version_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        drop(FjallEngine::open_unclaimed(&small_config(dir.path())).unwrap());
        std::fs::write(dir.path().join("version"), b"FJL\x09").unwrap();
        assert!(matches!(
            FjallEngine::open_unclaimed(&small_config(dir.path())),
            Err(MetaError::UnknownEngineFormat { .. })
        ));
    }

    /// Replicas receive the same rows. While one flushes, the others must stay responsive.
    #[test]
    fn replicas_do_not_flush_memtables_at_the_same_time() {
        let open = |node: NodeId| {
            let dir = tempfile::tempdir().unwrap();
            let config = Config { memtable_bytes: 4 << 20, ..small_config(dir.path()) }.for_node(&node);
            (FjallEngine::open(&config, &Identity { node, ..IDENTITY }).unwrap(), config, dir)
        };
        let replicas = [open(NodeId([0; 32])), open(NodeId([255; 32]))];
        let space = Space::ALL.into_iter().find(|space| space.is_busy()).unwrap();
        // Enough to fill only the smaller memtable.
        let bytes = replicas[0].1.memtable_of(space) * 5 / 4;
        assert!(bytes < replicas[1].1.memtable_of(space));
        for (engine, ..) in &replicas {
            for key in 0..=bytes / 1000 {
                let batch = Batch::of_put(space, key.to_be_bytes().to_vec(), vec![7; 1000]);
                engine.commit(batch, false).unwrap();
            }
        }
        let is_written = |engine: &FjallEngine| engine.space(space).disk_space() > 0;
        while !is_written(&replicas[0].0) {
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(!is_written(&replicas[1].0));
    }
}
