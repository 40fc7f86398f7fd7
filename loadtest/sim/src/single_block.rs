//! Tests the cost and crash safety of single-block uploads (`common/docs/single-block.md`).
//!
//! Such an upload sends the object's row with the block, and each node stages the row on its data disk. After a crash, a staged row is undecided
//! until the node has determined with the other replicas whether to apply or discard it.

use super::clients::{BUCKET, SimContext};
use super::inspect::rows_of;
use super::net::HostId;
use super::options::Bug;
use super::quiet::{GATEWAY, ONE_WAY, QuietCluster, SECOND, delete, put};
use futures::TryStreamExt as _;
use hayloft_common::schema::setting::{Setting as _, Versioning};
use hayloft_common::schema::{BucketRow, TableId};
use hayloft_gateway::data::store::row_bytes;
use hayloft_gateway::data::{ListRequest, Precondition, Shard};
use hayloft_proto::message::table::{WriteMode, WriteRows};
use hayloft_storage::commit::Job;
use hayloft_storage::tables::stored::Stored;
use std::time::Duration;
use tokio::time::sleep;

const KEY: &str = "album/photo";
const LEN: usize = 10_000;
const NO_DELAY: Duration = Duration::ZERO;
/// Long enough for every stage of garbage collection, on any replica.
const GC_TIME: Duration = Duration::from_mins(20);

/// The length of the object, if all of it can be read.
async fn read(ctx: &SimContext, gateway: usize) -> Option<usize> {
    read_key(ctx, gateway, KEY).await
}

async fn read_key(ctx: &SimContext, gateway: usize, key: &'static str) -> Option<usize> {
    let read = ctx.call_on_bucket(gateway, move |gateway, bucket| async move {
        let object = gateway.objects.open(&bucket, key, None).await?;
        let size = object.head.version.size;
        object.read(0..size).try_fold(0, async |len, bytes| Ok(len + bytes.len())).await
    });
    read.await.ok()
}

/// Uploads blocks that differ in length, so that none is deduplicated. The first upload creates the checkpoint that a node needs before it stages
/// rows.
async fn upload(ctx: &SimContext, lengths: std::ops::Range<usize>) {
    for len in lengths {
        put(ctx, 0, KEY, len, None, NO_DELAY).await.unwrap();
    }
}

#[test]
fn the_row_needs_no_sync_of_its_own() {
    QuietCluster::new().run(|ctx| async move {
        put(&ctx, 0, "warm", LEN - 1, None, NO_DELAY).await.unwrap();
        let syncs = || ctx.world.metadata(1).counts().1;
        let before = syncs();
        for n in 0..40 {
            put(&ctx, 0, &format!("key{n}"), LEN + n, None, NO_DELAY).await.unwrap();
        }
        assert!(syncs() - before < 20, "{} syncs of the metadata for 40 objects", syncs() - before);
    });
}

#[test]
fn an_acknowledged_object_survives_a_power_cut_of_all_nodes() {
    for seed in 0..4 {
        QuietCluster::new().run(|ctx| async move {
            upload(&ctx, LEN..LEN + 3).await;
            ctx.world.storage_hosts().for_each(|host| ctx.world.crash(host, true, seed));
            // Two nodes must be enough, although each needs the other to finish its recovery.
            for host in [1, 0] {
                ctx.world.start(host);
            }
            sleep(20 * SECOND).await;
            assert_eq!(read(&ctx, 0).await, Some(LEN + 2));
        });
    }
}

/// A block reaches one node only, which restarts. A read reaches that node, and then the node is lost. Returns what is read afterwards.
async fn a_block_on_one_node(ctx: SimContext) -> Option<usize> {
    let world = &ctx.world;
    upload(&ctx, LEN..LEN + 2).await;
    sleep(ONE_WAY).await;
    world.network.cut(&[(GATEWAY, 1), (GATEWAY, 2)]);
    tokio::time::timeout(ONE_WAY, put(&ctx, 0, KEY, 2 * LEN, None, NO_DELAY)).await.unwrap_err();
    world.crash(GATEWAY, true, 0);
    world.crash(0, true, 0);
    // The other nodes close the silent connections, which discards the gateway's undelivered data.
    sleep(30 * SECOND).await;
    world.network.heal_all();
    // The other nodes cannot fetch from node 0, and it cannot reach them.
    let between_nodes = [(0, 1), (1, 0), (0, 2), (2, 0)];
    world.network.cut(&between_nodes);
    world.start(0);
    world.start(GATEWAY);
    sleep(20 * SECOND).await;
    assert!(read(&ctx, 0).await.is_some());
    sleep(SECOND).await;
    world.crash(0, true, 0);
    sleep(20 * SECOND).await;
    read(&ctx, 0).await
}

