//! Metadata snapshots for disaster recovery, taken by `hayloft meta snapshot` or on a schedule.
//!
//! A snapshot is a directory with its own database (`db`, which replaces the node's on restore) and the node's key and roster. It is a consistent
//! state of the running engine, and gets its final name only when complete and synced. The engine cannot share files between databases, so each
//! snapshot is a full copy. The last two are kept.
//!
//! A snapshot is marked as untrusted, because it may lack later acknowledged writes. A node restored from it serves a partition only after pulling
//! its rows again from a quorum of the other nodes, if there are any. If those are lost too, an operator can accept the local data as complete
//! (`hayloft meta trust`).
//!
//! In a replicated cluster, a snapshot is the *last* resort: a node that lost its metadata refills an empty database from the other replicas, which
//! are up to date (`deploy/docs/disaster-recovery.md`).

use crate::budget::reserve_of;
use crate::disk::{Disk as _, RealDisk};
use crate::meta::fjall::{self, FjallEngine};
use crate::meta::format::{INDEX_KEY, UNTRUSTED_KEY};
use crate::meta::{self, Batch, Engine, MetaError, Space};
use hayloft_common::env::Env;
use hayloft_proto_rpc::message::operate::SnapshotTaken;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Snapshots kept; older ones are removed when a new one is complete.
const MAX_SNAPSHOTS: usize = 2;
/// The name suffix of an unfinished snapshot.
const UNFINISHED: &str = ".unfinished";

/// Why a snapshot was not taken.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("a snapshot is already in progress")]
    Busy,
    #[error("{what} {path}: {source}; check its permissions and free space")]
    Io { what: &'static str, path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Meta(#[from] MetaError),
    #[error(
        "not enough free space for a snapshot in {path}: it may need {needed} bytes, and {available} are available beyond the \
         metadata's reserve; set metadata_snapshots_dir to another file system, or free some space"
    )]
    NoSpace { path: PathBuf, needed: u64, available: u64 },
    #[error("the node is stopping")]
    Stopping,
}

/// Creates and prunes the snapshots in a directory.
pub struct Snapshots {
    dir: PathBuf,
    /// The paths of the node's key and roster, which are copied into each snapshot.
    key: PathBuf,
    roster: PathBuf,
    in_progress: tokio::sync::Mutex<()>,
    count: AtomicUsize,
    bytes: AtomicU64,
}

