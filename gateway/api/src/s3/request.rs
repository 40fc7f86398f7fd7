//! An authenticated and routed S3 request, with typed access to its parameters and body.

use super::error::{Code, S3Error, S3Result};
use super::headers::text_of;
use super::operation::Operation;
use super::{checksum, condition};
use crate::auth::AuthError;
use crate::auth::payload::{self, Payload, TrailerSink};
use crate::authorize::Requester;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::StreamExt as _;
use hayloft_common::id::UploadId;
use hayloft_common::limits::{MAX_LIST_PAGE, MAX_PARTS, MAX_PUT_SIZE};
use hayloft_common::schema::KeyRow;
use hayloft_gateway_data::{
    self as data, Body, BodyChecks, BodyError, BodyFault, BodyMemory, Condition, DomainError, Expected,
    Gateway, IdempotencyToken, Precondition, VersionName,
};
use hayloft_gateway_http::body::RequestBody;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::server::Slot;
use http::{HeaderMap, HeaderValue};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use std::ops::RangeInclusive;
use std::sync::Arc;

/// An authenticated request.
pub struct S3Request {
    pub operation: &'static Operation,
    pub requester: Requester,
    /// Empty for requests on the service.
    pub bucket: String,
    /// Empty for requests on a bucket.
    pub object: String,
    /// Without the parameters of a presigned URL.
    pub query: Query,
    /// Includes the headers that a presigned URL carries as query parameters.
    pub headers: HeaderMap,
    /// `https://host/path`, for `Location`.
    pub url: String,
    pub id: String,
    pub(super) slot: Slot,
    /// The sizes that a form's policy allows for its file.
    pub(super) allowed_sizes: Option<RangeInclusive<u64>>,
    pub(super) payload: Payload,
    /// Never locked: the mutex makes the stream `Sync`, so that `&S3Request` may live across an await.
    pub(super) body: Mutex<RequestBody>,
}

impl S3Request {
    /// The access key that signed the request. Fails if there is none.
    pub fn key(&self) -> S3Result<&Arc<KeyRow>> {
        self.requester.caller.key.as_ref().ok_or_else(|| AuthError::Anonymous.into())
    }

    /// Parses a write's precondition. Its idempotency token is derived from the SDK's invocation id, which stays the same across
    /// retries.
    pub fn condition(&self) -> S3Result<Option<Condition>> {
        Ok(condition::of_write(&self.headers)?.map(|precondition| self.with_token(precondition)))
    }

    /// Attaches the request's idempotency token to a precondition.
    pub fn with_token(&self, precondition: Precondition) -> Condition {
        let invocation = self.headers.get("amz-sdk-invocation-id").zip(self.requester.caller.key.as_ref());
        let token = |(invocation_id, key): (&HeaderValue, &Arc<KeyRow>)| {
            IdempotencyToken::of(&[key.id.0.as_bytes(), b"\n", invocation_id.as_bytes()].concat())
        };
        Condition { precondition, token: invocation.map(token) }
    }

    /// A header as text.
    pub fn header(&self, name: &str) -> S3Result<Option<&str>> {
        text_of(&self.headers, name)
    }

    /// A query parameter that is a whole number.
    pub fn number(&self, name: &str) -> S3Result<Option<u64>> {
        let Some(text) = self.query.get(name) else { return Ok(None) };
        let valid = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        let number = valid.then(|| text.parse().ok()).flatten();
        number.map(Some).ok_or_else(|| {
            S3Error::argument(name, text, format!("Provided {name} not an integer or within integer range"))
        })
    }

    /// The page size from the query parameter `name`, capped at 1,000.
    pub fn page_size(&self, name: &str) -> S3Result<usize> {
        let requested = self.number(name)?.unwrap_or(MAX_LIST_PAGE as u64);
        if requested > u64::from(i32::MAX as u32) {
            let text = self.query.get(name).unwrap_or_default();
            return Err(S3Error::argument(name, text, format!("Argument {name} must be at most 2147483647")));
        }
        Ok(usize::try_from(requested).unwrap_or(MAX_LIST_PAGE).min(MAX_LIST_PAGE))
    }

