//! Conditional writes against mock nodes that hold one row each: round trips, quorums and retries during a layout change, and plain
//! writes that only some nodes accept.

use crate::support::{cluster_of, gateway_pool, layout_on, member, memory_env, serve_at, until};
use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::cas::{Acceptor, CasRow, Condition, End, Prepared, RowStamp, Stamped as _, Wanted};
use hayloft_common::codec;
use hayloft_common::crdt::Lww;
use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, NodeId};
use hayloft_common::layout::ActiveLayout;
use hayloft_common::schema::{AliasRow, TableId};
use hayloft_common::stamp::{HybridClock, Stamp};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto::cluster::Cluster;
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::message::cas::{AcceptRow, PrepareRow, PrepareRowReply, ReleasePromises};
use hayloft_proto::message::membership::LearnLayout;
use hayloft_proto::message::table::{ReadRow, RowBytes, RowOutcome, WriteMode, WriteRows, WriteRowsReply};
use hayloft_proto::message::{Head, Message, decode_request, encode};
use hayloft_proto::quorum::cas::{self, CasCause, Operation, Put, StepOutcome};
use hayloft_proto::transport::body::Body;
use hayloft_proto::transport::server::{Handler, Incoming};
use std::sync::{Arc, Mutex};

/// One row, as a storage node keeps it.
#[derive(Default)]
struct State {
    row: Option<CasRow>,
    direct: bool,
    acceptor: Acceptor,
    /// Refuses everything.
    down: bool,
    /// Refuses older epochs.
    layout: Option<ActiveLayout>,
    /// Refuses plain writes of rows whose name has this prefix.
    outdated: Option<&'static str>,
    /// Methods that were called.
    calls: Vec<u16>,
}

impl State {
    fn row_stamp(&self) -> RowStamp {
        let nothing = RowStamp::Absent { floor: Stamp::ZERO };
        self.row.as_ref().map_or(nothing, |row| RowStamp::Row(row.stamp()))
    }

    fn store(&mut self, row: CasRow) {
        (self.row, self.direct) = (Some(row), true);
    }

    fn prepare(&mut self, request: &PrepareRow) -> PrepareRowReply {
        let fails = !request.wanted.is_met(self.row.as_ref());
        let reply = self.acceptor.prepare(request.ballot, self.row_stamp(), self.direct, fails);
        let row = self.row.as_ref().filter(|_| !matches!(reply, Prepared::Refused { .. }));
        PrepareRowReply {
            reply,
            row: row.map(|row| row.encode().into()),
            floor: Stamp::ZERO,
            lineage: self.acceptor.lineage().clone(),
            companion_rows: Vec::new(),
        }
    }

    fn put(&mut self, row: &RowBytes) -> RowOutcome {
        let row = CasRow::decode(row.table, &row.bytes).unwrap().unwrap();
        let CasRow::Alias(alias) = &row else { panic!("an alias") };
        if self.outdated.is_some_and(|prefix| alias.name.starts_with(prefix)) {
            return RowOutcome::Outdated(Stamp { micros: 1 << 40, writer: 2 });
        }
        let newer = self.acceptor.admits(row.stamp()).err();
        let newer = newer.or(Some(self.row_stamp().stamp()).filter(|stamp| *stamp > row.stamp()));
        if let Some(newer) = newer {
            return RowOutcome::Outdated(newer);
        }
        self.store(row);
        RowOutcome::Written
    }
}

struct Node(Mutex<State>);

impl Node {
    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        work(&mut self.0.lock().unwrap())
    }

    fn calls(&self, method: u16) -> usize {
        self.with(|state| state.calls.iter().filter(|call| **call == method).count())
    }
}

fn read<M: Message>(call: &Incoming, state: &State) -> Result<M, RpcError> {
    let Head { epoch, message } = decode_request::<M>(&call.head)?;
    match &state.layout {
        Some(layout) if epoch < layout.epoch => {
            Err(RpcError::StaleEpoch { layout: codec::encode(layout).into() })
        }
        _ => Ok(message),
    }
}

#[async_trait]
impl Handler for Node {
    async fn handle(&self, call: Incoming) -> Result<(Bytes, Body), RpcError> {
        let answer = self.with(|state| {
            state.calls.push(call.method);
            if state.down {
                return Err(RpcError::remote(RemoteCode::NoSpace, "no"));
            }
            Ok(match call.method {
                PrepareRow::METHOD => encode(&state.prepare(&read(&call, state)?)),
                AcceptRow::METHOD => {
                    let AcceptRow { ballot, base, lineage, rows, .. } = read(&call, state)?;
                    let reply = state.acceptor.accept(ballot, base, &lineage, state.row_stamp());
                    if reply == hayloft_common::cas::AcceptReply::Accepted {
                        state.store(CasRow::decode(rows[0].table, &rows[0].bytes).unwrap().unwrap());
                    }
                    encode(&reply)
                }
                WriteRows::METHOD => {
                    let WriteRows { mode, rows, .. } = read(&call, state)?;
                    assert_eq!(mode, WriteMode::Put);
                    let outcomes = rows.iter().map(|row| state.put(row)).collect();
                    encode(&WriteRowsReply {
                        outcomes,
                        feed: hayloft_common::schema::feed::Watermarks::default(),
                    })
                }
                ReleasePromises::METHOD => {
                    let ReleasePromises { ballots, .. } = decode_request(&call.head)?.message;
                    state.acceptor.release(&ballots);
                    encode(&())
                }
                LearnLayout::METHOD => encode(&()),
                other => return Err(RpcError::remote(RemoteCode::Unsupported, other.to_string())),
            })
        });
        answer.map(|bytes| (bytes, Body::empty()))
    }
}

