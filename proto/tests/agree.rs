//! Layout consensus and gossip over RPC, with in-memory registers.

use crate::support::{Plaintext, member, memory_env, message_of, peer_info, quick_limits, serve_at, until};
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::config::Peer;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    Acks, ActiveLayout, ConsistencyMode, LayoutRegister, Parameters, Role, StagedChanges, ZoneRedundancy,
    compute,
};
use hayloft_proto::cluster::{Cluster, LayoutStore};
use hayloft_proto::error::RpcError;
use hayloft_proto::membership::Membership;
use hayloft_proto::membership::layout_consensus::{AgreeError, Agreement};
use hayloft_proto::message::membership::{AcceptLayout, Exchange, Forgotten, LearnLayout, PrepareLayout};
use hayloft_proto::message::{Message as _, encode};
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::pool::Pool;
use hayloft_proto::transport::server::{Handler, Incoming};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const PARAMETERS: Parameters =
    Parameters { replication_factor: 3, zone_redundancy: ZoneRedundancy::AtLeast(1), coding: false };

struct Register(Mutex<LayoutRegister>);

#[async_trait]
impl LayoutStore for Register {
    async fn persist(&self, layout: &ActiveLayout) -> Result<(), String> {
        self.0.lock().unwrap().learn(layout).map(|_| ()).map_err(|e| e.to_string())
    }
}

struct Node {
    id: NodeId,
    membership: Arc<Membership>,
    register: Arc<Register>,
    silent: Mutex<bool>,
}

#[async_trait]
impl Handler for Node {
    async fn handle(&self, call: Incoming) -> Result<(Bytes, Body), RpcError> {
        if *self.silent.lock().unwrap() {
            std::future::pending::<()>().await;
        }
        let reply = match call.method {
            Exchange::METHOD => encode(&self.membership.handle_exchange(&message_of::<Exchange>(&call)?)),
            PrepareLayout::METHOD => {
                let request = message_of::<PrepareLayout>(&call)?;
                encode(&self.register.0.lock().unwrap().prepare(request.epoch, request.ballot))
            }
            AcceptLayout::METHOD => {
                let request = message_of::<AcceptLayout>(&call)?;
                encode(&self.register.0.lock().unwrap().accept(request.ballot, &request.layout))
            }
            _ => {
                let learn = message_of::<LearnLayout>(&call)?;
                assert!(self.membership.cluster().learn(learn.layout).await);
                encode(&())
            }
        };
        Ok((reply, Body::empty()))
    }
}

/// Starts storage node `n`, with the lower-numbered nodes as bootstrap peers.
async fn start(env: &Env, n: u8, incarnation: u64) -> Arc<Node> {
    let (id, addr) = (NodeId([n; 32]), format!("n{n}"));
    let member = member(1);
    let pool = Pool::new(env.clone(), Arc::new(Plaintext(id)), member.clone(), quick_limits());
    let empty = ActiveLayout::empty(PARAMETERS, 2);
    let register = Arc::new(Register(Mutex::new(LayoutRegister::new(empty.clone()))));
    let mode = ConsistencyMode::Consistent;
    let cluster = Cluster::new(env.clone(), Arc::new(pool.clone()), None, mode, empty, register.clone());
    let me = peer_info(id, &addr, incarnation);
    let bootstrap = (1..n).map(|peer| Peer { id: None, addr: format!("n{peer}") }).collect();
    let membership = Membership::new(cluster, Some(me), bootstrap, StagedChanges::default());
    let node = Arc::new(Node { id, membership, register, silent: Mutex::default() });
    pool.set_local(node.clone());
    serve_at(env, &addr, id, member, node.clone()).await;
    node.membership.start();
    node
}

fn exchange_at(epoch: u64) -> Exchange {
    let (progress, forgotten) = (Acks::new(), Forgotten::new());
    Exchange { peers: Vec::new(), epoch, staged_digest: Vec::new(), progress, known: Vec::new(), forgotten }
}

fn next(before: &ActiveLayout, capacity: u64) -> ActiveLayout {
    let role =
        |n: u8| (NodeId([n; 32]), Role { zone: format!("z{n}"), capacity, tags: Vec::new(), witness: false });
    let roles: BTreeMap<NodeId, Role> = (1..=3).map(role).collect();
    before.apply(compute(Some(before.newest()), &roles, &PARAMETERS, 2).unwrap().0).unwrap()
}

async fn agree(node: &Node, before: &ActiveLayout, wanted: ActiveLayout) -> Result<ActiveLayout, AgreeError> {
    Agreement::new(node.membership.clone()).agree(before, wanted).await
}

async fn with_first_layout() -> (Env, Vec<Arc<Node>>, ActiveLayout) {
    let env = memory_env();
    let nodes = vec![start(&env, 1, 1).await, start(&env, 2, 1).await, start(&env, 3, 1).await];
    until(|| nodes.iter().all(|node| node.membership.peers().len() == 3)).await;
    let empty = ActiveLayout::empty(PARAMETERS, 2);
    let first = agree(&nodes[0], &empty, next(&empty, 1000)).await.unwrap();
    assert!(nodes.iter().all(|node| node.membership.cluster().layout().epoch == 1));
    (env, nodes, first)
}

