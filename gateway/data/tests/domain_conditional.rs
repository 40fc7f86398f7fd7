//! Conditional writes: races with one winner, compare-and-swap counters, conditions on every kind of write, and bucket names.
use futures::StreamExt as _;
use futures::future::join_all;
use hayloft_common::limits::MAX_ROW_BLOCKS;
use hayloft_common::schema::BlockOwner;
use hayloft_common::schema::setting::VersioningStatus;
use hayloft_gateway_data::{
    BodyChecks, Bucket, CompleteUpload, Condition, Deletion, DomainError, Gateway, IdempotencyToken,
    Precondition, PurgedVersion, PutDone,
};
use hayloft_gateway_testing::fixtures::stopping::Stopping;
use hayloft_gateway_testing::fixtures::*;
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_gateway_testing::versions::{deletion, keep, list};
use std::sync::Arc;
use std::sync::atomic::Ordering;

async fn put_if(
    gateway: &Arc<Gateway>,
    bucket: &Arc<Bucket>,
    key: &str,
    data: &[u8],
    condition: Precondition,
) -> Result<PutDone, DomainError> {
    let put = put_of(bucket, key, Some(data.len() as u64));
    gateway.objects.put_if(put, Some(condition), false, body_of(data, 700)).await
}

fn etag(text: &str) -> Precondition {
    Precondition::Etag(text.into())
}

fn is_412<T: std::fmt::Debug>(result: &Result<T, DomainError>) -> bool {
    matches!(result, Err(DomainError::PreconditionFailed { .. }))
}

fn is_404<T: std::fmt::Debug>(result: &Result<T, DomainError>) -> bool {
    matches!(result, Err(DomainError::NoSuchKey { .. }))
}

/// Three gateways, one of whose clocks is years behind, over replicas of which one lags.
fn gateways(seed: u64) -> (Arc<Replicas>, Vec<Arc<Gateway>>) {
    let store = Arc::new(Replicas::new(3, seed));
    store.set_stale(2, 128);
    let all = [0, -YEARS_10_MS, 700].map(|offset| gateway_with(&store, offset, config()));
    (store, all.into())
}

#[tokio::test]
async fn conditions_are_evaluated_as_in_s3() {
    for size in [10, 5000] {
        let (_, gateways) = gateways(1);
        let (one, two, bucket) = (&gateways[0], &gateways[1], bucket(2));
        let (old, new) = (noise(size, 1), noise(size, 2));
        assert!(is_404(&put_if(one, &bucket, "k", &old, Precondition::Present).await));
        assert!(is_404(&put_if(one, &bucket, "k", &old, etag("x")).await));
        let first = put_if(one, &bucket, "k", &old, Precondition::Absent).await.unwrap();
        assert!(is_412(&put_if(two, &bucket, "k", &new, Precondition::Absent).await));
        assert!(is_412(&put_if(two, &bucket, "k", &new, etag("x")).await));
        assert_eq!(get(one, &bucket, "k").await.unwrap(), old);
        let second = put_if(two, &bucket, "k", &new, etag(&first.etag)).await.unwrap();
        assert!(is_412(&put_if(one, &bucket, "k", &old, etag(&first.etag)).await));
        assert_eq!(get(one, &bucket, "k").await.unwrap(), new);
        put_if(one, &bucket, "k", &old, Precondition::Present).await.unwrap();
        // A plain write is seen by conditions, and the other way round.
        put(two, &bucket, "k", &new).await.unwrap();
        assert!(is_412(&one.objects.delete_if(&bucket, "k", Some(etag(&first.etag))).await));
        one.objects.delete_if(&bucket, "k", Some(etag(&second.etag))).await.unwrap();
        assert!(is_404(&get(two, &bucket, "k").await));
        assert!(is_404(&one.objects.delete_if(&bucket, "k", Some(Precondition::Present)).await));
        put_if(two, &bucket, "k", &old, Precondition::Absent).await.unwrap();
        one.objects.delete(&bucket, "k").await.unwrap();
        put_if(two, &bucket, "k", &old, Precondition::Absent).await.unwrap();
    }
}

