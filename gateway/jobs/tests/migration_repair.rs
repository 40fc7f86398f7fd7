//! Repairs from a replica that may hold any content: which versions take it, and on whose word.

use crate::migration_support::World;
use crate::migration_support::store::Stored;
use hayloft_common::schema::{Lock, ObjectMetadata, Retention, RetentionMode};
use hayloft_gateway_data::{DomainError, VersionName};
use hayloft_gateway_jobs::delivery::replicate::{self, Authority, RepairError};
use hayloft_gateway_remote::migration::origin;
use hayloft_gateway_remote::s3_client::SOURCE;
use hayloft_gateway_testing::fixtures::{copy_of, get, md5_hex, noise};
use std::time::Duration;
use tokio::time::sleep;

const KEY: &str = "ledger";
const SIZE: usize = 5000;
const HELD: Lock = Lock { retention: None, legal_hold: Some(true) };

fn real() -> Vec<u8> {
    noise(SIZE, 1)
}

fn forged() -> Vec<u8> {
    noise(SIZE, 2)
}

fn retained(mode: RetentionMode, until_ms: u64) -> Lock {
    Lock { retention: Some(Retention { mode, until_ms }), legal_hold: None }
}

/// How the version came into the bucket.
#[derive(Clone, Copy, Debug)]
enum Source {
    Upload,
    /// The old store's ETag is the MD5.
    Migration,
    MultipartMigration,
    /// A copy keeps the ETag, and loses the import mark.
    CopyOfMultipartMigration,
}

const SOURCES: [Source; 4] =
    [Source::Upload, Source::Migration, Source::MultipartMigration, Source::CopyOfMultipartMigration];

impl World {
    async fn with_version(source: Source, lock: Lock) -> Self {
        let mut world = Self::new(13, false).await;
        if let Source::Upload = source {
            world.write(KEY, &real()).await;
        } else {
            let mut stored = Stored::of(real(), 1000);
            if !matches!(source, Source::Migration) {
                stored.etag = format!("{}-2", md5_hex(b"parts"));
            }
            world.old.state.lock().keys.insert(KEY.into(), vec![stored]);
            world.attach().await;
            world.restart(0);
            world.until_filled().await;
            origin::remove(&world.gateways[0], &world.bucket, true).await.unwrap();
        }
        let objects = &world.gateways[0].objects;
        if let Source::CopyOfMultipartMigration = source {
            let head = objects.head(&world.bucket, KEY, None).await.unwrap();
            objects.copy(&head, copy_of(&world.bucket, KEY)).await.unwrap();
        }
        let set_lock = |metadata: &mut ObjectMetadata| {
            metadata.set_lock(lock);
            Ok(())
        };
        objects.update_metadata(&world.bucket, KEY, None, set_lock).await.unwrap();
        world.replicate(false).await.stop().await;
        world
    }

    /// Puts `content` into the replica as a later copy that claims the version's ETag.
    async fn offer(&self, content: Vec<u8>) {
        sleep(Duration::from_secs(5)).await;
        let etag = self.gateways[0].objects.head(&self.bucket, KEY, None).await.unwrap().version.etag;
        let mut copy = Stored::of(content, self.env.wall_millis());
        copy.metadata.insert(SOURCE.into(), format!("{}:{etag}", copy.etag));
        self.other.state.lock().keys.insert(KEY.into(), vec![copy]);
    }

    fn lose_blocks(&self) {
        (0..3).for_each(|replica| self.replicas.damage_blocks(replica, true));
    }

    async fn repair(&self, authority: Authority) -> Result<u64, RepairError> {
        replicate::repair(&self.gateways[0], self.bucket.clone(), KEY, Some(VersionName::Null), authority)
            .await
    }

    async fn content(&self) -> Option<Vec<u8>> {
        get(&self.gateways[1], &self.bucket, KEY).await.ok()
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_replaces_the_content_of_a_readable_version() {
    for source in SOURCES {
        let world = World::with_version(source, Lock::default()).await;
        world.offer(forged()).await;
        for authority in [Authority::Operator, Authority::Owner] {
            assert!(matches!(world.repair(authority).await, Err(RepairError::Readable)), "{source:?}");
            let current = replicate::repair(&world.gateways[0], world.bucket.clone(), KEY, None, authority);
            assert!(current.await.unwrap_err().to_string().contains("does not match"), "{source:?}");
        }
        assert_eq!(world.content().await, Some(real()), "{source:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_whose_last_copy_is_on_a_node_that_is_down_is_not_lost() {
    let world = World::with_version(Source::MultipartMigration, Lock::default()).await;
    world.offer(forged()).await;
    (0..2).for_each(|replica| world.replicas.damage_blocks(replica, true));
    world.replicas.set_dead(2, true);
    let result = world.repair(Authority::Owner).await;
    assert!(matches!(result, Err(RepairError::Domain(DomainError::Unavailable { .. }))), "{result:?}");
    world.replicas.set_dead(2, false);
    assert_eq!(world.content().await, Some(real()));
}

#[tokio::test(start_paused = true)]
async fn a_lost_locked_version_takes_only_checked_content_from_an_operator() {
    use RetentionMode::{Compliance, Governance};
    for source in SOURCES {
        for lock in [HELD, retained(Governance, u64::MAX >> 20), retained(Compliance, u64::MAX >> 20)] {
            let (world, case) = (World::with_version(source, lock).await, format!("{source:?}, {lock:?}"));
            world.lose_blocks();
            world.offer(forged()).await;
            assert!(world.repair(Authority::Operator).await.is_err(), "{case}");
            assert_eq!(world.content().await, None, "{case}");
            world.offer(real()).await;
            let result = world.repair(Authority::Operator).await;
            if matches!(source, Source::MultipartMigration | Source::CopyOfMultipartMigration) {
                assert!(matches!(result, Err(RepairError::Unverifiable(_))), "{case}");
                world.repair(Authority::Owner).await.unwrap();
            }
            assert_eq!(world.content().await, Some(real()), "{case}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_version_without_an_active_lock_needs_no_owner() {
    for lock in [Lock::default(), retained(RetentionMode::Compliance, 1)] {
        let world = World::with_version(Source::MultipartMigration, lock).await;
        world.lose_blocks();
        assert_eq!(world.repair(Authority::Operator).await.unwrap(), SIZE as u64);
        assert_eq!(world.content().await, Some(real()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_is_set_during_the_download_stops_the_repair() {
    let world = World::with_version(Source::MultipartMigration, Lock::default()).await;
    world.lose_blocks();
    world.offer(forged()).await;
    world.other.state.lock().download_time = Duration::from_secs(10);
    let hold = async {
        sleep(Duration::from_secs(5)).await;
        let set_lock = |metadata: &mut ObjectMetadata| {
            metadata.set_lock(HELD);
            Ok(())
        };
        world.gateways[1].objects.update_metadata(&world.bucket, KEY, None, set_lock).await.unwrap();
    };
    let (result, ()) = tokio::join!(world.repair(Authority::Operator), hold);
    assert!(matches!(result, Err(RepairError::Domain(DomainError::Conflict))), "{result:?}");
    assert_eq!(world.content().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_repair_refuses_a_corrupt_copy_even_from_the_owner() {
    let world = World::with_version(Source::Upload, Lock::default()).await;
    world.lose_blocks();
    world.other.state.lock().keys.get_mut(KEY).unwrap()[0].body.as_mut().unwrap()[7] ^= 1;
    assert!(world.repair(Authority::Owner).await.unwrap_err().to_string().contains("does not match"));
    assert_eq!(world.content().await, None);
}
