//! Scripted races between writes of one versioned key, in which an attempt is stored by one replica only.
//!
//! Each request advances one message at a time, against the replicas that the script names. A step fails if the request ends without
//! sending the expected message, so a script cannot pass without its race.

use futures::future::LocalBoxFuture;
use hayloft_common::env::Clock as _;
use hayloft_common::schema::setting::VersioningStatus;
use hayloft_common::schema::{Lock, ObjectMetadata, ObjectRow};
use hayloft_common::stamp::Stamp;
use hayloft_gateway_data::limits::MAX_WRITE_ATTEMPTS;
use hayloft_gateway_data::{Bucket, DeleteOutcome, DomainError, Gateway, Precondition, VersionName};
use hayloft_gateway_testing::fixtures::stopping::Watch;
use hayloft_gateway_testing::fixtures::{body_of, bucket, config, md5_hex, put, put_of};
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_gateway_testing::versions::{deletion, keep, list};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

const KEY: &str = "key";
const CONTENT: &[u8] = b"content";
const ALL: [usize; 3] = [0, 1, 2];
const QUORUMS: [[usize; 2]; 3] = [[0, 1], [1, 2], [0, 2]];

/// A request that runs only while the script drives it.
type Request<'a, T> = LocalBoxFuture<'a, Result<T, DomainError>>;

fn hold(metadata: &mut ObjectMetadata) {
    metadata.set_lock(Lock { legal_hold: Some(true), retention: None });
}

struct Race {
    store: Arc<Replicas>,
    bucket: Arc<Bucket>,
    clock: Arc<Watch>,
}

impl Race {
    /// Also returns the two versions that all replicas hold, the current one first.
    async fn new() -> (Self, [VersionName; 2]) {
        let race = Self { store: Arc::new(Replicas::new(3, 1)), bucket: bucket(1), clock: Watch::new() };
        keep(&race.gateway(), &race.bucket, VersioningStatus::Enabled).await;
        let old = race.finish(race.put(None), &ALL).await.unwrap();
        let current = race.finish(race.put(None), &ALL).await.unwrap();
        (race, [current, old])
    }

    /// Each request has its own gateway, because requests through one gateway take turns.
    fn gateway(&self) -> Arc<Gateway> {
        Gateway::new(self.clock.env(), self.store.clone(), config())
    }