/// A layout on the first three nodes, and the one that moves everything to the other three.
fn layouts() -> (ActiveLayout, ActiveLayout) {
    let node = |n| (NodeId([n; 32]), n % 3);
    let first = layout_on(None, [1, 2, 3].map(node));
    (first.clone(), layout_on(Some(&first), [4, 5, 6].map(node)))
}

struct World {
    cluster: Arc<Cluster>,
    nodes: Vec<Arc<Node>>,
    clock: HybridClock,
}

/// Six nodes, and a gateway.
async fn world() -> World {
    let env = memory_env();
    let pool = gateway_pool(&env);
    let mut nodes = Vec::new();
    for n in 1..=6u8 {
        let node = Arc::new(Node(Mutex::default()));
        let (id, addr) = (NodeId([n; 32]), format!("n{n}"));
        serve_at(&env, &addr, id, member(1), node.clone()).await;
        pool.set_addresses(id, vec![addr]);
        nodes.push(node);
    }
    let cluster = cluster_of(&env, Arc::new(pool), layouts().0);
    // A prepare is cancelled once a quorum has promised, and would never reach a node that is still connecting.
    let learn = LearnLayout { layout: layouts().0 };
    for n in 1..=6 {
        cluster.request(NodeId([n; 32]), &learn, CALL_DEADLINE).await.unwrap();
    }
    World { cluster, nodes, clock: HybridClock::new(env) }
}

fn alias(name: &str, stamp: Stamp, n: u8) -> CasRow {
    CasRow::Alias(AliasRow { name: name.into(), target: Lww::new(stamp, Some(BucketId([n; 16]))) })
}

fn bytes(row: &CasRow) -> RowBytes {
    RowBytes { table: TableId::Alias, bytes: row.encode() }
}

fn request(name: &str) -> ReadRow {
    let (partition_key, sort_key) = alias(name, Stamp::ZERO, 0).keys();
    ReadRow { table: TableId::Alias, partition_key, sort_key }
}

impl World {
    fn operation(&self, wanted: Wanted) -> Operation {
        Operation::new(&self.cluster, &self.clock, request("name"), wanted, None)
    }

    async fn create(&self, n: u8) -> cas::Outcome {
        let evaluate = |row: Option<&CasRow>| match row {
            None => Condition::Holds,
            Some(_) => Condition::Fails,
        };
        let make = |stamp| vec![bytes(&alias("name", stamp, n))];
        cas::compare_and_set(self.operation(Wanted::Nothing), evaluate, make).await.unwrap()
    }

