//! Starts and crashes the simulated hosts and their daemons.

use super::commits::observed;
use super::{HostStatus, RunningGateway, SHARED_RESERVE, SHARED_SEGMENT, World, address};
use crate::intercept::Interceptor as _;
use crate::knobs::rng;
use crate::log::FAULT;
use crate::net::HostId;
use crate::options::{Bug, Dishonesty};
use crate::seams::{SimEntropy, SimTasks};
use crate::secure::PlainSecure;
use anyhow::Context as _;
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::config::Peer;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::layout::ConsistencyMode;
use hayloft_gateway::admin::layout_changes::LayoutManager;
use hayloft_gateway::daemon::{Core, start_with};
use hayloft_planted::PlantedBug;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::error::RpcError;
use hayloft_proto::quorum::k2v::K2v;
use hayloft_proto::roster::row_keys::Rejections;
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::handshake::hello::Role;
use hayloft_proto::transport::server::{Handler, Incoming};
use hayloft_storage::blocks::BlockConfig;
use hayloft_storage::daemon::{self, Parts};
use hayloft_storage::meta::Engine;
use hayloft_storage::{commit, disk};
use rand::Rng as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The pause before a daemon that could not start is started again.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of concurrent K2V long polls per gateway.
const MAX_POLLS: usize = 100;
/// The timeout of [`World::run_on`].
const WORK_TIMEOUT: Duration = Duration::from_mins(1);

/// Takes the place of a crashed node's handler, so that the node can be freed.
pub(super) struct CrashedHandler;

#[async_trait]
impl Handler for CrashedHandler {
    async fn handle(&self, _call: Incoming) -> Result<(Bytes, Body), RpcError> {
        Err(RpcError::Unreachable { sent: false, reason: "this node has crashed".into() })
    }
}

impl World {
    fn new_env(&self, host: HostId) -> Env {
        let mut state = self.state.lock();
        let host_state = &mut state.hosts[host];
        host_state.starts += 1;
        let mut random = rng(self.seed, &format!("host {host} start {}", host_state.starts));
        host_state.tasks = SimTasks::new(random.next_u64());
        let env = Env {
            clock: host_state.clock.clone(),
            entropy: Arc::new(SimEntropy::new(random.next_u64())),
            tasks: Arc::new(host_state.tasks.clone()),
            net: Arc::new(self.network.host(host)),
        };
        host_state.env = Some(env.clone());
        env
    }

    /// Starts a host that is down.
    pub(crate) fn start(&self, host: HostId) {
        if self.is_up(host) || matches!(self.host_status(host), HostStatus::Gone | HostStatus::Spare) {
            return;
        }
        self.network.revive(host);
        let env = self.new_env(host);
        self.log.event(FAULT, format!("{} starts", self.name(host)));
        let started = match self.host_status(host) {
            HostStatus::Applicant => Ok(()),
            _ if self.storage_hosts().contains(&host) => self.start_storage(host, env),
            _ => self.start_gateway(host, env),
        };
        if let Err(error) = started {
            self.fail_run(format!("{} cannot start: {error:#}", self.name(host)));
        }
    }

    fn secure(&self, host: HostId, env: &Env) -> Arc<PlainSecure> {
        Arc::new(PlainSecure { id: self.id(host), env: env.clone() })
    }

    /// The bootstrap peers of a host. A machine that joins later is given only the node that admitted it.
    fn peers(&self, of: HostId) -> Vec<Peer> {
        let members = &self.knobs.members;
        let is_configured = |host: HostId| {
            if members.joins_later(of) { host == members.anchor } else { !members.joins_later(host) }
        };
        let others = self
            .storage_hosts()
            .filter(|host| *host != of && is_configured(*host) && !self.knobs.is_spare(*host));
        others.take(self.knobs.configured_peers).map(|host| Peer { id: None, addr: address(host) }).collect()
    }

