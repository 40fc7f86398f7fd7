//! Example rows for the encryption tests. Each row type also lists the fields that must be authenticated according to `common/docs/encryption.md`.
//!
//! The golden file refers to the examples by index, so only append new examples, and never change existing ones.

use crate::codec;
use crate::crdt::Lww;
use crate::crypt::{BlockCipher, CustomerKey, EncryptedBlock};
use crate::hash::Hash;
use crate::id::{BucketId, UploadId, VersionId};
use crate::k2v::{Context, Item, WriterId};
use crate::schema::feed::{Cause, Change, ChangeKind, EventBody, EventState, FeedEntry, FeedRow};
use crate::schema::{
    AdminTokenRow, AliasRow, BlockEntry, BucketRow, Checksum, ChecksumAlgorithm, ChecksumKind, K2vItemRow,
    KeyId, KeyRow, Lock, ManifestRow, ObjectData, ObjectDetail, ObjectMetadata, ObjectRow, ObjectState,
    ObjectVersion, PartEntry, PartRow, PartState, PartVersion, Permissions, Quotas, Retention, RetentionMode,
    SettingsRow, Slot, StorageClass, UploadRow, UploadState, VersionExtension,
};
use crate::sealing::Sealable;
use crate::stamp::Stamp;
use bytes::Bytes;
use serde_bytes::ByteBuf;
use std::fmt::Debug;

/// A marker that the examples put into every field that must be encrypted, so that tests can search stored rows for leaks.
pub(super) const CANARY: &str = "MARKED";
pub(super) const BUCKET: BucketId = BucketId([1; 16]);
pub(super) const OTHER_BUCKET: BucketId = BucketId([2; 16]);
/// The ID of both the example access key and the example admin token.
const ID: &str = "0123456789abcdef01234567";
const CHECKSUM_TYPE: (ChecksumAlgorithm, ChecksumKind) =
    (ChecksumAlgorithm::Sha256, ChecksumKind::FullObject);
const SIZE: u64 = CANARY.len() as u64;

pub(super) trait Example: Sealable + Debug {
    /// Several states of the same row, as gateways would write them. The first is not a tombstone.
    fn states() -> Vec<Self>;

    /// The authenticated parts of a decrypted row. A storage node can withhold them, but cannot forge them.
    fn authenticated(&self) -> Vec<Vec<u8>> {
        vec![codec::encode(self)]
    }
}

pub(super) fn at(micros: u64) -> Stamp {
    Stamp { micros, writer: 2 }
}

fn canary_bytes<const N: usize>() -> [u8; N] {
    std::array::from_fn(|index| CANARY.as_bytes()[index % CANARY.len()])
}

fn block(n: u8) -> EncryptedBlock {
    let mut secret = canary_bytes::<32>();
    secret[31] = n;
    EncryptedBlock::new(secret, BlockCipher::Aes256Gcm, CANARY.as_bytes(), None)
}

fn entry(n: u8) -> BlockEntry {
    let block = block(n);
    BlockEntry { hash: block.hash, len: SIZE as u32, key: Some(block.key) }
}

fn metadata() -> ObjectMetadata {
    let mut metadata = ObjectMetadata::from_headers(vec![("x-amz-meta-note".into(), CANARY.into())]);
    let retention = Retention { mode: RetentionMode::Compliance, until_ms: 1_900_000_000_123 };
    metadata.set_lock(Lock { retention: Some(retention), legal_hold: Some(true) });
    metadata
}

fn checksum() -> Checksum {
    Checksum { algorithm: CHECKSUM_TYPE.0, kind: CHECKSUM_TYPE.1, value: CANARY.into() }
}

pub(super) fn object(micros: u64, size: u64, data: ObjectData) -> ObjectRow {
    let parts = vec![PartEntry { number: 1, size, checksum: Some(ByteBuf::from(CANARY)) }];
    let detail = ObjectDetail { metadata: metadata(), checksum: Some(checksum()), parts, data, sealed: None };
    let version = ObjectVersion {
        id: VersionId::versioned(at(micros)),
        modified_ms: 7,
        size,
        etag: CANARY.into(),
        checksum: Some(CHECKSUM_TYPE),
        detail: Some(Box::new(detail)),
        extension: VersionExtension::default(),
    };
    ObjectRow::current(BUCKET, 3, "dir/key".into(), at(micros), ObjectState::Live(Box::new(version)))
}

pub(super) fn version_mut(row: &mut ObjectRow) -> &mut ObjectVersion {
    let ObjectState::Live(version) = &mut row.state else { panic!("a tombstone") };
    version
}

