//! Applies the hosting file (the space limit and the request to leave) to all nodes of this process, and measures the space that they use.

use super::drain;
use super::state::{cluster_state, connections};
use super::status::{ClusterState, HostStatus, LeaveProgress, LocalNode, SpaceUsage, Traffic};
use crate::account;
use crate::blocks::{BlockError, BlockStore, DiskStats, SpaceLimit};
use crate::disk_changes;
use crate::space::{disk_free, disk_size, divide_shared_space};
use crate::workers::Background;
use hayloft_common::config::ConfigError;
use hayloft_common::config::hosting::HostSettings;
use hayloft_common::env::Env;
use hayloft_common::layout::Role;
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::membership::LimitedRate;
use hayloft_proto_rpc::message::space::SpaceReport;
use hayloft_proto_rpc::resources::{Disk, DiskDetail, TransferRate};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// The file is read from the page cache and usage from counters, so polling wakes no disk.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct Machine {
    env: Env,
    file: PathBuf,
    pub(crate) space_limit: Arc<SpaceLimit>,
    /// By their numbers in `data_dir`.
    nodes: Mutex<BTreeMap<u8, Arc<Background>>>,
    /// Why the last change of the disks has failed.
    pub(crate) disk_error: Mutex<Option<String>>,
    applied: Mutex<Applied>,
    /// Keeps an older reading of the file from replacing a newer one.
    refreshing: Mutex<()>,
}

#[derive(Clone, Default)]
struct Applied {
    /// The last valid content of the file.
    settings: HostSettings,
    file_error: Option<String>,
    space: SpaceUsage,
}

