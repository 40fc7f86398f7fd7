//! The change feed over replicas that lag and die: which writes have events, what they cost, and how a feed is trimmed.

use futures::future::join_all;
use hayloft_common::env::{Clock, Env};
use hayloft_common::schema::setting::VersioningStatus;
use hayloft_gateway_data::{
    Cause, ChangeKind, Cursor, Deletion, Event, Gap, Gateway, ListVersions, Listed, Precondition, Reader,
    Retention, Shard, Trimmed, caused_by,
};
use hayloft_gateway_testing::fixtures::{YEARS_10_MS, body_of, bucket, config, md5_hex, put, put_of};
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_gateway_testing::versions::keep;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Follows tokio's paused time.
struct PausedClock {
    start: tokio::time::Instant,
    offset_ms: i64,
}

impl Clock for PausedClock {
    fn wall_micros(&self) -> u64 {
        (1_800_000_000_000_000 + self.monotonic().as_micros() as u64)
            .saturating_add_signed(self.offset_ms * 1000)
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }
}

fn gateway_at(store: &Arc<Replicas>, offset_ms: i64) -> Arc<Gateway> {
    let clock = Arc::new(PausedClock { start: tokio::time::Instant::now(), offset_ms });
    Gateway::new(Env { clock, ..Env::real() }, store.clone(), config())
}

fn shard() -> Shard {
    Shard { bucket: bucket(1).id(), index: 0 }
}

/// Reads until nothing has come for a minute. Returns the events, the gaps and the last cursor.
async fn drain(reader: &mut Reader) -> (Vec<Event>, Vec<Gap>, Option<Cursor>) {
    let (mut events, mut gaps, mut cursor) = (Vec::new(), Vec::new(), None);
    while let Ok(batch) = tokio::time::timeout(Duration::from_mins(1), reader.next()).await {
        let batch = batch.unwrap();
        events.extend(batch.events);
        gaps.extend(batch.gap);
        cursor = Some(batch.cursor);
    }
    (events, gaps, cursor)
}

async fn opened(store: &Arc<Replicas>) -> (Arc<Gateway>, Cursor, Reader) {
    let gateway = gateway_at(store, 0);
    let cursor = gateway.feed.open(shard()).await.unwrap();
    let reader = gateway.feed.reader(shard(), cursor);
    (gateway, cursor, reader)
}

fn keys(events: &[Event]) -> Vec<&str> {
    events.iter().map(|event| event.change.key.as_str()).collect()
}

