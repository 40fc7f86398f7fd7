//! The "verify" worker: a consistency check of everything on this node. It reports rows, references and blocks that are
//! unneeded or missing. `hayloft verify` runs it on all nodes and adds up the findings. It deletes no data. It queues the rebuild of a
//! stale leaf index, and writes the missing references of live versions again.
//!
//! A finding is *pending* if queued work will resolve it, and a *problem* otherwise. Concurrent writes can cause transient mismatches, so
//! each one is checked again before it is counted. Checks that involve several nodes, such as whether replicas are equal, are run only
//! by the partition's replica with the lowest ID, so that each finding is counted once.
//!
//! `digests` confirms most blocks and versions by ordered scans. `rows` then reads a page of a partition, `lookups` checks the rest on other nodes,
//! `shares` checks each block's redundancy across replicas, and `disks` compares the index with the disks.

mod digests;
mod disks;
mod lookups;
mod remote;
mod rows;
mod shares;

use super::table_sync;
use crate::rounds::{Round, VERIFY as NAME};
use crate::workers::state::findings::{
    Cursor, MISSING_BLOCK, NO_REDUNDANCY, Scope, StepFindings, UNREADABLE_COPY, UNREFERENCED_BLOCK,
};
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use digests::Digests;
use hayloft_common::schema::TableId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

const SYNC_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a verification waits for its anti-entropy round, and how often it checks.
const COMPARE_TIMEOUT: Duration = Duration::from_mins(1);
const COMPARE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Durably requests a verification, which begins once the node has synced with its peers.
pub(crate) async fn request(background: &Background) -> Result<(), WorkerError> {
    let request_round = |round: &mut Round| {
        round.request(0);
        background.verification.set_required(true);
    };
    background.block_work.change_round(&background.node, NAME, request_round).await?;
    background.workers.wake(NAME);
    Ok(())
}

/// Starts a verification of this node, replacing any that is running.
pub fn start(background: &Arc<Background>) {
    begin(background, Scope::Everything);
}

fn begin(background: &Arc<Background>, scope: Scope) {
    let node = &background.node;
    let partitions = node.control.cluster.layout().held_by(node.id).collect();
    // A write needs only a quorum, so a healthy replica can lack rows until its next anti-entropy round.
    table_sync::compare_now(background);
    background.verification.begin(partitions, node.control.synced() > 0, scope);
    background.workers.wake(NAME);
}

/// Holds the number and the digests of the running round.
#[derive(Default)]
pub struct Verify(Mutex<Option<(u64, Arc<Digests>)>>);

impl Verify {
    /// Returns the round's digests, and computes them in its first step.
    async fn digests(
        &self,
        background: &Arc<Background>,
        cursor: &Cursor,
        report: &Report,
    ) -> Result<Arc<Digests>, WorkerError> {
        if let Some((_, digests)) = self.0.lock().clone().filter(|(round, _)| *round == cursor.round) {
            return Ok(digests);
        }
        report.progress(0, cursor.partitions.len() as u64 + 1);
        disks::discard_absent(background).await?;
        // Wait for anti-entropy first, because digests read a single replica instead of a quorum.
        let (node, deadline) = (&background.node, background.node.env.now() + COMPARE_TIMEOUT);
        while !cursor.partitions.is_empty()
            && background.sync.is_compare_pending()
            && node.env.now() < deadline
        {
            tokio::time::sleep(COMPARE_POLL_INTERVAL).await;
        }
        let runs_all_checks = background.verification.is_required();
        let checked = cursor
            .partitions
            .iter()
            .filter(|p| runs_all_checks || lookups::is_primary_verifier(node, **p))
            .count();
        let unreadable = disks::lost_copies(background).await?;
        let digests = Arc::new(Digests::compute(node, &cursor.partitions, checked, unreadable).await?);
        *self.0.lock() = Some((cursor.round, digests.clone()));
        Ok(digests)
    }
}

impl Worker<Background> for Verify {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let Some(cursor) = background.verification.cursor() else {
            let round = background.block_work.round(node, NAME).await?;
            background.verification.restore_result(round.faults, round.all.saturating_sub(round.faults));
            background.verification.set_required(round.wanted.is_some());
            if round.wanted.is_some() {
                // Wait for the sync, because data that is not yet copied would be reported as problems.
                if node.control.synced() == 0 {
                    return Ok(Next::After(SYNC_POLL_INTERVAL));
                }
                begin(background, Scope::PersistentDamage);
                return Ok(Next::Again);
            }
            return Ok(Next::After(Duration::from_hours(1)));
        };
        let digests = self.digests(background, &cursor, report).await?;
        let mut found =
            StepFindings { unreachable_peers: cursor.unreachable_peers.clone(), ..StepFindings::default() };
        let next = if let Some(&partition) = cursor.partitions.get(cursor.at) {
            let from = cursor.from.clone();
            let page = rows::page(node, partition, TableId::ALL[cursor.table], from).await?;
            let next = page.next.clone();
            let runs_all_checks = background.verification.is_required();
            let checks_shares = runs_all_checks || lookups::is_share_verifier(node, partition);
            if checks_shares {
                shares::check(node, &page, &digests, &mut found).await?;
            }
            let is_primary = runs_all_checks || lookups::is_primary_verifier(node, partition);
            let lost = background.block_work.lost();
            lookups::check_claims(node, page, &digests, &lost, is_primary, checks_shares, &mut found).await?;
            let table_done = next.is_none();
            let table = if table_done { cursor.table + 1 } else { cursor.table };
            if table == TableId::ALL.len() {
                for stale in rows::sums(node, partition, &mut found).await? {
                    background.rebuild_leaf_index(partition, stale);
                }
                if cursor.scope == Scope::Everything {
                    lookups::compare_replicas(node, partition, &mut found).await?;
                }
                Some(Cursor { at: cursor.at + 1, table: 0, from: None, ..cursor.clone() })
            } else {
                Some(Cursor { table, from: next, ..cursor.clone() })
            }
        } else {
            disks::index(node, &digests, &mut found).await?;
            disks::files(node, &mut found).await?;
            disks::unreadable_copies(background, &mut found).await?;
            disks::queue(node, &mut found).await?;
            disks::completeness(background, &mut found).await?;
            None
        };
        if cursor.scope == Scope::PersistentDamage {
            found.problems.retain(|(kind, _)| {
                ![MISSING_BLOCK, NO_REDUNDANCY, UNREADABLE_COPY, UNREFERENCED_BLOCK].contains(kind)
            });
        }
        let is_last = next.is_none();
        report.progress(cursor.at as u64 + u64::from(is_last), cursor.partitions.len() as u64 + 1);
        report.count(found.rows, 0);
        background.verification.add(cursor.round, found, next);
        if is_last {
            *self.0.lock() = None;
            // Persist the counts, so that the health check reports the problems across restarts until a verification passes.
            let problems = background.verification.problems();
            let all = problems + background.verification.acknowledged_losses();
            background
                .block_work
                .change_round(node, NAME, |round| {
                    (round.faults, round.all) = (problems, all);
                    round.wanted.take_if(|_| background.verification.is_fulfilled());
                })
                .await?;
        }
        Ok(Next::Again)
    }
}
