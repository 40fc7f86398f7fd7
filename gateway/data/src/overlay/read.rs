//! Read-through: during a migration, a GET or HEAD that finds no local object is answered from the origin store.
//!
//! A whole object is stored while it streams to the client. A ranged read starts a fetch of the whole object and waits briefly for
//! it; if the wait times out, the range is proxied from the origin.

use super::fetch::open_range;
use super::in_flight::FetchClaim;
use super::remote::{Content, Download};
use super::{Origin, Overlay};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::objects::get::{ClientRead, OpenObject};
use crate::objects::types::{ObjectHead, VersionName};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::boxed;
use hayloft_common::limits::MAX_PUT_SIZE;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Chunks of a download that are buffered for the client, and for the store.
const BUFFERED_PIECES: usize = 4;
const FULL_RANGE: Range<u64> = 0..u64::MAX;

impl Overlay {
    /// As [`crate::objects::Objects::open_at`].
    #[boxed]
    pub async fn open(
        &self,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
        requested: Option<Range<u64>>,
    ) -> DomainResult<OpenObject> {
        self.open_for(None, bucket, key, part, requested).await
    }

    /// As [`Overlay::open`], on behalf of `client` if there is one.
    #[boxed]
    pub async fn open_for(
        &self,
        client: Option<ClientRead<'async_recursion>>,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
        requested: Option<Range<u64>>,
    ) -> DomainResult<OpenObject> {
        match self.objects.open_for(client, bucket, key, part, requested.clone()).await {
            Err(error @ DomainError::NoSuchKey { .. }) => {
                Box::pin(self.open_in_origin(bucket, key, part, requested)).await?.ok_or(error)
            }
            open => open,
        }
    }

    /// As [`crate::objects::Objects::head_version`].
    #[boxed]
    pub async fn head(
        &self,
        bucket: &Bucket,
        key: &str,
        name: Option<VersionName>,
        part: Option<u16>,
    ) -> DomainResult<ObjectHead> {
        match self.objects.head_version(bucket, key, name, part).await {
            Err(error @ DomainError::NoSuchKey { .. }) if name.is_none() => {
                Box::pin(self.head_in_origin(bucket, key, part)).await?.ok_or(error)
            }
            head => head,
        }
    }

    async fn head_in_origin(
        &self,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
    ) -> DomainResult<Option<ObjectHead>> {
        let Some(origin) = self.origin(bucket).await? else { return Ok(None) };
        if self.is_shadowed(bucket, key).await? {
            // The object was imported since the first read, or was deleted locally.
            return self.objects.head(bucket, key, part).await.map(Some);
        }
        Ok(origin.remote.head(key, None).await?.map(|remote_head| remote_head.head))
    }

    async fn open_in_origin(
        &self,
        bucket: &Bucket,
        key: &str,
        part: Option<u16>,
        requested: Option<Range<u64>>,
    ) -> DomainResult<Option<OpenObject>> {
        let Some(origin) = self.origin(bucket).await? else { return Ok(None) };
        let bucket = Arc::new(bucket.clone());
        let mut claim = None;
        if part.is_some() {
            // Part boundaries are known only for objects stored locally.
            self.copy_up(&bucket, key).await?;
        } else if requested == Some(FULL_RANGE) {
            claim = self.in_flight.try_claim(bucket.id(), key);
        } else {
            self.fetch_in_background(&bucket, &origin, key, None);
        }
        if claim.is_none() {
            self.in_flight.wait_briefly(bucket.id(), key).await;
        }
        if part.is_some() || self.is_shadowed(&bucket, key).await? {
            return self.objects.open_at(&bucket, key, part, requested).await.map(Some);
        }
        let range = requested.filter(|range| *range != FULL_RANGE);
        let Some(download) = origin.remote.open(key, None, range).await? else { return Ok(None) };
        let head = download.remote_head.head.clone();
        let read =
            ReadThrough { overlay: self.clone(), bucket, origin, key: key.to_owned(), download, claim };
        Ok(Some(OpenObject::external(head, Box::new(|range| read.content(range)))))
    }

    /// Starts a background fetch of the whole object. Does nothing if the key is already being fetched or too many fetches are
    /// running, because the migration job copies the object eventually.
    fn fetch_in_background(
        &self,
        bucket: &Arc<Bucket>,
        origin: &Origin,
        key: &str,
        claim: Option<FetchClaim>,
    ) {
        let Some(claim) = claim.or_else(|| self.in_flight.try_claim(bucket.id(), key)) else { return };
        let Ok(permit) = self.background.clone().try_acquire_owned() else { return };
        let (overlay, bucket, origin, key) = (self.clone(), bucket.clone(), origin.clone(), key.to_owned());
        self.env.spawn("background fetch", async move {
            let fetched = overlay.fetch_claimed(&bucket, &origin, &key).await;
            drop((claim, permit));
            if let Err(error) = fetched {
                tracing::debug!(key, %error, "background fetch from the origin failed after a ranged read");
            }
        });
    }
}

/// An object that is open in the origin.
struct ReadThrough {
    overlay: Overlay,
    bucket: Arc<Bucket>,
    origin: Origin,
    key: String,
    download: Download,
    /// Held if this read is the one that stores the object.
    claim: Option<FetchClaim>,
}

impl ReadThrough {
    fn content(mut self, range: Range<u64>) -> Content {
        let size = self.download.remote_head.head.version.size;
        if let Some(claim) = self.claim.take() {
            if range == (0..size) && self.download.range == range && size <= MAX_PUT_SIZE {
                return self.tee_to_store(claim);
            }
            self.overlay.fetch_in_background(&self.bucket, &self.origin, &self.key, Some(claim));
        }
        let Self { origin, key, download, .. } = self;
        if download.range == range {
            return download.body;
        }
        let etag = download.remote_head.head.version.etag;
        stream::once(async move { open_range(&origin, &key, &etag, range).await }).try_flatten().boxed()
    }

    /// Sends each chunk to both the client and the store. Either continues if the other fails.
    fn tee_to_store(self, claim: FetchClaim) -> Content {
        let Self { overlay, bucket, origin, key, download: Download { remote_head, mut body, .. }, .. } =
            self;
        let (to_client, mut for_client) = mpsc::channel(BUFFERED_PIECES);
        let (to_store, mut for_store) = mpsc::channel(BUFFERED_PIECES);
        let pump = async move {
            while let Some(piece) = body.next().await {
                let client = to_client.send(piece.clone()).await;
                if to_store.send(piece).await.is_err() && client.is_err() {
                    break;
                }
            }
        };
        claim.pace_by_client();
        overlay.env.clone().spawn("read-through", async move {
            let content = stream::poll_fn(move |cx| for_store.poll_recv(cx)).boxed();
            let (stored, ()) = tokio::join!(overlay.store(&bucket, &origin, &key, &remote_head, content), pump);
            drop(claim);
            if let Err(error) = stored {
                tracing::debug!(key, %error, "an object was served from the origin, but could not be stored locally");
            }
        });
        stream::poll_fn(move |cx| for_client.poll_recv(cx)).boxed()
    }
}