    /// The length is not announced, so the put begins with a prepare.
    fn put(&self, condition: Option<Precondition>) -> Request<'_, VersionName> {
        Box::pin(async move {
            let (put, body) = (put_of(&self.bucket, KEY, None), body_of(CONTENT, CONTENT.len()));
            Ok(self.gateway().objects.put_if(put, condition, true, body).await?.version)
        })
    }

    fn delete(&self, version: VersionName) -> Request<'_, ()> {
        Box::pin(async move {
            self.gateway().objects.remove(&self.bucket, deletion(KEY, Some(version))).await.map(drop)
        })
    }

    fn update(&self, version: VersionName, change: fn(&mut ObjectMetadata)) -> Request<'_, ()> {
        Box::pin(async move {
            let change = |metadata: &mut ObjectMetadata| {
                change(metadata);
                Ok(())
            };
            self.gateway().objects.update_metadata(&self.bucket, KEY, Some(version), change).await.map(drop)
        })
    }

    /// Makes only `replicas` reachable, and advances the clock so that stamps follow the order of the script.
    fn reach(&self, replicas: &[usize]) {
        for replica in ALL {
            self.store.set_dead(replica, !replicas.contains(&replica));
        }
        self.clock.forward(Duration::ZERO, Duration::from_millis(10));
    }

    /// Runs a request until it has sent `message` to `replicas`.
    async fn step<T>(&self, request: &mut Request<'_, T>, message: &str, replicas: &[usize]) {
        self.reach(replicas);
        let sent = || self.store.calls()[message];
        let before = sent();
        std::future::poll_fn(|context| {
            assert!(request.as_mut().poll(context).is_pending(), "the request ended before its {message}");
            if sent() > before { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Runs one attempt, which `accepts` stores. `refuses` has promised a higher ballot to another writer by then, and the third replica
    /// is unreachable. Returns the current version according to that attempt.
    async fn partial_attempt<T>(
        &self,
        request: &mut Request<'_, T>,
        [accepts, refuses]: [usize; 2],
    ) -> VersionName {
        self.step(request, "prepare", &[accepts, refuses]).await;
        let rival = Stamp { micros: self.clock.wall_micros() + 1000, writer: 1 };
        self.store.promise(refuses, &self.object(refuses), rival);
        self.step(request, "accept", &[accepts, refuses]).await;
        let attempt = self.object(accepts);
        let holders: Vec<usize> =
            ALL.into_iter().filter(|replica| self.object(*replica).stamp >= attempt.stamp).collect();
        assert_eq!(holders, [accepts]);
        VersionName::of(attempt.live().unwrap().id)
    }

    async fn finish<T>(&self, request: Request<'_, T>, replicas: &[usize]) -> Result<T, DomainError> {
        self.reach(replicas);
        request.await
    }

    fn object(&self, replica: usize) -> ObjectRow {
        self.store.object_rows(replica).into_iter().find(ObjectRow::is_current).unwrap()
    }

    /// The replicas on which the version's own row is live.
    fn holders(&self, version: VersionName) -> Vec<usize> {
        let is_live = |row: &ObjectRow| {
            !row.is_current() && row.live().is_some_and(|live| VersionName::of(live.id) == version)
        };
        ALL.into_iter().filter(|replica| self.store.object_rows(*replica).iter().any(is_live)).collect()
    }

    async fn assert_listed(&self, expected: &[VersionName]) {
        for quorum in QUORUMS {
            self.reach(&quorum);
            for page in [1, 2, 1000] {
                let listed = list(&self.gateway(), &self.bucket, page).await;
                let names: Vec<VersionName> = listed.iter().map(|entry| entry.name).collect();
                assert_eq!(names, expected, "replicas {quorum:?}, pages of {page}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_retried_put_deletes_the_version_of_its_first_attempt() {
    let (race, [current, old]) = Race::new().await;
    let mut put = race.put(None);
    let first = race.partial_attempt(&mut put, [0, 1]).await;
    let other = race.finish(race.put(None), &[1, 2]).await.unwrap();
    let second = race.finish(put, &[1, 2]).await.unwrap();
    assert_ne!(first, second);
    assert_eq!(race.holders(first), [0]);
    race.assert_listed(&[second, other, current, old]).await;
}

#[tokio::test(start_paused = true)]
async fn a_listing_omits_a_newer_version_that_has_not_taken_effect() {
    let (race, [current, old]) = Race::new().await;
    let newer = race.partial_attempt(&mut race.put(None), [0, 1]).await;
    race.finish(race.update(current, |_| {}), &[1, 2]).await.unwrap();
    assert_eq!(race.holders(newer), [0]);
    race.assert_listed(&[current, old]).await;
}

#[tokio::test(start_paused = true)]
async fn a_second_attempt_does_not_delete_the_version_that_the_put_returns() {
    let (race, [current, old]) = Race::new().await;
    let mut put = race.put(None);
    let first = race.partial_attempt(&mut put, [0, 2]).await;
    race.partial_attempt(&mut put, [1, 2]).await;
    assert_eq!(race.holders(first), [0, 1], "both attempts write the same version");
    // This put builds on the first attempt, which thereby takes effect.
    let other = race.finish(race.put(None), &[0, 2]).await.unwrap();
    assert_eq!(race.finish(put, &[0, 2]).await.unwrap(), first);
    race.assert_listed(&[other, first, current, old]).await;
}

#[tokio::test(start_paused = true)]
async fn a_conditional_put_succeeds_if_others_have_made_its_version_current() {
    let (race, [current, old]) = Race::new().await;
    race.reach(&ALL);
    let base = put(&race.gateway(), &race.bucket, KEY, b"base").await.unwrap().version;
    let mut swap = race.put(Some(Precondition::Etag(md5_hex(b"base"))));
    let own = race.partial_attempt(&mut swap, [0, 1]).await;
    let other = race.finish(race.put(None), &[1, 2]).await.unwrap();
    race.finish(race.delete(other), &[0, 1]).await.unwrap();
    assert_eq!(VersionName::of(race.object(1).live().unwrap().id), own);
    assert_eq!(race.finish(swap, &[0, 1]).await.unwrap(), own);
    race.assert_listed(&[own, base, current, old]).await;
}

#[tokio::test(start_paused = true)]
async fn a_deletion_that_others_built_on_supersedes_a_later_attempt_to_update_the_version() {
    let (race, [current, old]) = Race::new().await;
    let mut delete = race.delete(old);
    race.partial_attempt(&mut delete, [0, 2]).await;
    race.partial_attempt(&mut race.update(old, |_| {}), [1, 2]).await;
    let other = race.finish(race.put(None), &[0, 2]).await.unwrap();
    race.finish(delete, &[0, 2]).await.unwrap();
    assert_eq!(race.holders(old), [1]);
    race.assert_listed(&[other, current]).await;
}

#[tokio::test(start_paused = true)]
async fn an_acknowledged_update_supersedes_a_later_attempt_that_holds_the_old_metadata() {
    fn updated() -> ObjectMetadata {
        ObjectMetadata::from_headers(vec![("content-type".into(), "text/updated".into())])
    }
    for others_build_on_it in [false, true] {
        let (race, [_, old]) = Race::new().await;
        let mut update = race.update(old, |metadata| *metadata = updated());
        race.partial_attempt(&mut update, [0, 2]).await;
        race.partial_attempt(&mut race.update(old, |_| {}), [1, 2]).await;
        if others_build_on_it {
            race.finish(race.put(None), &[0, 2]).await.unwrap();
        }
        race.finish(update, &[0, 2]).await.unwrap();
        for quorum in QUORUMS {
            race.reach(&quorum);
            let head = race.gateway().objects.head_version(&race.bucket, KEY, Some(old), None).await.unwrap();
            assert_eq!(*head.metadata(), updated(), "replicas {quorum:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_update_of_a_deleted_version_repeats_its_abort_after_a_conflict() {
    let (race, [current, old]) = Race::new().await;
    let (mut delete, mut update) = (race.delete(old), race.update(old, |_| {}));
    race.partial_attempt(&mut delete, [0, 2]).await;
    race.partial_attempt(&mut update, [1, 2]).await;
    race.finish(delete, &[0, 2]).await.unwrap();
    assert_eq!(race.holders(old), [1]);
    // The update finds the version deleted. Its abort has to reach a quorum, and reaches one replica at first.
    race.partial_attempt(&mut update, [0, 2]).await;
    race.step(&mut update, "accept", &[0, 2]).await;
    let result = race.finish(update, &[0, 2]).await;
    assert!(matches!(result, Err(DomainError::NoSuchVersion { .. })), "{result:?}");
    race.assert_listed(&[current]).await;
}

#[tokio::test(start_paused = true)]
async fn the_release_of_a_hold_is_not_refused_if_its_attempt_has_let_a_deletion_through() {
    let (race, [current, old]) = Race::new().await;
    race.finish(race.update(old, hold), &ALL).await.unwrap();
    let mut release = race.update(old, |metadata| metadata.set_lock(Lock::default()));
    race.partial_attempt(&mut release, [0, 2]).await;
    // This put skips the attempt, but replica 0 keeps the attempt's row of the version.
    let other = race.finish(race.put(None), &[1, 2]).await.unwrap();
    race.finish(race.delete(old), &[0, 1]).await.unwrap();
    let result = race.finish(release, &[0, 2]).await;
    assert!(matches!(result, Err(DomainError::AmbiguousConflict)), "{result:?}");
    race.assert_listed(&[other, current]).await;
}

#[tokio::test(start_paused = true)]
async fn an_update_that_runs_out_of_attempts_is_not_refused_if_others_have_built_on_them() {
    let (race, [_, old]) = Race::new().await;
    let mut update = race.update(old, hold);
    for round in 0..MAX_WRITE_ATTEMPTS {
        if round > 0 {
            // The update learns that its last attempt has committed, and begins again.
            race.step(&mut update, "prepare", &[0, 1]).await;
        }
        race.partial_attempt(&mut update, [0, 1]).await;
        race.finish(race.update(old, |_| {}), &[0, 1]).await.unwrap();
    }
    let result = race.finish(update, &[0, 1]).await;
    assert!(matches!(result, Err(DomainError::AmbiguousConflict)), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn a_deletion_is_not_refused_for_a_hold_if_another_replica_has_stored_it() {
    for is_batch in [false, true] {
        let (race, [held, old]) = Race::new().await;
        race.partial_attempt(&mut race.update(held, hold), [0, 2]).await;
        // This put skips the attempt, but replica 0 keeps the attempt's row of the version.
        race.finish(race.put(None), &[1, 2]).await.unwrap();
        let versions = if is_batch { vec![old, held] } else { vec![held] };
        let mut delete: Request<'_, _> = Box::pin(async {
            let deletions = versions.iter().map(|version| deletion(KEY, Some(*version))).collect();
            Ok(race.gateway().objects.remove_many(&race.bucket, deletions).await)
        });
        // The deletion does not see the hold until replica 0 refuses its rows.
        race.step(&mut delete, "prepare", &[1, 2]).await;
        race.step(&mut delete, "read_row", &[1, 2]).await;
        let outcomes = race.finish(delete, &[0, 1]).await.unwrap();
        for (version, DeleteOutcome { result, .. }) in versions.iter().zip(outcomes) {
            assert_eq!(race.holders(*version), [0, 2]);
            assert!(matches!(result, Err(DomainError::Unavailable { is_unknown: true, .. })), "{result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_retried_put_succeeds_although_the_locked_version_of_its_first_attempt_stays() {
    let (race, _) = Race::new().await;
    let mut put: Request<'_, _> = Box::pin(async {
        let mut put = put_of(&race.bucket, KEY, None);
        hold(&mut put.metadata);
        Ok(race
            .gateway()
            .objects
            .put_if(put, None::<Precondition>, true, body_of(CONTENT, CONTENT.len()))
            .await?
            .version)
    });
    let first = race.partial_attempt(&mut put, [0, 1]).await;
    race.finish(race.put(None), &[1, 2]).await.unwrap();
    assert_ne!(race.finish(put, &[0, 1]).await.unwrap(), first);
    assert_eq!(race.holders(first), [0]);
}

#[tokio::test(start_paused = true)]
async fn a_version_from_a_slow_clock_is_the_newest_after_the_tombstone_was_collected() {
    for length in [None, Some(CONTENT.len() as u64)] {
        let (race, [current, old]) = Race::new().await;
        race.clock.forward(Duration::ZERO, Duration::from_secs(10));
        let deleted = race.gateway().objects.remove(&race.bucket, deletion(KEY, None)).await.unwrap();
        let (tombstone, slow_clock) = (race.object(0), Watch::new());
        race.store.collect_tombstone(&tombstone);
        assert!(slow_clock.wall_micros() < tombstone.stamp.micros);
        let behind = Gateway::new(slow_clock.env(), race.store.clone(), config());
        let body = body_of(CONTENT, CONTENT.len());
        let done = behind.objects.put(put_of(&race.bucket, KEY, length), body).await.unwrap();
        race.assert_listed(&[done.version, deleted.marker.unwrap(), current, old]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_retried_put_whose_blocks_were_collected_reports_an_unknown_outcome() {
    let race = Race { store: Arc::new(Replicas::new(3, 1)), bucket: bucket(1), clock: Watch::new() };
    put(&race.gateway(), &race.bucket, KEY, CONTENT).await.unwrap();
    let unchanged = || Some(Precondition::Etag(md5_hex(CONTENT)));
    race.finish(race.put(unchanged()), &ALL).await.unwrap();
    let mut large: Request<'_, _> = Box::pin(async {
        let body = body_of(&vec![7; 2 * config().block_size], 1000);
        race.gateway().objects.put_if(put_of(&race.bucket, KEY, None), unchanged(), true, body).await
    });
    race.partial_attempt(&mut large, [0, 1]).await;
    race.finish(race.put(unchanged()), &[1, 2]).await.unwrap();
    for replica in ALL {
        race.store.damage_blocks(replica, true);
    }
    let result = race.finish(large, &ALL).await;
    assert!(matches!(result, Err(DomainError::AmbiguousConflict)), "{result:?}");
}
