//! Multipart uploads: replaced and copied parts, invalid part lists, and repeated or racing completions.
use hayloft_common::schema::{ChecksumKind, ObjectMetadata};
use hayloft_gateway_data::limits::DomainConfig;
use hayloft_gateway_data::{
    BodyChecks, Bucket, ChecksumAlgorithm, CompleteUpload, CreateUpload, DomainError, Gateway, NamedPart,
    PartDone, PutDone, UploadRef,
};
use hayloft_gateway_testing::fixtures::*;
use hayloft_gateway_testing::replicas::Replicas;
use std::sync::Arc;

const FIVE_MIB: usize = 5 << 20;

fn setup_large(seed: u64) -> (Arc<Replicas>, Arc<Gateway>, Arc<Bucket>) {
    let store = Arc::new(Replicas::new(3, seed));
    let gateway = gateway_with(&store, 0, large());
    (store, gateway, bucket(2))
}

fn large() -> DomainConfig {
    DomainConfig { block_size: 64 << 10, block_ram_buffer_max: 16 << 20, ..config() }
}

type Sum = Option<(ChecksumAlgorithm, ChecksumKind)>;

async fn begin(gateway: &Arc<Gateway>, bucket: &Arc<Bucket>, checksum: Sum) -> UploadRef {
    let metadata = ObjectMetadata::from_headers(vec![("x-amz-meta-a".to_owned(), "b".to_owned())]);
    begin_upload(gateway, CreateUpload { metadata, checksum, ..upload_of(bucket, "big") }).await
}

async fn part(gateway: &Arc<Gateway>, upload: &UploadRef, number: u32, data: &[u8]) -> PartDone {
    let checks = BodyChecks { length: Some(data.len() as u64), ..BodyChecks::default() };
    let done =
        gateway.objects.put_part(upload.clone(), number, checks, body_of(data, 100_000)).await.unwrap();
    assert_eq!(done.etag, md5_hex(data));
    done
}

async fn complete(
    gateway: &Arc<Gateway>,
    upload: &UploadRef,
    parts: Vec<NamedPart>,
) -> Result<PutDone, DomainError> {
    let complete = CompleteUpload { target: upload.clone(), parts, checksum: None, size: None };
    gateway.objects.complete_upload(complete).await
}

#[tokio::test]
async fn the_parts_of_a_completed_upload_are_not_counted_as_unfinished() {
    let (_store, gateway, bucket) = setup_large(1);
    let unfinished = async || {
        let counters = gateway.control.counters(&bucket.row).await.unwrap();
        (counters.uploads, counters.parts, counters.part_bytes)
    };
    let upload = begin(&gateway, &bucket, None).await;
    let done = part(&gateway, &upload, 1, b"content").await;
    assert_eq!(unfinished().await, (1, 1, 7));
    complete(&gateway, &upload, vec![named(1, &done)]).await.unwrap();
    assert_eq!(unfinished().await, (0, 0, 0));
}

#[tokio::test]
async fn an_upload_becomes_one_object_of_the_parts_named() {
    let (store, gateway, bucket) = setup_large(1);
    let upload =
        begin(&gateway, &bucket, Some((ChecksumAlgorithm::Crc64Nvme, ChecksumKind::FullObject))).await;
    let (one, two, five) = (noise(FIVE_MIB, 1), noise(FIVE_MIB + 3, 2), noise(17, 5));
    part(&gateway, &upload, 2, &noise(99, 0)).await;
    part(&gateway, &upload, 9, &noise(1000, 9)).await;
    let done5 = part(&gateway, &upload, 5, &five).await;
    let done1 = part(&gateway, &upload, 1, &one).await;
    let done2 = part(&gateway, &upload, 2, &two).await;
    let listing = gateway.objects.list_parts(&upload, 1, 2).await.unwrap();
    let sizes: Vec<_> = listing.parts.iter().map(|p| (p.number, p.size)).collect();
    assert_eq!((sizes, listing.next), (vec![(2, two.len() as u64), (5, 17)], Some(5)));

    let parts = vec![named(1, &done1), named(2, &done2), named(5, &done5)];
    let done = complete(&gateway, &upload, parts.clone()).await.unwrap();
    let whole = [one.clone(), two.clone(), five].concat();
    let md5s: Vec<u8> = [&done1, &done2, &done5].iter().flat_map(|d| hex::decode(&d.etag).unwrap()).collect();
    assert_eq!(done.etag, format!("{}-3", md5_hex(&md5s)));
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, &whole).to_be_bytes();
    assert_eq!(done.checksum.unwrap().value, crc);
    store.collect();
    assert!(get(&gateway, &bucket, "big").await.unwrap() == whole);

    let object = gateway.objects.open(&bucket, "big", Some(2)).await.unwrap();
    let view = object.head.part.unwrap();
    assert_eq!((view.count, view.offset, view.size), (3, one.len() as u64, two.len() as u64));
    assert!(read(object.read(view.offset..view.offset + view.size)).await.unwrap() == two);
    let refused = gateway.objects.head(&bucket, "big", Some(3)).await;
    assert!(matches!(refused, Err(DomainError::NoSuchPart { number: 3 })));
    let head = gateway.objects.head(&bucket, "big", None).await.unwrap();
    assert_eq!(head.metadata().header("x-amz-meta-a"), Some("b"));
    assert_eq!(store.referred(head.version.id).len(), whole.len().div_ceil(64 << 10) + 1);

    // A retry returns the same result. For all other operations the upload no longer exists.
    assert_eq!(complete(&gateway, &upload, parts.clone()).await.unwrap().etag, done.etag);
    let late = gateway.objects.put_part(upload.clone(), 1, BodyChecks::default(), body_of(b"x", 1)).await;
    assert!(matches!(late, Err(DomainError::NoSuchUpload { .. })));
    assert!(matches!(gateway.objects.abort_upload(&upload).await, Err(DomainError::NoSuchUpload { .. })));
    gateway.objects.delete(&bucket, "big").await.unwrap();
    assert!(matches!(complete(&gateway, &upload, parts).await, Err(DomainError::NoSuchUpload { .. })));
}

