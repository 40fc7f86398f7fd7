//! Quorum operations and block relaying, against mock nodes that reject calls, are at another epoch, or do not respond.

use crate::support::{cluster_of, gateway_pool, layout_on, member, memory_env, serve_at, until};
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::config::BlockRelay;
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, ConsistencyMode};
use hayloft_common::schema::TableId;
use hayloft_common::schema::feed::Watermarks;
use hayloft_common::stamp::Stamp;
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto::cluster::{Cluster, NoLayoutStore};
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::message::block::{PassBlock, PassBlockReply, PutBlock, ReferBlocks, ReferBlocksReply};
use hayloft_proto::message::membership::LearnLayout;
use hayloft_proto::message::table::{
    ReadRow, ReadRowReply, RowBytes, RowOutcome, WriteMode, WriteRows, WriteRowsReply,
};
use hayloft_proto::message::{Message as _, decode_request, encode};
use hayloft_proto::quorum::relay::Relay;
use hayloft_proto::quorum::stragglers::Stragglers;
use hayloft_proto::quorum::{self, QuorumError, Verdict, cas};
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::server::{Handler, Incoming};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const REFUSAL_DELAY: Duration = Duration::from_secs(8);

/// How a node answers.
#[derive(Clone, Default)]
enum Behavior {
    #[default]
    Healthy,
    Outdated,
    Silent,
    Conflict,
    /// Refuses older epochs.
    At(Box<ActiveLayout>),
    /// Returns `NotReady` for this many calls.
    Behind(usize),
    /// Returns `NotReady` after [`REFUSAL_DELAY`].
    SlowToRefuse,
    /// On a low-bandwidth link: only block transfers are slow.
    SlowLink,
    /// Stores blocks, but declines to relay them.
    Full,
    /// Makes the caller adopt a layout during the next call, and fails that call with `NotReady`.
    Overtaken(Arc<Cluster>, Box<ActiveLayout>),
}

#[derive(Default)]
struct Node {
    behavior: Mutex<Behavior>,
    /// The epochs of the calls received.
    epochs: Mutex<Vec<u64>>,
    /// For each block received, whether the node was asked to relay it.
    blocks: Mutex<Vec<bool>>,
    /// The `reader` of each put: the node that should cache the block.
    readers: Mutex<Vec<NodeId>>,
    /// The number of `ReferBlocks` calls received.
    referred: Mutex<usize>,
    /// The epochs of the layouts received.
    learned_epochs: Mutex<Vec<u64>>,
}

impl Node {
    fn set(&self, behavior: Behavior) {
        *self.behavior.lock().unwrap() = behavior;
    }

    async fn block(&self, pass: bool) -> Result<(Bytes, Body), RpcError> {
        let behavior = self.behavior.lock().unwrap().clone();
        self.blocks.lock().unwrap().push(pass);
        if matches!(behavior, Behavior::SlowLink) {
            tokio::time::sleep(Duration::from_secs(6)).await;
        }
        match behavior {
            Behavior::Silent => std::future::pending().await,
            Behavior::Conflict => Err(RpcError::remote(RemoteCode::Conflict, "no")),
            _ if pass => {
                Ok((encode(&PassBlockReply { passes: !matches!(behavior, Behavior::Full) }), Body::empty()))
            }
            _ => Ok((encode(&()), Body::empty())),
        }
    }
}

fn not_ready() -> RpcError {
    RpcError::remote(RemoteCode::NotReady, "behind")
}