    /// Nodes that hold this row.
    fn holders(&self, row: &CasRow) -> Vec<usize> {
        (1..=6).filter(|n| self.nodes[n - 1].with(|state| state.row.as_ref() == Some(row))).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_needs_both_phases_and_a_failed_condition_on_a_settled_row_only_prepare() {
    let world = world().await;
    let End::Written(stamp) = world.create(1).await.end else { panic!() };
    let row = alias("name", stamp, 1);
    until(|| world.holders(&row) == [1, 2, 3]).await;
    // The last prepare is cancelled once a quorum has promised, and may never arrive.
    let prepares: Vec<usize> = world.nodes[..3].iter().map(|node| node.calls(PrepareRow::METHOD)).collect();
    assert!(prepares.iter().all(|calls| *calls <= 1) && prepares.iter().sum::<usize>() >= 2, "{prepares:?}");
    assert!(world.nodes[..3].iter().all(|node| node.calls(AcceptRow::METHOD) == 1));
    let failed = world.create(2).await;
    assert_eq!((failed.end, failed.row), (End::Failed, Some(row.clone())));
    assert!(world.nodes[..3].iter().all(|node| node.calls(AcceptRow::METHOD) == 1));
    assert_eq!(
        cas::read_linearizable(&world.cluster, &world.clock, request("name")).await.unwrap(),
        Some(row.clone())
    );
    assert!(world.nodes[..3].iter().all(|node| node.calls(AcceptRow::METHOD) == 1));
    // If nodes hold the row only as a replicated copy, it is rewritten with a higher stamp before the condition fails.
    for node in &world.nodes[..2] {
        node.with(|state| state.direct = false);
    }
    let failed = world.create(3).await;
    assert_eq!(failed.end, End::Failed);
    until(|| world.holders(&row).is_empty()).await;
    let newer = world.nodes[0].with(|state| state.row.clone().unwrap());
    assert!(newer.stamp() > row.stamp() && newer == row.restamped(newer.stamp()));
}

#[tokio::test(start_paused = true)]
async fn a_layout_change_requires_quorums_in_both_replica_sets() {
    let world = world().await;
    assert!(world.cluster.learn(layouts().1).await);
    world.nodes[3].with(|state| state.down = true);
    world.nodes[0].with(|state| state.down = true);
    let End::Written(stamp) = world.create(1).await.end else { panic!() };
    let row = alias("name", stamp, 1);
    until(|| world.holders(&row) == [2, 3, 5, 6]).await;
    // A quorum in only one of the two replica sets is not enough.
    for missing in [4, 1] {
        world.nodes[missing].with(|state| state.down = true);
        let accepts = |world: &World| world.nodes.iter().map(|n| n.calls(AcceptRow::METHOD)).sum::<usize>();
        let before = accepts(&world);
        let mut operation = world.operation(Wanted::Anything);
        let error = operation.prepare().await.unwrap_err();
        assert!(matches!(error.why, CasCause::Nodes(_)) && !error.maybe_written, "{error}");
        assert_eq!(accepts(&world), before);
        world.nodes[missing].with(|state| state.down = false);
    }
}

#[tokio::test(start_paused = true)]
async fn an_epoch_change_restarts_the_attempt() {
    let world = world().await;
    let mut operation = world.operation(Wanted::Nothing);
    assert_eq!(operation.prepare().await.unwrap(), StepOutcome::Row);
    let first = operation.stamp();
    for node in &world.nodes {
        node.with(|state| state.layout = Some(layouts().1));
    }
    let rows = |stamp| vec![bytes(&alias("name", stamp, 1))];
    assert_eq!(
        operation.write(rows(first), Vec::new()).await.unwrap(),
        StepOutcome::Row,
        "it must be evaluated again"
    );
    // A node whose reply was not awaited may have stored the first attempt.
    assert!(operation.stamp() > first && operation.has_sent_attempt());
    assert!(world.holders(&alias("name", first, 1)).is_empty());
    let second = operation.stamp();
    assert_eq!(
        operation.write(rows(second), Vec::new()).await.unwrap(),
        StepOutcome::Finished(End::Written(second))
    );
    until(|| world.holders(&alias("name", second, 1)) == [1, 2, 3, 4, 5, 6]).await;
}

#[tokio::test(start_paused = true)]
async fn a_plain_write_below_a_promise_is_refused_and_resumed_if_partly_stored() {
    let world = world().await;
    let mut operation = world.operation(Wanted::Nothing);
    operation.prepare().await.unwrap();
    until(|| world.nodes[..3].iter().all(|n| n.calls(PrepareRow::METHOD) == 1)).await;
    let place = Hash::of(&request("name").partition_key);
    let low = Stamp { micros: 5, writer: 2 };
    let put =
        |stamp| cas::put(&world.cluster, place, stamp, vec![bytes(&alias("name", stamp, 7))], Vec::new());
    let result = put(low).await.unwrap();
    assert!(
        matches!(result, Put::Outdated { newest, tried: None } if newest == operation.stamp()),
        "{result:?}"
    );
    // One node loses its promise, so it stores the row, and a reader may see it.
    world.nodes[2].with(|state| state.acceptor = Acceptor::default());
    let Put::Outdated { newest, tried: Some(tried) } = put(low).await.unwrap() else { panic!() };
    drop(operation);
    let mut again =
        Operation::new(&world.cluster, &world.clock, request("name"), Wanted::Anything, Some(tried));
    again.raise_floor(newest);
    let make = |stamp| vec![bytes(&alias("name", stamp, 7))];
    let done = cas::compare_and_set(again, |_| Condition::Holds, make).await.unwrap();
    assert!(matches!(done.end, End::Written(_)), "{done:?}");
}

#[tokio::test(start_paused = true)]
async fn each_row_of_a_refused_batch_is_tracked_separately() {
    let world = world().await;
    let stamp = Stamp { micros: 5, writer: 2 };
    let rows = || ["new", "old"].map(|name| bytes(&alias(name, stamp, 1))).to_vec();
    for node in &world.nodes {
        node.with(|state| state.outdated = Some("old"));
    }
    let place = Hash::of(&request("new").partition_key);
    let result = cas::put(&world.cluster, place, stamp, rows(), Vec::new()).await.unwrap();
    let Put::Outdated { tried: Some(tried), .. } = result else { panic!("{result:?}") };
    // The mock nodes hold a single row: the first of the batch, which they accepted.
    until(|| world.holders(&alias("new", stamp, 1)) == [1, 2, 3]).await;
    let resume = |n| {
        Operation::new(&world.cluster, &world.clock, request("new"), Wanted::Anything, Some(tried.for_row(n)))
    };
    assert!(resume(0).has_sent_attempt() && !resume(1).has_sent_attempt());
    let mut first = resume(0);
    assert_eq!(first.prepare().await.unwrap(), StepOutcome::Finished(End::Written(stamp)), "it took effect");
    for node in &world.nodes {
        node.with(|state| state.outdated = Some(""));
    }
    let result = cas::put(&world.cluster, place, stamp, rows(), Vec::new()).await.unwrap();
    assert!(matches!(result, Put::Outdated { tried: None, .. }), "{result:?}");
}
