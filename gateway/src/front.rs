//! The front door of the ports that clients use: what is done with every request, whatever interface it speaks.
//!
//! A request goes through fixed steps, each of which can refuse it before the next: its head is taken apart once, the interface
//! finds the operation, the signature tells who calls, and the interface runs the operation, which begins with one question:
//! [`may`] this caller do that here? Nothing of the body is read before. Whatever is refused on the way, the interface puts in
//! its own form.

use crate::access::Answer;
use crate::auth::{self, AuthConfig, AuthError, Caller, Proof, RequestHead, presigned, sigv2};
use crate::cors::{self, CorsError};
use crate::domain::{DomainError, Gateway, Right, Standing, TAGS, VersionName};
use crate::http::body::{RequestBody, ResponseBody};
use crate::http::date;
use crate::http::observe::Endpoint;
use crate::http::percent::{self, PercentError};
use crate::http::proxies::ForwardedHost;
use crate::http::query::Query;
use crate::http::server::{Handler, Refusal, RequestInfo};
use futures::future::BoxFuture;
use hayloft_common::env::Env;
use hayloft_common::policy::{Fact, Facts, Wish, arn_of_key};
use hayloft_common::schema::Permissions;
use http::request::Parts;
use http::{HeaderMap, Method, Request, Response, Version, header};
use std::net::SocketAddr;
use std::sync::Arc;

/// An interface behind the door.
pub trait Api: Send + Sync + 'static {
    /// What a request's head asks for.
    type Operation: Send;
    /// An error in the interface's own form.
    type Failure: From<FrontError> + std::fmt::Display + Send;

    /// Finds the operation.
    fn find(&self, head: &Head) -> Result<Self::Operation, Self::Failure>;

    /// Its name in metrics.
    fn name(operation: &Self::Operation) -> &'static str;

    /// The name of the bucket that a request is about.
    fn bucket(&self, host: &str, path: &str) -> Option<String>;

    /// Boxed by hand, for the reason given at [`Handler`].
    fn run(
        &self,
        request: Accepted<Self::Operation>,
    ) -> BoxFuture<'_, Result<Response<ResponseBody>, Self::Failure>>;

    /// The answer to a request that failed.
    fn answer(&self, failure: Self::Failure, place: Place<'_>) -> Response<ResponseBody>;
}

/// Why a request does not come through the door.
#[derive(Debug, Clone, thiserror::Error)]
pub enum FrontError {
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

/// What an error says about where it happened.
#[derive(Debug, Clone, Copy)]
pub struct Place<'a> {
    /// The path as sent.
    pub path: &'a str,
    pub request_id: &'a str,
    pub region: &'a str,
    /// The answer can't have a body.
    pub is_head: bool,
}

/// A request's head, taken apart.
#[derive(Debug)]
pub struct Head {
    pub method: Method,
    pub host: String,
    /// The path as sent.
    pub path: String,
    /// Without the parameters of a presigned URL.
    pub query: Query,
    /// Those of them that stand for headers.
    pub hoisted: Vec<(String, String)>,
    pub headers: HeaderMap,
}

/// Put into a request's extensions by another port of this gateway, which has made sure who calls. Nobody outside can.
#[derive(Clone)]
pub(crate) struct Known(pub(crate) Caller);

/// A request whose caller is known.
pub struct Accepted<O> {
    pub operation: O,
    pub caller: Caller,
    /// The cluster's time, in seconds since the epoch.
    pub now_secs: u64,
    pub head: Head,
    pub body: RequestBody,
    pub info: RequestInfo,
}

/// An interface with its door: the handler of a port.
pub struct Front<A> {
    api: A,
    gateway: Arc<Gateway>,
    env: Env,
    auth: AuthConfig,
}

impl<A: Api> Front<A> {
    pub(crate) fn of(api: A, gateway: Arc<Gateway>, env: Env, auth: AuthConfig) -> Self {
        Self { api, gateway, env, auth }
    }

