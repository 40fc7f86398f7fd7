//! Conditional writes on three real nodes: races, counters, interleaved plain writes, power cuts, and the life cycle of promises.

use crate::support::{
    TestCluster, deleted, keys, object_of, read_request, row_bytes, short_delays, until, version,
};
use hayloft_common::cas::{CasRow, Condition, End, Wanted};
use hayloft_common::env::Env;
use hayloft_common::hash::Hash;
use hayloft_common::layout::Partition;
use hayloft_common::schema::{ObjectData, ObjectRow, ObjectState, Row as _};
use hayloft_common::stamp::{HybridClock, Stamp};
use hayloft_proto_rpc::cluster::Cluster;
use hayloft_proto_rpc::message::table::{ReadRow, RowBytes};
use hayloft_proto_rpc::quorum::cas::{self, Operation, Put, StepOutcome};
use hayloft_storage::meta::Space;
use hayloft_storage::workers::Settings;
use hayloft_storage::workers::gc::promises;
use hayloft_storage::workers::support::pull::Source;
use std::sync::Arc;
use std::time::Duration;

const KEY: &str = "lock";

fn clock() -> HybridClock {
    HybridClock::new(Env::real())
}

fn row_key() -> ReadRow {
    read_request(&deleted(KEY, 0))
}

/// An inline object that holds a number; its tag is the number too.
fn number(n: u64, stamp: Stamp) -> Vec<RowBytes> {
    let data = n.to_string().into_bytes();
    let row = object_of(KEY, 0, version(1), data.len() as u64, ObjectData::Inline(data));
    let ObjectState::Live(mut version) = row.state else { panic!() };
    version.etag = n.to_string();
    vec![row_bytes(&ObjectRow { stamp, state: ObjectState::Live(version), ..deleted(KEY, 0) })]
}

fn value(row: Option<&CasRow>) -> Option<u64> {
    row.and_then(CasRow::etag).map(|etag| etag.parse().unwrap())
}

fn operation(cluster: &Arc<Cluster>, wanted: Wanted) -> Operation {
    Operation::new(cluster, &clock(), row_key(), wanted, None)
}

async fn create(cluster: &Arc<Cluster>, n: u64) -> cas::Outcome {
    let evaluate = |row: Option<&CasRow>| match value(row) {
        None => Condition::Holds,
        Some(_) => Condition::Fails,
    };
    let operation = operation(cluster, Wanted::Nothing);
    cas::compare_and_set(operation, evaluate, |stamp| number(n, stamp)).await.unwrap()
}

/// A linearizable read.
async fn read(cluster: &Arc<Cluster>) -> Option<u64> {
    let never = |_: Option<&CasRow>| Condition::Fails;
    let done = cas::compare_and_set(operation(cluster, Wanted::Never), never, |_| vec![]).await.unwrap();
    assert_eq!(done.end, End::Failed);
    value(done.row.as_ref())
}

/// A plain write that is retried with a higher stamp when it is outdated, as a gateway does.
async fn put(cluster: &Arc<Cluster>, n: Option<u64>, clock: &HybridClock) {
    let rows = |stamp| match n {
        Some(n) => number(n, stamp),
        None => vec![row_bytes(&ObjectRow { stamp, ..deleted(KEY, 0) })],
    };
    let place = Hash::of(&deleted(KEY, 0).partition_key());
    let mut floor = Stamp::ZERO;
    loop {
        let stamp = clock.above(floor);
        match cas::put(cluster, place, stamp, rows(stamp), Vec::new()).await.unwrap() {
            Put::Done(_) => return,
            Put::Outdated { newest, tried: None } => floor = newest,
            Put::Outdated { newest, tried } => {
                let mut operation = Operation::new(cluster, clock, row_key(), Wanted::Anything, tried);
                operation.raise_floor(newest);
                let done = cas::compare_and_set(operation, |_| Condition::Holds, rows).await.unwrap();
                assert!(matches!(done.end, End::Written(_)), "{:?}", done.end);
                return;
            }
        }
    }
}

fn promises(cluster: &TestCluster) -> Vec<usize> {
    cluster.up().map(|node| keys(node, Space::Promise).len()).collect()
}

