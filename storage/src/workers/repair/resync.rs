//! The "block resync" worker: processes the queue of blocks to check. It fetches missing blocks and releases unreferenced ones. A node's *share* of
//! a block is the part that it stores: the whole block, one erasure-coded fragment, or nothing.
//!
//! - A block with a live reference in a partition of this node, but no intact local copy, is fetched from the nearest node that has
//!   one, or rebuilt from fragments. The node stores its share, and never less than it had. The local copy is read to check it.
//!   Within a batch, the blocks with the fewest remaining copies come first.
//! - If many blocks are missing, they are fetched in the order of the source's disks (`read_ahead.rs`). Blocks *at risk*, of which another replica
//!   also lacks a whole copy, do not wait for that.
//! - A block without a live reference for `block_grace` is released: first its index entry, then its bytes.
//! - A lost block counts as lost data unless no object needs it, as with the only copy of a failed upload's block.
//! - A lost block leaves the queue once an operator has acknowledged its loss. It is searched for again whenever it is queued.
//! - Nothing is fetched for partitions that this node does not replicate. Their blocks are released only once the current replicas are complete.
//!
//! Failures are retried indefinitely with a backoff per block, and an entry stays queued until it is done. The worker reads the queue
//! repeatedly, in batches and in partition order. Apart from the queue, it only remembers the backoffs and which entries are waiting
//! for their grace period.

use super::read_ahead::Source;
use super::resync_order::{QUERY_DEADLINE, Ranked, holders, rank};
use super::resync_queue::{Action, Page, Task, forget_purged, read_page};
use super::resync_window::{FetchWindow, Slot, UNIT_BYTES};
use super::{former_members, missed_references, missing_blocks};
use crate::blocks::{BlockError, Location};
use crate::commit::Job;
use crate::limits::MAX_STORED_BLOCK;
use crate::meta::{KeyRange, Space};
use crate::node::Node;
use crate::tables::queue::{self, Entry};
use crate::tables::stored::Stored;
use crate::workers::background::BLOCK_RESYNC;
use crate::workers::support::block_copies::{self, discard_copy, free_stray, reinstate, release, store};
use crate::workers::support::block_fragments::{compress_rebuilt, has_shares, own_fragment};
use crate::workers::support::pull::read_blocking;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use hayloft_common::block;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::limits::{DEFAULT_BLOCK_SIZE, MAX_BLOCK_SIZE};
use hayloft_common::schema::TableId;
use hayloft_common::throttle::BandwidthLimiter;
use hayloft_common::times::TRANSFER_LIFETIME;
use hayloft_proto_rpc::message::block::ReportBlock;
use hayloft_proto_rpc::message::operate::BlockErrorInfo;
use hayloft_proto_rpc::quorum::QuorumError;
use hayloft_proto_rpc::quorum::distance;
use hayloft_proto_rpc::quorum::fetch::{self, Length};
use hayloft_proto_rpc::transport::body::Body;
use hayloft_proto_rpc::transport::flow_control::Direction::Download;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

/// The name by which the worker is woken when a block is queued.
pub const NAME: &str = BLOCK_RESYNC;
/// The longest and the shortest pause between passes over the queue. The shortest applies even after a wake-up.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// After a page of the queue in which nothing was finished, the worker pauses this many times as long as the page took.
const STALLED_FACTOR: u32 = 4;
/// Blocks released concurrently, so that one sync covers many. When lookups are slow, each takes a thread, whose allocator cache holds about 1 MB.
const PARALLEL_RELEASES: usize = 64;
/// The most entries remembered as waiting for their grace period.
const MAX_WAITING: usize = 300_000;
/// Fetches are weighted in units of this many bytes. A block of unknown size counts as an average one.
const FETCH_UNIT_BYTES: u64 = UNIT_BYTES as u64;
/// How long blocks are fetched in disk order before the worker returns to the queue.
const ORDERED_FETCH_TIME: Duration = Duration::from_secs(10);
/// Memory for blocks in flight or waiting for a batched fsync, in multiples of the minimum fetch window.
const MEMORY_BUDGET_FACTOR: usize = 8;
/// The time after which an abandoned put is assumed to have finished.
const ABANDONED_PUT_AGE: Duration = Duration::from_mins(1);

#[derive(Default)]
pub struct Resync(Mutex<State>);

