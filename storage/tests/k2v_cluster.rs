//! K2V on three real nodes: quorum inserts, concurrent values, pagination, and polls, including changes that one node missed.

use crate::support::{BUCKET, TestCluster, rows, short_delays, until};
use bytes::Bytes;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::{Context, KeyRange, Marker, MarkerError};
use hayloft_common::limits::{MAX_K2V_ITEM, MAX_K2V_VALUE};
use hayloft_common::schema::TableId;
use hayloft_proto_rpc::quorum::k2v::{
    IndexQuery, Insert, Item, K2v, K2vError, K2vRefusal, MAX_PAGE_BYTES, RangeQuery, insert_of,
};
use hayloft_storage::workers::Settings;
use std::sync::Arc;
use std::time::Duration;

const LONG: Duration = Duration::from_mins(1);

#[expect(clippy::unnecessary_wraps, reason = "the type of a value to write")]
fn value(text: &str) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(text.as_bytes()))
}

fn fresh(partition_key: &str, sort_key: &str, text: &str) -> Insert {
    insert_of(partition_key, sort_key, Context::new(), value(text))
}

fn texts(item: &Item) -> Vec<Option<String>> {
    let text = |value: &Bytes| String::from_utf8(value.to_vec()).unwrap();
    let mut texts: Vec<_> = item.values().into_iter().map(|value| value.map(text)).collect();
    texts.sort();
    texts
}

#[expect(clippy::unnecessary_wraps, reason = "the type of a value that was read")]
fn text(text: &str) -> Option<String> {
    Some(text.to_owned())
}

pub(crate) fn query(partition_key: &str, limit: Option<usize>) -> RangeQuery {
    let partition_key = partition_key.into();
    RangeQuery { partition_key, range: KeyRange::all(), limit, conflicts_only: false, tombstones: false }
}

async fn read(k2v: &K2v, partition_key: &str, sort_key: &str) -> Option<Item> {
    k2v.read(BUCKET, partition_key, &[sort_key.to_owned()], false).await.unwrap().pop().unwrap()
}

/// A client at each node.
async fn clients(cluster: &TestCluster) -> Vec<Arc<K2v>> {
    cluster.up().map(|node| K2v::new(node.control.cluster.clone(), 100)).collect()
}

fn assert_send<T: Send>(value: T) -> T {
    value
}

#[tokio::test]
async fn a_write_replaces_seen_values_and_keeps_concurrent_ones() {
    let cluster = TestCluster::start(short_delays()).await;
    let k2v = clients(&cluster).await;
    assert!(read(&k2v[0], "p", "s").await.is_none());
    assert_send(k2v[0].insert(BUCKET, vec![fresh("p", "s", "a")])).await.unwrap();
    k2v[1].insert(BUCKET, vec![fresh("p", "s", "b")]).await.unwrap();
    let both = read(&k2v[2], "p", "s").await.unwrap();
    assert_eq!(texts(&both), [text("a"), text("b")]);
    k2v[1].insert(BUCKET, vec![fresh("p", "s", "c")]).await.unwrap();
    let merged = insert_of("p", "s", both.context(), value("ab"));
    k2v[2].insert(BUCKET, vec![merged]).await.unwrap();
    let item = read(&k2v[0], "p", "s").await.unwrap();
    assert_eq!(texts(&item), [text("ab"), text("c")]);
    k2v[0].insert(BUCKET, vec![insert_of("p", "s", item.context(), None)]).await.unwrap();
    let gone = read(&k2v[1], "p", "s").await.unwrap();
    assert!(gone.is_tombstone());
    assert_eq!(texts(&gone), [None]);
    // Empty keys are valid, and buckets are independent.
    k2v[0].insert(BUCKET, vec![fresh("", "", "empty")]).await.unwrap();
    assert_eq!(texts(&read(&k2v[1], "", "").await.unwrap()), [text("empty")]);
    let other = k2v[0].read(BucketId([9; 16]), "", &[String::new()], false).await.unwrap();
    assert_eq!(other, [None]);
}

