//! The storage daemon's process: runs the nodes that its configuration names, on real disks and sockets, until it is stopped.

use crate::adoption::{self, FORCE_FILE, TRUST_FILE, match_disks_to_nodes};
use crate::blocks::BlockConfig;
use crate::daemon::{Parts, Running, block_config, disk_configs, empty_layout, identity, open_engine, start};
use crate::disk::RealDisk;
use crate::disk_changes::{self, REQUEST_FILE, Request};
use crate::hosting::Machine;
use crate::layout_store::LayoutStore;
use crate::meta::format::IDENTITY_FILE;
use crate::observe::{self, Observer};
use crate::snapshot::Snapshots;
use crate::workers::on_demand;
use crate::{commit, data_disks, meta, preflight, recovery, restart};
use anyhow::Context as _;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use hayloft_common::config::StorageConfig;
use hayloft_common::env::{Env, advise_on_tcp};
use hayloft_common::id::NodeId;
use hayloft_common::planted::PlantedBugs;
use hayloft_common::{service, warnings};
use hayloft_proto_rpc::limits::Limits;
use hayloft_proto_rpc::message::completeness::LossCause;
use hayloft_proto_rpc::roster::Roster;
use hayloft_proto_rpc::roster::file::{RosterFile, SavedRoster};
use hayloft_proto_rpc::roster::trust::Trust;
use hayloft_proto_rpc::transport::secure::tls::TlsSecure;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const REQUEST_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the machine's storage nodes until `stop` completes, and applies reloadable settings as they change.
pub(crate) async fn run(
    latest_config: watch::Receiver<Arc<StorageConfig>>,
    config_file: PathBuf,
    bandwidth_file: PathBuf,
    hosting_file: PathBuf,
    env: Env,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let configs = match_disks_to_nodes(&latest_config.borrow()).nodes();
    warnings::set("disks", preflight::shared_disk(&latest_config.borrow()));
    advise_on_tcp(&*env.net);
    let machine = Machine::start(&env, hosting_file)?;
    let mut nodes = Nodes::new();
    for config in &configs {
        let was_full = restart::release_if_full(&config.metadata_dir);
        let running = match start_node(config, configs.len(), &machine, &env).await {
            Err(error) if restart::release_if_full(&config.metadata_dir) => {
                tracing::error!(
                    "cannot start while the disk of metadata_dir is full; free some space: {error:#}"
                );
                let pause = restart::FULL_INTERVAL * if was_full { 5 } else { 1 };
                if tokio::time::timeout(pause, stop).await.is_ok() {
                    return Ok(());
                }
                restart::replace_process()
            }
            started => started?,
        };
        add_node(&mut nodes, config, running, &machine, &bandwidth_file).await;
    }
    for (running, config) in nodes.values().zip(&configs) {
        // The status covers the whole machine, so the port opens only after all nodes have started.
        if let Some(addr) = &config.admin.api_bind_addr {
            let listener = env.net.listen(addr).await;
            let listener =
                listener.with_context(|| format!("cannot listen on {addr} (admin.api_bind_addr)"))?;
            let observer = Observer::new(running.background.clone(), machine.clone(), latest_config.clone())?;
            env.spawn("admin port", observe::serve(Arc::new(observer), listener));
        }
        // Accepting restored metadata starts a verification against the other nodes, so it must wait until all local nodes have started.
        let trust_file = config.metadata_dir.join(TRUST_FILE);
        if trust_file.exists() {
            on_demand::trust(&running.background, LossCause::RestoredMachine).await?;
            remove(&trust_file)?;
        }
        tracing::info!(node = %running.node.id, rpc = running.rpc_addr(), "storage node is up");
    }
    let watch_engine = |running: &Running| restart::after_engine_failure(running.node.clone());
    let mut failures: FuturesUnordered<_> = nodes.values().map(watch_engine).collect();
    let (mut stop, request_file) = (pin!(stop), latest_config.borrow().metadata_dir.join(REQUEST_FILE));
    service::ready();
    loop {
        let known: Vec<u8> = nodes.keys().copied().collect();
        let change = async {
            let file = next_request(&env, &request_file).await;
            let changed =
                change_disks(&mut nodes, &file, (&config_file, &bandwidth_file), &machine, &env).await;
            *machine.disk_error.lock() = changed.as_ref().err().map(|error| format!("{error:#}"));
            match changed {
                // Removing the file confirms the change, so that is left to the next process, which applies the request again.
                Ok(Change::NeedsRestart) => changed,
                _ => remove(&request_file).and(changed),
            }
        };
        let changed = tokio::select! { biased;
            () = &mut stop => break,
            _ = failures.next() => break,
            changed = change => changed,
        };
        failures.extend(
            nodes.iter().filter(|(number, _)| !known.contains(number)).map(|(_, new)| watch_engine(new)),
        );
        match changed {
            Ok(Change::Applied) => {}
            Ok(Change::NeedsRestart) => {
                tracing::info!("restarting without a node that `data_dir` no longer lists");
                join_all(nodes.into_values().map(Running::stop)).await;
                restart::replace_process()
            }
            Err(error) => tracing::error!("cannot change the data disks: {error:#}"),
        }
    }
    tracing::info!("stopping");
    service::stopping();
    join_all(nodes.into_values().map(Running::stop)).await;
    Ok(())
}