#[tokio::test]
async fn an_object_refers_to_no_block_of_a_part_that_was_replaced_through_another_gateway() {
    let (store, gateway, bucket) = setup_large(14);
    let other = gateway_with(&store, 0, large());
    let upload = begin(&gateway, &bucket, None).await;
    part(&gateway, &upload, 1, &noise(100_000, 1)).await;
    let replaced = part(&other, &upload, 1, &noise(50_000, 2)).await;
    complete(&gateway, &upload, vec![named(1, &replaced)]).await.unwrap();
    let head = gateway.objects.head(&bucket, "big", None).await.unwrap();
    assert_eq!(store.referred(head.version.id).len(), 1);
}

#[tokio::test]
async fn wrong_lists_of_parts_are_refused_and_leave_the_upload_open() {
    let (_, gateway, bucket) = setup_large(2);
    let upload = begin(&gateway, &bucket, None).await;
    let one = part(&gateway, &upload, 1, &noise(100, 1)).await;
    let two = part(&gateway, &upload, 2, &noise(200, 2)).await;
    let fails = |parts| complete(&gateway, &upload, parts);
    assert!(matches!(fails(vec![]).await, Err(DomainError::NoParts)));
    let order = fails(vec![named(2, &two), named(1, &one)]).await;
    assert!(matches!(order, Err(DomainError::InvalidPartOrder)));
    let twice = fails(vec![named(1, &one), named(1, &one)]).await;
    assert!(matches!(twice, Err(DomainError::InvalidPartOrder)));
    let small = fails(vec![named(1, &one), named(2, &two)]).await;
    assert!(matches!(small, Err(DomainError::EntityTooSmall { number: 1, size: 100, .. })));
    let etag = fails(vec![named(1, &two)]).await;
    assert!(matches!(etag, Err(DomainError::InvalidPart { number: 1 })));
    let absent = fails(vec![named(3, &two)]).await;
    assert!(matches!(absent, Err(DomainError::InvalidPart { number: 3 })));
    let number = fails(vec![named(10_001, &two)]).await;
    assert!(matches!(number, Err(DomainError::PartNumber { number: 10_001 })));
    let parts = vec![named(2, &two)];
    let size = CompleteUpload { target: upload.clone(), parts, checksum: None, size: Some(201) };
    let size = gateway.objects.complete_upload(size).await;
    assert!(matches!(size, Err(DomainError::WrongObjectSize { expected: 201, found: 200 })));
    complete(&gateway, &upload, vec![named(2, &two)]).await.unwrap();
    assert_eq!(get(&gateway, &bucket, "big").await.unwrap(), noise(200, 2));
}