#[tokio::test]
async fn one_of_many_creators_wins_and_the_others_see_its_row() {
    let cluster = TestCluster::start(short_delays()).await;
    let nodes: Vec<Arc<Cluster>> = cluster.up().map(|node| node.control.cluster.clone()).collect();
    for round in 0..5 {
        let attempts = (0..12).map(async |i: usize| (i as u64, create(&nodes[i % 3], i as u64).await));
        let ends = futures::future::join_all(attempts).await;
        let won: Vec<u64> =
            ends.iter().filter(|(_, o)| matches!(o.end, End::Written(_))).map(|(i, _)| *i).collect();
        assert_eq!(won.len(), 1, "round {round}: {ends:?}");
        for (_, outcome) in ends.iter().filter(|(i, _)| *i != won[0]) {
            assert_eq!(value(outcome.row.as_ref()), Some(won[0]));
        }
        // A proposer whose attempt reached a slow node cannot know whether it took effect.
        let count = |end| ends.iter().filter(|(_, outcome)| outcome.end == end).count();
        assert_eq!(count(End::Failed) + count(End::Unknown), 11, "round {round}: {ends:?}");
        assert!(count(End::Unknown) <= 3, "round {round}: {ends:?}");
        assert_eq!(read(&nodes[1]).await, Some(won[0]));
        put(&nodes[2], None, &clock()).await;
    }
}

#[tokio::test]
async fn acknowledged_increments_survive_power_cuts() {
    let mut cluster = TestCluster::start(short_delays()).await;
    let node = cluster.client().clone();
    put(&node, Some(0), &clock()).await;
    let mut total = 0;
    for round in 0..3 {
        let nodes: Vec<Arc<Cluster>> = cluster.up().map(|node| node.control.cluster.clone()).collect();
        let adders = (0..6).map(|i| {
            let node = nodes[i % nodes.len()].clone();
            async move {
                // Writes with an unknown outcome may have been counted.
                let (mut added, mut unknown) = (0, 0);
                while added < 4 {
                    let before = read(&node).await.unwrap();
                    let wanted = Wanted::Etag(before.to_string());
                    let evaluate = |row: Option<&CasRow>| {
                        if value(row) == Some(before) { Condition::Holds } else { Condition::Fails }
                    };
                    let operation = operation(&node, wanted);
                    let make = |stamp| number(before + 1, stamp);
                    let done = cas::compare_and_set(operation, evaluate, make).await.unwrap();
                    added += u64::from(matches!(done.end, End::Written(_)));
                    unknown += u64::from(done.end == End::Unknown);
                }
                (added, unknown)
            }
        });
        let result: Vec<(u64, u64)> = futures::future::join_all(adders).await;
        let min = total + result.iter().map(|(added, _)| added).sum::<u64>();
        let max = min + result.iter().map(|(_, unknown)| unknown).sum::<u64>();
        let other = cluster.up().last().unwrap().control.cluster.clone();
        total = read(&other).await.unwrap();
        assert!((min..=max).contains(&total), "{total} is not between {min} and {max}");
        // One node is cut off in each round, and is back in the next.
        let victim = 1 + round % 2;
        cluster.crash(victim);
        assert_eq!(read(cluster.client()).await, Some(total));
        tokio::time::sleep(Duration::from_millis(200)).await;
        cluster.restart(victim).await;
        cluster.until_connected().await;
    }
}

#[tokio::test]
async fn a_plain_write_between_the_phases_is_not_lost() {
    let cluster = TestCluster::start(short_delays()).await;
    let node = cluster.client().clone();
    let mut creation = operation(&node, Wanted::Nothing);
    assert_eq!(creation.prepare().await.unwrap(), StepOutcome::Row);
    assert!(creation.row().is_none());
    // A write below the promise is refused as outdated, and then retried above it.
    let place = Hash::of(&deleted(KEY, 0).partition_key());
    let low = Stamp { micros: 5, writer: 2 };
    until("all nodes have promised", || promises(&cluster) == [1, 1, 1]).await;
    // A node that answers late counts as one that may have stored the write, which happens on a busy machine.
    let mut attempts = 0;
    let newest = loop {
        match cas::put(&node, place, low, number(7, low), Vec::new()).await.unwrap() {
            Put::Outdated { newest, tried: None } => break newest,
            Put::Outdated { .. } if attempts < 20 => attempts += 1,
            result => panic!("{result:?}"),
        }
    };
    assert_eq!(newest, creation.stamp());
    put(&node, Some(7), &clock()).await;
    let rows = number(8, creation.stamp());
    let outcome = creation.write(rows, Vec::new()).await.unwrap();
    assert_eq!(outcome, StepOutcome::Row, "the condition must be evaluated again");
    assert_eq!(value(creation.row()), Some(7));
    assert_eq!(creation.fail().await.unwrap(), StepOutcome::Finished(End::Failed));
    assert_eq!(read(&node).await, Some(7));
}

