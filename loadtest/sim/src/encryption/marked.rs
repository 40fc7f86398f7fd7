//! Marked data: a sample of every kind of content that encryption must hide, each with a known marker that `secrecy` searches for.
//!
//! The data has its own buckets. It is never deleted and always rewritten with the same content, so every read can be checked exactly. It also fills
//! the tables that the workloads do not use, so that key rotation is tested on those tables too.

use crate::clients::{Failure, SimContext};
use crate::k2v::as_domain;
use crate::knobs::rng;
use crate::scan::Needle;
use crate::world::RunningGateway;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use hayloft_common::hash::Hash;
use hayloft_common::k2v::{Context, Item};
use hayloft_common::schema::setting::{self, Origin, Setting as _, Tag, TagSet};
use hayloft_common::schema::{KeyId, ObjectMetadata, Permissions};
use hayloft_common::{block, codec};
use hayloft_gateway::data::{
    Body, BodyChecks, Bucket, CompleteUpload, CopyObject, CreateUpload, DomainError, ListUploads, NamedPart,
    NewBucket, NewKey, Precondition, PutObject, RequestedEncryption, Shard, TokenChange, UploadRef,
};
use hayloft_proto::quorum::k2v::insert_of;
use md5::{Digest as _, Md5};
use rand::Rng as _;
use std::sync::Arc;
use std::time::Duration;

pub(super) const BUCKET: &str = "marked";
/// A bucket whose migration setting contains credentials.
const MIGRATING: &str = "migrating";
const KEY_ID: &str = "HKmarked";
const READ_ONLY: Permissions = Permissions { read: true, write: false, owner: false };
const HEADER: &str = "x-amz-meta-mark";
const OPEN_UPLOAD: &str = "open";

const INLINE_MARK: &str = "marked-small-object";
const BLOCK_MARK: &str = "marked-large-object";
const METADATA_MARK: &str = "marked-metadata-value";
const TAG_MARK: &str = "marked-tag-value";
const ITEM_MARK: &str = "marked-k2v-value";
const SECRET_MARK: &str = "marked-secret-of-a-key";
const ORIGIN_MARK: &str = "marked-secret-of-an-origin";

/// An object size that needs exactly one block: above the inline limit and below the block size of every run.
const ONE_BLOCK: usize = 3500;
/// The maximum attempts per set-up step. Early attempts may fail because not all members are connected yet.
const SET_UP_ATTEMPTS: u32 = 20;

/// Which failures a check tolerates.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// A request may fail, but its answer must not be wrong.
    Faults,
    /// Every request must succeed.
    Quiescent,
}

/// The content of a marked object.
#[derive(Clone, Copy)]
enum Content {
    Small,
    /// Incompressible, so that an unencrypted cluster stores the marker verbatim.
    Random,
    /// Has no marker, because compression would hide it. The scan searches for the compressed bytes instead.
    Compressible,
}

const PUT_OBJECTS: [(&str, Content); 3] =
    [("small", Content::Small), ("random", Content::Random), ("compressible", Content::Compressible)];
const DERIVED_OBJECTS: [(&str, Content); 2] = [("copy", Content::Random), ("multipart", Content::Random)];

impl Content {
    fn bytes(self) -> Bytes {
        let mut random = vec![0; ONE_BLOCK];
        rng(0, "marked data").fill_bytes(&mut random);
        match self {
            Self::Small => [INLINE_MARK.as_bytes(), &random[..100]].concat().into(),
            Self::Random => [BLOCK_MARK.as_bytes(), &random[..]].concat().into(),
            Self::Compressible => random.iter().map(|byte| byte & 3).collect(),
        }
    }

    fn md5(self) -> [u8; 16] {
        Md5::digest(self.bytes()).into()
    }

    fn body(self) -> Body {
        futures::stream::iter([Ok(self.bytes())]).boxed()
    }
}

/// The byte patterns to search for: the encodings in which the marked data reaches the storage nodes of an unencrypted cluster.
pub(super) fn needles(compression: Option<i32>) -> Vec<Needle> {
    let marks = [
        ("the content of a small object", INLINE_MARK),
        ("the content of a block", BLOCK_MARK),
        ("user metadata", METADATA_MARK),
        ("a tag", TAG_MARK),
        ("a K2V value", ITEM_MARK),
        ("the secret of an access key", SECRET_MARK),
        ("the credentials in a setting", ORIGIN_MARK),
    ];
    let mut needles: Vec<Needle> = marks.into_iter().map(|(name, mark)| (name, mark.into())).collect();
    let part = Content::Random.md5();
    let multipart_md5: [u8; 16] = Md5::digest(part).into();
    for md5 in [Content::Small.md5(), part, multipart_md5] {
        needles.push(("an ETag in hexadecimal", hex::encode(md5).into_bytes()));
        needles.push(("a binary MD5 digest", md5.to_vec()));
    }
    // The row of a multipart part stores the digest as an array of numbers.
    needles.push(("a binary MD5 digest", codec::msgpack(&[], &part)));
    needles.push(("the hash of a plain block", Hash::of(&Content::Random.bytes()).0.to_vec()));
    if let Some(compressed) =
        compression.and_then(|level| block::compressed(&Content::Compressible.bytes(), level))
    {
        needles.push(("a compressed block", compressed[100..132].to_vec()));
    }
    needles
}