impl Example for ObjectRow {
    fn states() -> Vec<Self> {
        let inline = object(1, SIZE, ObjectData::Inline(CANARY.into()));
        let tombstone = Self { state: ObjectState::Tombstone, ..inline.clone() };
        let mut converted = object(
            4,
            SIZE,
            ObjectData::Manifest {
                chunk_offsets: vec![0],
                first: vec![entry(3)],
                digests: ManifestRow::digest(&[entry(3)]).into_iter().collect(),
            },
        );
        version_mut(&mut converted).extension.blocks_id = Some(VersionId([5; 16]));
        let block = block(4);
        let masked =
            BlockEntry { key: Some(CustomerKey::new([5; 32]).mask(&block.hash, block.key)), ..entry(4) };
        let mut marker = object(6, 0, ObjectData::Inline(Vec::new()));
        version_mut(&mut marker).etag.clear();
        vec![
            inline,
            object(2, 2 * SIZE, ObjectData::Blocks(vec![entry(1), entry(2)])),
            object(3, SIZE, ObjectData::Blocks(vec![BlockEntry { key: None, ..entry(1) }])),
            converted,
            object(5, SIZE, ObjectData::InlineBlock { entry: masked, bytes: block.envelope[1..].to_vec() }),
            marker,
            tombstone,
        ]
    }

    fn authenticated(&self) -> Vec<Vec<u8>> {
        let normalized = Self { stamp: Stamp::ZERO, slot: Slot::Null, ..self.clone() };
        self.live().map(|_| codec::encode(&normalized)).into_iter().collect()
    }
}

impl Example for UploadRow {
    fn states() -> Vec<Self> {
        let open = Self {
            bucket: BUCKET,
            shard: 3,
            key: "dir/key".into(),
            upload: UploadId([4; 16]),
            created_ms: 7,
            state: UploadState::Open {
                metadata: metadata(),
                checksum: Some(CHECKSUM_TYPE),
                class: StorageClass::Standard,
            },
            completed: None,
            sealed: None,
        };
        vec![open.clone(), Self { state: UploadState::Closed, completed: Some(at(2)), ..open }]
    }

    fn authenticated(&self) -> Vec<Vec<u8>> {
        let normalized = Self { completed: None, ..self.clone() };
        if self.state == UploadState::Closed { Vec::new() } else { vec![codec::encode(&normalized)] }
    }
}

impl Example for PartRow {
    fn states() -> Vec<Self> {
        let part = |n: u8| Self {
            bucket: BUCKET,
            shard: 3,
            key: "dir/key".into(),
            upload: UploadId([4; 16]),
            number: 1,
            stamp: at(n.into()),
            state: PartState::Live(PartVersion {
                id: VersionId([n; 16]),
                modified_ms: 7,
                size: SIZE,
                md5: canary_bytes(),
                checksum: Some(checksum()),
                blocks: vec![entry(n)],
                manifest_chunks: 0,
                sealed: None,
            }),
        };
        vec![part(1), part(2), Self { state: PartState::Tombstone, ..part(1) }]
    }

    fn authenticated(&self) -> Vec<Vec<u8>> {
        let normalized = Self { stamp: Stamp::ZERO, ..self.clone() };
        self.live().map(|_| codec::encode(&normalized)).into_iter().collect()
    }
}

impl Example for ManifestRow {
    fn states() -> Vec<Self> {
        let blocks = vec![entry(1), BlockEntry { key: None, ..entry(2) }, entry(3)];
        let live = Self { version: VersionId([5; 16]), chunk: 1, blocks, deleted: false, sealed: None };
        vec![live.clone(), Self { blocks: Vec::new(), deleted: true, ..live }]
    }

    fn authenticated(&self) -> Vec<Vec<u8>> {
        if self.deleted { Vec::new() } else { vec![codec::encode(self)] }
    }
}

/// An item with one concurrent value for each writer.
pub(super) fn item(values: &[(u64, &[u8])]) -> K2vItemRow {
    let mut item = Item::new();
    for (writer, value) in values {
        assert!(item.insert(WriterId(*writer), 1, &Context::new(), Some(Bytes::copy_from_slice(value))));
    }
    K2vItemRow { bucket: BUCKET, partition_key: "partition".into(), sort_key: "sort".into(), item }
}

impl Example for K2vItemRow {
    fn states() -> Vec<Self> {
        let canary = CANARY.as_bytes();
        let first = item(&[(1, canary)]);
        let mut deleted = first.clone();
        assert!(deleted.item.insert(WriterId(1), 2, &first.item.context(), None));
        vec![first, item(&[(1, canary), (2, canary), (3, &canary[..0])]), item(&[(4, &canary[1..])]), deleted]
    }

