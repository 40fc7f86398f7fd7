//! Scripted scenarios for rules of conditional writes that random runs seldom exercise. Each scenario must pass normally, and fail when a planted bug
//! disables its rule. (`common/tests/cas_register.rs` tests every rule on the protocol alone.)

use super::clients::{BUCKET, Failure, SimContext};
use super::contend::ended;
use super::knobs::Knobs;
use super::options::Bug;
use super::quiet::{GATEWAY, QuietCluster, SECOND, enable_versioning, put};
use hayloft_gateway::data::Precondition;
use hayloft_loadtest_core::check::linear::{Call, Ended, Observation, Predicate, Verdict, linearizable};
use std::time::Duration;

const KEY: &str = "key";
const HOUR: Duration = Duration::from_hours(1);

/// Disables connection relaying, so that a write can be confined to one node. That node would otherwise relay the gateway's calls to the others.
fn no_bridges(knobs: &mut Knobs) {
    knobs.rpc.max_bridged = 0;
}

/// Puts an object whose length serves as its value, and records the outcome.
async fn write(
    ctx: &SimContext,
    gateway: usize,
    (len, pause): (usize, Duration),
    condition: Option<(Predicate, Precondition)>,
) -> (Call, Option<String>) {
    let (when, condition) = condition.unzip();
    let start = ctx.world.log.now();
    let result = put(ctx, gateway, KEY, len, condition, pause).await;
    let call = Call {
        when: when.unwrap_or(Predicate::Always),
        new: Some(len as u64),
        start,
        end: ctx.world.log.now(),
        ended: ended(&result).unwrap_or(Ended::Unknown),
    };
    (call, result.ok().map(|done| done.etag))
}

async fn read(ctx: &SimContext) -> Call {
    let start = ctx.world.log.now();
    let found: Result<u64, Failure> = ctx
        .call_on_bucket(0, |gateway, bucket| async move {
            Ok(gateway.objects.open(&bucket, KEY, None).await?.head.version.size)
        })
        .await;
    let observed = Observation::Exactly(Some(found.unwrap()));
    Call {
        when: Predicate::Never,
        new: None,
        start,
        end: ctx.world.log.now(),
        ended: Ended::Failed(observed),
    }
}

fn is_linearizable(calls: &[Call]) -> bool {
    let verdict = linearizable(calls, None, 10_000);
    assert_ne!(verdict, Verdict::Undecided);
    verdict == Verdict::Linearizable
}

/// All nodes restart while a compare-and-swap waits for its upload. A plain write with an older stamp then reaches two nodes before the swap, and the
/// third node after it.
async fn restarts_before_the_write(ctx: SimContext) -> Vec<Call> {
    let (first, etag) = write(&ctx, 1, (10, Duration::ZERO), None).await;
    let condition = (Predicate::Is(10), Precondition::Etag(etag.unwrap()));
    let swap = write(&ctx, 0, (20, 25 * SECOND), Some(condition));
    let meanwhile = async {
        tokio::time::sleep(2 * SECOND).await;
        for host in ctx.world.storage_hosts() {
            ctx.world.crash(host, true, 0);
            ctx.world.start(host);
            tokio::time::sleep(6 * SECOND).await;
        }
        for (gateway, node) in [(GATEWAY, 1), (GATEWAY, 2), (GATEWAY + 1, 0)] {
            ctx.world.network.set_extra_delay(gateway, node, 2 * SECOND);
        }
        tokio::time::sleep(SECOND * 49 / 10).await;
        write(&ctx, 1, (30, Duration::ZERO), None).await
    };
    let ((swap, _), (plain, _)) = tokio::join!(swap, meanwhile);
    ctx.world.network.heal_all();
    tokio::time::sleep(10 * SECOND).await;
    vec![first, swap, plain, read(&ctx).await]
}

/// A write reaches only node 0. A first create-if-absent fails because it sees that row. A second one runs while node 0 is down, and sees the row
/// only if the first wrote it back to a quorum.
async fn a_row_on_one_node(ctx: SimContext) -> Vec<Call> {
    // Cache the bucket at the gateway before it loses its quorum.
    put(&ctx, 0, "warm", 1, None, Duration::ZERO).await.unwrap();
    let network = &ctx.world.network;
    let both_ways = |node| [(GATEWAY, node), (node, GATEWAY)];
    let (links_to_1, links_to_2) = (both_ways(1), both_ways(2));
    network.cut(&[links_to_1, links_to_2].concat());
    let (lost, _) = write(&ctx, 0, (10, Duration::ZERO), None).await;
    // Also drop the messages in flight.
    network.reset(GATEWAY, 1);
    network.reset(GATEWAY, 2);
    network.heal(&links_to_1);
    tokio::time::sleep(30 * SECOND).await;
    let create = || Some((Predicate::Absent, Precondition::Absent));
    let (refused, _) = write(&ctx, 0, (20, Duration::ZERO), create()).await;
    network.heal(&links_to_2);
    ctx.world.crash(0, true, 0);
    tokio::time::sleep(SECOND).await;
    let (second, _) = write(&ctx, 1, (30, Duration::ZERO), create()).await;
    assert_eq!((lost.ended, refused.ended), (Ended::Unknown, Ended::Failed(Observation::Something)));
    vec![lost, refused, second]
}

