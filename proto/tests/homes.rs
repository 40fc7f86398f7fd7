//! Gossiping nodes with real TLS on an in-memory network, where a node may be behind NAT. Tests run on a paused clock.

use crate::support::{ECHO, cluster_of, memory_env, message_of, options, peer_info};
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::config::{Peer, RpcSecret};
use hayloft_common::env::{BoxStream, Env, Listener, Net, RealTasks, TaskFuture, TaskHandle, Tasks};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{self, ActiveLayout, Parameters, StagedChanges, ZoneRedundancy};
use hayloft_proto::error::RpcError;
use hayloft_proto::limits::Limits;
use hayloft_proto::membership::Membership;
use hayloft_proto::message::bridge::{AwaitCallers, OpenBridge};
use hayloft_proto::message::membership::{Exchange, PeerInfo, SyncRoster};
use hayloft_proto::message::{Class, Message, encode};
use hayloft_proto::roster::file::{RosterFileError, RosterStore, SavedRoster};
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::trust::Trust;
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::bridge::Bridge;
use hayloft_proto::transport::handshake::hello::{Member, Role};
use hayloft_proto::transport::join::Registrar;
use hayloft_proto::transport::pool::Pool;
use hayloft_proto::transport::secure::tls::TlsSecure;
use hayloft_proto::transport::server::{Handler, Incoming, serve};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Answers with the role that the handshake gave the caller.
pub(crate) const ROLE: u16 = 999;
/// The registrars' time.
pub(crate) const NOW_MS: u64 = 1_000;

pub(crate) struct Network {
    base: Env,
    /// Addresses at which attempts to connect hang.
    closed: Mutex<BTreeSet<String>>,
    starts: AtomicU64,
}

#[async_trait]
impl Net for Network {
    async fn dial(&self, addr: &str) -> io::Result<BoxStream> {
        if self.closed.lock().contains(addr) {
            return std::future::pending().await;
        }
        self.base.net.dial(addr).await
    }

    async fn listen(&self, addr: &str) -> io::Result<Box<dyn Listener>> {
        self.base.net.listen(addr).await
    }
}

impl Network {
    pub(crate) fn with_closed(addresses: &[&str]) -> Arc<Self> {
        let closed = addresses.iter().map(ToString::to_string).collect();
        Arc::new(Self { base: memory_env(), closed: Mutex::new(closed), starts: AtomicU64::new(0) })
    }

    pub(crate) fn close(&self, address: &str) {
        self.closed.lock().insert(address.to_owned());
    }

    pub(crate) fn open(&self, address: &str) {
        self.closed.lock().remove(address);
    }

    pub(crate) fn env(self: &Arc<Self>) -> Env {
        Env { net: self.clone(), ..self.base.clone() }
    }
}

#[derive(Default)]
struct Process(Mutex<Vec<Arc<TaskHandle>>>);

impl Tasks for Process {
    fn spawn(&self, name: &'static str, task: TaskFuture) -> TaskHandle {
        let handle = Arc::new(RealTasks.spawn(name, task));
        self.0.lock().push(handle.clone());
        TaskHandle::new(move || handle.abort())
    }

    fn run_blocking(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }
}

/// A roster file that can be made to fail.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) saved: Mutex<Option<SavedRoster>>,
    pub(crate) is_full: AtomicBool,
}

#[async_trait]
impl RosterStore for Disk {
    async fn save(&self, saved: SavedRoster) -> Result<(), RosterFileError> {
        tokio::time::sleep(Duration::from_millis(20)).await;
        if self.is_full.load(Ordering::Relaxed) {
            return Err(RosterFileError::Write {
                path: "roster".into(),
                reason: io::ErrorKind::StorageFull.into(),
            });
        }
        *self.saved.lock() = Some(saved);
        Ok(())
    }
}

/// A node's identity, disk and configuration, which survive a restart.
pub(crate) struct Machine {
    pub(crate) address: &'static str,
    pub(crate) identity: Identity,
    pub(crate) secret: Option<RpcSecret>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) limits: Limits,
    /// The role that it claims in the handshake.
    pub(crate) role: Role,
}

impl Machine {
    pub(crate) fn new(address: &'static str, secret: Option<RpcSecret>) -> Self {
        let (identity, limits) = (Identity::generate().unwrap(), Limits { padding: 0, ..Limits::default() });
        Self { address, identity, secret, disk: Arc::default(), limits, role: Role::Storage }
    }