#[derive(Default)]
struct State {
    /// Where the pass continues; `None` at the start.
    from: Option<Vec<u8>>,
    /// The shortest remaining delay among the entries skipped in this pass, measured when each entry was read.
    min_delay: Option<Duration>,
    seen: u64,
    /// Unreferenced blocks and when they were queued. They are not checked again until their grace period ends.
    waiting: BTreeMap<Hash, u64>,
    bandwidth: BandwidthLimiter,
    /// The moving average of block lengths, for blocks of unknown length.
    average_len: Option<u64>,
    /// The nodes that read ahead for this one.
    sources: Vec<Source>,
    /// Whether peers were asked to read ahead in this pass over the queue.
    has_read_ahead: bool,
    /// For each lost block of the current page, the former replicas that have it.
    offers: BTreeMap<Hash, Vec<NodeId>>,
    /// When to check next whether an operator has purged any lost blocks, which acknowledges their loss.
    next_purge_check: Duration,
}

impl Worker<Background> for Resync {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        if node.rows.plane().is_err() {
            return Ok(Next::After(IDLE_INTERVAL));
        }
        let (began, epoch) = (node.env.now(), node.control.cluster.layout().epoch);
        let mut page = self.read_page(background).await?;
        let read_time = node.env.now().saturating_sub(began);
        former_members::defer_needed_releases(node, &mut page.tasks).await;
        // A partition that has just returned to this node passed neither the check for a replica nor that for a former one.
        let is_outdated = node.control.cluster.layout().epoch != epoch;
        page.tasks.retain(|task| !is_outdated || !matches!(task.action, Action::Release { .. }));
        let first_missing =
            page.tasks.iter().find(|task| matches!(task.action, Action::Fetch(_))).map(|task| task.block);
        // At the machine's space limit, leave missing blocks queued, because they could not be stored after the download.
        let has_space = !node.blocks.store.space_limit().is_reached();
        page.tasks.retain(|task| has_space || !matches!(task.action, Action::Fetch(_)));
        self.repair_queue(background, &page).await?;
        let (next, ended) = self.record_progress(&page, report);
        let is_writable = first_missing.is_none_or(|block| node.blocks.store.preferred(&block).is_some());
        let reads_ahead = has_space && is_writable && self.reads_ahead(node, &page);
        let finished = self.run_tasks(background, page.tasks, reads_ahead, report).await?;
        if reads_ahead {
            self.fetch_in_order(background, report).await?;
            return Ok(Next::Again);
        }
        if ended {
            self.0.lock().has_read_ahead = false;
            self.free_strays(background, report).await;
            // Even an empty queue is slow to read while the engine keeps the deletion markers of many finished entries.
            tokio::time::sleep((read_time * STALLED_FACTOR).clamp(MIN_PAUSE, IDLE_INTERVAL)).await;
        } else if finished == 0 {
            // Backoffs and grace periods are remembered for only part of a long queue, so a full or isolated node would never pause.
            tokio::time::sleep((node.env.now().saturating_sub(began) * STALLED_FACTOR).min(IDLE_INTERVAL))
                .await;
        }
        Ok(next)
    }
}

impl Resync {
    async fn read_page(&self, background: &Arc<Background>) -> Result<Page, WorkerError> {
        let node = &background.node;
        let (now, now_ms) = (node.env.now(), node.env.wall_millis());
        let (from, waiting, is_purge_check_due) = {
            let mut state = self.0.lock();
            let is_purge_check_due = now >= state.next_purge_check;
            if is_purge_check_due {
                state.next_purge_check = now + IDLE_INTERVAL;
            }
            (state.from.clone(), std::mem::take(&mut state.waiting), is_purge_check_due)
        };
        let tables = node.rows.plane()?.tables;
        let this = background.clone();
        let read = read_blocking(node, move |_| {
            if is_purge_check_due {
                forget_purged(&this, tables)?;
            }
            let page = read_page(&this, tables, from, &waiting, now, now_ms);
            page.map(|page| (page, waiting))
        });
        let (page, mut waiting) = read.await?;
        for task in &page.tasks {
            waiting.remove(&task.block);
        }
        for (block, queued_ms) in &page.waiting {
            if waiting.len() < MAX_WAITING {
                waiting.insert(*block, *queued_ms);
            }
        }
        self.0.lock().waiting = waiting;
        Ok(page)
    }

