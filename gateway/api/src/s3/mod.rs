//! The S3 API: translates HTTP requests into `data` calls, and their results into responses.
//!
//! A request passes the common steps ([`crate::pipeline`]), then authorization ([`actions`]) and header validation, and then runs its
//! operation. Only the operation reads object data. Unsupported features that would change the result are rejected with an error that names
//! them ([`route`], [`strict`]).
//!
//! The crate s3s (0.14.1) is not used. It has no injectable clock, ignores parameters and headers that its model lacks, trusts unsigned
//! headers, and cannot verify K2V signatures. After working around that, it would only provide the XML of about twenty small documents.

pub mod actions;
mod addressing;
mod cause;
pub mod checksum;
pub mod conceal;
pub mod condition;
mod config;
pub mod copy_source;
mod encryption;
pub mod error;
pub mod event_record;
mod feed_readers;
mod form;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
pub mod headers;
mod keep_alive;
mod object_lock;
pub mod op;
pub mod operation;
pub mod operations;
mod polls;
pub mod request;
mod response;
mod retries;
pub mod route;
mod storage_class;
pub mod strict;
mod tags;
pub mod unknown;
pub mod xml;

pub use config::S3Config;
pub use polls::Polls;
pub use response::S3Response;

use crate::auth::{Payload, PublicUrl};
use crate::authorize::Requester;
use crate::offline::BucketHandler;
use crate::pipeline::{Accepted, Api, ErrorContext, Head, Pipeline, PipelineError};
use error::{Code, S3Error, S3Result};
use futures::future::BoxFuture;
use hayloft_common::env::Env;
use hayloft_gateway_data::Gateway;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::server::RequestInfo;
use hayloft_gateway_http::vhost;
use hayloft_gateway_http::{access_log, attribution, percent};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use operation::{Level, RequiredAuth};
use operations::Row;
use request::S3Request;
use std::sync::Arc;

/// The handler of the S3 port.
pub type S3Api = Pipeline<S3>;

pub struct S3 {
    gateway: Arc<Gateway>,
    config: Arc<S3Config>,
    unknown_outcomes: retries::UnknownOutcomes,
}

impl S3Api {
    pub fn new(gateway: Arc<Gateway>, env: Env, config: S3Config) -> Self {
        let auth = config.auth.clone();
        Self::of(
            S3 {
                gateway: gateway.clone(),
                config: Arc::new(config),
                unknown_outcomes: retries::UnknownOutcomes::new(),
            },
            gateway,
            env,
            auth,
        )
    }
}

impl BucketHandler for S3Api {
    fn bucket_name(&self, request: &Parts) -> Option<String> {
        self.bucket(request)
    }

    fn refuse_write(&self, request: &Parts, info: &RequestInfo) -> Option<S3Response> {
        let text = "Too few storage nodes are reachable, so the bucket is read-only and nothing was written. Try again when another \
                    site is reachable.";
        let error = S3Error::new(Code::ServiceUnavailable, text);
        Some(self.error_response(error, request.uri.path(), &info.id, &request.method))
    }
}

impl S3 {
    /// Refuses a path-style write that would change another bucket if the client meant it as a virtual-hosted one.
    fn check_unambiguous<'a>(
        &'a self,
        method: &Method,
        host: &'a str,
        request: &'a S3Request,
    ) -> impl Future<Output = S3Result<()>> + use<'a> {
        let is_object_write = !method.is_safe()
            && (request.operation.level == Level::Object
                || request.query.get("x-id").is_none()
                    && route::route(method, Level::Object, &request.query, &request.headers).is_ok());
        let key = request.requester.caller.key.as_deref().filter(|_| is_object_write);
        let hint = addressing::hint(&self.gateway, &self.config, key, host, &request.bucket);
        async {
            match hint.await? {
                Some(hint) => Err(S3Error::invalid_request(format!(
                    "Nothing was changed, because the request's bucket is ambiguous. {hint}"
                ))),
                None => Ok(()),
            }
        }
    }

    /// Turns a PostObject request into the PutObject request that its form stands for.
    async fn unpack_form(&self, request: &mut S3Request) -> S3Result<form::Reply> {
        let reply = form::unpack(request, &self.config, self.gateway.as_ref()).await?;
        access_log::annotate(|logged| logged.key = Some(request.object.clone()));
        request.query = Query::default();
        request.operation =
            &route::route(&Method::PUT, Level::Object, &request.query, &HeaderMap::new())?.operation;
        Ok(reply)
    }
}

pub struct RoutedRequest {
    /// The matching entry of the operation table.
    row: &'static Row,
    target: Target,
    /// The request headers merged with those in a presigned URL's query. `None` if the query has none.
    headers: Option<HeaderMap>,
}

impl Api for S3 {
    type Operation = RoutedRequest;
    type Failure = S3Error;

