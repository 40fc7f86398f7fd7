//! One round of the encryption pass. It scans the storage nodes in turn, and re-encrypts (reseals) the metadata rows or encrypts the object
//! versions that each reports.
//!
//! Each rewrite goes to all replicas, so a node reports only data that no previously scanned node holds. No failure ends a round early.

use super::job::Job;
use super::progress::{Amount, Skipped, Stage, Wait};
use super::space::SpaceBudget;
use crate::lifecycle::Throttle;
use futures::future::join_all;
use hayloft_common::id::{NodeId, UploadId, VersionId};
use hayloft_common::layout::ActiveLayout;
use hayloft_common::schema::{ObjectRow, PartRow, TableId};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_gateway_data::rows::decode;
use hayloft_gateway_data::rows::dual_instant::DualInstant;
use hayloft_gateway_data::{Conversion, DomainError, DomainResult};
use hayloft_proto::error::RpcError;
use hayloft_proto::message::reseal::{ScanRows, ScanRowsReply, Selection};
use hayloft_proto::message::sync::ReadTotals;
use hayloft_proto::message::table::RowBytes;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

/// Limits on the number and length of examples, which keep the progress record far below the size limit of a setting.
const MAX_EXAMPLES: usize = 10;
const MAX_TEXT_CHARS: usize = 300;
/// The capacity of the set that deduplicates failed versions and plaintext parts. Further ones are counted once per replica.
const MAX_TRACKED: usize = 100_000;
/// Divides the throttle's concurrency, which is sized for deletions. Encrypting a version holds several blocks in memory.
const CONCURRENCY_DIVISOR: usize = 4;

#[derive(Default)]
pub(super) struct Findings {
    /// The nodes that were not scanned completely, and why.
    pub(super) unscanned: BTreeMap<NodeId, String>,
    /// The nodes that returned rows or versions to encrypt, whether or not encryption succeeded. Skipped entries do not count.
    pub(super) nodes_with_work: BTreeSet<NodeId>,
    pub(super) skipped: Skipped,
    /// The skipped entries that are object versions.
    pub(super) failed: Amount,
    /// The parts of open uploads that have plain blocks, and the names of the first few of those uploads.
    pub(super) parts: Amount,
    pub(super) uploads: BTreeMap<UploadId, String>,
    /// The last error that may be transient.
    pub(super) error: Option<String>,
}

fn shortened(text: &impl Display) -> String {
    text.to_string().chars().take(MAX_TEXT_CHARS).collect()
}

pub(super) fn wait_for(node: NodeId, reason: &impl Display) -> Wait {
    Wait::Node { node, reason: shortened(reason) }
}

struct Round<'a> {
    job: &'a Job<'a>,
    nodes: &'a [NodeId],
    epoch: u64,
    throttle: Throttle,
    findings: Findings,
    /// The failed versions and the parts that were counted already.
    counted: BTreeSet<VersionId>,
    space: SpaceBudget,
}

/// Runs a round over `nodes`, at the epoch of `layout`. The first round starts by counting the remaining work.
pub(super) async fn run(job: &Job<'_>, layout: &ActiveLayout, nodes: &[NodeId]) -> Findings {
    let throttle = Throttle::new(job.env, job.request_count);
    let mut round = Round {
        job,
        nodes,
        epoch: layout.epoch,
        throttle,
        findings: Findings::default(),
        counted: BTreeSet::new(),
        space: SpaceBudget::default(),
    };
    let is_counted = job.progress.lock().remaining.is_some();
    if !is_counted {
        let mut total = Amount::default();
        for node in nodes {
            // Ignore errors while counting, because the scan below reports them.
            total.add(round.scan(*node, true).await.unwrap_or_default());
        }
        let copies = layout.current.parameters.replication_factor.min(nodes.len()).max(1) as u64;
        let remaining = Amount { count: total.count.div_ceil(copies), bytes: total.bytes / copies };
        job.update(|progress| progress.remaining = Some(remaining));
    }
    for node in nodes {
        if let Err(error) = round.scan(*node, false).await {
            round.findings.unscanned.insert(*node, error.to_string());
        }
    }
    round.findings
}

