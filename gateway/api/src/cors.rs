//! CORS: matches cross-origin requests against a bucket's rules, or else the default ones, and sets the response headers.

use hayloft_common::schema::setting::{Cors, CorsRule};
use hayloft_gateway_data::{DomainError, DomainResult, Gateway};
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::response::set_header;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response};

/// The `Vary` header of CORS responses.
const VARY_VALUE: HeaderValue =
    HeaderValue::from_static("Origin, Access-Control-Request-Headers, Access-Control-Request-Method");

/// The response headers that the default rule exposes. Browsers ignore `*` on requests with credentials.
const DEFAULT_EXPOSED: [&str; 7] = [
    "ETag",
    "Accept-Ranges",
    "Content-Range",
    "Content-Disposition",
    "x-amz-request-id",
    "x-amz-version-id",
    "*",
];

/// The rules for buckets that have none of their own.
pub(crate) type DefaultRules = Option<Cors>;

/// Allows `origins` every method and header.
pub(crate) fn default_rules(origins: &[String]) -> DefaultRules {
    let rule = CorsRule {
        origins: origins.to_vec(),
        methods: ["GET", "PUT", "POST", "DELETE", "HEAD"].map(str::to_owned).into(),
        headers: vec!["*".to_owned()],
        exposed: DEFAULT_EXPOSED.map(str::to_owned).into(),
        ..CorsRule::default()
    };
    (!origins.is_empty()).then(|| Cors { rules: vec![rule] })
}

/// Marks a response as dependent on `Origin`. One to a request without that header needs the mark too, or a cache would reuse it for a
/// cross-origin request, which the browser then blocks.
pub(crate) fn vary_by_origin(out: &mut HeaderMap) {
    out.entry(VARY).or_insert(const { HeaderValue::from_static("Origin") });
}

/// Why a preflight is refused.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CorsError {
    #[error("Insufficient information. Origin request header needed.")]
    NoOrigin,
    #[error("Invalid Access-Control-Request-Method: null")]
    NoMethod,
    #[error("CORSResponse: CORS is not enabled for this bucket.")]
    NotEnabled,
    #[error(
        "CORSResponse: This CORS request is not allowed. This is usually because the evaluation of Origin, request method / Access-Control-Request-Method or Access-Control-Request-Headers are not whitelisted by the resource's CORS spec."
    )]
    NotAllowed,
    #[error(transparent)]
    Lookup(#[from] DomainError),
}

/// Handles a preflight request.
pub(crate) async fn preflight(
    gateway: &Gateway,
    bucket: Option<&str>,
    default: Option<&Cors>,
    headers: &HeaderMap,
) -> Result<Response<ResponseBody>, CorsError> {
    let text = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let origin = text(ORIGIN).ok_or(CorsError::NoOrigin)?;
    let method = text(ACCESS_CONTROL_REQUEST_METHOD).ok_or(CorsError::NoMethod)?;
    let header_names = text(ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default();
    let header_names: Vec<&str> =
        header_names.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
    let cors = rules(gateway, bucket, default).await?.ok_or(CorsError::NotEnabled)?;
    let rule = cors.rule_for(origin, method, &header_names).ok_or(CorsError::NotAllowed)?;
    let mut response = Response::new(ResponseBody::Empty);
    let out = response.headers_mut();
    apply_rule(rule, origin, out);
    if !header_names.is_empty() {
        set_header(out, ACCESS_CONTROL_ALLOW_HEADERS, &header_names.join(", ").to_ascii_lowercase());
    }
    if let Some(seconds) = rule.max_age {
        set_header(out, ACCESS_CONTROL_MAX_AGE, &seconds.to_string());
    }
    Ok(response)
}

/// The origin and method of a cross-origin request.
pub(crate) struct CorsRequest {
    origin: String,
    method: String,
}

impl CorsRequest {
    pub(crate) fn of(request: &Parts) -> Option<Self> {
        let origin = request.headers.get(ORIGIN)?.to_str().ok()?.to_owned();
        // S3 matches rules against this header on any request. Scripts in a browser cannot set it.
        let declared =
            request.headers.get(ACCESS_CONTROL_REQUEST_METHOD).and_then(|method| method.to_str().ok());
        let method = declared.unwrap_or(request.method.as_str()).to_owned();
        (request.method != Method::OPTIONS).then_some(Self { origin, method })
    }

    /// Adds CORS headers to a response, even an error, if a rule matches.
    pub(crate) async fn add_headers(
        &self,
        gateway: &Gateway,
        bucket: Option<&str>,
        default: Option<&Cors>,
        out: &mut HeaderMap,
    ) {
        // Without rules no headers are set, so the browser hides the response.
        if let Ok(Some(cors)) = rules(gateway, bucket, default).await {
            out.insert(VARY, VARY_VALUE);
            if let Some(rule) = cors.rule_for(&self.origin, &self.method, &[]) {
                apply_rule(rule, &self.origin, out);
            }
        }
    }
}

async fn rules(
    gateway: &Gateway,
    bucket: Option<&str>,
    default: Option<&Cors>,
) -> DomainResult<Option<Cors>> {
    let Some(bucket) = bucket else { return Ok(default.cloned()) };
    let own = match gateway.control.bucket_access(None, bucket, false).await {
        Ok(access) => gateway.control.settings(access.bucket.id()).await?.get()?,
        Err(DomainError::NoSuchBucket { .. }) => None,
        Err(error) => return Err(error),
    };
    Ok(own.or_else(|| default.cloned()))
}

fn apply_rule(rule: &CorsRule, origin: &str, out: &mut HeaderMap) {
    if rule.allows_any_origin() {
        out.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    } else {
        set_header(out, ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        out.insert(ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
    }
    set_header(out, ACCESS_CONTROL_ALLOW_METHODS, &rule.methods.join(", "));
    if !rule.exposed.is_empty() {
        set_header(out, ACCESS_CONTROL_EXPOSE_HEADERS, &rule.exposed.join(", "));
    }
    out.insert(VARY, VARY_VALUE);
}
