//! The "layout sync" worker: completes this node's replicas after a layout change and reports when it is done
//! (`common/docs/layout-phases.md`).
//!
//! A node's *share* of a block is the part that it stores: the whole block, one erasure-coded fragment, or nothing.
//!
//! For each partition of this node whose replica set or shares changed in the current layout version, it copies:
//!
//! 1. The promises of conditional writes, then the rows. It pulls them from a read quorum of the set that serves reads, one node at a
//!    time, at an epoch that those nodes have adopted. This covers every write acknowledged before the change; later writes are sent to
//!    this node directly.
//! 2. The blocks. Every block with a live reference needs this node's share on a readable disk. Missing ones are queued for the resync worker and
//!    checked again later. A block that no replica has is lost, and does not delay the change.
//!
//! The version is then durably recorded as synced and announced. A node that missed the change does the same for all its partitions.
//! After a restart the sync starts over, at the cost of one fingerprint comparison for each partition that is already equal. A new
//! epoch of the same version continues the sync, and a new version restarts it.

use crate::layout_store::SyncedError;
use crate::workers::background::BLOCK_RESYNC;
use crate::workers::repair::missing_blocks;
use crate::workers::repair::pull_batch::{BATCH_PARTITIONS, pull_batch};
use crate::workers::support::block_copies::queue_for_resync;
use crate::workers::support::pull;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Holdings, Partition};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;

pub const NAME: &str = crate::workers::background::LAYOUT_SYNC;

/// The poll interval when there is no work, or no source to pull from.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before retrying a node that failed or refused a partition.
const RETRY: Duration = Duration::from_secs(2);
/// Partitions checked for missing blocks in one step.
const BLOCK_PARTITIONS: usize = 4;
/// The delay before missing blocks are checked again: the lower bound applies to few blocks, the upper to many.
const RECHECK_DELAY_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// During a long sync, the delay grows to this much for each reference of the node, which limits the checks to a few percent of a core.
const RECHECK_DELAY_PER_REFERENCE: Duration = Duration::from_millis(1);
/// The number of a page's missing blocks that replicas are asked about first. If one of them can be fetched, the partition must wait in any case,
/// so the other hashes are not sent.
const LOST_SAMPLE: usize = 8;
/// How long resync may try to fetch a block before all replicas are queried to determine whether it is lost.
const LOST_AFTER: Duration = Duration::from_secs(10);

/// A partition to be completed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Task {
    partition: Partition,
    /// The nodes to pull from.
    sources: Vec<NodeId>,
    /// How many sources must be pulled from to complete a read quorum.
    needed: usize,
    /// False if a cancelled change leaves this node with the share that it had synced. A full node must not hold up the way back.
    needs_blocks: bool,
}

/// The partitions that `own_id` must complete for the current version.
///
/// If this node is among the sources, it counts towards their quorum, because it holds the writes that it acknowledged. However, if it missed the
/// change and was never complete, it must pull from at least one other node.
fn plan(layout: &ActiveLayout, holdings: &Holdings, own_id: NodeId) -> Vec<Task> {
    let missed_change = layout.old.as_ref().is_none_or(|old| holdings.synced() < old.version);
    let task = |partition: Partition| {
        let (set, quorum) = layout.sources(partition).unwrap_or_default();
        let sources: Vec<NodeId> = set.iter().copied().filter(|node| *node != own_id).collect();
        let own = usize::from(sources.len() < set.len());
        let needed = quorum.saturating_sub(own).max(usize::from(missed_change)).min(sources.len());
        let stays = layout.old.as_ref().is_some_and(|old| old.same_placement(&layout.current, partition));
        Task { partition, sources, needed, needs_blocks: missed_change || !stays }
    };
    holdings.to_sync(own_id, layout).into_iter().map(task).collect()
}

#[derive(Default)]
pub struct LayoutSync(Mutex<State>);

