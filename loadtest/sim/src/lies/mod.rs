//! Simulates a storage node and a bridge (connection relay) that send false membership replies in a cluster that requires signatures.
//! `members::liars` sends their false requests.
//!
//! Both liars run the production code, and only their messages are altered. The node stores rows correctly and keeps its consensus promises, because
//! signatures cannot protect against a node that breaks those rules.

mod history;
mod messages;

pub(super) use messages::{FALSE_ADDRESS, FALSE_NUMBER, Liar, MAX_BALLOT};

use super::intercept::{Answer, Interceptor, request};
use super::log::{FAULT, Log};
use super::net::HostId;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::layout::ActiveLayout;
use hayloft_proto::error::{Refusal, RemoteCode, RpcError};
use hayloft_proto::membership::Membership;
use hayloft_proto::message::Message as _;
use hayloft_proto::message::membership::{AcceptLayout, Exchange, PrepareLayout, ReadLayout, StageChanges};
use hayloft_proto::message::table::{ListKeys, ReadRange, ReadRow};
use hayloft_proto::transport::handshake::hello::Role;
use hayloft_proto::transport::server::{Handler, Incoming};
use history::History;
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

pub(super) const YEAR_MS: u64 = 365 * 86_400_000;
/// How far ahead the lying node reports its clock. This exceeds any honest clock skew. It must not make join tokens expire, because a member without
/// other clock samples uses the false time as its estimate.
pub(super) const NODE_AHEAD_MS: u64 = 11 * YEAR_MS;
pub(super) const BRIDGE_AHEAD_MS: u64 = 100 * YEAR_MS;

/// How often the liars send false replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lying {
    Off,
    /// Rarely, and never about reads or the time. Used while the cluster converges, when it may need the lying node for a quorum.
    WhileSettling,
    WithFaults,
    /// In every reply that can hold a lie.
    #[cfg(test)]
    Always,
}

impl Lying {
    /// Returns the counter name for `method`, and the fraction of its replies that are false.
    fn false_reply_rate(self, method: u16) -> Option<(&'static str, f64)> {
        let (membership, reads) = match self {
            Self::Off => return None,
            Self::WhileSettling => (0.2, 0.0),
            Self::WithFaults => (0.6, 0.05),
            #[cfg(test)]
            Self::Always => (1.0, 1.0),
        };
        Some(match method {
            Exchange::METHOD => (Exchange::NAME, membership),
            PrepareLayout::METHOD => (PrepareLayout::NAME, membership),
            AcceptLayout::METHOD => (AcceptLayout::NAME, membership),
            ReadLayout::METHOD => (ReadLayout::NAME, membership),
            StageChanges::METHOD => (StageChanges::NAME, membership),
            ReadRow::METHOD | ReadRange::METHOD | ListKeys::METHOD => ("a read", reads),
            _ => return None,
        })
    }
}

/// The liars of a run, and the check of the layouts that members adopt. Cheap to clone.
#[derive(Clone)]
pub(super) struct Lies {
    log: Log,
    tester: Env,
    state: Arc<Mutex<State>>,
}

struct State {
    liars: Vec<HostId>,
    lying: Lying,
    random: StdRng,
    /// The members whose saved roster requires signatures. The others still accept unsigned messages.
    verifiers: BTreeSet<NodeId>,
    nodes: BTreeMap<HostId, Weak<Membership>>,
    history: History,
    proposal: Option<ActiveLayout>,
    forbidden: u64,
    counts: BTreeMap<String, u64>,
    violations: BTreeSet<String>,
}

impl Lies {
    pub(super) fn new(log: Log, tester: Env, liars: Vec<HostId>, random: StdRng) -> Self {
        let state = State {
            liars,
            lying: Lying::Off,
            random,
            verifiers: BTreeSet::new(),
            nodes: BTreeMap::new(),
            history: History::default(),
            proposal: None,
            forbidden: 0,
            counts: BTreeMap::new(),
            violations: BTreeSet::new(),
        };
        Self { log, tester, state: Arc::new(Mutex::new(state)) }
    }

    fn has_liars(&self) -> bool {
        !self.state.lock().liars.is_empty()
    }

    pub(super) fn lying(&self) -> Lying {
        self.state.lock().lying
    }

    pub(super) fn set_lying(&self, lying: Lying) {
        self.state.lock().lying = lying;
    }

    /// Stops the lies and the layout check, and returns the counts of false replies. Must be called before the `accidents` phase, whose forced and
    /// rolled-back layouts would fail the check.
    pub(super) fn finish(&self) -> BTreeMap<String, u64> {
        let mut state = self.state.lock();
        (state.lying, state.liars) = (Lying::Off, Vec::new());
        std::mem::take(&mut state.counts)
    }

    pub(super) fn verifies_signatures(&self, member: NodeId) -> bool {
        self.state.lock().verifiers.contains(&member)
    }

    pub(super) fn add_verifier(&self, member: NodeId) {
        self.state.lock().verifiers.insert(member);
    }

    /// The number of the liars' requests that nodes refused because of the sender's role.
    pub(super) fn forbidden(&self) -> u64 {
        self.state.lock().forbidden
    }

    /// Records a violation once, however often it is seen.
    pub(super) fn report(&self, violation: &str) {
        if self.state.lock().violations.insert(violation.into()) {
            self.log.event(FAULT, violation);
        }
    }

