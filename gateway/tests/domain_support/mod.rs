//! What the tests of the domain share: gateways over one in-memory store, bodies, reading back.
pub(crate) mod stopping;

use crate::replicas::Replicas;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use hayloft_common::crdt::{Lww, LwwMap};
use hayloft_common::env::Env;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{self, Lifecycle, Setting as _};
use hayloft_common::schema::{BucketRow, KeyId, ObjectMetadata};
use hayloft_common::stamp::Stamp;
use hayloft_gateway::api::auth::{AuthSource, Caller, Payload};
use hayloft_gateway::api::authorize::{self, AccessRequest, Action, Requester};
use hayloft_gateway::data::{
    Body, BodyChecks, Bucket, CompleteUpload, CopyObject, CreateUpload, DomainError, Gateway, NamedPart,
    NewBucket, NewKey, PartDone, PutDone, PutObject, RequestedEncryption, Right, UploadRef,
};
use hayloft_gateway::http::server::{RequestInfo, Slot};
use hayloft_gateway::limits::DomainConfig;
use md5::{Digest as _, Md5};
use std::sync::Arc;

pub(crate) const YEARS_10_MS: i64 = 10 * 365 * 86_400_000;

/// Small blocks, so that small bodies have many.
pub(crate) fn config() -> DomainConfig {
    DomainConfig {
        block_size: 1000,
        inline_max: 100,
        block_ram_buffer_max: 1 << 20,
        ..DomainConfig::default()
    }
}

pub(crate) fn gateway_with(store: &Arc<Replicas>, offset_ms: i64, config: DomainConfig) -> Arc<Gateway> {
    Gateway::new(Env::real_with_clock_offset(offset_ms), store.clone(), config)
}

pub(crate) fn gateway(store: &Arc<Replicas>) -> Arc<Gateway> {
    gateway_with(store, 0, config())
}

pub(crate) fn bucket(shards: u16) -> Arc<Bucket> {
    let row = BucketRow {
        id: BucketId([7; 16]),
        created_ms: 0,
        index_shards: shards,
        deleted: false,
        aliases: LwwMap::new(),
        monotonic_reads: Lww::default(),
        quotas: Lww::default(),
        tag: None,
    };
    Arc::new(Bucket { name: "bucket".into(), row })
}

/// Three replicas, a gateway over them, and a bucket with `shards` index shards.
pub(crate) fn setup(seed: u64, shards: u16) -> (Arc<Replicas>, Arc<Gateway>, Arc<Bucket>) {
    let store = Arc::new(Replicas::new(3, seed));
    (store.clone(), gateway(&store), bucket(shards))
}

/// Unlike [`bucket`], this stores the bucket's row and alias.
pub(crate) async fn create_bucket(gateway: &Gateway, name: &str, index_shards: Option<u16>) -> Arc<Bucket> {
    let new = NewBucket { global_alias: Some(name.into()), index_shards, ..NewBucket::default() };
    Arc::new(Bucket { name: name.into(), row: gateway.control.create_bucket(new).await.unwrap() })
}

pub(crate) async fn create_key(gateway: &Gateway, create_bucket: bool) -> KeyId {
    let new = NewKey { name: "test".into(), expires_ms: None, create_bucket };
    gateway.control.create_key(new).await.unwrap().id
}

