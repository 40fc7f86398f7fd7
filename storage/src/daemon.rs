//! Startup and shutdown: assembles a storage node's components in order, and stops them in reverse. Only this file depends on all of them.
//!
//! [`start`] takes its network, clock and disks from the caller, so that the simulator can run the same node on simulated ones. `process.rs` passes the
//! real ones and waits for the stop signal.

mod activity;
mod background;

use crate::adoption;
use crate::blocks::{self, BlockConfig, DiskConfig};
use crate::commit;
use crate::completeness;
use crate::data_disks;
use crate::disk::{Disk, RealDisk};
use crate::layout_store::{ForcedLoss, LayoutStore, next_incarnation, stored_incarnation};
use crate::limits::{DEFAULT_DISK_RESERVE, DEFAULT_SEGMENT_SIZE, OPEN_SEGMENTS_PER_DISK};
use crate::meta::fjall::{self, FjallEngine};
use crate::meta::format::IDENTITY_FILE;
use crate::meta::{self, Engine, MetaError};
use crate::node::{Blocks, Control, LastUse, Node, Rows, StagedRows};
use crate::preflight;
use crate::recovery::{self, Mirror, RecordingEngine};
use crate::reserve::budget_reserve_at;
use crate::serve::Service;
use crate::snapshot::{self, Snapshots};
use crate::space::MetadataSpace;
use crate::tables;
use crate::workers::disks::{checkpoint, disk_monitor};
use crate::workers::repair::complete_copy;
use crate::workers::support::disk_records::save_records;
use crate::workers::{Background, Settings};
use crate::write_ahead;
use anyhow::Context as _;
use arc_swap::ArcSwapOption;
use background::start_workers;
use hayloft_common::boxed;
use hayloft_common::config::{DataDir, Peer, StorageConfig};
use hayloft_common::date::write_iso;
use hayloft_common::env::{Env, Listener};
use hayloft_common::file::remove_world_access;
use hayloft_common::id::{ClusterId, NodeId};
use hayloft_common::layout::{ActiveLayout, ConsistencyMode, Parameters, ZoneRedundancy};
use hayloft_common::limits::DEFAULT_PARTITION_BITS;
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use hayloft_common::process::{memory_limit, open_file_limit};
use hayloft_proto_rpc::cluster::Cluster;
use hayloft_proto_rpc::limits::Limits;
use hayloft_proto_rpc::membership::Membership;
use hayloft_proto_rpc::message::membership::PeerInfo;
use hayloft_proto_rpc::roster::file::SavedRoster;
use hayloft_proto_rpc::roster::identity::Identity;
use hayloft_proto_rpc::roster::trust::{Trust, cluster_of};
use hayloft_proto_rpc::transport::handshake::hello::{Member, Role};
use hayloft_proto_rpc::transport::pool::Pool;
use hayloft_proto_rpc::transport::secure::{Secure, local_socket_name};
use hayloft_proto_rpc::transport::server::{self, Server};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long in-flight calls may take to finish at shutdown.
const STOP_GRACE: Duration = Duration::from_secs(5);

/// The inputs for starting a node: the injected dependencies, and the settings derived from the configuration file.
pub struct Parts {
    pub env: Env,
    pub secure: Arc<dyn Secure>,
    pub trust: Arc<Trust>,
    pub engine: Arc<dyn Engine>,
    pub disks: Vec<DiskConfig>,
    /// The metadata disk, whose free space is monitored. `None` disables that.
    pub metadata_disk: Option<Arc<dyn Disk>>,
    pub blocks: BlockConfig,
    pub commit: commit::Config,
    pub rpc: Limits,
    pub rpc_bind_addr: String,
    /// The `host:port` advertised to peers. Defaults to the bind address.
    pub rpc_public_addr: Option<String>,
    /// Whether processes on this machine may connect through a local socket.
    pub rpc_local_socket: bool,
    pub bootstrap: Vec<Peer>,
    pub hostname: String,
    pub settings: Settings,
    /// The store for metadata snapshots. `None` if the metadata is not file-backed.
    pub snapshots: Option<Arc<Snapshots>>,
    /// Bugs injected on purpose, to check that tests detect them. Empty except in tests and the simulator.
    pub planted: PlantedBugs,
}