    pub(super) fn storage_parts(
        &self,
        host: HostId,
        env: Env,
        engine: Arc<dyn Engine>,
        disks: &[disk::MemoryDisk],
    ) -> anyhow::Result<Parts> {
        let fsync = self.bug != Some(Bug::NoFsync);
        let flips_bits = self.knobs.shares.as_ref().is_some_and(|shares| shares.flips_bits);
        let planted = self
            .bug
            .map_or_default(crate::options::planted)
            .with_if(PlantedBug::FlipFragmentBits, flips_bits);
        let mut space = self.state.lock().storage[host].metadata_space.clone();
        let space_limit = self.state.lock().storage[host].space_limit.clone();
        let mut blocks = BlockConfig { data_fsync: fsync, space_limit, ..self.knobs.blocks.clone() };
        if self.state.lock().storage[host].shares_disk {
            (space, blocks.disk_reserve, blocks.segment_size) =
                (self.disk(host, 0), SHARED_RESERVE, SHARED_SEGMENT);
        }
        Ok(Parts {
            secure: self.secure(host, &env),
            trust: self.load_trust(host, &env)?,
            env,
            engine,
            disks: self.disk_configs(host, disks),
            metadata_disk: Some(Arc::new(space)),
            blocks,
            commit: commit::Config { fsync, ..self.knobs.commit.clone() },
            rpc: self.knobs.rpc.clone(),
            rpc_bind_addr: address(host),
            rpc_public_addr: None,
            rpc_local_socket: false,
            bootstrap: self.peers(host),
            hostname: self.name(host),
            settings: self.knobs.workers.clone(),
            snapshots: None,
            planted,
        })
    }

    fn start_storage(&self, host: HostId, env: Env) -> anyhow::Result<()> {
        let (engine, data_disks, running) = {
            let mut state = self.state.lock();
            let hooks = state.commit_hooks.clone();
            let storage = &mut state.storage[host];
            storage.restart = false;
            let engine = observed(host, storage.metadata.clone(), hooks)
                .context("the metadata engine does not open")?;
            (engine, storage.disks.clone(), storage.running.clone())
        };
        let parts = self.storage_parts(host, env.clone(), engine, &data_disks)?;
        let (this, knobs) = (self.clone(), self.knobs.encryption);
        let forger =
            (knobs.dishonesty != Dishonesty::Off && knobs.forger == host).then(|| self.forger.clone());
        let (bounds, id, name) = (self.time_bounds.clone(), self.id(host), self.name(host));
        let lies = self.lies.clone();
        let wrap = move |honest: Arc<dyn Handler>| {
            let handler = match forger {
                Some(forger) => forger.wrap(honest),
                None => honest,
            };
            bounds.watch_node(id, name, data_disks, lies.wrap(host, id, handler))
        };
        env.spawn("start", async move {
            match daemon::start_wrapped(parts, wrap).await {
                Ok(started) => {
                    this.attach(host, &started.node.control.cluster);
                    this.lies.watch(host, this.name(host), Role::Storage, &started.node.control.membership);
                    *running.lock() = Some(started);
                    if !this.former_disks(host).is_empty() {
                        this.apply_disks(host);
                    }
                }
                Err(error) => this.start_failed(host, &error),
            }
        });
        Ok(())
    }

    /// Connects the cluster handle of a daemon that has just started to the simulation.
    pub(super) fn attach(&self, host: HostId, cluster: &Cluster) {
        self.time_bounds.watch_caller(self.id(host), cluster);
        if let Some(thin) = &self.knobs.thin {
            cluster.pool().flow().set_limits(thin.limits[self.zone(host)]);
        }
    }

    /// Handles a daemon's failure to start. With a full metadata disk, restarts it as a supervisor would. Any other cause is a violation.
    fn start_failed(&self, host: HostId, error: &anyhow::Error) {
        let text = format!("{} did not start: {error:#}", self.name(host));
        let (full, start) = {
            let state = self.state.lock();
            (state.storage[host].metadata.is_full(), state.hosts[host].starts)
        };
        if !full {
            return self.fail_run(text);
        }
        self.log.event(FAULT, text);
        let this = self.clone();
        self.tester.spawn("supervisor", async move {
            tokio::time::sleep(RESTART_PAUSE).await;
            if this.is_up(host) && this.state.lock().hosts[host].starts == start {
                this.crash(host, true, start);
                this.start(host);
            }
        });
    }

    fn start_gateway(&self, host: HostId, env: Env) -> anyhow::Result<()> {
        let number = host - self.knobs.storage.len();
        let mut domain = self.knobs.domain.clone();
        if let Some(shares) = &self.knobs.shares {
            domain.compression = shares.compression[number];
        }
        let parts = hayloft_gateway::daemon::Parts {
            secure: self.secure(host, &env),
            trust: self.load_trust(host, &env)?,
            env,
            zone: Some(format!("z{}", self.zone(host))),
            mode: if self.bug == Some(Bug::Dangerous) {
                ConsistencyMode::Dangerous
            } else {
                ConsistencyMode::Consistent
            },
            storage_peers: self.peers(host),
            domain,
            rpc: self.knobs.rpc.clone(),
        };
        let Core { env, gateway, membership, resealer, offline, .. } =
            start_with(parts, self.knobs.partition_bits, |env, _| env);
        // None of the gateway's tasks has run yet.
        let cluster = membership.cluster();
        self.attach(host, cluster);
        self.lies.watch(host, self.name(host), Role::Gateway, &membership);
        cluster.plant_bugs(self.bug.map_or_default(crate::options::planted));
        let k2v = K2v::new(cluster.clone(), MAX_POLLS);
        let daemon = RunningGateway {
            gateway,
            resealer,
            offline,
            k2v,
            layout: Arc::new(LayoutManager::new(env.clone(), membership.clone())),
            membership,
            env,
        };
        let hooks = self.state.lock().gateway_hooks.clone();
        for hook in hooks {
            hook(&daemon);
        }
        self.state.lock().gateways[number] = Some(daemon);
        Ok(())
    }

