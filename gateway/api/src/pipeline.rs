//! The request pipeline common to S3 and K2V.
//!
//! Each step can refuse the request: the head is parsed once, the API finds the operation, the signature authenticates the
//! caller, and the API [authorizes](crate::authorize) and runs the operation. Each API renders errors in its own format.

use crate::auth::{self, AuthConfig, AuthError, Caller, RequestHead, presigned, sigv2};
use crate::cors::{self, CorsError};
use futures::future::BoxFuture;
use hayloft_common::env::Env;
use hayloft_gateway_data::Gateway;
use hayloft_gateway_http::body::{RequestBody, ResponseBody};
use hayloft_gateway_http::observe::Endpoint;
use hayloft_gateway_http::percent::{self, PercentError};
use hayloft_gateway_http::proxies::ForwardedHost;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::server::{Handler, Refusal, RequestInfo, ResponseFuture};
use http::request::Parts;
use http::{HeaderMap, Method, Request, Response, StatusCode, Version, header};
use std::sync::Arc;

/// An API that the pipeline serves.
pub trait Api: Send + Sync + 'static {
    /// The result of routing.
    type Operation: Send;
    /// The API's own error type.
    type Failure: From<PipelineError> + std::fmt::Display + Send;

    /// Routes the request to an operation.
    fn find(&self, head: &Head) -> Result<Self::Operation, Self::Failure>;

    /// The operation's name in metrics.
    fn name(operation: &Self::Operation) -> &'static str;

    /// The name of the bucket that a request addresses.
    fn bucket(&self, host: &str, path: &str) -> Option<String>;

    /// Authorizes and runs the operation. The future is boxed by hand, for the reason given at [`Handler`].
    fn run(
        &self,
        request: Accepted<Self::Operation>,
    ) -> BoxFuture<'_, Result<Response<ResponseBody>, Self::Failure>>;

    /// Renders an error response.
    fn error_response(&self, failure: Self::Failure, context: ErrorContext<'_>) -> Response<ResponseBody>;
}