/// The running nodes, by their numbers in `data_dir`.
type Nodes = BTreeMap<u8, Running>;

fn number_of(config: &StorageConfig) -> u8 {
    config.data_dir.first().map_or(1, |dir| dir.node)
}

async fn add_node(
    nodes: &mut Nodes,
    config: &StorageConfig,
    running: Running,
    machine: &Arc<Machine>,
    bandwidth_file: &Path,
) {
    machine.add(number_of(config), &running.background).await;
    if let Some(first) = nodes.values().next() {
        let flow = |running: &Running| running.node.control.cluster.pool().flow().clone();
        flow(&running).share_limits_of(flow(first));
    }
    running.background.bandwidth.follow(bandwidth_file.to_owned()).await;
    nodes.insert(number_of(config), running);
}

/// Waits until the file can be read, and returns its content.
async fn next_request(env: &Env, file: &Path) -> Vec<u8> {
    loop {
        tokio::time::sleep(REQUEST_POLL_INTERVAL).await;
        let file = file.to_owned();
        if let Ok(Ok(content)) = env.run_blocking(move || std::fs::read(file)).await {
            return content;
        }
    }
}

enum Change {
    Applied,
    /// A node was removed, and its tasks end only with the process.
    NeedsRestart,
}

/// Reads `data_dir` again, and applies it and a [`Request`] to the nodes.
async fn change_disks(
    nodes: &mut Nodes,
    request: &[u8],
    (config_file, bandwidth_file): (&Path, &Path),
    machine: &Arc<Machine>,
    env: &Env,
) -> anyhow::Result<Change> {
    let request: Request = serde_json::from_slice(request).context("cannot parse the request")?;
    let file = config_file.to_owned();
    let config = env
        .run_blocking(move || StorageConfig::load(&file).map(|config| match_disks_to_nodes(&config)))
        .await??;
    warnings::set("disks", preflight::shared_disk(&config));
    let configs = config.nodes();
    for config in &configs {
        if let Some(running) = nodes.get(&number_of(config)) {
            disk_changes::apply(&running.background, disk_configs(config), request.clone()).await?;
        } else {
            let running = start_node(config, configs.len(), machine, env).await?;
            add_node(nodes, config, running, machine, bandwidth_file).await;
        }
    }
    Ok(if configs.len() < nodes.len() { Change::NeedsRestart } else { Change::Applied })
}

fn remove(file: &Path) -> anyhow::Result<()> {
    std::fs::remove_file(file).with_context(|| format!("cannot remove {}", file.display()))
}

