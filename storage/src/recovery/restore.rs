//! Startup recovery of the metadata: restores an empty database from its mirror on the data disks, and detects a database that is older than the
//! disks. A *state* is one snapshot of the metadata in the mirror.

use super::catalog::{Catalog, State};
use super::schedule::Schedule;
use super::view::{OnDamage, StateView};
use crate::blocks::DiskConfig;
use crate::disk::Disk;
use crate::meta::format::{self, INDEX_KEY, RECORD_KEY, UNTRUSTED_KEY};
use crate::meta::{Batch, Engine, Identity, KeyRange, MetaError, Space, copy};
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use std::sync::Arc;

/// The key of a flag that is set during a restore. If it exists at startup, the restore was interrupted.
const RESTORING_KEY: &[u8] = b"restoring";
const DELETIONS_PER_COMMIT: usize = 4096;

/// Restores the database if it is empty, and invalidates its block index if it is outdated. Must run before the data disks are opened. It is safe
/// to interrupt. Blocks its thread.
pub fn prepare(
    engine: &dyn Engine,
    disks: &[DiskConfig],
    identity: &Identity,
    planted: PlantedBugs,
) -> Result<(), MetaError> {
    if engine.get(Space::Node, RESTORING_KEY)?.is_some() {
        clear(engine)?;
    }
    let copies = newest_copies(disks, identity);
    let Some((_, state)) = copies.first() else { return Ok(()) };
    if !format::is_unused(engine)? {
        if !Schedule::load(engine)?.is_some_and(|schedule| schedule.continues(state)) {
            // Force an index rebuild. Compaction would otherwise erase the blocks that were written or moved after the database's last state.
            tracing::warn!("the metadata is older than the data disks; rebuilding the block index");
            engine.commit(Batch::of_delete(Space::Node, INDEX_KEY), true)?;
        }
        return Ok(());
    }
    for same_state in copies.chunk_by(|(_, a), (_, b)| a.id == b.id) {
        match restore(engine, same_state, same_state[0].1.taken_ms, planted) {
            Err(error @ MetaError::Mirror { .. }) => tracing::error!(%error, "cannot restore this state"),
            result => return result,
        }
        clear(engine)?;
    }
    tracing::error!(
        "starting with empty metadata; if no other node has a copy, stop this node and use `hayloft extract`"
    );
    Ok(())
}

fn restore(
    engine: &dyn Engine,
    copies: &[(Arc<dyn Disk>, State)],
    taken_ms: u64,
    planted: PlantedBugs,
) -> Result<(), MetaError> {
    tracing::warn!(
        taken_ms,
        "the metadata directory is empty; restoring it from the mirror on the data disks"
    );
    engine.commit(Batch::of_put(Space::Node, RESTORING_KEY, "1"), true)?;
    let entries = copy::from_view(&StateView::open(copies, OnDamage::Fail), engine)?;
    let mut batch = Batch::of_deletes(Space::Node, [RESTORING_KEY, INDEX_KEY]);
    if !planted.has(PlantedBug::RestoredNodeTrusted) {
        batch.put(Space::Node, UNTRUSTED_KEY, taken_ms.to_string());
    }
    engine.commit(batch, true)?;
    tracing::info!(entries, "restored the metadata");
    Ok(())
}

/// The node's last state on each disk, newest first.
fn newest_copies(disks: &[DiskConfig], identity: &Identity) -> Vec<(Arc<dyn Disk>, State)> {
    let newest_on = |config: &DiskConfig| {
        let loaded = Catalog::load(&*config.disk)
            .inspect_err(|error| tracing::warn!(%error, "ignoring a metadata mirror"));
        let state = loaded.ok()?.filter(|catalog| catalog.cluster == identity.cluster)?.states.pop()?;
        (state.node == identity.node).then(|| (config.disk.clone(), state))
    };
    let mut copies: Vec<_> = disks.iter().filter_map(newest_on).collect();
    copies.sort_by_key(|(_, state)| std::cmp::Reverse((state.sequence, state.id)));
    copies
}

/// Removes a partly restored state.
fn clear(engine: &dyn Engine) -> Result<(), MetaError> {
    for space in Space::ALL {
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let mut batch = Batch::new();
            next = engine.scan_page(
                space,
                &KeyRange { from, to: None },
                DELETIONS_PER_COMMIT,
                &mut |key, _| {
                    if space != Space::Node || ![RECORD_KEY, RESTORING_KEY].contains(&&key[..]) {
                        batch.delete(space, key.clone());
                    }
                },
            )?;
            engine.commit(batch, false)?;
        }
    }
    engine.commit(Batch::of_delete(Space::Node, RESTORING_KEY), true)
}
