//! Tests of the merge laws and of encoding round trips, for every row type.

use super::*;
use crate::codec;
use crate::crdt::{Lww, LwwMap};
use crate::hash::Hash;
use crate::id::{BucketId, UploadId, VersionId};
use crate::schema::VersionExtension;
use proptest::prelude::*;

fn check_merge_laws<R: Row + std::fmt::Debug>(a: &R, b: &R, c: &R) {
    let merged = |x: &R, y: &R| {
        let mut out = x.clone();
        out.merge(y);
        out
    };
    assert_eq!(merged(a, a), *a, "idempotent");
    assert_eq!(merged(a, b), merged(b, a), "commutative");
    assert_eq!(merged(&merged(a, b), c), merged(a, &merged(b, c)), "associative");
    for row in [a, b, c] {
        assert_eq!(&codec::decode::<R>(&codec::encode(row)).unwrap(), row);
        let mut detached = row.clone();
        if let Some(detail) = detached.detach() {
            detached.attach(&detail).unwrap();
        }
        assert_eq!(&detached, row, "detach and attach are inverse");
    }
}

fn stamp() -> impl Strategy<Value = Stamp> {
    // Few values, so that equal stamps with different contents occur too.
    (0u64..4, 0u64..3).prop_map(|(micros, writer)| Stamp { micros, writer })
}

fn entry() -> impl Strategy<Value = BlockEntry> {
    (0u8..4).prop_map(|n| BlockEntry { hash: Hash([n; 32]), len: 1, key: None })
}

fn object() -> impl Strategy<Value = ObjectRow> {
    let live = (0u8..3, 0usize..3).prop_map(|(id, size)| {
        let detail = ObjectDetail {
            metadata: ObjectMetadata::from_headers(vec![("content-type".into(), format!("t/{id}"))]),
            checksum: None,
            parts: vec![],
            data: ObjectData::Inline(vec![id; size]),
            sealed: None,
        };
        ObjectState::Live(Box::new(ObjectVersion {
            id: VersionId([id; 16]),
            modified_ms: 1,
            size: size as u64,
            etag: "e".into(),
            checksum: None,
            detail: Some(Box::new(detail)),
            extension: VersionExtension::default(),
        }))
    });
    (stamp(), prop_oneof![Just(ObjectState::Tombstone), live]).prop_map(|(stamp, state)| ObjectRow {
        bucket: BucketId([1; 16]),
        shard: 0,
        key: "k".into(),
        slot: Slot::Null,
        stamp,
        state,
    })
}

fn manifest() -> impl Strategy<Value = ManifestRow> {
    // A row has only one valid content. Replicas differ in how much of it has arrived, and in whether it is deleted.
    (0usize..4, any::<bool>()).prop_map(|(n, deleted)| ManifestRow {
        version: VersionId([1; 16]),
        chunk: 0,
        blocks: if deleted { vec![] } else { vec![BlockEntry { hash: Hash([7; 32]), len: 1, key: None }; n] },
        deleted,
        sealed: None,
    })
}

fn upload() -> impl Strategy<Value = UploadRow> {
    let open = (0u8..3).prop_map(|n| UploadState::Open {
        metadata: ObjectMetadata::from_headers(vec![("a".into(), n.to_string())]),
        checksum: None,
        class: if n == 0 { StorageClass::Coded } else { StorageClass::Standard },
    });
    let state = prop_oneof![open, Just(UploadState::Closed)];
    (0u64..3, state, proptest::option::of(stamp())).prop_map(|(created_ms, state, completed)| UploadRow {
        bucket: BucketId([1; 16]),
        shard: 0,
        key: "k".into(),
        upload: UploadId([2; 16]),
        created_ms,
        state,
        completed,
        sealed: None,
    })
}

fn part() -> impl Strategy<Value = PartRow> {
    let live = (0u8..3, proptest::collection::vec(entry(), 0..3)).prop_map(|(id, blocks)| {
        PartState::Live(PartVersion {
            id: VersionId([id; 16]),
            modified_ms: 0,
            size: blocks.len() as u64,
            md5: [id; 16],
            checksum: None,
            blocks,
            manifest_chunks: 0,
            sealed: None,
        })
    });
    (stamp(), prop_oneof![Just(PartState::Tombstone), live]).prop_map(|(stamp, state)| PartRow {
        bucket: BucketId([1; 16]),
        shard: 0,
        key: "k".into(),
        upload: UploadId([2; 16]),
        number: 1,
        stamp,
        state,
    })
}

fn block_ref() -> impl Strategy<Value = BlockRefRow> {
    (0u64..3, any::<(bool, bool)>(), 0u16..3).prop_map(|(created_ms, (deleted, is_coded), shard)| {
        BlockRefRow {
            block: Hash([1; 32]),
            version: VersionId([2; 16]),
            created_ms,
            owner: BlockOwner::Object { bucket: BucketId([3; 16]), shard, key: "k".into() },
            deleted,
            class: if is_coded { StorageClass::Coded } else { StorageClass::Standard },
        }
    })
}

fn alias() -> impl Strategy<Value = AliasRow> {
    (stamp(), proptest::option::of(0u8..3))
        .prop_map(|(s, t)| AliasRow { name: "n".into(), target: Lww::new(s, t.map(|b| BucketId([b; 16]))) })
}