fn metadata() -> ObjectMetadata {
    let mut metadata = ObjectMetadata::from_headers(vec![(HEADER.into(), METADATA_MARK.into())]);
    metadata.set_tags(&TagSet { tags: vec![Tag { key: "mark".into(), value: TAG_MARK.into() }] });
    metadata
}

fn origin() -> Origin {
    Origin {
        endpoint: "https://origin.invalid".into(),
        bucket: "old".into(),
        access_key_id: "old".into(),
        secret_access_key: ORIGIN_MARK.into(),
        ..Origin::default()
    }
}

/// Repeats a step of the set-up at the first gateway until it succeeds.
pub(super) async fn retry_set_up<
    T: Send + 'static,
    F: Future<Output = Result<T, DomainError>> + Send + 'static,
>(
    ctx: &SimContext,
    step: fn(RunningGateway) -> F,
) -> anyhow::Result<T> {
    let mut attempts = 1;
    loop {
        match ctx.call(0, step).await {
            Ok(done) => return Ok(done),
            Err(failure) if attempts == SET_UP_ATTEMPTS => {
                anyhow::bail!("cannot store the marked data: {failure}")
            }
            Err(failure) => ctx.world.log.event("t", format!("no marked data yet: {failure}")),
        }
        attempts += 1;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// The bucket with this name, which is created if necessary.
pub(super) async fn ensure_bucket(daemon: &RunningGateway, name: &str) -> Result<Arc<Bucket>, DomainError> {
    let control = &daemon.gateway.control;
    if control.resolve(name).await.is_err() {
        control.create_bucket(NewBucket { global_alias: Some(name.into()), ..NewBucket::default() }).await?;
    }
    control.resolve(name).await
}

/// Imports an access key unless it exists.
pub(super) async fn ensure_key(daemon: &RunningGateway, id: &KeyId, secret: &str) -> Result<(), DomainError> {
    match daemon.gateway.control.import_key(id.clone(), secret.into(), NewKey::default()).await {
        Ok(_) | Err(DomainError::KeyExists { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}

pub(super) async fn store(ctx: &SimContext) -> anyhow::Result<()> {
    retry_set_up(ctx, store_records).await?;
    if ctx.world.knobs.feed.is_some() {
        retry_set_up(ctx, open_feed).await?;
    }
    retry_set_up(ctx, store_objects).await?;
    retry_set_up(ctx, store_uploads).await?;
    retry_set_up(ctx, overwrite_if_match).await
}

async fn store_records(daemon: RunningGateway) -> Result<(), DomainError> {
    let (control, id) = (&daemon.gateway.control, KeyId(KEY_ID.into()));
    let bucket = ensure_bucket(&daemon, BUCKET).await?;
    ensure_key(&daemon, &id, SECRET_MARK).await?;
    control.allow(bucket.id(), &id, READ_ONLY).await?;
    let document = setting::encode(&origin()).map_err(|error| DomainError::Internal(error.to_string()))?;
    let migrating = ensure_bucket(&daemon, MIGRATING).await?;
    control.set_setting(migrating.id(), Origin::NUMBER, Some(document)).await?;
    control.create_admin_token(TokenChange::default()).await?;
    let item = insert_of("p", "s", Context::new(), Some(Bytes::from_static(ITEM_MARK.as_bytes())));
    daemon.k2v.insert(bucket.id(), vec![item]).await.map_err(as_domain)
}

/// Enables the bucket's change feed, so that the scan also covers feed events. They carry the object's `ETag`, which must stay secret.
async fn open_feed(daemon: RunningGateway) -> Result<(), DomainError> {
    let bucket = daemon.gateway.control.resolve(BUCKET).await?;
    for shard in Shard::all(&bucket.row) {
        daemon.gateway.feed.open(shard).await?;
    }
    Ok(())
}

fn put_request(bucket: &Arc<Bucket>, key: &str) -> PutObject {
    PutObject {
        bucket: bucket.clone(),
        key: key.into(),
        metadata: metadata(),
        checks: BodyChecks::default(),
        class: None,
    }
}

async fn store_objects(daemon: RunningGateway) -> Result<(), DomainError> {
    let (objects, bucket) = (&daemon.gateway.objects, daemon.gateway.control.resolve(BUCKET).await?);
    for (key, content) in PUT_OBJECTS {
        objects.put(put_request(&bucket, key), content.body()).await?;
    }
    let source = objects.head(&bucket, "random", None).await?;
    let encryption = RequestedEncryption::default();
    let copy =
        CopyObject { bucket, key: "copy".into(), metadata: None, checksum: None, encryption, class: None };
    objects.copy(&source, copy).await.map(drop)
}

/// Completes one upload, and leaves another open.
pub(super) async fn store_uploads(daemon: RunningGateway) -> Result<(), DomainError> {
    let (objects, bucket) = (&daemon.gateway.objects, daemon.gateway.control.resolve(BUCKET).await?);
    for key in ["multipart", OPEN_UPLOAD] {
        let create = CreateUpload {
            bucket: bucket.clone(),
            key: key.into(),
            metadata: metadata(),
            checksum: None,
            class: None,
        };
        let upload = objects.create_upload(create).await?;
        let target = UploadRef { bucket: bucket.clone(), key: key.into(), upload };
        let part = objects.put_part(target.clone(), 1, BodyChecks::default(), Content::Random.body()).await?;
        if key != OPEN_UPLOAD {
            let parts = vec![NamedPart { number: 1, etag: part.etag, checksum: None }];
            objects.complete_upload(CompleteUpload { target, parts, checksum: None, size: None }).await?;
        }
    }
    Ok(())
}

/// Replaces an object by the same content, on condition of its `ETag`.
async fn overwrite_if_match(daemon: RunningGateway) -> Result<(), DomainError> {
    let bucket = daemon.gateway.control.resolve(BUCKET).await?;
    let condition = Some(Precondition::Etag(hex::encode(Content::Small.md5())));
    let put = put_request(&bucket, "small");
    daemon.gateway.objects.put_if(put, condition, false, Content::Small.body()).await.map(drop)
}

/// Writes marked data under faults, so that retries and repairs handle it too.
pub(super) async fn rewrite(ctx: &SimContext, gateway: usize) {
    ctx.count("marked put", &ctx.call(gateway, overwrite_if_match).await);
}

/// Reads all marked data through a gateway.
pub(super) async fn check(ctx: &SimContext, gateway: usize, phase: Phase) {
    let read = ctx.call(gateway, read_all).await;
    ctx.count("marked read", &read);
    let mismatches = match read {
        Ok(mismatches) => mismatches,
        Err(Failure::Domain(
            error @ (DomainError::NoSuchBucket { .. }
            | DomainError::NoSuchKey { .. }
            | DomainError::NoSuchKeyId { .. }),
        )) => vec![error.to_string()],
        Err(_) if phase == Phase::Faults => Vec::new(),
        Err(failure) => {
            return ctx.world.fail_run(format!(
                "gateway {gateway} cannot read the marked data on a quiescent cluster: {failure}"
            ));
        }
    };
    for what in mismatches {
        ctx.world
            .fail_run(format!("gateway {gateway} read marked data that is not what was written: {what}"));
    }
}

/// Reads all marked data, and returns the names of the items that differ from what was stored.
async fn read_all(daemon: RunningGateway) -> Result<Vec<String>, DomainError> {
    let (control, objects) = (&daemon.gateway.control, &daemon.gateway.objects);
    let (bucket, mut mismatches) = (control.resolve(BUCKET).await?, Vec::new());
    let mut expect = |what: &str, is_correct: bool| mismatches.extend((!is_correct).then(|| what.to_owned()));
    let stored = [&PUT_OBJECTS[..], &DERIVED_OBJECTS[..]].concat();
    for (key, content) in stored {
        let object = objects.open(&bucket, key, None).await?;
        expect("the metadata of an object", has_marks(object.head.metadata()));
        let pieces: Vec<Bytes> = object.read(0..u64::MAX).try_collect().await?;
        let bytes: Vec<u8> = pieces.concat();
        expect(key, content.bytes() == bytes);
    }
    let uploads = objects.list_uploads(&bucket, ListUploads { max: 100, ..ListUploads::default() }).await?;
    // Use the newest upload, because a failed set-up attempt may have left an older one.
    let upload =
        uploads.items().filter(|entry| entry.key == OPEN_UPLOAD).max_by_key(|entry| entry.created_ms);
    let upload = upload.map(|entry| entry.upload);
    expect("the list of uploads", upload.is_some());
    if let Some(upload) = upload {
        let target = UploadRef { bucket: bucket.clone(), key: OPEN_UPLOAD.into(), upload };
        let listed = objects.list_parts(&target, 0, 100).await?;
        let etag = hex::encode(Content::Random.md5());
        let has_part = matches!(&listed.parts[..], [part] if part.etag == etag);
        expect("the open upload", has_part && has_marks(&listed.metadata));
    }
    let key = control.key_info(&KeyId(KEY_ID.into())).await?;
    let rights = key.buckets.get(&bucket.id()).map(|rights| rights.value);
    expect(
        "the access key",
        key.secret == SECRET_MARK && rights == Some(READ_ONLY) && !key.create_bucket.value,
    );
    let migrating = control.resolve(MIGRATING).await?;
    let setting = control.setting::<Origin>(&migrating).await?;
    expect("the setting", setting == Some(origin()));
    let items = daemon.k2v.read(bucket.id(), "p", &["s".to_owned()], false).await;
    let item = items.map_err(as_domain)?.pop().flatten();
    let values = item.as_ref().map_or_default(Item::values);
    expect("the K2V item", values == [Some(&Bytes::from_static(ITEM_MARK.as_bytes()))]);
    Ok(mismatches)
}

fn has_marks(found: &ObjectMetadata) -> bool {
    found.header(HEADER) == Some(METADATA_MARK) && found.tags() == metadata().tags()
}
