//! Requests to one bucket of another store: addressing, signatures, retries, rate limits and region redirects.

use super::reply;
use super::support::Support;
use futures::StreamExt as _;
use hayloft_common::env::Env;
use hayloft_gateway_data::DomainError;
use hayloft_gateway_data::overlay::remote::unexpected;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::client::{Client, Remote, ResponseStream, read_all};
use hayloft_gateway_http::{date, percent};
use hayloft_proto::http::canonical::CanonicalForm;
use hayloft_proto::http::signer::{Coverage, Credentials};
use hayloft_proto::transport::flow_control::{Direction, Flow};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Longest listing or other document that is read.
const MAX_DOCUMENT: usize = 16 << 20;
/// Reads get few retries, because a client may be waiting and has its own retries.
const READ_RETRIES: Retries =
    Retries { attempts: 4, throttled_attempts: 6, max_wait: Duration::from_secs(35) };
/// Writes get more retries, because a failed write ends an export.
const WRITE_RETRIES: Retries =
    Retries { attempts: 6, throttled_attempts: 20, max_wait: Duration::from_mins(5) };
/// Caps `Retry-After`, so that a bad value cannot suspend replication for days.
const MAX_RETRY_AFTER: Duration = Duration::from_mins(15);
const MAX_BACKOFF: Duration = Duration::from_secs(10);
/// The jitter with which requests resume after a pause. If the first one is throttled again, most others have not been sent yet.
const RESUME_JITTER_MS: u64 = 1000;
/// The bytes charged to the bandwidth limit for a request's headers.
const HEADER_BYTES: usize = 700;
/// The longest pause before the first retry. It doubles with each attempt.
const BACKOFF: Duration = Duration::from_millis(400);
/// Error codes that are worth a retry whatever their status. S3 may send them with status 200.
const TRANSIENT_CODES: [&str; 4] = ["InternalError", "SlowDown", "ServiceUnavailable", "RequestTimeout"];
/// Error codes with status 400 that are not about an unsupported feature.
const REQUEST_CODES: [&str; 10] = [
    "AuthorizationHeaderMalformed",
    "BadDigest",
    "EntityTooLarge",
    "ExpiredToken",
    "IncompleteBody",
    "InvalidBucketName",
    "InvalidEncryptionAlgorithmError",
    "InvalidStorageClass",
    "InvalidToken",
    "TokenRefreshRequired",
];
/// Error codes by which a store rejects an object key as invalid.
const INVALID_KEY_CODES: [&str; 5] = [
    "InvalidObjectName",
    "InvalidURI",
    "KeyTooLongError",
    "XMinioInvalidObjectName",
    "XMinioInvalidResourceName",
];
/// Other error codes by which a store refuses one object, while it may accept others.
const OBJECT_CODES: [&str; 11] = [
    "AccessDenied",
    "EntityTooLarge",
    "EntityTooSmall",
    "InvalidArgument",
    "InvalidPart",
    "InvalidRequest",
    "InvalidTag",
    "MetadataTooLarge",
    "NotImplemented",
    "XMinioObjectExistsAsDirectory",
    "XMinioParentIsObject",
];
/// Marks a write as made by replication.
const REPLICA: (&str, &str) = ("x-hayloft-replica", "true");

struct Retries {
    attempts: u32,
    /// The limit instead of `attempts` while the store answers 429.
    throttled_attempts: u32,
    /// How long a request waits, in total, for pauses that the store has asked for.
    max_wait: Duration,
}

pub(super) type Pairs<'a> = &'a [(&'a str, &'a str)];

/// A request without its body.
#[derive(Clone)]
pub(super) struct Call<'a> {
    pub(super) method: Method,
    /// Empty for a request to the bucket itself.
    pub(super) key: &'a str,
    pub(super) query: Pairs<'a>,
    pub(super) headers: Pairs<'a>,
}

