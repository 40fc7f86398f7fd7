//! Objects that are still in the store from which their bucket is being filled.
//!
//! Who reads one gets it from there, and it is kept on the way: one request, and its bytes are in memory once. Who reads a part of one,
//! or writes on a condition, has it brought here first or meanwhile. What is here counts, and what was deleted here is gone: nothing is kept
//! that is not the first under its key.

use super::Objects;
use super::commit::Arrived;
use super::get::{OpenObject, head_of};
use super::in_flight::FetchClaim;
use super::origin::{Arrival, Fetched, Origin, Origins};
use super::types::{CompleteUpload, CreateUpload, NamedPart, ObjectHead, PutObject, TAGS, UploadRef};
use crate::blocks::body::{Body, BodyChecks, BodyError, BodyFault};
use crate::control::types::Bucket;
use crate::error::DomainError;
use crate::rows::precondition::Precondition;
use crate::rows::read::Reading;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use hayloft_common::limits::MAX_PUT_SIZE;
use hayloft_common::schema::{Headers, Lock, ObjectVersion, setting};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Pieces of an object that wait for the store or for the client.
const WAITING: usize = 4;
/// Bytes of a part of what is too large for one put.
const PART: u64 = 1 << 30;

/// An object that is open elsewhere.
pub(super) struct Elsewhere {
    objects: Objects,
    bucket: Arc<Bucket>,
    key: String,
    origin: Arc<dyn Origin>,
    arrival: Arrival,
    claim: Option<FetchClaim>,
}

impl Elsewhere {
    /// Its bytes. If these are all, they are kept on the way; else the object is fetched beside.
    pub(super) fn read(self, range: Range<u64>) -> BoxStream<'static, Result<Bytes, DomainError>> {
        let Self { objects, bucket, key, origin, arrival, claim } = self;
        let size = arrival.head.version.size;
        let env = objects.rows.env.clone();
        let (wanted, from) = (key.clone(), origin.clone());
        if let Some(claim) = claim.or_else(|| objects.in_flight.try_claim(bucket.id(), &key)) {
            if range == (0..size) && arrival.bytes == range && size <= MAX_PUT_SIZE {
                let (to_client, mut pieces) = mpsc::channel(WAITING);
                claim.pace_by_client();
                env.spawn("kept on the way", async move {
                    let kept = objects.keep(bucket, &key, &*origin, arrival, Some(to_client)).await;
                    drop(claim);
                    if let Err(error) = kept {
                        tracing::debug!(key, %error, "an object was passed on, but not kept");
                    }
                });
                return stream::poll_fn(move |cx| pieces.poll_recv(cx)).boxed();
            }
            if let Ok(permit) = objects.fetching.clone().try_acquire_owned() {
                env.spawn("fetched beside", async move {
                    let fetched = objects.fetch_unless_known(&bucket, &key, &*origin).await;
                    drop((claim, permit));
                    if let Err(error) = fetched {
                        tracing::debug!(key, %error, "an object of which a part was read could not be fetched");
                    }
                });
            }
        }
        if arrival.bytes == range {
            return arrival.body;
        }
        let etag = arrival.head.version.etag;
        let again = async move {
            let gone = || DomainError::NoSuchKey { key: wanted.clone() };
            let arrival = from.open(&wanted, Some(range.clone())).await?.ok_or_else(gone)?;
            if arrival.bytes != range || arrival.head.version.etag != etag {
                let reason = format!("it sent another range or version of {wanted} than was requested");
                return Err(DomainError::Origin { reason });
            }
            Ok(arrival.body)
        };
        stream::once(again)
            .flat_map(|body| match body {
                Ok(body) => body,
                Err(error) => stream::once(async { Err(error) }).boxed(),
            })
            .boxed()
    }
}

fn cut_short(error: DomainError) -> BodyError {
    BodyError { fault: BodyFault::Incomplete, reason: error.to_string() }
}

pub(super) fn body_of(pieces: BoxStream<'static, Result<Bytes, DomainError>>) -> Body {
    pieces.map(|piece| piece.map_err(cut_short)).boxed()
}

impl Objects {
    /// Lets buckets be filled from other stores.
    pub fn connect_origins(&self, origins: Arc<dyn Origins>) {
        // Only the first counts; there is one.
        let _ = self.origins.set(origins);
    }

    /// Another store, whichever.
    pub fn other_store(&self, to: &setting::Origin) -> Result<Arc<dyn Origin>, DomainError> {
        let none = || DomainError::Origin { reason: "this gateway reaches no other store".into() };
        self.origins.get().ok_or_else(none)?.connect(to)
    }

    /// The store from which a bucket is being filled.
    pub async fn origin(&self, bucket: &Bucket) -> Result<Option<Arc<dyn Origin>>, DomainError> {
        let Some(origins) = self.origins.get() else { return Ok(None) };
        let setting = self.control.settings(bucket.id()).await?.get::<setting::Origin>()?;
        setting.filter(|origin| !origin.is_left).map(|origin| origins.connect(&origin)).transpose()
    }