/// Why the pipeline rejects a request.
#[derive(Debug, Clone, thiserror::Error)]
pub enum PipelineError {
    #[error("Couldn't parse the specified URI: {0}.")]
    Uri(#[from] PercentError),
    #[error(transparent)]
    Auth(#[from] AuthError),
    #[error(transparent)]
    Cors(#[from] CorsError),
    #[error("Please reduce your request rate.")]
    Overloaded,
    #[error("Your request header section exceeds the maximum allowed size.")]
    HeadersTooLarge,
    #[error("Missing required header for this request: Host")]
    NoHost,
}

impl From<Refusal> for PipelineError {
    fn from(why: Refusal) -> Self {
        match why {
            Refusal::Overloaded => Self::Overloaded,
            Refusal::HeadersTooLarge => Self::HeadersTooLarge,
        }
    }
}

/// The request details in an error response.
#[derive(Debug, Clone, Copy)]
pub struct ErrorContext<'a> {
    /// The path as sent.
    pub path: &'a str,
    pub request_id: &'a str,
    pub region: &'a str,
    /// The response must have no body.
    pub is_head: bool,
}

/// A parsed request head.
#[derive(Debug)]
pub struct Head {
    pub method: Method,
    pub host: String,
    /// The path as sent.
    pub path: String,
    /// Without the parameters of a presigned URL.
    pub query: Query,
    /// The presigned URL's parameters that stand for headers.
    pub hoisted: Vec<(String, String)>,
    pub headers: HeaderMap,
}

/// A request extension with a caller that another port of this gateway has authenticated. Clients cannot set it.
#[derive(Clone)]
pub struct Preauthenticated(pub Caller);

/// An authenticated request.
pub struct Accepted<O> {
    pub operation: O,
    pub caller: Caller,
    /// The cluster's time, in seconds since the epoch.
    pub now_secs: u64,
    pub head: Head,
    pub body: RequestBody,
    pub info: RequestInfo,
}

/// The handler of a port: the pipeline around an API.
pub struct Pipeline<A> {
    api: A,
    gateway: Arc<Gateway>,
    env: Env,
    auth: AuthConfig,
    default_cors: cors::DefaultRules,
}

impl<A: Api> Pipeline<A> {
    pub(crate) fn of(api: A, gateway: Arc<Gateway>, env: Env, auth: AuthConfig) -> Self {
        Self { api, gateway, env, auth, default_cors: None }
    }

    /// Allows cross-origin requests from `origins` wherever no bucket has CORS rules of its own.
    #[must_use]
    pub fn with_default_origins(self, origins: &[String]) -> Self {
        Self { default_cors: cors::default_rules(origins), ..self }
    }

    /// The name of the bucket that a request addresses.
    pub(crate) fn bucket(&self, request: &Parts) -> Option<String> {
        self.api.bucket(&host_of(request), request.uri.path())
    }

    async fn serve(
        &self,
        parts: Parts,
        body: RequestBody,
        info: RequestInfo,
        endpoint: &mut &'static str,
    ) -> Result<Response<ResponseBody>, A::Failure> {
        let signed_query =
            Query::parse(parts.uri.query().unwrap_or_default()).map_err(PipelineError::from)?;
        let decoded_path = percent::decode(parts.uri.path(), false).map_err(PipelineError::from)?;
        let host = host_of(&parts);
        if host.is_empty() && parts.version == Version::HTTP_11 {
            return Err(PipelineError::NoHost.into());
        }
        if presigned::is_version_2(&signed_query) && !self.auth.version_2 {
            // Report that version 2 is disabled before routing, which would otherwise reject the signature parameters as unknown.
            return Err(PipelineError::Auth(AuthError::UnsupportedMechanism).into());
        }
        if parts.method == Method::OPTIONS {
            *endpoint = "Preflight";
            let bucket = self.api.bucket(&host, parts.uri.path());
            let result = Box::pin(cors::preflight(
                &self.gateway,
                bucket.as_deref(),
                self.default_cors.as_ref(),
                &parts.headers,
            ))
            .await;
            return Ok(result.map_err(PipelineError::from)?);
        }
        let preauthenticated = parts.extensions.get::<Preauthenticated>().cloned();
        let mut query = signed_query.clone();
        let hoisted = if presigned::is_presigned(&query) {
            presigned::hoisted(&mut query)
        } else if presigned::is_version_2(&query) {
            sigv2::hoisted(&mut query, &parts.headers)
        } else {
            Vec::new()
        };
        let path = parts.uri.path().to_owned();
        let head = Head { method: parts.method, host, path, query, hoisted, headers: parts.headers };
        let operation = self.api.find(&head)?;
        *endpoint = A::name(&operation);

        let signed = RequestHead {
            method: head.method.as_str(),
            raw_path: &head.path,
            path: &decoded_path,
            query: &signed_query,
            headers: &head.headers,
            host: &head.host,
        };
        let now_secs = self.env.wall_millis() / 1000;
        let caller = if let Some(Preauthenticated(caller)) = preauthenticated {
            caller
        } else {
            let attempt = auth::Attempt::new(&self.gateway);
            let result = auth::authenticate(&self.auth, now_secs, signed, &attempt).await;
            if result.is_err() {
                auth::note_claimed_key(signed);
            }
            attempt.finish(&info.peer, result).await.map_err(PipelineError::from)?
        };
        self.api.run(Accepted { operation, caller, now_secs, head, body, info }).await
    }

    pub(crate) fn error_response(
        &self,
        failure: A::Failure,
        path: &str,
        request_id: &str,
        method: &Method,
    ) -> Response<ResponseBody> {
        let (region, is_head) = (self.auth.region.as_str(), *method == Method::HEAD);
        self.api.error_response(failure, ErrorContext { path, request_id, region, is_head })
    }
}

/// A response without a body.
pub(crate) fn empty(status: StatusCode) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Empty);
    *response.status_mut() = status;
    response
}

pub fn host_of(parts: &Parts) -> String {
    if let Some(ForwardedHost(host)) = parts.extensions.get() {
        return host.clone();
    }
    // HTTP/2 puts the host in the request's URI.
    if let Some(authority) = parts.uri.authority() {
        return authority.as_str().to_owned();
    }
    parts.headers.get(header::HOST).and_then(|h| h.to_str().ok()).unwrap_or_default().to_owned()
}

impl<A: Api> Handler for Pipeline<A> {
    fn handle(&self, request: Request<RequestBody>, info: RequestInfo) -> ResponseFuture<'_> {
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let (path, method, id) = (parts.uri.path().to_owned(), parts.method.clone(), info.id.clone());
            let cors_request =
                cors::CorsRequest::of(&parts).map(|cors_request| (cors_request, self.bucket(&parts)));
            let mut endpoint = "Unknown";
            let result = self.serve(parts, body, info, &mut endpoint).await;
            let mut response = result.unwrap_or_else(|failure| {
                tracing::debug!(error = %failure, "request refused");
                self.error_response(failure, &path, &id, &method)
            });
            response.extensions_mut().insert(Endpoint(endpoint));
            if let Some((cors_request, bucket)) = cors_request {
                let (bucket, default) = (bucket.as_deref(), self.default_cors.as_ref());
                Box::pin(cors_request.add_headers(&self.gateway, bucket, default, response.headers_mut()))
                    .await;
            }
            cors::vary_by_origin(response.headers_mut());
            response
        })
    }

    fn refuse(&self, request: &Parts, info: &RequestInfo, why: Refusal) -> Response<ResponseBody> {
        self.error_response(PipelineError::from(why).into(), request.uri.path(), &info.id, &request.method)
    }
}
