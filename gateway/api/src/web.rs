//! Static website hosting: serves buckets by host name.
//!
//! Requests are anonymous. The bucket's website configuration selects the object, and its policy and ACLs must allow anonymous
//! reads of it. A page costs one read; a directory path without its trailing slash costs two.

use crate::auth::Caller;
use crate::authorize::{self, NotAuthorized, Permit, Requester};
use crate::cors;
use crate::offline::BucketHandler;
use crate::pipeline::{self, PipelineError};
use crate::s3::actions::{self, Call};
use crate::s3::error::{Code, S3Error, S3Result};
use crate::s3::headers::REDIRECT;
use crate::s3::op::{conditions_hold, prefetch_range, read_response};
use crate::s3::operation::GET_OBJECT;
use crate::s3::{S3Response, conceal};
use hayloft_common::env::Env;
use hayloft_common::schema::setting::{Protocol, RedirectTarget, Website};
use hayloft_common::schema::{ObjectMetadata, ObjectVersion};
use hayloft_gateway_data::control::confirmations::Item;
use hayloft_gateway_data::{ClientRead, DomainError, Gateway, OpenObject};
use hayloft_gateway_http::access_log;
use hayloft_gateway_http::body::{RequestBody, ResponseBody};
use hayloft_gateway_http::observe::Endpoint;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::response::{set_header, typed_response};
use hayloft_gateway_http::server::{Handler, Refusal, RequestInfo, ResponseFuture};
use hayloft_gateway_http::{percent, vhost};
use http::request::Parts;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use std::sync::Arc;

/// The handler of the website port.
pub struct Web {
    pub gateway: Arc<Gateway>,
    pub env: Env,
    /// Buckets are served as `BUCKET.web.example.org`. Any other host is itself the bucket's name.
    pub root_domain: Option<String>,
}

/// One website request.
struct WebRequest<'a> {
    gateway: &'a Arc<Gateway>,
    parts: &'a Parts,
    info: &'a RequestInfo,
    host: &'a str,
    bucket: &'a str,
    website: Website,
    requester: Requester,
}

impl Web {
    fn bucket(&self, host: &str) -> String {
        let subdomain = vhost::bucket_of_host(host, self.root_domain.as_deref());
        subdomain.unwrap_or_else(|| vhost::without_port(host).trim_end_matches('.').to_ascii_lowercase())
    }

    async fn serve(&self, parts: &Parts, info: &RequestInfo) -> Response<ResponseBody> {
        let host = pipeline::host_of(parts);
        let bucket = self.bucket(&host);
        access_log::annotate(|request| request.host = Some(host.clone()));
        if parts.method == Method::OPTIONS {
            let result = cors::preflight(&self.gateway, Some(&bucket), None, &parts.headers).await;
            return result
                .unwrap_or_else(|error| default_error_page(&PipelineError::from(error).into(), info));
        }
        let web_request = match self.begin(parts, info, &host, &bucket).await {
            Ok(web_request) => web_request,
            Err(error) => return default_error_page(&error, info),
        };
        let path = parts.uri.path();
        let key = match percent::decode(path.strip_prefix('/').unwrap_or(path), false) {
            Ok(key) => key,
            Err(error) => return default_error_page(&PipelineError::Uri(error).into(), info),
        };
        match web_request.serve_page(&key).await {
            Ok(response) => response,
            Err(error) => web_request.error_page(&key, error).await,
        }
    }

    async fn begin<'a>(
        &'a self,
        parts: &'a Parts,
        info: &'a RequestInfo,
        host: &'a str,
        bucket: &'a str,
    ) -> Result<WebRequest<'a>, S3Error> {
        if ![Method::GET, Method::HEAD].contains(&parts.method) {
            return Err(S3Error::method_not_allowed());
        }
        let access = self.gateway.control.bucket_access(None, bucket, false).await?;
        let settings = self.gateway.control.settings(access.bucket.id()).await?;
        let website = settings.get::<Website>()?.ok_or_else(|| {
            let text = "The specified bucket does not have a website configuration";
            S3Error::new(Code::NoSuchWebsiteConfiguration, text).with("BucketName", bucket)
        })?;
        // After a gateway's removal, public access may be paused until the operator reviews it. Check that here, because redirects
        // bypass authorization.
        if self.gateway.control.is_paused_for_clients(|| Item::Access(access.bucket.id())).await? {
            return Err(S3Error::new(Code::AccessDenied, "The operator has paused this website."));
        }
        let requester =
            Requester::new(Caller::anonymous(), &parts.headers, info, self.env.wall_millis() / 1000);
        Ok(WebRequest { gateway: &self.gateway, parts, info, host, bucket, website, requester })
    }
}