/// A running node.
pub struct Running {
    pub node: Arc<Node>,
    pub background: Arc<Background>,
    server: Server,
}

impl Running {
    /// The address that peers reach.
    pub fn rpc_addr(&self) -> &str {
        self.server.local_addr()
    }

    /// Stops accepting calls, and waits a bounded time for those in flight.
    #[boxed]
    pub async fn stop(self) {
        if let Some(plane) = self.node.rows.started_plane() {
            plane.commit.watchers().invalidations.end_waits();
        }
        self.server.stop(STOP_GRACE).await;
        activity::save(&self.background).await;
        let engine = self.node.rows.engine.clone();
        if let Err(error) = checkpoint::advance(&self.node, true).await {
            tracing::warn!(%error, "cannot write the final checkpoint; the next start will replay the write-ahead records");
        } else if let Err(error) = complete_copy::record_stop(&self.background).await {
            tracing::warn!(%error, "cannot record that the metadata mirror has every acknowledged write");
        }
        // Without the lock, which the disk monitor keeps while it waits for a disk that hangs.
        if let Err(error) = save_records(&self.node, &mut None, self.node.blocks.store.records()).await {
            tracing::warn!(%error, "cannot store the last errors of the data disks");
        }
        if let Err(error) = self.background.recovery.flush().await {
            tracing::warn!(%error, "the metadata mirror lacks the last changes until the next start");
        }
        let blocks = self.node.blocks.store.clone();
        let closed = self.node.env.run_blocking(move || {
            blocks.close();
            data_disks::close(&*engine)
        });
        if let Ok(Err(error)) = closed.await {
            tracing::warn!(%error, "cannot record a clean shutdown; the next start will run crash recovery");
        }
    }
}

/// Starts a node. Must be called on a tokio runtime; may block for as long as it takes to open the disks.
#[boxed]
pub async fn start(parts: Parts) -> anyhow::Result<Running> {
    start_wrapped(parts, |handler| handler).await
}

fn listen_locally(env: &Env, id: NodeId) -> Option<Box<dyn Listener>> {
    env.net.listen_local(&local_socket_name(id)).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot open the local socket (rpc_local_socket); processes on this machine will connect over the network");
        None
    })
}