    /// Whether `encoding-type=url` is asked for.
    pub fn url_encoding(&self) -> S3Result<bool> {
        match self.query.get("encoding-type") {
            None | Some("") => Ok(false),
            Some("url") => Ok(true),
            Some(other) => {
                Err(S3Error::argument("encoding-type", other, "Invalid Encoding Method specified in Request"))
            }
        }
    }

    /// `partNumber`, if it is given.
    pub fn part_number(&self) -> S3Result<Option<u16>> {
        let Some(number) = self.number("partNumber")? else { return Ok(None) };
        match u16::try_from(number) {
            Ok(n) if (1..=MAX_PARTS).contains(&n) => Ok(Some(n)),
            _ => Err(self.bad_part_number()),
        }
    }

    pub fn required_part_number(&self) -> S3Result<u32> {
        self.part_number()?.map(u32::from).ok_or_else(|| self.bad_part_number())
    }

    fn bad_part_number(&self) -> S3Error {
        let text = self.query.get("partNumber").unwrap_or_default();
        S3Error::argument("partNumber", text, "Part number must be an integer between 1 and 10000, inclusive")
    }

    /// `uploadId`. A malformed one is reported as NoSuchUpload.
    pub fn upload_id(&self) -> S3Result<UploadId> {
        let text = self.query.get("uploadId").unwrap_or_default();
        text.parse().map_err(|_| DomainError::NoSuchUpload { upload: text.to_owned() }.into())
    }

    /// The requested version.
    pub fn version(&self) -> S3Result<Option<VersionName>> {
        let Some(text) = self.query.get("versionId") else { return Ok(None) };
        let invalid = |_| S3Error::argument("versionId", text, "Invalid version id specified");
        text.parse().map(Some).map_err(invalid)
    }

    /// The payload's declared length, if any.
    fn declared_length(&self) -> S3Result<Option<u64>> {
        let name = if self.payload.is_chunked() { "x-amz-decoded-content-length" } else { "content-length" };
        let Some(text) = self.header(name)? else { return Ok(None) };
        let number = text.bytes().all(|b| b.is_ascii_digit()).then(|| text.parse().ok()).flatten();
        number.map(Some).ok_or_else(|| S3Error::argument(name, text, "The length is not a number."))
    }

    fn content_md5(&self) -> S3Result<Option<[u8; 16]>> {
        let Some(text) = self.header("content-md5")? else { return Ok(None) };
        let digest = BASE64.decode(text).ok().and_then(|d| <[u8; 16]>::try_from(d).ok());
        let invalid = || {
            S3Error::new(Code::InvalidDigest, "The Content-MD5 you specified was invalid.")
                .with("Content-MD5", text)
        };
        digest.map(Some).ok_or_else(invalid)
    }

    fn has_trailers(&self) -> bool {
        matches!(self.payload, Payload::Chunked { trailers: true, .. })
    }

    /// The length, MD5 and checksum to verify an object's or part's data against. Does not read the body.
    pub fn checks(&self) -> S3Result<(BodyChecks, Option<TrailerSink>)> {
        let length = self.declared_length()?;
        // With HTTP chunked encoding, the length is known only at the end.
        let is_streamed = self.headers.contains_key("transfer-encoding") && !self.payload.is_chunked();
        if length.is_none() && !is_streamed {
            let text = "You must provide the Content-Length HTTP header.";
            return Err(S3Error::new(Code::MissingContentLength, text));
        }
        if let Some(size) = length.filter(|length| *length > MAX_PUT_SIZE) {
            return Err(DomainError::EntityTooLarge { size, max: MAX_PUT_SIZE }.into());
        }
        let sum = checksum::of_body(&self.headers, self.has_trailers())?;
        let checks =
            BodyChecks { length, md5: self.content_md5()?, checksum: sum.request, ..BodyChecks::default() };
        Ok((checks, sum.trailer))
    }

