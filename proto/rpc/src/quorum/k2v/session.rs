//! Watches at storage nodes. One session per node carries the watches of all polls of this gateway.
//!
//! A session has up to three calls in flight. One adds and removes watches; changes made meanwhile are batched into the next. Two wait for
//! watches to fire, so that one is at the node while the other's reply is in transit. The session ends when a call fails, the node has dropped
//! it, or the layout changes. All its watches are then reported as lost, and their polls read and watch again. A wake-up may therefore be
//! spurious, but is never missed.

use crate::cluster::Cluster;
use crate::error::RpcError;
use crate::message::k2v::{K2vWatch, MAX_K2V_WATCHES, PollK2v, PollK2vReply, WatchK2v, WatchK2vReply};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use hayloft_common::id::NodeId;
use hayloft_common::times::CALL_DEADLINE;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, mpsc};

/// Exceeds the duration of a long poll, and is long enough to exclude the call from the node's latency statistics.
const POLL_DEADLINE: Duration = Duration::from_secs(65);
/// The number of concurrent long polls at one node.
const POLLS_PER_NODE: usize = 2;

/// The pending notifications of one watch.
#[derive(Default)]
struct Notifications {
    /// Nodes at which it fired.
    fired: Vec<NodeId>,
    /// A node has dropped the watch.
    lost: bool,
}

#[derive(Default)]
struct Waiter {
    notifications: Mutex<Notifications>,
    wake: Notify,
}

enum Command {
    Add(Arc<K2vWatch>),
    Remove(u64),
}

#[derive(Default)]
struct State {
    next: u64,
    waiters: BTreeMap<u64, Arc<Waiter>>,
    nodes: BTreeMap<NodeId, mpsc::UnboundedSender<Command>>,
}

/// One gateway's sessions with all nodes.
pub(super) struct Sessions {
    cluster: Arc<Cluster>,
    state: Mutex<State>,
}

/// What woke a poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WakeReason {
    Fired(NodeId),
    Lost,
}

/// A watch that is registered at some nodes. Dropping it removes the watch.
pub(super) struct WatchGuard {
    sessions: Arc<Sessions>,
    id: u64,
    nodes: Vec<NodeId>,
    waiter: Arc<Waiter>,
}

impl Sessions {
    pub(super) fn new(cluster: Arc<Cluster>) -> Arc<Self> {
        Arc::new(Self { cluster, state: Mutex::default() })
    }

    /// Registers a watch at `nodes`. `watch` builds it from its ID.
    pub(super) fn watch(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        watch: impl FnOnce(u64) -> K2vWatch,
    ) -> WatchGuard {
        let waiter = Arc::new(Waiter::default());
        let mut state = self.state.lock();
        let id = state.next;
        state.next += 1;
        state.waiters.insert(id, waiter.clone());
        let watch = Arc::new(watch(id));
        for node in &nodes {
            let commands = state.nodes.entry(*node).or_insert_with(|| self.start(*node));
            // Ignore the error: the receiving task ends only when the gateway stops.
            let _ = commands.send(Command::Add(watch.clone()));
        }
        drop(state);
        WatchGuard { sessions: self.clone(), id, nodes, waiter }
    }

    fn start(self: &Arc<Self>, node: NodeId) -> mpsc::UnboundedSender<Command> {
        let (commands, queue) = mpsc::unbounded_channel();
        let task = run(Arc::downgrade(self), self.cluster.clone(), node, queue);
        self.cluster.env().spawn("K2V watches", task);
        commands
    }

    fn notify(&self, ids: impl IntoIterator<Item = u64>, reason: WakeReason) {
        let state = self.state.lock();
        for waiter in ids.into_iter().filter_map(|id| state.waiters.get(&id)) {
            let mut notifications = waiter.notifications.lock();
            match reason {
                WakeReason::Fired(node) => notifications.fired.push(node),
                WakeReason::Lost => notifications.lost = true,
            }
            drop(notifications);
            waiter.wake.notify_one();
        }
    }
}

impl WatchGuard {
    /// Waits until the watch fires somewhere, or is lost.
    pub(super) async fn woken(&self) -> WakeReason {
        loop {
            {
                let mut notifications = self.waiter.notifications.lock();
                if let Some(node) = notifications.fired.pop() {
                    return WakeReason::Fired(node);
                }
                if std::mem::take(&mut notifications.lost) {
                    return WakeReason::Lost;
                }
            }
            self.waiter.wake.notified().await;
        }
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        let mut state = self.sessions.state.lock();
        state.waiters.remove(&self.id);
        for node in &self.nodes {
            if let Some(commands) = state.nodes.get(node) {
                let _ = commands.send(Command::Remove(self.id));
            }
        }
    }
}

/// Serves the watches at one node, and starts a new session whenever one has ended.
async fn run(
    sessions: Weak<Sessions>,
    cluster: Arc<Cluster>,
    node: NodeId,
    mut commands: mpsc::UnboundedReceiver<Command>,
) {
    while let Some(first) = commands.recv().await {
        let mut session = Session::new(&cluster, node);
        session.enqueue(first);
        let ended = session.serve(&sessions, &mut commands).await;
        while let Ok(command) = commands.try_recv() {
            session.enqueue(command);
        }
        let Some(sessions) = sessions.upgrade() else { return };
        if let Err(error) = ended {
            tracing::debug!(node = %node.short(), %error, "the watches on a node were lost; registering them again");
        }
        sessions.notify(session.watch_ids(), WakeReason::Lost);
    }
}