/// `rules` are JSON objects, separated by commas.
pub(crate) async fn set_rules(gateway: &Gateway, bucket: &Bucket, rules: &str) -> Result<(), DomainError> {
    let rules: Lifecycle = serde_json::from_str(&format!(r#"{{"Rule": [{rules}]}}"#)).unwrap();
    gateway.control.set_setting(bucket.id(), Lifecycle::NUMBER, Some(setting::encode(&rules).unwrap())).await
}

/// The same bucket, with monotonic reads on.
pub(crate) fn monotonic(bucket: &Arc<Bucket>) -> Arc<Bucket> {
    let mut bucket = Bucket::clone(bucket);
    bucket.row.monotonic_reads = Lww::new(Stamp::ZERO, true);
    Arc::new(bucket)
}

/// Bytes without a pattern that blocks could share.
pub(crate) fn noise(len: usize, seed: u64) -> Vec<u8> {
    let mut out = vec![0; len];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut out);
    out
}

/// A body in chunks of `piece` bytes.
pub(crate) fn body_of(data: &[u8], piece: usize) -> Body {
    let pieces: Vec<_> = data.chunks(piece.max(1)).map(|c| Ok(Bytes::copy_from_slice(c))).collect();
    futures::stream::iter(pieces).boxed()
}

pub(crate) fn put_of(bucket: &Arc<Bucket>, key: &str, length: Option<u64>) -> PutObject {
    PutObject {
        bucket: bucket.clone(),
        key: key.into(),
        metadata: ObjectMetadata::from_headers(vec![("content-type".into(), "text/x-test".into())]),
        checks: BodyChecks { length, ..BodyChecks::default() },
        class: None,
    }
}

pub(crate) fn copy_of(bucket: &Arc<Bucket>, key: &str) -> CopyObject {
    let (bucket, encryption) = (bucket.clone(), RequestedEncryption::default());
    CopyObject { bucket, key: key.into(), metadata: None, checksum: None, encryption, class: None }
}

pub(crate) fn upload_of(bucket: &Arc<Bucket>, key: &str) -> CreateUpload {
    let metadata = ObjectMetadata::default();
    CreateUpload { bucket: bucket.clone(), key: key.into(), metadata, checksum: None, class: None }
}

pub(crate) async fn begin_upload(gateway: &Gateway, create: CreateUpload) -> UploadRef {
    let (bucket, key) = (create.bucket.clone(), create.key.clone());
    UploadRef { bucket, key, upload: gateway.objects.create_upload(create).await.unwrap() }
}

/// A request to complete an upload with `parts`, numbered from 1.
pub(crate) fn complete_of(target: UploadRef, parts: &[PartDone]) -> CompleteUpload {
    let parts = (1..).zip(parts).map(|(number, part)| named(number, part)).collect();
    CompleteUpload { target, parts, checksum: None, size: None }
}

pub(crate) fn named(number: u32, part: &PartDone) -> NamedPart {
    NamedPart { number, etag: part.etag.clone(), checksum: None }
}

pub(crate) async fn put(
    gateway: &Arc<Gateway>,
    bucket: &Arc<Bucket>,
    key: &str,
    data: &[u8],
) -> Result<PutDone, DomainError> {
    gateway.objects.put(put_of(bucket, key, Some(data.len() as u64)), body_of(data, 700)).await
}

pub(crate) async fn get(gateway: &Arc<Gateway>, bucket: &Bucket, key: &str) -> Result<Vec<u8>, DomainError> {
    let object = gateway.objects.open(bucket, key, None).await?;
    let size = object.head.version.size;
    read(object.read(0..size)).await
}

pub(crate) async fn read(
    mut stream: BoxStream<'static, Result<Bytes, DomainError>>,
) -> Result<Vec<u8>, DomainError> {
    let mut out = Vec::new();
    while let Some(piece) = stream.next().await {
        out.extend_from_slice(&piece?);
    }
    Ok(out)
}

pub(crate) fn md5_hex(data: &[u8]) -> String {
    hex::encode(Md5::digest(data))
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Returns the bucket if the key has the permission, using the same check as a real operation.
pub(crate) async fn authorize(
    gateway: &Gateway,
    key: &KeyId,
    name: &str,
    right: Right,
) -> Result<Arc<Bucket>, DomainError> {
    let key = Some(gateway.control.key(key).await?);
    let caller = Caller {
        key,
        session: None,
        payload: Payload::Unsigned,
        auth_source: AuthSource::Header,
        signature: None,
    };
    let requester = Requester::new(caller, &http::HeaderMap::new(), &request_info(""), 0);
    let wanted = AccessRequest::new(requester, name, Action { name: "s3:DeleteBucket", right });
    Ok(authorize::authorize(gateway, wanted).await?.bucket().clone())
}

/// A request without TLS, with `name` as its id and its peer.
pub(crate) fn request_info(name: &str) -> RequestInfo {
    RequestInfo { id: name.into(), peer: name.into(), tls: false, tls_version: None, slot: Slot::default() }
}