#[test]
fn a_recovered_row_is_not_served_while_its_block_is_on_one_node() {
    assert_eq!(QuietCluster::new().run(a_block_on_one_node), Some(LEN + 1));
    assert_eq!(QuietCluster::new().bug(Some(Bug::ReplayWithoutQuorum)).run(a_block_on_one_node), None);
}

#[test]
fn a_gateway_whose_clock_is_behind_still_replaces_the_object() {
    QuietCluster::new().gateways(&[Duration::from_hours(1), NO_DELAY]).repeat_overtaken(false).run(
        |ctx| async move {
            upload(&ctx, LEN..LEN + 2).await;
            put(&ctx, 1, KEY, 2 * LEN, None, NO_DELAY).await.unwrap();
            assert_eq!(read(&ctx, 0).await, Some(2 * LEN));
        },
    );
}

/// The upload reaches only node 0. All hosts are down afterwards.
async fn cut_power_during_an_upload_to_one_node(ctx: &SimContext) {
    let world = &ctx.world;
    sleep(ONE_WAY).await;
    world.network.cut(&[(GATEWAY, 1), (GATEWAY, 2), (0, 1), (0, 2)]);
    tokio::time::timeout(ONE_WAY, put(ctx, 0, KEY, 2 * LEN, None, NO_DELAY)).await.unwrap_err();
    world.hosts().for_each(|host| world.crash(host, true, 0));
    world.network.heal_all();
}

#[test]
fn a_row_that_only_one_node_has_staged_does_not_take_effect_when_that_node_returns() {
    QuietCluster::new().run(|ctx| async move {
        let world = &ctx.world;
        upload(&ctx, LEN..LEN + 2).await;
        cut_power_during_an_upload_to_one_node(&ctx).await;
        start(&ctx, &[1, 2, GATEWAY]).await;
        start(&ctx, &[0]).await;
        world.crash(2, true, 0);
        assert_eq!(read(&ctx, 0).await, Some(LEN + 1));
    });
}

/// The number of entries in a listing, if it succeeds.
async fn list(ctx: &SimContext, prefix: &str, delimiter: &str) -> Option<usize> {
    let (prefix, delimiter) = (prefix.to_owned(), Some(delimiter.to_owned()));
    let request = ListRequest { prefix, delimiter, max: 100, ..ListRequest::default() };
    let listed =
        ctx.call_on_bucket(0, |gateway, bucket| async move { gateway.objects.list(&bucket, request).await });
    listed.await.ok().map(|page| page.entries.len())
}

async fn start(ctx: &SimContext, hosts: &[HostId]) {
    for host in hosts {
        ctx.world.start(*host);
    }
    sleep(30 * SECOND).await;
}

fn is_undecided(ctx: &SimContext) -> bool {
    !ctx.world.node(0).unwrap().control.staged.is_empty()
}

fn live_rows(ctx: &SimContext, table: TableId) -> usize {
    let rows = |host| rows_of(&*ctx.world.node(host).unwrap().rows.engine.snapshot(), table).unwrap();
    let all = ctx.world.storage_hosts().flat_map(rows);
    all.filter(|(key, value)| Stored::parse(table, key, value).unwrap().live).count()
}