    fn find(&self, head: &Head) -> S3Result<RoutedRequest> {
        let target = Target::of(&head.path, &head.host, self.config.root_domain.as_deref())?;
        let mut headers = None;
        if !head.hoisted.is_empty() {
            hoist(&head.hoisted, headers.insert(head.headers.clone()))?;
        }
        let all_headers = headers.as_ref().unwrap_or(&head.headers);
        // A request with a wrong signature never reaches its authorization.
        access_log::annotate(|request| {
            let non_empty = |name: &String| Some(name.clone()).filter(|name| !name.is_empty());
            (request.bucket, request.key) = (non_empty(&target.bucket), non_empty(&target.object));
            request.version_id = head.query.get("versionId").map(str::to_owned);
            let source = all_headers.get("x-amz-copy-source");
            request.copy_source =
                source.map(|source| String::from_utf8_lossy(source.as_bytes()).into_owned());
        });
        let row = route::route(&head.method, target.level(), &head.query, all_headers)?;
        if target.level() == Level::Object && target.bucket.is_empty() {
            return Err(S3Error::new(Code::InvalidBucketName, "The specified bucket is not valid."));
        }
        if !self.gateway.control.has_keys() {
            let text = "This gateway has not received the cluster's encryption keys yet. Please try again.";
            return Err(S3Error::new(Code::ServiceUnavailable, text));
        }
        Ok(RoutedRequest { row, target, headers })
    }

    fn name(routed: &RoutedRequest) -> &'static str {
        routed.row.operation.name
    }

    fn bucket(&self, host: &str, path: &str) -> Option<String> {
        let target = Target::of(path, host, self.config.root_domain.as_deref()).ok()?;
        Some(target.bucket).filter(|bucket| !bucket.is_empty())
    }

    fn run(&self, request: Accepted<RoutedRequest>) -> BoxFuture<'_, S3Result<S3Response>> {
        Box::pin(async move {
            let Accepted { operation: routed, mut caller, now_secs, head, body, info } = request;
            let RoutedRequest { row, target: Target { bucket, object }, headers } = routed;
            let (operation, headers) = (&row.operation, headers.unwrap_or(head.headers));
            let url = match &self.config.auth.public {
                Some(PublicUrl { scheme, host, path }) => format!("{scheme}://{host}{path}{}", head.path),
                None => [if info.tls { "https://" } else { "http://" }, &head.host, &head.path].concat(),
            };
            let (query, body) = (head.query, body.into());
            let payload = std::mem::replace(&mut caller.payload, Payload::Unsigned);
            let mut request = S3Request {
                operation,
                requester: Requester::new(caller, &headers, &info, now_secs),
                bucket,
                object,
                query,
                headers,
                url,
                id: info.id,
                slot: info.slot,
                allowed_sizes: None,
                payload,
                body,
            };
            if operation.caller == RequiredAuth::Form {
                let reply = Box::pin(self.unpack_form(&mut request)).await?;
                let response = Box::pin(op::run(
                    self.gateway.clone(),
                    self.config.clone(),
                    request,
                    operation,
                    &row.function,
                ));
                return Ok(reply.response(response.await?));
            }
            let key = request.requester.caller.key.clone();
            self.check_unambiguous(&head.method, &head.host, &request).await?;
            let invocation = retries::invocation(&request.headers);
            let mut outcome =
                op::run(self.gateway.clone(), self.config.clone(), request, operation, &row.function).await;
            if let (Err(error), Some(invocation)) = (&mut outcome, &invocation) {
                self.unknown_outcomes.adjust(invocation, error);
            }
            if let Err(error) = &mut outcome
                && addressing::may_be_misaddressed(error)
                && let Some(bucket) = self.bucket(&head.host, &head.path)
                && let Ok(Some(hint)) =
                    addressing::hint(&self.gateway, &self.config, key.as_deref(), &head.host, &bucket).await
            {
                error.message = format!("{}. {hint}", error.message.trim_end_matches('.'));
            }
            outcome
        })
    }

    fn error_response(&self, error: S3Error, context: ErrorContext<'_>) -> S3Response {
        access_log::annotate(|request| request.result = Some(error.code.name()));
        // Messages with figures would each count as another reason.
        match error.code {
            Code::QuotaExceeded => attribution::set_refusal(|| "the bucket's quota is reached".to_owned()),
            Code::InsufficientStorage => {
                attribution::set_refusal(|| "the cluster has no free space".to_owned());
            }
            code if code.status() == 403 => attribution::set_refusal(|| error.message.clone()),
            _ => {}
        }
        error.response(context)
    }
}

/// The bucket and key, from the path and host.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Target {
    bucket: String,
    object: String,
}