/// The sync progress of this version.
#[derive(Default)]
struct State {
    version: u64,
    /// The nodes that each partition was pulled from.
    pulled: BTreeMap<Partition, BTreeSet<NodeId>>,
    /// Blocks of partitions whose rows are complete.
    blocks: BTreeMap<Partition, BlockProgress>,
    /// When to retry a node, or a node for one partition.
    retry_at: BTreeMap<(NodeId, Option<Partition>), Duration>,
}

/// The progress of a partition's blocks.
#[derive(Clone, Debug, Default)]
struct BlockProgress {
    /// When the first check began.
    since: Option<Duration>,
    /// Where this pass continues, and how many blocks it has found missing.
    from: Option<Vec<u8>>,
    missing: u64,
    lost: u64,
    /// The references that this pass has read.
    visited: usize,
    /// The blocks that the previous pass found missing.
    previously_missing: u64,
    recheck_at: Duration,
    done: bool,
}

impl State {
    fn is_pulled(&self, task: &Task) -> bool {
        let pulled = self.pulled.get(&task.partition);
        let was_pulled_from = |node: &&NodeId| pulled.is_some_and(|nodes| nodes.contains(node));
        task.sources.iter().filter(was_pulled_from).count() >= task.needed
    }

    fn is_done(&self, task: &Task) -> bool {
        if task.needs_blocks {
            self.blocks.get(&task.partition).is_some_and(|blocks| blocks.done)
        } else {
            self.is_pulled(task)
        }
    }

    fn can_retry(&self, node: NodeId, partition: Partition, now: Duration) -> bool {
        let pause = |key| self.retry_at.get(&key).is_some_and(|until| *until > now);
        !pause((node, None)) && !pause((node, Some(partition)))
    }

    fn pause(&mut self, node: NodeId, partition: Option<Partition>, now: Duration) {
        self.retry_at.insert((node, partition), now + RETRY);
    }
}

impl Worker<Background> for LayoutSync {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let layout = node.control.cluster.layout();
        if node.control.pending_replay.load().is_some() {
            node.control.membership.set_progress(0, layout.current.partitions_of(node.id).len() as u32, 0);
            return Ok(Next::After(POLL_INTERVAL));
        }
        let holdings = node.control.layout_store.holdings();
        let (version, synced) = (layout.current.version, holdings.synced());
        if layout.is_empty() || synced >= version {
            node.control.membership.set_progress(synced, 0, 0);
            return Ok(Next::After(POLL_INTERVAL));
        }
        let mut state = self.0.lock().await;
        if state.version != version {
            *state = State { version, ..State::default() };
        }
        let (waiting, tasks): (Vec<Task>, Vec<Task>) = plan(&layout, &holdings, node.id)
            .into_iter()
            .partition(|task| !node.control.is_member(task.partition));
        let busy_with_rows = pull_next_batch(background, &layout, &tasks, &mut state, report).await;
        let unpulled = waiting.iter().chain(tasks.iter().filter(|task| !state.is_pulled(task)));
        let unpulled: BTreeSet<Partition> = unpulled.map(|task| task.partition).collect();
        let rows_left = unpulled.len();
        background.sync.set_unpulled(version, unpulled);
        let busy_with_blocks = find_blocks(background, &layout, &tasks, &mut state).await?;

        let blocks_left: u64 =
            state.blocks.values().map(|blocks| blocks.previously_missing.max(blocks.missing)).sum();
        let done = tasks.iter().filter(|task| state.is_done(task)).count();
        report.progress(done as u64, (tasks.len() + waiting.len()) as u64);
        report.queue(blocks_left);
        report_lost(&state, report);
        if done == tasks.len() && waiting.is_empty() {
            match node.control.layout_store.set_synced(version).await {
                Ok(()) => tracing::info!(
                    version,
                    partitions = done,
                    "layout sync finished: this node's copies are complete"
                ),
                Err(SyncedError::Meta(error)) => return Err(error.into()),
                // The layout has just changed.
                Err(SyncedError::NotSynced(reason)) => {
                    tracing::debug!(version, %reason, "layout sync is not complete yet");
                }
            }
            return Ok(Next::Again);
        }
        let partitions_left = u32::try_from(rows_left).unwrap_or(u32::MAX);
        node.control.membership.set_progress(synced, partitions_left, blocks_left);
        Ok(if busy_with_rows || busy_with_blocks { Next::Again } else { Next::After(POLL_INTERVAL) })
    }
}