    async fn serve(
        &self,
        parts: Parts,
        body: RequestBody,
        info: RequestInfo,
        endpoint: &mut &'static str,
    ) -> Result<Response<ResponseBody>, A::Failure> {
        let signed_query = Query::parse(parts.uri.query().unwrap_or_default()).map_err(FrontError::from)?;
        let decoded_path = percent::decode(parts.uri.path(), false).map_err(FrontError::from)?;
        let host = host_of(&parts);
        if host.is_empty() && parts.version == Version::HTTP_11 {
            return Err(FrontError::NoHost.into());
        }
        if presigned::is_version_2(&signed_query) && !self.auth.version_2 {
            // Named before its parameters are refused one by one.
            return Err(FrontError::Auth(AuthError::UnsupportedMechanism).into());
        }
        if parts.method == Method::OPTIONS {
            *endpoint = "Preflight";
            let bucket = self.api.bucket(&host, parts.uri.path());
            let answer = Box::pin(cors::preflight(&self.gateway, bucket.as_deref(), &parts.headers)).await;
            return Ok(answer.map_err(FrontError::from)?);
        }
        let known = parts.extensions.get::<Known>().cloned();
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
        let caller = match known {
            Some(Known(caller)) => caller,
            None => auth::authenticate(&self.auth, now_secs, signed, self.gateway.as_ref())
                .await
                .map_err(FrontError::from)?,
        };
        self.api.run(Accepted { operation, caller, now_secs, head, body, info }).await
    }

    fn answer(
        &self,
        failure: A::Failure,
        path: &str,
        request_id: &str,
        method: &Method,
    ) -> Response<ResponseBody> {
        let (region, is_head) = (self.auth.region.as_str(), *method == Method::HEAD);
        self.api.answer(failure, Place { path, request_id, region, is_head })
    }
}

pub(crate) fn host_of(parts: &Parts) -> String {
    if let Some(ForwardedHost(host)) = parts.extensions.get() {
        return host.clone();
    }
    // HTTP/2 puts the host in the request's URI.
    if let Some(authority) = parts.uri.authority() {
        return authority.as_str().to_owned();
    }
    parts.headers.get(header::HOST).and_then(|h| h.to_str().ok()).unwrap_or_default().to_owned()
}

impl<A: Api> Handler for Front<A> {
    fn handle(
        &self,
        request: Request<RequestBody>,
        info: RequestInfo,
    ) -> BoxFuture<'_, Response<ResponseBody>> {
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let (path, method, id) = (parts.uri.path().to_owned(), parts.method.clone(), info.id.clone());
            let page = cors::Page::of(&parts).map(|page| (page, self.api.bucket(&host_of(&parts), &path)));
            let mut endpoint = "Unknown";
            let done = self.serve(parts, body, info, &mut endpoint).await;
            let mut response = done.unwrap_or_else(|failure| {
                tracing::debug!(error = %failure, "request refused");
                self.answer(failure, &path, &id, &method)
            });
            response.extensions_mut().insert(Endpoint(endpoint));
            if let Some((page, Some(bucket))) = page {
                Box::pin(page.admit(&self.gateway, &bucket, response.headers_mut())).await;
            }
            response
        })
    }

    fn refuse(&self, request: &Parts, info: &RequestInfo, why: Refusal) -> Response<ResponseBody> {
        let error = match why {
            Refusal::Overloaded => FrontError::Overloaded,
            Refusal::HeadersTooLarge => FrontError::HeadersTooLarge,
        };
        self.answer(error.into(), request.uri.path(), &info.id, &request.method)
    }
}

/// What an operation does with a bucket.
#[derive(Debug, Clone, Copy)]
pub struct Action {
    /// In the words of bucket policies, such as `s3:PutObject`.
    pub name: &'static str,
    /// The right of a key that allows it.
    pub right: Right,
}

/// What a bucket's policy may ask of a request.
pub struct RequestFacts<'a> {
    pub caller: &'a Caller,
    pub headers: &'a HeaderMap,
    pub query: &'a Query,
    /// The client's address and port.
    pub peer: &'a str,
    pub tls: bool,
    pub now_secs: u64,
    /// Whether a write makes an object; `None`: it is no write of S3's.
    pub creates: Option<bool>,
    /// The version that it is about, if it names one.
    pub version: Option<VersionName>,
    /// The tags of the object that it is about, as far as somebody asked for them: [`ask_of_object`].
    pub tags: &'a [(String, String)],
}

