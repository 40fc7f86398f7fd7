//! Fixed sequences of accidents. Many tests inject a bug that the checks must detect. A "forced" node is one that ran `force-new-cluster`.

use super::survivor::{self, Plan, Step};
use super::{Accident, may_be_unanswered, run};
use crate::admin::AdminClient;
use crate::archive::BucketClient;
use crate::clients::{BUCKET, Failure, SimContext};
use crate::commands::Command;
use crate::feed::Consumers;
use crate::inspect;
use crate::journal::Intent;
use crate::knobs::{FeedKnobs, Knobs, Signatures};
use crate::net::{HostId, Inbound};
use crate::options::{Bug, Members, Redundancy};
use crate::quiet::{BLOCK, GATEWAY, MINUTE, QuietCluster, put};
use crate::world::World;
use hayloft_common::layout::PartitionState;
use hayloft_common::schema::setting::{Setting as _, Versioning};
use hayloft_gateway::data::DomainError;
use hayloft_proto::admin::{Endpoint, RepairType};
use serde_json::json;
use std::time::Duration;
use tokio::time::sleep;

const KEYS: [&str; 3] = ["a", "b", "c"];

/// Runs `test` on three nodes that hold [`KEYS`].
fn with_objects<T, F: Future<Output = T>>(bug: Option<Bug>, test: impl FnOnce(SimContext) -> F) -> T {
    let change = |knobs: &mut Knobs| {
        (knobs.victims, knobs.versions, knobs.workers.tombstone_delay) =
            (None, false, Duration::from_secs(1));
    };
    QuietCluster::with(change).bug(bug).run(|ctx| async move {
        for key in KEYS {
            put(&ctx, 0, key, 100, None, Duration::ZERO).await.unwrap();
        }
        sleep(MINUTE).await;
        test(ctx).await
    })
}

async fn count_readable(ctx: &SimContext) -> usize {
    let gateway = ctx.world.running_gateway(0).unwrap().gateway;
    let bucket = gateway.control.resolve(BUCKET).await.unwrap();
    let mut count = 0;
    for key in KEYS {
        count += usize::from(gateway.objects.head(&bucket, key, None).await.is_ok());
    }
    count
}

async fn restart(world: &World, host: HostId) {
    world.crash(host, true, 0);
    world.start(host);
    sleep(MINUTE).await;
}

async fn force_new_cluster_and_wait(world: &World, host: HostId) {
    super::force_new_cluster(world, host).await.unwrap();
    sleep(5 * MINUTE).await;
}

fn keeps_all_partitions(world: &World, host: HostId) -> bool {
    let control = world.node(host).unwrap().control.clone();
    control.layout_store.holdings().partitions_in(PartitionState::Member).len()
        == control.cluster.layout().current.partitions()
}

fn nodes_in_layout_of(world: &World, host: HostId) -> usize {
    world.membership(host).unwrap().cluster().layout().storage_nodes().len()
}

#[test]
fn a_forced_layout_at_one_host_leaves_the_healthy_nodes_and_their_gateway_alone() {
    // The gateway is nearest to node 0, whose reply arrives first after a restart.
    for forced in [0, 2] {
        with_objects(None, |ctx| async move {
            let world = &ctx.world;
            force_new_cluster_and_wait(world, forced).await;
            restart(world, GATEWAY).await;
            assert_eq!(nodes_in_layout_of(world, GATEWAY), 3);
            assert!(world.storage_hosts().all(|host| keeps_all_partitions(world, host)));
            world.crash(forced, true, 0);
            assert_eq!(count_readable(&ctx).await, KEYS.len());
        });
    }
}

#[test]
fn a_forced_survivor_serves_and_the_abandoned_nodes_keep_their_data() {
    with_objects(None, |ctx| async move {
        let world = &ctx.world;
        world.crash(1, true, 0);
        world.crash(2, true, 0);
        force_new_cluster_and_wait(world, 0).await;
        assert_eq!((nodes_in_layout_of(world, GATEWAY), count_readable(&ctx).await), (1, KEYS.len()));
        restart(world, 1).await;
        restart(world, GATEWAY).await;
        assert_eq!((nodes_in_layout_of(world, GATEWAY), count_readable(&ctx).await), (1, KEYS.len()));
        assert!(keeps_all_partitions(world, 1));
    });
}

#[test]
fn nodes_that_follow_any_forced_layout_drop_their_partitions() {
    with_objects(Some(Bug::FollowsForcedLayout), |ctx| async move {
        force_new_cluster_and_wait(&ctx.world, 2).await;
        assert!(!keeps_all_partitions(&ctx.world, 0));
    });
}

