//! Admits writes of rows by the space budget and the host's limit, and notices when a node that has refused writes accepts them again.

use super::Node;
use crate::blocks::BlockError;
use crate::budget::{Budget, Priority, total_bytes};
use crate::reserve::Needs;
use hayloft_common::planted::PlantedBug;
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::table::RowBytes;
use std::time::Duration;

/// If the engine's unflushed rows do not fit, it may fail again at once. Each restart interrupts reads, so it first runs for this long.
const MIN_UPTIME_WITHOUT_SPACE: Duration = Duration::from_secs(30);

impl Node {
    /// Measures the metadata's file system. The engine and the data disks on it learn what the other needs.
    pub(crate) async fn measure_space(&self) {
        let (engine, store) = (self.rows.engine.clone(), self.blocks.store.clone());
        let reserve = self.rows.metadata_space.reserve();
        let add_needs = move |budget: &Budget, file_system| {
            let (unflushed, compaction) = (engine.unflushed_bytes(), engine.largest_compaction());
            let shared = store.budgets_on(file_system);
            for budget in shared.iter().map(|shared| &**shared).chain([budget]) {
                budget.set_engine(unflushed, compaction);
            }
            budget.set_mirror(shared.iter().map(|shared| shared.mirror()).max().unwrap_or(0));
            let Some(reserve) = reserve else { return };
            if engine.is_poisoned() && reserve.held_bytes() > 0 && !reserve.release_if_short() {
                // A failed flush has removed its file, so only a larger trial can tell.
                reserve.suspect_limit();
            }
            let host = store.space_limit().limit().zip(store.space_limit().free());
            let needs = Needs { stored: store.file_bytes(), working: unflushed + compaction, host };
            let check = || reserve.maintain(needs, budget, |trial| engine.without_commits(trial));
            store.space_limit().count_growth(|| reserve.held_bytes(), check);
        };
        self.rows.metadata_space.measure(&self.env, add_needs).await;
    }

    /// Whether a restart would let a failed metadata engine take deletions.
    pub fn can_reopen_engine(&self) -> bool {
        let (space, uptime) = (&self.rows.metadata_space, self.env.now().saturating_sub(self.started));
        space.check().is_ok() && (space.has_free_space(0) || uptime >= MIN_UPTIME_WITHOUT_SPACE)
    }

    /// Counts rows of this size against the free space and the host's limit, or refuses them.
    pub(crate) async fn claim_space(&self, priority: Priority, bytes: u64) -> Result<(), RpcError> {
        let (space, store) = (&self.rows.metadata_space, &self.blocks.store);
        let planted = self.control.planted;
        let priority = if planted.has(PlantedBug::DeletionsNeedSpace)
            || planted.has(PlantedBug::RestoreNeedsSpace) && priority == Priority::Maintenance
        {
            Priority::NewData
        } else {
            priority
        };
        if space.is_outdated() {
            self.measure_space().await;
        }
        let claimed = space.claim(priority, bytes).and_then(|()| {
            if store.space_limit().claim_metadata(priority, bytes) {
                Ok(())
            } else {
                Err(BlockError::NoSpace.into())
            }
        });
        claimed.inspect_err(|_| store.record_refusal())
    }

    /// As [`Node::claim_space`], for one atomic write. Only a full node reads its stored rows to find the write's priority.
    pub(crate) async fn admit_rows(&self, rows: &[RowBytes], at_least: Priority) -> Result<(), RpcError> {
        if self.claim_space(at_least, total_bytes(rows)).await.is_ok() {
            return Ok(());
        }
        let copy = rows.to_vec();
        let priority = self.rows.read_tables(move |tables, view| tables.priority(view, &copy)).await?;
        self.claim_space(priority, total_bytes(rows)).await
    }

    /// Fails as [`Node::admit_rows`] would for a write of `bytes` that has these rows, and claims nothing. Unlike a refusal, that leaves no
    /// write for this node to catch up on.
    pub(crate) async fn check_rows(&self, rows: Vec<RowBytes>, bytes: u64) -> Result<(), RpcError> {
        if self.rows.metadata_space.is_outdated() {
            self.measure_space().await;
        }
        let check = |priority| {
            self.rows.metadata_space.check_for(priority, bytes)?;
            let is_allowed = self.blocks.store.space_limit().admits_rows(priority, bytes);
            if is_allowed { Ok(()) } else { Err(RpcError::from(BlockError::NoSpace)) }
        };
        if check(Priority::NewData).is_ok() {
            return Ok(());
        }
        check(self.rows.read_tables(move |tables, view| tables.priority(view, &rows)).await?)
    }

    /// The bytes of new data that this node accepts, as rows or as blocks.
    pub(crate) fn accepted_bytes(&self) -> u64 {
        let store = &self.blocks.store;
        let disks = store.readable_disks().into_iter().filter(|_| store.accepts_new_blocks());
        disks.map(|disk| store.allowance(disk)).fold(0, u64::saturating_add).min(self.metadata_allowance())
    }

    /// Admits unrelated rows one by one. Returns those that may be written, and the error if any was refused.
    pub(crate) async fn admit_each(
        &self,
        rows: Vec<RowBytes>,
    ) -> Result<(Vec<RowBytes>, Option<RpcError>), RpcError> {
        if self.claim_space(Priority::NewData, total_bytes(&rows)).await.is_ok() {
            return Ok((rows, None));
        }
        let ranked = self.rows.read_tables(move |tables, view| {
            let rank = |row| Ok((tables.priority(view, std::slice::from_ref(&row))?, row));
            rows.into_iter().map(rank).collect::<Result<Vec<_>, _>>()
        });
        let (mut admitted, mut refusal) = (Vec::new(), None);
        for (priority, row) in ranked.await? {
            match self.claim_space(priority, row.bytes.len() as u64).await {
                Ok(()) => admitted.push(row),
                Err(error) => refusal = Some(error),
            }
        }
        Ok((admitted, refusal))
    }

    /// The bytes that new rows may still use.
    pub(crate) fn metadata_allowance(&self) -> u64 {
        let on_disk = self.rows.metadata_space.usable_and_total().map_or(u64::MAX, |(usable, _)| usable);
        on_disk.min(self.blocks.store.space_limit().free().unwrap_or(u64::MAX))
    }

    /// Returns true once after each period in which this node was full or had no writable disk. It may have missed writes, so it must catch up.
    pub(crate) fn has_become_writable(&self) -> bool {
        let store = &self.blocks.store;
        if store.accepts_new_blocks() && self.metadata_allowance() > 0 {
            return store.take_refusal();
        }
        store.record_refusal();
        false
    }
}