impl WebRequest<'_> {
    async fn serve_page(&self, path: &str) -> S3Result<S3Response> {
        if let Some(to) = self.website.redirect(path, None) {
            return Ok(redirect(self, &to));
        }
        let key = self.website.key_of(path);
        match self.open(&key, Some(&self.parts.headers)).await {
            Ok((open, permit)) => {
                if let Some(to) = open.head.metadata().header(REDIRECT) {
                    return Ok(redirect_to(StatusCode::MOVED_PERMANENTLY, to));
                }
                self.response(&self.parts.headers, open, &permit).await
            }
            Err(error) if [Code::NoSuchKey, Code::AccessDenied].contains(&error.code) && key == path => {
                // The path may be a folder without its trailing slash.
                let folder = format!("{path}/");
                match self.open(&self.website.key_of(&folder), None).await {
                    Ok(_) => Ok(redirect_to(StatusCode::FOUND, &folder_location(&folder))),
                    Err(_) => Err(error),
                }
            }
            Err(error) => Err(error),
        }
    }

    /// Opens an object as an anonymous GetObject would. `headers` has the conditions of the read, unless its body is not needed.
    async fn open(&self, key: &str, headers: Option<&HeaderMap>) -> Result<(OpenObject, Permit), S3Error> {
        let refusal = |error| match error {
            NotAuthorized::Denied { .. } => S3Error::access_denied("Access Denied"),
            NotAuthorized::Failed(_) => conceal::refusal(&self.requester, error),
        };
        let requested =
            actions::access_request(self.requester.clone(), Call::plain(&GET_OBJECT, self.bucket, key))?;
        let permit = authorize::authorize(self.gateway, requested).await.map_err(refusal)?;
        let headers = headers.filter(|_| self.parts.method != Method::HEAD);
        let gets_body = |version: &ObjectVersion, metadata: &ObjectMetadata| {
            permit.would_allow(metadata)
                && metadata.header(REDIRECT).is_none()
                && headers.is_some_and(|headers| conditions_hold(headers, version))
        };
        let client = ClientRead { customer_key: None, gets_body: &gets_body };
        let range = headers.and_then(prefetch_range);
        let opened = self.gateway.overlay.open_for(Some(client), permit.bucket(), key, None, range).await;
        let mut open = match opened {
            Ok(open) => open,
            // Unlike the S3 port, a website returns 404 for a missing key if an object at that key would be public.
            Err(error @ DomainError::NoSuchKey { .. })
                if !permit.needs_object_check() || permit.reveals_absence() =>
            {
                return Err(error.into());
            }
            Err(DomainError::NoSuchKey { .. }) => return Err(refusal(permit.denied())),
            Err(error) => return Err(conceal::error(&permit, error.into())),
        };
        permit.check_object(open.head.metadata()).map_err(refusal)?;
        open.head.unlock(None)?;
        Ok((open, permit))
    }

    /// The error document, or a plain page.
    async fn error_page(&self, path: &str, error: S3Error) -> Response<ResponseBody> {
        if let Some(to) = self.website.redirect(path, Some(error.code.status())) {
            return redirect(self, &to);
        }
        let plain = default_error_page(&error, self.info);
        let Some(document) = &self.website.error_document else { return plain };
        let Ok((open, permit)) = self.open(&document.key, Some(&HeaderMap::new())).await else {
            return plain;
        };
        // Conditions and ranges apply only to the requested page.
        match self.response(&HeaderMap::new(), open, &permit).await {
            Ok(mut document) => {
                *document.status_mut() = plain.status();
                document
            }
            Err(_) => plain,
        }
    }

    /// Builds the response for an object. The query is ignored, so that visitors cannot override headers with `response-*` parameters.
    async fn response(
        &self,
        request_headers: &HeaderMap,
        open: OpenObject,
        permit: &Permit,
    ) -> S3Result<S3Response> {
        let mut response =
            read_response(&self.parts.method, request_headers, &Query::default(), open).await?;
        conceal::headers(permit, &mut response);
        Ok(response)
    }
}