impl Machine {
    /// Starts polling the hosting file. Fails if the file is invalid at startup, because the nodes would run without their space limit.
    pub(crate) fn start(env: &Env, file: PathBuf) -> Result<Arc<Self>, ConfigError> {
        let applied = Mutex::new(Applied { settings: HostSettings::load(&file)?, ..Applied::default() });
        let (space_limit, nodes, disk_error, refreshing) = Default::default();
        let machine =
            Arc::new(Self { env: env.clone(), file, space_limit, nodes, disk_error, applied, refreshing });
        // A node sizes its reserve file by the limit as soon as it starts.
        machine.space_limit.update(machine.applied.lock().settings.capacity, 0, 0);
        let this = machine.clone();
        env.spawn("hosting file", async move {
            loop {
                this.refresh().await;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        Ok(machine)
    }

    /// Adds a node that has started with [`Self::space_limit`].
    pub(crate) async fn add(self: &Arc<Self>, number: u8, node: &Arc<Background>) {
        self.nodes.lock().insert(number, node.clone());
        self.refresh().await;
        if let Some(snapshots) = node.snapshots.clone()
            && let Ok(Err(error)) = self.env.run_blocking(move || snapshots.complete()).await
        {
            tracing::warn!(%error, "cannot count the metadata snapshots; space usage will be underreported");
        }
        self.env.spawn("drain watch", drain::watch(node.clone()));
    }

    fn nodes(&self) -> Vec<Arc<Background>> {
        self.nodes.lock().values().cloned().collect()
    }

    /// The disks of all nodes. Directories on one file system each have all of its space.
    pub(crate) async fn disks(&self) -> Result<Vec<(DiskStats, DiskDetail)>, BlockError> {
        let mut all = Vec::new();
        for background in self.nodes() {
            for disk in background.node.blocks.store.stats().await? {
                let detail = disk_changes::detail(&background, &disk);
                all.push((disk, detail));
            }
        }
        Ok(all)
    }

    async fn refresh(self: &Arc<Self>) {
        let this = self.clone();
        // `run_blocking` fails only during shutdown.
        let _ = self.env.run_blocking(move || this.apply()).await;
    }

    fn apply(&self) {
        let _guard = self.refreshing.lock();
        let (before, nodes) = (self.applied.lock().clone(), self.nodes());
        let (settings, file_error) = match HostSettings::load(&self.file) {
            Ok(settings) => (settings, None),
            Err(error) => (before.settings, Some(error.to_string())),
        };
        if file_error.is_some() && file_error != before.file_error {
            tracing::error!(
                error = file_error,
                "cannot apply the hosting file; keeping its last valid settings"
            );
        } else if settings != before.settings {
            tracing::info!(
                capacity = settings.capacity,
                leaving = settings.leaving,
                "the host's settings changed"
            );
        }
        let space = apply_limit(&self.space_limit, settings.capacity, &nodes);
        for node in &nodes {
            let mut host = node.host.lock();
            (host.nodes, host.is_leaving) = (nodes.len() as u64, settings.leaving);
            host.is_reported &= settings.leaving;
        }
        *self.applied.lock() = Applied { settings, file_error, space };
    }

    /// The first node's report, with the account of the whole machine and the earliest forecast of its nodes.
    pub(crate) async fn space(&self) -> Result<SpaceReport, RpcError> {
        let (nodes, mut measured) = (self.nodes(), Vec::new());
        for background in nodes {
            let disks = background.node.blocks.store.stats().await?;
            measured.push((background, disks));
        }
        let report = self.env.run_blocking(move || {
            let reports: Vec<_> = measured.iter().map(account::report).collect();
            SpaceReport {
                account: account::account(&measured),
                forecast: reports
                    .iter()
                    .filter_map(|report| report.forecast)
                    .min_by_key(|forecast| forecast.full_in_secs),
                ..reports.first().copied().unwrap_or_default()
            }
        });
        Ok(report.await.map_err(|_| BlockError::Stopping)?)
    }

    /// The state of the machine, after applying the file. `first` is the node that listens on the machine's ports.
    pub(crate) async fn status(self: &Arc<Self>, first: &Background) -> Result<HostStatus, RpcError> {
        self.refresh().await;
        let (applied, nodes) = (self.applied.lock().clone(), self.nodes.lock().clone());
        let (mut state, mut leave_progress) = (ClusterState::Healthy, LeaveProgress::SafeToWipe);
        let (mut local_nodes, mut disks, mut details) = (Vec::new(), Vec::new(), Vec::new());
        for (number, background) in &nodes {
            let (node, node_state) = (&background.node, cluster_state(background));
            let progress = drain::progress(background, node_state).await?;
            (state, leave_progress) = (state.min(node_state), leave_progress.min(progress));
            let (own, layout) = (node.blocks.store.stats().await?, node.control.cluster.layout());
            let roles = &layout.newest().roles;
            local_nodes.push(LocalNode {
                number: *number,
                id: node.id,
                name: node.name_of(node.id),
                capacity: roles.get(&node.id).filter(|role| !role.witness).map(|role| role.capacity),
                copies: layout.newest().parameters.replication_factor,
                has_remote_peers: !Role::are_disks_of_one_machine(roles.values())
                    && roles.keys().any(|id| nodes.values().all(|local| local.node.id != *id)),
                is_removed: node_state == ClusterState::Removed,
                is_safe_to_wipe: progress == LeaveProgress::SafeToWipe,
                disks: own.iter().map(|disk| disk.path.clone()).collect(),
                retired_disks: node.blocks.store.retired_disks(),
            });
            details.extend(own.iter().map(|disk| disk_changes::detail(background, disk)));
            disks.extend(own);
        }
        let disks = divide_shared_space(disks).into_iter().zip(details).map(|(disk, detail)| Disk {
            available: disk_free(&disk),
            total: disk_size(&disk),
            trouble: (!disk.health.accepts_writes()).then(|| disk.health.to_string()),
            path: disk.path,
            detail: Some(detail),
        });
        let bandwidth = first.bandwidth.report();
        let rate =
            |LimitedRate { rate, limit }| TransferRate { bytes_per_sec: rate, limit_bytes_per_sec: limit };
        Ok(HostStatus {
            name: first.node.name_of(first.node.id),
            state,
            space: applied.space,
            account: Some(self.space().await?.account),
            traffic: Traffic { upload: rate(bandwidth.upload), download: rate(bandwidth.download) },
            disks: disks.collect(),
            connections: connections(first, state),
            is_leaving: applied.settings.leaving,
            leave_progress,
            recovery_points: nodes.values().map(|node| node.recovery.point_ids().len()).sum(),
            file_error: applied.file_error,
            warnings: hayloft_common::warnings::current(),
            complete_ms: first.recovery.completeness.get().complete_ms,
            nodes: local_nodes,
            disk_error: self.disk_error.lock().clone(),
        })
    }
}

/// Sets the limit that these nodes share, and measures what counts against it. Blocks its thread.
pub fn apply_limit(limit: &SpaceLimit, limit_bytes: Option<u64>, nodes: &[Arc<Background>]) -> SpaceUsage {
    let metadata_bytes = nodes.iter().map(|node| metadata_bytes(node)).sum();
    let stores = || nodes.iter().map(|background| &background.node.blocks.store);
    let blocks = stores().map(BlockStore::file_bytes).sum();
    limit.update(limit_bytes, blocks, metadata_bytes);
    SpaceUsage {
        limit_bytes,
        used_bytes: blocks + metadata_bytes,
        metadata_bytes,
        retained_bytes: stores().map(BlockStore::retained_bytes).sum(),
    }
}

/// An estimate of the space of a node's database, all its copies, and the reserve files.
fn metadata_bytes(background: &Background) -> u64 {
    let stats = background.node.rows.engine.stats();
    let database = stats.bytes();
    // Cap the journal's size. It is a sparse file that never shrinks on deletes, so its length could keep a small node over its limit forever.
    let journal = stats.journal_bytes.min(database);
    // Count the metadata mirrors at their eventual size, because they lag behind the database and the limit never rejects their writes.
    let disks = background.node.blocks.store.disks().len() as u64;
    let mirrors = background.recovery.status().mirror_bytes.max(database * disks);
    let snapshots = background.snapshots.as_ref().map_or(0, |snapshots| snapshots.count() as u64) * database;
    database + journal + mirrors + snapshots + background.node.blocks.store.reserve_file_bytes()
}