type PollCall = BoxFuture<'static, Result<PollK2vReply, RpcError>>;
type UpdateCall = BoxFuture<'static, Result<WatchK2vReply, RpcError>>;

struct Session {
    cluster: Arc<Cluster>,
    node: NodeId,
    id: u64,
    epoch: u64,
    begun: bool,
    /// The watches that have been sent to the node.
    watched: BTreeSet<u64>,
    add: BTreeMap<u64, Arc<K2vWatch>>,
    remove: BTreeSet<u64>,
    long_polls: FuturesUnordered<PollCall>,
    update: Option<UpdateCall>,
}

impl Session {
    fn new(cluster: &Arc<Cluster>, node: NodeId) -> Self {
        Self {
            cluster: cluster.clone(),
            node,
            id: cluster.env().random_u64(),
            epoch: cluster.layout().epoch,
            begun: false,
            watched: BTreeSet::new(),
            add: BTreeMap::new(),
            remove: BTreeSet::new(),
            long_polls: FuturesUnordered::new(),
            update: None,
        }
    }

    fn enqueue(&mut self, command: Command) {
        match command {
            Command::Add(watch) => {
                self.add.insert(watch.id, watch);
            }
            Command::Remove(id) => {
                if self.add.remove(&id).is_none() && self.watched.remove(&id) {
                    self.remove.insert(id);
                }
            }
        }
    }

    /// All watches, sent or not.
    fn watch_ids(&self) -> Vec<u64> {
        self.watched.iter().chain(self.add.keys()).copied().collect()
    }

    /// Runs until nothing is watched (`Ok`) or the session has failed.
    async fn serve(
        &mut self,
        sessions: &Weak<Sessions>,
        commands: &mut mpsc::UnboundedReceiver<Command>,
    ) -> Result<(), RpcError> {
        loop {
            // A newer local epoch ends the session too, without waiting for a node that still has the older one.
            if self.cluster.layout().epoch != self.epoch {
                return Err(RpcError::remote(crate::error::RemoteCode::NotReady, "the layout has changed"));
            }
            self.start_update();
            self.start_long_polls();
            if self.update.is_none() && self.long_polls.is_empty() {
                return Ok(());
            }
            // Biased, so that finished calls are handled first. Commands cannot starve them, and each pass drains the command queue.
            tokio::select! { biased;
                done = await_update(&mut self.update) => {
                    self.update = None;
                    self.begun = true;
                    self.end_watches(sessions, done?.refused, WakeReason::Lost);
                }
                Some(done) = self.long_polls.next() => self.end_watches(sessions, done?.fired, WakeReason::Fired(self.node)),
                Some(command) = commands.recv() => {
                    self.enqueue(command);
                    while let Ok(command) = commands.try_recv() {
                        self.enqueue(command);
                    }
                }
            }
        }
    }

    fn end_watches(&mut self, sessions: &Weak<Sessions>, ids: Vec<u64>, reason: WakeReason) {
        for id in &ids {
            self.watched.remove(id);
        }
        if let Some(sessions) = sessions.upgrade() {
            sessions.notify(ids, reason);
        }
    }

    /// Sends the pending additions and removals, unless such a call is in flight.
    fn start_update(&mut self) {
        if self.update.is_some() || (self.add.is_empty() && self.remove.is_empty()) {
            return;
        }
        let (mut add, mut remove) = (Vec::new(), Vec::new());
        while add.len() < MAX_K2V_WATCHES
            && let Some((id, watch)) = self.add.pop_first()
        {
            self.watched.insert(id);
            add.push((*watch).clone());
        }
        while remove.len() < MAX_K2V_WATCHES
            && let Some(id) = self.remove.pop_first()
        {
            remove.push(id);
        }
        let (cluster, node, epoch) = (self.cluster.clone(), self.node, self.epoch);
        let watch = WatchK2v { session: self.id, begins: !self.begun, add, remove };
        self.update =
            Some(Box::pin(async move { cluster.request_at(epoch, node, &watch, CALL_DEADLINE).await }));
    }

    /// Keeps long polls open at the node while it has watches.
    fn start_long_polls(&mut self) {
        while self.begun && !self.watched.is_empty() && self.long_polls.len() < POLLS_PER_NODE {
            let (cluster, node, epoch) = (self.cluster.clone(), self.node, self.epoch);
            let poll = PollK2v { session: self.id };
            self.long_polls
                .push(Box::pin(async move { cluster.request_at(epoch, node, &poll, POLL_DEADLINE).await }));
        }
    }
}

/// Awaits the call in flight. Never completes if there is none.
async fn await_update(update: &mut Option<UpdateCall>) -> Result<WatchK2vReply, RpcError> {
    match update {
        Some(update) => update.await,
        None => std::future::pending().await,
    }
}