impl<'a> Call<'a> {
    /// Whether a header value contains tabs or repeated spaces. Stores disagree on how to sign such values.
    fn has_collapsible_whitespace(&self) -> bool {
        self.headers.iter().any(|(_, value)| value.contains("  ") || value.contains('\t'))
    }

    pub(super) fn head(key: &'a str) -> Self {
        Self { method: Method::HEAD, ..Self::get(key, &[]) }
    }

    pub(super) fn get(key: &'a str, query: Pairs<'a>) -> Self {
        Self { method: Method::GET, key, query, headers: &[] }
    }
}

/// A response that was read to its end.
pub(super) struct Reply {
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Vec<u8>,
    /// The code, if the body is an S3 error document.
    pub(super) code: Option<String>,
}

impl Reply {
    async fn read(response: Response<ResponseStream>) -> Result<Self, DomainError> {
        let (parts, body) = response.into_parts();
        let body = read_all(body, MAX_DOCUMENT).await.map_err(unexpected)?;
        Ok(Self { status: parts.status, headers: parts.headers, code: reply::error_code(&body), body })
    }

    pub(super) fn has_code(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }

    /// Whether the key or version does not exist. Requires an S3 error code, because a proxy may answer 404 while its store is down.
    pub(super) fn is_missing(&self) -> bool {
        self.status == StatusCode::NOT_FOUND && (self.has_code("NoSuchKey") || self.has_code("NoSuchVersion"))
    }

    pub(super) fn is_invalid_name(&self) -> bool {
        INVALID_KEY_CODES.iter().any(|code| self.has_code(code))
    }

    pub(super) fn is_object_error(&self) -> bool {
        self.status == StatusCode::PAYLOAD_TOO_LARGE
            || self.is_invalid_name()
            || OBJECT_CODES.iter().any(|code| self.has_code(code))
    }

    /// Whether the access key lacks a permission. Other 403s are about the credentials themselves, or about an archived object.
    pub(super) fn is_denied(&self) -> bool {
        self.status == StatusCode::FORBIDDEN && self.has_code("AccessDenied")
    }

    pub(super) fn is_not_implemented(&self) -> bool {
        self.has_code("NotImplemented") || self.has_code("MethodNotAllowed")
    }

    /// The store does not accept a header or subresource of the request. Stores use many codes for that.
    pub(super) fn is_unsupported(&self) -> bool {
        let is_bad_request = self.status == StatusCode::BAD_REQUEST
            && self.code.as_deref().is_some_and(|code| !REQUEST_CODES.contains(&code))
            && !self.is_invalid_name()
            && !self.is_transient();
        is_bad_request || self.is_not_implemented() || self.status == StatusCode::NOT_IMPLEMENTED
    }

    /// Whether this request was rejected permanently. A different request may still succeed.
    pub(super) fn is_refused(&self) -> bool {
        self.is_denied() || self.is_unsupported()
    }

    /// Whether the error message contains a word, which must be given in lower case.
    pub(super) fn mentions(&self, word: &str) -> bool {
        reply::message(&self.body).to_ascii_lowercase().contains(word)
    }

    fn is_bad_signature(&self) -> bool {
        self.status == StatusCode::FORBIDDEN && self.mentions("signature")
    }

    /// Whether the store is rate-limiting requests. The error code is checked too, because Wasabi throttles with status 403.
    fn is_throttled(&self) -> bool {
        self.status == StatusCode::TOO_MANY_REQUESTS || self.has_code("RequestRateLimitExceeded")
    }

    fn retry_after(&self, now_secs: u64) -> Option<Duration> {
        let value = self.headers.get(header::RETRY_AFTER)?.to_str().ok()?;
        date::parse_retry_after(value, now_secs).map(|wait| wait.min(MAX_RETRY_AFTER))
    }

    pub(super) fn is_transient(&self) -> bool {
        (self.status.is_server_error() && self.status != StatusCode::NOT_IMPLEMENTED)
            || self.is_throttled()
            || TRANSIENT_CODES.iter().any(|code| self.has_code(code))
    }
}

