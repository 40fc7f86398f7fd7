//! Watches at storage nodes: one session a node carries those of all polls of this gateway.
//!
//! A session is a few calls under way: one that adds and removes watches (what comes meanwhile travels with the next), and
//! two that wait for watches to fire, so that one is there while the other's answer is on its way. When a call fails, the
//! node forgot the session, or the layout moves on, the session is over and all its watches are told that they are lost:
//! their polls read again and watch again. So no firing is ever missed, only felt too often.

use crate::cluster::Cluster;
use crate::error::RpcError;
use crate::message::k2v::{K2vWatch, MAX_K2V_WATCHES, PollK2v, PollK2vReply, WatchK2v, WatchK2vReply};
use crate::transport::body::Body;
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

/// For a call that waits: longer than nodes let it wait, and so long that it does not count as a node's usual latency.
const POLL_DEADLINE: Duration = Duration::from_secs(65);
/// Calls that wait at a node at the same time.
const POLLS_PER_NODE: usize = 2;

/// What a poll hears of its watch.
#[derive(Default)]
struct News {
    /// Nodes at which it fired.
    fired: Vec<NodeId>,
    /// A node does not watch any more.
    lost: bool,
}

#[derive(Default)]
struct Waiter {
    news: Mutex<News>,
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

/// See the module's head.
pub(super) struct Sessions {
    cluster: Arc<Cluster>,
    state: Mutex<State>,
}

/// What woke a poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Woken {
    Fired(NodeId),
    Lost,
}

/// A watch at some nodes; dropping it takes it off.
pub(super) struct Watching {
    sessions: Arc<Sessions>,
    id: u64,
    nodes: Vec<NodeId>,
    waiter: Arc<Waiter>,
}

impl Sessions {
    pub(super) fn new(cluster: Arc<Cluster>) -> Arc<Self> {
        Arc::new(Self { cluster, state: Mutex::default() })
    }

    /// Watches at nodes; `watch` makes what is sent, from the watch's number.
    pub(super) fn watch(
        self: &Arc<Self>,
        nodes: Vec<NodeId>,
        watch: impl FnOnce(u64) -> K2vWatch,
    ) -> Watching {
        let waiter = Arc::new(Waiter::default());
        let mut state = self.state.lock();
        let id = state.next;
        state.next += 1;
        state.waiters.insert(id, waiter.clone());
        let watch = Arc::new(watch(id));
        for node in &nodes {
            let commands = state.nodes.entry(*node).or_insert_with(|| self.start(*node));
            // The task lives as long as this gateway.
            let _ = commands.send(Command::Add(watch.clone()));
        }
        drop(state);
        Watching { sessions: self.clone(), id, nodes, waiter }
    }

    fn start(self: &Arc<Self>, node: NodeId) -> mpsc::UnboundedSender<Command> {
        let (commands, queue) = mpsc::unbounded_channel();
        let task = run(Arc::downgrade(self), self.cluster.clone(), node, queue);
        self.cluster.env().spawn("K2V watches", task);
        commands
    }

    fn tell(&self, ids: impl IntoIterator<Item = u64>, what: Woken) {
        let state = self.state.lock();
        for waiter in ids.into_iter().filter_map(|id| state.waiters.get(&id)) {
            let mut news = waiter.news.lock();
            match what {
                Woken::Fired(node) => news.fired.push(node),
                Woken::Lost => news.lost = true,
            }
            drop(news);
            waiter.wake.notify_one();
        }
    }
}

impl Watching {
    /// Waits until the watch fires somewhere, or is lost.
    pub(super) async fn woken(&self) -> Woken {
        loop {
            {
                let mut news = self.waiter.news.lock();
                if let Some(node) = news.fired.pop() {
                    return Woken::Fired(node);
                }
                if std::mem::take(&mut news.lost) {
                    return Woken::Lost;
                }
            }
            self.waiter.wake.notified().await;
        }
    }
}