#[tokio::test]
async fn a_write_survives_a_node_crash_and_reaches_a_node_that_was_down() {
    let mut cluster = TestCluster::start(short_delays()).await;
    let k2v = clients(&cluster).await;
    k2v[0].insert(BUCKET, vec![fresh("p", "s", "a")]).await.unwrap();
    drop(k2v);
    cluster.crash(0);
    let k2v = clients(&cluster).await;
    let item = read(&k2v[0], "p", "s").await.unwrap();
    k2v[0].insert(BUCKET, vec![insert_of("p", "s", item.context(), value("b"))]).await.unwrap();
    k2v[1].insert(BUCKET, vec![fresh("p", "t", "c")]).await.unwrap();
    cluster.restart(0).await;
    cluster.until_all("all nodes hold both", |node| rows(node, TableId::K2vItem) == (2, 2)).await;
    let k2v = clients(&cluster).await;
    for k2v in &k2v {
        assert_eq!(texts(&read(k2v, "p", "s").await.unwrap()), [text("b")]);
    }
    // The restarted node writes under a new writer id, and supersedes the values that it has seen.
    let item = read(&k2v[0], "p", "s").await.unwrap();
    k2v[0].insert(BUCKET, vec![insert_of("p", "s", item.context(), value("d"))]).await.unwrap();
    let item = read(&k2v[1], "p", "s").await.unwrap();
    assert_eq!(texts(&item), [text("d")]);
    assert!(item.writers().len() >= 3);
}

#[tokio::test]
async fn a_thousand_items_of_ten_partition_keys_take_a_few_calls_and_read_back_in_pages() {
    let cluster = TestCluster::start(short_delays()).await;
    let k2v = clients(&cluster).await.remove(0);
    let item = |n: usize| fresh(&format!("p{}", n % 10), &format!("s{:03}", n / 10), &n.to_string());
    let jobs = || cluster.up().map(|node| node.rows.plane().unwrap().commit.stats().jobs).max().unwrap();
    let before = jobs();
    k2v.insert(BUCKET, (0..1000).map(item).collect()).await.unwrap();
    assert!(jobs() - before < 20, "{} jobs on one node for a batch", jobs() - before);
    let (mut range, mut keys) = (KeyRange::all(), Vec::new());
    loop {
        let query = RangeQuery { range: range.clone(), ..query("p3", Some(33)) };
        let page = k2v.range(BUCKET, &query, false).await.unwrap();
        assert!(page.items.len() == 33 || page.next.is_none());
        keys.extend(page.items.into_iter().map(|(key, _)| key));
        let Some(next) = page.next else { break };
        range = range.resume_from(next.as_bytes());
    }
    assert_eq!(keys, (0..100).map(|n| format!("s{n:03}")).collect::<Vec<_>>());
    let back = KeyRange::new(Some("s0"), Some("s05"), Some("s02"), true).unwrap();
    let page = k2v.range(BUCKET, &RangeQuery { range: back, ..query("p3", Some(3)) }, false).await.unwrap();
    let keys: Vec<_> = page.items.iter().map(|(key, _)| key.as_str()).collect();
    assert_eq!((keys, page.next.as_deref()), (vec!["s049", "s048", "s047"], Some("s046")));
    let index = IndexQuery { range: KeyRange::all(), limit: 4 };
    let page = k2v.index(BUCKET, &index).await.unwrap();
    assert_eq!((page.entries.len(), page.next.as_deref()), (4, Some("p4")));
    assert_eq!((page.entries[3].0.as_str(), page.entries[3].1.entries), ("p3", 100));
    let rest = IndexQuery { range: KeyRange::all().resume_from(b"p4"), limit: 100 };
    let page = k2v.index(BUCKET, &rest).await.unwrap();
    assert_eq!((page.entries.len(), page.next), (6, None));
    let totals = k2v.totals(BUCKET).await.unwrap();
    assert_eq!((totals.entries, totals.bytes), (1000, 2890));
    assert_eq!(k2v.totals(BucketId([9; 16])).await.unwrap().entries, 0);
}