/// The same request, if it said `If-None-Match: *`.
struct OfNew<'a>(&'a RequestFacts<'a>);

impl Facts for OfNew<'_> {
    fn values(&self, fact: &Fact) -> Vec<String> {
        if *fact == Fact::Header("if-none-match") { vec!["*".to_owned()] } else { self.0.values(fact) }
    }
}

impl RequestFacts<'_> {
    /// Whether it makes an object, and says nothing of what may be there.
    fn writes_blindly(&self) -> bool {
        let has = |name| self.headers.contains_key(name);
        self.creates == Some(true) && !has(header::IF_NONE_MATCH) && !has(header::IF_MATCH)
    }

    /// The tags that the request gives to an object.
    fn request_tags(&self) -> Vec<(String, String)> {
        tags_in(self.headers.get(TAGS).and_then(|tags| tags.to_str().ok()).unwrap_or_default())
    }
}

/// Tags as the header says them.
fn tags_in(text: &str) -> Vec<(String, String)> {
    let tags = Query::parse(text).unwrap_or_default();
    tags.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// The values of the tags with this key.
fn of_key(tags: &[(String, String)], key: &str) -> Vec<String> {
    tags.iter().filter(|(name, _)| name == key).map(|(_, value)| value.clone()).collect()
}

impl Facts for RequestFacts<'_> {
    fn values(&self, fact: &Fact) -> Vec<String> {
        let header = |name: &str| {
            let values = self.headers.get_all(name).iter();
            values.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect()
        };
        let parameter = |name: &str| self.query.get(name).map(str::to_owned).into_iter().collect();
        let key = self.caller.key.as_deref();
        let signed = |text: &str| key.map(|_| text.to_owned()).into_iter().collect();
        match fact {
            Fact::SourceIp => {
                let address =
                    self.peer.parse::<SocketAddr>().map(|peer| peer.ip().to_canonical().to_string());
                address.into_iter().collect()
            }
            Fact::SecureTransport => vec![self.tls.to_string()],
            Fact::Referer => header("referer"),
            Fact::UserAgent => header("user-agent"),
            Fact::CurrentTime => vec![date::iso(self.now_secs * 1000)],
            Fact::EpochTime => vec![self.now_secs.to_string()],
            Fact::Username => key.map(|key| key.name.value.clone()).into_iter().collect(),
            Fact::UserId => key.map(|key| key.id.0.clone()).into_iter().collect(),
            Fact::PrincipalArn => key.map(|key| arn_of_key(&key.id.0)).into_iter().collect(),
            Fact::PrincipalType => vec![if key.is_some() { "User" } else { "Anonymous" }.to_owned()],
            Fact::AuthType => match self.caller.proof {
                Proof::None | Proof::Operator => Vec::new(),
                Proof::Header => vec!["REST-HEADER".to_owned()],
                Proof::Form => vec!["POST".to_owned()],
                Proof::Query { .. } => vec!["REST-QUERY-STRING".to_owned()],
            },
            Fact::SignatureVersion => signed("AWS4-HMAC-SHA256"),
            Fact::SignatureAge => match self.caller.proof {
                Proof::Query { signed_secs } => {
                    vec![(self.now_secs.saturating_sub(signed_secs) * 1000).to_string()]
                }
                _ => Vec::new(),
            },
            Fact::Prefix => parameter("prefix"),
            Fact::Delimiter => parameter("delimiter"),
            Fact::MaxKeys => parameter("max-keys"),
            Fact::VersionId => parameter("versionId"),
            // Policies require this key to forbid overwrites, and only `*` prevents them: a list of ETags must not count.
            Fact::Header(name @ "if-none-match") => {
                header(name).into_iter().filter(|value| value == "*").collect()
            }
            Fact::Header(name) => header(name),
            Fact::RequestObjectTag(key) => of_key(&self.request_tags(), key),
            Fact::ObjectCreationOperation => {
                self.creates.map(|creates| creates.to_string()).into_iter().collect()
            }
            Fact::RequestObjectTagKeys => self.request_tags().into_iter().map(|(name, _)| name).collect(),
            Fact::ExistingObjectTag(key) => of_key(self.tags, key),
        }
    }
}