impl Drop for Watching {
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

/// Serves a node's watches, session after session.
async fn run(
    sessions: Weak<Sessions>,
    cluster: Arc<Cluster>,
    node: NodeId,
    mut commands: mpsc::UnboundedReceiver<Command>,
) {
    while let Some(first) = commands.recv().await {
        let mut session = Session::new(&cluster, node);
        session.take(first);
        let ended = session.serve(&sessions, &mut commands).await;
        while let Ok(command) = commands.try_recv() {
            session.take(command);
        }
        let Some(sessions) = sessions.upgrade() else { return };
        if let Err(error) = ended {
            tracing::debug!(node = %node.short(), %error, "the watches on a node were lost; registering them again");
            if let RpcError::StaleEpoch { layout } = &error {
                cluster.learn_encoded(layout).await;
            }
        }
        sessions.tell(session.all(), Woken::Lost);
    }
}

type Wait = BoxFuture<'static, Result<PollK2vReply, RpcError>>;
type Change = BoxFuture<'static, Result<WatchK2vReply, RpcError>>;

struct Session {
    cluster: Arc<Cluster>,
    node: NodeId,
    number: u64,
    epoch: u64,
    begun: bool,
    /// At the node, or on the way there.
    watched: BTreeSet<u64>,
    add: BTreeMap<u64, Arc<K2vWatch>>,
    remove: BTreeSet<u64>,
    waits: FuturesUnordered<Wait>,
    change: Option<Change>,
}

impl Session {
    fn new(cluster: &Arc<Cluster>, node: NodeId) -> Self {
        Self {
            cluster: cluster.clone(),
            node,
            number: cluster.env().random_u64(),
            epoch: cluster.layout().epoch,
            begun: false,
            watched: BTreeSet::new(),
            add: BTreeMap::new(),
            remove: BTreeSet::new(),
            waits: FuturesUnordered::new(),
            change: None,
        }
    }

    fn take(&mut self, command: Command) {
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
    fn all(&self) -> Vec<u64> {
        self.watched.iter().chain(self.add.keys()).copied().collect()
    }

    /// Runs until nothing is watched (`Ok`) or the session is over.
    async fn serve(
        &mut self,
        sessions: &Weak<Sessions>,
        commands: &mut mpsc::UnboundedReceiver<Command>,
    ) -> Result<(), RpcError> {
        loop {
            // A node of a newer epoch ends the session, too: whoever still has the older one is not waited for.
            if self.cluster.layout().epoch != self.epoch {
                return Err(RpcError::remote(crate::error::RemoteCode::NotReady, "the layout has changed"));
            }
            self.start_change();
            self.start_waits();
            if self.change.is_none() && self.waits.is_empty() {
                return Ok(());
            }
            // Biased: what ends a call first. Commands can't starve the calls: they come from a queue that is emptied
            // below, and calls are looked at first.
            tokio::select! { biased;
                done = poll_change(&mut self.change) => {
                    self.change = None;
                    self.begun = true;
                    let refused = done?.refused;
                    for id in &refused {
                        self.watched.remove(id);
                    }
                    if let Some(sessions) = sessions.upgrade() {
                        sessions.tell(refused, Woken::Lost);
                    }
                }
                Some(done) = self.waits.next() => {
                    let fired = done?.fired;
                    for id in &fired {
                        self.watched.remove(id);
                    }
                    if let Some(sessions) = sessions.upgrade() {
                        sessions.tell(fired, Woken::Fired(self.node));
                    }
                }
                Some(command) = commands.recv() => {
                    self.take(command);
                    while let Ok(command) = commands.try_recv() {
                        self.take(command);
                    }
                }
            }
        }
    }

    /// Sends what is to be added and removed, unless that is under way.
    fn start_change(&mut self) {
        if self.change.is_some() || (self.add.is_empty() && self.remove.is_empty()) {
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
        let watch = WatchK2v { session: self.number, begins: !self.begun, add, remove };
        self.change = Some(Box::pin(async move {
            Ok(cluster.call_at(epoch, node, &watch, Body::empty(), CALL_DEADLINE).await?.0)
        }));
    }

    /// Waits at the node while it watches anything.
    fn start_waits(&mut self) {
        while self.begun && !self.watched.is_empty() && self.waits.len() < POLLS_PER_NODE {
            let (cluster, node, epoch) = (self.cluster.clone(), self.node, self.epoch);
            let poll = PollK2v { session: self.number };
            self.waits.push(Box::pin(async move {
                Ok(cluster.call_at(epoch, node, &poll, Body::empty(), POLL_DEADLINE).await?.0)
            }));
        }
    }
}

/// The change under way; never ready without one.
async fn poll_change(change: &mut Option<Change>) -> Result<WatchK2vReply, RpcError> {
    match change {
        Some(change) => change.await,
        None => std::future::pending().await,
    }
}