#[tokio::test]
async fn a_complete_supersedes_newer_stamps_and_has_its_own_references() {
    let (store, gateway, bucket) = setup_large(3);
    let ahead = gateway_with(&store, YEARS_10_MS, large());
    let behind = gateway_with(&store, -YEARS_10_MS, large());
    put(&ahead, &bucket, "big", b"from the future").await.unwrap();
    store.set_stale(0, 128);
    let upload = begin(&gateway, &bucket, None).await;
    let data = noise(300_000, 1);
    let done = part(&ahead, &upload, 1, &data).await;
    let data2 = noise(300_001, 2);
    let done2 = part(&behind, &upload, 1, &data2).await;
    let error = complete(&behind, &upload, vec![named(1, &done)]).await.unwrap_err();
    assert!(matches!(error, DomainError::InvalidPart { number: 1 }), "the last upload of a part must win");
    complete(&behind, &upload, vec![named(1, &done2)]).await.unwrap();
    store.collect();
    assert!(get(&gateway, &bucket, "big").await.unwrap() == data2);
    let head = gateway.objects.head(&bucket, "big", None).await.unwrap();
    assert_eq!(store.referred(head.version.id).len(), 5);
}

#[tokio::test]
async fn a_complete_takes_two_round_trips_at_the_gateway_that_got_the_parts() {
    let (store, gateway, bucket) = setup_large(4);
    let upload = begin(&gateway, &bucket, None).await;
    let done = part(&gateway, &upload, 1, &noise(100, 1)).await;
    complete(&gateway, &upload, vec![named(1, &done)]).await.unwrap();
    assert_eq!(store.calls()["refer_blocks"], 1);
    // Another gateway has to read the parts first.
    let other = gateway_with(&store, 0, large());
    let upload = begin(&gateway, &bucket, None).await;
    let done = part(&gateway, &upload, 1, &noise(100, 2)).await;
    complete(&other, &upload, vec![named(1, &done)]).await.unwrap();
    store.collect();
    assert_eq!(get(&other, &bucket, "big").await.unwrap(), noise(100, 2));
}

#[tokio::test]
async fn composite_checksums_are_over_those_of_the_parts() {
    let (_, gateway, bucket) = setup_large(5);
    let sum = Some((ChecksumAlgorithm::Sha256, ChecksumKind::Composite));
    let upload = begin(&gateway, &bucket, sum).await;
    let done = part(&gateway, &upload, 1, b"hello").await;
    let raw = done.checksum.clone().unwrap().value;
    let wrong = NamedPart { checksum: Some(vec![0; 32]), ..named(1, &done) };
    let refused = complete(&gateway, &upload, vec![wrong]).await;
    assert!(matches!(refused, Err(DomainError::InvalidPart { number: 1 })));
    let right = NamedPart { checksum: Some(raw.clone()), ..named(1, &done) };
    let done = complete(&gateway, &upload, vec![right]).await.unwrap();
    let checksum = done.checksum.unwrap();
    assert_eq!(checksum.value, hayloft_common::sha256::Sha256::digest(&raw).to_vec());
    assert_eq!(checksum.kind, ChecksumKind::Composite);
    let checksum = Some((ChecksumAlgorithm::Sha1, ChecksumKind::FullObject));
    let create = CreateUpload { checksum, ..upload_of(&bucket, "k") };
    assert!(matches!(gateway.objects.create_upload(create).await, Err(DomainError::InvalidArgument { .. })));
}

#[tokio::test]
async fn copied_parts_share_whole_blocks_and_cut_the_others() {
    let (store, gateway, bucket) = setup_large(6);
    let data = noise(1_000_000, 1);
    put(&gateway, &bucket, "source", &data).await.unwrap();
    put(&gateway, &bucket, "tiny", b"0123456789").await.unwrap();
    let source = gateway.objects.head(&bucket, "source", None).await.unwrap();
    let tiny = gateway.objects.head(&bucket, "tiny", None).await.unwrap();
    let sum = Some((ChecksumAlgorithm::Crc32, ChecksumKind::FullObject));
    let block = 64 << 10;
    for range in [0..1_000_000u64, 0..block, 100..101, 100..3 * block, block..1_000_000, 65_000..66_000] {
        let upload = begin(&gateway, &bucket, sum).await;
        let before = store.blocks();
        let done =
            gateway.objects.copy_part(upload.clone(), 1, &source, Some(range.clone()), None).await.unwrap();
        assert!(store.blocks() <= before + 2, "{range:?} stored whole blocks again");
        let want = &data[range.start as usize..range.end as usize];
        assert_eq!((done.etag.clone(), done.size), (md5_hex(want), want.len() as u64));
        let completed = complete(&gateway, &upload, vec![named(1, &done)]).await.unwrap();
        let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, want) as u32;
        assert_eq!(completed.checksum.unwrap().value, crc.to_be_bytes());
        store.collect();
        assert!(get(&gateway, &bucket, "big").await.unwrap() == want, "{range:?}");
    }
    let upload = begin(&gateway, &bucket, None).await;
    let done = gateway.objects.copy_part(upload.clone(), 1, &tiny, Some(2..5), None).await.unwrap();
    complete(&gateway, &upload, vec![named(1, &done)]).await.unwrap();
    assert_eq!(get(&gateway, &bucket, "big").await.unwrap(), b"234");
    let upload = begin(&gateway, &bucket, None).await;
    let error = gateway.objects.copy_part(upload, 1, &tiny, Some(5..11), None).await.unwrap_err();
    assert!(matches!(error, DomainError::InvalidSourceRange { first: 5, last: 10, size: 10 }));
}

