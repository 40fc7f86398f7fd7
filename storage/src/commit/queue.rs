//! The commit queue, and the writer task that groups waiting jobs into batches.

use super::job::{CommitError, Job, Outcome};
use super::stats::StatsSnapshot;
use super::watchers::Watchers;
use super::writer::{EpochSource, QueuedJob, Writer};
use crate::blocks::IndexObserver;
use crate::k2v::K2v;
use crate::limits::DEFAULT_LEAF_INDEX_ROWS;
use crate::meta::{Batch, Engine};
use crate::tables::Tables;
use hayloft_common::env::Env;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{Semaphore, mpsc, oneshot};

/// Durability, and the limits of the queue and of each batch.
#[derive(Clone, Debug)]
pub struct Config {
    /// Sync before replying (`metadata_fsync`). If off, a power cut may lose the last seconds of writes on each affected node.
    pub fsync: bool,
    /// The maximum number of queued jobs.
    pub queue: usize,
    /// The maximum total size of the jobs that are queued or being written.
    pub queue_bytes: usize,
    /// The maximum number of jobs in one batch.
    pub batch_jobs: usize,
    /// A batch takes no further jobs once it has reached this size.
    pub batch_bytes: usize,
    /// The row count at which a fingerprint leaf is indexed (`tables::leaf_index`). With 1, small tables use the index too.
    pub leaf_index_rows: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            fsync: true,
            queue: 1024,
            queue_bytes: 16 << 20,
            batch_jobs: 256,
            batch_bytes: 4 << 20,
            leaf_index_rows: DEFAULT_LEAF_INDEX_ROWS,
        }
    }
}

/// A handle for submitting writes. Cheap to clone. The writer task stops when all clones are dropped and the queue is empty.
#[derive(Clone)]
pub struct CommitQueue {
    jobs: mpsc::Sender<QueuedJob>,
    bytes: Arc<Semaphore>,
    max_bytes: usize,
    stats: Arc<Mutex<StatsSnapshot>>,
    k2v: Arc<K2v>,
    watchers: Arc<Watchers>,
}

impl CommitQueue {
    /// Starts the writer task. There must be only one per engine.
    pub fn start(
        env: &Env,
        engine: Arc<dyn Engine>,
        tables: Tables,
        config: Config,
        epoch: EpochSource,
    ) -> Self {
        Self::start_observed(env, engine, tables, config, epoch, None)
    }

    /// As [`CommitQueue::start`], and reports the changes of the block index to `index_observer`.
    pub fn start_observed(
        env: &Env,
        engine: Arc<dyn Engine>,
        tables: Tables,
        config: Config,
        epoch: EpochSource,
        index_observer: Option<Arc<dyn IndexObserver>>,
    ) -> Self {
        let (jobs, waiting) = mpsc::channel(config.queue.max(1));
        let max_bytes = config.queue_bytes.clamp(1, u32::MAX as usize >> 4);
        let stats = Arc::new(Mutex::new(StatsSnapshot::default()));
        let k2v = Arc::new(K2v::new(env.clone()));
        let watchers = Arc::new(Watchers::default());
        let writer = Writer {
            engine,
            tables: tables.with_leaf_index_rows(config.leaf_index_rows),
            fsync: false,
            now_ms: 0,
            epoch,
            stats: stats.clone(),
            k2v: k2v.clone(),
            watchers: watchers.clone(),
            index_observer,
        };
        env.spawn("commit", write_batches(env.clone(), writer, config, waiting));
        Self { jobs, bytes: Arc::new(Semaphore::new(max_bytes)), max_bytes, stats, k2v, watchers }
    }

    /// The K2V change log and watchers, which are updated when items are committed.
    pub fn k2v(&self) -> &Arc<K2v> {
        &self.k2v
    }

    pub fn watchers(&self) -> &Arc<Watchers> {
        &self.watchers
    }

    /// Queues `job` and waits until it is durable. Once queued it is carried out even if the caller goes away.
    #[tracing::instrument(level = "debug", name = "commit", skip_all)]
    pub async fn submit(&self, job: Job) -> Result<Outcome, CommitError> {
        // A job larger than the whole budget takes all of it, so that it runs alone instead of waiting forever.
        let bytes = job.bytes().clamp(1, self.max_bytes) as u32;
        let permit = self.bytes.clone().acquire_many_owned(bytes).await.map_err(|_| CommitError::Stopped)?;
        let (result_sender, outcome) = oneshot::channel();
        let waiting = QueuedJob { job, result_sender, permit };
        self.jobs.send(waiting).await.map_err(|_| CommitError::Stopped)?;
        outcome.await.map_err(|_| CommitError::Stopped)?
    }

    /// Waits until every job that is being written now, or was queued before, is durable or refused.
    pub async fn barrier(&self) -> Result<(), CommitError> {
        self.submit(Job::entries(Batch::new())).await.map(drop)
    }

    pub fn stats(&self) -> StatsSnapshot {
        *self.stats.lock()
    }
}

/// The writer task. Each batch is written by a copy of `template` with its own `now_ms` and `fsync`.
async fn write_batches(env: Env, template: Writer, config: Config, mut waiting: mpsc::Receiver<QueuedJob>) {
    while let Some(first) = waiting.recv().await {
        let mut bytes = first.job.bytes();
        let mut group = vec![first];
        while group.len() < config.batch_jobs && bytes < config.batch_bytes {
            let Ok(next) = waiting.try_recv() else { break };
            bytes += next.job.bytes();
            group.push(next);
        }
        let writer = Writer { now_ms: env.wall_millis(), ..template.clone() };
        // `work` is dropped unfinished only when the node stops. That closes the reply channels, so callers get `Stopped`.
        let fsync = config.fsync;
        let work = move || {
            // Jobs that need no sync go first, so that they do not wait for one.
            let (unsynced, others): (Vec<_>, Vec<_>) =
                group.into_iter().partition(|waiting| waiting.job.skips_sync);
            writer.write(unsynced);
            Writer { fsync, ..writer }.write(others);
        };
        if env.run_blocking(work).await.is_err() {
            return;
        }
    }
}