/// As [`start`], with `wrap` around the handler that peers reach. The simulator uses it to make a node malicious.
pub async fn start_wrapped(
    mut parts: Parts,
    wrap: impl FnOnce(Arc<dyn server::Handler>) -> Arc<dyn server::Handler>,
) -> anyhow::Result<Running> {
    let (env, engine) = (parts.env.clone(), parts.engine.clone());
    let (secure, trust) = (parts.secure.clone(), parts.trust.clone());
    let id = secure.local_id();
    let identity = meta::Identity { cluster: trust.cluster(), node: id };
    trust.plant_bugs(parts.planted);
    meta::format::claim(&*engine, &identity)?;
    apply_state_loss_bugs(&*engine, parts.planted)?;

    let space = MetadataSpace::new(parts.metadata_disk.take());
    let space =
        if parts.planted.has(PlantedBug::ReportedSpaceTrusted) { space } else { space.with_reserve() };
    parts.blocks.metadata_reserve = space.reserve();
    let (blocks, has_outdated_disk) = open_disks(&parts, identity).await?;
    let recording = RecordingEngine::new(engine);
    let engine: Arc<dyn Engine> = recording.clone();

    let layout_store = Arc::new(LayoutStore::open(env.clone(), engine.clone(), id, empty_layout(3))?);
    let (layout, staged) = layout_store.stored_layout().await;

    let mut recovery = read_redo_records(&*engine, &blocks, &layout, has_outdated_disk)?;

    completeness::assess_untrusted(&*engine, stored_incarnation(&*engine)?, &layout)?;
    let incarnation = next_incarnation(&*engine, env.clock.wall_micros() as u16)?;
    let mut pending = std::mem::take(&mut recovery.missing_disk_checkpoints);
    if let Some(reason) = snapshot::untrusted_reason(&*engine)? {
        let reason = if let Ok(taken_ms) = reason.parse() {
            recovery.discard();
            format!("the metadata was restored to its state of {}", write_iso(taken_ms))
        } else {
            reason
        };
        tracing::warn!(
            reason,
            "the metadata may be missing writes that this node acknowledged, so its partitions are resynchronized from other nodes; if \
             those are permanently lost, run `hayloft meta trust` to accept the local data as complete"
        );
        layout_store.handle_rollback(incarnation).await?;
        write_ahead::delete_checkpoints(&*engine, pending.drain(..).map(|checkpoint| checkpoint.disk))?;
        snapshot::clear_untrusted(&*engine)?;
    }

    let pending_replay = ArcSwapOption::new((!pending.is_empty()).then(|| Arc::new(pending)));

    let member = Member::with_trust(trust.clone(), Role::Storage);
    let pool = Arc::new(Pool::new(env.clone(), secure.clone(), member.clone(), parts.rpc.clone()));
    let mode = ConsistencyMode::Consistent;
    let cluster = Cluster::new(env.clone(), pool.clone(), None, mode, layout, layout_store.clone());

    let addr = &parts.rpc_bind_addr;
    let listener = env.net.listen(addr).await;
    let listener = listener.with_context(|| format!("cannot listen on {addr} (rpc_bind_addr)"))?;
    let local = parts.rpc_local_socket.then(|| listen_locally(&env, id)).flatten();
    let address = parts.rpc_public_addr.clone().unwrap_or_else(|| listener.local_addr());
    let is_unannounced = *addr == StorageConfig::UNANNOUNCED_ADDR && parts.rpc_public_addr.is_none();
    let own_info = PeerInfo {
        id,
        addresses: announced_addresses(address, is_unannounced, &trust),
        hostname: parts.hostname,
        program: env!("CARGO_PKG_VERSION").into(),
        incarnation,
        signature: None,
    };
    let membership = Membership::new(cluster.clone(), Some(own_info), parts.bootstrap, staged);
    let control = Arc::new(Control {
        id,
        cluster,
        membership: membership.clone(),
        layout_store,
        pending_replay,
        staged: StagedRows::default(),
        planted: parts.planted,
    });
    let index_observer = Arc::new(blocks.clone());
    let rows = Arc::new(Rows::new(env.clone(), control.clone(), engine, space, parts.commit, index_observer));
    let blocks = Arc::new(Blocks::new(rows.clone(), blocks));
    let node = Arc::new(Node {
        env: env.clone(),
        id,
        started: env.now(),
        last_data_request: LastUse::default(),
        last_client_use: LastUse::default(),
        forbidden: 0.into(),
        control,
        rows,
        blocks,
    });
    let mirror = Mirror::open(node.clone(), recording, &parts.settings)?;
    if parts.planted.has(PlantedBug::SkipRedo) {
        recovery.discard();
    }
    checkpoint::replay(&node, recovery).await?;
    let background = activity::start(Background::new(node.clone(), parts.settings, parts.snapshots, mirror));
    let service = Arc::new(Service::new(background.clone()));
    pool.set_local(service.clone());
    let mut server = server::serve(env.clone(), listener, local, secure, member, wrap(service), parts.rpc);
    server.add_listener(pool.listen_at_bridges());
    if let Some(addr) = parts.rpc_public_addr {
        // Probe before gossip starts, so that the cluster never learns of a node that fails this check.
        probe_public_addr(&env, pool, addr, meta::format::is_unused(&*node.rows.engine)?).await?;
    }
    disk_monitor::watch(&background);
    checkpoint::watch(&node);
    adoption::watch(&background);
    membership.start();
    start_workers(&background);
    Ok(Running { node, background, server })
}

