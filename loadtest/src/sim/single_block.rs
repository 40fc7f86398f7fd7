//! Objects of one block (`common/docs/single-block.md`): what their upload costs, and crashes in the middle of it.

use super::clients::{BUCKET, Site};
use super::net::HostId;
use super::options::Bug;
use super::quiet::{ONE_WAY, on_a_cluster, put};
use futures::TryStreamExt as _;
use std::time::Duration;
use tokio::time::sleep;

const KEY: &str = "photo";
const LEN: usize = 10_000;
const NOW: Duration = Duration::ZERO;
const SECOND: Duration = Duration::from_secs(1);
/// Gateways come after the three storage nodes.
const GATEWAY: HostId = 3;

/// The length of the object, if all of it can be read.
async fn read(site: &Site, gateway: usize) -> Option<usize> {
    let read = site.call(gateway, |front| {
        Box::pin(async move {
            let bucket = front.gateway.control.resolve(BUCKET).await?;
            let object = front.gateway.objects.open(&bucket, KEY, None).await?;
            let size = object.head.version.size;
            object.read(0..size).try_fold(0, async |len, bytes| Ok(len + bytes.len())).await
        })
    });
    read.await.ok()
}

/// Uploads blocks that differ in length, so that none is deduplicated. The first creates the nodes' checkpoints.
async fn upload(site: &Site, lengths: std::ops::Range<usize>) {
    for len in lengths {
        put(site, 0, KEY, len, None, NOW).await.unwrap();
    }
}

#[test]
fn the_row_needs_no_sync_of_its_own() {
    on_a_cluster(None, &[NOW], true, |site| async move {
        put(&site, 0, "warm", LEN - 1, None, NOW).await.unwrap();
        let syncs = || site.world.metadata(1).counts().1;
        let before = syncs();
        for n in 0..40 {
            put(&site, 0, &format!("key{n}"), LEN + n, None, NOW).await.unwrap();
        }
        assert!(syncs() - before < 20, "{} syncs of the metadata for 40 objects", syncs() - before);
    });
}

#[test]
fn an_acknowledged_object_survives_a_power_cut_of_all_nodes() {
    for seed in 0..4 {
        on_a_cluster(None, &[NOW], true, |site| async move {
            upload(&site, LEN..LEN + 3).await;
            site.world.storage_hosts().for_each(|host| site.world.crash(host, true, seed));
            // Two are enough, although each needs the other to recover.
            for host in [1, 0] {
                site.world.start(host);
            }
            sleep(20 * SECOND).await;
            assert_eq!(read(&site, 0).await, Some(LEN + 2));
        });
    }
}

/// A block reaches one node only, which restarts. A reader meets that node, and then it is lost. Returns what is read afterwards.
async fn a_block_on_one_node(site: Site) -> Option<usize> {
    let world = &site.world;
    upload(&site, LEN..LEN + 2).await;
    sleep(ONE_WAY).await;
    world.network.cut(&[(GATEWAY, 1), (GATEWAY, 2)]);
    tokio::time::timeout(ONE_WAY, put(&site, 0, KEY, 2 * LEN, None, NOW)).await.unwrap_err();
    world.crash(GATEWAY, true, 0);
    world.crash(0, true, 0);
    // The other nodes close the silent connections, so what the gateway has sent them is lost.
    sleep(30 * SECOND).await;
    world.network.heal_all();
    // The other nodes cannot fetch from node 0, and it cannot reach them.
    let between_nodes = [(0, 1), (1, 0), (0, 2), (2, 0)];
    world.network.cut(&between_nodes);
    world.start(0);
    world.start(GATEWAY);
    sleep(20 * SECOND).await;
    assert!(read(&site, 0).await.is_some());
    sleep(SECOND).await;
    world.crash(0, true, 0);
    sleep(20 * SECOND).await;
    read(&site, 0).await
}

#[test]
fn a_recovered_row_is_not_served_while_its_block_is_on_one_node() {
    assert_eq!(on_a_cluster(None, &[NOW], true, a_block_on_one_node), Some(LEN + 1));
    assert_eq!(on_a_cluster(Some(Bug::ReplayAlone), &[NOW], true, a_block_on_one_node), None);
}

#[test]
fn a_gateway_whose_clock_is_behind_still_replaces_the_object() {
    on_a_cluster(None, &[Duration::from_hours(1), NOW], false, |site| async move {
        upload(&site, LEN..LEN + 2).await;
        put(&site, 1, KEY, 2 * LEN, None, NOW).await.unwrap();
        assert_eq!(read(&site, 0).await, Some(2 * LEN));
    });
}

#[test]
fn a_row_that_only_one_node_has_staged_does_not_take_effect_when_that_node_returns() {
    on_a_cluster(None, &[NOW], true, |site| async move {
        let world = &site.world;
        upload(&site, LEN..LEN + 2).await;
        sleep(ONE_WAY).await;
        world.network.cut(&[(GATEWAY, 1), (GATEWAY, 2), (0, 1), (0, 2)]);
        tokio::time::timeout(ONE_WAY, put(&site, 0, KEY, 2 * LEN, None, NOW)).await.unwrap_err();
        world.hosts().for_each(|host| world.crash(host, true, 0));
        world.network.heal_all();
        for hosts in [&[1, 2, GATEWAY][..], &[0]] {
            for host in hosts {
                world.start(*host);
            }
            sleep(30 * SECOND).await;
        }
        world.crash(2, true, 0);
        assert_eq!(read(&site, 0).await, Some(LEN + 1));
    });
}