#[tokio::test]
async fn filters_see_merged_items_when_replicas_differ() {
    let mut cluster = TestCluster::start(short_delays()).await;
    let k2v = clients(&cluster).await.remove(0);
    for key in ["a", "b", "c", "d"] {
        k2v.insert(BUCKET, vec![fresh("p", key, "1")]).await.unwrap();
    }
    cluster.until_all("all have them", |node| rows(node, TableId::K2vItem) == (4, 4)).await;
    drop(k2v);
    // One node misses a deletion and a conflict.
    cluster.crash(2);
    let k2v = clients(&cluster).await.remove(0);
    let seen = read(&k2v, "p", "b").await.unwrap().context();
    k2v.insert(BUCKET, vec![insert_of("p", "b", seen, None), fresh("p", "c", "2")]).await.unwrap();
    cluster.restart(2).await;
    let k2v = clients(&cluster).await;
    for k2v in k2v {
        let all = |conflicts_only, tombstones| RangeQuery { conflicts_only, tombstones, ..query("p", None) };
        let keys = async |query: RangeQuery| {
            let page = k2v.range(BUCKET, &query, false).await.unwrap();
            page.items.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
        };
        assert_eq!(keys(all(false, false)).await, ["a", "c", "d"]);
        assert_eq!(keys(all(false, true)).await, ["a", "b", "c", "d"]);
        assert_eq!(keys(all(true, false)).await, ["c"]);
        let page = k2v.range(BUCKET, &RangeQuery { limit: Some(2), ..all(false, false) }, true).await;
        assert_eq!(page.unwrap().next.as_deref(), Some("d"));
    }
}

#[tokio::test]
async fn reads_of_many_large_items_end_early() {
    let mut cluster = TestCluster::start(short_delays()).await;
    // One node misses the items, so that all have to be read by key to tell whether they are in conflict.
    cluster.crash(2);
    let k2v = clients(&cluster).await.remove(0);
    let keys: Vec<String> = (0..12).map(|n| format!("{n:02}")).collect();
    for (n, key) in keys.iter().enumerate() {
        let large = Some(Bytes::from(vec![n as u8; 1 << 20]));
        k2v.insert(BUCKET, vec![insert_of("p", key, Context::new(), large)]).await.unwrap();
    }
    k2v.insert(BUCKET, vec![fresh("p", "00", "2"), fresh("p", "11", "2")]).await.unwrap();
    let read = k2v.read(BUCKET, "p", &keys, false).await.unwrap();
    assert_eq!(read.len(), MAX_PAGE_BYTES >> 20);
    assert!(read.iter().all(Option::is_some));
    cluster.restart(2).await;
    for k2v in clients(&cluster).await {
        for reverse in [false, true] {
            let mut range = KeyRange::new(None, None, None, reverse).unwrap();
            let mut found = Vec::new();
            loop {
                let request = RangeQuery { range: range.clone(), conflicts_only: true, ..query("p", None) };
                let page = k2v.range(BUCKET, &request, false).await.unwrap();
                found.extend(page.items.into_iter().map(|(key, _)| key));
                let Some(next) = page.next else { break };
                range = range.resume_from(next.as_bytes());
            }
            assert_eq!(found, if reverse { ["11", "00"] } else { ["00", "11"] });
        }
    }
}

#[tokio::test]
async fn an_oversized_item_is_refused_until_its_values_are_merged() {
    let cluster = TestCluster::start(short_delays()).await;
    let k2v = clients(&cluster).await.remove(0);
    let large = |n: u8| Some(Bytes::from(vec![n; MAX_K2V_VALUE]));
    let write = |n| insert_of("p", "s", Context::new(), large(n));
    let fit = MAX_K2V_ITEM / MAX_K2V_VALUE;
    for n in 0..fit {
        k2v.insert(BUCKET, vec![write(n as u8)]).await.unwrap();
    }
    let refused = k2v.insert(BUCKET, vec![fresh("p", "t", "fits"), write(99)]).await;
    let Err(K2vError::Refused(refused)) = refused else { panic!("{refused:?}") };
    assert_eq!(refused, [(1, K2vRefusal::TooLarge)]);
    assert!(read(&k2v, "p", "t").await.is_some());
    let item = read(&k2v, "p", "s").await.unwrap();
    assert_eq!(item.values().len(), fit);
    k2v.insert(BUCKET, vec![insert_of("p", "s", item.context(), large(99))]).await.unwrap();
    assert_eq!(read(&k2v, "p", "s").await.unwrap().values().len(), 1);
    let over = insert_of("p", "s", Context::new(), Some(Bytes::from(vec![0; MAX_K2V_VALUE + 1])));
    assert!(matches!(k2v.insert(BUCKET, vec![over]).await, Err(K2vError::Unavailable(_))));
}

/// The number of watches on all running nodes.
fn watches(cluster: &TestCluster) -> usize {
    cluster.up().map(|node| node.rows.plane().unwrap().commit.k2v().hub.size().1).sum()
}