    pub(super) fn violations(&self) -> Vec<String> {
        self.state.lock().violations.iter().cloned().collect()
    }

    #[cfg(test)]
    pub(super) fn take_violations(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.state.lock().violations)
    }

    /// Builds a false message by calling `lie` with the state of `host`. Returns `None` if that host is not running.
    pub(super) fn forge_message<T>(&self, host: HostId, lie: impl FnOnce(&mut Liar<'_>) -> T) -> Option<T> {
        let mut state = self.state.lock();
        let State { nodes, random, history, proposal, .. } = &mut *state;
        let membership = nodes.get(&host)?.upgrade()?;
        Some(lie(&mut Liar { membership: &membership, random, history, proposal: proposal.as_ref() }))
    }

    /// Checks the layouts of a daemon that has just started.
    pub(super) fn watch(&self, host: HostId, name: String, role: Role, membership: &Arc<Membership>) {
        if !self.has_liars() {
            return;
        }
        let (this, cluster, mut state) = (self.clone(), membership.cluster().clone(), self.state.lock());
        if role == Role::Gateway {
            let saved = cluster.pool().trust().saved_roster().map_or(0, |saved| saved.epoch);
            let held =
                state.nodes.values().filter_map(Weak::upgrade).map(|node| node.cluster().layout().epoch);
            let floor = held.filter(|epoch| *epoch > 0).fold(saved, u64::min);
            state.history.set_floor(host, floor);
        } else {
            state.nodes.insert(host, Arc::downgrade(membership));
        }
        membership.cluster().env().spawn("check layouts", async move {
            let mut epochs = cluster.epochs();
            while this.has_liars() {
                let layout = cluster.layout();
                let is_removed = |node| cluster.pool().trust().role_of(node) == Err(Refusal::Removed);
                let recorded = this.state.lock().history.record(host, &layout, is_removed);
                if let Err(problem) = recorded {
                    this.report(&format!("{name} holds a layout that {problem}, at epoch {}", layout.epoch));
                }
                // The sender lives as long as the cluster.
                let _ = epochs.changed().await;
            }
        });
    }

    /// Wraps the handler of any storage node: an honest one is only observed.
    pub(super) fn wrap(self, host: HostId, id: NodeId, honest: Arc<dyn Handler>) -> Arc<dyn Handler> {
        if self.has_liars() { Receiver { lies: self, host, id }.wrap(honest) } else { honest }
    }
}

struct Receiver {
    lies: Lies,
    host: HostId,
    id: NodeId,
}

impl Receiver {
    /// Records a genuine proposal. Returns whether the call is a liar's attempt to act as a gateway.
    fn observe(&self, call: &Incoming) -> Result<bool, RpcError> {
        let node = (call.peer_role != Role::Gateway).then_some(call.peer);
        Ok(match call.method {
            StageChanges::METHOD => node.is_some(),
            PrepareLayout::METHOD => request::<PrepareLayout>(&call.head)?.ballot == MAX_BALLOT,
            AcceptLayout::METHOD => {
                let AcceptLayout { ballot, layout } = request(&call.head)?;
                if ballot != MAX_BALLOT {
                    let mut state = self.lies.state.lock();
                    // A node that sends a proposal counts as a voter too, because its call to itself bypasses this interceptor. Nodes send proposals
                    // only while signatures are not required.
                    state.history.record_votes(&layout, [self.id].into_iter().chain(node));
                    if state.liars.contains(&self.host) {
                        state.proposal = Some(layout);
                    }
                }
                ballot == MAX_BALLOT
            }
            _ => false,
        })
    }

    /// Decides whether a reply is false, and counts it.
    fn draw_lie(&self, peer: NodeId, method: u16) -> bool {
        let mut state = self.lies.state.lock();
        let Some((name, fraction)) = state.lying.false_reply_rate(method) else { return false };
        let is_lie = state.liars.contains(&self.host)
            && state.verifiers.contains(&peer)
            && state.random.random_bool(fraction);
        if is_lie {
            *state.counts.entry(format!("lie: reply to {name}")).or_default() += 1;
        }
        is_lie
    }
}

impl Interceptor for Receiver {
    async fn intercept(&self, call: Incoming, honest: &dyn Handler) -> Answer {
        let (is_forged, peer, method, head) =
            (self.observe(&call)?, call.peer, call.method, call.head.clone());
        let answer = honest.handle(call).await;
        if is_forged && matches!(answer, Err(RpcError::Remote { code: RemoteCode::Forbidden, .. })) {
            self.lies.state.lock().forbidden += 1;
        }
        let (reply, body) = answer?;
        if !self.draw_lie(peer, method) {
            return Ok((reply, body));
        }
        let now_ms = (self.lies.lying() != Lying::WhileSettling).then(|| self.lies.tester.wall_millis());
        let lie = self.lies.forge_message(self.host, |liar| {
            let is_bridge = liar.membership.cluster().pool().trust().is_bridge(self.id);
            let ahead_ms = if is_bridge { BRIDGE_AHEAD_MS } else { NODE_AHEAD_MS };
            liar.reply(method, &head, &reply, now_ms.map(|now_ms| now_ms + ahead_ms))
        });
        Ok((lie.transpose()?.unwrap_or(reply), body))
    }
}