impl Round<'_> {
    /// Scans all pages of a node. With `count_only`, returns their total.
    async fn scan(&mut self, node: NodeId, count_only: bool) -> Result<Amount, RpcError> {
        let job = self.job;
        let selection =
            if job.goal.stage == Stage::Rows { Selection::OldRows } else { Selection::PlainBlocks };
        let mut request = ScanRows { generation: job.newest, selection, count_only, from: None };
        let mut total = Amount::default();
        loop {
            let read_at = DualInstant::now(job.env);
            let mut page = self.page(node, &request).await?;
            let next = page.next.take();
            total.add(Amount { count: page.count, bytes: page.bytes });
            if !count_only {
                self.process(node, read_at, page).await;
            }
            self.throttle.pause().await;
            if next.is_none() {
                return Ok(total);
            }
            if next <= request.from {
                return Err(RpcError::bad_request("the node returned pages that make no progress"));
            }
            request.from = next;
        }
    }

    async fn page(&self, node: NodeId, request: &ScanRows) -> Result<ScanRowsReply, RpcError> {
        self.job.cluster.request_at(self.epoch, node, request, CALL_DEADLINE).await
    }

    async fn process(&mut self, node: NodeId, read_at: DualInstant, page: ScanRowsReply) {
        if page.incomplete > 0 {
            let reason = format!("it is resynchronizing {} partitions", page.incomplete);
            self.findings.unscanned.insert(node, reason);
        }
        // Skip forged or corrupt rows: no key decrypts them, so retiring a key loses nothing. Intact copies on other nodes are resealed.
        for problem in page.rejected.iter().map(ToString::to_string).chain(page.corrupt) {
            self.skip(&format!("node {}: {problem}", node.short()));
        }
        let result = if self.job.goal.stage == Stage::Rows {
            self.reseal(node, read_at, page.rows).await
        } else {
            self.encrypt(node, read_at, page.rows).await
        };
        if let Err(error) = result {
            self.fail(&error);
        }
    }

    async fn reseal(&mut self, node: NodeId, read_at: DualInstant, rows: Vec<RowBytes>) -> DomainResult<()> {
        if rows.is_empty() {
            return Ok(());
        }
        self.findings.nodes_with_work.insert(node);
        let bytes = rows.iter().map(|row| row.bytes.len() as u64).sum();
        let amount = Amount { count: rows.len() as u64, bytes };
        self.job.gateway.objects.reseal(read_at, rows).await?;
        self.count_done(amount);
        self.wait_for_stragglers().await;
        Ok(())
    }

    /// Paces the round by its slowest node. Writes return at a quorum, so they would otherwise pile up on a slow link, ahead of clients' calls.
    /// An empty [`ReadTotals`] queues behind them, on the link and at the node's commit barrier.
    async fn wait_for_stragglers(&self) {
        let (cluster, barrier) = (self.job.cluster, ReadTotals { partitions: Vec::new() });
        let connected = self.nodes.iter().filter(|node| cluster.pool().peer_stats(**node).connected);
        // Ignore errors, because each node's own scan finds what it has missed.
        join_all(connected.map(|node| cluster.request(*node, &barrier, CALL_DEADLINE))).await;
    }

    async fn encrypt(&mut self, node: NodeId, read_at: DualInstant, rows: Vec<RowBytes>) -> DomainResult<()> {
        let objects = &self.job.gateway.objects;
        let (versions, parts): (Vec<_>, Vec<_>) =
            rows.into_iter().partition(|row| row.table == TableId::Object);
        // Deduplicate by version id, because a current version is reported in two rows.
        let (mut ids, mut due) = (BTreeSet::new(), Vec::new());
        for row in &versions {
            let row: ObjectRow = decode(&row.bytes)?;
            if row.live().is_some_and(|version| !self.counted.contains(&version.id) && ids.insert(version.id))
            {
                due.push(row);
            }
        }
        let mut unwritten = Some(versions);
        while !due.is_empty() {
            let concurrency = (self.throttle.concurrency() / CONCURRENCY_DIVISOR).clamp(1, due.len());
            let mut batch: Vec<ObjectRow> = Vec::new();
            for row in due.drain(..concurrency) {
                match self.space.take(self.job.cluster, row.live().map_or(0, |version| version.size)).await {
                    Ok(()) => batch.push(row),
                    Err((full, reason)) => drop(self.findings.unscanned.insert(full, reason)),
                }
            }
            if batch.is_empty() {
                continue;
            }
            // Write the rows back first: the conversion reads by quorum, and could miss a row that only this node holds.
            if let Some(versions) = unwritten.take() {
                objects.reseal(read_at, versions).await?;
            }
            let calls: Vec<_> = batch
                .iter()
                .map(|row| objects.encrypt_blocks(row.bucket, row.shard, &row.key, row.slot))
                .collect();
            let results = join_all(calls).await;
            for (row, result) in batch.iter().zip(results) {
                self.count_version(node, row, result).await;
            }
            self.throttle.pause().await;
        }
        self.count_parts(&parts).await
    }

    /// Counts the plaintext parts of open uploads. Parts of closed uploads are ignored, because garbage collection releases them.
    async fn count_parts(&mut self, parts: &[RowBytes]) -> DomainResult<()> {
        let objects = &self.job.gateway.objects;
        // The parts of an upload are adjacent, so one lookup per upload is enough.
        let (mut last_upload, mut is_open) = (None, false);
        for row in parts {
            let row: PartRow = decode(&row.bytes)?;
            let Some(part) = row.live() else { continue };
            if self.counted.contains(&part.id) || !objects.is_plain_part(part).await? {
                continue;
            }
            self.mark_counted(part.id);
            if last_upload != Some(row.upload) {
                last_upload = Some(row.upload);
                is_open = objects.is_upload_open(&row).await?;
                if is_open && self.findings.uploads.len() < MAX_EXAMPLES {
                    let bucket = self.job.gateway.control.bucket_name(row.bucket).await;
                    let (upload, key) = (row.upload, &row.key);
                    let name = shortened(&format!("{upload} in bucket {bucket}, key {key:?}"));
                    self.findings.uploads.insert(upload, name);
                }
            }
            if is_open {
                self.findings.parts.add(Amount { count: 1, bytes: part.size });
            }
        }
        Ok(())
    }

    async fn count_version(&mut self, node: NodeId, row: &ObjectRow, result: DomainResult<Conversion>) {
        let Some(version) = row.live() else { return };
        let amount = Amount { count: 1, bytes: version.size };
        match result {
            Ok(Conversion::Encrypted) => self.count_done(amount),
            Ok(Conversion::NotNeeded) => {}
            Err(error) if error.is_retryable() => self.fail(&error),
            Err(error) => {
                let bucket = self.job.gateway.control.bucket_name(row.bucket).await;
                let (key, id) = (&row.key, version.id);
                tracing::warn!(%bucket, ?key, version = %id, %error, "cannot encrypt a version; restore or delete it");
                self.mark_counted(id);
                self.findings.failed.add(amount);
                self.skip(&format!("object {key:?} of bucket {bucket}, version {id}: {error}"));
                return;
            }
        }
        self.findings.nodes_with_work.insert(node);
    }

    fn count_done(&self, amount: Amount) {
        self.job.update(|progress| {
            progress.done.add(amount);
            if let Some(remaining) = &mut progress.remaining {
                remaining.subtract(amount);
            }
        });
    }

    fn mark_counted(&mut self, id: VersionId) {
        if self.counted.len() < MAX_TRACKED {
            self.counted.insert(id);
        }
    }

    fn skip(&mut self, problem: &impl Display) {
        let skipped = &mut self.findings.skipped;
        skipped.count += 1;
        if skipped.examples.len() < MAX_EXAMPLES {
            skipped.examples.push(shortened(problem));
        }
    }

    fn fail(&mut self, error: &DomainError) {
        tracing::debug!(%error, "the encryption pass will retry");
        self.findings.error = Some(shortened(error));
        self.job.update(|progress| progress.last_error.clone_from(&self.findings.error));
    }
}