fn redirect(web_request: &WebRequest<'_>, to: &RedirectTarget) -> Response<ResponseBody> {
    let protocol = match to.protocol {
        Some(Protocol::Https) => "https",
        None if web_request.info.tls => "https",
        Some(Protocol::Http) | None => "http",
    };
    let host = to.host.as_deref().unwrap_or(web_request.host);
    let status = StatusCode::from_u16(to.code).unwrap_or(StatusCode::MOVED_PERMANENTLY);
    let (start, rest) = (encode_rule_text(&to.replacement), percent::encode(&to.key, false));
    redirect_to(status, &format!("{protocol}://{host}/{start}{rest}"))
}

/// Percent-encodes a routing rule's replacement text, leaving visible ASCII characters unchanged.
fn encode_rule_text(text: &str) -> String {
    let encode_char =
        |c: char| if c.is_ascii_graphic() { c.to_string() } else { percent::encode(&c.to_string(), false) };
    text.chars().map(encode_char).collect()
}

/// The path of a folder. Its own leading slash is encoded, because browsers read `//name` as a host.
fn folder_location(folder: &str) -> String {
    match folder.strip_prefix('/') {
        Some(rest) => format!("/%2F{}", percent::encode(rest, false)),
        None => format!("/{}", percent::encode(folder, false)),
    }
}

fn redirect_to(status: StatusCode, to: &str) -> Response<ResponseBody> {
    let mut response = pipeline::empty(status);
    set_header(response.headers_mut(), header::LOCATION, to);
    response
}

/// A minimal error page. Its text may come from visitors, so it is escaped.
fn default_error_page(error: &S3Error, info: &RequestInfo) -> Response<ResponseBody> {
    let status = StatusCode::from_u16(error.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let escape = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let (code, message) = (error.code.name(), escape(&error.message));
    let html = format!(
        "<!DOCTYPE html>\n<html><head><meta charset=\"utf-8\"><title>{status}</title></head>\n<body><h1>{status}</h1>\
         <ul><li>Code: {code}</li><li>Message: {message}</li><li>RequestId: {}</li></ul></body></html>\n",
        escape(&info.id)
    );
    let mut response = typed_response("text/html; charset=utf-8", html.into_bytes());
    *response.status_mut() = status;
    response
}

impl BucketHandler for Web {
    fn bucket_name(&self, request: &Parts) -> Option<String> {
        Some(self.bucket(&pipeline::host_of(request)))
    }

    fn refuse_write(&self, _: &Parts, _: &RequestInfo) -> Option<Response<ResponseBody>> {
        None
    }
}

impl Handler for Web {
    fn handle(&self, request: Request<RequestBody>, info: RequestInfo) -> ResponseFuture<'_> {
        Box::pin(async move {
            let (parts, _) = request.into_parts();
            let mut response = self.serve(&parts, &info).await;
            if parts.method == Method::HEAD {
                *response.body_mut() = ResponseBody::Empty;
            }
            response.extensions_mut().insert(Endpoint("Website"));
            if let Some(cors_request) = cors::CorsRequest::of(&parts) {
                let bucket = self.bucket(&pipeline::host_of(&parts));
                cors_request.add_headers(&self.gateway, Some(&bucket), None, response.headers_mut()).await;
            }
            cors::vary_by_origin(response.headers_mut());
            response
        })
    }

    fn refuse(&self, _: &Parts, info: &RequestInfo, why: Refusal) -> Response<ResponseBody> {
        default_error_page(&PipelineError::from(why).into(), info)
    }
}