impl Snapshots {
    /// Snapshots in `dir` (made when the first is taken), with a copy of the node's key and roster.
    pub fn new(dir: PathBuf, key: PathBuf, roster: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            dir,
            key,
            roster,
            in_progress: tokio::sync::Mutex::new(()),
            count: AtomicUsize::new(0),
            bytes: AtomicU64::new(0),
        })
    }

    /// Takes a snapshot. Its name is the wall clock time in milliseconds, raised above the previous snapshot's if the clock is behind.
    pub async fn take(
        self: &Arc<Self>,
        env: &Env,
        engine: &Arc<dyn Engine>,
    ) -> Result<SnapshotTaken, SnapshotError> {
        let _guard = self.in_progress.try_lock().map_err(|_| SnapshotError::Busy)?;
        let (this, engine, now) = (self.clone(), engine.clone(), env.wall_millis());
        let taken = env.run_blocking(move || {
            let last = this.complete()?.last().map_or(0, |(taken_ms, _)| *taken_ms);
            let taken = this.write(&*engine, &now.max(last + 1).to_string());
            if taken.is_err() {
                // A partial copy only wastes space.
                this.remove_unfinished()?;
            }
            taken
        });
        taken.await.map_err(|_| SnapshotError::Stopping)?
    }

    fn write(&self, engine: &dyn Engine, name: &str) -> Result<SnapshotTaken, SnapshotError> {
        let unfinished = self.dir.join(format!("{name}{UNFINISHED}"));
        self.remove_unfinished()?;
        std::fs::create_dir_all(&unfinished).map_err(io("cannot create", &unfinished))?;
        self.check_free_space(engine)?;
        let scan = engine.snapshot().full_scan();
        let copy = FjallEngine::open_unclaimed(&fjall::Config::new(unfinished.join("db")))?;
        let entries = meta::copy::from_scan(scan, &copy)?;
        let mut untrusted_batch = Batch::new();
        untrusted_batch.put(Space::Node, UNTRUSTED_KEY, name.to_owned());
        // Blocks move after the snapshot, so a node that starts on it must rebuild its index.
        untrusted_batch.delete(Space::Node, INDEX_KEY);
        copy.commit(untrusted_batch, true)?;
        drop(copy);
        for (original, name) in [(&self.key, "node_key.pem"), (&self.roster, "roster")] {
            let copy = unfinished.join(name);
            if original.exists() {
                std::fs::copy(original, &copy)
                    .and_then(|_| sync(&copy))
                    .map_err(io("cannot write", &copy))?;
            }
        }
        sync(&unfinished).map_err(io("cannot sync", &unfinished))?;
        let path = self.dir.join(name);
        std::fs::rename(&unfinished, &path).map_err(io("cannot rename the snapshot to", &path))?;
        sync(&self.dir).map_err(io("cannot sync", &self.dir))?;
        self.remove_old()?;
        let bytes = directory_size(&path).map_err(io("cannot read", &path))?;
        Ok(SnapshotTaken { path: path.display().to_string(), bytes, entries })
    }

    /// Fails if the snapshot might fill the file system, which would also stop the node's writes.
    fn check_free_space(&self, engine: &dyn Engine) -> Result<(), SnapshotError> {
        let space =
            RealDisk::new(&self.dir).space().map_err(io("cannot read the free space of", &self.dir))?;
        let needed = engine.stats().bytes();
        let available = space.available.saturating_sub(reserve_of(space.total));
        if needed <= available {
            return Ok(());
        }
        Err(SnapshotError::NoSpace { path: self.dir.clone(), needed, available })
    }

    /// Complete snapshots, oldest first, with their timestamps in milliseconds.
    pub(crate) fn complete(&self) -> Result<Vec<(u64, PathBuf)>, SnapshotError> {
        let mut found = Vec::new();
        for path in self.list()? {
            let taken_ms = path.file_name().and_then(|name| name.to_str()).and_then(|name| name.parse().ok());
            found.extend(taken_ms.map(|taken_ms: u64| (taken_ms, path)));
        }
        found.sort();
        self.count.store(found.len().min(MAX_SNAPSHOTS), Ordering::Relaxed);
        let sizes = found.iter().rev().take(MAX_SNAPSHOTS).filter_map(|(_, path)| directory_size(path).ok());
        self.bytes.store(sizes.sum(), Ordering::Relaxed);
        Ok(found)
    }

    /// As [`Self::count`], for their space.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// How many snapshots were kept at the last call of [`Self::complete`]. Does no I/O.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    fn list(&self) -> Result<Vec<PathBuf>, SnapshotError> {
        match hayloft_common::file::list_own(&self.dir) {
            Ok(entries) => Ok(entries.iter().map(std::fs::DirEntry::path).collect()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(io("cannot list", &self.dir)(error)),
        }
    }

    fn remove_unfinished(&self) -> Result<(), SnapshotError> {
        let unfinished = |path: &PathBuf| path.to_string_lossy().ends_with(UNFINISHED);
        for path in self.list()?.into_iter().filter(unfinished) {
            std::fs::remove_dir_all(&path).map_err(io("cannot remove", &path))?;
        }
        Ok(())
    }

    fn remove_old(&self) -> Result<(), SnapshotError> {
        let complete = self.complete()?;
        for (_, path) in complete.iter().rev().skip(MAX_SNAPSHOTS) {
            std::fs::remove_dir_all(path).map_err(io("cannot remove", path))?;
        }
        Ok(())
    }
}

/// The reason why `engine` may lack acknowledged writes, or `None` if it is trusted. For a restored snapshot, this is its time in milliseconds. For
/// other reasons, see [`crate::meta::format::mark_untrusted`].
pub fn untrusted_reason(engine: &dyn Engine) -> Result<Option<String>, MetaError> {
    Ok(engine.get(Space::Node, UNTRUSTED_KEY)?.map(|reason| String::from_utf8_lossy(&reason).into_owned()))
}

/// Clears the untrusted flag and the K2V log record. Call this once the restore has been durably handled.
pub fn clear_untrusted(engine: &dyn Engine) -> Result<(), MetaError> {
    engine.commit(Batch::of_deletes(Space::Node, [UNTRUSTED_KEY, crate::k2v::LOG_KEY]), true)
}