#[tokio::test(start_paused = true)]
async fn one_of_two_concurrent_proposals_wins_and_the_other_gets_a_conflict() {
    let (_env, nodes, first) = with_first_layout().await;
    let (one, two) = tokio::join!(
        agree(&nodes[0], &first, next(&first, 2000)),
        agree(&nodes[1], &first, next(&first, 3000)),
    );
    let (won, lost) = if one.is_ok() { (one, two) } else { (two, one) };
    let won = won.unwrap();
    assert!(matches!(lost, Err(AgreeError::Conflict { layout }) if *layout == won));
    assert!(nodes.iter().all(|node| *node.membership.cluster().layout() == won));
}

#[tokio::test(start_paused = true)]
async fn consensus_skips_an_unresponsive_node_and_updates_an_outdated_one() {
    let (env, nodes, first) = with_first_layout().await;
    *nodes[2].silent.lock().unwrap() = true;
    let before = env.now();
    let second = agree(&nodes[0], &first, next(&first, 2000)).await.unwrap();
    assert!(
        env.now().saturating_sub(before) < Duration::from_secs(5),
        "the call waited for the unresponsive node"
    );
    *nodes[2].silent.lock().unwrap() = false;
    // The quorum now needs `nodes[2]`, which missed the previous epoch.
    *nodes[1].silent.lock().unwrap() = true;
    let third = agree(&nodes[0], &second, second.synced().unwrap()).await.unwrap();
    assert_eq!(nodes[2].register.0.lock().unwrap().committed(), &third);
    *nodes[2].silent.lock().unwrap() = true;
    let alone = agree(&nodes[0], &third, third.finish().unwrap()).await;
    assert!(matches!(alone, Err(AgreeError::Unreachable { missing }) if missing.len() == 2));
}

#[tokio::test(start_paused = true)]
async fn a_change_is_rebased_onto_a_concurrent_one() {
    let (_env, nodes, first) = with_first_layout().await;
    let second = agree(&nodes[0], &first, next(&first, 2000)).await.unwrap();
    let other = Agreement::new(nodes[1].membership.clone());
    let (advanced, queued) = tokio::join!(
        agree(&nodes[0], &second, second.synced().unwrap()),
        other.change(|before| Ok::<_, AgreeError>(next(before, 3000))),
    );
    let queued = queued.unwrap();
    assert_eq!(queued.newest().version, 3);
    assert!(advanced.is_ok() || nodes[0].membership.cluster().layout().includes(&queued));
}

#[tokio::test(start_paused = true)]
async fn gossip_spreads_progress_and_epochs_to_all_nodes() {
    let (_env, nodes, first) = with_first_layout().await;
    nodes[2].membership.set_progress(1, 0, 0);
    let progress_of = |at: usize, of: usize| nodes[at].membership.progress().get(&nodes[of].id).copied();
    until(|| (0..3).all(|at| progress_of(at, 2).is_some_and(|p| p.synced == 1 && p.epoch == first.epoch)))
        .await;
    until(|| (0..3).all(|at| (0..3).all(|of| progress_of(at, of).is_some_and(|p| p.epoch == 1)))).await;
    assert!(nodes[0].membership.down(Duration::from_secs(30)).is_empty());
    assert!(nodes.iter().all(|node| node.membership.newer_incarnation().is_none()));
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_role_cannot_be_forgotten() {
    let (_env, nodes, _) = with_first_layout().await;
    nodes[0].membership.forget(nodes[1].id);
    nodes[0].membership.round().await;
    assert!(nodes.iter().all(|node| node.membership.peers().len() == 3));
    assert!(nodes[0].membership.cluster().pool().peer_stats(nodes[1].id).connected);
}

#[tokio::test(start_paused = true)]
async fn gossip_omits_entries_when_digests_match() {
    let (_env, nodes, first) = with_first_layout().await;
    let request = |known| Exchange { known, ..exchange_at(first.epoch) };
    let response = nodes[0].membership.handle_exchange(&request(Vec::new()));
    assert_eq!((response.peers.len(), response.progress.len()), (3, 3));
    let again = nodes[0].membership.handle_exchange(&request(response.known.clone()));
    assert!(again.peers.is_empty() && again.progress.is_empty() && again.known == response.known);
    nodes[0].membership.set_progress(1, 0, 0);
    assert_eq!(
        nodes[0].membership.handle_exchange(&request(response.known)).progress.len(),
        3,
        "new progress"
    );
}

#[tokio::test(start_paused = true)]
async fn a_rolled_back_node_detects_it_and_rejoins_with_a_higher_incarnation() {
    let (env, nodes, _) = with_first_layout().await;
    nodes[0].membership.set_progress(1, 0, 0);
    until(|| nodes[1].membership.progress().get(&nodes[0].id).is_some_and(|p| p.synced == 1)).await;
    // Restart with the same incarnation, so that only the progress recorded by peers reveals the rollback.
    let again = start(&env, 1, 1).await;
    again.membership.cluster().pool().set_addresses(nodes[1].id, vec!["n2".into()]);
    let exchange = Exchange { progress: nodes[1].membership.progress(), ..exchange_at(1) };
    again.membership.handle_exchange(&exchange);
    assert_eq!(again.membership.newer_incarnation(), Some(1));
    again.membership.renew(2);
    assert_eq!(again.membership.newer_incarnation(), None);
    let response = again.membership.handle_exchange(&exchange);
    assert_eq!(again.membership.newer_incarnation(), None, "an older incarnation is ignored");
    let back = Exchange { peers: response.peers, progress: response.progress, ..exchange };
    nodes[1].membership.handle_exchange(&back);
    let now = nodes[1].membership.progress()[&again.id];
    assert_eq!((now.incarnation, now.synced), (2, 0));
}
