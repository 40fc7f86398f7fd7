//! Encrypting the blocks of existing versions: clients see no change, concurrent writes win, and only the plain blocks are released.
//! The same for transitions to the coded class, which can race with it.

use hayloft_common::hash::Hash;
use hayloft_common::schema::setting::{Tag, TagSet, VersioningStatus};
use hayloft_common::schema::{BlockOwner, Lock, ObjectMetadata, ObjectVersion, Slot, StorageClass};
use hayloft_gateway_data::store::{Store as _, row_bytes};
use hayloft_gateway_data::{
    Bucket, Conversion, DomainError, Gateway, PurgedVersion, Transition, VersionName,
};
use hayloft_gateway_testing::fixtures::{gateway, noise, put, read, setup};
use hayloft_gateway_testing::replicas::Replicas;
use hayloft_gateway_testing::versions::{deletion, keep};
use hayloft_proto::message::table::WriteMode;
use std::sync::Arc;

/// Where the plain version is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    Unversioned,
    /// The `null` version, which the next put moves to a row of its own.
    CurrentNull,
    NoncurrentNull,
    Current,
    Noncurrent,
}

const POSITIONS: [Position; 5] = [
    Position::Unversioned,
    Position::CurrentNull,
    Position::NoncurrentNull,
    Position::Current,
    Position::Noncurrent,
];

/// A cluster that was encrypted after `data` was put.
struct Converting {
    store: Arc<Replicas>,
    client: Arc<Gateway>,
    converter: Arc<Gateway>,
    bucket: Arc<Bucket>,
    data: Vec<u8>,
    name: VersionName,
}

impl Converting {
    async fn new(position: Position, len: usize, seed: u64) -> Self {
        let (store, client, bucket) = setup(seed, 1);
        let (converter, data) = (gateway(&store), noise(len, seed));
        if matches!(position, Position::Current | Position::Noncurrent) {
            keep(&client, &bucket, VersioningStatus::Enabled).await;
        }
        let name = put(&client, &bucket, "k", &data).await.unwrap().version;
        if matches!(position, Position::CurrentNull | Position::NoncurrentNull) {
            keep(&client, &bucket, VersioningStatus::Enabled).await;
        }
        if matches!(position, Position::NoncurrentNull | Position::Noncurrent) {
            put(&client, &bucket, "k", b"newer").await.unwrap();
        }
        store.set_encrypted(true);
        Self { store, client, converter, bucket, data, name }
    }

    /// Converts every row that may hold the version, and returns how many needed it.
    async fn convert(&self) -> Result<usize, DomainError> {
        let kept = match self.name {
            VersionName::Null => Slot::NULL_VERSION,
            VersionName::Id(id) => id.slot().unwrap(),
        };
        let mut converted = 0;
        for slot in [kept, Slot::Null] {
            let conversion = self.converter.objects.encrypt_blocks(self.bucket.id(), 0, "k", slot).await?;
            converted += usize::from(conversion == Conversion::Encrypted);
        }
        Ok(converted)
    }

    async fn version(&self) -> ObjectVersion {
        self.client.objects.head_version(&self.bucket, "k", Some(self.name), None).await.unwrap().version
    }

    async fn read(&self) -> Result<Vec<u8>, DomainError> {
        let open = self.client.objects.open_version(&self.bucket, "k", self.name, None).await?;
        read(open.read(0..u64::MAX)).await
    }

    async fn change(&self, change: impl Fn(&mut ObjectMetadata) + Send + Sync) -> Result<(), DomainError> {
        let change = |metadata: &mut ObjectMetadata| {
            change(metadata);
            Ok(())
        };
        self.client.objects.update_metadata(&self.bucket, "k", Some(self.name), change).await.map(drop)
    }

    async fn delete(&self) -> Result<(), DomainError> {
        self.client.objects.remove(&self.bucket, deletion("k", Some(self.name))).await.map(drop)
    }

    /// A client's write: action 0 puts `newer`, 1 deletes the version, and 2 sets its tags.
    async fn write(&self, action: u64, newer: &[u8]) -> Result<(), DomainError> {
        match action {
            0 => put(&self.client, &self.bucket, "k", newer).await.map(drop),
            1 => self.delete().await,
            _ => self.change(|metadata| metadata.set_tags(&tags())).await,
        }
    }

    fn holds_plaintext(&self) -> bool {
        self.store.any_block_contains(&self.data[..32])
    }
}

fn tags() -> TagSet {
    TagSet { tags: vec![Tag { key: "team".into(), value: "web".into() }] }
}

async fn after_yields<T>(times: u64, work: impl Future<Output = T>) -> T {
    for _ in 0..times {
        tokio::task::yield_now().await;
    }
    work.await
}

