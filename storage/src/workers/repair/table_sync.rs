//! The "table sync" worker (anti-entropy): compares this node's rows with those of every other replica and pulls what is missing.
//!
//! It compares with a peer at startup, when the peer becomes reachable again, when the layout epoch changes, on demand, and otherwise
//! once per `anti_entropy_interval`. Each node only pulls, so two replicas are equal once both have run. Partitions of which this node
//! has no complete copy yet are left to the workers in `workers::layout`.
//!
//! *Sparse gossip* is the mode of large clusters, in which a node gossips only with its neighbours and dials other nodes on demand. In that mode,
//! the worker compares only with the nodes that share a partition with this one. It keeps no connections to most of them and cannot detect
//! their outages directly, so it also compares when such a node restarts or a gossip neighbour becomes reachable again.

use super::{backlog, complete_copy, lag};
use crate::node::Node;
use crate::workers::gc::rollback;
use crate::workers::support::pull::{self, Source};
use crate::workers::{Background, Next, Report, Worker, WorkerError};
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Partition};
use hayloft_common::schema::TableId;
use hayloft_proto_rpc::message::sync::MAX_TOTALS;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub const NAME: &str = "table sync";

/// Peers compared with at the same time.
const PARALLEL: usize = 2;
/// The time between checks of which peers are reachable.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The first backoff for a peer that failed. It doubles, up to the anti-entropy interval.
const RETRY: Duration = Duration::from_secs(2);
/// After this many failures in a row, which take about a minute, the last comparison no longer counts as evidence.
const MAX_FAILURES: u32 = 6;
/// Partitions pulled in one step, from each peer.
const PULLS_PER_STEP: usize = 8;

/// Compares all rows with all replicas now.
pub fn compare_now(background: &Arc<Background>) {
    background.sync.request_compare();
    background.workers.wake(NAME);
}

#[derive(Default)]
pub struct TableSync(Mutex<Peers>);

#[derive(Default)]
struct Peers {
    epoch: u64,
    peers: BTreeMap<NodeId, Peer>,
    /// The nodes to compare with, and the `(epoch, is_sparse)` for which they were chosen.
    partners: Vec<NodeId>,
    chosen_for: Option<(u64, bool)>,
    /// The other replicas of each partition that reads expect on this node.
    replica_sets: BTreeSet<Vec<NodeId>>,
    interruptions: u64,
}

/// When to compare with a peer, and the progress of the current comparison.
#[derive(Default)]
struct Peer {
    connected: bool,
    /// Whether a comparison has succeeded since the peer connected.
    is_compared: bool,
    /// A layout change has added the peer while this node was current, and it has stayed connected. It then has no write that this node missed.
    is_new: bool,
    /// When the next comparison is due, on the node's monotonic clock.
    due: Duration,
    failures: u32,
    /// A comparison was requested after the running round began, so another follows it.
    is_requested: bool,
    /// A requested comparison has neither succeeded nor failed yet.
    is_awaited: bool,
    round: Option<Round>,
}

/// A comparison of all common partitions with one peer.
struct Round {
    epoch: u64,
    all: usize,
    partitions: VecDeque<Partition>,
    differing: VecDeque<(Partition, Vec<TableId>)>,
    failed: bool,
    /// When it began, on the wall clock. `None` once it has left out a partition that one of the two nodes does not serve.
    began_ms: Option<u64>,
}

impl Round {
    fn is_finished(&self) -> bool {
        self.partitions.is_empty() && self.differing.is_empty()
    }
}

impl Peers {
    /// Adds the partners that a layout change has brought. Call it only while this node is current.
    fn add_new_partners(&mut self, now: Duration) {
        for id in &self.partners {
            self.peers.entry(*id).or_insert_with(|| Peer { is_new: true, due: now, ..Peer::default() });
        }
    }