/// The detected behavior of a remote bucket, shared by all connections to it with the same access key.
#[derive(Default)]
pub(super) struct RemoteBehavior {
    /// The region that a redirect named.
    region: Option<String>,
    /// Keys are not listed in byte order.
    pub(super) is_unordered: bool,
    /// An upload got an ETag that is not its MD5, as with SSE-KMS.
    pub(super) has_opaque_etags: bool,
    /// A multipart upload's ETag differed from the one S3 computes.
    pub(super) has_nonstandard_multipart_etags: bool,
    pub(super) acls: Option<Acls>,
    pub(super) support: Support,
    /// The end of the pause that the store requested, and its error message.
    pause: Option<(Instant, String)>,
}

#[derive(Clone, Copy)]
pub(super) enum Acls {
    Supported,
    Absent,
    /// The store rejects ACL requests as invalid, as Google does with uniform bucket-level access.
    Disabled,
}

pub(super) struct Transport {
    pub(super) client: Client,
    pub(super) env: Env,
    pub(super) flow: Arc<Flow>,
    pub(super) endpoint: Remote,
    pub(super) bucket: String,
    pub(super) virtual_host: bool,
    pub(super) credentials: Credentials,
    pub(super) session_token: Option<String>,
    pub(super) is_replica: bool,
    pub(super) behavior: Arc<Mutex<RemoteBehavior>>,
}

/// The host that serves `region`. It is derived from the configured host, never taken from a response: a store must not be able to
/// direct the gateway's requests to other machines. Only AWS has a host for each region.
fn host_in_region(host: &str, region: &str) -> String {
    match host.strip_suffix(".amazonaws.com") {
        Some(name) if name.starts_with("s3.dualstack.") => format!("s3.dualstack.{region}.amazonaws.com"),
        Some(name) if name == "s3" || name.starts_with("s3.") => format!("s3.{region}.amazonaws.com"),
        _ => host.to_owned(),
    }
}

impl Transport {
    fn throttled(&self, body: ResponseBody) -> ResponseBody {
        let left = body.len();
        let stream = match body {
            ResponseBody::Empty => return body,
            ResponseBody::Full(bytes) => futures::stream::iter([Ok(bytes)]).boxed(),
            ResponseBody::Stream { stream, .. } => stream,
        };
        ResponseBody::Stream { stream: self.flow.pace_body(Direction::Upload, stream), left }
    }

    /// Waits out a pause that the store requested, and deducts the time from `budget`. Fails if the budget is insufficient.
    async fn wait_for_pause(&self, budget: &mut Duration) -> Result<(), DomainError> {
        loop {
            let now = Instant::now();
            let pause = self.behavior.lock().pause.clone();
            let Some((until, refusal)) = pause.filter(|(until, _)| *until > now) else { return Ok(()) };
            let wait = until - now + Duration::from_millis(self.env.random_u64() % RESUME_JITTER_MS);
            let too_long = || unexpected(format!("requests are paused, as the store has asked: {refusal}"));
            *budget = budget.checked_sub(wait).ok_or_else(too_long)?;
            sleep(wait).await;
        }
    }

    /// Pauses all requests to the bucket if a refusal asks for that.
    fn record_pause(&self, reply: &Reply, backoff: Duration) {
        let requested = reply.retry_after(self.env.wall_millis() / 1000).filter(|_| reply.is_transient());
        if let Some(wait) = requested.or(reply.is_throttled().then_some(backoff)) {
            let pause = &mut self.behavior.lock().pause;
            *pause = pause.take().max(Some((Instant::now() + wait, self.describe(reply))));
        }
    }