#[tokio::test]
async fn copying_a_whole_part_reads_no_block_unless_its_checksum_is_unknown() {
    let (store, gateway, bucket) = setup_large(9);
    let [known, unknown] = [ChecksumAlgorithm::Crc32, ChecksumAlgorithm::Crc32c]
        .map(|crc| Some((crc, ChecksumKind::FullObject)));
    let (upload, data) = (begin(&gateway, &bucket, known).await, noise(FIVE_MIB + 900, 1));
    let first = part(&gateway, &upload, 1, &data[..FIVE_MIB]).await;
    let last = part(&gateway, &upload, 7, &data[FIVE_MIB..]).await;
    complete(&gateway, &upload, vec![named(1, &first), named(7, &last)]).await.unwrap();
    let original = gateway.objects.head(&bucket, "big", None).await.unwrap();
    gateway.objects.copy(&original, copy_of(&bucket, "copy")).await.unwrap();
    let copy = gateway.objects.head(&bucket, "copy", None).await.unwrap();
    let mut stale = gateway.objects.head(&bucket, "big", None).await.unwrap();
    stale.version.detail.as_mut().unwrap().metadata.set_part_md5s(&[[1; 16]; 2]);
    for (source, sum, range, is_read) in [
        (&original, None, 0..FIVE_MIB, false),
        (&original, known, FIVE_MIB..data.len(), false),
        (&copy, known, FIVE_MIB..data.len(), false),
        (&original, unknown, FIVE_MIB..data.len(), true),
        (&original, known, 0..900, true),
        (&stale, known, FIVE_MIB..data.len(), true),
    ] {
        let (upload, before) = (begin(&gateway, &bucket, sum).await, store.count("get_block"));
        let wanted = Some(range.start as u64..range.end as u64);
        let copied = gateway.objects.copy_part(upload.clone(), 1, source, wanted, None).await.unwrap();
        assert_eq!(store.count("get_block") > before, is_read, "{sum:?} {range:?}");
        let uploaded = part(&gateway, &upload, 2, &data[range]).await;
        assert_eq!((copied.etag, copied.checksum), (uploaded.etag, sum.and(uploaded.checksum)));
    }
}

#[tokio::test]
async fn parts_with_long_block_lists_are_put_together_too() {
    let store = Arc::new(Replicas::new(3, 7));
    let small = DomainConfig { block_size: 4096, block_ram_buffer_max: 8 << 20, ..config() };
    let gateway = gateway_with(&store, 0, small.clone());
    let other = gateway_with(&store, 0, small);
    let bucket = bucket(1);
    let upload = begin(&gateway, &bucket, None).await;
    let (one, two) = (noise(FIVE_MIB, 1), noise(400_000, 2));
    let done1 = part(&gateway, &upload, 1, &one).await;
    let done2 = part(&other, &upload, 2, &two).await;
    complete(&other, &upload, vec![named(1, &done1), named(2, &done2)]).await.unwrap();
    store.collect();
    assert!(get(&gateway, &bucket, "big").await.unwrap() == [one, two].concat());
}

#[tokio::test]
async fn an_aborted_upload_is_gone() {
    let (_, gateway, bucket) = setup_large(8);
    let upload = begin(&gateway, &bucket, None).await;
    let done = part(&gateway, &upload, 1, b"x").await;
    gateway.objects.abort_upload(&upload).await.unwrap();
    let refused = gateway.objects.list_parts(&upload, 0, 10).await;
    assert!(matches!(refused, Err(DomainError::NoSuchUpload { .. })));
    let error = complete(&gateway, &upload, vec![named(1, &done)]).await;
    assert!(matches!(error, Err(DomainError::NoSuchUpload { .. })));
    assert!(matches!(get(&gateway, &bucket, "big").await, Err(DomainError::NoSuchKey { .. })));
}
