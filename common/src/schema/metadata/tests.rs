//! Tests of object metadata, mainly that its encoding stays compatible with releases 0.1 and 0.2.

use super::*;
use crate::codec::{self, Format};
use crate::id::BucketId;
use crate::schema::setting::{CannedAcl, Tag};
use crate::schema::{ObjectData, ObjectDetail, StorageClass, UploadRow, UploadState};
use proptest::prelude::*;

type Entries = Vec<(String, String)>;

/// [`ObjectDetail`] as earlier releases declare it.
#[derive(Serialize, Deserialize)]
struct ReleasedDetail(Entries, Option<()>, Vec<()>, ObjectData);

impl Format for ReleasedDetail {
    const NAME: &'static str = "released object detail";
}

/// [`UploadRow`] as earlier releases declare it.
#[derive(Serialize, Deserialize)]
struct ReleasedUpload(BucketId, u16, String, UploadId, u64, ReleasedState, Option<()>);

#[derive(Serialize, Deserialize)]
enum ReleasedState {
    Open { headers: Entries, checksum: Option<()> },
}

impl Format for ReleasedUpload {
    const NAME: &'static str = "released upload row";
}

fn stored(entries: &[(&str, &str)]) -> ObjectMetadata {
    ObjectMetadata(entries.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
}

/// Reserved, ordinary and unknown names in any order and with duplicates, with valid and malformed values.
fn entries() -> impl Strategy<Value = Entries> {
    let names = vec![
        TAGS,
        ACL,
        LOCK_MODE,
        LOCK_UNTIL,
        LOCK_HOLD,
        COMPLETED_UPLOAD,
        IMPORT_MARK,
        INITIATOR,
        OBJECT_CHECKSUM,
        UPLOAD_CHECKSUM,
        ENCRYPTION,
        "x-amz-object-lock-later",
        "content-type",
        "x-amz-meta-a",
    ];
    let values = vec![
        "a=1&b+c=%2b",
        "a=%zz",
        "private",
        "grants:READ=k",
        "GOVERNANCE",
        "2030-01-01T00:00:00Z",
        "OFF",
        "MD5 full 00",
    ];
    let text =
        |known| prop_oneof![3 => prop::sample::select(known).prop_map(str::to_owned), 1 => any::<String>()];
    prop::collection::vec((text(names), text(values)), 0..20)
}

proptest! {
    #[test]
    fn rows_of_earlier_releases_encode_to_the_same_bytes(entries in entries()) {
        let bytes = codec::encode(&ReleasedDetail(entries.clone(), None, Vec::new(), ObjectData::Inline(vec![7])));
        let detail: ObjectDetail = codec::decode(&bytes).unwrap();
        prop_assert_eq!(detail.metadata.raw_entries(), &entries[..]);
        prop_assert_eq!(codec::encode(&detail), bytes);

        let state = ReleasedState::Open { headers: entries, checksum: None };
        let bytes = codec::encode(&ReleasedUpload(BucketId([1; 16]), 0, "k".into(), UploadId([2; 16]), 3, state, None));
        let upload: UploadRow = codec::decode(&bytes).unwrap();
        prop_assert_eq!(&upload.state, &UploadState::Open { metadata: detail.metadata, checksum: None, class: StorageClass::Standard });
        prop_assert_eq!(codec::encode(&upload), bytes);
    }

    #[test]
    fn a_setter_changes_only_its_own_entries(entries in entries(), key in any::<String>(), value in any::<String>()) {
        let mut metadata = ObjectMetadata(entries.clone());
        let tags = TagSet { tags: vec![Tag { key, value }] };
        let acl = AccessList::Canned(CannedAcl::PublicRead);
        let retention = Some(Retention { mode: RetentionMode::Governance, until_ms: 1_900_000_000_123 });
        let lock = Lock { retention, legal_hold: Some(false) };
        metadata.set_tags(&tags);
        metadata.set_acl(&acl);
        metadata.set_lock(lock);
        prop_assert_eq!((metadata.tags(), metadata.acl(), metadata.lock()), (tags, acl, lock));

        metadata.set_tags(&TagSet::default());
        metadata.set_acl(&AccessList::PRIVATE);
        metadata.set_lock(Lock::default());
        let mut others = entries;
        others.retain(|(name, _)| name != TAGS && name != ACL && !name.starts_with(LOCK_PREFIX));
        prop_assert_eq!(metadata.0, others);
    }
}

#[test]
fn attribute_encodings_are_stable() {
    let mut metadata = ObjectMetadata::from_headers(vec![("content-type".into(), "a/b".into())]);
    let initiator = Initiator { id: "HK1".into(), name: "a key".into() };
    let mark = ImportMark { origin: "0a0b0c0d".into(), digest: "11".into() };
    let method = ChecksumMethod { algorithm: "MD5", kind: ChecksumKind::FullObject };
    let composite = ChecksumMethod { kind: ChecksumKind::Composite, ..method };
    let retention = Some(Retention { mode: RetentionMode::Compliance, until_ms: 7 });
    let (upload, lock) = (UploadId([1; 16]), Lock { retention, legal_hold: Some(true) });
    metadata.set_acl(&AccessList::Canned(CannedAcl::PublicRead));
    metadata.set_tags(&TagSet::from_header("a=1&b+c=%2b").unwrap());
    metadata.set_lock(lock);
    metadata.set_initiator(Some(&initiator));
    metadata.set_completed_upload(upload);
    metadata.set_import_mark(&mark);
    metadata.set_object_checksum(Some((method, &[0xab])));
    metadata.set_upload_checksum(Some(composite));
    let expected = stored(&[
        ("content-type", "a/b"),
        ("x-amz-acl", "public-read"),
        ("x-amz-tagging", "a=1&b%20c=%2B"),
        ("x-amz-object-lock-mode", "COMPLIANCE"),
        ("x-amz-object-lock-retain-until-date", "1970-01-01T00:00:00.007Z"),
        ("x-amz-object-lock-legal-hold", "ON"),
        (":initiator", "HK1 a key"),
        ("hayloft-upload", &upload.to_string()),
        ("hayloft:origin", "0a0b0c0d 11"),
        (":checksum", "MD5 full ab"),
        (":upload-checksum", "MD5 composite"),
    ]);
    assert_eq!(metadata, expected);
    assert_eq!((metadata.lock(), metadata.initiator()), (lock, Some(initiator)));
    assert_eq!((metadata.completed_upload(), metadata.import_mark()), (Some(upload), Some(mark)));
    assert_eq!(metadata.object_checksum(), Some((method, vec![0xab])));
    assert_eq!(metadata.upload_checksum(), Some(composite));

    assert_eq!(metadata.headers().collect::<Vec<_>>(), [("content-type", "a/b")]);
    let reported: Vec<_> = metadata.response_headers().map(|(name, _)| name).collect();
    assert_eq!(reported, ["content-type", "x-amz-tagging-count", LOCK_MODE, LOCK_UNTIL, LOCK_HOLD]);
    metadata.clear_provenance();
    assert_eq!((metadata.completed_upload(), metadata.import_mark()), (None, None));
}

#[test]
fn encryption_mode_encodings_are_stable() {
    let label = KmsLabel { key_id: "alias/a key".into(), context: Some("e30=".into()), bucket_key: true };
    let check = crate::crypt::KeyCheck { salt: [1; 16], mac: [2; 16] };
    let modes = [
        (Encryption::Aes256, "AES256".to_owned()),
        (Encryption::Kms(KmsLabel::default()), "aws:kms false - ".to_owned()),
        (Encryption::Kms(label), "aws:kms true 6533303d alias/a key".to_owned()),
        (Encryption::Customer(check), format!("customer {} {}", "01".repeat(16), "02".repeat(16))),
    ];
    let mut metadata = ObjectMetadata::default();
    for (mode, text) in modes {
        metadata.set_encryption(Some(&mode));
        assert_eq!(metadata, stored(&[(":encryption", text.as_str())]));
        assert_eq!((metadata.encryption(), metadata.response_headers().count()), (Some(mode), 0));
    }
    assert_eq!(stored(&[(ENCRYPTION, "customer 01")]).encryption(), None);
}

#[test]
fn malformed_entries_neither_unlock_nor_expose_a_version() {
    for entry in [(LOCK_UNTIL, "soon"), (LOCK_MODE, "STRICT"), (LOCK_HOLD, "maybe")] {
        assert!(stored(&[entry]).lock().protection(u64::MAX - 1, true).is_some(), "{entry:?}");
    }
    assert_eq!(stored(&[(ACL, "open")]).acl(), AccessList::PRIVATE);
    assert_eq!(stored(&[(TAGS, "a=%zz")]).tags(), TagSet::default());
}

#[test]
fn equivalence_and_digest_ignore_order() {
    let (ours, theirs) = (stored(&[("a", "1"), (TAGS, "b=2")]), stored(&[(TAGS, "b=2"), ("a", "1")]));
    assert!(ours != theirs && ours.is_equivalent(&theirs) && ours.digest() == theirs.digest());
    let other = stored(&[("a", "1")]);
    assert!(!ours.is_equivalent(&other) && ours.digest() != other.digest());
}