#[tokio::test]
async fn a_locked_version_keeps_everything_but_its_blocks() {
    // The longer one needs manifest rows.
    for (position, len) in POSITIONS.into_iter().flat_map(|position| [(position, 3000), (position, 70_000)]) {
        let case = Converting::new(position, len, 1).await;
        case.change(|metadata| metadata.set_lock(Lock { legal_hold: Some(true), retention: None }))
            .await
            .unwrap();
        let before = case.version().await;
        assert!(case.holds_plaintext());
        assert_eq!((case.convert().await.unwrap(), case.convert().await.unwrap()), (1, 0), "{position:?}");
        case.store.collect();
        assert!(!case.holds_plaintext(), "{position:?}");
        case.store.collect_all();
        assert_eq!(case.read().await.unwrap(), case.data, "{position:?}");
        let mut after = case.version().await;
        assert_ne!(after.extension.blocks_id.take(), None);
        after.detail.as_mut().unwrap().data = before.detail.as_ref().unwrap().data.clone();
        assert_eq!(after, before, "{position:?}");
    }
}

#[tokio::test]
async fn deleting_a_converted_version_releases_its_blocks() {
    for position in POSITIONS {
        let case = Converting::new(position, 70_000, 2).await;
        case.convert().await.unwrap();
        case.delete().await.unwrap();
        case.store.collect();
        assert_eq!(case.store.blocks(), 0, "{position:?}");
    }
}

#[tokio::test]
async fn concurrent_puts_deletes_and_tag_changes_are_not_lost() {
    let mut checked = 0;
    for (position, seed) in
        POSITIONS.into_iter().flat_map(|position| (0..120).map(move |seed| (position, seed)))
    {
        let case = Converting::new(position, 3000, seed).await;
        let (action, delay, is_late) = (seed % 3, seed / 3 % 10, seed >= 30);
        (0..3).for_each(|node| case.store.set_stale(node, if is_late { 130 } else { 0 }));
        let newer = noise(2500, seed + 1000);
        let client = after_yields(delay, case.write(action, &newer));
        let converter = after_yields(3, case.convert());
        // The conversion may fail, as when the blocks' manifest is deleted under it. It is repeated below.
        let (acted, _) = tokio::join!(client, converter);
        if acted.is_err() {
            continue;
        }
        checked += 1;
        case.convert().await.unwrap();
        case.store.collect_all();
        let what = format!("{position:?}, seed {seed}");
        assert!(is_late || !case.holds_plaintext(), "{what}");
        match action {
            0 if position == Position::Unversioned => assert_eq!(case.read().await.unwrap(), newer, "{what}"),
            1 => assert!(matches!(case.read().await, Err(DomainError::NoSuchVersion { .. })), "{what}"),
            _ => {
                assert_eq!(case.read().await.unwrap(), case.data, "{what}");
                let detail = case.version().await.detail.unwrap();
                assert!(!detail.data.has_plain_blocks(), "{what}");
                assert_eq!(detail.metadata.tags() == tags(), action == 2, "{what}");
            }
        }
    }
    assert!(checked > 500, "only {checked} client operations succeeded");
}

#[tokio::test]
async fn a_conversion_that_reached_one_replica_loses_nothing() {
    for (position, seed) in [Position::Unversioned, Position::Noncurrent]
        .into_iter()
        .flat_map(|position| (0..20).map(move |seed| (position, seed)))
    {
        let case = Converting::new(position, 3000, seed).await;
        case.store.set_torn(255);
        let _ = case.convert().await;
        case.store.set_torn(0);
        case.change(|metadata| metadata.set_tags(&tags())).await.unwrap();
        case.convert().await.unwrap();
        case.store.collect_all();
        assert_eq!(case.read().await.unwrap(), case.data, "{position:?}, seed {seed}");
        assert_eq!(case.store.referring_versions(), 1, "{position:?}, seed {seed}");
    }
}

#[tokio::test]
async fn a_version_with_a_lost_block_is_left_as_it_is() {
    let case = Converting::new(Position::Unversioned, 3000, 3).await;
    let before = case.version().await;
    (0..3).for_each(|node| case.store.damage_blocks(node, true));
    assert!(matches!(case.convert().await, Err(DomainError::Damaged { .. })));
    assert_eq!(case.version().await, before);
}