/// Cuts the power during an upload that does not reach the nodes in `missed`. If it can reach a quorum, it is acknowledged first. Node 1's
/// disk is filled before the upload and stays full.
///
/// Returns the upload's length once node 0 is left with an undecided row. All hosts are then down.
async fn interrupt_upload(ctx: &SimContext, missed: &[HostId]) -> Option<usize> {
    let world = &ctx.world;
    // Try several times, because a checkpoint or sync just before the crash leaves no row to recover.
    for attempt in 0..8 {
        put(ctx, 0, "warm", LEN / 2 + attempt, None, NO_DELAY).await.unwrap();
        sleep(ONE_WAY).await;
        world.disk(1, 0).set_capacity(world.disk(1, 0).used());
        for node in missed {
            world.network.cut(&[(GATEWAY, *node), (0, *node)]);
        }
        let (len, has_quorum) = (2 * LEN + attempt, missed.len() < 2);
        let wait = if has_quorum { 10 * SECOND } else { ONE_WAY };
        let done = tokio::time::timeout(wait, put(ctx, 0, KEY, len, None, NO_DELAY)).await;
        assert_eq!(matches!(done, Ok(Ok(_))), has_quorum);
        if missed.is_empty() {
            sleep(2 * ONE_WAY).await;
        }
        world.hosts().for_each(|host| world.crash(host, true, attempt as u64));
        world.network.heal_all();
        start(ctx, &[0]).await;
        if is_undecided(ctx) {
            world.crash(0, true, 0);
            return Some(len);
        }
        world.restore_space(1);
        start(ctx, &world.hosts().skip(1).collect::<Vec<_>>()).await;
    }
    None
}

#[test]
fn an_undecided_row_blocks_only_requests_that_depend_on_its_key() {
    QuietCluster::new().run(|ctx| async move {
        for key in ["album/cover", "notes/a", "notes/b", KEY] {
            put(&ctx, 0, key, LEN, None, NO_DELAY).await.unwrap();
        }
        let acknowledged = interrupt_upload(&ctx, &[1]).await.unwrap();
        start(&ctx, &[0, 1, GATEWAY]).await;

        assert_eq!(read_key(&ctx, 0, "notes/a").await, Some(LEN));
        put(&ctx, 0, "notes/c", 1, None, NO_DELAY).await.unwrap();
        put(&ctx, 0, "notes/d", 1, Some(Precondition::Absent), NO_DELAY).await.unwrap();
        delete(&ctx, "notes/b").await;
        assert_eq!((list(&ctx, "notes/", "").await, list(&ctx, "", "/").await), (Some(3), Some(3)));
        assert_eq!((read(&ctx, 0).await, list(&ctx, "album/", "").await), (None, None));

        // The row must survive garbage collection, however long it stays undecided.
        sleep(GC_TIME).await;
        assert!(is_undecided(&ctx));
        ctx.world.restore_space(1);
        sleep(120 * SECOND).await;
        assert_eq!(read(&ctx, 0).await, Some(acknowledged));
    });
}

#[test]
fn a_write_that_depends_on_an_undecided_row_is_refused() {
    QuietCluster::new().gateways(&[Duration::from_hours(1), NO_DELAY]).run(|ctx| async move {
        let acknowledged = interrupt_upload(&ctx, &[1]).await.unwrap();
        start(&ctx, &[0, 1, GATEWAY, GATEWAY + 1]).await;
        assert!(put(&ctx, 0, KEY, 1, Some(Precondition::Absent), NO_DELAY).await.is_err());
        assert!(put(&ctx, 1, KEY, 2, None, NO_DELAY).await.is_err(), "its stamp is below the staged one");
        start(&ctx, &[2]).await;
        assert_eq!(read(&ctx, 0).await, Some(acknowledged));
    });
}