    fn authenticated(&self) -> Vec<Vec<u8>> {
        let values = self.item.dots().filter_map(|(_, _, value)| value);
        values
            .map(|value| codec::msgpack(&[], &(self.bucket, &self.partition_key, &self.sort_key, value)))
            .collect()
    }
}

impl Example for KeyRow {
    fn states() -> Vec<Self> {
        let none = Permissions::default();
        let first = Self {
            id: KeyId(ID.into()),
            secret: CANARY.into(),
            created_ms: 7,
            deleted: false,
            name: Lww::new(at(1), "name".into()),
            expires_ms: Lww::new(at(1), Some(9)),
            create_bucket: Lww::new(at(1), false),
            buckets: [(BUCKET, Lww::new(at(1), Permissions::ALL)), (OTHER_BUCKET, Lww::new(at(1), none))]
                .into(),
            local_aliases: [("mine".to_owned(), Lww::new(at(1), Some(BUCKET)))].into(),
            sealed: None,
        };
        vec![
            first.clone(),
            Self { buckets: [(BUCKET, Lww::new(at(2), none))].into(), ..first.clone() },
            Self { expires_ms: Lww::new(at(3), None), ..first.clone() },
            Self { deleted: true, ..first },
        ]
    }
}

impl Example for BucketRow {
    fn states() -> Vec<Self> {
        let first = Self {
            id: BUCKET,
            created_ms: 7,
            index_shards: 4,
            deleted: false,
            aliases: [("name".to_owned(), Lww::new(at(1), true))].into(),
            monotonic_reads: Lww::default(),
            quotas: Lww::default(),
            tag: None,
        };
        let quotas = Lww::new(at(3), Quotas { max_bytes: Some(9), max_objects: None });
        vec![
            first.clone(),
            Self { aliases: [("name".to_owned(), Lww::new(at(2), false))].into(), ..first.clone() },
            Self { monotonic_reads: Lww::new(at(3), true), quotas, ..first.clone() },
            Self { deleted: true, ..first },
        ]
    }
}

impl Example for AliasRow {
    fn states() -> Vec<Self> {
        let alias = |micros, target| Self { name: "name".into(), target: Lww::new(at(micros), target) };
        vec![alias(1, Some(BUCKET)), alias(2, None), alias(3, Some(OTHER_BUCKET))]
    }

    fn authenticated(&self) -> Vec<Vec<u8>> {
        vec![codec::msgpack(&[], &(&self.name, self.target.value))]
    }
}

impl Example for AdminTokenRow {
    fn states() -> Vec<Self> {
        let first = Self {
            id: ID.into(),
            secret: Hash([6; 32]),
            created_ms: 7,
            deleted: false,
            name: Lww::new(at(1), "name".into()),
            expires_ms: Lww::new(at(1), None),
            scope: Lww::new(at(1), vec!["Metrics".into()]),
            tag: None,
        };
        vec![
            first.clone(),
            Self { scope: Lww::new(at(2), vec!["*".into()]), ..first.clone() },
            Self { deleted: true, ..first },
        ]
    }
}

impl Example for SettingsRow {
    fn states() -> Vec<Self> {
        let set = |micros| Lww::new(at(micros), Some(ByteBuf::from(CANARY)));
        vec![
            Self { bucket: BUCKET, documents: [(1, set(1)), (2, set(1))].into() },
            Self { bucket: BUCKET, documents: [(1, Lww::new(at(2), None))].into() },
            Self { bucket: BUCKET, documents: [(2, set(3)), (3, set(3))].into() },
        ]
    }

    fn authenticated(&self) -> Vec<Vec<u8>> {
        self.documents.iter().map(|document| codec::msgpack(&[], &(self.bucket, document))).collect()
    }
}

impl Example for FeedRow {
    fn states() -> Vec<Self> {
        let change = Change {
            kind: ChangeKind::Put,
            key: "key".into(),
            version: Some("null".into()),
            size: SIZE,
            etag: CANARY.into(),
        };
        let [operation, access_key, request_id, address] = [CANARY; 4].map(str::to_owned);
        let cause = Cause { operation, access_key, request_id, address, is_replica: true };
        let body = EventBody::Plain { time_ms: 3, change, cause };
        let row = |state| Self {
            bucket: BUCKET,
            shard: 0,
            entry: FeedEntry::Event { date: 4, stamp: at(1), state },
        };
        [EventState::Tentative(body.clone()), EventState::Committed(body), EventState::Withdrawn]
            .map(row)
            .into()
    }

    fn authenticated(&self) -> Vec<Vec<u8>> {
        let has_body = matches!(&self.entry, FeedEntry::Event { state, .. } if state.body().is_some());
        has_body.then(|| codec::encode(self)).into_iter().collect()
    }
}