/// The lost machines return, and the gateway restarts before the survivor.
fn reboot_after_a_last_survivor(
    bug: Option<Bug>,
    signatures: Signatures,
    is_outdated: bool,
) -> Result<(), String> {
    let change = |knobs: &mut Knobs| {
        (knobs.victims, knobs.members.kind, knobs.members.signatures) = (None, Members::Roster, signatures);
    };
    QuietCluster::with(change).bug(bug).run(|ctx| async move {
        let steps =
            [Step::Return, Step::Stop(0), Step::Restart(GATEWAY), Step::Restart(0), Step::Restart(GATEWAY)];
        let steps = steps.map(|step| (step, MINUTE / 3)).to_vec();
        survivor::run(&ctx, &Plan { survivor: 0, is_outdated, steps })
            .await
            .map_err(|error| format!("{error:#}"))
    })
}

#[test]
fn a_last_survivor_stays_the_cluster_when_the_lost_machines_return() {
    for (signatures, is_outdated) in [(Signatures::Never, false), (Signatures::FromStart, true)] {
        assert_eq!(reboot_after_a_last_survivor(None, signatures, is_outdated), Ok(()));
    }
}

#[test]
fn a_gateway_that_ignores_the_choice_goes_back_to_the_lost_machines() {
    let error =
        reboot_after_a_last_survivor(Some(Bug::ChoiceIgnored), Signatures::FromStart, false).unwrap_err();
    // Timing decides whether a client first meets the lost machines' old objects, or misses the survivor's new ones.
    assert!(
        error.contains("a deleted object has come back") || error.contains("[survived/1] is missing"),
        "{error}"
    );
}

/// How many deleted objects are readable after node 1 was rolled back to before their deletion.
fn resurrected_by_a_rollback(bug: Option<Bug>, peers_restart: bool) -> usize {
    with_objects(bug, |ctx| async move {
        let world = &ctx.world;
        world.crash(1, true, 0);
        let snapshot = world.image(1);
        restart(world, 1).await;
        let gateway = world.running_gateway(0).unwrap().gateway;
        let bucket = gateway.control.resolve(BUCKET).await.unwrap();
        for key in KEYS {
            gateway.objects.delete(&bucket, key).await.unwrap();
        }
        sleep(20 * MINUTE).await;
        let stopped: &[HostId] = if peers_restart { &[1, 0, 2, GATEWAY] } else { &[1] };
        for host in stopped {
            world.crash(*host, true, 0);
        }
        world.restore(1, &snapshot);
        for host in stopped {
            world.start(*host);
        }
        sleep(10 * MINUTE).await;
        assert!(keeps_all_partitions(world, 1), "the node must serve all partitions again");
        world.crash(2, true, 0);
        count_readable(&ctx).await
    })
}

#[test]
fn a_rolled_back_node_does_not_bring_deleted_objects_back() {
    // A restarted peer forgets the node's last incarnation number, so it cannot detect the rollback from that number. Test both cases.
    for peers_restart in [false, true] {
        assert_eq!(resurrected_by_a_rollback(None, peers_restart), 0);
    }
    assert_eq!(resurrected_by_a_rollback(Some(Bug::NoCollectionRounds), true), KEYS.len());
}

/// Whether any member's majority-confirmed time is in the future while node 2 is down, and the clocks of node 1 and the gateway are ahead.
fn confirms_the_future(bug: Option<Bug>) -> bool {
    const AHEAD: i64 = 400 * 86_400_000_000;
    with_objects(bug, |ctx| async move {
        let world = &ctx.world;
        world.hosts().for_each(|host| world.crash(host, true, 0));
        for host in [1, GATEWAY] {
            world.set_clock(host, AHEAD);
            restart(world, host).await;
        }
        let confirmed = |host| world.membership(host).unwrap().confirmed_time_ms();
        let without_majority = [1, GATEWAY].map(confirmed);
        restart(world, 0).await;
        world.set_clock(GATEWAY, 2 * AHEAD);
        let (now_ms, with_majority) = (world.earliest_clock() / 1000, [0, 1, GATEWAY].map(confirmed));
        assert!(with_majority.iter().all(|time| *time > Some(now_ms - 2000)), "{with_majority:?}");
        without_majority.into_iter().chain(with_majority).any(|time| time > Some(now_ms))
    })
}