/// Opens the data disks, after comparing the database with their metadata mirrors. Either side may have been rolled back. Also returns
/// whether a disk is older than the database.
async fn open_disks(parts: &Parts, identity: meta::Identity) -> anyhow::Result<(blocks::BlockStore, bool)> {
    let Parts { engine, disks, .. } = parts;
    recovery::prepare(&**engine, disks, &identity, parts.planted)?;
    // The roster file was probably rolled back with the database, and may lack the key generation of the restored rows.
    if snapshot::untrusted_reason(&**engine)?.is_some()
        && let Some(saved) = recovery::mirrored_roster(disks, &identity)
        && let Err(error) = parts.trust.learn(&SavedRoster::decode(&saved)?.roster.encode())
    {
        tracing::warn!(%error, "cannot use the roster of the metadata mirror");
    }
    let has_outdated_disk = recovery::has_outdated_disk(&**engine, disks, &identity)?;
    let store = data_disks::open(engine, disks.clone(), identity, parts.blocks.clone(), &parts.env).await?;
    if has_outdated_disk {
        store.record_file_loss();
    }
    Ok((store, has_outdated_disk))
}

fn read_redo_records(
    engine: &dyn Engine,
    blocks: &blocks::BlockStore,
    layout: &ActiveLayout,
    has_outdated_disk: bool,
) -> Result<write_ahead::Recovery, meta::MetaError> {
    if has_outdated_disk && layout.read_layout().parameters.replication_factor > 1 {
        write_ahead::check_rolled_back_disks(engine, blocks)?;
    }
    write_ahead::recover(engine, blocks, layout)
}

pub(crate) fn empty_layout(replication_factor: usize) -> ActiveLayout {
    let zone_redundancy = ZoneRedundancy::Maximum;
    let parameters = Parameters { replication_factor, zone_redundancy, coding: false };
    ActiveLayout::empty(parameters, DEFAULT_PARTITION_BITS)
}

/// Applies the planted bugs that make a node lose state on restart.
fn apply_state_loss_bugs(engine: &dyn Engine, planted: PlantedBugs) -> Result<(), crate::meta::MetaError> {
    if planted.has(PlantedBug::PromisesNotDurable) {
        tables::promise::clear(engine)?;
    }
    if planted.has(PlantedBug::FenceNotDurable) {
        tables::feed::forget_fences(engine)?;
    }
    Ok(())
}

/// The addresses to advertise. Peers that dial a wildcard address reach their own machine, so a wildcard is advertised only in clusters that use
/// `rpc_secret`, which rely on this behaviour.
fn announced_addresses(address: String, is_unannounced: bool, trust: &Trust) -> Vec<String> {
    if trust.secret().is_none() && (is_unannounced || preflight::is_wildcard(&address)) {
        Vec::new()
    } else {
        vec![address]
    }
}

/// The node's key, made at the first start.
pub fn identity(config: &StorageConfig) -> anyhow::Result<Identity> {
    let dir = &config.metadata_dir;
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create metadata_dir {}", dir.display()))?;
    if let Err(error) = remove_world_access(dir) {
        tracing::warn!(dir = %dir.display(), %error, "other users can read the metadata, which includes all secret keys: run `chmod 700` on the directory");
    }
    Ok(Identity::read_or_create(&dir.join(IDENTITY_FILE), config.allow_world_readable_secrets)?)
}

fn cluster_id(config: &StorageConfig) -> anyhow::Result<ClusterId> {
    Ok(cluster_of(config.rpc_secret(), SavedRoster::load(&config.roster_path())?.as_ref())?)
}

/// Finds the problems of a configuration without starting or writing anything.
pub fn check(config: &StorageConfig) -> anyhow::Result<Vec<preflight::Problem>> {
    let key_file = config.metadata_dir.join(IDENTITY_FILE);
    let key = if key_file.exists() {
        Identity::read(&key_file, config.allow_world_readable_secrets)?
    } else {
        Identity::generate()?
    };
    match cluster_id(config) {
        Ok(cluster) => Ok(preflight::all(config, &blocks::Identity { cluster, node: key.id() })),
        // The cluster ID comes from the roster file, which is usually in `metadata_dir`. If that directory is unusable, report it as the cause.
        Err(error) => preflight::writable("metadata_dir", &config.metadata_dir)
            .map(|problem| vec![problem])
            .ok_or(error),
    }
}