impl Target {
    fn of(raw_path: &str, host: &str, root_domain: Option<&str>) -> S3Result<Self> {
        let rest = raw_path.strip_prefix('/').unwrap_or(raw_path);
        let decode = |text: &str| percent::decode(text, false).map_err(PipelineError::Uri);
        if let Some(bucket) = vhost::bucket_of_host(host, root_domain) {
            return Ok(Self { bucket, object: decode(rest)? });
        }
        // Split before decoding: an encoded slash is part of the name.
        let (bucket, object) = rest.split_once('/').unwrap_or((rest, ""));
        Ok(Self { bucket: decode(bucket)?, object: decode(object)? })
    }

    fn level(&self) -> Level {
        match (self.bucket.is_empty(), self.object.is_empty()) {
            (true, true) => Level::Service,
            (_, true) => Level::Bucket,
            (_, false) => Level::Object,
        }
    }
}

/// Whether a presigned URL's parameter describes the body. The body is unknown at signing, so SDKs put the checksum of an empty one there.
/// Such parameters are signed but otherwise ignored. (`x-amz-content-sha256` is checked with the signature.)
fn describes_body(parameter: &str) -> bool {
    match parameter.strip_prefix("x-amz-checksum-") {
        Some(kind) => !matches!(kind, "algorithm" | "type" | "mode"),
        None => matches!(parameter, "x-amz-content-sha256" | "x-amz-sdk-checksum-algorithm"),
    }
}

/// Adds a presigned URL's header parameters to the headers.
fn hoist(parameters: &[(String, String)], headers: &mut HeaderMap) -> S3Result<()> {
    for (name, value) in parameters.iter().filter(|(name, _)| !describes_body(name)) {
        let invalid = || S3Error::argument(name, value, "The query parameter is not a valid HTTP header.");
        let header = HeaderName::try_from(name).map_err(|_| invalid())?;
        let content = HeaderValue::from_bytes(value.as_bytes()).map_err(|_| invalid())?;
        if headers.get(&header).is_some_and(|sent| *sent != content) {
            return Err(S3Error::argument(name, value, "The header and the query parameter differ."));
        }
        headers.insert(header, content);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(path: &str, host: &str) -> Option<(String, String)> {
        Target::of(path, host, Some("s3.example.org")).ok().map(|t| (t.bucket, t.object))
    }

    #[test]
    fn object_keys_are_not_normalized() {
        for (path, bucket, key) in [
            ("/", "", ""),
            ("/b", "b", ""),
            ("/b/", "b", ""),
            ("/b/a", "b", "a"),
            ("/b/a/", "b", "a/"),
            ("/b//a", "b", "/a"),
            ("/b/../a", "b", "../a"),
            ("/b/a%2Fb%25+%2B", "b", "a/b%++"),
            ("/b/%F0%9F%A6%80%00", "b", "🦀\u{0}"),
            ("/b%2Fc/a", "b/c", "a"),
        ] {
            assert_eq!(target(path, "example.org"), Some((bucket.into(), key.into())), "{path}");
        }
        assert_eq!(target("/b/%FF", "example.org"), None);
        assert_eq!(target("/b/%2", "example.org"), None);
        assert_eq!(target("/a/b", "p.s3.example.org:1"), Some(("p".into(), "a/b".into())));
        assert_eq!(target("//b", "p.s3.example.org"), Some(("p".into(), "/b".into())));
    }

    #[test]
    fn a_hoisted_parameter_may_not_contradict_a_header() {
        let mut headers = HeaderMap::new();
        headers.insert("x-amz-acl", HeaderValue::from_static("private"));
        assert!(hoist(&[("x-amz-acl".into(), "private".into())], &mut headers).is_ok());
        assert!(hoist(&[("x-amz-acl".into(), "public-read".into())], &mut headers).is_err());
        assert!(hoist(&[("x-amz-meta-ü".into(), "1".into())], &mut headers).is_err());
        assert!(hoist(&[("x-amz-meta-a".into(), "1".into())], &mut headers).is_ok());
        assert_eq!(headers["x-amz-meta-a"], "1");
        let body_parameters =
            [("x-amz-checksum-crc32", "AAAAAA=="), ("x-amz-sdk-checksum-algorithm", "CRC32")];
        headers.insert("x-amz-checksum-crc32", HeaderValue::from_static("y/Q5Jg=="));
        assert!(hoist(&body_parameters.map(|(n, v)| (n.to_owned(), v.to_owned())), &mut headers).is_ok());
        assert_eq!(headers["x-amz-checksum-crc32"], "y/Q5Jg==", "the header checksum is kept");
        assert!(!headers.contains_key("x-amz-sdk-checksum-algorithm"));
        assert!(hoist(&[("x-amz-checksum-algorithm".into(), "CRC32".into())], &mut headers).is_ok());
        assert_eq!(headers["x-amz-checksum-algorithm"], "CRC32", "the upload algorithm is hoisted");
    }
}