    /// Handles queue entries that are corrupt or dated in the future.
    async fn repair_queue(&self, background: &Arc<Background>, page: &Page) -> Result<(), WorkerError> {
        let node = &background.node;
        if !page.damaged.is_empty() {
            let entries = page.damaged.len();
            tracing::error!(entries, "dropping corrupt resync queue entries; scanning all blocks instead");
            super::block_scan::start(background).await?;
            node.rows.plane()?.commit.submit(Job::entries(queue::done(page.damaged.iter().cloned()))).await?;
        }
        Ok(background.check_blocks(&page.future_dated).await?)
    }

    /// Records the progress of the pass. Returns when to continue, and whether the pass has ended.
    fn record_progress(&self, page: &Page, report: &Report) -> (Next, bool) {
        let mut state = self.0.lock();
        state.seen += page.seen;
        state.min_delay = [state.min_delay, page.min_delay].into_iter().flatten().min();
        state.from.clone_from(&page.next);
        if page.next.is_some() {
            return (Next::Again, false);
        }
        report.queue(state.seen);
        state.seen = 0;
        let min_delay = state.min_delay.take().unwrap_or(IDLE_INTERVAL).clamp(MIN_PAUSE, IDLE_INTERVAL);
        (if page.tasks.is_empty() { Next::After(min_delay) } else { Next::Again }, true)
    }

    /// Whether read-ahead is active. It starts if the page has many blocks to fetch; blocks that it misses are fetched in queue order.
    fn reads_ahead(&self, node: &Node, page: &Page) -> bool {
        let mut state = self.0.lock();
        if !state.has_read_ahead {
            state.sources = Source::of(node, &page.tasks);
            state.has_read_ahead = !state.sources.is_empty();
        }
        !state.sources.is_empty()
    }

    /// For a limited time, fetches the blocks that the sources have read ahead, while they read the next batch.
    async fn fetch_in_order(&self, background: &Arc<Background>, report: &Report) -> Result<(), WorkerError> {
        let node = &background.node;
        let until = node.env.now() + ORDERED_FETCH_TIME;
        let mut sources = std::mem::take(&mut self.0.lock().sources);
        // One stream over all batches, so that the local disk is not idle between them.
        let (read, mut batches) = mpsc::channel::<Vec<Task>>(1);
        let read_next = async move {
            while !sources.is_empty()
                && let Ok(send_permit) = read.reserve().await
                && node.env.now() < until
            {
                let tasks =
                    futures::future::join_all(sources.iter_mut().map(|source| source.read_next(node))).await;
                send_permit.send(tasks.into_iter().flatten().collect());
                sources.retain(|source| !source.is_finished());
            }
            sources
        };
        let tasks = stream::poll_fn(move |cx| batches.poll_recv(cx)).flat_map(stream::iter).boxed();
        let (sources, finished) = tokio::join!(read_next, self.fetch_all(background, tasks, report));
        dequeue_finished(node, &finished).await?;
        let mut state = self.0.lock();
        if sources.is_empty() {
            // A full pass follows, for the remaining blocks.
            (state.from, state.seen) = (None, 0);
        } else {
            state.sources = sources;
        }
        Ok(())
    }

    /// Runs the tasks, dequeues the finished ones and counts them. With `at_risk_only`, blocks that all other replicas have stay queued.
    async fn run_tasks(
        &self,
        background: &Arc<Background>,
        tasks: Vec<Task>,
        at_risk_only: bool,
        report: &Report,
    ) -> Result<usize, WorkerError> {
        let node = &background.node;
        let blocks = tasks.iter().map(|task| task.block).collect();
        let (mut fetches, mut others) = (Vec::new(), Vec::new());
        for task in tasks {
            if matches!(task.action, Action::Fetch(_)) { &mut fetches } else { &mut others }.push(task);
        }
        // Releases wait for syncs and fetches for the network, so they run concurrently.
        let (fetched, other) = tokio::join!(
            async {
                let (mut offered, fetches) = self.split_offered(background, fetches).await;
                let Ranked { tasks: ranked, lost } = rank(node, fetches, at_risk_only).await;
                offered.extend(ranked);
                for task in lost {
                    record_outcome(background, report, task, Err(WorkerError::NoIntactReplica));
                }
                self.fetch_all(background, stream::iter(offered).boxed(), report).await
            },
            self.check_and_release(background, others, report)
        );
        let finished: Vec<(Bytes, Entry)> = fetched.into_iter().chain(other).collect();
        dequeue_finished(node, &finished).await?;
        let losses = background.block_work.losses_to_check(blocks);
        background.block_work.record_needs(missing_blocks::are_needed(node, &losses).await);
        Ok(finished.len())
    }