fn report_lost(state: &State, report: &Report) {
    let lost: u64 = state.blocks.values().map(|blocks| blocks.lost).sum();
    let note = format!("{lost} blocks are lost: no replica has a readable copy");
    report.notes(if lost > 0 { vec![note] } else { Vec::new() });
}

/// Pulls some partitions from the next of their sources. True if there was something to do.
async fn pull_next_batch(
    background: &Arc<Background>,
    layout: &ActiveLayout,
    tasks: &[Task],
    state: &mut State,
    report: &Report,
) -> bool {
    let node = &background.node;
    let now = node.env.now();
    let mut by_peer: BTreeMap<NodeId, Vec<Partition>> = BTreeMap::new();
    let mut chosen = 0;
    for task in tasks.iter().filter(|task| !state.is_pulled(task)) {
        let pulled = state.pulled.get(&task.partition);
        let mut sources = task.sources.clone();
        sources.retain(|peer| {
            pulled.is_none_or(|nodes| !nodes.contains(peer))
                && state.can_retry(*peer, task.partition, now)
                && node.control.cluster.pool().peer_stats(*peer).connected
        });
        node.control.cluster.order(&mut sources);
        if let Some(peer) = sources.first() {
            by_peer.entry(*peer).or_default().push(task.partition);
            chosen += 1;
        }
        if chosen >= BATCH_PARTITIONS {
            break;
        }
    }
    let outcome = pull_batch(background, layout.epoch, by_peer, report).await;
    for (peer, partition) in outcome.pulled {
        state.pulled.entry(partition).or_default().insert(peer);
    }
    for (peer, partition) in outcome.failed {
        state.pause(peer, partition, now);
    }
    chosen > 0
}

/// Checks for missing blocks in some partitions whose rows are complete. True if there was something to do.
async fn find_blocks(
    background: &Arc<Background>,
    layout: &ActiveLayout,
    tasks: &[Task],
    state: &mut State,
) -> Result<bool, WorkerError> {
    let node = &background.node;
    let now = node.env.now();
    let mut ready: Vec<Partition> = tasks
        .iter()
        .filter(|task| task.needs_blocks && state.is_pulled(task))
        .map(|task| task.partition)
        .filter(|p| state.blocks.get(p).is_none_or(|blocks| !blocks.done && blocks.recheck_at <= now))
        .collect();
    // The longest overdue come first, so that none starves when a check of all takes longer than the delay.
    ready.sort_by_key(|partition| state.blocks.get(partition).map(|blocks| blocks.recheck_at));
    ready.truncate(BLOCK_PARTITIONS);
    let unfinished = tasks.len().saturating_sub(state.blocks.values().filter(|blocks| blocks.done).count());
    for partition in &ready {
        let mut blocks = state.blocks.get(partition).cloned().unwrap_or_default();
        check_page(background, layout, *partition, unfinished, &mut blocks).await?;
        state.blocks.insert(*partition, blocks);
    }
    Ok(!ready.is_empty())
}