    /// Calls `hook` for every gateway that is up, and whenever one starts.
    pub(crate) fn on_gateway_start(&self, hook: impl Fn(&RunningGateway) + Send + Sync + 'static) {
        let running = self.state.lock().gateways.clone();
        running.iter().flatten().for_each(&hook);
        self.state.lock().gateway_hooks.push(Arc::new(hook));
    }

    /// Crashes a host. Its peers get resets if `resets` is set, and otherwise silence, as in a power cut. `seed` decides which unsynced data survives.
    pub(crate) fn crash(&self, host: HostId, resets: bool, seed: u64) {
        if !self.is_up(host) {
            return;
        }
        self.network.crash(host, resets);
        let (running, daemon) = {
            let mut state = self.state.lock();
            state.hosts[host].env = None;
            state.hosts[host].tasks.crash();
            let is_observed = !state.commit_hooks.is_empty();
            if let Some(storage) = state.storage.get_mut(host) {
                if is_observed && let Some(running) = &*storage.running.lock() {
                    storage.at_crash = Some(running.node.rows.engine.snapshot());
                }
                storage.metadata.crash(seed);
                for (n, disk) in (0..).zip(&storage.disks) {
                    disk.crash(seed.wrapping_add(n));
                }
                (storage.running.lock().take(), None)
            } else {
                let number = host - self.knobs.storage.len();
                (None, state.gateways[number].take())
            }
        };
        if let Some(running) = running {
            self.state.lock().forbidden += running.node.forbidden.load(Ordering::Relaxed);
            running.node.control.cluster.pool().set_local(Arc::new(CrashedHandler));
        }
        if let Some(daemon) = daemon {
            let rejections = daemon.membership.cluster().rejections();
            self.state.lock().rejections.extend(rejections);
        }
    }

    /// Shuts a storage node down cleanly, so that its next start runs no crash recovery.
    pub(crate) async fn stop(&self, host: HostId) {
        let running = self.state.lock().storage[host].running.lock().take();
        if let Some(running) = running {
            let node = running.node.clone();
            running.stop().await;
            node.control.cluster.pool().set_local(Arc::new(CrashedHandler));
        }
        self.crash(host, true, 0);
    }

    /// Crashes everything permanently.
    pub(crate) fn end(&self) {
        // Hooks may refer to the world, which would then never be freed.
        let hooks = std::mem::take(&mut self.state.lock().gateway_hooks);
        let commit_hooks = std::mem::take(&mut self.state.lock().commit_hooks);
        drop((hooks, commit_hooks));
        for host in self.hosts() {
            self.crash(host, false, 0);
            self.roster_disk(host).forget_observers();
        }
    }

    /// Runs `work` as a task of a host. `None` if the host is down, crashes meanwhile, or takes too long.
    pub(crate) async fn run_on<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        host: HostId,
        work: impl FnOnce(Env) -> F,
    ) -> Option<T> {
        let env = self.state.lock().hosts[host].env.clone()?;
        let (done, result) = tokio::sync::oneshot::channel();
        let work = work(env.clone());
        let task = env.spawn("command", async move {
            // A caller that timed out has dropped the receiver.
            let _ = done.send(work.await);
        });
        let result = tokio::time::timeout(WORK_TIMEOUT, result).await;
        task.abort();
        result.ok()?.ok()
    }

    /// The nodes whose rows gateways have rejected during the run. A node appears once for each gateway process that rejected its rows.
    pub(crate) fn rejections(&self) -> Vec<(NodeId, Rejections)> {
        let mut all = self.state.lock().rejections.clone();
        for gateway in self.gateway_hosts().filter_map(|host| self.membership(host)) {
            all.extend(gateway.cluster().rejections());
        }
        all
    }

    /// Requests that storage nodes have refused because of their sender's role, since the run began.
    pub(crate) fn forbidden(&self) -> u64 {
        let running = self.storage_hosts().filter_map(|host| self.node(host));
        let running: u64 = running.map(|node| node.forbidden.load(Ordering::Relaxed)).sum();
        running + self.state.lock().forbidden
    }
}
