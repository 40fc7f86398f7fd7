//! STS on the S3 port: AssumeRole, AssumeRoleWithWebIdentity, GetSessionToken and GetCallerIdentity.
//!
//! Temporary credentials have the permissions of the key that requested them, optionally restricted by a session policy. There
//! are no roles, and nothing is stored ([`crate::auth::session`]).

mod web_identity;

use crate::auth::session::{self, Credentials, Origin, Session};
use crate::auth::{self, AuthConfig, AuthSource, Caller, RequestHead};
use crate::identity::Issuers;
use crate::pipeline::{PipelineError, host_of};
use crate::s3::error::{Code, S3Error, S3Result};
use crate::s3::xml::XmlWriter;
use futures::StreamExt as _;
use hayloft_common::env::Env;
use hayloft_common::policy::{ACCOUNT, arn_of_key};
use hayloft_common::schema::KeyRow;
use hayloft_gateway_data::Gateway;
use hayloft_gateway_http::body::{RequestBody, ResponseBody};
use hayloft_gateway_http::observe::Endpoint;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::response::typed_response;
use hayloft_gateway_http::server::{Handler, Refusal, RequestInfo, ResponseFuture};
use hayloft_gateway_http::{access_log, date, percent};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Longest request, in bytes.
const MAX_BODY: usize = 64 << 10;
const NAMESPACE: &str = "https://sts.amazonaws.com/doc/2011-06-15/";
/// The allowed and default lifetimes, in seconds.
const ROLE_LIFETIME: (RangeInclusive<u64>, u64) = (900..=43_200, 3600);
const TOKEN_LIFETIME: (RangeInclusive<u64>, u64) = (900..=129_600, 43_200);

/// The handler of the S3 port, which serves both S3 and STS.
pub struct WithSts<H> {
    s3: H,
    gateway: Arc<Gateway>,
    env: Env,
    auth: AuthConfig,
    issuers: Issuers,
}

impl<H: Handler> WithSts<H> {
    /// `auth` is the S3 API's authentication configuration.
    pub fn new(s3: H, gateway: Arc<Gateway>, env: Env, auth: &AuthConfig) -> Self {
        // Signature version 2 is disabled, because it does not sign the body, which holds the action and its policy.
        Self {
            s3,
            gateway,
            issuers: Issuers::new(env.clone()),
            env,
            auth: AuthConfig { service: "sts", version_2: false, ..auth.clone() },
        }
    }

    async fn serve(
        &self,
        mut parts: Parts,
        mut body: RequestBody,
        info: &RequestInfo,
        action: &mut &'static str,
    ) -> S3Result<XmlWriter> {
        let mut text = Vec::new();
        while let Some(piece) = body.next().await {
            let piece = piece.map_err(|e| S3Error::new(Code::IncompleteBody, e.to_string()))?;
            if text.len() + piece.len() > MAX_BODY {
                let has_token = [&text[..], &piece]
                    .iter()
                    .any(|part| String::from_utf8_lossy(part).contains(web_identity::TOKEN));
                let code = if has_token { Code::ValidationError } else { Code::InvalidRequest };
                return Err(S3Error::new(code, "The request is too long."));
            }
            text.extend_from_slice(&piece);
        }
        // For services other than S3, clients sign the body's hash without sending it.
        let hash = HeaderValue::from_bytes(auth::sigv4::sha256_hex(&text).as_bytes()).ok();
        parts.headers.remove("x-amz-content-sha256");
        parts.headers.extend(hash.map(|hash| (http::HeaderName::from_static("x-amz-content-sha256"), hash)));
        let query = Query::parse(parts.uri.query().unwrap_or_default()).map_err(PipelineError::from)?;
        let path = percent::decode(parts.uri.path(), false).map_err(PipelineError::from)?;
        let now_secs = self.env.wall_millis() / 1000;
        // `AssumeRoleWith*` requests are never signed.
        let form = Query::parse(&String::from_utf8_lossy(&text)).unwrap_or_default();
        let mut actions = form.get("Action").into_iter().chain(query.get("Action"));
        match actions.find(|name| name.starts_with("AssumeRoleWith")) {
            Some(web_identity::ACTION) => {
                *action = web_identity::ACTION;
                let form = parameters(&parts, text)?;
                let grant = web_identity::verify(&self.gateway, &self.issuers, &form, now_secs).await?;
                return StsRequest { form, key: &grant.key, now_secs, id: &info.id }
                    .assume_role(Some(&grant));
            }
            Some(name) => {
                let instead = format_args!(
                    "`{name}` (use AssumeRoleWithWebIdentity, or sign AssumeRole with an access key)"
                );
                return Err(S3Error::not_implemented(instead));
            }
            None => {}
        }
        let host = host_of(&parts);
        let head = RequestHead {
            method: parts.method.as_str(),
            raw_path: parts.uri.path(),
            path: &path,
            query: &query,
            headers: &parts.headers,
            host: &host,
        };
        let attempt = auth::Attempt::new(&self.gateway);
        let caller =
            attempt.finish(&info.peer, auth::authenticate(&self.auth, now_secs, head, &attempt).await).await;
        let Caller { key, session, auth_source, .. } = caller.map_err(PipelineError::from)?;
        let key = key.ok_or_else(|| S3Error::from(PipelineError::Auth(auth::AuthError::Anonymous)))?;

        if auth_source != AuthSource::Header {
            let text = "A presigned URL does not sign the request's body. Use the Authorization header.";
            return Err(S3Error::access_denied(text));
        }

        let call = StsRequest { form: parameters(&parts, text)?, key: &key, now_secs, id: &info.id };
        let require_access_key = || match session {
            Some(_) => Err(S3Error::access_denied(
                "Temporary credentials cannot be used to request new credentials. Use an access key.",
            )),
            None => Ok(()),
        };
        match call.form.get("Action").unwrap_or_default() {
            "GetCallerIdentity" => {
                *action = "GetCallerIdentity";
                Ok(call.identity())
            }
            "AssumeRole" => {
                *action = "AssumeRole";
                require_access_key()?;
                call.assume_role(None)
            }
            "GetSessionToken" => {
                *action = "GetSessionToken";
                require_access_key()?;
                call.session_token()
            }
            other => Err(S3Error::not_implemented(format_args!("the action `{other}`"))),
        }
    }
}