    /// Splits `tasks` into those whose lost block was found on a former replica, and the rest.
    async fn split_offered(&self, background: &Background, tasks: Vec<Task>) -> (Vec<Task>, Vec<Task>) {
        let lost = if tasks.is_empty() { BTreeSet::new() } else { background.block_work.lost() };
        let is_lost = |task: &&Task| task.is_loss_acknowledged || lost.contains(&task.block);
        let blocks: Vec<Hash> = tasks.iter().filter(is_lost).map(|task| task.block).collect();
        let offers = former_members::offers(&background.node, &blocks).await;
        let split = tasks.into_iter().partition(|task| offers.contains_key(&task.block));
        self.0.lock().offers = offers;
        split
    }

    async fn check_and_release(
        &self,
        background: &Arc<Background>,
        tasks: Vec<Task>,
        report: &Report,
    ) -> Vec<(Bytes, Entry)> {
        let node = &background.node;
        let done = stream::iter(tasks).map(async |task| {
            let done = match task.action {
                Action::Check(location) => self.check(background, task.block, location, report).await,
                Action::Release { ignore_references: false }
                    if missed_references::may_exist(background, &task).await =>
                {
                    Ok(false)
                }
                Action::Release { ignore_references } => {
                    let done = release(node, task.block, ignore_references).await;
                    report.count(u64::from(matches!(done, Ok(true))), 0);
                    done
                }
                Action::Finished | Action::Fetch(_) => Ok(true),
            };
            record_outcome(background, report, task, done)
        });
        done.buffer_unordered(PARALLEL_RELEASES).filter_map(std::future::ready).collect().await
    }

