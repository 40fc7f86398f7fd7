//! Replication and `export --follow` against a store that speaks HTTP: outages, refused objects, versions, parts and deletions.

use crate::migration_support::store::Stored;
use crate::migration_support::{World, address};
use hayloft_common::schema::ObjectMetadata;
use hayloft_common::schema::setting::{
    self, Destination, RemoteStore, Replication, Setting as _, TagSet, Target, Versioning, VersioningStatus,
};
use hayloft_common::worker::{Report, Worker as _};
use hayloft_gateway_data::{
    BodyChecks, CompleteUpload, CreateUpload, Deletion, NamedPart, UploadRef, VersionName,
};
use hayloft_gateway_jobs::delivery::replicate;
use hayloft_gateway_jobs::delivery::{self, Delivery, Options};
use hayloft_gateway_jobs::lifecycle::LifecycleRules;
use hayloft_gateway_remote::migration::export;
use hayloft_gateway_testing::fixtures::{body_of, noise, put};
use hayloft_proto::admin::{ExportObjects, ReplicaComparison, ReplicationProgress};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// Long enough for a gateway to find the rules, and to deliver a few changes.
const SETTLE: Duration = Duration::from_secs(30);
const WRITTEN: &str = "x-amz-meta-hayloft-written";

impl World {
    async fn set_rules(&self, with_deletions: bool) {
        let store = RemoteStore {
            endpoint: "http://other".into(),
            access_key_id: "key".into(),
            secret_access_key: "secret".into(),
            ..RemoteStore::default()
        };
        let target = Target {
            destination: Destination::Store(store),
            buckets: [self.bucket.id()].into(),
            all_buckets: false,
            alerts: false,
        };
        let control = &self.gateways[0].control;
        control.set_target("offsite", Some(target)).await.unwrap();
        let rules = setting::encode(&Replication::new("offsite", "bucket", "", with_deletions)).unwrap();
        control.set_setting(self.bucket.id(), Replication::NUMBER, Some(rules)).await.unwrap();
    }

    fn deliver(&self, gateway: usize) -> Delivery {
        delivery::start(&self.gateways[gateway], Options::default())
    }

    pub(crate) async fn replicate(&self, with_deletions: bool) -> Delivery {
        self.set_rules(with_deletions).await;
        let delivery = self.deliver(1);
        sleep(SETTLE).await;
        delivery
    }

    pub(crate) async fn write(&self, key: &str, content: &[u8]) {
        put(&self.gateways[0], &self.bucket, key, content).await.unwrap();
    }

    async fn remove(&self, key: &str) {
        self.gateways[0].objects.delete(&self.bucket, key).await.unwrap();
    }

    async fn remove_version(&self, key: &str, version: VersionName) {
        let deletion = Deletion { key: key.into(), version: Some(version), ..Deletion::default() };
        self.gateways[0].objects.remove(&self.bucket, deletion).await.unwrap();
    }

    async fn set_versioning(&self, status: VersioningStatus) {
        let document = setting::encode(&Versioning { status, mfa_delete: None }).unwrap();
        self.gateways[0]
            .control
            .set_setting(self.bucket.id(), Versioning::NUMBER, Some(document))
            .await
            .unwrap();
        sleep(SETTLE).await;
    }

    fn replica_keys(&self) -> Vec<String> {
        self.other.objects().into_keys().collect()
    }

    async fn replication_status(&self) -> ReplicationProgress {
        replicate::status(&self.gateways[0].control.read_settings(self.bucket.id()).await.unwrap(), "")
    }

    async fn verify_replica(&self, is_deep: bool) -> ReplicaComparison {
        let mut all = ReplicaComparison::default();
        loop {
            let after = all.next.take();
            all.add(replicate::verify(&self.gateways[0], self.bucket.clone(), is_deep, after).await.unwrap());
            if all.next.is_none() {
                return all;
            }
        }
    }
}