#[test]
fn one_clock_that_is_ahead_confirms_no_future_time_while_another_node_is_down() {
    assert!(!confirms_the_future(None));
    assert!(confirms_the_future(Some(Bug::TooFewClockSamples)));
}

#[test]
fn only_a_write_with_an_unknown_outcome_explains_a_new_version_in_another_bucket() {
    with_objects(None, |ctx| async move {
        let mut client = BucketClient::create(&ctx, 0, "other".into()).await.unwrap();
        client.set(Versioning::NUMBER, Some(json!({ "Status": "Enabled" }))).await.unwrap();
        client.bucket = ctx.world.running_gateway(0).unwrap().gateway.control.resolve("other").await.unwrap();
        let is_explained =
            |key: &str, version: &str| may_be_unanswered(&ctx, &format!("[{key}] {version} in other"));
        let acknowledged = client.put("put", None).await.unwrap().put.version.to_string();
        assert!(!is_explained("put", "unnamed"));

        ctx.world.crash(1, true, 0);
        ctx.world.crash(2, true, 0);
        assert!(client.put("put", None).await.is_err() && client.delete("deleted", None).await.is_err());
        assert!(is_explained("put", "unnamed") && is_explained("deleted", "unnamed"));
        assert!(!is_explained("put", &acknowledged));

        let full = Failure::Domain(DomainError::NoSpace { detail: String::new() });
        ctx.other_journal.end(ctx.other_journal.begin("full", Intent::Delete), Err::<&(), _>(&full));
        assert!(!is_explained("full", "unnamed"));
    });
}

/// Runs the given accidents on a cluster configured by `change`, and returns the violation that the checks report.
fn violation(bug: Option<Bug>, change: impl FnOnce(&mut Knobs), accidents: &[Accident]) -> Option<String> {
    let change = |knobs: &mut Knobs| {
        (knobs.victims, knobs.versions, knobs.keys, knobs.partition_bits) = (None, false, 12, 3);
        knobs.feed = None;
        change(knobs);
    };
    QuietCluster::with(change).bug(bug).run(|ctx| async move {
        for key in ctx.keys() {
            assert!(ctx.put("t", 0, &key, BLOCK as u64, 0).await);
        }
        sleep(MINUTE).await;
        let store = Consumers::start(&ctx).await.unwrap().and_then(|consumers| consumers.store());
        Box::pin(run(&ctx, store, accidents)).await.err().map(|error| format!("{error:#}"))
    })
}

fn assert_detected(bug: Bug, change: fn(&mut Knobs), accidents: &[Accident], symptom: &str) {
    assert_eq!(violation(None, change, accidents), None);
    let found = violation(Some(bug), change, accidents);
    assert!(found.iter().any(|violation| violation.contains(symptom)), "{found:?}");
}

#[test]
fn the_inventory_shows_what_a_forced_layout_destroys() {
    let four_nodes = |knobs: &mut Knobs| {
        knobs.add_node(0, 0);
        (knobs.roles, knobs.workers.drop_delay) = (4, Duration::ZERO);
    };
    assert_detected(
        Bug::FollowsForcedLayout,
        four_nodes,
        &[Accident::ForceNewCluster(0)],
        "could be recovered before",
    );
}

#[test]
fn the_inventory_shows_what_a_wrong_clock_destroys() {
    assert_detected(
        Bug::TooFewClockSamples,
        |_| {},
        &[Accident::Stop(2), Accident::WrongClock(1)],
        "could be recovered before",
    );
}

#[test]
fn the_last_fragments_survive_the_replacement_of_a_node_that_was_only_down() {
    let with_a_spare = |knobs: &mut Knobs| {
        knobs.add_node(2, 0);
        (knobs.redundancy, knobs.workers.block_grace) = (Redundancy::Coding, Duration::from_secs(1));
    };
    let accidents = [
        Accident::Stop(2),
        Accident::LoseDisks(1),
        Accident::ReplaceStoppedNodes { accepts_loss: false },
        // Repeating the stop keeps the node down long enough for the layout change to finish without it.
        Accident::Stop(2),
        Accident::Stop(2),
        Accident::StartAll,
    ];
    assert_detected(Bug::OnlyRowsCount, with_a_spare, &accidents, "could be recovered before");
}

#[test]
fn a_cluster_that_has_lost_its_coded_objects_is_not_healthy() {
    let accidents = [Accident::Stop(2), Accident::LoseDisks(1), Accident::LoseDisks(2), Accident::StartAll];
    assert_eq!(violation(None, |knobs| knobs.redundancy = Redundancy::Coding, &accidents), None);
}