#[tokio::test]
async fn promises_survive_a_power_cut_and_are_released_on_cancellation() {
    let mut cluster = TestCluster::start(short_delays()).await;
    let node = cluster.client().clone();
    let mut cancelled = operation(&node, Wanted::Nothing);
    cancelled.prepare().await.unwrap();
    let promised = cancelled.stamp();
    for i in 1..3 {
        cluster.crash(i);
        tokio::time::sleep(Duration::from_millis(200)).await;
        cluster.restart(i).await;
    }
    cluster.until_connected().await;
    let place = Hash::of(&deleted(KEY, 0).partition_key());
    let low = Stamp { micros: 5, writer: 2 };
    let result = cas::put(&node, place, low, number(7, low), Vec::new()).await.unwrap();
    assert!(matches!(result, Put::Outdated { newest, .. } if newest == promised), "{result:?}");
    drop(cancelled);
    until("the promises are released", || promises(&cluster) == [0, 0, 0]).await;
    assert!(matches!(cas::put(&node, place, low, number(7, low), Vec::new()).await.unwrap(), Put::Done(_)));
}

#[tokio::test]
async fn a_failed_condition_on_a_settled_row_writes_nothing() {
    let cluster = TestCluster::start(short_delays()).await;
    let node = cluster.client().clone();
    assert!(matches!(create(&node, 1).await.end, End::Written(_)));
    let row = |node: &Arc<hayloft_storage::node::Node>| {
        let tables = node.rows.plane().unwrap().tables;
        tables.row::<ObjectRow>(&*node.rows.engine, &row_key().partition_key, &row_key().sort_key).unwrap()
    };
    until("all nodes have the row", || cluster.up().all(|node| row(node).is_some())).await;
    let before: Vec<_> = cluster.up().map(row).collect();
    for _ in 0..3 {
        assert_eq!(create(&node, 2).await.end, End::Failed);
    }
    assert_eq!(cluster.up().map(row).collect::<Vec<_>>(), before);
    assert!(before.iter().all(|row| *row == before[0]));
}

#[tokio::test]
async fn promises_are_collected_and_abandoned_ones_settled() {
    let settings = Settings { promise_keep: Duration::from_millis(300), ..short_delays() };
    let cluster = TestCluster::start(settings).await;
    let node = cluster.client().clone();
    create(&node, 1).await;
    // A proposer that disappears after its prepare.
    let mut silent = operation(&node, Wanted::Anything);
    silent.prepare().await.unwrap();
    let promised = silent.stamp();
    std::mem::forget(silent);
    until("the promises expire", || promises(&cluster) == [0, 0, 0]).await;
    assert_eq!(read(&node).await, Some(1));
    let place = Hash::of(&deleted(KEY, 0).partition_key());
    let below = Stamp { micros: promised.micros, writer: 0 };
    let result = cas::put(&node, place, below, number(7, below), Vec::new()).await.unwrap();
    assert!(matches!(result, Put::Outdated { tried: None, .. }), "{result:?}");
}

#[tokio::test]
async fn a_node_adopts_the_promises_of_another_replica() {
    let cluster = TestCluster::start(short_delays()).await;
    let node = cluster.client().clone();
    let mut open = operation(&node, Wanted::Anything);
    open.prepare().await.unwrap();
    until("the promises are recorded", || promises(&cluster) == [1, 1, 1]).await;
    let members: Vec<_> = cluster.up().cloned().collect();
    let partition = node.layout().partition_of_key(&row_key().partition_key);
    // As when a partition is dropped and filled again.
    let forget = hayloft_storage::commit::Job::drop_partition(partition.0, 100);
    members[2].rows.plane().unwrap().commit.submit(forget).await.unwrap();
    assert_eq!(promises(&cluster), [1, 1, 0]);
    let epoch = node.layout().epoch;
    let from = |epoch| Source { peer: members[0].id, epoch };
    let taken = promises::pull(&members[2], from(epoch), partition).await.unwrap();
    assert_eq!((taken, promises(&cluster)), (1, vec![1, 1, 1]));
    let other = Partition(partition.0 ^ 1);
    assert_eq!(promises::pull(&members[2], from(epoch), other).await.unwrap(), 0);
    assert!(promises::pull(&members[2], from(epoch + 1), partition).await.is_err());
}
