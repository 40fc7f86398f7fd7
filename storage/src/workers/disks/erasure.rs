//! Erases deleted and overwritten rows from the files of the database and its mirror, which would otherwise keep them until their space matters.
//!
//! It rewrites the whole database, so it waits for as long as the recovery points keep those rows anyway.

use crate::meta::{JOURNAL_PADDING, Space};
use crate::workers::support::pull::read_blocking;
use crate::workers::{Background, WorkerError};
use std::time::Duration;

/// The round's `wanted` is the time of the first change that has not been erased.
const ROUND: &str = "erasure";
/// A node that has just started first catches up.
const MAX_START_DELAY: Duration = Duration::from_hours(1);

/// Between half of the points' retention and all of it, so that replicas do not compact at the same time.
pub(super) fn delay(background: &Background) -> Duration {
    let settings = &background.settings;
    let retention = settings.recovery_point_retention.max(settings.recovery_point_interval);
    retention / 512 * (256 + u32::from(background.node.id.0[0]))
}

/// The space that an erasure may use. It takes none that uploads or deletions may need.
fn working_space(background: &Background) -> u64 {
    background.node.metadata_allowance() / 2
}

/// An operator's request may also use the reserve.
pub(super) fn has_space(background: &Background, is_requested: bool) -> bool {
    let rows = &background.node.rows;
    let largest = Space::ALL.into_iter().map(|space| rows.engine.compaction_bytes(space)).max();
    let needed = JOURNAL_PADDING + largest.unwrap_or(0);
    working_space(background) >= needed
        || is_requested && rows.metadata_space.has_free_space(JOURNAL_PADDING + needed)
}

/// Records that rows have changed, and returns whether they have waited long enough. After a start, a change is assumed.
pub(super) async fn is_due(background: &Background) -> Result<bool, WorkerError> {
    let (node, now_ms) = (&background.node, background.node.env.wall_millis());
    let is_starting =
        node.env.now().saturating_sub(node.started) < MAX_START_DELAY.min(delay(background) / 8);
    if is_starting || node.rows.plane().is_err() {
        return Ok(false);
    }
    if let Some(since_ms) = background.block_work.round(node, ROUND).await?.wanted {
        return Ok(now_ms.abs_diff(since_ms) >= delay(background).as_millis() as u64);
    }
    let has_changed = *background.writes_at_erasure.lock() != Some(background.row_writes());
    if has_changed && node.metadata_allowance() > 0 {
        background.block_work.change_round(node, ROUND, |round| round.request(now_ms)).await?;
    }
    Ok(false)
}

/// The erasure stays due if the working space did not suffice for all files.
pub(super) async fn run(background: &Background) -> Result<(), WorkerError> {
    let (node, writes) = (&background.node, background.row_writes());
    background.recovery.erase().await;
    let max_bytes = working_space(background) / 2;
    let is_complete = read_blocking(node, move |node| {
        let engine = &node.rows.engine;
        engine.replace_journal()?;
        Space::ALL.into_iter().try_for_each(|space| engine.compact(space))?;
        Ok(engine.erase_dead_values(max_bytes)?)
    });
    if is_complete.await? {
        background.block_work.change_round(node, ROUND, |round| round.wanted = None).await?;
        *background.writes_at_erasure.lock() = Some(writes);
    }
    Ok(())
}
