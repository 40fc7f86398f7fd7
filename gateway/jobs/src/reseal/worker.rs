//! Repeats rounds of the encryption pass until a stage is complete.
//!
//! Retiring a key makes any row still encrypted under it unreadable. [`Stage::Rows`] therefore ends only after a round that:
//!
//! - covered every partition on every node, with no layout change;
//! - found no row under an earlier key;
//! - began at least `CALL_DEADLINE` after the last node learned of the new key generation, so that no older write was still in flight.

use super::job::Job;
use super::progress::{Amount, Stage, Wait};
use super::round::{self, Findings};
use futures::future::join_all;
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use hayloft_common::layout::ActiveLayout;
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto::message::operate::{LaunchRepair, Repair};
use hayloft_proto::transport::body::Body;
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause between rounds while work is left or a node is missing.
const RETRY: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_secs(15) };
/// The pause while operator action is required, and during the cleanup.
const RECHECK: BackOff = BackOff { first: Duration::from_secs(5), longest: Duration::from_hours(1) };
/// After a round that found nothing to do, the pause is at least this many times as long as the round.
const IDLE_FACTOR: u32 = 4;
/// The delay before compaction. With default settings, nodes release the plain blocks and collect their reference tombstones in this time.
const RELEASE_TIME: Duration = Duration::from_mins(30);

pub(super) enum Next {
    After(Duration),
    Done,
}

pub(super) struct StageRunner<'a> {
    job: &'a Job<'a>,
    /// When each node confirmed that it has saved the newest generation.
    confirmed_at: BTreeMap<NodeId, Duration>,
    /// The number of steps so far, and of rechecks that waited for an operator.
    steps: u32,
    rechecks: u32,
    /// Consecutive rounds that had an error.
    failures: u32,
    /// Whether the last round found nothing to do.
    was_empty: bool,
    /// Whether a round has skipped anything. Until then, the progress lists what the stage before skipped.
    has_skipped: bool,
}

impl Drop for StageRunner<'_> {
    /// Clears the reported failure count, because another gateway may have completed the stage.
    fn drop(&mut self) {
        self.job.report.failed_retries(0);
    }
}

impl<'a> StageRunner<'a> {
    pub(super) fn new(job: &'a Job<'a>) -> Self {
        Self {
            job,
            confirmed_at: BTreeMap::new(),
            steps: 0,
            rechecks: 0,
            failures: 0,
            was_empty: false,
            has_skipped: false,
        }
    }

    pub(super) async fn step(&mut self) -> Next {
        let (job, layout) = (self.job, self.job.cluster.layout());
        self.steps = self.steps.saturating_add(1);
        let mut waiting = self.announce(&layout).await;
        if layout.is_changing() || layout.is_empty() {
            waiting.push(Wait::LayoutChange);
        }
        if self.was_empty && !waiting.is_empty() {
            job.update(|progress| progress.waiting = waiting);
            return Next::After(self.retry_pause());
        }
        job.update(|progress| progress.waiting.clone_from(&waiting));
        let nodes: Vec<NodeId> = self.confirmed_at.keys().copied().collect();
        let settled_at =
            self.confirmed_at.values().max().map_or(Duration::ZERO, |last| *last + CALL_DEADLINE);
        let began = job.env.now();
        let findings = round::run(job, &layout, &nodes).await;
        let took = job.env.now().saturating_sub(began);
        self.record(&findings, &mut waiting);
        if job.cluster.layout().epoch != layout.epoch && !waiting.contains(&Wait::LayoutChange) {
            waiting.push(Wait::LayoutChange);
        }
        let mut pause = self.retry_pause();
        if job.goal.stage == Stage::Rows && began < settled_at {
            waiting.push(Wait::WritesInFlight);
            pause = pause.max(settled_at.saturating_sub(job.env.now()));
        } else if self.was_empty {
            pause = pause.max(took * IDLE_FACTOR);
        }
        if !self.was_empty || !waiting.is_empty() {
            job.update(|progress| progress.waiting = waiting);
            return Next::After(pause.min(RECHECK.longest));
        }
        if job.goal.stage == Stage::Rows { Next::Done } else { self.finish_blocks(&findings, &nodes).await }
    }

