//! Passes requests on to the S3 and K2V handlers, which authorize them for the session's user like any other request.

use super::answer::{Answer, Denied};
use super::{CSRF_HEADER, Console, content};
use crate::api::auth::Caller;
use crate::api::pipeline::Preauthenticated;
use crate::http::body::RequestBody;
use crate::http::percent;
use crate::http::query::Query;
use crate::http::server::{Handler, RequestInfo};
use http::{Request, StatusCode, Uri, header};

/// `/s3-key/BUCKET?key=KEY` is `/s3/BUCKET/KEY` for keys with `.` or `..` segments, which browsers and proxies resolve in a path.
pub(super) const KEY_IN_QUERY: &str = "/s3-key/";

impl Console {
    pub(super) async fn forward_s3(
        &self,
        caller: Caller,
        request: Request<RequestBody>,
        info: &RequestInfo,
    ) -> Result<Answer, Denied> {
        forward(&self.s3, s3_target(request.uri()), caller, request, info).await
    }

    pub(super) async fn forward_k2v(
        &self,
        caller: Caller,
        request: Request<RequestBody>,
        info: &RequestInfo,
    ) -> Result<Answer, Denied> {
        let k2v = self.k2v.as_ref().ok_or_else(|| {
            Denied::new(
                StatusCode::NOT_FOUND,
                "K2V is disabled on this gateway: set k2v_api.api_bind_addr to enable it",
            )
        })?;
        forward(k2v, without_prefix(request.uri(), "/k2v"), caller, request, info).await
    }
}

async fn forward(
    api: &dyn Handler,
    target: Option<String>,
    caller: Caller,
    request: Request<RequestBody>,
    info: &RequestInfo,
) -> Result<Answer, Denied> {
    let (mut parts, body) = request.into_parts();
    let target = target.and_then(|target| target.parse().ok());
    parts.uri = target.ok_or_else(|| Denied::bad("the URL is malformed"))?;
    for name in [header::COOKIE, header::AUTHORIZATION, CSRF_HEADER, header::ORIGIN] {
        parts.headers.remove(name);
    }
    parts.extensions.insert(Preauthenticated(caller));
    let mut response = api.handle(Request::from_parts(parts, body), info.clone()).await;
    content::confine(response.headers_mut());
    Ok(response)
}

fn without_prefix(uri: &Uri, prefix: &str) -> Option<String> {
    uri.path_and_query()?.as_str().strip_prefix(prefix).map(str::to_owned)
}

/// The S3 path and query that a request to the console stands for.
fn s3_target(uri: &Uri) -> Option<String> {
    let Some(bucket) = uri.path().strip_prefix(KEY_IN_QUERY) else {
        return without_prefix(uri, "/s3");
    };
    let query = uri.query()?;
    let (key, rest) = query.split_once('&').unwrap_or((query, ""));
    let key = percent::encode(Query::parse(key).ok()?.get("key")?, false);
    let separator = if rest.is_empty() { "" } else { "?" };
    (!key.is_empty() && !bucket.is_empty()).then(|| format!("/{bucket}/{key}{separator}{rest}"))
}