#[test]
fn a_forced_survivor_with_only_fragments_is_not_healthy() {
    let accidents = [Accident::StopOthers(0), Accident::ForceNewCluster(0)];
    assert_detected(
        Bug::NoScanAfterForce,
        |knobs| knobs.redundancy = Redundancy::Coding,
        &accidents,
        "says \"healthy\"",
    );
}

#[test]
fn reads_during_the_start_of_a_rolled_back_node_do_not_resurrect_deleted_objects() {
    assert_detected(
        Bug::NoCollectionRounds,
        |_| {},
        &[Accident::RollBack(0), Accident::StartAll],
        "has come back",
    );
}

fn replicated(knobs: &mut Knobs) {
    knobs.feed = Some(FeedKnobs { has_replication: true, ..FeedKnobs::default() });
}

#[test]
fn the_replica_keeps_what_a_rolled_back_and_forced_survivor_lacks() {
    let accidents = [Accident::StopOthers(0), Accident::RollBack(0), Accident::ForceNewCluster(0)];
    assert_detected(Bug::ReplicaFollowsLoss, replicated, &accidents, "the replica has lost");
}

#[test]
fn the_replica_keeps_what_the_operator_purges() {
    use Accident::{FollowAdvice, LoseDisks, StopOthers};
    let accidents = [StopOthers(0), LoseDisks(0), LoseDisks(1), LoseDisks(2), FollowAdvice, FollowAdvice];
    assert_detected(Bug::ReplicaFollowsLoss, replicated, &accidents, "the replica has lost");
}

#[test]
fn a_clone_destroys_nothing() {
    let accidents = [Accident::Clone(1), Accident::StartAll];
    assert_eq!(violation(None, |knobs| knobs.redundancy = Redundancy::Coding, &accidents), None);
}

/// The copies learn of each other by gossip or by their collection rounds, in an order that depends on the links.
#[test]
fn a_clone_is_reported_whichever_link_is_slow() {
    let links = [(0, 0), (0, 30), (2, 300), (0, 2000)];
    for ((peer, delay_ms), is_clone_slow) in links.into_iter().flat_map(|link| [(link, false), (link, true)])
    {
        let is_reported = with_objects(None, |ctx| async move {
            let (world, id) = (&ctx.world, ctx.world.node(1).unwrap().id);
            let slow = if is_clone_slow { world.clone_host() } else { 1 };
            world.network.set_extra_delay(peer, slow, Duration::from_millis(delay_ms));
            world.crash(1, true, 0);
            world.start(1);
            world.run_clone(1, 2 * MINUTE).await.unwrap();
            [0, 2].iter().any(|host| world.membership(*host).unwrap().cloned_peers() == [id])
        });
        assert!(is_reported, "{delay_ms} ms from node {peer}, to the clone: {is_clone_slow}");
    }
}

#[test]
fn a_forced_survivor_that_lacks_partitions_is_healthy_only_if_what_it_lists_can_be_read() {
    let four_nodes = |knobs: &mut Knobs| {
        knobs.add_node(0, 0);
        (knobs.roles, knobs.domain.index_shards) = (4, 8);
    };
    // Nodes 0 and 3 share a zone, so each has the partitions that the other lacks.
    let found = [0, 3].map(|host| {
        let accidents = [Accident::StopOthers(host), Accident::ForceNewCluster(host), Accident::FollowAdvice];
        assert_eq!(violation(None, four_nodes, &accidents), None);
        violation(Some(Bug::NoScanAfterForce), four_nodes, &accidents)
    });
    assert!(found.iter().flatten().any(|what| what.contains("says \"healthy\"")), "{found:?}");
}

#[test]
fn a_first_layout_is_refused_on_disks_whose_metadata_was_lost() {
    with_objects(None, |ctx| async move {
        let (world, admin) = (&ctx.world, AdminClient { world: &ctx.world, gateway: 0 });
        put(&ctx, 0, "block", BLOCK, None, Duration::ZERO).await.unwrap();
        world.hosts().for_each(|host| world.crash(host, true, 0));
        world.storage_hosts().for_each(|host| world.wipe_metadata_and_mirror(host));
        world.hosts().for_each(|host| world.start(host));
        sleep(MINUTE).await;
        let role = |host| json!({ "id": world.id(host), "zone": world.name(host), "capacity": 1_u64 << 40, "tags": [] });
        let roles: Vec<_> = world.storage_hosts().map(role).collect();
        admin.post(Endpoint::UpdateClusterLayout, json!({ "roles": roles })).await.unwrap();
        let refusal = admin.post(Endpoint::ApplyClusterLayout, json!({ "version": 1 })).await.unwrap_err();
        assert!(refusal.to_string().contains("would erase them"), "{refusal}");
    });
}