/// Checks that no other node answers at this node's public address. Only a new node waits for the result.
async fn probe_public_addr(
    env: &Env,
    pool: Arc<Pool>,
    addr: String,
    is_new: bool,
) -> Result<(), preflight::Problem> {
    if is_new {
        return preflight::probe(&pool, &addr).await;
    }
    env.spawn("probe public address", async move {
        if let Err(problem) = preflight::probe(&pool, &addr).await {
            tracing::warn!("{problem}");
        }
    });
    Ok(())
}

pub(crate) fn disk_configs(config: &StorageConfig) -> Vec<DiskConfig> {
    let disk = |dir: &DataDir| {
        let disk =
            RealDisk::new(&dir.path).with_preallocation(dir.preallocate.unwrap_or(config.data_preallocate));
        DiskConfig { capacity: dir.capacity, read_only: dir.read_only, ..DiskConfig::disk(Arc::new(disk)) }
    };
    config.data_dir.iter().map(disk).collect()
}

/// The engines of the process's `nodes` share a quarter of its open files, and a sixteenth of its memory for their memtables.
pub(crate) fn open_engine(
    config: &StorageConfig,
    identity: &meta::Identity,
    nodes: usize,
) -> Result<FjallEngine, MetaError> {
    let mut fjall = fjall::Config::new(config.metadata_dir.join("db"));
    fjall.cache_bytes = config.meta_cache_size;
    fjall.memtable_bytes = (memory_limit() / 16 / nodes as u64).clamp(8 << 20, fjall.memtable_bytes);
    fjall.open_files = (open_file_limit() / 4 / nodes).clamp(10, fjall.open_files);
    FjallEngine::open(&fjall.for_node(&identity.node), identity)
}

/// Rebuilds the block index of a node that is stopped; see `data_disks::rebuild`.
pub async fn rebuild_index(
    config: &StorageConfig,
    env: &Env,
    progress: &mut dyn FnMut(&data_disks::Rebuilt),
) -> anyhow::Result<data_disks::Rebuilt> {
    let (engine, identity) = open_stopped(config)?;
    data_disks::rebuild_stopped(
        &engine,
        disk_configs(config),
        identity,
        block_config(config, 1),
        env,
        progress,
    )
    .await
    .map_err(Into::into)
}

/// The result of accepting a data directory on a stopped node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accepted {
    /// The record of this disk was removed, so a new disk may be used at its path.
    Forgotten(blocks::DiskId),
    /// The directory belonged to the given node. This node has adopted it with all its blocks.
    Adopted(NodeId),
}

/// The configuration of the node that has a data directory, and that directory's path as it is configured.
fn node_of_disk(config: &StorageConfig, path: &Path) -> anyhow::Result<(StorageConfig, PathBuf)> {
    let resolved = path.canonicalize().ok();
    let matches_path =
        |dir: &&DataDir| dir.path == path || resolved.is_some() && dir.path.canonicalize().ok() == resolved;
    let nodes = adoption::match_disks_to_nodes(config).nodes();
    let found = nodes
        .iter()
        .find_map(|node| Some((node.clone(), node.data_dir.iter().find(matches_path)?.path.clone())));
    found.with_context(|| {
        let listed: Vec<_> =
            nodes.iter().flat_map(|node| &node.data_dir).map(|dir| dir.path.to_string_lossy()).collect();
        format!(
            "{} is not listed in `data_dir` of the configuration, which has {}",
            path.display(),
            listed.join(", ")
        )
    })
}

/// Marks the empty directory `path` as a new disk. This needs no metadata, so the node may be running.
pub(crate) fn initialize_disk(config: &StorageConfig, path: &Path, env: &Env) -> anyhow::Result<()> {
    let (config, path) = &node_of_disk(config, path)?;
    if let Some(problem) = preflight::writable("data_dir", path) {
        return Err(problem.into());
    }
    let owner = meta::Identity { cluster: cluster_id(config)?, node: identity(config)?.id() };
    Ok(blocks::initialize(
        &RealDisk::new(path),
        &owner,
        blocks::DiskId(u32::from_le_bytes(env.random_bytes())),
    )?)
}