#[async_trait]
impl Handler for Node {
    async fn handle(&self, call: Incoming) -> Result<(Bytes, Body), RpcError> {
        let (write, epoch) = match call.method {
            LearnLayout::METHOD => {
                let learn = decode_request::<LearnLayout>(&call.head).unwrap().message;
                self.learned_epochs.lock().unwrap().push(learn.layout.epoch);
                return Ok((encode(&()), Body::empty()));
            }
            PutBlock::METHOD => {
                let put = decode_request::<PutBlock>(&call.head).unwrap().message;
                self.readers.lock().unwrap().extend(put.reader);
                return self.block(false).await;
            }
            PassBlock::METHOD => return self.block(true).await,
            ReferBlocks::METHOD => {
                *self.referred.lock().unwrap() += 1;
                return Ok((encode(&ReferBlocksReply::default()), Body::empty()));
            }
            WriteRows::METHOD => (true, decode_request::<WriteRows>(&call.head).unwrap().epoch),
            _ => (false, decode_request::<ReadRow>(&call.head).unwrap().epoch),
        };
        self.epochs.lock().unwrap().push(epoch);
        let behavior = self.behavior.lock().unwrap().clone();
        let mut outcome = RowOutcome::Written;
        match behavior {
            Behavior::Outdated => outcome = RowOutcome::Outdated(Stamp { micros: 9, writer: 9 }),
            Behavior::Silent => std::future::pending().await,
            Behavior::Conflict => return Err(RpcError::remote(RemoteCode::Conflict, "no")),
            Behavior::SlowToRefuse => {
                tokio::time::sleep(REFUSAL_DELAY).await;
                return Err(not_ready());
            }
            Behavior::At(layout) if epoch < layout.epoch => {
                return Err(RpcError::StaleEpoch { layout: codec::encode(&*layout).into() });
            }
            Behavior::Healthy
            | Behavior::At(_)
            | Behavior::Behind(0)
            | Behavior::Full
            | Behavior::SlowLink => {}
            Behavior::Behind(left) => {
                self.set(Behavior::Behind(left - 1));
                return Err(not_ready());
            }
            Behavior::Overtaken(caller, layout) => {
                assert!(caller.learn(*layout).await);
                self.set(Behavior::Healthy);
                return Err(not_ready());
            }
        }
        let reply = if write {
            encode(&WriteRowsReply { outcomes: vec![outcome], feed: Watermarks::default() })
        } else {
            encode(&ReadRowReply { row: None, evidence: None })
        };
        Ok((reply, Body::empty()))
    }
}

fn layouts() -> (ActiveLayout, ActiveLayout) {
    let nodes = [1, 2, 3].map(|n| (NodeId([n; 32]), n));
    let first = layout_on(None, nodes);
    (first.clone(), layout_on(Some(&first), nodes))
}

/// Three nodes, and a gateway's view of them under the first layout.
async fn cluster() -> (Arc<Cluster>, Vec<Arc<Node>>) {
    cluster_with(memory_env(), None).await
}

/// The third node is at `third`, if given.
async fn cluster_with(env: Env, third: Option<&str>) -> (Arc<Cluster>, Vec<Arc<Node>>) {
    let pool = gateway_pool(&env);
    let mut nodes = Vec::new();
    for n in 1..=3u8 {
        let node = Arc::new(Node::default());
        let (id, addr) = (NodeId([n; 32]), format!("n{n}"));
        serve_at(&env, &addr, id, member(1), node.clone()).await;
        pool.set_addresses(id, vec![third.filter(|_| n == 3).map_or(addr, str::to_owned)]);
        nodes.push(node);
    }
    (cluster_of(&env, Arc::new(pool), layouts().0), nodes)
}

/// As [`cluster`], with equal measured round trips, so that the ranking of the nodes does not change by itself.
async fn measured_cluster() -> (Arc<Cluster>, Vec<Arc<Node>>) {
    let (cluster, nodes) = cluster().await;
    write(&cluster).await.unwrap();
    for (n, node) in (1..=3).zip(&nodes) {
        let stats = || cluster.pool().peer_stats(NodeId([n; 32]));
        until(|| stats().srtt.is_some() && stats().last_answer.is_some()).await;
        node.epochs.lock().unwrap().clear();
    }
    (cluster, nodes)
}

fn evaluate(reply: &WriteRowsReply) -> Verdict {
    if reply.outcomes.contains(&RowOutcome::Written) { Verdict::Accept } else { Verdict::Reject }
}

async fn write(cluster: &Arc<Cluster>) -> Result<usize, QuorumError<WriteRowsReply>> {
    let message = WriteRows::new(WriteMode::Put, Vec::new());
    let done = quorum::write(cluster, Hash([0; 32]), message, Bytes::new(), evaluate).await;
    done.map(|replies| replies.len())
}

async fn read(cluster: &Arc<Cluster>) -> Result<usize, QuorumError> {
    let message = ReadRow { table: TableId::Object, partition_key: vec![1], sort_key: vec![] };
    quorum::read(cluster, Hash([0; 32]), message).await.map(|replies| replies.len())
}

