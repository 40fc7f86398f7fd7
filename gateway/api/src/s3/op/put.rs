//! PutObject.
//!
//! If the client sent `Expect: 100-continue`, a failed precondition is reported before the body is requested. Otherwise it is reported as
//! soon as it is known. A short body is then drained first, because many clients send everything before they read the response. With a
//! long body the connection is closed.

use super::{
    Context, acl, empty, lifecycle, lock, set_checksum, set_etag, set_expiry, set_new_version, tags,
};
use crate::auth::payload::TrailerSink;
use crate::authorize::{NotAuthorized, Permit};
use crate::s3::error::{S3Error, S3Result};
use crate::s3::request::S3Request;
use crate::s3::{S3Response, headers, storage_class};
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _};
use hayloft_gateway_data::{
    Body, BodyError, BodyFault, Bucket, ChecksumAlgorithm, ChecksumRequest, DEFAULT_CHECKSUM, DomainError,
    DomainResult, Expected, Gateway, PutObject,
};
use http::StatusCode;
use parking_lot::Mutex;
use std::sync::Arc;

/// The largest body that is drained after a refusal.
const MAX_DRAINED: u64 = 8 << 20;

pub(in crate::s3) async fn object(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let key = cx.object_key()?.to_owned();
    let mut stored = headers::to_store(&cx.request.headers)?;
    acl::add(&cx, &mut stored).await?;
    tags::add(&cx, &mut stored)?;
    lock::add(&cx, &bucket, &mut stored).await?;
    stored.set_encryption(cx.encryption_mode(&bucket).await?.as_ref());
    let condition = cx.request.condition()?;
    let (mut checks, trailer) = cx.request.checks()?;
    checks.customer_key = cx.encryption.customer_key().cloned();
    // POST forms name the checksum algorithm in this field, with or without a checksum value.
    let declared = cx.request.header("x-amz-checksum-algorithm")?.and_then(ChecksumAlgorithm::by_name);
    // An SSE-C object gets no default checksum: the customer's key would not encrypt the checksum.
    if let Some(algorithm) = declared.or(checks.customer_key.is_none().then_some(DEFAULT_CHECKSUM)) {
        checks.checksum.get_or_insert(ChecksumRequest { algorithm, expected: Expected::Unknown });
    }
    // The body is still unread, so all errors up to here are returned before it is received.
    let (awaits_continue, length) = (expects_continue(&cx.request), checks.length.unwrap_or(u64::MAX));
    let rules = lifecycle::of(&cx.gateway, &bucket).await?.map(|rules| (rules, key.clone(), stored.clone()));
    let class = storage_class::requested(&cx.request.headers)?;
    let put = PutObject { bucket, key, metadata: stored, checks, class };
    let (gateway, report_encryption) = (cx.gateway.clone(), cx.encryption_reporter());
    let store = |body| gateway.overlay.put_if(put, condition, awaits_continue, body);
    let done = with_body(cx, length, trailer, store, S3Error::from).await?;
    let mut response = empty(StatusCode::OK);
    set_etag(response.headers_mut(), &done.etag);
    report_encryption(&mut response, &done.encryption);
    set_new_version(response.headers_mut(), done.version);
    set_checksum(response.headers_mut(), done.checksum.as_ref(), 0);
    let size_and_mtime = (done.size, done.modified_ms);
    let expiry =
        rules.and_then(|(rules, key, stored)| lifecycle::expiry(&rules, &key, size_and_mtime, &stored));
    set_expiry(response.headers_mut(), expiry.as_deref());
    Ok(response)
}

/// Passes the request's body to `store`. If `store` refuses the request before reading the whole body, a short body is drained.
pub(super) async fn with_body<T, F: Future<Output = DomainResult<T>>>(
    cx: Context,
    length: u64,
    trailer: Option<TrailerSink>,
    store: impl FnOnce(Body) -> F,
    to_s3_error: fn(DomainError) -> S3Error,
) -> S3Result<T> {
    let (awaits_continue, permit) = (expects_continue(&cx.request), cx.permit()?.clone());
    let (body, drain_handle) = with_drain_handle(cx.request.into_body(length, trailer));
    let failure = Arc::new(Mutex::new(None));
    let done = store(reauthorize_at_end(body, cx.gateway, permit, failure.clone())).await;
    let done = done.map_err(|error| failure.lock().take().unwrap_or(error));
    if done.as_ref().is_err_and(is_refusal) && !awaits_continue && length <= MAX_DRAINED {
        while let Some(Ok(_)) = stream::poll_fn(|task| drain_handle.lock().poll_next_unpin(task)).next().await
        {
        }
    }
    done.map_err(to_s3_error)
}

/// Wraps the body to reauthorize the write after the last byte. The stream fails if the write is no longer allowed. If that cannot
/// be determined, `failure` gets the cause, so that the client is not blamed for it.
fn reauthorize_at_end(
    body: impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static,
    gateway: Arc<Gateway>,
    permit: Arc<Permit>,
    failure: Arc<Mutex<Option<DomainError>>>,
) -> Body {
    let end = async move {
        let error = permit.confirm(&gateway).await.err()?;
        let reason = error.to_string();
        if let NotAuthorized::Failed(cause) = error {
            *failure.lock() = Some(cause);
        }
        Some(Err(BodyError { fault: BodyFault::Revoked, reason }))
    };
    body.chain(stream::once(end).filter_map(std::future::ready)).boxed()
}

/// Whether the client waits for `100 Continue`.
pub(super) fn expects_continue(request: &S3Request) -> bool {
    let expect = request.headers.get("expect").map(http::HeaderValue::as_bytes);
    expect.is_some_and(|expect| expect.eq_ignore_ascii_case(b"100-continue"))
}

/// Whether stored state, not the body, caused the refusal.
fn is_refusal(error: &DomainError) -> bool {
    matches!(
        error,
        DomainError::PreconditionFailed { .. }
            | DomainError::NoSuchKey { .. }
            | DomainError::Conflict
            | DomainError::CustomerKeyMissing
            | DomainError::CustomerKeyWrong
            | DomainError::CustomerKeyUnexpected
            | DomainError::CodingDisabled
            | DomainError::QuotaExceeded { .. }
    )
}

/// Returns the body, and a second handle for draining what remains of it.
fn with_drain_handle(body: Body) -> (impl Stream<Item = Result<Bytes, BodyError>>, Arc<Mutex<Body>>) {
    let drain_handle = Arc::new(Mutex::new(body));
    let body = drain_handle.clone();
    (stream::poll_fn(move |task| body.lock().poll_next_unpin(task)), drain_handle)
}