/// Checks one page of a partition's references.
async fn check_page(
    background: &Arc<Background>,
    layout: &ActiveLayout,
    partition: Partition,
    unfinished_partitions: usize,
    blocks: &mut BlockProgress,
) -> Result<(), WorkerError> {
    let node = &background.node;
    let now = node.env.now();
    let since = *blocks.since.get_or_insert(now);
    if layout.has_shares(partition) {
        // Wait for a commit barrier, because a trim from the previous epoch may still be committing.
        node.rows.plane()?.commit.barrier().await?;
    }
    let from = blocks.from.take();
    let page =
        pull::read_blocking(node, move |node| missing_blocks::missing(node, partition, from.as_deref()))
            .await?;
    let mut missing = page.missing;
    if now.saturating_sub(since) >= LOST_AFTER {
        let (sample, others) = missing.split_at(missing.len().min(LOST_SAMPLE));
        let mut lost = missing_blocks::lost(node, layout, partition, sample).await;
        if lost.len() == sample.len() {
            lost.extend(missing_blocks::lost(node, layout, partition, others).await);
        }
        blocks.lost += lost.len() as u64;
        missing.retain(|block| !lost.contains(block));
    }
    if !missing.is_empty() {
        queue_for_resync(background, missing.clone()).await?;
        background.workers.wake(BLOCK_RESYNC);
    }
    blocks.missing += missing.len() as u64;
    blocks.visited += page.visited;
    blocks.from = page.next;
    if blocks.from.is_none() {
        blocks.previously_missing = std::mem::take(&mut blocks.missing);
        blocks.done = blocks.previously_missing == 0;
        let references = std::mem::take(&mut blocks.visited) * unfinished_partitions;
        blocks.recheck_at =
            node.env.now() + recheck_delay(blocks.previously_missing, references, now.saturating_sub(since));
        if blocks.done && blocks.lost > 0 {
            let lost = blocks.lost;
            tracing::error!(partition = partition.0, lost, "blocks are lost: no replica has a readable copy");
        } else if !blocks.done {
            blocks.lost = 0;
        }
    }
    Ok(())
}