/// Parameters may be in the URL too. Ignoring one, such as a policy, would grant more than was requested.
fn parameters(parts: &Parts, body: Vec<u8>) -> S3Result<Query> {
    let in_url = parts.uri.query().unwrap_or_default();
    let form = String::from_utf8(body).ok().and_then(|text| Query::parse(&format!("{in_url}&{text}")).ok());
    let form =
        form.ok_or_else(|| S3Error::invalid_request("The request body is not a valid URL-encoded form."))?;
    if let Some(name) = form.duplicate() {
        let text = format!("The parameter `{name}` is given more than once.");
        return Err(S3Error::argument(name, "", text));
    }
    Ok(form)
}

/// An authenticated request.
struct StsRequest<'a> {
    form: Query,
    key: &'a KeyRow,
    now_secs: u64,
    id: &'a str,
}

impl StsRequest<'_> {
    fn document(&self, action: &str, result: impl FnOnce(&mut XmlWriter)) -> XmlWriter {
        let mut xml = XmlWriter::in_namespace(&format!("{action}Response"), NAMESPACE);
        let element = format!("{action}Result");
        xml.open(&element);
        result(&mut xml);
        xml.close(&element).open("ResponseMetadata").text("RequestId", self.id).close("ResponseMetadata");
        xml.close(&format!("{action}Response"));
        xml
    }

    fn identity(&self) -> XmlWriter {
        self.document("GetCallerIdentity", |xml| {
            xml.text("Arn", &arn_of_key(&self.key.id.0))
                .text("UserId", &self.key.id.0)
                .text("Account", ACCOUNT);
        })
    }

    fn session_token(&self) -> S3Result<XmlWriter> {
        if let Some((name, _)) = self.form.iter().find(|(name, _)| name.starts_with("Policy")) {
            let text =
                format!("GetSessionToken does not accept `{name}`. Use AssumeRole to restrict credentials.");
            return Err(S3Error::new(Code::InvalidArgument, text));
        }
        let (issued, until_secs) = self.credentials(&TOKEN_LIFETIME, String::new(), None)?;
        Ok(self.document("GetSessionToken", |xml| write_credentials(xml, &issued, until_secs)))
    }

    fn assume_role(&self, grant: Option<&web_identity::Grant>) -> S3Result<XmlWriter> {
        let policy = self.form.get("Policy").unwrap_or_default();
        if policy.len() > session::MAX_POLICY {
            let text = format!("The policy is longer than {} bytes.", session::MAX_POLICY);
            return Err(S3Error::new(Code::MalformedPolicy, text));
        }
        if let Some((name, _)) = self.form.iter().find(|(name, _)| name.starts_with("PolicyArns.")) {
            return Err(S3Error::not_implemented(format_args!("`{name}` (use an inline `Policy` instead)")));
        }
        let (issued, until_secs) =
            self.credentials(&ROLE_LIFETIME, policy.to_owned(), grant.map(|grant| &grant.origin))?;
        let name = self.form.get("RoleSessionName").unwrap_or("session");
        Ok(self.document(grant.map_or("AssumeRole", |_| web_identity::ACTION), |xml| {
            if let Some(web_identity::Grant { origin, trust, .. }) = grant {
                xml.text("SubjectFromWebIdentityToken", &origin.subject);
                xml.text("Audience", &trust.rule.audience).text("Provider", &trust.rule.issuer);
            }
            write_credentials(xml, &issued, until_secs);
            let arn = format!("arn:aws:sts::{ACCOUNT}:assumed-role/{}/{name}", self.key.id);
            xml.open("AssumedRoleUser").text("Arn", &arn);
            xml.text("AssumedRoleId", &format!("{}:{name}", self.key.id)).close("AssumedRoleUser");
        }))
    }

    fn credentials(
        &self,
        (allowed, default_secs): &(RangeInclusive<u64>, u64),
        policy: String,
        origin: Option<&Origin>,
    ) -> S3Result<(Credentials, u64)> {
        let requested = self.form.get("DurationSeconds").map(str::parse).transpose();
        let seconds = requested
            .ok()
            .map(|requested| requested.unwrap_or(*default_secs))
            .filter(|seconds| allowed.contains(seconds));
        let seconds = seconds.ok_or_else(|| {
            let text = format!("DurationSeconds must be {} to {}.", allowed.start(), allowed.end());
            S3Error::new(Code::InvalidArgument, text)
        })?;
        let session = Session { key: self.key.id.0.clone(), until_secs: self.now_secs + seconds, policy };
        session.parse_scope().map_err(|error| S3Error::new(Code::MalformedPolicy, error.to_string()))?;
        let secret = &self.key.secret;
        let issued = origin
            .map_or_else(|| session.credentials(secret), |origin| session.credentials_from(origin, secret));
        Ok((issued, session.until_secs))
    }
}