fn all_equal(same: u64) -> ReplicaComparison {
    ReplicaComparison { same, ..ReplicaComparison::default() }
}

#[tokio::test(start_paused = true)]
async fn a_replica_catches_up_after_an_outage_and_a_change_of_gateway() {
    let world = World::new(1, false).await;
    for number in 0..40 {
        world.write(&format!("old{number}"), &noise(2500, number)).await;
    }
    let first = world.replicate(true).await;
    assert_eq!(world.verify_replica(true).await, all_equal(40));
    world.other.state.lock().is_down = true;
    for number in 0..20 {
        world.write(&format!("old{number}"), &noise(2500, 100 + number)).await;
        world.remove(&format!("old{}", 20 + number)).await;
    }
    sleep(Duration::from_mins(10)).await;
    first.stop().await;
    world.other.state.lock().is_down = false;
    world.deliver(0);
    sleep(SETTLE).await;
    assert_eq!(world.verify_replica(true).await, all_equal(20));
    let status = world.replication_status().await;
    assert_eq!(
        (status.compared_objects, status.compared_at.is_some(), status.failed_objects),
        (None, true, 0)
    );
    assert_eq!(world.other.state.lock().unmarked_writes, 0);
}

#[tokio::test(start_paused = true)]
async fn refused_objects_are_reported_and_retried_while_others_continue() {
    let world = World::new(2, false).await;
    world.other.state.lock().denied_prefix = Some("denied");
    world.replicate(false).await;
    for number in 0..30 {
        world.write(&format!("denied{number}"), b"no").await;
    }
    world.write("welcome", b"yes").await;
    sleep(Duration::from_secs(10)).await;
    let status = world.replication_status().await;
    assert_eq!((world.replica_keys(), status.failed_objects), (vec!["welcome".to_owned()], 30));
    assert!(status.failures[0].contains("AccessDenied"), "{status:?}");
    world.other.state.lock().denied_prefix = None;
    sleep(Duration::from_mins(5)).await;
    assert_eq!(
        (world.verify_replica(true).await, world.replication_status().await.failed_objects),
        (all_equal(31), 0)
    );
}

#[tokio::test(start_paused = true)]
async fn deletions_follow_only_if_asked_for_and_spare_what_was_there_before() {
    let world = World::new(3, false).await;
    world.other.state.lock().keys.insert("backup".into(), vec![Stored::of(b"precious".to_vec(), 1)]);
    world.write("a", b"1").await;
    world.write("b", b"2").await;
    world.replicate(false).await;
    world.remove("a").await;
    sleep(SETTLE).await;
    world.set_rules(true).await;
    sleep(SETTLE).await;
    assert_eq!(world.replica_keys(), ["a", "b", "backup"]);
    assert_eq!(world.replication_status().await.extra_objects, 2);
    world.remove("b").await;
    sleep(SETTLE).await;
    assert_eq!(world.replica_keys(), ["a", "backup"]);
    assert_eq!(world.verify_replica(false).await, ReplicaComparison { extra: 2, ..all_equal(0) });
}

#[tokio::test(start_paused = true)]
async fn verification_counts_and_names_an_object_that_should_have_been_deleted() {
    let world = World::new(8, false).await;
    world.write("a", b"1").await;
    world.replicate(true).await.stop().await;
    world.remove("a").await;
    let found = world.verify_replica(false).await;
    assert_eq!(found.extra, 1);
    assert_eq!(found.different, ["a: it should have been deleted in the replica"]);
}