#[tokio::test]
async fn purging_a_plain_block_spares_the_converted_version() {
    for position in [Position::Unversioned, Position::Noncurrent] {
        let case = Converting::new(position, 3000, 4).await;
        case.convert().await.unwrap();
        let (version, bucket, objects) = (case.version().await, case.bucket.id(), &case.client.objects);
        // A purge looks the bucket up.
        let row = row_bytes(&case.bucket.row);
        case.store.write_rows(Hash::default(), WriteMode::Merge, vec![row]).await.unwrap();
        let plain = BlockOwner::Object { bucket, shard: 0, key: "k".into() };
        assert_eq!(objects.purge_version(version.id, &plain).await.unwrap(), PurgedVersion::Gone);
        let owner = BlockOwner::Converted { bucket, shard: 0, key: "k".into(), version: version.id };
        assert_eq!(objects.purge_version(version.blocks_id(), &owner).await.unwrap(), PurgedVersion::Object);
        assert!(matches!(case.read().await, Err(DomainError::NoSuchVersion { .. })), "{position:?}");
    }
}

impl Converting {
    async fn transition(&self) -> Result<Transition, DomainError> {
        self.store.set_coding(true);
        self.client.objects.transition(&self.bucket, "k", self.version().await.id).await
    }

    /// Checks that the version and all its references are coded, and that it survives garbage collection.
    async fn assert_coded(&self, what: &str) {
        self.store.collect_all();
        assert_eq!(self.read().await.unwrap(), self.data, "{what}");
        let version = self.version().await;
        assert_eq!(version.class(), StorageClass::Coded, "{what}");
        assert_eq!(self.store.classes(version.blocks_id()), [StorageClass::Coded].into(), "{what}");
    }
}

#[tokio::test]
async fn a_transition_changes_only_the_class_of_a_locked_version() {
    for (position, len) in POSITIONS.into_iter().flat_map(|position| [(position, 3000), (position, 70_000)]) {
        let case = Converting::new(position, len, 1).await;
        let lock = Lock { legal_hold: Some(true), retention: None };
        case.change(|metadata| metadata.set_lock(lock)).await.unwrap();
        let (mut expected, before) = (case.version().await, case.store.calls());
        assert_eq!(case.transition().await.unwrap(), Transition::Coded, "{position:?}");
        assert_eq!(case.transition().await.unwrap(), Transition::AlreadyCoded, "{position:?}");
        for call in ["get_block", "put_block"] {
            assert_eq!(case.store.calls().get(call), before.get(call), "{position:?}");
        }
        expected.extension.class = StorageClass::Coded;
        assert_eq!(case.version().await, expected, "{position:?}");
        case.assert_coded(&format!("{position:?}")).await;
    }
}

#[tokio::test]
async fn a_transition_and_a_conversion_both_take_effect_in_any_order() {
    for (position, delay) in
        POSITIONS.into_iter().flat_map(|position| (0..40).map(move |delay| (position, delay)))
    {
        let case = Converting::new(position, 3000, delay).await;
        let transition = after_yields(delay.saturating_sub(10), case.transition());
        let conversion = after_yields(10_u64.saturating_sub(delay), case.convert());
        let (transitioned, _) = tokio::join!(transition, conversion);
        case.convert().await.unwrap();
        if transitioned.is_err() {
            case.transition().await.unwrap();
        }
        case.assert_coded(&format!("{position:?}, delay {delay}")).await;
        assert!(!case.holds_plaintext(), "{position:?}, delay {delay}");
    }
}

#[tokio::test]
async fn a_transition_loses_no_concurrent_write() {
    for (position, seed) in
        POSITIONS.into_iter().flat_map(|position| (0..30).map(move |seed| (position, seed)))
    {
        let case = Converting::new(position, 3000, seed).await;
        case.store.set_encrypted(false);
        case.store.set_coding(true);
        let (action, id, newer) = (seed % 3, case.version().await.id, noise(2500, seed + 1000));
        let client = after_yields(seed / 3, case.write(action, &newer));
        let transition = after_yields(3, case.converter.objects.transition(&case.bucket, "k", id));
        let (acted, transitioned) = tokio::join!(client, transition);
        let what = format!("{position:?}, seed {seed}: {acted:?}, {transitioned:?}");
        assert!(acted.is_ok() && transitioned.is_ok(), "{what}");
        match action {
            0 => {
                let open = case.client.objects.open(&case.bucket, "k", None).await.unwrap();
                assert_eq!(open.head.version.class(), StorageClass::Standard, "{what}");
                assert_eq!(read(open.read(0..u64::MAX)).await.unwrap(), newer, "{what}");
            }
            1 => assert!(matches!(case.read().await, Err(DomainError::NoSuchVersion { .. })), "{what}"),
            _ => {
                case.assert_coded(&what).await;
                assert_eq!(case.version().await.detail.unwrap().metadata.tags(), tags(), "{what}");
            }
        }
    }
}