async fn until_watched(cluster: &TestCluster) {
    until("a read quorum of nodes watches for the poll", || watches(cluster) >= 2).await;
}

#[tokio::test]
async fn item_polls_return_a_newer_value_or_time_out() {
    let cluster = TestCluster::start(short_delays()).await;
    let k2v = clients(&cluster).await;
    let poll = |seen: Context, timeout| assert_send(k2v[0].poll_item(BUCKET, "p", "s", seen, timeout, false));
    assert!(poll(Context::new(), Duration::from_millis(50)).await.unwrap().is_none());
    until("no watch is left behind", || watches(&cluster) == 0).await;
    let woken = async {
        until_watched(&cluster).await;
        k2v[1].insert(BUCKET, vec![fresh("p", "other", "x")]).await.unwrap();
        k2v[1].insert(BUCKET, vec![fresh("p", "s", "a")]).await.unwrap();
    };
    let (item, ()) = tokio::join!(biased; poll(Context::new(), LONG), woken);
    let item = item.unwrap().unwrap();
    assert_eq!(texts(&item), [text("a")]);
    assert!(poll(item.context(), Duration::from_millis(300)).await.unwrap().is_none());
    k2v[2].insert(BUCKET, vec![fresh("p", "s", "b")]).await.unwrap();
    let item = poll(item.context(), LONG).await.unwrap().unwrap();
    assert_eq!(texts(&item), [text("a"), text("b")]);
    until("no watch is left behind", || watches(&cluster) == 0).await;
    assert_eq!(k2v[0].polls(), 0);
    let few = K2v::new(cluster.client().clone(), 0);
    let refused = few.poll_item(BUCKET, "p", "s", Context::new(), LONG, false).await;
    assert!(matches!(refused, Err(K2vError::TooManyPolls)));
}

#[tokio::test]
async fn range_polls_return_each_change_and_markers_survive_crashes() {
    let mut cluster = TestCluster::start(short_delays()).await;
    let k2v = clients(&cluster).await;
    let range = KeyRange::new(Some("a"), None, None, false).unwrap();
    k2v[0].insert(BUCKET, vec![fresh("p", "a1", "1"), fresh("p", "b1", "1")]).await.unwrap();
    // A replica that gets the item only after the first poll may report it again.
    cluster.until_all("all replicas have the items", |node| rows(node, TableId::K2vItem) == (2, 2)).await;
    let first = k2v[1].poll_range(BUCKET, "p", range.clone(), None, LONG, false).await.unwrap().unwrap();
    assert_eq!(first.items.iter().map(|(key, _)| key.as_str()).collect::<Vec<_>>(), ["a1"]);
    let poll = async |k2v: &Arc<K2v>, marker: &Marker, timeout| {
        // Round-trip the marker through text, because it is the only state that a restarted gateway gets.
        let marker = Some(Marker::from_text(&marker.to_text()).unwrap());
        let changes = k2v.poll_range(BUCKET, "p", range.clone(), marker, timeout, false).await.unwrap();
        changes.map(|changes| {
            let items: Vec<_> = changes.items.iter().map(|(key, item)| (key.clone(), texts(item))).collect();
            (changes.marker, items)
        })
    };
    assert!(poll(&k2v[0], &first.marker, Duration::from_millis(200)).await.is_none());
    until("no watch is left behind", || watches(&cluster) == 0).await;
    let woken = async {
        until_watched(&cluster).await;
        k2v[2].insert(BUCKET, vec![fresh("p", "b2", "x")]).await.unwrap();
        k2v[2].insert(BUCKET, vec![fresh("p", "a2", "2")]).await.unwrap();
    };
    let (changes, ()) = tokio::join!(biased; poll(&k2v[0], &first.marker, LONG), woken);
    let (marker, items) = changes.unwrap();
    assert_eq!(items, [("a2".to_owned(), vec![text("2")])]);
    // Late replication of the same change does not wake the poll.
    assert!(poll(&k2v[1], &marker, Duration::from_millis(500)).await.is_none());
    // Changes while the poller is away, with nodes going down and coming back.
    drop(k2v);
    cluster.crash(1);
    let k2v = clients(&cluster).await;
    let seen = read(&k2v[0], "p", "a1").await.unwrap().context();
    k2v[0].insert(BUCKET, vec![insert_of("p", "a1", seen, None)]).await.unwrap();
    let (marker, mut items) = poll(&k2v[1], &marker, LONG).await.unwrap();
    // A change that reached the remaining node late may be reported again.
    items.retain(|item| *item != ("a2".to_owned(), vec![text("2")]));
    assert_eq!(items, [("a1".to_owned(), vec![None])]);
    k2v[1].insert(BUCKET, vec![fresh("p", "a3", "3")]).await.unwrap();
    drop(k2v);
    cluster.restart(1).await;
    cluster.crash(0);
    let k2v = clients(&cluster).await;
    let (marker, items) = poll(&k2v[0], &marker, LONG).await.unwrap();
    assert!(items.contains(&("a3".to_owned(), vec![text("3")])), "{items:?}");
    assert!(poll(&k2v[1], &marker, Duration::from_millis(500)).await.is_none());
    let other = KeyRange::all();
    let beyond = k2v[0].poll_range(BUCKET, "p", other, Some(marker), LONG, false).await;
    assert!(matches!(beyond, Err(K2vError::Marker(MarkerError::OtherRange))));
}