fn bucket() -> impl Strategy<Value = BucketRow> {
    let aliases = proptest::collection::btree_map("[ab]", (stamp(), any::<bool>()), 0..3);
    let quotas = (stamp(), proptest::option::of(0u64..3), proptest::option::of(0u64..3))
        .prop_map(|(s, max_bytes, max_objects)| Lww::new(s, Quotas { max_bytes, max_objects }));
    (0u64..3, any::<bool>(), aliases, (stamp(), any::<bool>()), quotas).prop_map(
        |(created_ms, deleted, aliases, (s, on), quotas)| BucketRow {
            id: BucketId([1; 16]),
            created_ms,
            index_shards: 1,
            deleted,
            aliases: aliases.into_iter().map(|(k, (s, v))| (k, Lww::new(s, v))).collect(),
            monotonic_reads: Lww::new(s, on),
            quotas,
            tag: None,
        },
    )
}

fn key() -> impl Strategy<Value = KeyRow> {
    let rights = (stamp(), any::<bool>(), any::<bool>())
        .prop_map(|(s, read, write)| Lww::new(s, Permissions { read, write, owner: false }));
    let buckets = proptest::collection::btree_map((0u8..3).prop_map(|b| BucketId([b; 16])), rights, 0..3);
    (stamp(), "[xy]", any::<bool>(), buckets, stamp()).prop_map(|(s, name, deleted, buckets, other)| KeyRow {
        id: KeyId("HK".into()),
        secret: "s".into(),
        created_ms: 0,
        deleted,
        name: Lww::new(s, name),
        expires_ms: Lww::new(other, None),
        create_bucket: Lww::new(other, deleted),
        buckets,
        local_aliases: LwwMap::new(),
        sealed: None,
    })
}

fn admin_token() -> impl Strategy<Value = AdminTokenRow> {
    (stamp(), "[xy]", any::<bool>(), stamp()).prop_map(|(s, name, deleted, other)| AdminTokenRow {
        id: "0".repeat(24),
        secret: Hash::default(),
        created_ms: 0,
        deleted,
        scope: Lww::new(other, vec![name.clone()]),
        name: Lww::new(s, name),
        expires_ms: Lww::new(other, None),
        tag: None,
    })
}

fn settings() -> impl Strategy<Value = SettingsRow> {
    let document = (stamp(), proptest::option::of(0u8..3));
    proptest::collection::btree_map(0u16..3, document, 0..3).prop_map(|documents| SettingsRow {
        bucket: BucketId([1; 16]),
        documents: documents
            .into_iter()
            .map(|(number, (s, value))| (number, Lww::new(s, value.map(|n| vec![n].into()))))
            .collect(),
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    fn rows_obey_the_merge_laws(
        o in [object(), object(), object()],
        m in [manifest(), manifest(), manifest()],
        u in [upload(), upload(), upload()],
        p in [part(), part(), part()],
        b in [block_ref(), block_ref(), block_ref()],
    ) {
        check_merge_laws(&o[0], &o[1], &o[2]);
        check_merge_laws(&m[0], &m[1], &m[2]);
        check_merge_laws(&u[0], &u[1], &u[2]);
        check_merge_laws(&p[0], &p[1], &p[2]);
        check_merge_laws(&b[0], &b[1], &b[2]);
    }

    #[test]
    fn control_rows_obey_the_merge_laws(
        a in [alias(), alias(), alias()],
        b in [bucket(), bucket(), bucket()],
        k in [key(), key(), key()],
        s in [settings(), settings(), settings()],
        t in [admin_token(), admin_token(), admin_token()],
    ) {
        check_merge_laws(&t[0], &t[1], &t[2]);
        check_merge_laws(&a[0], &a[1], &a[2]);
        check_merge_laws(&b[0], &b[1], &b[2]);
        check_merge_laws(&k[0], &k[1], &k[2]);
        check_merge_laws(&s[0], &s[1], &s[2]);
    }

    #[test]
    fn sort_keys_keep_the_order_of_keys(a in "[\\x00-\\x02ab/]{0,6}", b in "[\\x00-\\x02ab/]{0,6}") {
        let (ka, kb) = (sort_key::encode(a.as_bytes()), sort_key::encode(b.as_bytes()));
        prop_assert_eq!(a.as_bytes().cmp(b.as_bytes()), ka.cmp(&kb));
        prop_assert_eq!(sort_key::split(&ka), Some((a.clone().into_bytes(), &[][..])));
        prop_assert_eq!(a.starts_with(&b), ka.starts_with(&sort_key::prefix(b.as_bytes())));
    }
}

#[test]
fn versions_sort_newest_first_after_the_null_version() {
    let slot = |micros| Slot::Named { stamp: Stamp { micros, writer: 1 }, version: VersionId([1; 16]) };
    let null = ObjectRow::sort_key_of("k", Slot::Null);
    let old = ObjectRow::sort_key_of("k", slot(1));
    let new = ObjectRow::sort_key_of("k", slot(2));
    assert!(null < new && new < old && old < ObjectRow::sort_key_of("ka", Slot::Null));
}

#[test]
fn an_unknown_format_is_refused_by_name() {
    let mut bytes = codec::encode(&AliasRow { name: "n".into(), target: Lww::default() });
    bytes[0] = 9;
    let error = codec::decode::<AliasRow>(&bytes).unwrap_err().to_string();
    assert!(error.contains("alias row") && error.contains('9') && error.contains('1'), "{error}");
}

#[test]
fn block_and_its_references_have_the_same_placement_hash() {
    let block = Hash::of(b"some bytes");
    let owner = BlockOwner::Object { bucket: BucketId::default(), shard: 0, key: "k".into() };
    let row = BlockRefRow {
        block,
        version: VersionId::default(),
        created_ms: 0,
        owner,
        deleted: false,
        class: StorageClass::Standard,
    };
    assert_eq!(placement_hash_of_block(&block), placement_hash_of(&row.partition_key()));
}