    /// Updates the peers' connection state and the epoch. With `are_all_due`, every peer becomes due. `nodes` are sorted.
    fn refresh_peers(&mut self, now: Duration, epoch: u64, nodes: &[(NodeId, bool)], are_all_due: bool) {
        let is_new_epoch = std::mem::replace(&mut self.epoch, epoch) != epoch;
        self.peers.retain(|id, _| nodes.binary_search_by_key(id, |(node, _)| *node).is_ok());
        for (node, connected) in nodes {
            let peer = self.peers.entry(*node).or_insert_with(|| Peer { due: now, ..Peer::default() });
            let reconnected = *connected && !peer.connected;
            peer.connected = *connected;
            peer.is_compared &= *connected;
            peer.is_new &= *connected;
            if is_new_epoch || !connected {
                peer.round = None;
            }
            peer.is_requested = peer.round.is_some() && (peer.is_requested || are_all_due);
            peer.is_awaited = *connected && (peer.is_awaited || are_all_due);
            if is_new_epoch || reconnected || are_all_due {
                peer.due = now;
                peer.failures = 0;
            }
        }
    }

    /// Takes the rounds to work on: those in progress, then those that are due.
    fn choose(&mut self, now: Duration) -> Vec<(NodeId, Option<Round>)> {
        let mut ready: Vec<(bool, Duration, NodeId)> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.connected && (peer.round.is_some() || peer.due <= now))
            .map(|(id, peer)| (peer.round.is_none(), peer.due, *id))
            .collect();
        ready.sort_unstable();
        ready.truncate(PARALLEL);
        let mut take = |id: &NodeId| self.peers.get_mut(id).and_then(|peer| peer.round.take());
        ready.into_iter().map(|(_, _, id)| (id, take(&id))).collect()
    }

    /// Saves an unfinished round for the next step, or records the round's result and schedules the next comparison.
    fn record_result(&mut self, id: NodeId, now: Duration, round: Result<Round, ()>, interval: Duration) {
        let Some(peer) = self.peers.get_mut(&id) else { return };
        match round {
            Ok(round) if !round.is_finished() => peer.round = Some(round),
            Ok(round) if !round.failed => {
                (peer.failures, peer.is_compared, peer.is_awaited) = (0, true, peer.is_requested);
                peer.due = if peer.is_requested { now } else { now + interval };
            }
            _ => {
                peer.due = now + (RETRY * (1 << peer.failures.min(16))).min(interval);
                peer.failures += 1;
                peer.is_awaited = false;
            }
        }
    }

    fn is_catching_up(&self) -> bool {
        self.peers.values().any(|peer| peer.connected && !peer.is_compared)
    }

    fn connected(&self) -> impl Iterator<Item = &Peer> {
        self.peers.values().filter(|peer| peer.connected)
    }

    /// Whether every connected peer was tried, and some comparison succeeded. One faulty peer must not make all nodes look outdated.
    fn has_compared(&self) -> bool {
        self.connected().all(|peer| peer.is_compared || peer.failures > 0)
            && self.connected().map(|peer| peer.is_compared).max() != Some(false)
    }

    /// The replicas of partitions that were compared with none of them. One that keeps failing is not waited for.
    fn uncompared_replicas(&self) -> BTreeSet<NodeId> {
        let is_done = |id: &NodeId| {
            self.peers.get(id).is_some_and(|peer| {
                peer.is_compared || peer.is_new || peer.connected && peer.failures >= MAX_FAILURES
            })
        };
        self.replica_sets.iter().filter(|set| !set.iter().any(is_done)).flatten().copied().collect()
    }

    /// Whether the comparisons with all connected peers keep failing.
    fn is_failing(&self) -> bool {
        self.connected().map(|peer| peer.failures).min() >= Some(MAX_FAILURES)
    }

    /// Done and total partitions of the running rounds.
    fn progress(&self) -> (usize, usize) {
        let rounds = self.peers.values().filter_map(|peer| peer.round.as_ref());
        rounds.fold((0, 0), |(done, all), round| {
            (done + round.all - round.partitions.len() - round.differing.len(), all + round.all)
        })
    }
}

/// Ends the catch-up after refused writes, once all rows are compared and their blocks fetched.
async fn end_catch_up(background: &Arc<Background>) -> Result<(), WorkerError> {
    let sync = &background.sync;
    if sync.has_missed_writes.load(Ordering::Relaxed) && !sync.is_catching_up() {
        let shared = background.clone();
        let to_fetch = pull::read_blocking(&background.node, move |node| {
            backlog::to_fetch(&shared, &*node.rows.engine.snapshot(), node.env.now())
        });
        sync.has_missed_writes.store(to_fetch.await?.is_some(), Ordering::Relaxed);
    }
    Ok(())
}