    pub(crate) fn id(&self) -> NodeId {
        self.identity.id()
    }

    pub(crate) async fn start(&self, network: &Arc<Network>, bootstrap: &[&str]) -> Arc<Home> {
        let process = Arc::new(Process::default());
        let env = Env { tasks: process.clone(), ..network.env() };
        let (key, saved) = (self.identity.signing_key(), self.disk.saved.lock().clone());
        let trust = Trust::new(key, self.secret.clone(), saved, Some(self.disk.clone())).unwrap();
        let (member, secure) =
            (Member::with_trust(trust, self.role), Arc::new(TlsSecure::new(&self.identity).unwrap()));
        let pool = Arc::new(Pool::new(env.clone(), secure.clone(), member.clone(), self.limits.clone()));
        let parameters =
            Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
        let cluster = cluster_of(&env, pool.clone(), ActiveLayout::empty(parameters, 2));
        let me = peer_info(self.id(), self.address, network.starts.fetch_add(1, Ordering::Relaxed) + 1);
        let bootstrap = bootstrap.iter().map(|addr| Peer { id: None, addr: (*addr).to_owned() }).collect();
        let membership = Membership::new(cluster, Some(me), bootstrap, StagedChanges::default());
        let home = Arc::new(Home { id: self.id(), pool, membership, process, staged: Mutex::default() });
        let listener = env.net.listen(self.address).await.unwrap();
        serve(env, listener, None, secure, member, home.clone(), self.limits.clone())
            .add_listener(home.pool.listen_at_bridges());
        home.membership.start();
        home
    }
}

/// A running node.
pub(crate) struct Home {
    pub(crate) id: NodeId,
    pub(crate) pool: Arc<Pool>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) staged: Mutex<Vec<(NodeId, u64)>>,
    process: Arc<Process>,
}

impl Home {
    pub(crate) fn crash(&self) {
        self.process.0.lock().drain(..).for_each(|task| task.abort());
    }

    pub(crate) async fn echo(&self, to: &Home, class: Class, bytes: Bytes) -> Result<Bytes, RpcError> {
        let (_, body) = self.pool.call(to.id, options(class), ECHO, Bytes::new(), bytes.into()).await?;
        Ok(body.collect(16 << 20).await?)
    }

    pub(crate) fn reaches(&self, other: &Home) -> bool {
        self.pool.peer_stats(other.id).connected
    }
}

#[async_trait]
impl Handler for Home {
    async fn handle(&self, call: Incoming) -> Result<(Bytes, Body), RpcError> {
        let bridge = self.pool.bridge();
        let reply = match call.method {
            Exchange::METHOD => encode(&self.membership.handle_exchange(&message_of::<Exchange>(&call)?)),
            SyncRoster::METHOD => {
                encode(&self.membership.handle_sync_roster(&message_of::<SyncRoster>(&call)?).await?)
            }
            AwaitCallers::METHOD => encode(&bridge.await_callers(call.peer).await),
            OpenBridge::METHOD => encode(&bridge.open(call.peer, &message_of::<OpenBridge>(&call)?)?),
            ROLE => format!("{:?}", call.peer_role).into(),
            _ => return Ok((call.head, call.body)),
        };
        Ok((reply, Body::empty()))
    }

    fn bridge(&self) -> Option<&Bridge> {
        Some(self.pool.bridge())
    }

    fn registrar(&self) -> Option<&dyn Registrar> {
        Some(self)
    }
}

#[async_trait]
impl Registrar for Home {
    fn now_ms(&self) -> u64 {
        NOW_MS
    }

    fn peers(&self) -> Vec<PeerInfo> {
        self.membership.peers()
    }

    async fn stage(
        &self,
        node: NodeId,
        role: layout::Role,
        _offer: Option<StagedChanges>,
    ) -> Result<(), String> {
        self.staged.lock().push((node, role.capacity));
        Ok(())
    }
}

/// Fails unless `done` holds within `secs` of simulated time.
pub(crate) async fn within(secs: u64, what: &str, done: impl Fn() -> bool) {
    for _ in 0..secs * 20 {
        if done() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("not within {secs} s: {what}");
}