    /// The data of an object or part, verified as it streams.
    pub fn into_body(self, length: u64, trailer: Option<TrailerSink>) -> Body {
        let body = payload::verified(self.body.into_inner(), self.payload, length, trailer);
        match self.allowed_sizes {
            Some(sizes) => limit_size(body, sizes),
            None => body,
        }
    }

    /// Reads the whole body, at most `limit` bytes, and verifies it. With `digest_needed`, it must be signed or have a checksum.
    pub(super) async fn read_xml(
        &mut self,
        limit: usize,
        digest_needed: bool,
        (gateway, body_memory): (&Gateway, &mut BodyMemory),
    ) -> S3Result<Vec<u8>> {
        let sum = checksum::of_body(&self.headers, self.has_trailers())?;
        let md5 = self.content_md5()?;
        let is_signed = !matches!(self.payload, Payload::Unsigned | Payload::Chunked { signer: None, .. });
        if digest_needed && md5.is_none() && sum.request.is_none() && !is_signed {
            let text = "Missing required header for this request: Content-MD5 OR x-amz-checksum-*";
            return Err(S3Error::invalid_request(text));
        }
        let length = self.declared_length()?;
        if length.is_some_and(|l| l > limit as u64) {
            return Err(too_large(limit));
        }
        if self.payload.is_chunked() && length.is_none() {
            let text = "You must provide the x-amz-decoded-content-length HTTP header.";
            return Err(S3Error::new(Code::MissingContentLength, text));
        }
        let raw = std::mem::replace(self.body.get_mut(), futures::stream::empty().boxed());
        let payload = std::mem::replace(&mut self.payload, Payload::Unsigned);
        let mut body = payload::verified(raw, payload, length.unwrap_or_default(), sum.trailer);
        let mut data = Vec::new();
        while let Some(chunk) = body.next().await {
            let chunk = chunk.map_err(DomainError::Body)?;
            if data.len() + chunk.len() > limit {
                return Err(too_large(limit));
            }
            gateway.reserve_body_memory(body_memory, data.len() + chunk.len()).await?;
            data.extend_from_slice(&chunk);
        }
        if md5.is_some_and(|expected| Md5::digest(&data)[..] != expected) {
            return Err(DomainError::BadDigest.into());
        }
        if let Some(request) = sum.request {
            let found = data::digest(request.algorithm, &data);
            let expected = match request.expected {
                Expected::Value(value) => value,
                Expected::Trailer(slot) => slot.get().cloned().ok_or(DomainError::MissingTrailer)?,
                Expected::Unknown => found.clone(),
            };
            if expected != found {
                let (expected, found) = (checksum::encode(&expected), checksum::encode(&found));
                return Err(DomainError::BadChecksum { algorithm: request.algorithm, expected, found }.into());
            }
        }
        Ok(data)
    }
}

/// Wraps the body so that it fails as soon as it is too long, or at its end if it is too short.
fn limit_size(mut body: Body, sizes: RangeInclusive<u64>) -> Body {
    let (mut received, mut has_ended) = (0, false);
    let size_error = |fault, reason: &str| Some(Err(BodyError { fault, reason: reason.to_owned() }));
    let next = move |task: &mut std::task::Context<'_>| {
        if has_ended {
            return std::task::Poll::Ready(None);
        }
        let next = body.poll_next_unpin(task).map(|chunk| {
            received += chunk.iter().flatten().map(|chunk| chunk.len() as u64).sum::<u64>();
            match chunk {
                _ if received > *sizes.end() => {
                    size_error(BodyFault::AboveLimit, "Your proposed upload exceeds the maximum allowed size")
                }
                None if received < *sizes.start() => size_error(
                    BodyFault::BelowLimit,
                    "Your proposed upload is smaller than the minimum allowed size",
                ),
                chunk => chunk,
            }
        });
        has_ended = matches!(next, std::task::Poll::Ready(None | Some(Err(_))));
        next
    };
    futures::stream::poll_fn(next).boxed()
}

fn too_large(limit: usize) -> S3Error {
    S3Error::malformed_xml(format!("it is longer than {limit} bytes"))
}