    /// Whether the local copy is intact. A corrupt copy is discarded and the block is queued for fetching. After an I/O error on a working disk, a
    /// replacement is fetched before the old copy is removed.
    async fn check(
        &self,
        background: &Arc<Background>,
        block: Hash,
        location: Location,
        report: &Report,
    ) -> Result<bool, WorkerError> {
        let node = &background.node;
        match node.blocks.store.get(&block, &location).await {
            Ok(_) => trim_if_excess(background, block).await.map(|()| true),
            // The disk failed just now: the next pass fetches the block.
            Err(_) if !node.blocks.store.is_readable(&location) => Ok(false),
            Err(error) if error.is_lost_copy() => {
                discard_copy(background, block, &location, &error).await?;
                Ok(false)
            }
            Err(error @ BlockError::Io { .. }) => {
                match self.fetch(background, block, Some(location), None, report).await {
                    // After other errors, such as a denied permission, the local copy may be intact, so the block is not lost.
                    Err(WorkerError::NoIntactReplica)
                        if !node.blocks.store.has_bad_sector(block, location).await? =>
                    {
                        Err(error.into())
                    }
                    fetched => fetched,
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn fetch_all(
        &self,
        background: &Arc<Background>,
        tasks: BoxStream<'_, Task>,
        report: &Report,
    ) -> Vec<(Bytes, Entry)> {
        // The minimum window is `resync_parallel` full blocks, in bytes. More small blocks fit, so that neither network latency nor local syncs
        // limit the rate.
        let min_units = background.settings.resync_parallel.max(1) * (1 << 20) / UNIT_BYTES;
        let window = FetchWindow::new(min_units);
        let (window, memory) = (&window, &Semaphore::new(MEMORY_BUDGET_FACTOR * min_units));
        // Backpressure: a task is taken only once it has memory, so read-ahead cannot outrun the fetches.
        let admitted = tasks.filter_map(|task| async move {
            let Action::Fetch(old_copy) = task.action else { return None };
            let expected = old_copy
                .map_or_else(|| self.average_len(), |old_copy| u64::from(old_copy.len))
                .clamp(FETCH_UNIT_BYTES, 1 << 20);
            let units = (expected / FETCH_UNIT_BYTES) as u32;
            Some((task, units, memory.acquire_many(units).await.ok()?))
        });
        let done = admitted.map(|(task, units, memory)| async move {
            let slot = window.acquire(units).await?;
            match reinstate(background, task.block).await {
                Ok(false) => {}
                done => return record_outcome(background, report, task, done),
            }
            if background.node.blocks.store.space_limit().is_reached() {
                return None;
            }
            // Do not download what cannot be stored.
            if let Err(error) = background.node.blocks.store.check_writable(&task.block).await {
                return record_outcome(background, report, task, Err(error.into()));
            }
            self.wait_for_bandwidth(background).await;
            let transfer = self.fetch(background, task.block, None, Some((slot, memory)), report);
            let fetched = tokio::time::timeout(TRANSFER_LIFETIME, transfer).await;
            let done =
                fetched.unwrap_or_else(|_| Err(WorkerError::Other("timed out fetching the block".into())));
            record_outcome(background, report, task, done)
        });
        done.buffer_unordered(min_units).filter_map(std::future::ready).boxed().collect().await
    }

    /// Fetches and stores a block. `permits` has the window slot, held until the block arrives, and the memory permit, held until it is on disk.
    async fn fetch(
        &self,
        background: &Arc<Background>,
        hash: Hash,
        unreadable: Option<Location>,
        permits: Option<(Slot<'_>, SemaphorePermit<'_>)>,
        report: &Report,
    ) -> Result<bool, WorkerError> {
        let node = &background.node;
        let open = |envelope: Bytes| block::open(&envelope, &hash, MAX_BLOCK_SIZE).map(|_| envelope);
        let own = own_fragment(node, hash).await?;
        let cluster = &node.control.cluster;
        let expected = permits.as_ref().map_or(DEFAULT_BLOCK_SIZE, |(slot, _)| slot.bytes());
        let former_replicas = self.0.lock().offers.get(&hash).cloned().unwrap_or_default();
        let length = Length { expected, max: MAX_STORED_BLOCK };
        let found = fetch::block_with_fallback(cluster, (hash, &former_replicas), length, own, open).await;
        let found = found.map_err(|error| fetch_error(node, hash, &error))?;
        let len = found.value.len() as u64;
        self.use_bandwidth(background, len);
        let (slot, memory) = permits.unzip();
        if let Some(slot) = slot {
            let round_trip = distance::round_trip(cluster, &hash, Download).unwrap_or_default();
            slot.delivered(cluster.pool().flow().window(Download).allowance(round_trip));
        }
        if !found.bad.is_empty() {
            report_bad_copies(node, hash, found.bad);
        }
        let envelope = compress_rebuilt(node, hash, found.value).await?;
        let stored = store(background, hash, envelope, unreadable, memory).await?;
        trim_if_excess(background, hash).await?;
        report.count(u64::from(stored > 0), stored);
        background.block_work.fetched.record(node.env.now());
        Ok(true)
    }

    fn average_len(&self) -> u64 {
        self.0.lock().average_len.unwrap_or(DEFAULT_BLOCK_SIZE as u64)
    }

    async fn wait_for_bandwidth(&self, background: &Arc<Background>) {
        let node = &background.node;
        if background.settings.resync_bandwidth.is_none() {
            return;
        }
        loop {
            let wait = self.0.lock().bandwidth.delay(node.env.now());
            if wait.is_zero() {
                return;
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Accounts for fetched bytes, which delay the next fetch if `resync_bandwidth` is set.
    fn use_bandwidth(&self, background: &Arc<Background>, bytes: u64) {
        let node = &background.node;
        let mut state = self.0.lock();
        state.average_len =
            Some(state.average_len.map_or(bytes, |average_len| (average_len * 7 + bytes) / 8));
        if let Some(rate) = background.settings.resync_bandwidth {
            state.bandwidth.record(node.env.now(), bytes, rate);
        }
    }

    /// Frees *strays*: the unindexed bytes that failed or abandoned puts left behind.
    async fn free_strays(&self, background: &Arc<Background>, report: &Report) {
        let node = &background.node;
        let Some(until) = node.env.now().checked_sub(ABANDONED_PUT_AGE) else { return };
        for stray in background.block_work.take_strays(until) {
            if let Err(error) = free_stray(node, &stray).await {
                // A later disk scan finds the bytes.
                report.error(node.env.now(), &error);
            }
        }
    }
}

/// Queues a block for trimming if this node has more than its share.
async fn trim_if_excess(background: &Arc<Background>, block: Hash) -> Result<(), WorkerError> {
    let node = &background.node;
    if !has_shares(node, &block) {
        return Ok(());
    }
    let layout = node.control.cluster.layout();
    let holding =
        read_blocking(node, move |node| node.holding(&layout, &*node.rows.engine.snapshot(), &block));
    if holding.await?.is_excess() {
        background.trim_blocks(&[block]).await?;
    }
    Ok(())
}

async fn dequeue_finished(node: &Node, finished: &[(Bytes, Entry)]) -> Result<(), WorkerError> {
    for chunk in finished.chunks(1024) {
        node.rows.plane()?.commit.submit(Job::done(chunk.to_vec())).await?;
    }
    Ok(())
}

/// Records a task's outcome. Returns its queue entry if it is done; an error starts a backoff.
fn record_outcome(
    background: &Arc<Background>,
    report: &Report,
    task: Task,
    done: Result<bool, WorkerError>,
) -> Option<(Bytes, Entry)> {
    let node = &background.node;
    let is_block_loss_acknowledged =
        task.is_loss_acknowledged && matches!(done, Err(WorkerError::NoIntactReplica));
    let done = if is_block_loss_acknowledged { Ok(true) } else { done };
    match done {
        Ok(done) => {
            background.block_work.clear(&task.block);
            if done {
                node.blocks.lost_whole_copies.lock().remove(&task.block);
            }
            done.then_some((task.key, task.entry))
        }
        Err(error) => {
            let lost = matches!(&error, WorkerError::NoIntactReplica);
            report.error(node.env.now(), &error);
            background.block_work.fail(task.block, &error, lost, node.env.now(), node.env.random_u64());
            None
        }
    }
}

fn fetch_error(node: &Arc<Node>, hash: Hash, error: &QuorumError) -> WorkerError {
    if let QuorumError::NoQuorum { errors, .. } = error {
        let has_none = |node: &NodeId| errors.iter().any(|(from, e)| from == node && e.is_bad_copy());
        if holders(node, &hash).iter().all(has_none) {
            return WorkerError::NoIntactReplica;
        }
    }
    WorkerError::other(error)
}

fn report_bad_copies(node: &Arc<Node>, block: Hash, bad: Vec<NodeId>) {
    let cluster = node.control.cluster.clone();
    node.env.spawn("report bad copies", async move {
        for holder in bad {
            let result = cluster.call(holder, &ReportBlock { block }, Body::empty(), QUERY_DEADLINE).await;
            if let Err(error) = result {
                tracing::debug!(%block, %error, "cannot report a corrupt copy to its node");
            }
        }
    });
}

/// The first `limit` blocks whose last attempt failed.
pub async fn errors(background: &Arc<Background>, limit: usize) -> Result<Vec<BlockErrorInfo>, WorkerError> {
    let node = &background.node;
    let (resync_errors, now) = (background.block_work.resync_errors(limit), node.env.now());
    let tables = node.rows.plane()?.tables;
    read_blocking(node, move |node| {
        let view = node.rows.engine.snapshot();
        let info = |(block, failure): (Hash, crate::workers::state::block_state::ResyncError)| {
            let mut references = 0;
            let range = KeyRange::prefix(tables.key(block.as_bytes(), &[]).base());
            view.for_each(Space::Table(TableId::BlockRef), &range, &mut |key, value| {
                let live = Stored::parse(TableId::BlockRef, key, value).is_ok_and(|stored| stored.live);
                references += u64::from(live);
            })?;
            Ok(BlockErrorInfo {
                block,
                references,
                errors: u64::from(failure.errors),
                last_error: failure.last_error,
                last_try_secs_ago: now.saturating_sub(failure.last_try).as_secs(),
                next_try_in_secs: failure.next_try.saturating_sub(now).as_secs(),
            })
        };
        resync_errors.into_iter().map(info).collect()
    })
    .await
}

/// Queues these blocks and ends their backoff, whether or not they failed before.
pub async fn retry(background: &Arc<Background>, blocks: &[Hash]) -> Result<(), WorkerError> {
    background.block_work.retry(&blocks.iter().copied().collect());
    block_copies::queue_for_resync(background, blocks.to_vec()).await?;
    background.workers.wake(NAME);
    Ok(())
}