#[tokio::test]
async fn one_of_many_concurrent_creates_wins() {
    let (_, gateways) = gateways(2);
    let bucket = bucket(4);
    for round in 0..20u64 {
        let key = format!("lock-{round}");
        let size = if round % 2 == 0 { 20 } else { 3000 };
        let race = (0..12u64).map(|client| {
            let (gateway, bucket, key) = (&gateways[client as usize % 3], &bucket, &key);
            async move { put_if(gateway, bucket, key, &noise(size, client), Precondition::Absent).await }
        });
        let results = join_all(race).await;
        let won: Vec<u64> = (0..).zip(&results).filter(|(_, r)| r.is_ok()).map(|(n, _)| n).collect();
        assert_eq!(won.len(), 1, "{results:?}");
        assert!(results.iter().all(|r| r.is_ok() || is_412(r)), "{results:?}");
        assert_eq!(get(&gateways[0], &bucket, &key).await.unwrap(), noise(size, won[0]));
    }
}

#[tokio::test]
async fn a_counter_counts_what_was_acknowledged() {
    let (store, gateways) = gateways(3);
    let bucket = bucket(1);
    put(&gateways[0], &bucket, "n", b"").await.unwrap();
    store.set_torn(80);
    let client = |client: usize| {
        let (gateway, bucket) = (gateways[client % 3].clone(), bucket.clone());
        async move {
            let (mut done, mut unknown, mut refused) = (Vec::new(), Vec::new(), Vec::new());
            for n in 0..50 {
                let entry = format!("{client}.{n} ");
                let object = loop {
                    match gateway.objects.open(&bucket, "n", None).await {
                        // The accept with which a read finishes a torn write can be torn too.
                        Err(DomainError::Unavailable { .. }) => {}
                        opened => break opened.unwrap(),
                    }
                };
                let old = object.head.version.etag.clone();
                let size = object.head.version.size;
                let mut data = read(object.read(0..size)).await.unwrap();
                tokio::task::yield_now().await;
                data.extend_from_slice(entry.as_bytes());
                match put_if(&gateway, &bucket, "n", &data, etag(&old)).await {
                    Ok(_) => done.push(entry),
                    Err(DomainError::PreconditionFailed { .. }) => refused.push(entry),
                    Err(DomainError::Unavailable { .. } | DomainError::AmbiguousConflict) => {
                        unknown.push(entry);
                    }
                    Err(other) => panic!("{other}"),
                }
            }
            (done, unknown, refused)
        }
    };
    let results = join_all((0..9).map(client)).await;
    store.set_torn(0);
    let list = String::from_utf8(get(&gateways[0], &bucket, "n").await.unwrap()).unwrap();
    let (mut done, mut unknown) = (0, 0);
    for (client_done, client_unknown, client_refused) in results {
        done += client_done.len();
        unknown += client_unknown.len();
        for entry in client_done {
            assert_eq!(list.matches(&entry).count(), 1, "{entry} was acknowledged: {list}");
        }
        for entry in client_unknown {
            assert!(list.matches(&entry).count() <= 1, "{entry} was done twice: {list}");
        }
        for entry in client_refused {
            assert!(!list.split(' ').any(|e| e == entry.trim()), "{entry} was refused: {list}");
        }
    }
    assert!(done > 10 && unknown > 0, "{done} done, {unknown} unknown");
    assert!((done..=done + unknown).contains(&list.split_whitespace().count()));
}

