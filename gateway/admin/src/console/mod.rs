//! The console: its pages, and the routes that they call.
//!
//! The pages are in `gateway/console` and are embedded in the program. They call the admin API (`/api/`), S3 (`/s3/`) and K2V (`/k2v/`)
//! on the port that served them, with a session cookie in place of a token or a signature: the browser signs nothing and contacts no
//! other origin. A user who signs in with an access key has exactly that key's access.
//!
//! Stored content is served as a download or in a sandbox, so that it cannot act as the user.

mod archive;
mod content;
mod endpoints;
mod files;
mod forward;
mod identity;
mod link;
mod oidc;
mod pages;
mod past;
mod response;
mod routes;
mod session;
mod share;
mod sign_in;
mod sign_on;
mod user;
mod zip;

use crate::Admin;
use crate::health::readiness::{LIVE_PATH, READY_PATH, STARTED_PATH};
use endpoints::Endpoints;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use hayloft_common::config::GatewayConfig;
use hayloft_common::env::Env;
use hayloft_gateway_api::k2v::K2vApi;
use hayloft_gateway_api::s3::{S3Api, S3Config};
use hayloft_gateway_data::Gateway;
use hayloft_gateway_http::body::RequestBody;
use hayloft_gateway_http::observe::Traffic;
use hayloft_gateway_http::server::{Handler, Refusal, RequestInfo};
use http::request::Parts;
use http::{HeaderName, Request};
use response::{HttpError, HttpResponse};
use session::Sessions;
use sign_on::SignOn;
use std::sync::Arc;

/// Required on every request that is not a read. Pages of other origins cannot send it, which prevents request forgery.
const CSRF_HEADER: HeaderName = HeaderName::from_static("x-hayloft-console");
/// The maximum body size on the console's own routes, in bytes. It does not apply to S3, K2V or the admin API.
const MAX_BODY: usize = 64 << 10;
/// Paths of the admin API outside `/v2/`.
const ADMIN_PATHS: [&str; 6] = ["/health", READY_PATH, LIVE_PATH, STARTED_PATH, "/metrics", "/check"];

/// The console's dependencies.
pub struct Setup<'a> {
    /// An environment whose clock follows the cluster's time.
    pub env: Env,
    pub admin: Arc<Admin>,
    pub s3: S3Config,
    pub k2v: K2vApi,
    pub config: &'a GatewayConfig,
    pub traffic: Arc<Traffic>,
}

/// The console's request handler, for its own port and for the admin port.
pub struct Console {
    gateway: Arc<Gateway>,
    env: Env,
    admin: Arc<Admin>,
    s3: S3Api,
    /// `None` if this gateway has no K2V port.
    k2v: Option<K2vApi>,
    endpoints: Endpoints,
    sessions: Sessions,
    sign_on: Option<SignOn>,
    /// Held while the use of a sign-in link is checked and recorded.
    redeeming: tokio::sync::Mutex<()>,
    traffic: Arc<Traffic>,
}

async fn read<T: serde::de::DeserializeOwned>(mut body: RequestBody) -> Result<T, HttpError> {
    let mut text = Vec::new();
    while let Some(chunk) = body.next().await {
        text.extend_from_slice(&chunk.map_err(|e| HttpError::bad_request(e.to_string()))?);
        if text.len() > MAX_BODY {
            return Err(HttpError::bad_request(format!("the request body is longer than {MAX_BODY} bytes")));
        }
    }
    serde_json::from_slice(&text)
        .map_err(|e| HttpError::bad_request(format!("the request body is invalid: {e}")))
}

impl Console {
    pub fn new(setup: Setup<'_>) -> Self {
        let Setup { env, admin, mut s3, k2v, config, traffic } = setup;
        let (gateway, tls) = (admin.gateway.clone(), admin.tls.is_some());
        // Buckets are addressed by path only.
        s3.root_domain = None;
        s3.auth.root_domain = None;
        Self {
            s3: S3Api::new(gateway.clone(), env.clone(), s3),
            sign_on: SignOn::new(&config.console, env.clone()),
            sessions: Sessions::of(config, &env),
            redeeming: tokio::sync::Mutex::default(),
            gateway,
            env,
            admin,
            k2v: config.k2v_api.api_bind_addr.is_some().then_some(k2v),
            endpoints: Endpoints::new(config, tls),
            traffic,
        }
    }

    fn sessions(&self) -> Sessions {
        self.sessions.with_shared_keys(self.admin.trust())
    }

    fn now_secs(&self) -> u64 {
        self.env.wall_millis() / 1000
    }
}

/// The handler of the admin port: serves both the admin API and the console.
pub struct AdminWithConsole {
    pub admin: Arc<Admin>,
    pub console: Arc<Console>,
}

impl Handler for AdminWithConsole {
    fn handle(&self, request: Request<RequestBody>, info: RequestInfo) -> BoxFuture<'_, HttpResponse> {
        let path = request.uri().path();
        if ADMIN_PATHS.contains(&path) || path.starts_with("/v") {
            return self.admin.handle(request, info);
        }
        self.console.handle(request, info)
    }

    fn refuse(&self, request: &Parts, info: &RequestInfo, reason: Refusal) -> HttpResponse {
        self.admin.refuse(request, info, reason)
    }
}