impl Worker<Background> for TableSync {
    type Error = WorkerError;

    fn name(&self) -> &'static str {
        NAME
    }

    async fn step(&self, background: &Arc<Background>, report: &Report) -> Result<Next, WorkerError> {
        let node = &background.node;
        let layout = node.control.cluster.layout();
        if layout.is_empty() {
            // A node without a layout has missed nothing. Layout sync fills the partitions that it gets.
            background.sync.set_compared(true, node.env.now());
            return Ok(Next::After(POLL_INTERVAL));
        }
        let now = node.env.now();
        let (pool, membership) = (node.control.cluster.pool(), &node.control.membership);
        let is_sparse = membership.is_sparse();
        let chosen = {
            let mut peers = self.0.lock();
            if peers.chosen_for != Some((layout.epoch, is_sparse)) {
                peers.chosen_for = Some((layout.epoch, is_sparse));
                peers.partners = partners(&layout, node.id, is_sparse);
                let read_layout = layout.read_layout();
                peers.replica_sets = read_layout.other_replicas(node.id, &read_layout.partitions_of(node.id));
                if !background.sync.needs_comparison() {
                    peers.add_new_partners(now);
                }
            }
            let nodes: Vec<(NodeId, bool)> =
                peers.partners.iter().map(|id| (*id, pool.peer_stats(*id).connected)).collect();
            let interruptions = if is_sparse { membership.interruptions(&peers.partners) } else { 0 };
            let was_interrupted = std::mem::replace(&mut peers.interruptions, interruptions) != interruptions;
            let has_missed_writes = node.has_become_writable();
            background.sync.has_missed_writes.fetch_or(has_missed_writes, Ordering::Relaxed);
            for peer in peers.peers.values_mut() {
                peer.is_compared &= !has_missed_writes;
            }
            let are_all_due = background.sync.take_compare_request() || was_interrupted || has_missed_writes;
            peers.refresh_peers(now, layout.epoch, &nodes, are_all_due);
            background.sync.set_catching_up(peers.is_catching_up());
            background.sync.set_comparing(peers.peers.values().any(|peer| peer.is_awaited));
            background.sync.set_uncompared_replicas(peers.uncompared_replicas(), now);
            if lag::is_isolated(node) || peers.is_failing() {
                background.sync.set_compared(false, now);
            } else if peers.has_compared() {
                background.sync.set_compared(true, now);
            }
            peers.choose(now)
        };
        if chosen.is_empty() {
            end_catch_up(background).await?;
            complete_copy::evaluate(background).await?;
            return Ok(Next::After(POLL_INTERVAL));
        }
        let steps = chosen.into_iter().map(|(peer, round)| {
            let layout = &layout;
            async move {
                if round.is_none()
                    && layout.has_role(node.id)
                    && let Err(error) = rollback::check(node, peer).await
                {
                    tracing::debug!(peer = %peer.short(), %error, "cannot compare collection rounds; retrying");
                    return (peer, Err(()));
                }
                let round = round.unwrap_or_else(|| begin(node, layout, peer));
                (peer, advance_round(background, peer, round, report).await)
            }
        });
        let done = futures::future::join_all(steps).await;
        let now = node.env.now();
        let mut peers = self.0.lock();
        for (peer, round) in done {
            let interval = jittered(&node.env, background.settings.anti_entropy_interval);
            peers.record_result(peer, now, round, interval);
        }
        let (done, all) = peers.progress();
        report.progress(done as u64, all as u64);
        Ok(Next::Again)
    }
}

/// The other storage nodes in order of id; with sparse gossip only those that share a partition with `own`.
fn partners(layout: &ActiveLayout, own: NodeId, is_sparse: bool) -> Vec<NodeId> {
    if !is_sparse {
        return layout.storage_nodes().into_iter().filter(|id| *id != own).collect();
    }
    let mut sharing = BTreeSet::new();
    for partition in layout.live().flat_map(|live| live.partitions_of(own)) {
        sharing.extend(layout.live().flat_map(|live| live.nodes_of(partition).unwrap_or_default()));
    }
    sharing.into_iter().filter(|id| *id != own).collect()
}