#[tokio::test(start_paused = true)]
async fn only_a_gateways_first_write_to_a_feed_takes_another_round_trip() {
    let (store, bucket) = (Arc::new(Replicas::new(3, 1)), bucket(1));
    let writer = gateway_at(&store, 0);
    put(&writer, &bucket, "before", b"0").await.unwrap();
    assert!(!store.calls().contains_key("write_events"));
    let (_, _, mut reader) = opened(&store).await;
    for key in ["a", "b", "c"] {
        put(&writer, &bucket, key, b"1").await.unwrap();
    }
    assert_eq!((store.calls()["write_rows"], store.calls()["write_events"]), (4, 1));
    assert_eq!(keys(&drain(&mut reader).await.0), ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn events_name_the_change_and_its_cause() {
    let (store, bucket) = (Arc::new(Replicas::new(3, 2)), bucket(1));
    let (gateway, _, mut reader) = opened(&store).await;
    let cause = Cause { request_id: "first".into(), ..Cause::default() };
    caused_by(cause.clone(), put(&gateway, &bucket, "k", b"data")).await.unwrap();
    gateway.objects.delete_many(&bucket, vec!["k".into(), "l".into()]).await;
    keep(&gateway, &bucket, VersioningStatus::Enabled).await;
    let version = put(&gateway, &bucket, "k", b"more").await.unwrap().version;
    gateway.objects.update_metadata(&bucket, "k", None, |_| Ok(())).await.unwrap();
    let delete = |version| {
        gateway.objects.remove(&bucket, Deletion { key: "k".into(), version, ..Deletion::default() })
    };
    let marker = delete(None).await.unwrap().marker.unwrap();
    delete(Some(version)).await.unwrap();

    let (mut events, ..) = drain(&mut reader).await;
    assert_eq!(
        (&events[0].cause, events[0].change.size, &events[0].change.etag),
        (&cause, 4, &md5_hex(b"data"))
    );
    assert_eq!(events.remove(2).change.key, "l");
    assert!(events.is_sorted_by(|a, b| a.sequencer() < b.sequencer()));
    let found: Vec<_> = events.into_iter().map(|event| (event.change.kind, event.change.version)).collect();
    let (version, marker) = (Some(version.to_string()), Some(marker.to_string()));
    let expected = [
        (ChangeKind::Put, None),
        (ChangeKind::Delete, None),
        (ChangeKind::Put, version.clone()),
        (ChangeKind::Metadata, version.clone()),
        (ChangeKind::DeleteMarker, marker),
        (ChangeKind::Delete, version),
    ];
    assert_eq!(found, expected);
}

#[tokio::test(start_paused = true)]
async fn of_racing_creations_only_the_winners_have_events_whatever_the_clocks_say() {
    for seed in 0..20 {
        let (store, bucket) = (Arc::new(Replicas::new(3, seed)), bucket(1));
        (0..3).for_each(|replica| store.set_stale(replica, 100));
        store.set_page(3);
        let (reading, _, mut reader) = opened(&store).await;
        reading.feed.set_fence_delay(Duration::ZERO);
        let writers = [0, YEARS_10_MS, -YEARS_10_MS].map(|offset| gateway_at(&store, offset));
        let write = |(n, writer): (usize, &Arc<Gateway>)| {
            let (writer, bucket) = (writer.clone(), bucket.clone());
            async move {
                let mut won = Vec::new();
                for key in (0..8).map(|key| key.to_string()) {
                    let request_id = format!("{key} by {n}");
                    let absent = Some(Precondition::Absent);
                    let create = writer.objects.put_if(
                        put_of(&bucket, &key, Some(1)),
                        absent,
                        false,
                        body_of(b"x", 1),
                    );
                    let cause = Cause { request_id: request_id.clone(), ..Cause::default() };
                    won.extend(caused_by(cause, create).await.ok().map(|_| request_id));
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                won
            }
        };
        let (won, (events, gaps, _)) =
            tokio::join!(join_all(writers.iter().enumerate().map(write)), drain(&mut reader));
        let announced: BTreeSet<String> = events.into_iter().map(|event| event.cause.request_id).collect();
        assert_eq!((announced.len(), gaps.len()), (8, 0), "seed {seed}");
        assert_eq!(announced, won.into_iter().flatten().collect(), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_undecided_event_delays_later_ones_and_its_write_is_spread() {
    let (store, bucket) = (Arc::new(Replicas::new(3, 3)), bucket(1));
    let (gateway, _, mut reader) = opened(&store).await;
    put(&gateway, &bucket, "first", b"1").await.unwrap();
    store.set_torn(255);
    put(&gateway, &bucket, "torn", b"2").await.unwrap_err();
    store.set_torn(0);
    put(&gateway, &bucket, "last", b"3").await.unwrap();
    assert_eq!(keys(&drain(&mut reader).await.0), ["first", "torn", "last"]);
    for _ in 0..10 {
        assert_eq!(gateway.objects.head(&bucket, "torn", None).await.unwrap().version.size, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_expiration_has_events_only_for_the_objects_that_it_deleted() {
    for seed in 0..20 {
        let (store, bucket) = (Arc::new(Replicas::new(3, seed)), bucket(1));
        let (gateway, _, mut reader) = opened(&store).await;
        for key in ["expired", "overwritten"] {
            put(&gateway, &bucket, key, b"old").await.unwrap();
        }
        let list = ListVersions { max: 1000, ..ListVersions::default() };
        let found = gateway.objects.list_versions(&bucket, list).await.unwrap().entries;
        let found = found.into_iter().filter_map(|listed| match listed {
            Listed::Entry(entry) => Some(entry),
            Listed::Prefix(_) => None,
        });
        // One replica misses the overwrite, so it stores the batch and its events. The others refuse it.
        store.set_dead(2, true);
        put(&gateway, &bucket, "overwritten", b"newer").await.unwrap();
        store.set_dead(2, false);
        assert_eq!(gateway.objects.expire(&bucket, found.collect(), 4).await.unwrap(), 1, "seed {seed}");
        assert_eq!(gateway.objects.head(&bucket, "overwritten", None).await.unwrap().version.size, 5);

        let began = tokio::time::Instant::now();
        let (events, ..) = drain(&mut reader).await;
        assert_eq!(keys(&events), ["expired", "overwritten", "overwritten", "expired"], "seed {seed}");
        assert_eq!(events[3].change.kind, ChangeKind::Delete, "seed {seed}");
        // `drain` ends with a quiet minute. An undecided event would add 20 seconds.
        assert!(began.elapsed() < Duration::from_secs(70), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn trimming_reports_a_gap_only_to_readers_that_lost_events() {
    let (store, bucket) = (Arc::new(Replicas::new(3, 4)), bucket(1));
    store.set_page(2);
    let (gateway, start, mut reader) = opened(&store).await;
    let feed = &gateway.feed;
    feed.advance(shard(), "slow", start).await.unwrap();
    for key in 0..9 {
        put(&gateway, &bucket, &key.to_string(), b"x").await.unwrap();
    }
    let (all, ..) = drain(&mut reader).await;
    assert_eq!(feed.backlog(shard(), start, 100).await.unwrap().events, 9);
    let subscribers = ["slow".to_owned()];
    feed.trim(shard(), &subscribers, Retention { keep_read: Duration::ZERO, ..Retention::default() })
        .await
        .unwrap();
    assert!(!feed.backlog(shard(), start, 100).await.unwrap().is_lost, "the subscriber needs them all");

    let five = Retention { max_events: 5, ..Retention::default() };
    assert_eq!(feed.trim(shard(), &subscribers, five).await.unwrap(), Trimmed::Open);
    let (events, gaps, _) = drain(&mut feed.reader(shard(), start)).await;
    assert_eq!((&events[..], &gaps[..]), (&all[4..], &[Gap { from: start.date, to: all[3].date }][..]));
    let (events, gaps, _) = drain(&mut feed.reader(shard(), Cursor { date: all[3].date, ..start })).await;
    assert_eq!((events.len(), gaps.len()), (5, 0));
}

#[tokio::test(start_paused = true)]
async fn an_unread_feed_is_closed_and_a_returning_reader_gets_a_gap() {
    let (store, bucket) = (Arc::new(Replicas::new(3, 5)), bucket(1));
    let (gateway, _, mut reader) = opened(&store).await;
    put(&gateway, &bucket, "unread", b"x").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(gateway.feed.trim(shard(), &[], Retention::default()).await.unwrap(), Trimmed::Open);
    let at_once = Retention { keep_read: Duration::ZERO, ..Retention::default() };
    assert_eq!(gateway.feed.trim(shard(), &[], at_once).await.unwrap(), Trimmed::Closed);
    put(&gateway, &bucket, "while closed", b"x").await.unwrap();
    assert!(reader.next().await.unwrap().gap.is_some());
    put(&gateway, &bucket, "reopened", b"x").await.unwrap();
    assert_eq!(keys(&drain(&mut reader).await.0), ["reopened"]);
}