    fn retry_pause(&self) -> Duration {
        if self.job.stage() == Stage::Cleanup { RECHECK.wait(self.steps) } else { RETRY.wait(self.steps) }
    }

    /// Sends the roster with the new key generation to the storage nodes, which then reject writes under earlier ones. Returns a [`Wait`]
    /// for each node that did not confirm.
    async fn announce(&mut self, layout: &ActiveLayout) -> Vec<Wait> {
        let (cluster, mut nodes) = (self.job.cluster, layout.storage_nodes());
        self.confirmed_at.retain(|node, _| nodes.contains(node));
        nodes.retain(|node| !self.confirmed_at.contains_key(node));
        let calls: Vec<_> = nodes.iter().map(|node| cluster.sync_roster(*node)).collect();
        let results = join_all(calls).await;
        let mut waiting = Vec::new();
        for (node, result) in nodes.into_iter().zip(results) {
            match result {
                Ok(()) => {
                    self.confirmed_at.insert(node, self.job.env.now());
                }
                Err(error) => waiting.push(round::wait_for(node, &error)),
            }
        }
        waiting
    }

    /// Adds a round's result to the progress, and its missing nodes to `waiting`.
    fn record(&mut self, findings: &Findings, waiting: &mut Vec<Wait>) {
        for (node, reason) in &findings.unscanned {
            // Send the roster again: the node may have been restored from a backup with an older one.
            self.confirmed_at.remove(node);
            waiting.push(round::wait_for(*node, reason));
        }
        // A lagging replica can make a second round necessary. Report nodes that still have work after that.
        if self.steps > 2 && !self.was_empty {
            let reason = "it reports old rows in one round after another; check its log and its free space";
            let nodes = findings.nodes_with_work.iter().filter(|_| findings.error.is_none());
            waiting.extend(nodes.map(|node| round::wait_for(*node, &reason)));
        }
        if let Some(error) = &findings.error {
            self.job.report.error(self.job.env.now(), error);
        }
        self.failures = if findings.error.is_some() { self.failures.saturating_add(1) } else { 0 };
        self.job.report.failed_retries(self.failures);
        self.was_empty = findings.nodes_with_work.is_empty() && findings.error.is_none();
        self.has_skipped |= findings.skipped.count > 0;
        let is_complete = findings.error.is_none() && findings.unscanned.is_empty();
        self.job.update(|progress| {
            progress.last_error.clone_from(&findings.error);
            if self.has_skipped {
                progress.skipped.clone_from(&findings.skipped);
            }
            if is_complete {
                progress.remaining = Some(findings.failed);
            }
            if !findings.nodes_with_work.is_empty() {
                progress.stage = self.job.goal.stage;
            }
        });
    }

    /// Finishes the block stage after a round found nothing to encrypt: waits for open uploads and failed versions, then has the nodes
    /// compact their disks.
    async fn finish_blocks(&mut self, findings: &Findings, nodes: &[NodeId]) -> Next {
        let mut waiting = Vec::new();
        if findings.parts != Amount::default() {
            let examples = findings.uploads.values().cloned().collect();
            waiting.push(Wait::Uploads { parts: findings.parts, examples });
        }
        if findings.failed.count > 0 {
            waiting.push(Wait::Objects { count: findings.failed.count });
        }
        if !waiting.is_empty() {
            self.rechecks = self.rechecks.saturating_add(1);
            self.job.update(|progress| (progress.stage, progress.waiting) = (Stage::Blocks, waiting));
            return Next::After(RECHECK.wait(self.rechecks));
        }
        if self.job.stage() != Stage::Cleanup {
            self.job.log_event(
                "All objects are encrypted. The storage nodes are erasing their plaintext.".to_owned(),
            );
            self.job.update(|progress| progress.stage = Stage::Cleanup);
            return Next::After(RELEASE_TIME);
        }
        let compact = LaunchRepair { repair: Repair::Compact };
        for node in nodes {
            if let Err(error) = self.job.cluster.call(*node, &compact, Body::empty(), CALL_DEADLINE).await {
                waiting.push(round::wait_for(*node, &error));
            }
        }
        if waiting.is_empty() {
            return Next::Done;
        }
        self.job.update(|progress| progress.waiting = waiting);
        Next::After(self.retry_pause())
    }
}
