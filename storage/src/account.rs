//! The account of a node's or a machine's space. Reports to gateways, the host's status and the metrics all come from here.

use crate::blocks::DiskStats;
use crate::disk::Space;
use crate::forecast::{History, Sizes};
use crate::space::{disk_free, divide_shared_space};
use crate::workers::Background;
use hayloft_proto_rpc::message::recovery::RecoveryStatus;
use hayloft_proto_rpc::message::space::{ObservedLimits, SpaceAccount, SpaceForecast, SpaceReport};
use std::cmp::Reverse;
use std::sync::Arc;

/// A node, with fresh statistics of its disks.
pub(crate) type Measured = (Arc<Background>, Vec<DiskStats>);

/// The account of some nodes of one machine. Blocks its thread.
pub(crate) fn account(nodes: &[Measured]) -> SpaceAccount {
    let (mut account, mut file_systems, mut offered) = (SpaceAccount::default(), Vec::new(), 0u64);
    for (background, disks) in nodes {
        let (store, rows) = (&background.node.blocks.store, &background.node.rows);
        for disk in disks.iter().filter(|disk| disk.health.accepts_reads()) {
            account.live_bytes += disk.live_bytes;
            account.retained_bytes += disk.retained_bytes;
            account.reclaimable_bytes += disk.dead_bytes;
            let (id, available) = disk.id.map_or_default(|id| store.file_system(id));
            file_systems.push((id, Space { available, total: disk.total }));
        }
        file_systems.extend(rows.metadata_space.file_system());
        let snapshots = background.snapshots.as_ref().map_or(0, |snapshots| snapshots.bytes());
        account.metadata_bytes +=
            rows.engine.allocated_bytes() + background.recovery.status().mirror_bytes + snapshots;
        account.metadata_bytes += store.reserve_file_bytes();
        offered = offered
            .saturating_add(background.host.lock().free_bytes(store.space_limit()).unwrap_or(u64::MAX));
    }
    // ZFS datasets of one pool report different sizes, and a subvolume may have a limit of its own.
    file_systems.sort_by_key(|(id, space)| (*id, Reverse(space.total)));
    file_systems.dedup_by(|a, b| a.0.is_some() && a.0 == b.0);
    let sum = |part: fn(&Space) -> u64| {
        file_systems.iter().map(|(_, space)| part(space)).fold(0, u64::saturating_add)
    };
    let (available, total) = (sum(|space| space.available), sum(|space| space.total));
    let disks = divide_shared_space(nodes.iter().flat_map(|(_, disks)| disks.clone()).collect());
    account.free_bytes = disks.iter().map(disk_free).fold(0, u64::saturating_add).min(offered).min(available);
    account.reserved_bytes = available - account.free_bytes;
    account.other_bytes = account.parts().iter().fold(total, |rest, (_, bytes)| rest.saturating_sub(*bytes));
    account
}

/// Blocks its thread.
pub(crate) fn report(measured: &Measured) -> SpaceReport {
    let (background, account) = (&measured.0, account(std::slice::from_ref(measured)));
    let (status, history) = (background.recovery.readable_status(), background.recovery.history());
    let store = &background.node.blocks.store;
    SpaceReport {
        account,
        regular_churn_bytes: history.regular_churn(background.node.env.wall_millis(), &status),
        forecast: forecast(measured, &account, history, status),
        shortfall_bytes: background.node.rows.metadata_space.shortfall(),
        observed: ObservedLimits {
            unreturned_bytes: store.disks().iter().map(|disk| store.unreturned_bytes(disk.disk).0).sum(),
            has_hidden_limit: store.has_hidden_limit(),
        },
        has_missed_writes: background.has_missed_writes(),
    }
}

/// The forecast for the data disks or for the metadata's, whichever fills first.
fn forecast(
    (background, disks): &Measured,
    account: &SpaceAccount,
    history: History,
    status: RecoveryStatus,
) -> Option<SpaceForecast> {
    let (node, now_ms) = (&background.node, background.node.env.wall_millis());
    let metadata_disk = node.rows.metadata_space.file_system().and_then(|(id, _)| id);
    // Each data disk has a mirror and its working space, and one may have the database.
    let copies = 2 * disks.len() as u64 + u64::from(!node.blocks.store.budgets_on(metadata_disk).is_empty());
    let growth = history.growth(now_ms, &status, |sizes: &Sizes| sizes.blocks + copies * sizes.database);
    let database_growth = history.growth(now_ms, &status, |sizes| sizes.database);
    let data = history.forecast(now_ms, &status, growth, account.free_bytes + account.reclaimable_bytes);
    let without_points = RecoveryStatus { points: Vec::new(), ..status };
    let metadata =
        History::default().forecast(now_ms, &without_points, database_growth, node.metadata_allowance());
    data.into_iter().chain(metadata).min_by_key(|forecast| forecast.full_in_secs)
}
