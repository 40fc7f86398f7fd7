//! The "retained blocks" worker: frees the retained copies that no recovery point needs any more. A *retained copy* is a block copy that was
//! removed from the index, but stays on disk because a recovery point may need it.
//!
//! A pass runs after copies were released or the recovery points have changed. Each copy's entry records a point that needs it, so the data disks are
//! read only for new entries and for those whose point is gone.

use crate::blocks::{Location, RetainedCopy};
use crate::meta::{KeyRange, Space};
use crate::node::{Node, indexed_location};
use crate::workers::support::block_copies;
use crate::workers::support::pull::read_blocking;
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use hayloft_common::planted::PlantedBug;
use hayloft_common::schema::placement_hash_of_block;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a pass grows by this much per entry. Every pass rereads all entries, so this bounds the fraction of time spent on passes.
const PAUSE_PER_ENTRY: Duration = Duration::from_micros(50);
const PAGE: usize = 8192;
/// Entries changed concurrently, so that one sync covers many.
const PARALLEL: usize = 32;

/// The block store's count of changes to retained copies, and the IDs of the points.
type Inputs = (u64, Vec<u64>);

#[derive(Default)]
struct Pass {
    inputs: Inputs,
    from: Vec<u8>,
    entries: u32,
    bytes_by_point: BTreeMap<u64, u64>,
    /// The part of `bytes_by_point` that clients have deleted or overwritten.
    deleted_by_point: BTreeMap<u64, u64>,
}

#[derive(Default)]
pub struct RetainedBlocks {
    pass: Mutex<Option<Pass>>,
    /// The inputs at the start of the last complete pass.
    finished: Mutex<Option<Inputs>>,
}

impl Worker<Background> for RetainedBlocks {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        "retained blocks"
    }

    fn tranquility(&self) -> u32 {
        1
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let inputs = (node.blocks.store.retained_changes(), background.recovery.saved_point_ids());
        if node.rows.plane().is_err()
            || !node.blocks.store.is_counted()
            || self.finished.lock().as_ref() == Some(&inputs)
        {
            return Ok(Next::After(POLL_INTERVAL));
        }
        let mut pass = self.pass.lock().take().unwrap_or(Pass { inputs, ..Pass::default() });
        let range = KeyRange { from: pass.from.clone(), to: None };
        let read = read_blocking(node, move |node| {
            let mut copies = Vec::new();
            let next = node.rows.engine.scan_page(Space::Retained, &range, PAGE, &mut |key, value| {
                copies.extend(RetainedCopy::decode(key, value));
            })?;
            Ok((copies, next))
        });
        let (copies, next) = read.await?;
        if !copies.is_empty() && !decide(background, copies, &mut pass, report).await? {
            *self.pass.lock() = Some(pass);
            return Ok(Next::After(POLL_INTERVAL));
        }
        if let Some(from) = next {
            *self.pass.lock() = Some(Pass { from, ..pass });
            return Ok(Next::Again);
        }
        background.recovery.set_retained_bytes(&pass.bytes_by_point);
        background.recovery.record_deleted_bytes(&pass.deleted_by_point);
        *self.finished.lock() = Some(pass.inputs);
        Ok(Next::After(POLL_INTERVAL + PAUSE_PER_ENTRY * pass.entries))
    }
}

/// False for a copy that a layout change has moved away, or that a smaller share has replaced.
fn is_deleted(node: &Node, copy: &RetainedCopy, live: Option<Location>) -> bool {
    let layout = node.control.cluster.layout();
    let partition = layout.partition_of(&placement_hash_of_block(&copy.block));
    layout.holds(node.id, partition) && !layout.current.is_witness(node.id) && live.is_none()
}

/// Keeps or frees each copy. Returns false if the points are not known yet.
async fn decide(
    background: &Arc<Background>,
    copies: Vec<RetainedCopy>,
    pass: &mut Pass,
    report: &Report,
) -> Result<bool, WorkerError> {
    let node = &background.node;
    // List the points only after reading the copies. A point taken later cannot need these copies, because they had already left the index.
    let ids = background.recovery.point_ids();
    let Some(mut points) = background.recovery.points().await else { return Ok(false) };
    let decide_all = read_blocking(node, move |node| {
        let decide_one = |copy: RetainedCopy| {
            let live = indexed_location(&*node.rows.engine, &copy.block)?;
            let point = points.newest_requiring_beside(&copy, live.filter(|live| *live != copy.location));
            let point = point.filter(|_| !node.control.planted.has(PlantedBug::PointBlocksFreed));
            Ok((copy, point, is_deleted(node, &copy, live)))
        };
        copies.into_iter().map(decide_one).collect::<Result<Vec<_>, _>>()
    });
    let mut decided = decide_all.await?;
    pass.entries = pass.entries.saturating_add(decided.len() as u32);
    for (copy, point, is_deleted) in &decided {
        if let Some(point) = point.filter(|_| *is_deleted) {
            *pass.deleted_by_point.entry(point).or_default() += u64::from(copy.location.len);
        }
        match point {
            Some(point) => *pass.bytes_by_point.entry(*point).or_default() += u64::from(copy.location.len),
            None => report.count(1, copy.location.len.into()),
        }
    }
    decided.retain(|(copy, point, _)| point.is_none() || *point != copy.point);
    let changes = stream::iter(decided)
        .map(|(copy, point, _)| block_copies::keep_or_free(background, copy, point, &ids));
    changes.buffer_unordered(PARALLEL).try_collect::<()>().await?;
    Ok(true)
}