#[tokio::test(start_paused = true)]
async fn keys_that_the_store_cannot_hold_are_set_aside_until_they_are_deleted() {
    for with_deletions in [true, false] {
        let world = World::new(9, false).await;
        world.other.state.lock().has_path_keys = true;
        world.write("lead", b"real").await;
        world.replicate(with_deletions).await;
        for key in ["a//b", "/lead"] {
            world.write(key, b"other").await;
        }
        sleep(Duration::from_mins(2)).await;
        assert_eq!(world.replication_status().await.failed_objects, 2);
        let found = world.verify_replica(true).await;
        assert_eq!((found.same, found.missing, found.different.len()), (1, vec!["a//b".to_owned()], 1));
        for key in ["a//b", "/lead"] {
            world.remove(key).await;
        }
        sleep(SETTLE).await;
        assert_eq!(world.replication_status().await.failed_objects, 0);
        assert_eq!(world.other.objects(), [("lead".to_owned(), b"real".to_vec())].into());
    }
}

#[tokio::test(start_paused = true)]
async fn a_destination_that_was_lost_gets_all_objects_again() {
    // The loss is noticed by a job, by a worker that starts, and only by the empty listing after an outage.
    for (is_running, lacks_bucket) in [(true, true), (false, true), (true, false)] {
        let world = World::new(10, false).await;
        world.write("old", b"1").await;
        let delivery = world.replicate(true).await;
        {
            let state = &mut *world.other.state.lock();
            state.keys.clear();
            (state.lacks_bucket, state.is_down) = (lacks_bucket, !lacks_bucket);
        }
        if is_running {
            world.write("new", b"2").await;
        } else {
            delivery.stop().await;
            world.deliver(0);
        }
        sleep(if is_running && lacks_bucket { Duration::from_secs(10) } else { Duration::from_mins(3) })
            .await;
        assert_eq!(world.replication_status().await.compared_at.is_none(), lacks_bucket);
        {
            let state = &mut *world.other.state.lock();
            (state.lacks_bucket, state.is_down) = (false, false);
        }
        sleep(Duration::from_mins(3)).await;
        assert_eq!(world.verify_replica(true).await, all_equal(1 + u64::from(is_running)));
        assert!(world.replication_status().await.compared_at.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn versions_arrive_in_order_and_tags_without_the_content() {
    let world = World::new(4, true).await;
    world.replicate(false).await;
    for content in [b"1", b"2", b"3"] {
        world.write("k", content).await;
    }
    sleep(SETTLE).await;
    let tag = |metadata: &mut ObjectMetadata| {
        metadata.set_tags(&TagSet::from_header("t=new").unwrap());
        Ok(())
    };
    world.gateways[0].objects.update_metadata(&world.bucket, "k", None, tag).await.unwrap();
    sleep(SETTLE).await;
    let state = world.other.state.lock();
    assert_eq!(state.written.iter().map(|(_, content)| content[0]).collect::<Vec<_>>(), b"123");
    assert_eq!(state.keys["k"][0].tag.as_deref(), Some("new"));
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_has_given_up_the_lease_begins_no_upload_of_an_old_version() {
    let world = World::new(4, true).await;
    let delivery = world.replicate(false).await;
    world.other.state.lock().is_down = true;
    for content in [b"1", b"2", b"3", b"4"] {
        world.write("k", content).await;
    }
    sleep(SETTLE).await;
    {
        let state = &mut *world.other.state.lock();
        (state.is_down, state.upload_time_per_byte) = (false, Duration::from_secs(5));
    }
    let written = || world.other.state.lock().written.iter().map(|(_, body)| body[0]).collect::<Vec<_>>();
    while written().is_empty() {
        sleep(Duration::from_millis(100)).await;
    }
    sleep(Duration::from_secs(1)).await;
    delivery.stop().await;
    sleep(SETTLE).await;
    // The upload that had begun ends, and is followed by the current object.
    assert_eq!(written(), b"124");
}

#[tokio::test(start_paused = true)]
async fn a_gateway_that_gives_up_the_lease_replaces_the_outdated_object_that_it_wrote() {
    let world = World::new(4, true).await;
    let delivery = world.replicate(false).await;
    world.other.state.lock().upload_time_per_byte = Duration::from_secs(10);
    world.write("k", b"1").await;
    sleep(Duration::from_secs(5)).await;
    world.write("k", b"2").await;
    // The first upload ends and leaves the key to the second job, which fails and waits for its retry.
    sleep(Duration::from_secs(10)).await;
    world.other.state.lock().is_down = true;
    sleep(Duration::from_secs(15)).await;
    let written = || world.other.state.lock().written.iter().map(|(_, body)| body[0]).collect::<Vec<_>>();
    assert_eq!(written(), b"1");
    world.other.state.lock().is_down = false;
    delivery.stop().await;
    sleep(SETTLE).await;
    assert_eq!(written(), b"12");
}

#[tokio::test(start_paused = true)]
async fn a_multipart_object_keeps_its_etag_or_gets_a_mark() {
    for has_standard_etags in [true, false] {
        let world = World::new(5, false).await;
        world.other.state.lock().has_standard_etags = has_standard_etags;
        let (objects, bucket) = (&world.gateways[0].objects, world.bucket.clone());
        let create = CreateUpload {
            bucket: bucket.clone(),
            key: "k".into(),
            metadata: ObjectMetadata::default(),
            checksum: None,
            class: None,
        };
        let target =
            UploadRef { bucket, key: "k".into(), upload: objects.create_upload(create).await.unwrap() };
        let checks = BodyChecks { length: Some(4000), ..BodyChecks::default() };
        let part = objects.put_part(target.clone(), 3, checks, body_of(&noise(4000, 1), 500)).await.unwrap();
        let parts = vec![NamedPart { number: 3, etag: part.etag, checksum: None }];
        let done = objects
            .complete_upload(CompleteUpload { target, parts, checksum: None, size: None })
            .await
            .unwrap();
        world.replicate(false).await;
        let copy = world.other.state.lock().keys["k"][0].clone();
        assert_eq!(
            (copy.etag == done.etag, copy.metadata.keys().eq([WRITTEN])),
            (has_standard_etags, has_standard_etags)
        );
        assert_eq!(world.verify_replica(true).await, all_equal(1));
    }
}

#[tokio::test(start_paused = true)]
async fn verification_finds_damage_and_the_weekly_check_repairs_what_listings_show() {
    let world = World::new(6, false).await;
    let delivery = world.replicate(true).await;
    for key in ["lost", "rotten"] {
        world.write(key, b"good").await;
    }
    sleep(SETTLE).await;
    delivery.stop().await;
    {
        let keys = &mut world.other.state.lock().keys;
        keys.remove("lost");
        keys.get_mut("rotten").unwrap()[0].body = Some(b"evil".to_vec());
    }
    let (shallow, deep) = (world.verify_replica(false).await, world.verify_replica(true).await);
    assert_eq!((shallow.missing, shallow.same), (vec!["lost".to_owned()], 1));
    assert_eq!(deep.different, ["rotten: the contents differ"]);
    // The record is aged instead of the clock: a simulated week of lease renewals would take minutes.
    let (control, id) = (&world.gateways[0].control, world.bucket.id());
    let settings = control.read_settings(id).await.unwrap();
    let mut record: serde_json::Value =
        serde_json::from_slice(settings.row.document(setting::number::REPLICATION_STATE).unwrap()).unwrap();
    record["compared_ms"] = (world.env.wall_millis() - 8 * 24 * 3_600_000).into();
    control
        .set_setting(id, setting::number::REPLICATION_STATE, Some(record.to_string().into()))
        .await
        .unwrap();
    world.deliver(0);
    sleep(SETTLE).await;
    assert_eq!(world.replica_keys(), ["lost", "rotten"]);
}

#[tokio::test(start_paused = true)]
async fn an_export_that_follows_sends_the_changes_that_the_feed_names() {
    let world = World::new(7, false).await;
    world.write("a", b"old!").await;
    world.write("b", b"gone").await;
    let mut request = ExportObjects {
        bucket_id: world.bucket.id(),
        to: address("other"),
        delete: true,
        dry_run: false,
        after: None,
        follow: true,
        changes_after: None,
    };
    let mut done = export::step(&world.gateways[1], &world.bucket, request.clone()).await.unwrap();
    assert_eq!(done.copied, 2);
    world.write("a", b"new!").await;
    world.remove("b").await;
    let (mut copied, mut deleted) = (0, 0);
    for _ in 0..4 {
        request.changes_after = Some(done.feed_position.unwrap());
        done = export::step(&world.gateways[1], &world.bucket, request.clone()).await.unwrap();
        (copied, deleted) = (copied + done.copied, deleted + done.deleted);
    }
    assert_eq!((copied, deleted), (1, 1));
    assert_eq!(world.other.objects(), [("a".to_owned(), b"new!".to_vec())].into());
}

#[tokio::test(start_paused = true)]
async fn events_that_come_back_with_restored_metadata_spare_newer_copies() {
    for is_versioned in [false, true] {
        let world = World::new(11, is_versioned).await;
        world.write("deleted", b"old").await;
        world.replicate(true).await.stop().await;
        world.write("written", b"old").await;
        world.remove("deleted").await;
        sleep(SETTLE).await;
        let newer = ["deleted", "later", "written"].map(|key| (key.to_owned(), b"newer".to_vec()));
        for (key, content) in newer.clone() {
            world.other.state.lock().keys.insert(key, vec![Stored::of(content, world.env.wall_millis())]);
        }
        world.deliver(0);
        sleep(4 * SETTLE).await;
        assert_eq!(world.other.objects(), newer.clone().into());
        assert!(
            world.replication_status().await.failures[0].contains("written: the replica's copy is newer")
        );
        for (key, _) in &newer {
            replicate::repair(
                &world.gateways[0],
                world.bucket.clone(),
                key,
                None,
                replicate::Authority::Operator,
            )
            .await
            .unwrap();
        }
        sleep(SETTLE).await;
        assert_eq!(world.other.objects(), newer.into());
        assert_eq!(
            (world.verify_replica(true).await, world.replication_status().await.failed_objects),
            (all_equal(3), 0)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn deleting_a_version_changes_the_copy_only_if_it_was_the_current_object() {
    use VersioningStatus::{Enabled, Suspended};
    // The status at each of two writes, and at the deletions.
    for (first, second, last) in [
        (Enabled, Enabled, Enabled),
        (Enabled, Enabled, Suspended),
        (Enabled, Suspended, Enabled),
        (Enabled, Suspended, Suspended),
        (Suspended, Enabled, Enabled),
        (Suspended, Enabled, Suspended),
    ] {
        let (world, case) = (World::new(15, false).await, format!("{first:?}, {second:?}, {last:?}"));
        for (status, content) in [(first, b"1"), (second, b"2")] {
            world.set_versioning(status).await;
            for key in ["current", "marked", "noncurrent"] {
                world.write(key, content).await;
            }
        }
        world.remove("marked").await;
        world.set_versioning(last).await;
        let delivery = world.replicate(true).await;
        // The replica has later writes of these keys, which the bucket has lost in a restore.
        for key in ["marked", "noncurrent"] {
            let newer = Stored::of(b"3".to_vec(), world.env.wall_millis());
            world.other.state.lock().keys.insert(key.into(), vec![newer]);
            let oldest = world.versions(key).await.pop().unwrap();
            world.remove_version(key, oldest.name).await;
        }
        world.remove_version("current", world.versions("current").await[0].name).await;
        sleep(SETTLE).await;
        let expected = [("current", b"1"), ("marked", b"3"), ("noncurrent", b"3")];
        let expected = expected.map(|(key, content)| (key.to_owned(), content.to_vec()));
        assert_eq!(world.other.objects(), expected.into(), "{case}");
        delivery.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn expiry_waits_for_the_replica_and_what_vanishes_unsent_is_counted() {
    for is_versioned in [false, true] {
        let world = World::new(12, is_versioned).await;
        let gateway = &world.gateways[0];
        world.replicate(false).await;
        world.other.state.lock().is_down = true;
        world.write("log", b"1").await;
        let brief = put(gateway, &world.bucket, "brief", b"2").await.unwrap();
        world.remove_version("brief", brief.version).await;
        let rules =
            br#"{"Rule":[{"Prefix":"","Status":"Enabled","Expiration":{"Date":"2000-01-01T00:00:00Z"}}]}"#;
        gateway
            .control
            .set_setting(world.bucket.id(), setting::Lifecycle::NUMBER, Some(rules.into()))
            .await
            .unwrap();
        let apply_rules = async || {
            LifecycleRules(Arc::new(|| 0)).step(gateway, &Report::default()).await.unwrap();
            let exists = gateway.objects.head(&world.bucket, "log", None).await.is_ok();
            (exists, world.replication_status().await.deferred_expirations)
        };
        assert_eq!(apply_rules().await, (true, 1));
        world.other.state.lock().is_down = false;
        sleep(Duration::from_mins(3)).await;
        assert_eq!(apply_rules().await, (false, 0));
        assert_eq!(
            (world.replica_keys(), world.replication_status().await.vanished_objects),
            (vec!["log".to_owned()], 1)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_carries_the_stamp_of_the_last_write_even_if_its_contents_were_there_already() {
    for is_deleted in [false, true] {
        let world = World::new(16, false).await;
        let stamps = async || {
            let head = world.gateways[0].objects.head(&world.bucket, "k", None).await.unwrap();
            let copy = world.other.state.lock().keys["k"][0].metadata[WRITTEN].clone();
            (copy, head.stamp.micros.to_string())
        };
        world.write("k", b"A").await;
        world.replicate(true).await.stop().await;
        let (first_copy, first_write) = stamps().await;
        assert_eq!(first_copy, first_write);
        if is_deleted {
            world.remove("k").await;
        } else {
            world.write("k", b"B").await;
        }
        world.write("k", b"A").await;
        sleep(SETTLE).await;
        world.deliver(0);
        sleep(SETTLE).await;
        let (copy, write) = stamps().await;
        assert!(copy == write && write != first_write, "{copy} {write} {first_write}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_of_the_first_copy_that_lands_after_a_later_change_is_superseded() {
    let world = World::new(14, false).await;
    for key in ["deleted", "written"] {
        world.write(key, b"old").await;
    }
    world.replicate(true).await.stop().await;
    world.write("written", b"new").await;
    world.remove("deleted").await;
    sleep(SETTLE).await;
    for copies in world.other.state.lock().keys.values_mut() {
        copies[0].modified_ms = world.env.wall_millis();
    }
    world.deliver(0);
    sleep(SETTLE).await;
    assert_eq!(world.other.objects(), [("written".to_owned(), b"new".to_vec())].into());
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_failed_key_replaces_an_outdated_copy_whatever_its_date() {
    for (is_versioned, changes_gateway) in [(false, false), (true, false), (true, true)] {
        let world = World::new(17, is_versioned).await;
        let delivery = world.replicate(false).await;
        world.write("k", b"old").await;
        sleep(SETTLE).await;
        world.other.state.lock().denied_prefix = Some("k");
        world.write("k", b"new").await;
        sleep(SETTLE).await;
        assert_eq!(world.replication_status().await.failed_objects, 1);
        if changes_gateway {
            delivery.stop().await;
            world.deliver(0);
        }
        {
            let state = &mut *world.other.state.lock();
            state.keys.get_mut("k").unwrap()[0].modified_ms = world.env.wall_millis();
            state.denied_prefix = None;
        }
        sleep(Duration::from_mins(5)).await;
        let expected = [("k".to_owned(), b"new".to_vec())].into();
        assert_eq!(world.other.objects(), expected, "{is_versioned} {changes_gateway}");
    }
}
