//! `hayloft repair refs`: queues every live block reference for a check, as if it had just arrived. This finds references of
//! uncommitted versions even if their queue entries were lost. Existing entries keep their timestamps.
//!
//! Uploads in progress are safe: their references are checked only after `uncommitted_age`, and are renewed in the meantime.

use crate::commit::Job;
use crate::meta::{KeyRange, Space};
use crate::node::Node;
use crate::tables::key;
use crate::tables::queue::{self, Work};
use crate::tables::stored::Stored;
use crate::workers::WorkerError;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::schema::TableId;
use std::sync::Arc;

/// References examined per page.
const PAGE: usize = 1024;

/// Queues all live references. Returns how many were not queued before.
pub async fn run(node: &Arc<Node>) -> Result<u64, WorkerError> {
    let (mut from, mut queued) = (Some(Vec::new()), 0);
    while let Some(start) = from {
        let page = node.blocking(move |node| {
            let view = node.rows.engine.snapshot();
            let mut work = Vec::new();
            let range = KeyRange { from: start, to: None };
            let next = view.scan_page(Space::Table(TableId::BlockRef), &range, PAGE, &mut |key, value| {
                let live = Stored::parse(TableId::BlockRef, key, value).is_ok_and(|row| row.live);
                if let (true, Some((block, version))) = (live, key::split(key))
                    && let (Ok(block), Ok(version)) = (block.try_into(), version.try_into())
                {
                    let partition = u16::from_be_bytes([key[0], key[1]]);
                    let check = Work::CheckRef { block: Hash(block), version: VersionId(version) };
                    work.push((partition, check));
                }
            })?;
            let mut missing = Vec::with_capacity(work.len());
            for (partition, work) in work {
                let entry = view.get(Space::Queue, &work.key(partition))?;
                if entry.is_none() {
                    missing.push((partition, work));
                }
            }
            Ok((missing, next))
        });
        let (missing, next) = page.await?;
        queued += missing.len() as u64;
        if !missing.is_empty() {
            let job = Job::entries(queue::entries(missing, node.env.wall_millis()));
            node.rows.plane()?.commit.submit(job).await?;
        }
        from = next;
    }
    tracing::info!(queued, "queued all block references for checking");
    Ok(queued)
}

/// Runs the scan in the background.
pub fn start(node: &Arc<Node>) {
    let this = node.clone();
    node.env.spawn("reference scan", async move {
        if let Err(error) = run(&this).await {
            tracing::error!(%error, "cannot queue the block references for checking; run `hayloft repair refs` again");
        }
    });
}