async fn start_node(
    config: &StorageConfig,
    nodes: usize,
    machine: &Machine,
    env: &Env,
) -> anyhow::Result<Running> {
    restore_key(config)?;
    let key = identity(config)?;
    let (saved, store) =
        (SavedRoster::load(&config.roster_path())?, RosterFile::new(env.clone(), config.roster_path()));
    let trust = Trust::new(key.signing_key(), config.rpc_secret().cloned(), saved, Some(store))?;
    trust.check_own_key()?;
    let owner = meta::Identity { cluster: trust.cluster(), node: key.id() };
    let engine = open_engine(config, &owner, nodes)?;
    let is_new = meta::format::is_unused(&engine)?;
    preflight::at_start(config).into_iter().try_for_each(|problem| refuse_if_new(problem, is_new))?;
    let disks = disk_configs(config);
    data_disks::reassign_unused_disks(&engine, &disks, &owner)?;
    if is_new {
        adoption::begin(&engine, &disks)?;
    }
    let trust_file = config.metadata_dir.join(TRUST_FILE);
    if trust_file.exists() {
        // The trust file asks the node to accept metadata restored from the mirror on its data disks. If the mirror is damaged, the node stays empty
        // and must resynchronize from its peers, so the file is removed.
        recovery::prepare(&engine, &disks, &owner, PlantedBugs::default())?;
        if meta::format::is_unused(&engine)? {
            remove(&trust_file)?;
        }
    }
    let (engine, force_file) = (Arc::new(engine), config.metadata_dir.join(FORCE_FILE));
    if force_file.exists() {
        let store = LayoutStore::open(env.clone(), engine.clone(), owner.node, empty_layout(1))?;
        continue_alone(&store, &trust, owner.node, &force_file).await.with_context(|| {
            format!(
                "cannot continue as the last survivor; to give that up, delete {}, and run `hayloft layout choose` for a node to keep",
                force_file.display()
            )
        })?;
    }
    let parts = Parts {
        secure: Arc::new(TlsSecure::new(&key)?),
        trust,
        engine,
        disks,
        metadata_disk: Some(Arc::new(RealDisk::new(&config.metadata_dir))),
        blocks: BlockConfig { space_limit: machine.space_limit.clone(), ..block_config(config, nodes) },
        commit: commit::Config { fsync: config.metadata_fsync, ..commit::Config::default() },
        rpc: if config.rpc_bridge {
            Limits::default()
        } else {
            Limits { max_bridged: 0, ..Limits::default() }
        },
        rpc_bind_addr: config.rpc_bind_addr.clone(),
        rpc_public_addr: config.rpc_public_addr.clone(),
        rpc_local_socket: config.rpc_local_socket,
        bootstrap: config.bootstrap_peers.clone(),
        hostname: hostname(),
        settings: config.workers.clone(),
        snapshots: Some(Snapshots::new(
            config.snapshots_dir(),
            config.metadata_dir.join(IDENTITY_FILE),
            config.roster_path(),
        )),
        planted: PlantedBugs::default(),
        env: env.clone(),
    };
    let running = start(parts).await?;
    env.spawn("lock data disks", adoption::lock_disks(running.background.clone()));
    Ok(running)
}

/// Forces the layout that `hayloft recover --last-survivor` has requested in `file`, unless the owner has chosen another one since.
async fn continue_alone(store: &LayoutStore, trust: &Trust, node: NodeId, file: &Path) -> anyhow::Result<()> {
    let request = std::fs::read(file)?;
    let requested = Roster::decode(&request)?;
    let known = trust.roster().context("this node has no roster")?.merged(&request)?;
    let version = match requested.choices().of_survivor(node) {
        Some(choice) if known.choices().in_force().all(|other| other != choice) => {
            tracing::warn!(
                "this node does not continue alone, because another layout was chosen after that request"
            );
            let trust_file = file.with_file_name(TRUST_FILE);
            if trust_file.exists() {
                remove(&trust_file)?;
            }
            return remove(file);
        }
        Some(choice) => store.force_chosen_layout(choice.epoch, PlantedBugs::default()).await?,
        // A request of release 0.5 has no choice.
        None => store.force_single_node_layout(PlantedBugs::default()).await?,
    };
    trust.learn(&request)?;
    trust.save().await?;
    tracing::warn!(
        version,
        "this node continues as the cluster's only one, as `hayloft recover` has requested"
    );
    remove(file)
}

/// Restores the node key after the loss of the metadata directory, in a shared-secret cluster. With a roster, `hayloft recover` does that.
fn restore_key(config: &StorageConfig) -> anyhow::Result<()> {
    let (dir, file) = (&config.metadata_dir, config.metadata_dir.join(IDENTITY_FILE));
    if !file.exists()
        && let Some(key) = adoption::escrowed_identity(config)
    {
        tracing::warn!(node = %key.id(), "the node's key is missing; restoring it from the data disks");
        std::fs::create_dir_all(dir)
            .with_context(|| format!("cannot create metadata_dir {}", dir.display()))?;
        key.save(&file)?;
    }
    Ok(())
}

/// Fails a new node's startup on a preflight error. A node that has a layout only logs the problem, because its cluster may depend on it and may
/// still reach it at a configured address.
fn refuse_if_new(problem: preflight::Problem, is_new: bool) -> Result<(), preflight::Problem> {
    if is_new && !problem.is_warning() {
        return Err(problem);
    }
    tracing::warn!("{problem}");
    Ok(())
}

fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