    async fn send_once(
        &self,
        call: &Call<'_>,
        body: ResponseBody,
        form: CanonicalForm,
    ) -> Result<Response<ResponseStream>, DomainError> {
        let (mut remote, mut credentials) = (self.endpoint.clone(), self.credentials.clone());
        if let Some(region) = self.behavior.lock().region.clone() {
            remote.host = host_in_region(&remote.host, &region);
            credentials.region = region;
        }
        let mut uri = format!("{}/", remote.path);
        if self.virtual_host {
            remote.host = format!("{}.{}", self.bucket, remote.host);
        } else {
            uri = format!("{uri}{}/", percent::encode(&self.bucket, true));
        }
        uri += &percent::encode(call.key, false);
        for (n, (name, value)) in call.query.iter().enumerate() {
            let separator = if n == 0 { '?' } else { '&' };
            uri = format!("{uri}{separator}{name}={}", percent::encode(value, true));
        }
        let mut request = Request::new(self.throttled(body));
        *request.method_mut() = call.method.clone();
        *request.uri_mut() = uri.parse().map_err(unexpected)?;
        let token = self.session_token.as_deref().map(|token| ("x-amz-security-token", token));
        let replica = (self.is_replica && !call.method.is_safe()).then_some(REPLICA);
        for (name, value) in call.headers.iter().copied().chain(token).chain(replica) {
            let name = HeaderName::try_from(name).map_err(unexpected)?;
            request
                .headers_mut()
                .append(name, HeaderValue::from_bytes(value.as_bytes()).map_err(unexpected)?);
        }
        // Read requests bypass the upload bandwidth limit, because a client may be waiting for the response.
        if !call.method.is_safe() {
            self.flow.admit(Direction::Upload, HEADER_BYTES).await;
        }
        let now_secs = self.env.wall_millis() / 1000;
        // Signing fails if the access key has control characters. The request is then sent unsigned, and the store's refusal is
        // reported.
        let _ = credentials.sign(&mut request, &remote.host, "s3", Coverage::UnsignedPayload(form), now_secs);
        let response = self.client.send(&remote, request).await.map_err(unexpected)?;
        Ok(response.map(|body| self.flow.pace_body(Direction::Download, body)))
    }

    /// Records the region named in a redirect or error response. Returns whether it differs from the region that the request used.
    fn follow_redirect(&self, reply: &Reply, used: Option<&str>) -> bool {
        let is_redirect = reply.status.is_redirection() || reply.status == StatusCode::BAD_REQUEST;
        let Some(region) = reply::region(&reply.headers, &reply.body).filter(|_| is_redirect) else {
            return false;
        };
        *self.behavior.lock().region.insert(region) != used.unwrap_or(&self.credentials.region)
    }

    /// Sends a request, and repeats it with backoff after a connection failure or a transient error. A response for which `streams`
    /// is true is returned with its body unread; any other is read and returned as `Ok(Err(reply))`.
    async fn send(
        &self,
        call: &Call<'_>,
        body: impl Fn() -> ResponseBody,
        streams: impl Fn(&Response<ResponseStream>) -> bool,
    ) -> Result<Result<Response<ResponseStream>, Reply>, DomainError> {
        let mut retries = if call.method.is_safe() { READ_RETRIES } else { WRITE_RETRIES };
        let (mut attempt, mut pause, mut form) = (1, BACKOFF, CanonicalForm::Encoded);
        loop {
            self.wait_for_pause(&mut retries.max_wait).await?;
            let region = self.behavior.lock().region.clone();
            let reply = match self.send_once(call, body(), form).await {
                Ok(response) if streams(&response) => return Ok(Ok(response)),
                Ok(response) => Reply::read(response).await,
                Err(error) => Err(error),
            };
            if form == CanonicalForm::Encoded
                && call.has_collapsible_whitespace()
                && reply.as_ref().is_ok_and(Reply::is_bad_signature)
            {
                form = CanonicalForm::SpacesAsSent;
                continue;
            }
            let is_redirected =
                reply.as_ref().is_ok_and(|reply| self.follow_redirect(reply, region.as_deref()));
            let is_final = reply.as_ref().is_ok_and(|reply| !reply.is_transient() && !is_redirected);
            if let Ok(reply) = &reply {
                self.record_pause(reply, pause);
            }
            let is_throttled = reply.as_ref().is_ok_and(Reply::is_throttled);
            let attempts = if is_throttled { retries.throttled_attempts } else { retries.attempts };
            if is_final || attempt >= attempts {
                return reply.map(Err);
            }
            if !is_redirected {
                // Jitter keeps parallel requests that were throttled together from returning together.
                let percent = 50 + (self.env.random_u64() % 51) as u32;
                sleep(pause * percent / 100).await;
                pause = (pause * 2).min(MAX_BACKOFF);
            }
            attempt += 1;
        }
    }