fn io(what: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> SnapshotError {
    let path = path.to_owned();
    move |source| SnapshotError::Io { what, path, source }
}

#[expect(clippy::disallowed_methods, reason = "snapshot files are outside the disk abstraction")]
fn sync(path: &Path) -> std::io::Result<()> {
    std::fs::File::open(path)?.sync_all()
}

fn directory_size(path: &Path) -> std::io::Result<u64> {
    let mut bytes = 0;
    for entry in hayloft_common::file::list_own(path)? {
        let meta = entry.metadata()?;
        // The journal is a sparse file.
        bytes +=
            if meta.is_dir() { directory_size(&entry.path())? } else { meta.len().min(meta.blocks() * 512) };
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::Identity;
    use crate::meta::View as _;
    use hayloft_common::id::NodeId;
    use std::time::Duration;

    fn block_on<T>(work: impl Future<Output = T>) -> T {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
    }

    #[test]
    fn two_newest_snapshots_are_kept_after_the_clock_goes_back() {
        let dir = tempfile::tempdir().unwrap();
        let engine: Arc<dyn Engine> =
            Arc::new(FjallEngine::open_unclaimed(&fjall::Config::new(dir.path().join("db"))).unwrap());
        let snapshots =
            Snapshots::new(dir.path().join("snapshots"), dir.path().join("none"), dir.path().join("roster"));
        let ahead = Env::real_with_clock_offset(86_400_000);
        let taken = [ahead, Env::real(), Env::real()]
            .map(|env| block_on(snapshots.take(&env, &engine)).unwrap().path);
        let remaining = snapshots.complete().unwrap().into_iter().map(|(_, path)| path.display().to_string());
        assert_eq!(remaining.collect::<Vec<_>>(), taken[1..]);
    }

    #[test]
    fn a_snapshot_matches_its_database_and_the_last_two_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity { cluster: hayloft_common::id::ClusterId([3; 16]), node: NodeId([1; 32]) };
        let engine: Arc<dyn Engine> =
            Arc::new(FjallEngine::open(&fjall::Config::new(dir.path().join("db")), &identity).unwrap());
        let put = |value: &str| {
            let mut batch = Batch::new();
            batch.put(Space::Node, "key", value.to_owned());
            batch.put(Space::Node, INDEX_KEY, "1");
            batch.put(Space::BlockIndex, "block", vec![7; 5000]);
            engine.commit(batch, true).unwrap();
        };
        std::fs::write(dir.path().join("key.pem"), "the key").unwrap();
        std::fs::write(dir.path().join("members"), "the roster").unwrap();
        let snapshots = Snapshots::new(
            dir.path().join("snapshots"),
            dir.path().join("key.pem"),
            dir.path().join("members"),
        );
        std::fs::create_dir_all(dir.path().join("snapshots/1.unfinished")).unwrap();
        let mut taken = Vec::new();
        for value in ["one", "two", "three"] {
            put(value);
            taken.push(block_on(snapshots.take(&Env::real(), &engine)).unwrap());
            std::thread::sleep(Duration::from_millis(2));
        }
        put("four");
        let remaining: Vec<String> =
            snapshots.complete().unwrap().into_iter().map(|(_, path)| path.display().to_string()).collect();
        assert_eq!(remaining, [taken[1].path.clone(), taken[2].path.clone()]);
        assert_eq!(snapshots.list().unwrap().len(), 2, "nothing unfinished is left");
        let last = Path::new(&taken[2].path);
        assert_eq!(std::fs::read_to_string(last.join("node_key.pem")).unwrap(), "the key");
        assert_eq!(std::fs::read_to_string(last.join("roster")).unwrap(), "the roster");
        let copy = FjallEngine::open(&fjall::Config::new(last.join("db")), &identity).unwrap();
        assert_eq!(copy.get(Space::Node, b"key").unwrap().unwrap(), "three");
        assert_eq!(copy.get(Space::BlockIndex, b"block").unwrap().unwrap(), vec![7; 5000]);
        assert_eq!(untrusted_reason(&copy).unwrap().as_deref(), last.file_name().unwrap().to_str());
        assert_eq!(copy.get(Space::Node, INDEX_KEY).unwrap(), None, "a start rebuilds the index");
        clear_untrusted(&copy).unwrap();
        assert_eq!((untrusted_reason(&copy).unwrap(), untrusted_reason(&*engine).unwrap()), (None, None));
    }
}
