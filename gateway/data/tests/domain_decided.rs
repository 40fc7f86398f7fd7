//! Reads of conditionally written objects return only decided rows, and need no write quorum once a row is decided.

use hayloft_common::schema::setting::{Setting as _, Versioning};
use hayloft_gateway_data::{Bucket, DomainError, Gateway, ListRequest, ListVersions, Listed, Precondition};
use hayloft_gateway_testing::fixtures::*;
use hayloft_gateway_testing::replicas::Replicas;
use std::sync::Arc;

const KEY: &str = "log/1";

async fn create(gateway: &Gateway, bucket: &Arc<Bucket>, data: &[u8]) -> Result<(), DomainError> {
    let (put, condition) = (put_of(bucket, KEY, None), Some(Precondition::Absent));
    gateway.objects.put_if(put, condition, false, body_of(data, 100)).await.map(drop)
}

/// The number of entries in a listing with or without a delimiter.
async fn listed(gateway: &Gateway, bucket: &Bucket, delimiter: Option<&str>) -> usize {
    let list = ListRequest { delimiter: delimiter.map(str::to_owned), max: 10, ..ListRequest::default() };
    gateway.objects.list(bucket, list).await.unwrap().entries.len()
}

/// Runs a write until its accept has reached one replica, and drops it as a crash of its gateway would.
async fn interrupt(store: &Replicas, write: impl Future<Output = Result<(), DomainError>>) {
    let accepts = store.count("accept");
    let is_sent = async {
        while store.count("accept") == accepts {
            tokio::task::yield_now().await;
        }
    };
    store.set_torn(255);
    tokio::select! { biased;
        () = is_sent => {}
        result = write => panic!("the write ended with {result:?}"),
    }
    store.set_torn(0);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_write_that_was_seen_stays_whichever_replica_is_down() {
    let mut seen = [0, 0];
    for seed in 0..60 {
        let (store, gateway, bucket) = setup(seed, 1);
        let deletes = seed % 2 == 1;
        if deletes {
            create(&gateway, &bucket, b"x").await.unwrap();
            interrupt(&store, gateway.objects.delete_if(&bucket, KEY, Some(Precondition::Present))).await;
        } else {
            interrupt(&store, create(&gateway, &bucket, b"x")).await;
        }
        let mut was_seen = false;
        for dead in [0, 1, 2, 0, 1] {
            store.set_dead(dead, true);
            let exists = match seed % 3 {
                0 => get(&gateway, &bucket, KEY).await.is_ok(),
                n => listed(&gateway, &bucket, (n == 1).then_some("/")).await == 1,
            };
            assert!(!was_seen || exists != deletes, "seed {seed}");
            was_seen = exists != deletes;
            store.set_dead(dead, false);
        }
        seen[usize::from(deletes)] += usize::from(was_seen);
    }
    assert_eq!(seen, [30, 30]);
}

#[tokio::test(start_paused = true)]
async fn one_of_two_copies_serves_a_decided_row_and_no_other() {
    let store = Arc::new(Replicas::new(2, 1));
    let (gateway, bucket) = (gateway(&store), bucket(1));
    create(&gateway, &bucket, b"x").await.unwrap();
    let read_each = async || {
        let mut results = Vec::new();
        for dead in 0..2 {
            store.set_dead(dead, true);
            results.push(get(&gateway, &bucket, KEY).await);
            store.set_dead(dead, false);
        }
        results
    };
    assert!(read_each().await.iter().all(Result::is_ok));
    assert_eq!(store.count("prepare"), 1, "the reads took one round trip");
    interrupt(&store, gateway.objects.delete_if(&bucket, KEY, Some(Precondition::Present))).await;
    let mut results = read_each().await;
    results.sort_by_key(Result::is_err);
    assert!(matches!(results[..], [Ok(_), Err(DomainError::Unavailable { .. })]), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn the_version_of_a_write_that_lost_is_not_listed() {
    let mut races_won = 0;
    for seed in 0..30 {
        let (store, gateway, _) = setup(seed, 1);
        let bucket = create_bucket(&gateway, "versioned", Some(1)).await;
        let enabled = br#"{"Status":"Enabled"}"#.to_vec();
        gateway.control.set_setting(bucket.id(), Versioning::NUMBER, Some(enabled)).await.unwrap();
        interrupt(&store, create(&gateway, &bucket, b"first")).await;
        store.set_dead(0, true);
        let has_won = create(&gateway, &bucket, b"second").await.is_ok();
        store.set_dead(0, false);
        store.set_dead(1, true);
        let list = ListVersions { max: 10, ..ListVersions::default() };
        let entries = gateway.objects.list_versions(&bucket, list).await.unwrap().entries;
        let winner = md5_hex(if has_won { b"second" } else { b"first" });
        assert!(matches!(&entries[..], [Listed::Entry(only)] if only.version.etag == winner), "{entries:?}");
        races_won += usize::from(has_won);
    }
    assert!(races_won > 0, "the case under test never occurred");
}