#[test]
fn trusted_metadata_that_brings_back_an_object_without_its_blocks_is_not_healthy() {
    let coded = |knobs: &mut Knobs| {
        (knobs.redundancy, knobs.workers.block_grace) = (Redundancy::Coding, Duration::from_secs(1));
    };
    assert_eq!(violation(None, coded, &[Accident::RollBack(0), Accident::TrustMetadata]), None);
}

#[test]
fn an_object_that_trusted_metadata_brings_back_outlives_that_node() {
    let rare_comparisons = |knobs: &mut Knobs| {
        knobs.add_node(0, 0);
        knobs.workers.anti_entropy_interval = 60 * MINUTE;
        knobs.workers.block_grace = Duration::from_secs(1);
    };
    let accidents = [
        Accident::RollBack(0),
        Accident::TrustMetadata,
        Accident::Stop(0),
        Accident::ReplaceStoppedNodes { accepts_loss: false },
    ];
    assert_eq!(violation(None, rare_comparisons, &accidents), None);
}

#[test]
fn abandoned_nodes_that_lose_their_databases_keep_the_fragments_that_the_survivor_lacks() {
    let coded = |knobs: &mut Knobs| {
        (knobs.redundancy, knobs.workers.block_grace) = (Redundancy::Coding, Duration::from_secs(1));
    };
    let accidents = [
        Accident::StopOthers(0),
        Accident::ForceNewCluster(0),
        Accident::LoseMetadata(1),
        Accident::LoseMetadata(2),
        Accident::Command(Command::Repair(RepairType::Blocks)),
    ];
    assert_detected(Bug::OnlyRowsCount, coded, &accidents, "could be recovered before");
}

#[test]
fn a_block_is_purged_only_when_no_former_replica_offers_it() {
    let coded = |knobs: &mut Knobs| {
        (knobs.victims, knobs.versions, knobs.redundancy) = (None, false, Redundancy::Coding);
    };
    QuietCluster::with(coded).run(|ctx| async move {
        let world = &ctx.world;
        assert!(ctx.put("t", 0, "key", BLOCK as u64, 0).await);
        sleep(2 * MINUTE).await;
        world.crash(1, true, 0);
        world.crash(2, true, 0);
        force_new_cluster_and_wait(world, 0).await;
        // Only the gateway reaches the former replica, so the survivor cannot fetch its fragment.
        world.network.cut(&[(0, 1), (1, 0)]);
        world.wipe_metadata_and_mirror(1);
        restart(world, 1).await;
        let index = inspect::index(&*world.node(0).unwrap().rows.engine.snapshot()).unwrap();
        let purge = Command::Purge(index.into_keys().next().unwrap());
        let refusal = purge.run(&ctx, 0).await.unwrap_err();
        assert!(refusal.to_string().contains("can be read"), "{refusal}");

        world.crash(1, true, 0);
        (0..world.knobs.disks).for_each(|disk| world.new_disk(1, disk));
        world.wipe_metadata_and_mirror(1);
        restart(world, 1).await;
        purge.run(&ctx, 0).await.unwrap();
    });
}

#[test]
fn force_new_cluster_on_a_refilling_node_reports_the_partitions_to_be_erased() {
    with_objects(None, |ctx| async move {
        let world = &ctx.world;
        world.crash(0, true, 0);
        world.wipe_metadata_and_mirror(0);
        restart(world, 0).await;
        let reported = super::force_new_cluster(world, 0).await.unwrap();
        assert_eq!(reported.erased.len(), reported.loss.partitions);
        assert_eq!(super::force_new_cluster(world, 1).await.unwrap().erased, []);
    });
}

/// Nodes 1 and 2 reach each other only through node 3, after their direct attempts have timed out.
#[test]
fn a_rolled_back_node_waits_for_a_replica_behind_a_bridge() {
    let behind_nat = |knobs: &mut Knobs| {
        knobs.add_node(0, 0);
        knobs.workers.tombstone_delay = Duration::from_secs(1);
        knobs.gateways[0].zone = 1;
        (knobs.nat.hosts, knobs.nat.inbound) = ([1, 2].into(), Inbound::Dropped);
    };
    assert_eq!(violation(None, behind_nat, &[Accident::Stop(0), Accident::RollBack(1)]), None);
}