#[tokio::test]
async fn a_condition_that_fails_is_answered_without_the_body() {
    let (_, gateways) = gateways(4);
    let (gateway, bucket) = (&gateways[0], bucket(1));
    put(gateway, &bucket, "k", b"there").await.unwrap();
    let refused = |evaluate_first, body| {
        let request = put_of(&bucket, "k", Some(1 << 30));
        gateway.objects.put_if(request, Some(Precondition::Absent), evaluate_first, body)
    };
    let unread = futures::stream::poll_fn(|_| panic!("the body was asked for")).boxed();
    assert!(is_412(&refused(true, unread).await));
    let endless = futures::stream::pending().boxed();
    assert!(is_412(&refused(false, endless).await));
    assert_eq!(gateway.free_memory(), gateways[1].free_memory());
}

#[tokio::test]
async fn conditional_writes_take_the_round_trips_they_promise() {
    let (store, gateway, bucket) = setup(5, 1);
    let created = put_if(&gateway, &bucket, "k", b"small", Precondition::Absent).await.unwrap();
    let calls = || ["prepare", "accept", "write_rows", "put_block"].map(|call| store.count(call));
    assert_eq!(calls(), [1, 1, 0, 0]);
    put_if(&gateway, &bucket, "k", &noise(900, 1), etag(&created.etag)).await.unwrap();
    assert_eq!(calls(), [2, 2, 0, 1]);
    put(&gateway, &bucket, "k", b"small").await.unwrap();
    assert_eq!(calls(), [2, 2, 1, 1]);
    assert!(is_412(&put_if(&gateway, &bucket, "k", b"x", Precondition::Absent).await));
    assert_eq!((store.count("prepare"), store.count("accept")), (3, 2));
}

#[tokio::test]
async fn copies_check_conditions_on_their_destination() {
    let (_, gateways) = gateways(6);
    let (gateway, bucket) = (&gateways[0], bucket(2));
    for size in [50, 4000] {
        let data = noise(size, size as u64);
        let key = format!("to-{size}");
        put(gateway, &bucket, "from", &data).await.unwrap();
        let source = gateway.objects.head(&bucket, "from", None).await.unwrap();
        let copy_if = |condition| gateway.objects.copy_if(&source, copy_of(&bucket, &key), Some(condition));
        assert!(is_404(&copy_if(etag("x")).await));
        let created = copy_if(Precondition::Absent).await.unwrap();
        assert!(is_412(&copy_if(Precondition::Absent).await));
        assert!(is_412(&copy_if(etag("x")).await));
        copy_if(etag(&created.etag)).await.unwrap();
        assert_eq!(get(&gateways[1], &bucket, &key).await.unwrap(), data);
    }
}

/// An upload with one part, and how to complete it.
async fn upload(gateway: &Arc<Gateway>, bucket: &Arc<Bucket>, data: &[u8]) -> CompleteUpload {
    let target = begin_upload(gateway, upload_of(bucket, "k")).await;
    let checks = BodyChecks { length: Some(data.len() as u64), ..BodyChecks::default() };
    let part = gateway.objects.put_part(target.clone(), 1, checks, body_of(data, 700)).await.unwrap();
    complete_of(target, &[part])
}

#[tokio::test]
async fn a_conditional_complete_can_be_retried() {
    let (store, gateways) = gateways(7);
    let (gateway, bucket) = (&gateways[0], bucket(1));
    let (first, second) = (noise(5000, 1), noise(7000, 2));
    let one = upload(gateway, &bucket, &first).await;
    let two = upload(gateway, &bucket, &second).await;
    let complete = |which: &CompleteUpload, condition| {
        let (gateway, which) = (gateway.clone(), which.clone());
        async move { gateway.objects.complete_upload_if(which, Some(condition)).await }
    };
    assert!(is_404(&complete(&one, etag("x")).await));
    let created = complete(&one, Precondition::Absent).await.unwrap();
    // A retry after a lost response must not fail on the object that the first attempt created.
    assert_eq!(complete(&one, Precondition::Absent).await.unwrap(), created);
    assert!(is_412(&complete(&two, Precondition::Absent).await));
    assert!(is_412(&complete(&two, etag("x")).await));
    assert_eq!(get(gateway, &bucket, "k").await.unwrap(), first);
    // The upload is still open.
    complete(&two, etag(&created.etag)).await.unwrap();
    assert_eq!(get(gateway, &bucket, "k").await.unwrap(), second);
    store.collect();
    assert_eq!(get(gateway, &bucket, "k").await.unwrap(), second);
    put(gateway, &bucket, "k", b"plain").await.unwrap();
    assert!(is_412(&complete(&one, Precondition::Absent).await));
}