    /// Whether something is or was here under a key.
    async fn is_known(&self, bucket: &Bucket, key: &str) -> Result<bool, DomainError> {
        Ok(self.row(Reading::Plain, bucket, key).await?.is_some()
            || self.latest_marker(bucket, key).await?.is_some())
    }

    /// Whether reading a key would ask the bucket's origin.
    pub async fn is_only_in_origin(&self, bucket: &Bucket, key: &str) -> Result<bool, DomainError> {
        Ok(self.origin(bucket).await?.is_some() && !self.is_known(bucket, key).await?)
    }

    /// Whether an export may delete a key from another store: no object is stored here under it. While the bucket has an origin, the
    /// object may just not have arrived, so a delete marker is required too. Nothing is taken from a cache.
    pub async fn is_deleted(&self, bucket: &Bucket, key: &str) -> Result<bool, DomainError> {
        let origin = self.control.read_settings(bucket.id()).await?.get::<setting::Origin>()?;
        if origin.is_some_and(|origin| !origin.is_left) && self.latest_marker(bucket, key).await?.is_none() {
            return Ok(false);
        }
        // Read last, because a new object hides any marker.
        let row = self.row(Reading::of(&bucket.row), bucket, key).await?;
        Ok(row.is_none_or(|row| row.live().is_none()))
    }

    /// An object that is not here, for GET.
    pub(super) async fn open_elsewhere(
        &self,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
        wanted: Option<Range<u64>>,
    ) -> Result<Option<OpenObject>, DomainError> {
        let Some(origin) = self.origin(bucket).await? else { return Ok(None) };
        if part.is_some() {
            // Only here is it known what its parts are.
            self.have(bucket, key).await?;
        }
        let claim = if part.is_none() && wanted == Some(0..u64::MAX) {
            self.in_flight.claim_or_wait(bucket.id(), key).await
        } else {
            None
        };
        if part.is_some() || self.is_known(bucket, key).await? {
            return Ok(Some(OpenObject::of(self.arrived(bucket, key, part).await?, self.blocks.clone())));
        }
        let wanted = wanted.filter(|range| *range != (0..u64::MAX));
        let Some(arrival) = origin.open(key, wanted).await? else { return Ok(None) };
        let (head, bucket) = (arrival.head.clone(), Arc::new(bucket.clone()));
        let elsewhere =
            Elsewhere { objects: self.clone(), bucket, key: key.to_owned(), origin, arrival, claim };
        Ok(Some(OpenObject::elsewhere(head, self.blocks.clone(), Box::new(|range| elsewhere.read(range)))))
    }

    /// The same for HEAD.
    pub(super) async fn head_elsewhere(
        &self,
        bucket: &Bucket,
        key: &str,
    ) -> Result<Option<ObjectHead>, DomainError> {
        match self.origin(bucket).await? {
            Some(_) if self.is_known(bucket, key).await? => self.arrived(bucket, key, None).await.map(Some),
            Some(origin) => origin.head(key).await,
            None => Ok(None),
        }
    }

    /// An object that was not here a moment ago, and has come since, or was deleted here.
    async fn arrived(
        &self,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
    ) -> Result<ObjectHead, DomainError> {
        head_of(self.row(Reading::of(&bucket.row), bucket, key).await?, key, part)
    }

    /// Fetches an object if it is elsewhere, for what needs it here: copies, tags, conditions.
    pub async fn have(&self, bucket: &Bucket, key: &str) -> Result<(), DomainError> {
        let Some(origin) = self.origin(bucket).await? else { return Ok(()) };
        if self.is_known(bucket, key).await? {
            return Ok(());
        }
        // Apart, since it is large: else every request would carry room for it.
        Box::pin(self.fetch(&Arc::new(bucket.clone()), key, &*origin)).await.map(drop)
    }

    /// Fetches an object unless its key is known here, after any fetch of it that is under way.
    pub async fn fetch(
        &self,
        bucket: &Arc<Bucket>,
        key: &str,
        origin: &dyn Origin,
    ) -> Result<Fetched, DomainError> {
        let _claim = self.in_flight.claim(bucket.id(), key).await;
        self.fetch_unless_known(bucket, key, origin).await
    }

    async fn fetch_unless_known(
        &self,
        bucket: &Arc<Bucket>,
        key: &str,
        origin: &dyn Origin,
    ) -> Result<Fetched, DomainError> {
        if self.is_known(bucket, key).await? {
            return Ok(Fetched::AlreadyKnown);
        }
        let Some(arrival) = origin.open(key, None).await? else { return Ok(Fetched::NotFound) };
        let size = arrival.head.version.size;
        let kept = if size > MAX_PUT_SIZE {
            let Arrival { head, has_tags, .. } = arrival;
            self.keep_in_parts(bucket, key, origin, &head, has_tags).await
        } else {
            self.keep(bucket.clone(), key, origin, arrival, None).await
        };
        match kept {
            Ok(()) => Ok(Fetched::Stored(size)),
            Err(DomainError::PreconditionFailed { .. }) => Ok(Fetched::AlreadyKnown),
            Err(DomainError::Conflict) => Ok(Fetched::Conflict),
            Err(error) => Err(error),
        }
    }