fn write_credentials(xml: &mut XmlWriter, issued: &Credentials, until_secs: u64) {
    xml.open("Credentials")
        .text("AccessKeyId", &issued.id)
        .text("SecretAccessKey", &issued.secret)
        .text("SessionToken", &issued.token)
        .text("Expiration", &date::iso(until_secs * 1000))
        .close("Credentials");
}

/// An error in STS's format.
fn error_document(error: &S3Error, id: &str) -> XmlWriter {
    let mut xml = XmlWriter::document();
    xml.open("ErrorResponse").open("Error");
    xml.text("Type", if error.code.status() < 500 { "Sender" } else { "Receiver" });
    xml.text("Code", error.code.name()).text("Message", &error.message).close("Error");
    xml.text("RequestId", id).close("ErrorResponse");
    xml
}

impl<H: Handler> Handler for WithSts<H> {
    fn handle(&self, request: Request<RequestBody>, info: RequestInfo) -> ResponseFuture<'_> {
        let content_type = request.headers().get(header::CONTENT_TYPE).map_or_default(HeaderValue::as_bytes);
        let is_form = request.method() == Method::POST
            && content_type.starts_with(b"application/x-www-form-urlencoded");
        // AWS's own example, and some SDKs, put every parameter into the URL.
        let is_in_url = |query: &str| {
            query.split('&').any(|pair| pair.strip_prefix("Action=") == Some(web_identity::ACTION))
        };
        let is_sts = request.uri().path() == "/" && (is_form || request.uri().query().is_some_and(is_in_url));
        if !is_sts {
            return self.s3.handle(request, info);
        }
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let mut action = "Unknown";
            let (status, xml) = match self.serve(parts, body, &info, &mut action).await {
                Ok(xml) => (StatusCode::OK, xml),
                Err(error) => {
                    access_log::annotate(|request| request.result = Some(error.code.name()));
                    let status = StatusCode::from_u16(error.code.status()).unwrap_or(StatusCode::BAD_REQUEST);
                    (status, error_document(&error, &info.id))
                }
            };
            let mut response = typed_response("text/xml", xml.finish());
            *response.status_mut() = status;
            response.extensions_mut().insert(Endpoint(action));
            response
        })
    }

    fn refuse(&self, request: &Parts, info: &RequestInfo, why: Refusal) -> Response<ResponseBody> {
        self.s3.refuse(request, info, why)
    }
}