/// Starts a round over the partitions that both this node and `peer` hold.
fn begin(node: &Node, layout: &ActiveLayout, peer: NodeId) -> Round {
    let partitions: VecDeque<Partition> =
        layout.held_by(peer).filter(|p| node.control.is_member(*p)).collect();
    let all = partitions.len();
    let common = layout.held_by(peer).filter(|p| layout.holds(node.id, *p)).count();
    let began_ms = (all == common).then(|| node.env.wall_millis());
    Round { epoch: layout.epoch, all, partitions, differing: VecDeque::new(), failed: false, began_ms }
}

/// Does part of a round. A failed comparison or a transient error ends it; other errors only mark it as failed.
async fn advance_round(
    background: &Arc<Background>,
    peer: NodeId,
    mut round: Round,
    report: &Report,
) -> Result<Round, ()> {
    let node = &background.node;
    let source = Source { peer, epoch: round.epoch };
    if round.differing.is_empty() {
        let chunk: Vec<Partition> =
            round.partitions.drain(..MAX_TOTALS.min(round.partitions.len())).collect();
        match pull::compare(node, source, &chunk).await {
            Ok(compared) => {
                round.began_ms.take_if(|_| !compared.refused.is_empty());
                round.differing.extend(compared.differing);
            }
            Err(error) => {
                report_error(node, peer, &error, report);
                return Err(());
            }
        }
    }
    for _ in 0..PULLS_PER_STEP {
        let Some((partition, tables)) = round.differing.pop_front() else { break };
        if !node.control.is_member(partition) {
            round.began_ms = None;
            continue;
        }
        match pull::pull_tables(background, source, partition, &tables).await {
            Ok(pulled) => report.count(pulled.rows, pulled.bytes),
            Err(error) => {
                report_error(node, peer, &error, report);
                if error.is_transient() {
                    return Err(());
                }
                round.failed = true;
            }
        }
    }
    if let Some(began_ms) = round.began_ms.filter(|_| round.is_finished() && !round.failed && round.all > 0)
        && let Err(error) = complete_copy::record_comparison(background, source, began_ms).await
    {
        report_error(node, peer, &error, report);
    }
    Ok(round)
}

/// Logs an error, and reports it to the operator unless it is transient.
fn report_error(node: &Node, peer: NodeId, error: &WorkerError, report: &Report) {
    if error.is_transient() {
        tracing::debug!(peer = %peer.short(), %error, "table sync was interrupted; retrying");
    } else {
        tracing::warn!(peer = %peer.short(), %error, "table sync failed; retrying");
        report.error(node.env.now(), error);
    }
}