#[tokio::test]
async fn a_poll_continues_when_watched_nodes_crash() {
    let mut cluster = TestCluster::start(short_delays()).await;
    let at = cluster.node(2).control.cluster.clone();
    let k2v = K2v::new(at, 10);
    let (done, waiting) = tokio::sync::oneshot::channel();
    hayloft_common::env::Env::real().spawn("poll", async move {
        let item = k2v.poll_item(BUCKET, "p", "s", Context::new(), LONG, false).await.unwrap();
        done.send(item).unwrap();
    });
    for i in [0, 1] {
        until_watched(&cluster).await;
        cluster.crash(i);
        until_watched(&cluster).await;
        cluster.restart(i).await;
        cluster.until_connected().await;
    }
    clients(&cluster).await[0].insert(BUCKET, vec![fresh("p", "s", "a")]).await.unwrap();
    assert_eq!(texts(&waiting.await.unwrap().unwrap()), [text("a")]);
}

#[tokio::test]
async fn deleted_items_are_collected_and_later_writes_of_the_key_survive() {
    let settings = Settings { k2v_tombstone_delay: Duration::from_millis(300), ..short_delays() };
    let cluster = TestCluster::start(settings).await;
    let k2v = clients(&cluster).await;
    k2v[0].insert(BUCKET, vec![fresh("p", "s", "a")]).await.unwrap();
    // A node that has yet to get the value would look as if it had the deletion.
    cluster.until_all("all have the value", |node| rows(node, TableId::K2vItem) == (1, 1)).await;
    let first = k2v[0].poll_range(BUCKET, "p", KeyRange::all(), None, LONG, false).await.unwrap().unwrap();
    let seen = read(&k2v[0], "p", "s").await.unwrap().context();
    k2v[1].insert(BUCKET, vec![insert_of("p", "s", seen.clone(), None)]).await.unwrap();
    // Totals come from the node with the highest count.
    cluster.until_all("all have the deletion", |node| rows(node, TableId::K2vItem).1 == 0).await;
    assert_eq!(k2v[0].totals(BUCKET).await.unwrap().entries, 0);
    let none = k2v[0].index(BUCKET, &IndexQuery { range: KeyRange::all(), limit: 9 }).await.unwrap();
    assert!(none.entries.is_empty());
    cluster.until_all("the tombstone is gone", |node| rows(node, TableId::K2vItem) == (0, 0)).await;
    let expired = k2v[0].poll_range(BUCKET, "p", KeyRange::all(), Some(first.marker), LONG, false).await;
    assert!(matches!(expired, Err(K2vError::Marker(MarkerError::Expired))), "{expired:?}");
    // One client writes with the old causality token, and one without a token.
    k2v[2].insert(BUCKET, vec![insert_of("p", "s", seen, value("b"))]).await.unwrap();
    k2v[0].insert(BUCKET, vec![fresh("p", "s", "c")]).await.unwrap();
    assert_eq!(texts(&read(&k2v[1], "p", "s").await.unwrap()), [text("b"), text("c")]);
    cluster.until_all("all hold it", |node| rows(node, TableId::K2vItem) == (1, 1)).await;
    assert_eq!(k2v[0].totals(BUCKET).await.unwrap().values, 2);
}