#[tokio::test]
async fn a_complete_whose_outcome_was_unknown_is_finished_by_its_repeat() {
    // The seeds run concurrently, because a gateway spends seconds trying to resolve an unknown outcome.
    futures::future::join_all((0..20).map(complete_twice)).await;
}

async fn complete_twice(seed: u64) {
    let (store, gateways) = gateways(100 + seed);
    let (gateway, bucket) = (&gateways[0], bucket(1));
    let data = noise(5000, seed);
    let one = upload(gateway, &bucket, &data).await;
    store.set_torn(255);
    let first = gateway.objects.complete_upload_if(one.clone(), Some(Precondition::Absent)).await;
    store.set_torn(0);
    if let Err(error) = &first {
        assert!(matches!(error, DomainError::Unavailable { .. }), "{error}");
    }
    let again = gateways[1].objects.complete_upload_if(one, Some(Precondition::Absent)).await;
    // `Unavailable` is allowed: only one replica has recorded that the upload is closed.
    match again {
        Ok(_) => assert_eq!(get(gateway, &bucket, "k").await.unwrap(), data),
        Err(DomainError::Unavailable { .. }) => {}
        Err(other) => panic!("{other}"),
    }
}

#[tokio::test]
async fn a_batch_delete_checks_each_condition() {
    let (_, gateways) = gateways(8);
    let (gateway, bucket) = (&gateways[0], bucket(4));
    let mut etags = Vec::new();
    for n in 0..6u8 {
        etags.push(put(gateway, &bucket, &format!("k{n}"), &[n]).await.unwrap().etag);
    }
    let long = "x".repeat(2000);
    let keys = vec![
        ("k0".to_owned(), None),
        ("k1".into(), Some(etag(&etags[1]))),
        ("k2".into(), Some(etag("other"))),
        ("k3".into(), Some(Precondition::Present)),
        ("gone".into(), Some(Precondition::Present)),
        ("gone".into(), None),
        (long, Some(Precondition::Present)),
    ];
    let wanted = keys.iter().map(|(key, condition)| Deletion {
        key: key.clone(),
        condition: condition.clone().map(Into::into),
        ..Deletion::default()
    });
    let outcomes = gateway.objects.remove_many(&bucket, wanted.collect()).await;
    assert!(outcomes.iter().zip(&keys).all(|(outcome, (key, _))| outcome.key == *key));
    let results: Vec<_> = outcomes.into_iter().map(|outcome| outcome.result).collect();
    assert!(results[0].is_ok() && results[1].is_ok() && results[3].is_ok() && results[5].is_ok());
    assert!(is_412(&results[2]) && is_404(&results[4]));
    assert!(matches!(results[6], Err(DomainError::KeyLength { len: 2000 })));
    for (n, left) in [(0, false), (1, false), (2, true), (3, false), (4, true)] {
        assert_eq!(get(&gateways[1], &bucket, &format!("k{n}")).await.is_ok(), left, "k{n}");
    }
}

#[tokio::test]
async fn a_purge_deletes_only_the_named_version() {
    let (_, gateways) = gateways(9);
    let (gateway, bucket) = (&gateways[0], bucket(1));
    put(gateway, &bucket, "k", b"one").await.unwrap();
    let head = gateway.objects.head(&bucket, "k", None).await.unwrap();
    let owner = BlockOwner::Object { bucket: bucket.id(), shard: bucket.shard_of("k"), key: "k".into() };
    put(gateway, &bucket, "k", b"two").await.unwrap();
    assert_eq!(gateway.objects.purge_version(head.version.id, &owner).await.unwrap(), PurgedVersion::Gone);
    let head = gateway.objects.head(&bucket, "k", None).await.unwrap();
    assert_eq!(gateway.objects.purge_version(head.version.id, &owner).await.unwrap(), PurgedVersion::Object);
    assert!(is_404(&get(gateway, &bucket, "k").await));
}