#[test]
fn a_version_does_not_displace_an_undecided_row() {
    QuietCluster::new().run(|ctx| async move {
        interrupt_upload(&ctx, &[1]).await.unwrap();
        start(&ctx, &[0, 1, GATEWAY]).await;
        let enabled = ctx.call(0, |daemon| async move {
            let (control, status) = (&daemon.gateway.control, br#"{"Status":"Enabled"}"#.to_vec());
            control.set_setting(control.resolve(BUCKET).await?.id(), Versioning::NUMBER, Some(status)).await
        });
        enabled.await.unwrap();
        assert!(put(&ctx, 0, KEY, 1, None, NO_DELAY).await.is_err(), "the `null` version must be kept first");
    });
}

#[test]
fn an_undecided_key_can_be_overwritten_or_deleted() {
    for replacement in [Some(1), None] {
        QuietCluster::new().run(|ctx| async move {
            interrupt_upload(&ctx, &[1, 2]).await.unwrap();
            start(&ctx, &[0, 1, GATEWAY]).await;
            assert!(is_undecided(&ctx));
            match replacement {
                Some(len) => drop(put(&ctx, 0, KEY, len, None, NO_DELAY).await.unwrap()),
                None => delete(&ctx, KEY).await,
            }
            let expected = (replacement, Some(usize::from(replacement.is_some())));
            assert_eq!((read(&ctx, 0).await, list(&ctx, KEY, "").await), expected);
            sleep(30 * SECOND).await;
            assert!(!is_undecided(&ctx));
            start(&ctx, &[2]).await;
            assert_eq!((read(&ctx, 0).await, list(&ctx, KEY, "").await), expected);
        });
    }
}

#[test]
fn a_row_stored_by_the_node_with_a_full_disk_is_decided_without_copying_its_block() {
    QuietCluster::new().run(|ctx| async move {
        let acknowledged = interrupt_upload(&ctx, &[]).await.unwrap();
        start(&ctx, &[0, 1, GATEWAY]).await;
        assert_eq!(read(&ctx, 0).await, Some(acknowledged));
    });
}

#[test]
fn a_failed_upload_does_not_take_effect_while_a_change_feed_is_open() {
    // Test both cases: a gateway attaches feed events to its writes only after an earlier write has told it that the feed is open.
    for knows_feed in [false, true] {
        QuietCluster::new().gateways(&[NO_DELAY, NO_DELAY]).run(|ctx| async move {
            upload(&ctx, LEN..LEN + 1).await;
            let opened = ctx.call(1, |daemon| async move {
                for shard in Shard::all(&daemon.gateway.control.resolve(BUCKET).await?.row) {
                    daemon.gateway.feed.open(shard).await?;
                }
                Ok(())
            });
            opened.await.unwrap();
            put(&ctx, usize::from(!knows_feed), KEY, LEN + 1, None, NO_DELAY).await.unwrap();
            cut_power_during_an_upload_to_one_node(&ctx).await;
            // Leave node 2 down. If node 0 had staged the row, it would then have to assume that the upload was acknowledged.
            start(&ctx, &[0, 1, GATEWAY]).await;
            assert_eq!(read(&ctx, 0).await, Some(LEN + 1));
        });
    }
}

#[test]
fn a_row_that_lands_in_a_deleted_bucket_is_collected() {
    QuietCluster::new().run(|ctx| async move {
        interrupt_upload(&ctx, &[1, 2]).await.unwrap();
        ctx.world.restore_space(1);
        start(&ctx, &[1, 2, GATEWAY]).await;
        delete(&ctx, "warm").await;
        let deleted = ctx
            .call_on_bucket(0, |gateway, bucket| async move { gateway.objects.delete_bucket(&bucket).await });
        deleted.await.unwrap();
        ctx.world.crash(2, true, 0);
        start(&ctx, &[0]).await;
        start(&ctx, &[2]).await;
        assert_ne!(live_rows(&ctx, TableId::Object), 0, "the row was not applied");
        sleep(GC_TIME).await;
        assert_eq!([TableId::Object, TableId::BlockRef].map(|table| live_rows(&ctx, table)), [0, 0]);
    });
}

#[test]
fn a_bucket_tombstone_forged_by_one_node_deletes_no_object() {
    QuietCluster::new().run(|ctx| async move {
        upload(&ctx, LEN..LEN + 1).await;
        let bucket = ctx.call(0, |daemon| async move { daemon.gateway.control.resolve(BUCKET).await });
        let tombstone = BucketRow { deleted: true, ..bucket.await.unwrap().row.clone() };
        let write = WriteRows::new(WriteMode::Merge, vec![row_bytes(&tombstone)]);
        ctx.world.node(0).unwrap().rows.plane().unwrap().commit.submit(Job::rows(write)).await.unwrap();
        sleep(GC_TIME).await;
        assert_eq!([TableId::Bucket, TableId::Object].map(|table| live_rows(&ctx, table)), [0, 3]);
    });
}