    /// The headers of an object, or of one of its versions, with its tags. Fails if the bucket could not enforce its lock.
    pub(super) async fn headers_of(
        &self,
        bucket: &Bucket,
        (key, version): (&str, Option<&str>),
        origin: &dyn Origin,
        head: &ObjectHead,
        has_tags: bool,
    ) -> Result<Headers, DomainError> {
        let mut headers = head.headers().to_vec();
        let lock = Lock::of(&headers);
        if lock != Lock::default()
            && self.control.settings(bucket.id()).await?.get::<setting::ObjectLock>()?.is_none()
        {
            if let Some(why) = lock.keeps(self.rows.env.wall_millis(), false) {
                let reason = format!(
                    "{key} is locked there ({why}), but this bucket has no Object Lock. Enable Object Lock on it"
                );
                return Err(DomainError::Origin { reason });
            }
            Lock::default().set(&mut headers);
        }
        if has_tags {
            headers.extend(origin.tags(key, version).await?.map(|tags| (TAGS.to_owned(), tags)));
        }
        Ok(headers)
    }

    /// Fetches an object that is too large for one put, range by range.
    async fn keep_in_parts(
        &self,
        bucket: &Arc<Bucket>,
        key: &str,
        origin: &dyn Origin,
        head: &ObjectHead,
        has_tags: bool,
    ) -> Result<(), DomainError> {
        let headers = self.headers_of(bucket, (key, None), origin, head, has_tags).await?;
        let create = CreateUpload { bucket: bucket.clone(), key: key.to_owned(), headers, checksum: None };
        let target = UploadRef {
            bucket: bucket.clone(),
            key: key.to_owned(),
            upload: self.create_upload(create).await?,
        };
        let ObjectVersion { size, etag, modified_ms, .. } = &head.version;
        let fetch = async {
            let mut parts = Vec::new();
            for (number, begin) in (1_u32..).zip((0..*size).step_by(PART as usize)) {
                let range = begin..(begin + PART).min(*size);
                let gone = || DomainError::NoSuchKey { key: key.to_owned() };
                let part = origin.open(key, Some(range.clone())).await?.ok_or_else(gone)?;
                if part.head.version.etag != *etag {
                    return Err(DomainError::Origin { reason: format!("{key} has changed there") });
                }
                let checks = BodyChecks { length: Some(range.end - range.start), ..BodyChecks::default() };
                let done = self.put_part(target.clone(), number, checks, body_of(part.body)).await?;
                parts.push(NamedPart { number, etag: done.etag, checksum: None });
            }
            let complete =
                CompleteUpload { target: target.clone(), parts, checksum: None, size: Some(*size) };
            let arrived = Arrived { etag: etag.clone(), modified_ms: *modified_ms };
            self.try_complete(&complete, Some(Precondition::Absent.into()), Some(arrived)).await.map(drop)
        };
        let done = fetch.await;
        if done.is_err() {
            // What came of it is given back; if that fails it is an unfinished upload like others.
            let _ = self.abort_upload(&target).await;
        }
        done
    }

    /// Stores an object as it comes, unless something is or was here under its key, and passes its bytes on.
    async fn keep(
        &self,
        bucket: Arc<Bucket>,
        key: &str,
        origin: &dyn Origin,
        arrival: Arrival,
        mut client: Option<mpsc::Sender<Result<Bytes, DomainError>>>,
    ) -> Result<(), DomainError> {
        let Arrival { head, has_tags, md5, mut body, .. } = arrival;
        let (to_store, mut pieces) = mpsc::channel::<Result<Bytes, BodyError>>(WAITING);
        let pump = async {
            let mut to_store = Some(to_store);
            while let Some(piece) = body.next().await {
                if let Some(sender) = &client
                    && sender.send(piece.clone()).await.is_err()
                {
                    client = None;
                }
                let piece = piece.map_err(cut_short);
                if let Some(sender) = &to_store
                    && sender.send(piece).await.is_err()
                {
                    to_store = None;
                }
                if client.is_none() && to_store.is_none() {
                    break;
                }
            }
            // Both learn that it is over.
            drop((client, to_store));
        };
        let put = async {
            // Dropped on failure, so that the client still gets an object that cannot be stored.
            let body = stream::poll_fn(move |cx| pieces.poll_recv(cx)).boxed();
            let headers = self.headers_of(&bucket, (key, None), origin, &head, has_tags).await?;
            let version = &head.version;
            let checks = BodyChecks { length: Some(version.size), md5, checksum: None };
            let put = PutObject { bucket, key: key.to_owned(), headers, checks };
            let arrived = Arrived { etag: version.etag.clone(), modified_ms: version.modified_ms };
            self.put_arrived(put, arrived, body).await
        };
        let (done, ()) = tokio::join!(put, pump);
        done.map(drop)
    }
}