/// Lets a stopped node use the data directory `path`, although it is not the disk recorded for that path or belongs to another node.
pub fn accept_disk(config: &StorageConfig, path: &Path) -> anyhow::Result<Accepted> {
    let (config, path) = &node_of_disk(config, path)?;
    let (engine, identity) = open_stopped(config)?;
    if let Some(previous) = blocks::adopt(&RealDisk::new(path), &identity)? {
        return Ok(Accepted::Adopted(previous));
    }
    if let Some((_, mounted)) = blocks::owner(&RealDisk::new(path))? {
        anyhow::ensure!(
            data_disks::known_at(&*engine, path)?.first().is_none_or(|(_, known)| *known != mounted),
            "nothing was changed: {} still holds disk {mounted}, which this node already uses. Give the path of the disk that was replaced, \
             or mount the new disk there first",
            path.display()
        );
    }
    let previous = data_disks::accept(&*engine, path)?;
    previous.map(Accepted::Forgotten).with_context(|| {
        format!("this node has no record of a disk at {}, and it belongs to no other node: start the node without this command", path.display())
    })
}

/// Reports what a stopped node would lose without the others. If `is_confirmed`, it also lets the node continue alone (see
/// [`LayoutStore::force_single_node_layout`]), and returns the version of the new layout.
#[boxed]
pub async fn force_new_cluster(
    config: &StorageConfig,
    env: &Env,
    is_confirmed: bool,
) -> anyhow::Result<(ForcedLoss, Option<u64>)> {
    force_with(config, env, &[], is_confirmed).await
}

/// As [`force_new_cluster`], together with the survivors whose IDs begin with the texts in `with`.
pub(crate) async fn force_with(
    config: &StorageConfig,
    env: &Env,
    with: &[String],
    is_confirmed: bool,
) -> anyhow::Result<(ForcedLoss, Option<u64>)> {
    let (engine, owner) = open_stopped(config)?;
    let store = LayoutStore::open(env.clone(), engine.clone(), owner.node, empty_layout(1))?;
    let others = store.forced_loss().await.others;
    let find = |text: &String| match others
        .iter()
        .filter(|(id, _)| id.to_string().starts_with(text))
        .collect::<Vec<_>>()[..]
    {
        [(id, _)] => Ok(*id),
        _ => Err(anyhow::anyhow!(
            "--with {text:?} must begin the id of exactly one other node: run the command without it for a list"
        )),
    };
    let with: Vec<_> = with.iter().map(find).collect::<Result<_, _>>()?;
    let loss = ForcedLoss::read(&*engine, owner.node, &with)?;
    if !is_confirmed {
        return Ok((loss, None));
    }
    // A repeated command must not take this node to another epoch than the others.
    if loss.others.is_empty() && !with.is_empty() {
        return Ok((loss, Some(store.stored_layout().await.0.current.version)));
    }
    Ok((loss, Some(store.force_layout(&with, PlantedBugs::default()).await?)))
}

/// Opens the metadata of a stopped node.
pub(crate) fn open_stopped(config: &StorageConfig) -> anyhow::Result<(Arc<dyn Engine>, meta::Identity)> {
    let owner = meta::Identity { cluster: cluster_id(config)?, node: identity(config)?.id() };
    let engine = open_engine(config, &owner, 1).context("cannot open the metadata; is the node stopped?")?;
    Ok((Arc::new(engine), owner))
}

/// The disks of the process's `nodes` share a quarter of its open files.
pub(crate) fn block_config(config: &StorageConfig, nodes: usize) -> BlockConfig {
    let reserves: Vec<_> = config.data_dir.iter().filter_map(|dir| budget_reserve_at(&dir.path)).collect();
    BlockConfig {
        data_fsync: config.data_fsync,
        open_segments: OPEN_SEGMENTS_PER_DISK
            .min(open_file_limit() / 4 / nodes / config.data_dir.len().max(1)),
        disk_reserve: reserves.iter().copied().min().unwrap_or(DEFAULT_DISK_RESERVE),
        // On a full disk, compaction must be able to copy a segment within its part of the reserve. The largest disk decides, because it
        // would have too many small segments.
        segment_size: reserves
            .iter()
            .max()
            .map_or(DEFAULT_SEGMENT_SIZE, |reserve| DEFAULT_SEGMENT_SIZE.min(reserve / 4)),
        ..BlockConfig::default()
    }
}