    /// Sends a request whose successful response may be an object.
    pub(super) async fn stream(
        &self,
        call: &Call<'_>,
    ) -> Result<Result<Response<ResponseStream>, Reply>, DomainError> {
        let is_object = |response: &Response<ResponseStream>| {
            matches!(response.status(), StatusCode::OK | StatusCode::PARTIAL_CONTENT)
        };
        self.send(call, || ResponseBody::Empty, is_object).await
    }

    /// Sends a request whose response is a document, or empty.
    pub(super) async fn exchange(
        &self,
        call: &Call<'_>,
        body: impl Fn() -> ResponseBody,
    ) -> Result<Reply, DomainError> {
        match self.send(call, body, |_| false).await? {
            Ok(response) => Reply::read(response).await,
            Err(reply) => Ok(reply),
        }
    }

    pub(super) async fn request(&self, call: &Call<'_>) -> Result<Reply, DomainError> {
        self.exchange(call, || ResponseBody::Empty).await
    }

    /// Reads a subresource of an object. `None`: the store has ignored the query, and sent the object.
    pub(super) async fn subresource(&self, call: &Call<'_>) -> Result<Option<Reply>, DomainError> {
        let is_object = |response: &Response<ResponseStream>| {
            let has = |name| response.headers().contains_key(name);
            response.status() == StatusCode::OK && has(header::ETAG) && has(header::LAST_MODIFIED)
        };
        Ok(self.send(call, || ResponseBody::Empty, is_object).await?.err())
    }

    /// The reply, if it is a success. An error document may come with status 200.
    pub(super) fn success(&self, reply: Reply) -> Result<Reply, DomainError> {
        if reply.status.is_success() && reply.code.is_none() { Ok(reply) } else { Err(self.refusal(&reply)) }
    }

    /// As [`Transport::success`] for a write, with the errors that [`hayloft_gateway_data::RemoteBucket::put`] specifies.
    pub(super) fn write_result(&self, reply: Reply) -> Result<Reply, DomainError> {
        if reply.is_object_error() { Err(self.object_refusal(&reply)) } else { self.success(reply) }
    }

    pub(super) fn object_refusal(&self, reply: &Reply) -> DomainError {
        DomainError::InvalidArgument { reason: self.describe(reply) }
    }

    pub(super) fn refusal(&self, reply: &Reply) -> DomainError {
        unexpected(self.describe(reply))
    }

    fn describe(&self, reply: &Reply) -> String {
        format!("{} answers {}: {}", self.endpoint.host, reply.status, reply::message(&reply.body))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_changes_the_host_only_within_aws() {
        for (host, expected) in [
            ("s3.amazonaws.com", "s3.eu-west-3.amazonaws.com"),
            ("s3.us-east-1.amazonaws.com", "s3.eu-west-3.amazonaws.com"),
            ("s3.dualstack.us-east-1.amazonaws.com", "s3.dualstack.eu-west-3.amazonaws.com"),
            ("s3.us-east-1.example.org:9000", "s3.us-east-1.example.org:9000"),
        ] {
            assert_eq!(host_in_region(host, "eu-west-3"), expected);
        }
    }
}
