//! Verifies a recovery point on disk against its model, a snapshot of the node's database from when the point was taken. Every metadata entry must
//! match, and every block copy or fragment must still be stored.

use crate::clients::SimContext;
use crate::net::HostId;
use crate::world::World;
use crate::{inspect, shares};
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::schema::{BlockRefRow, TableId};
use hayloft_storage::blocks::{Location, RetainedCopy};
use hayloft_storage::disk::Disk;
use hayloft_storage::meta::{KeyRange, Space, View};
use hayloft_storage::recovery::{self, Catalog, OnDamage, State, StateView};
use hayloft_storage::tables::{Tables, stored::Stored};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) struct Point {
    pub(super) host: HostId,
    pub(super) id: u64,
    pub(super) is_hourly: bool,
    /// The node's metadata when it took the point.
    pub(super) model: Arc<dyn View>,
}

impl Point {
    pub(super) fn name(&self, world: &World) -> String {
        format!("the point {:016x} of {}", self.id, world.name(self.host))
    }

    /// Opens the point on each disk that holds it, skipping disks whose metadata mirror was damaged by a fault.
    pub(super) fn intact_copies(&self, world: &World) -> anyhow::Result<Vec<StateView>> {
        intact_states(world, self.host, |catalog| {
            catalog.states.into_iter().find(|state| state.id == self.id)
        })
    }

    pub(super) fn check(&self, ctx: &SimContext) -> anyhow::Result<()> {
        self.check_entries(ctx).and_then(|()| self.check_blocks(ctx)).with_context(|| self.name(&ctx.world))
    }

    fn check_entries(&self, ctx: &SimContext) -> anyhow::Result<()> {
        for copy in self.intact_copies(&ctx.world)? {
            for space in Space::ALL {
                let (found, expected) = (entries(&copy, space)?, entries(&*self.model, space)?);
                ensure!(
                    found == expected,
                    "it differs from the database in {space:?}: {} entries for {}",
                    found.len(),
                    expected.len()
                );
            }
            ctx.tally("points: metadata compared");
        }
        Ok(())
    }

    /// The blocks that only awaited collection. An hourly point does not keep them.
    pub(super) fn unused_blocks(&self, world: &World) -> anyhow::Result<BTreeSet<Hash>> {
        if !self.is_hourly {
            return Ok(BTreeSet::new());
        }
        let tables = Tables::new(world.knobs.partition_bits);
        let mut unused: BTreeSet<Hash> = inspect::index(&*self.model)?.into_keys().collect();
        for (key, value) in inspect::rows_of(&*self.model, TableId::BlockRef)? {
            let reference: BlockRefRow =
                Stored::parse(TableId::BlockRef, &key, &value)?.decode_short(&key)?;
            let (table, sort_key) = reference.owner.row(reference.version);
            let key = tables.key(&reference.owner.partition_key(), &sort_key);
            let owner = self.model.get(Space::Table(table), key.as_bytes())?;
            let is_live = owner
                .map(|value| Stored::parse(table, key.as_bytes(), &value))
                .transpose()?
                .is_none_or(|owner| owner.live);
            if !reference.deleted && is_live {
                unused.remove(&reference.block);
            }
        }
        Ok(unused)
    }

    /// Checks that the node still stores every block of the point. A copy must be indexed or marked as retained, because compaction erases all other
    /// copies.
    fn check_blocks(&self, ctx: &SimContext) -> anyhow::Result<()> {
        let (world, host) = (&ctx.world, self.host);
        let Some(node) = world.node(host) else { return Ok(()) };
        if world.losses(host).has_lost_disk || world.needs_restart(host) {
            return Ok(());
        }
        let (engine, unused, mut lost) = (&*node.rows.engine, self.unused_blocks(world)?, 0);
        for (block, expected_at) in inspect::index(&*self.model)? {
            if unused.contains(&block)
                || shares::stored_share(world, host, engine, &block)?.covers(expected_at.share())
            {
                continue;
            }
            let mut retained = Vec::new();
            engine.for_each(Space::Retained, &KeyRange::prefix(&block.0), &mut |key, value| {
                retained.extend(RetainedCopy::decode(key, value).map(|copy| copy.location));
            })?;
            let has_share =
                |at: &Location| shares::stored(world, host, &block, at).0.covers(expected_at.share());
            lost += usize::from(!retained.iter().any(has_share));
            ensure!(
                lost <= world.losses(host).flipped_bits,
                "it has lost block {block} at {expected_at:?}; retained are {retained:?}"
            );
            ctx.tally("points: retained blocks read");
        }
        Ok(())
    }
}

/// Opens the newest state of the metadata mirror on each undamaged disk. A disk without a mirror yields an empty state.
pub(super) fn newest_states(world: &World, host: HostId) -> anyhow::Result<Vec<StateView>> {
    intact_states(world, host, |mut catalog| Some(catalog.states.pop().unwrap_or_default()))
}

fn intact_states(
    world: &World,
    host: HostId,
    select: impl Fn(Catalog) -> Option<State>,
) -> anyhow::Result<Vec<StateView>> {
    let (damaged, mut views) = (world.losses(host).mirrors, Vec::new());
    for disk in world.disks(host).iter().filter(|disk| !damaged.contains(&disk.name())) {
        let disk: Arc<dyn Disk> = Arc::new(disk.salvage(recovery::DIRECTORY));
        if let Some(state) = select(Catalog::load(&*disk)?.unwrap_or_default()) {
            views.push(StateView::open(&[(disk, state)], OnDamage::Fail));
        }
    }
    Ok(views)
}

fn entries(view: &dyn View, space: Space) -> anyhow::Result<Vec<(Bytes, Bytes)>> {
    let mut entries = Vec::new();
    view.for_each(space, &KeyRange::all(), &mut |key, value| entries.push((key.clone(), value.clone())))?;
    Ok(entries)
}