/// The question before each operation: may this caller do that with the bucket of that name, or with an object in it? Then what
/// he is to the bucket, and whether the object itself must still be asked. A refusal says no more of what exists than that.
///
/// A key is never refused by what is cached, but for a write over something when it might only write new names a moment ago.
/// Strangers are: they could make work that way.
pub async fn may(
    gateway: &Gateway,
    facts: &RequestFacts<'_>,
    action: Action,
    bucket: &str,
    object: Option<&str>,
) -> Result<(Standing, Answer), DomainError> {
    let key = facts.caller.key.as_deref().map(|key| &key.id);
    if facts.caller.proof == Proof::Operator {
        let standing = match gateway.control.standing(None, bucket, false).await {
            Err(DomainError::NoSuchBucket { .. }) => gateway.control.standing(None, bucket, true).await?,
            standing => standing?,
        };
        return Ok((Standing { given: Permissions::ALL, ..standing }, Answer::Yes));
    }
    for fresh in [false, true] {
        let is_last = fresh || key.is_none();
        match gateway.control.standing(key, bucket, fresh).await {
            Ok(standing) => match ask_of_object(gateway, &standing, facts, action, object).await? {
                Answer::No | Answer::AskObject if !is_last => {}
                Answer::No => break,
                answer => return Ok((standing, answer)),
            },
            Err(DomainError::NoSuchBucket { .. } | DomainError::NoSuchKeyId { .. }) if !is_last => {}
            // Strangers are not told what exists.
            Err(DomainError::NoSuchBucket { .. }) if key.is_none() => break,
            Err(error) => return Err(error),
        }
    }
    tracing::debug!(action = action.name, bucket, "not allowed");
    Err(DomainError::AccessDenied { bucket: bucket.to_owned(), need: action.right })
}

/// The same of somebody whose standing is known, with the object's tags at hand if a policy asks for them: that costs a round trip.
/// As in S3, they don't count for who overwrites it.
pub async fn ask_of_object(
    gateway: &Gateway,
    standing: &Standing,
    facts: &RequestFacts<'_>,
    action: Action,
    object: Option<&str>,
) -> Result<Answer, DomainError> {
    let session = facts.caller.session.as_ref();
    let is_asked = standing.rules.ask_for_tags() || session.is_some_and(|session| session.asks_for_tags());
    let Some(key) = object.filter(|_| is_asked && action.name != "s3:PutObject") else {
        return Ok(ask(standing, facts, action, object));
    };
    // Elsewhere they don't come with the object.
    gateway.objects.have(&standing.bucket, key).await?;
    let head = Box::pin(gateway.objects.head_version(&standing.bucket, key, facts.version, None));
    let tags = match head.await {
        Ok(head) => {
            let header = head.headers().iter().find(|(name, _)| name == TAGS);
            header.map(|(_, tags)| tags_in(tags)).unwrap_or_default()
        }
        Err(
            DomainError::NoSuchKey { .. }
            | DomainError::NoSuchVersion { .. }
            | DomainError::DeleteMarker { .. },
        ) => Vec::new(),
        Err(error) => return Err(error),
    };
    Ok(ask(standing, &RequestFacts { tags: &tags, ..*facts }, action, object))
}

/// The same where no object's tags can matter.
pub fn ask(standing: &Standing, facts: &RequestFacts<'_>, action: Action, object: Option<&str>) -> Answer {
    if facts.caller.proof == Proof::Operator {
        return Answer::Yes;
    }
    let key = facts.caller.key.as_deref().map(|key| key.id.0.as_str());
    let wish = Wish { key, action: action.name, object };
    let session = facts.caller.session.as_ref();
    let answer = |facts: &dyn Facts| {
        if session.is_some_and(|session| !session.allows(&standing.bucket.name, &wish, facts)) {
            return Answer::No;
        }
        standing.rules.ask(&wish, standing.given, action.right.is_in(standing.given), facts)
    };
    match answer(facts) {
        // Who may write under a condition writes under it, also with a program that doesn't know it.
        Answer::No if facts.writes_blindly() && answer(&OfNew(facts)) == Answer::Yes => Answer::IfNew,
        answer => answer,
    }
}