/// Adds a jitter of ±25 %, so that nodes spread out.
fn jittered(env: &Env, interval: Duration) -> Duration {
    interval.mul_f64(0.75 + (env.random_u64() % 512) as f64 / 1024.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_mins(10);

    fn node(i: u8) -> NodeId {
        NodeId([i; 32])
    }

    fn round(partitions: u16) -> Round {
        let partitions: VecDeque<Partition> = (0..partitions).map(Partition).collect();
        Round {
            epoch: 1,
            all: partitions.len(),
            partitions,
            differing: VecDeque::new(),
            failed: false,
            began_ms: None,
        }
    }

    fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn chosen(peers: &mut Peers, now: Duration) -> Vec<NodeId> {
        peers.choose(now).into_iter().map(|(id, _)| id).collect()
    }

    #[test]
    fn a_peer_is_due_at_start_after_the_interval_on_return_and_at_a_new_epoch() {
        let mut peers = Peers::default();
        let up = [(node(1), true)];
        peers.refresh_peers(secs(1), 1, &up, false);
        assert_eq!(chosen(&mut peers, secs(1)), [node(1)]);
        peers.record_result(node(1), secs(2), Ok(round(0)), INTERVAL);
        peers.refresh_peers(secs(3), 1, &up, false);
        assert!(chosen(&mut peers, secs(3)).is_empty());
        assert_eq!(chosen(&mut peers, secs(602)), [node(1)]);

        peers.refresh_peers(secs(4), 1, &[(node(1), false)], false);
        assert!(chosen(&mut peers, secs(700)).is_empty(), "the peer is down");
        peers.refresh_peers(secs(5), 1, &up, false);
        assert_eq!(chosen(&mut peers, secs(5)), [node(1)], "the peer reconnected");
        assert!(peers.is_catching_up());
        peers.record_result(node(1), secs(6), Ok(round(0)), INTERVAL);
        assert!(!peers.is_catching_up());
        peers.refresh_peers(secs(7), 2, &up, false);
        assert_eq!(chosen(&mut peers, secs(7)), [node(1)], "a new epoch");
        peers.record_result(node(1), secs(8), Ok(round(0)), INTERVAL);
        peers.refresh_peers(secs(9), 2, &up, true);
        assert_eq!(chosen(&mut peers, secs(9)), [node(1)], "requested");
        peers.record_result(node(1), secs(10), Ok(round(1)), INTERVAL);
        peers.refresh_peers(secs(11), 2, &up, true);
        assert_eq!(chosen(&mut peers, secs(11)), [node(1)]);
        peers.record_result(node(1), secs(12), Ok(round(0)), INTERVAL);
        assert_eq!(chosen(&mut peers, secs(12)), [node(1)], "requested during a round");
    }

    #[test]
    fn each_replica_set_needs_a_comparison_with_a_peer_that_is_still_connected() {
        let replica_sets = [vec![node(1), node(3)], vec![node(2), node(3)], vec![]].into();
        let mut peers = Peers { replica_sets, ..Peers::default() };
        let links = |is_up: bool| [(node(1), is_up), (node(2), true), (node(3), false)];
        peers.refresh_peers(secs(1), 1, &links(true), false);
        peers.record_result(node(1), secs(2), Ok(round(0)), INTERVAL);
        for _ in 0..MAX_FAILURES {
            assert_eq!(peers.uncompared_replicas(), [node(2), node(3)].into());
            peers.record_result(node(2), secs(3), Err(()), INTERVAL);
        }
        assert!(peers.uncompared_replicas().is_empty(), "a faulty peer");
        for is_up in [false, true] {
            peers.refresh_peers(secs(4), 1, &links(is_up), false);
            assert_eq!(peers.uncompared_replicas(), [node(1), node(3)].into());
        }
    }

    #[test]
    fn a_new_partner_needs_a_comparison_only_after_an_outage() {
        let mut peers =
            Peers { partners: vec![node(1)], replica_sets: [vec![node(1)]].into(), ..Peers::default() };
        peers.add_new_partners(secs(1));
        for (is_up, is_uncompared) in [(true, false), (false, true), (true, true)] {
            peers.refresh_peers(secs(1), 1, &[(node(1), is_up)], false);
            assert_eq!(peers.uncompared_replicas().contains(&node(1)), is_uncompared);
        }
    }

    #[test]
    fn failures_back_off_exponentially_and_running_rounds_go_first() {
        let mut peers = Peers::default();
        let up = [(node(1), true), (node(2), true), (node(3), true)];
        peers.refresh_peers(secs(1), 1, &up, false);
        assert_eq!(chosen(&mut peers, secs(1)), [node(1), node(2)]);
        peers.record_result(node(1), secs(2), Err(()), INTERVAL);
        peers.record_result(node(2), secs(2), Ok(round(9)), INTERVAL);
        let next = peers.choose(secs(2));
        assert_eq!(
            next.iter().map(|(id, r)| (*id, r.is_some())).collect::<Vec<_>>(),
            [(node(2), true), (node(3), false)]
        );
        peers.record_result(node(2), secs(3), Ok(round(0)), INTERVAL);
        peers.record_result(node(3), secs(3), Ok(round(0)), INTERVAL);
        assert!(chosen(&mut peers, secs(3)).is_empty());
        assert_eq!(chosen(&mut peers, secs(4)), [node(1)]);
        peers.record_result(node(1), secs(5), Err(()), INTERVAL);
        assert!(chosen(&mut peers, secs(8)).is_empty());
        assert_eq!(chosen(&mut peers, secs(9)), [node(1)]);
    }
}