/// The delay before a partition with `missing` blocks is checked again. `references` is the size of all unfinished partitions. A large node waits
/// longer, but by at most a twentieth of the `elapsed` time, because the delay postpones the end of the sync.
fn recheck_delay(missing: u64, references: usize, elapsed: Duration) -> Duration {
    let (min_delay, max_delay) = RECHECK_DELAY_BOUNDS;
    let fetch_time = Duration::from_millis(missing.saturating_mul(10)).clamp(min_delay, max_delay);
    let throttle = RECHECK_DELAY_PER_REFERENCE * u32::try_from(references).unwrap_or(u32::MAX);
    fetch_time.max(throttle.min(elapsed / 20))
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::layout::{Layout, Parameters, Role, ZoneRedundancy, compute};

    const PARAMETERS: Parameters =
        Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::AtLeast(1), coding: false };
    const OWN_ID: NodeId = NodeId([9; 32]);

    fn node(i: u8) -> NodeId {
        NodeId([i; 32])
    }

    /// A layout of one partition on these nodes.
    fn layout_on(before: &ActiveLayout, holders: &[u8]) -> ActiveLayout {
        let parameters = Parameters { replication_factor: holders.len(), ..PARAMETERS };
        let role = |i: &u8| {
            (node(*i), Role { zone: format!("z{i}"), capacity: 1 << 30, tags: vec![], witness: false })
        };
        let roles = holders.iter().map(role).collect();
        let next: Layout = compute(Some(before.newest()), &roles, &parameters, 0).unwrap().0;
        before.apply(next).unwrap()
    }

    fn initial_layout(holders: &[u8]) -> ActiveLayout {
        layout_on(&ActiveLayout::empty(PARAMETERS, 0), holders)
    }

    /// This node's tasks after it has learned these layouts in order.
    fn tasks(layouts: &[&ActiveLayout]) -> Vec<Task> {
        let mut holdings = Holdings::default();
        let mut before = ActiveLayout::empty(layouts[0].current.parameters, 0);
        for layout in layouts {
            holdings.learn(OWN_ID, &before, layout, true);
            before = (*layout).clone();
        }
        plan(&before, &holdings, OWN_ID)
    }

    fn task(sources: &[u8], needed: usize) -> Vec<Task> {
        let sources = sources.iter().map(|i| node(*i)).collect();
        vec![Task { partition: Partition(0), sources, needed, needs_blocks: true }]
    }

    #[test]
    fn a_cancelled_change_compares_rows_and_fetches_no_blocks() {
        let old = initial_layout(&[1, 2, 9]);
        let introduced = layout_on(&old, &[2, 3, 9]);
        let expected = Task { needs_blocks: false, ..task(&[1, 2], 1).remove(0) };
        assert_eq!(tasks(&[&old, &introduced, &introduced.cancel(7).unwrap()]), [expected]);
    }

    #[test]
    fn plan_needs_a_read_quorum_of_the_old_set_including_this_node() {
        let old = initial_layout(&[1, 2, 3]);
        assert_eq!(tasks(&[&old, &layout_on(&old, &[2, 3, 9])]), task(&[1, 2, 3], 2));
        let with_this_node = initial_layout(&[1, 2, 9]);
        assert_eq!(tasks(&[&with_this_node, &layout_on(&with_this_node, &[2, 3, 9])]), task(&[1, 2], 1));
        assert_eq!(tasks(&[&with_this_node, &layout_on(&with_this_node, &[1, 2, 9])]), [], "nothing moves");
        assert_eq!(tasks(&[&with_this_node]), [], "the first layout needs no sync");
        assert_eq!(tasks(&[&old, &layout_on(&old, &[1, 2, 4])]), [], "not assigned to this node");
    }

    #[test]
    fn quorum_size_comes_from_the_old_replica_set() {
        let one = initial_layout(&[1]);
        assert_eq!(tasks(&[&one, &layout_on(&one, &[1, 2, 9])]), task(&[1], 1));
        let five = initial_layout(&[1, 2, 3, 4, 5]);
        assert_eq!(tasks(&[&five, &layout_on(&five, &[1, 2, 9])]), task(&[1, 2, 3, 4, 5], 3));
        let two = initial_layout(&[1, 9]);
        assert_eq!(
            tasks(&[&two, &layout_on(&two, &[1, 2, 9])]),
            task(&[1], 0),
            "it has every acknowledged write"
        );
    }

    #[test]
    fn a_node_that_missed_the_change_pulls_from_the_new_replicas() {
        let old = initial_layout(&[1, 2, 3]);
        let introduced = layout_on(&old, &[2, 3, 9]);
        let stable = introduced.next_phase().unwrap().next_phase().unwrap();
        assert_eq!(tasks(&[&introduced, &stable]), task(&[2, 3], 1));
        // With two copies the read quorum is one, but a late node's own copy does not count.
        let two = initial_layout(&[1, 2]);
        let stable = layout_on(&two, &[2, 9]).next_phase().unwrap().next_phase().unwrap();
        assert_eq!(tasks(&[&stable]), task(&[2], 1));
    }

    #[test]
    fn each_source_counts_once_and_failed_sources_back_off() {
        let mut state = State::default();
        let one = &task(&[1, 2, 3], 2)[0];
        state.pulled.entry(one.partition).or_default().extend([node(1), node(7)]);
        assert!(!state.is_pulled(one), "node 7 is not a source");
        state.pulled.entry(one.partition).or_default().insert(node(3));
        assert!(state.is_pulled(one));
        let now = Duration::from_secs(10);
        state.pause(node(1), Some(Partition(0)), now);
        assert!(!state.can_retry(node(1), Partition(0), now) && state.can_retry(node(1), Partition(1), now));
        state.pause(node(1), None, now);
        assert!(!state.can_retry(node(1), Partition(1), now));
        assert!(state.can_retry(node(1), Partition(1), now + RETRY));
    }

    #[test]
    fn a_long_sync_of_a_large_node_is_rechecked_about_hourly() {
        let (month, mut elapsed, mut checks) = (Duration::from_hours(720), Duration::ZERO, 0);
        while elapsed < month {
            let delay = recheck_delay(15_000, 4_000_000, elapsed);
            assert!(delay <= RECHECK_DELAY_BOUNDS.1.max(elapsed / 20));
            (elapsed, checks) = (elapsed + delay, checks + 1);
        }
        assert!((600..800).contains(&checks), "{checks}");
        assert_eq!(recheck_delay(1, 1000, month), RECHECK_DELAY_BOUNDS.0);
    }
}