/// Two plain writes reach two nodes in different orders while the third is silent, so it is undecidable whether the older one took effect. Returns
/// their outcomes, the older write's first.
async fn writes_in_different_orders(ctx: SimContext) -> [Ended; 2] {
    for gateway in 0..2 {
        put(&ctx, gateway, "warm", 1, None, Duration::ZERO).await.unwrap();
    }
    let network = &ctx.world.network;
    network.cut(&[0, 1].map(|gateway| (GATEWAY + gateway, 2)));
    network.set_extra_delay(GATEWAY + 1, 0, 2 * SECOND);
    let older = async {
        tokio::time::sleep(SECOND).await;
        write(&ctx, 0, (10, Duration::ZERO), None).await
    };
    let ((newer, _), (older, _)) = tokio::join!(write(&ctx, 1, (20, Duration::ZERO), None), older);
    network.heal_all();
    [older.ended, newer.ended]
}

/// A delete reaches only node 0. A metadata update of the previous version reads the deleted row, and then node 0 goes down. Returns whether the
/// object exists, and whether the latest version is a delete marker.
async fn a_marker_on_one_node(ctx: SimContext) -> (bool, bool) {
    enable_versioning(&ctx).await;
    let version = put(&ctx, 0, KEY, 1, None, Duration::ZERO).await.unwrap().version;
    let gateway = ctx.world.running_gateway(0).unwrap().gateway;
    let (objects, bucket) = (&gateway.objects, gateway.control.resolve(BUCKET).await.unwrap());
    let network = &ctx.world.network;
    let [links_to_1, links_to_2] = [1, 2].map(|node| [(GATEWAY, node), (node, GATEWAY)]);
    network.cut(&[links_to_1, links_to_2].concat());
    objects.delete(&bucket, KEY).await.unwrap_err();
    network.reset(GATEWAY, 1);
    network.reset(GATEWAY, 2);
    network.heal(&links_to_1);
    tokio::time::sleep(30 * SECOND).await;
    objects.update_metadata(&bucket, KEY, Some(version), |_| Ok(())).await.unwrap();
    ctx.world.crash(0, true, 0);
    network.heal(&links_to_2);
    tokio::time::sleep(30 * SECOND).await;
    let marker = objects.latest_marker(&bucket, KEY).await.unwrap();
    (objects.head(&bucket, KEY, None).await.is_ok(), marker.is_some())
}

#[test]
fn a_write_that_builds_on_a_delete_replicates_its_marker() {
    let run = |bug| QuietCluster::with(no_bridges).bug(bug).run(a_marker_on_one_node);
    assert_eq!(run(None), (false, true));
    assert_eq!(run(Some(Bug::IgnoreChanges)), (false, false));
}

#[test]
fn a_plain_write_succeeds_though_its_first_attempt_may_have_been_read() {
    let run = |repeat| {
        QuietCluster::new()
            .gateways(&[Duration::ZERO, HOUR])
            .repeat_overtaken(repeat)
            .run(writes_in_different_orders)
    };
    assert_eq!(run(true), [Ended::Done, Ended::Done]);
    assert_eq!(run(false)[0], Ended::Unknown);
}

#[test]
fn promises_must_survive_node_restarts() {
    // The gateway that sends the prepare has a clock that is ahead.
    let run = |bug| {
        QuietCluster::new()
            .bug(bug)
            .gateways(&[HOUR, Duration::ZERO])
            .repeat_overtaken(false)
            .run(restarts_before_the_write)
    };
    let good = run(None);
    assert!(is_linearizable(&good), "{good:#?}");
    let bad = run(Some(Bug::PromisesNotDurable));
    assert!(!is_linearizable(&bad), "{bad:#?}");
}

#[test]
fn a_row_that_failed_a_condition_must_be_written_back() {
    let run = |bug| {
        QuietCluster::with(no_bridges)
            .bug(bug)
            .gateways(&[Duration::ZERO; 2])
            .repeat_overtaken(false)
            .run(a_row_on_one_node)
    };
    let good = run(None);
    assert!(is_linearizable(&good), "{good:#?}");
    let bad = run(Some(Bug::SkipWriteBack));
    assert!(!is_linearizable(&bad), "{bad:#?}");
}
