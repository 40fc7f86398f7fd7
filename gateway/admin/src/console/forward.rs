//! Passes requests on to the S3 and K2V handlers, which authorize them for the session's user like any other request.

use super::response::{HttpError, HttpResult};
use super::{CSRF_HEADER, content};
use hayloft_gateway_api::auth::Caller;
use hayloft_gateway_api::pipeline::Preauthenticated;
use hayloft_gateway_http::body::RequestBody;
use hayloft_gateway_http::percent;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::server::{Handler, RequestInfo};
use http::{Request, Uri, header};

/// The prefix of `/s3-key/BUCKET?key=KEY`, an alternative to `/s3/BUCKET/KEY`. Keys with `.` or `..` segments need it, because browsers and
/// proxies normalize those segments in a path.
pub(super) const KEY_IN_QUERY: &str = "/s3-key/";

/// Forwards the request to `api` as `caller`, with `target` as its path and query. A `target` of `None` means that the URL is malformed.
pub(super) async fn forward(
    api: &dyn Handler,
    target: Option<String>,
    caller: Caller,
    request: Request<RequestBody>,
    info: &RequestInfo,
) -> HttpResult {
    let (mut parts, body) = request.into_parts();
    let target = target.and_then(|target| target.parse().ok());
    parts.uri = target.ok_or_else(|| HttpError::bad_request("the URL is malformed"))?;
    for name in [header::COOKIE, header::AUTHORIZATION, CSRF_HEADER, header::ORIGIN] {
        parts.headers.remove(name);
    }
    parts.extensions.insert(Preauthenticated(caller));
    let mut response = api.handle(Request::from_parts(parts, body), info.clone()).await;
    content::sandbox_response(response.headers_mut());
    Ok(response)
}

pub(super) fn without_prefix(uri: &Uri, prefix: &str) -> Option<String> {
    uri.path_and_query()?.as_str().strip_prefix(prefix).map(str::to_owned)
}

/// The S3 path and query that a request to the console stands for.
pub(super) fn s3_target(uri: &Uri) -> Option<String> {
    let Some(bucket) = uri.path().strip_prefix(KEY_IN_QUERY) else {
        return without_prefix(uri, "/s3");
    };
    let query = uri.query()?;
    let (key, rest) = query.split_once('&').unwrap_or((query, ""));
    let key = percent::encode(Query::parse(key).ok()?.get("key")?, false);
    let separator = if rest.is_empty() { "" } else { "?" };
    (!key.is_empty() && !bucket.is_empty()).then(|| format!("/{bucket}/{key}{separator}{rest}"))
}