#[tokio::test]
async fn one_of_many_concurrent_bucket_creations_wins() {
    let (_, gateways) = gateways(10);
    let keys = [create_key(&gateways[0], true).await, create_key(&gateways[1], true).await];
    for round in 0..8 {
        let name = format!("wanted-{round}");
        let race = (0..8).map(|n| {
            let (gateway, key, name) = (&gateways[n % 3], &keys[n % 2], &name);
            async move { gateway.control.create_bucket_as(key, name).await }
        });
        let results = join_all(race).await;
        let winner = results.iter().position(Result::is_ok).unwrap();
        let mut by_owner = 0;
        for (n, result) in results.iter().enumerate() {
            match result {
                Ok(_) => assert_eq!(n, winner),
                Err(DomainError::BucketAlreadyOwnedByYou { .. }) => {
                    assert_eq!(n % 2, winner % 2, "BucketAlreadyOwnedByYou was returned to a non-owner");
                    by_owner += 1;
                }
                Err(DomainError::BucketAlreadyExists { .. }) => assert_ne!(n % 2, winner % 2),
                Err(other) => panic!("{other}"),
            }
        }
        assert_eq!(by_owner, 3);
        let created = results[winner].as_ref().unwrap().id();
        assert_eq!(gateways[0].control.resolve(&name).await.unwrap().id(), created);
        // The losers' buckets are deleted, along with their permissions.
        assert_eq!(gateways[0].control.list_buckets().await.unwrap().len(), round + 1);
    }
    let rights = gateways[0].control.list_keys().await.unwrap();
    let held = rights.iter().flat_map(|key| key.buckets.values()).filter(|p| p.value.any()).count();
    assert_eq!(held, 8);
}

#[tokio::test]
async fn a_moving_alias_never_belongs_to_two_buckets() {
    let (_, gateways) = gateways(11);
    let gateway = &gateways[0];
    let a = create_bucket(gateway, "bucket-0", None).await.id();
    let b = create_bucket(gateway, "bucket-1", None).await.id();
    gateway.control.add_global_alias(a, "shared").await.unwrap();
    gateway.control.add_global_alias(a, "shared").await.unwrap();
    let taken = gateway.control.add_global_alias(b, "shared").await;
    assert!(matches!(taken, Err(DomainError::BucketAlreadyExists { .. })));
    for _ in 0..5 {
        let (one, two) = tokio::join!(
            gateways[1].control.remove_global_alias(a, "shared"),
            gateways[2].control.add_global_alias(b, "shared")
        );
        one.unwrap();
        if two.is_err() {
            gateways[2].control.add_global_alias(b, "shared").await.unwrap();
        }
        assert_eq!(gateways[1].control.resolve("shared").await.unwrap().id(), b);
        gateways[0].control.remove_global_alias(b, "shared").await.unwrap();
        gateways[1].control.add_global_alias(a, "shared").await.unwrap();
    }
    let denied = gateway.control.create_bucket_as(&create_key(gateway, true).await, "shared").await;
    assert!(matches!(denied, Err(DomainError::BucketAlreadyExists { .. })));
}

