//! Serves Hayloft's and MinIO's health check URLs on the S3 port, and rejects calls to MinIO's admin API with an explicit error.
//!
//! These paths can also name objects of a bucket called `minio` or `health`. Such a bucket takes precedence.

use crate::health::Monitor;
use crate::health::readiness::{LIVE_PATH, READY_PATH, liveness};
use futures::future::BoxFuture;
use hayloft_gateway_api::pipeline::host_of;
use hayloft_gateway_data::Gateway;
use hayloft_gateway_http::body::{RequestBody, ResponseBody};
use hayloft_gateway_http::observe::Endpoint;
use hayloft_gateway_http::server::{Handler, Refusal, RequestInfo};
use hayloft_gateway_http::vhost;
use hayloft_proto::admin::HealthStatus;
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use std::sync::Arc;
use std::time::Duration;

/// The timeout of the bucket lookup, so that health probes are answered even while the cluster is unavailable.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
const NO_ADMIN_API: &str = r#"{"Code":"NotImplemented","Message":"This server is Hayloft, and does not implement MinIO's admin API (mc admin); nothing was done. Use `hayloft key`, `hayloft bucket allow` and `hayloft status` instead, or declare keys and buckets for `hayloft server`"}"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    GatewayLive,
    GatewayReady,
    Live,
    Ready,
    /// Whether this machine may be stopped.
    Maintenance,
    Admin,
}

fn route(request: &Parts) -> Option<Route> {
    let path = request.uri.path();
    if path.starts_with("/minio/admin/") {
        return Some(Route::Admin);
    }
    let route = match (path.trim_end_matches('/'), request.uri.query()) {
        (LIVE_PATH, None) => Route::GatewayLive,
        (READY_PATH, None) => Route::GatewayReady,
        ("/minio/health/live", None) => Route::Live,
        ("/health" | "/minio/health/ready", None) => Route::Ready,
        ("/minio/health/cluster" | "/minio/health/cluster/read", query) => match query {
            Some("maintenance=true") => Route::Maintenance,
            None | Some("" | "maintenance=false") => Route::Ready,
            Some(_) => return None,
        },
        _ => return None,
    };
    let is_read = [Method::GET, Method::HEAD].contains(&request.method);
    (is_read && !request.headers.contains_key(header::AUTHORIZATION)).then_some(route)
}

/// The handler of the S3 port.
pub struct WithMinioPaths<H> {
    pub s3: H,
    pub gateway: Arc<Gateway>,
    pub monitor: Arc<Monitor>,
    pub root_domain: Option<String>,
}

impl<H: Handler> WithMinioPaths<H> {
    async fn is_existing_bucket(&self, request: &Parts) -> bool {
        let name = request.uri.path().split('/').nth(1).unwrap_or_default();
        matches!(tokio::time::timeout(LOOKUP_TIMEOUT, self.gateway.control.resolve(name)).await, Ok(Ok(_)))
    }

    fn respond(&self, route: Route) -> Response<ResponseBody> {
        let mut response = Response::new(ResponseBody::Empty);
        *response.status_mut() = match route {
            Route::GatewayLive => return liveness(),
            Route::GatewayReady => return self.monitor.readiness(),
            Route::Ready if self.monitor.health().status == HealthStatus::Unavailable => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Route::Live | Route::Ready => StatusCode::OK,
            Route::Maintenance
                if self
                    .monitor
                    .health()
                    .redundancy
                    .is_some_and(|redundancy| redundancy.zone_failures_tolerated > 0) =>
            {
                StatusCode::OK
            }
            Route::Maintenance => StatusCode::PRECONDITION_FAILED,
            Route::Admin => {
                *response.body_mut() = ResponseBody::Full(NO_ADMIN_API.into());
                response
                    .headers_mut()
                    .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
                StatusCode::NOT_IMPLEMENTED
            }
        };
        response.extensions_mut().insert(Endpoint(if route == Route::Admin { "Unknown" } else { "Health" }));
        response
    }
}

impl<H: Handler> Handler for WithMinioPaths<H> {
    fn handle(
        &self,
        request: Request<RequestBody>,
        info: RequestInfo,
    ) -> BoxFuture<'_, Response<ResponseBody>> {
        let (parts, body) = request.into_parts();
        let is_path_style = || vhost::bucket_of_host(&host_of(&parts), self.root_domain.as_deref()).is_none();
        let Some(route) = route(&parts).filter(|_| is_path_style()) else {
            return self.s3.handle(Request::from_parts(parts, body), info);
        };
        Box::pin(async move {
            // Never pass an `mc admin` request to S3, where it could be stored as an object in a bucket named `minio`.
            let agent = parts.headers.get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
            let is_admin_client =
                route == Route::Admin && agent.is_some_and(|agent| agent.contains("madmin"));
            if !is_admin_client && self.is_existing_bucket(&parts).await {
                let response = self.s3.handle(Request::from_parts(parts, body), info).await;
                let is_absent = [StatusCode::FORBIDDEN, StatusCode::NOT_FOUND].contains(&response.status());
                if route == Route::Admin || !is_absent {
                    return response;
                }
            }
            self.respond(route)
        })
    }

    fn refuse(&self, request: &Parts, info: &RequestInfo, reason: Refusal) -> Response<ResponseBody> {
        // A load balancer drops a gateway that fails its check, so one client at the limit would lock out all others.
        match route(request).filter(|_| reason == Refusal::Overloaded) {
            Some(Route::GatewayLive) => liveness(),
            Some(Route::GatewayReady) => self.monitor.readiness(),
            _ => self.s3.refuse(request, info, reason),
        }
    }
}