/// Awaits `work` with a timeout far below the call deadline. The paused clock advances when all tasks are idle.
async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(8), work).await.expect("it waited for a hung node")
}

#[tokio::test(start_paused = true)]
async fn a_refused_write_does_not_wait_for_a_silent_node() {
    let (cluster, nodes) = cluster().await;
    nodes[0].set(Behavior::Outdated);
    nodes[1].set(Behavior::Silent);
    assert!(matches!(with_timeout(write(&cluster)).await, Err(QuorumError::Rejected { .. })));
}

/// A rolling restart: one node is down, and the previous one is back but the pool has not reconnected to it yet.
#[tokio::test(start_paused = true)]
async fn a_restarted_node_counts_towards_the_quorum_immediately() {
    let env = memory_env();
    let (cluster, nodes) = cluster_with(env.clone(), Some("later")).await;
    cluster.pool().set_addresses(NodeId([2; 32]), vec!["nowhere".into()]);
    assert!(matches!(with_timeout(write(&cluster)).await, Err(QuorumError::NoQuorum { .. })));
    serve_at(&env, "later", NodeId([3; 32]), member(1), nodes[2].clone()).await;
    assert_eq!(with_timeout(write(&cluster)).await.unwrap(), 2);
    assert_eq!(with_timeout(read(&cluster)).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_write_succeeds_despite_one_rejection() {
    let (cluster, nodes) = cluster().await;
    nodes[2].set(Behavior::Outdated);
    assert_eq!(with_timeout(write(&cluster)).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_conflict_on_one_node_fails_the_write() {
    let (cluster, nodes) = cluster().await;
    nodes[0].set(Behavior::Conflict);
    // Silence one node, or the other two could form a quorum before the conflict arrives.
    nodes[1].set(Behavior::Silent);
    let Err(QuorumError::NoQuorum { errors, .. }) = with_timeout(write(&cluster)).await else {
        panic!("no conflict")
    };
    assert!(errors.iter().any(|(_, error)| error.is_conflict()));
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_gets_only_references_beyond_the_straggler_limit() {
    let (cluster, nodes) = cluster().await;
    nodes[2].set(Behavior::Silent);
    let stragglers = Arc::new(Stragglers::new(2500));
    let reference = RowBytes { table: TableId::BlockRef, bytes: vec![1] };
    for n in 1..=5 {
        let message = WriteRows::new(WriteMode::Put, Vec::new());
        let body = Bytes::from(vec![0; 1000]);
        with_timeout(quorum::write_block(&cluster, Hash([0; 32]), message, body, &stragglers, &reference))
            .await
            .unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(stragglers.held(), 1000 * n.min(2));
    }
    assert_eq!(*nodes[2].referred.lock().unwrap(), 3);
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(stragglers.held(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_newer_layout_restarts_an_operation_despite_an_unresponsive_node() {
    for silent in 0..3 {
        let (cluster, nodes) = cluster().await;
        let second = layouts().1;
        for (i, node) in nodes.iter().enumerate() {
            node.set(if i == silent { Behavior::Silent } else { Behavior::At(Box::new(second.clone())) });
        }
        assert_eq!(with_timeout(read(&cluster)).await.unwrap(), 2);
        assert_eq!(cluster.layout().epoch, 2);
        assert_eq!(with_timeout(write(&cluster)).await.unwrap(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn outdated_nodes_are_sent_the_layout_and_retried() {
    let (cluster, nodes) = cluster().await;
    let all = |behavior: &Behavior| nodes.iter().for_each(|node| node.set(behavior.clone()));
    all(&Behavior::Behind(3));
    assert!(with_timeout(write(&cluster)).await.is_ok());
    tokio::time::sleep(Duration::from_millis(100)).await;
    for node in &nodes {
        // The layout is sent only once for three attempts within 70 ms.
        assert_eq!(*node.learned_epochs.lock().unwrap(), [1]);
    }
    all(&Behavior::Behind(3));
    assert_eq!(with_timeout(read(&cluster)).await.unwrap(), 2);
    all(&Behavior::Behind(usize::MAX));
    assert!(matches!(with_timeout(write(&cluster)).await, Err(QuorumError::NoQuorum { .. })));
    assert!(matches!(with_timeout(read(&cluster)).await, Err(QuorumError::NoQuorum { .. })));
}

/// A node that gets partitions back is not ready until it has dropped its old rows of them.
#[tokio::test(start_paused = true)]
async fn a_write_waits_seconds_for_a_node_that_is_not_ready_while_another_is_down() {
    const NOT_READY: Duration = Duration::from_secs(4);
    let (cluster, nodes) = cluster_with(memory_env(), Some("down")).await;
    nodes[0].set(Behavior::Behind(usize::MAX));
    let mut write = std::pin::pin!(write(&cluster));
    assert!(tokio::time::timeout(NOT_READY, &mut write).await.is_err(), "the write is still waiting");
    assert!(nodes[0].epochs.lock().unwrap().len() > 1, "the rejected write was retried");
    nodes[0].set(Behavior::Healthy);
    assert_eq!(write.await.unwrap(), 2);
    assert!(nodes[2].epochs.lock().unwrap().is_empty());
}

/// Garbage collection of tombstones relies on this.
#[tokio::test(start_paused = true)]
async fn no_write_of_rows_begins_an_attempt_after_the_call_deadline() {
    for is_plain_put in [false, true] {
        let (cluster, nodes) = cluster().await;
        for node in &nodes {
            node.set(Behavior::SlowToRefuse);
        }
        let began = tokio::time::Instant::now();
        let has_failed = if is_plain_put {
            cas::put(&cluster, Hash([0; 32]), Stamp::ZERO, Vec::new(), Vec::new()).await.is_err()
        } else {
            write(&cluster).await.is_err()
        };
        assert!(has_failed && began.elapsed() < CALL_DEADLINE + 2 * REFUSAL_DELAY, "{:?}", began.elapsed());
        assert_eq!(nodes[0].epochs.lock().unwrap().len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn all_calls_of_an_attempt_carry_the_same_epoch() {
    let (cluster, nodes) = cluster().await;
    // This node is called first. Its error causes a call to a third node after the layout has changed.
    nodes[0].set(Behavior::Overtaken(cluster.clone(), Box::new(layouts().1)));
    assert_eq!(with_timeout(read(&cluster)).await.unwrap(), 2);
    let first: Vec<u64> = nodes.iter().filter_map(|n| n.epochs.lock().unwrap().first().copied()).collect();
    assert_eq!(first, [1, 1, 1], "a call after the change used the new epoch with the old replica sets");
    assert_eq!(cluster.layout().epoch, 2);
}

#[tokio::test(start_paused = true)]
async fn reads_skip_a_node_that_answers_pings_but_not_calls() {
    let (cluster, nodes) = cluster().await;
    read(&cluster).await.unwrap();
    let asked = |node: usize| nodes[node].epochs.lock().unwrap().len();
    let hung = (0..3).find(|node| asked(*node) > 0).unwrap();
    nodes[hung].set(Behavior::Silent);
    // Costs a hedge delay.
    read(&cluster).await.unwrap();
    // After this idle time, the next call is sent with a ping.
    tokio::time::sleep(Duration::from_millis(300)).await;
    write(&cluster).await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    let before = asked(hung);
    read(&cluster).await.unwrap();
    assert_eq!(asked(hung), before, "a pong must not clear an unanswered call");
}

/// Puts a block. Returns, for each node, the copies that it received and whether it was asked to relay each.
async fn put_block(relay: &Relay, nodes: &[Arc<Node>]) -> Vec<Vec<bool>> {
    put_block_of(1000, relay, nodes).await
}

async fn put_block_of(bytes: usize, relay: &Relay, nodes: &[Arc<Node>]) -> Vec<Vec<bool>> {
    let reference = RowBytes { table: TableId::BlockRef, bytes: vec![] };
    with_timeout(relay.put(PutBlock::new(Hash([1; 32]), reference), Bytes::from(vec![0; bytes])))
        .await
        .unwrap();
    tokio::time::sleep(Duration::from_millis(1)).await;
    nodes.iter().map(|node| std::mem::take(&mut *node.blocks.lock().unwrap())).collect()
}

#[tokio::test(start_paused = true)]
async fn a_slow_link_delays_only_one_put() {
    for slow in 0..3 {
        let (cluster, nodes) = measured_cluster().await;
        let relay = Relay::new(cluster.clone(), BlockRelay::Always, Arc::new(Stragglers::new(1 << 20)));
        put_block(&relay, &nodes).await;
        nodes[slow].set(Behavior::SlowLink);
        let began = tokio::time::Instant::now();
        for _ in 0..20 {
            put_block(&relay, &nodes).await;
            write(&cluster).await.unwrap();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert!(began.elapsed() < Duration::from_millis(700), "node {slow}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn one_copy_crosses_the_uplink_again_soon_after_any_node_has_stalled() {
    for slow in [&[0][..], &[1], &[2], &[0, 1], &[0, 2], &[0, 1, 2]] {
        let (unzoned, nodes) = measured_cluster().await;
        let (env, pool, zone) = (unzoned.env().clone(), unzoned.pool().clone(), Some("z1".to_owned()));
        let cluster =
            Cluster::new(env, pool, zone, ConsistencyMode::Consistent, layouts().0, Arc::new(NoLayoutStore));
        let relay = Relay::new(cluster.clone(), BlockRelay::Always, Arc::new(Stragglers::new(16 << 20)));
        let put = async || {
            write(&cluster).await.unwrap();
            put_block_of(1 << 20, &relay, &nodes).await
        };
        put().await;
        for node in slow {
            nodes[*node].set(Behavior::SlowLink);
        }
        put().await;
        for node in slow {
            nodes[*node].set(Behavior::Healthy);
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        put().await;
        let received = put().await;
        assert_eq!((&received[0], received[1..].concat()), (&vec![false], vec![true]), "slow: {slow:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn relaying_uploads_only_the_copies_that_a_quorum_needs() {
    let (cluster, nodes) = measured_cluster().await;
    let relay = |when| Relay::new(cluster.clone(), when, Arc::new(Stragglers::new(1 << 20)));
    let always = relay(BlockRelay::Always);
    let mut received = put_block(&always, &nodes).await;
    let relayer = received.iter().position(|blocks| blocks == &[true]).expect("one node relays it");
    received.sort();
    assert_eq!(received, [vec![], vec![false], vec![true]]);
    let mut small = put_block(&relay(BlockRelay::Auto), &nodes).await;
    small.dedup();
    assert_eq!(small, [[false]], "a single small block is not relayed");
    // All nodes get the block, even if the relaying node declines or hangs.
    let all = |behavior: &Behavior| nodes.iter().for_each(|node| node.set(behavior.clone()));
    for behavior in [Behavior::Full, Behavior::Silent] {
        if matches!(behavior, Behavior::Silent) {
            all(&Behavior::Healthy);
            nodes[relayer].set(behavior);
        } else {
            all(&behavior);
        }
        let received = put_block(&always, &nodes).await;
        assert!(received.iter().all(|blocks| !blocks.is_empty()), "{received:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn reads_prefer_the_caching_node_and_are_spread_over_all_nodes() {
    let (cluster, nodes) = measured_cluster().await;
    let relay = Relay::new(cluster.clone(), BlockRelay::Never, Arc::new(Stragglers::new(1 << 20)));
    let mut shares = [0; 3];
    for n in 0..30 {
        let block = Hash([n; 32]);
        nodes[0].readers.lock().unwrap().clear();
        let reference = RowBytes { table: TableId::BlockRef, bytes: vec![] };
        with_timeout(relay.put(PutBlock::new(block, reference), Bytes::from(vec![0; 1000]))).await.unwrap();
        // The quorum may have been reached without this node.
        until(|| !nodes[0].readers.lock().unwrap().is_empty()).await;
        let reader = *nodes[0].readers.lock().unwrap().last().unwrap();
        let message = ReadRow { table: TableId::Object, partition_key: vec![1], sort_key: vec![] };
        let any = quorum::fetch::any(&cluster, Hash::of(block.as_bytes()), message, 0, |_, _| Ok(()));
        with_timeout(any).await.unwrap();
        let asked =
            nodes.iter().position(|node| !std::mem::take(&mut *node.epochs.lock().unwrap()).is_empty());
        assert_eq!(NodeId([asked.unwrap() as u8 + 1; 32]), reader);
        shares[asked.unwrap()] += 1;
    }
    assert!(shares.iter().all(|share| *share > 3), "{shares:?}");
}