/// A client whose answer was lost sends its call again, perhaps to another gateway.
#[tokio::test]
async fn a_call_that_took_effect_succeeds_again() {
    let (_, gateways) = gateways(10);
    let (one, two, bucket) = (&gateways[0], &gateways[1], bucket(1));
    let call = |name: &str, precondition| Condition {
        precondition,
        token: Some(IdempotencyToken::of(name.as_bytes())),
    };
    let put = async |gateway: &Gateway, data: &[u8], condition| {
        let put = put_of(&bucket, "lock", Some(data.len() as u64));
        gateway.objects.put_if(put, Some(condition), false, body_of(data, 700)).await
    };
    let mine = put(one, b"mine", call("a", Precondition::Absent)).await.unwrap();
    for gateway in [one, two] {
        assert_eq!(put(gateway, b"mine", call("a", Precondition::Absent)).await.unwrap().etag, mine.etag);
        assert!(is_412(&put(gateway, b"yours", call("b", Precondition::Absent)).await));
        assert!(is_412(&put(gateway, b"mine", Precondition::Absent.into()).await));
    }
    // Another client has replaced the object since.
    put(two, b"next", call("c", etag(&mine.etag))).await.unwrap();
    assert_eq!(put(one, b"mine", call("a", Precondition::Absent)).await.unwrap().etag, mine.etag);
    assert_eq!(get(two, &bucket, "lock").await.unwrap(), b"next");
    for gateway in [one, two] {
        gateway.objects.delete_if(&bucket, "lock", Some(call("d", Precondition::Present))).await.unwrap();
        assert!(is_404(
            &gateway.objects.delete_if(&bucket, "lock", Some(call("e", Precondition::Present))).await
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn deletions_of_versions_outlast_a_faster_writer() {
    // A replica that does not answer may hold a refused attempt, which makes the outcome unknown.
    for has_dead_replica in [false, true] {
        let (store, bucket) = (Stopping::new(&Arc::new(Replicas::new(3, 8))), bucket(1));
        store.inner.set_dead(0, has_dead_replica);
        let gateway = Gateway::new(hayloft_common::env::Env::real(), store.clone(), config());
        keep(&gateway, &bucket, VersioningStatus::Enabled).await;
        let mut versions = Vec::new();
        for n in 0..4 {
            versions.push(deletion("k", Some(put(&gateway, &bucket, "k", &[n]).await.unwrap().version)));
        }
        let marker = gateway.objects.remove(&bucket, deletion("k", None)).await.unwrap().marker;
        store.rivals.store(120, Ordering::SeqCst);
        assert_eq!(gateway.objects.remove(&bucket, deletion("k", marker)).await.unwrap().marker, marker);
        assert_eq!(store.rivals.swap(120, Ordering::SeqCst), 0);
        let latest = versions.pop().unwrap();
        for outcome in gateway.objects.remove_many(&bucket, versions).await {
            outcome.result.unwrap();
        }
        store.rivals.store(u64::MAX, Ordering::SeqCst);
        let error = gateway.objects.remove(&bucket, latest).await.unwrap_err();
        assert!(matches!(error, DomainError::Contention | DomainError::AmbiguousConflict), "{error}");
        assert_eq!(list(&gateway, &bucket, 100).await.len(), 1);
        assert_eq!(get(&gateway, &bucket, "k").await.unwrap(), [3]);
    }
}

#[tokio::test]
async fn replacing_an_object_from_before_versioning_needs_none_of_its_blocks() {
    // The larger object has a manifest.
    for size in [2500, (MAX_ROW_BLOCKS + 1) * 1000] {
        let (store, gateway, bucket) = setup(9, 1);
        for key in ["deleted", "replaced"] {
            put(&gateway, &bucket, key, &noise(size, 1)).await.unwrap();
        }
        keep(&gateway, &bucket, VersioningStatus::Enabled).await;
        (0..3).for_each(|replica| store.damage_blocks(replica, true));
        let transfers = || ["get_block", "put_block"].map(|call| store.count(call));
        let before = transfers();
        gateway.objects.delete(&bucket, "deleted").await.unwrap();
        put(&gateway, &bucket, "replaced", b"new").await.unwrap();
        assert_eq!((transfers(), list(&gateway, &bucket, 100).await.len()), (before, 4));
    }
}
