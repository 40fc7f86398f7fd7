//! The console: pages for browsers, and what these ask for.
//!
//! The pages lie in `gateway/console` and are built into the program. They speak the admin interface (`/api/`) and S3 (`/s3/`) to
//! the port that they came from, under a cookie in place of a token or a signature: nothing is signed in a browser, and nothing is
//! asked of another origin. Whoever signs in with an access key may do what that key may.
//!
//! What is stored is served so that it can't act as the user: as a download, or in a sandbox.

mod answer;
mod archive;
mod attempts;
mod content;
mod identity;
mod oidc;
mod pages;
mod session;
mod sign_on;
mod zip;

use crate::admin::{Admin, Holder};
use crate::auth::presigned::Link;
use crate::auth::{Caller, Payload, Proof, PublicUrl, SignatureVersion};
use crate::domain::{DomainError, Gateway};
use crate::front::{Known, host_of};
use crate::http::body::RequestBody;
use crate::http::observe::{Endpoint, Traffic};
use crate::http::query::Query;
use crate::http::server::{Handler, Refusal, RequestInfo};
use crate::http::{date, percent, vhost};
use crate::s3::{S3Api, S3Config};
use answer::{Answer, Denied, answer};
use attempts::Attempts;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use hayloft_common::config::{ConsoleConfig, RpcSecret};
use hayloft_common::env::Env;
use hayloft_common::id::BucketId;
use hayloft_common::schema::{KeyId, KeyRow};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use identity::Identity;
use serde::Deserialize;
use serde_json::{Value, json};
use session::{Seal, Sessions, Subject};
use sign_on::SignOn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Sent by the pages with everything that changes something. Pages of other origins can't.
const MARK: HeaderName = HeaderName::from_static("x-hayloft-console");
/// Longest request for anything but S3, in bytes.
const MAX_BODY: usize = 64 << 10;
/// The ports beside which the console may stand keep their paths.
const OF_ADMIN: [&str; 3] = ["/health", "/metrics", "/check"];
/// How long a page about the cluster waits for the record of sign-outs.
const SIGN_OUT_TIMEOUT: Duration = Duration::from_secs(2);
/// `/s3-key/BUCKET?key=KEY` is `/s3/BUCKET/KEY` for keys with `.` or `..` segments, which browsers and proxies resolve in a path.
const KEY_IN_QUERY: &str = "/s3-key/";

/// What a console is made of.
pub struct Setup<'a> {
    pub gateway: Arc<Gateway>,
    /// With the cluster's time.
    pub env: Env,
    pub admin: Arc<Admin>,
    pub s3: S3Config,
    /// The address of the S3 port, and whether that has TLS.
    pub s3_addr: &'a str,
    pub s3_tls: bool,
    pub secret: &'a RpcSecret,
    pub config: &'a ConsoleConfig,
    pub traffic: Arc<Traffic>,
}

/// Its handler, for a port of its own and for the admin port.
pub struct Console {
    gateway: Arc<Gateway>,
    env: Env,
    admin: Arc<Admin>,
    s3: S3Api,
    place: Place,
    sessions: Sessions,
    attempts: Attempts,
    sign_on: Option<SignOn>,
    traffic: Arc<Traffic>,
}

/// Where clients find the S3 port.
struct Place {
    public: Option<PublicUrl>,
    port: String,
    tls: bool,
    region: String,
}

/// Who sits before the browser.
enum User {
    Operator(Holder),
    Key(Arc<KeyRow>),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", untagged)]
enum SignIn {
    Token {
        token: String,
    },
    #[serde(rename_all = "camelCase")]
    Key {
        access_key_id: String,
        secret_access_key: String,
    },
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Share {
    bucket: String,
    object: String,
    #[serde(default)]
    version: Option<String>,
    seconds: u64,
}

async fn read<T: serde::de::DeserializeOwned>(mut body: RequestBody) -> Result<T, Denied> {
    let mut text = Vec::new();
    while let Some(piece) = body.next().await {
        text.extend_from_slice(&piece.map_err(|e| Denied::bad(e.to_string()))?);
        if text.len() > MAX_BODY {
            return Err(Denied::bad("the request is too long"));
        }
    }
    serde_json::from_slice(&text).map_err(|e| Denied::bad(format!("the request is not understood: {e}")))
}

impl Console {
    pub fn new(setup: Setup<'_>) -> Self {
        let Setup { gateway, env, admin, mut s3, s3_addr, s3_tls, secret, config, traffic } = setup;
        let place = Place {
            public: s3.auth.public.clone(),
            port: s3_addr.rsplit_once(':').map_or("", |(_, port)| port).to_owned(),
            tls: s3_tls,
            region: s3.auth.region.clone(),
        };
        // Here a host names no bucket.
        s3.root_domain = None;
        s3.auth.root_domain = None;
        Self {
            s3: S3Api::new(gateway.clone(), env.clone(), s3),
            sign_on: SignOn::new(config, env.clone()),
            sessions: Sessions::new(secret),
            attempts: Attempts::default(),
            gateway,
            env,
            admin,
            place,
            traffic,
        }
    }

    fn now_secs(&self) -> u64 {
        self.env.wall_millis() / 1000
    }

    async fn route(&self, request: Request<RequestBody>, info: &RequestInfo) -> Result<Answer, Denied> {
        let path = request.uri().path().to_owned();
        let reads = [Method::GET, Method::HEAD].contains(request.method());
        if let Some(page) = pages::find(&path, request.headers()).filter(|_| reads) {
            return Ok(page);
        }
        if !reads && !request.headers().contains_key(&MARK) {
            return Err(Denied::new(StatusCode::FORBIDDEN, "only the console's own pages may do that"));
        }
        match (request.method(), path.as_str()) {
            (&Method::POST, "/session") => return self.sign_in(request, info).await,
            (&Method::DELETE, "/session") => return self.sign_out(request.headers()).await,
            (&Method::GET, "/sign-in") => {
                return self.sign_on()?.begin(&request.into_parts().0, info.tls).await;
            }
            (&Method::GET, "/signed-in") => return self.signed_on(&request.into_parts().0, info).await,
            _ => {}
        }
        let user = match self.user(request.headers()).await? {
            Some((user, seal)) if !self.is_signed_out(&seal, &path, reads).await? => Some(user),
            _ => None,
        };
        if path == "/session" {
            let (parts, _) = request.into_parts();
            return Ok(answer(StatusCode::OK, &self.describe(user.as_ref(), &parts, info)));
        }
        let user = user.ok_or_else(|| Denied::new(StatusCode::UNAUTHORIZED, "sign in first"))?;
        if let Some(name) = path.strip_prefix("/api/") {
            let query = Query::parse(request.uri().query().unwrap_or_default()).unwrap_or_default();
            let holder = match user {
                User::Operator(holder) => holder,
                User::Key(key) if is_own(&key, name, &query) => Holder::Master,
                User::Key(_) => {
                    return Err(Denied::new(StatusCode::FORBIDDEN, "an access key may not do that here"));
                }
            };
            return Ok(self.admin.answer_to(holder, &format!("/v2/{name}"), request).await);
        }
        let caller = caller(&user)?;
        if path.starts_with("/s3/") || path.starts_with(KEY_IN_QUERY) {
            return self.store(caller, request, info).await;
        }
        match (request.method(), path.as_str()) {
            (&Method::POST, "/share") => self.share(&user, request, info).await,
            (&Method::GET, "/archive") => self.archive(caller, &request.into_parts().0, info).await,
            (&Method::GET, "/traffic") => {
                let Traffic { requests, failures, received, sent } = &*self.traffic;
                let [requests, failures, received, sent] =
                    [requests, failures, received, sent].map(|count| count.load(Ordering::Relaxed));
                let now_ms = self.env.now().as_millis() as u64;
                let traffic = json!({"atMs": now_ms, "requests": requests, "failures": failures, "received": received, "sent": sent});
                Ok(answer(StatusCode::OK, &traffic))
            }
            _ => Err(Denied::new(StatusCode::NOT_FOUND, format!("there is nothing at {path}"))),
        }
    }

    async fn sign_in(&self, request: Request<RequestBody>, info: &RequestInfo) -> Result<Answer, Denied> {
        let from = info.peer.parse::<SocketAddr>().map_or(info.peer.clone(), |peer| peer.ip().to_string());
        let now = self.env.now();
        if !self.attempts.may_try(&from, now) {
            let text = "too many attempts from your address: wait a minute";
            return Err(Denied::new(StatusCode::TOO_MANY_REQUESTS, text));
        }
        let (wrong, subject) = match read(request.into_body()).await? {
            SignIn::Token { token } => {
                let subject = match self.admin.holder(Some(token.trim())).await {
                    Ok(Holder::Token(row)) => Some((Subject::Token(row.id.clone()), row.secret.to_string())),
                    Ok(_) => Some((Subject::Master, token.trim().to_owned())),
                    Err(error) if error.is_outage() => {
                        return Err(Denied::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()));
                    }
                    Err(_) => None,
                };
                ("this is no admin token of the cluster", subject)
            }
            SignIn::Key { access_key_id, secret_access_key } => {
                let id = KeyId(access_key_id.trim().to_owned());
                let key = match self.gateway.control.key(&id).await {
                    Ok(key) => Some(key),
                    Err(DomainError::NoSuchKeyId { .. }) => None,
                    Err(error) => return Err(error.into()),
                };
                let sent = crate::auth::sigv4::sha256_hex(secret_access_key.trim().as_bytes());
                let is_right = |key: &Arc<KeyRow>| {
                    crate::auth::sigv4::equal(&crate::auth::sigv4::sha256_hex(key.secret.as_bytes()), &sent)
                };
                let subject =
                    key.filter(is_right).map(|key| (Subject::Key(key.id.0.clone()), key.secret.clone()));
                ("there is no such access key, or its secret is another one", subject)
            }
        };
        let Some((subject, proof)) = subject else {
            self.attempts.failed(&from, now);
            return Err(Denied::new(StatusCode::FORBIDDEN, wrong));
        };
        let mut response = answer(StatusCode::OK, &json!({}));
        response.headers_mut().insert(header::SET_COOKIE, self.new_session(subject, &proof, info));
        Ok(response)
    }

    fn new_session(&self, subject: Subject, proof: &str, info: &RequestInfo) -> HeaderValue {
        self.sessions.cookie(subject, proof, self.env.random_u64(), self.now_secs(), info.tls)
    }

    /// Removes the cookie from the browser, and makes its copies useless.
    async fn sign_out(&self, headers: &HeaderMap) -> Result<Answer, Denied> {
        let revoke = async {
            if let Some((_, seal)) = self.user(headers).await? {
                self.gateway.control.sign_out(&seal.subject.id(), seal.nonce, seal.until_secs).await?;
            }
            Ok::<_, Denied>(())
        };
        let mut response = match revoke.await {
            Ok(()) => answer(StatusCode::OK, &json!({})),
            Err(Denied { status, message }) => {
                let message =
                    format!("this browser is signed out, but the session was not revoked: {message}");
                answer(status, &json!({ "message": message }))
            }
        };
        response.headers_mut().insert(header::SET_COOKIE, session::forget());
        Ok(response)
    }

    /// Whether a session was ended by signing out. If the record cannot be read, only cluster management stays available: operators
    /// need it precisely when there is no quorum, or no layout yet.
    async fn is_signed_out(&self, seal: &Seal, path: &str, reads: bool) -> Result<bool, Denied> {
        let user = seal.subject.id();
        let lookup = self.gateway.control.is_signed_out(&user, seal.nonce, seal.until_secs);
        if !is_cluster_management(path) {
            return Ok(lookup.await?);
        }
        let found =
            if reads { tokio::time::timeout(SIGN_OUT_TIMEOUT, lookup).await } else { Ok(lookup.await) };
        let reason = match found {
            Ok(Ok(is_signed_out)) => return Ok(is_signed_out),
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        tracing::warn!(
            path,
            reason,
            "sign-outs cannot be read; the session is accepted for cluster management"
        );
        Ok(false)
    }

    fn sign_on(&self) -> Result<&SignOn, Denied> {
        self.sign_on.as_ref().ok_or_else(|| {
            Denied::new(StatusCode::NOT_FOUND, "single sign-on is not set up (console.oidc_issuer)")
        })
    }

    async fn signed_on(&self, request: &Parts, info: &RequestInfo) -> Result<Answer, Denied> {
        let sign_on = self.sign_on()?;
        let (subject, proof) = match sign_on.finish(request, info.tls, self.now_secs()).await? {
            Identity::Operator(name) => (Subject::Person(name), sign_on.proof()),
            Identity::User(email) => {
                let keys = self.gateway.control.list_keys().await?;
                let is_theirs = |key: &&KeyRow| {
                    key.name.value.eq_ignore_ascii_case(&email) && !self.gateway.control.is_expired(key)
                };
                // The oldest, so that creating a key of the same name does not take over the user's sessions.
                let key =
                    keys.iter().filter(is_theirs).min_by_key(|key| key.created_ms).ok_or_else(|| {
                        let text = format!(
                            "{email} is no operator (console.oidc_operators), and no access key has that name"
                        );
                        Denied::new(StatusCode::FORBIDDEN, text)
                    })?;
                (Subject::Key(key.id.0.clone()), key.secret.clone())
            }
            Identity::Unverified => {
                let text = "sign-in refused: the provider sent no verified e-mail address and no operator group. \
                    Verify the address there; if the provider never sends `email_verified`, \
                    see console.oidc_assume_email_verified";
                return Err(Denied::new(StatusCode::FORBIDDEN, text));
            }
        };
        Ok(sign_on::back(self.new_session(subject, &proof, info)))
    }

    /// The user and the session of a valid cookie. The session may have been signed out.
    async fn user(&self, headers: &HeaderMap) -> Result<Option<(User, Seal)>, Denied> {
        let Some(claimed) = session::find(headers).and_then(session::Claimed::parse) else { return Ok(None) };
        let (user, proof) = match &claimed.seal.subject {
            Subject::Master => match &self.admin.access.load().admin_token {
                Some(token) => (User::Operator(Holder::Master), token.expose().to_owned()),
                None => return Ok(None),
            },
            Subject::Token(id) => match self.gateway.control.admin_token(id).await? {
                Some(row) if !row.is_expired(self.env.wall_millis()) => {
                    let proof = row.secret.to_string();
                    (User::Operator(Holder::Token(row)), proof)
                }
                _ => return Ok(None),
            },
            Subject::Key(id) => match self.gateway.control.key(&KeyId(id.clone())).await {
                Ok(key) => {
                    let proof = key.secret.clone();
                    (User::Key(key), proof)
                }
                Err(DomainError::NoSuchKeyId { .. }) => return Ok(None),
                Err(error) => return Err(error.into()),
            },
            Subject::Person(name) => match &self.sign_on {
                Some(sign_on) => (User::Operator(Holder::Person(name.clone())), sign_on.proof()),
                None => return Ok(None),
            },
        };
        Ok(self.sessions.holds(&claimed, &proof, self.now_secs()).then_some((user, claimed.seal)))
    }

    /// The S3 port as the browser's machine would call it.
    fn s3_url(&self, parts: &Parts, tls: bool) -> PublicUrl {
        let url = self.place.public.clone().unwrap_or_else(|| {
            let host = host_of(parts);
            PublicUrl {
                scheme: if self.place.tls || tls { "https" } else { "http" }.to_owned(),
                host: format!("{}:{}", vhost::without_port(&host), self.place.port),
                path: String::new(),
            }
        });
        url.normalized()
    }

    fn describe(&self, user: Option<&User>, parts: &Parts, info: &RequestInfo) -> Value {
        let PublicUrl { scheme, host, path } = self.s3_url(parts, info.tls);
        let is_here =
            info.peer.parse::<SocketAddr>().is_ok_and(|peer| peer.ip().to_canonical().is_loopback());
        let mut about = json!({
            "signedIn": user.is_some(),
            "singleSignOn": self.sign_on.is_some(),
            "isPrivate": info.tls || is_here,
        });
        let Some(user) = user else { return about };
        let (name, key) = match user {
            User::Operator(holder) => (holder.name(), None),
            User::Key(key) => (key.name.value.clone(), Some(key.id.0.clone())),
        };
        about["name"] = name.into();
        about["accessKeyId"] = key.into();
        about["mayBrowse"] = caller(user).is_ok().into();
        about["s3"] = json!({"url": format!("{scheme}://{host}{path}"), "region": self.place.region});
        about["version"] = env!("CARGO_PKG_VERSION").into();
        about
    }

    /// Passes a request on to S3, in the name of the user.
    async fn store(
        &self,
        caller: Caller,
        request: Request<RequestBody>,
        info: &RequestInfo,
    ) -> Result<Answer, Denied> {
        let (mut parts, body) = request.into_parts();
        let target = s3_target(&parts.uri).and_then(|target| target.parse().ok());
        parts.uri = target.ok_or_else(|| Denied::bad("the address is not well-formed"))?;
        for name in [header::COOKIE, header::AUTHORIZATION, MARK, header::ORIGIN] {
            parts.headers.remove(name);
        }
        parts.extensions.insert(Known(caller));
        let mut response = self.s3.handle(Request::from_parts(parts, body), info.clone()).await;
        content::confine(response.headers_mut());
        Ok(response)
    }

    /// Makes a link by which anybody can read an object for a while.
    async fn share(
        &self,
        user: &User,
        request: Request<RequestBody>,
        info: &RequestInfo,
    ) -> Result<Answer, Denied> {
        let (parts, body) = request.into_parts();
        let Share { bucket, object, version, seconds } = read(body).await?;
        let key = match user {
            User::Key(key) => key.clone(),
            User::Operator(_) => {
                let id = self.gateway.control.resolve(&bucket).await?.id();
                let keys = self.gateway.control.list_keys().await?;
                let may = |key: &KeyRow| {
                    key.buckets.get(&id).is_some_and(|given| given.value.read)
                        && !self.gateway.control.is_expired(key)
                };
                let none = "a link is signed by an access key that may read the bucket, and there is none";
                Arc::new(keys.into_iter().find(may).ok_or_else(|| Denied::new(StatusCode::CONFLICT, none))?)
            }
        };
        let at = self.s3_url(&parts, info.tls);
        let query: Vec<(&str, &str)> =
            version.iter().map(|version| ("versionId", version.as_str())).collect();
        let region = &self.place.region;
        let link = Link { at: &at, region, bucket: &bucket, object: &object, query: &query, seconds };
        let now_secs = self.now_secs();
        let url = link.sign((&key.id.0, &key.secret), now_secs);
        let until = date::iso((now_secs + seconds) * 1000);
        Ok(answer(StatusCode::OK, &json!({"url": url, "until": until, "key": key.name.value})))
    }
}

/// What a user is to S3.
fn caller(user: &User) -> Result<Caller, Denied> {
    match user {
        User::Key(key) => Ok(Caller {
            key: Some(key.clone()),
            session: None,
            payload: Payload::Unsigned,
            proof: Proof::Header,
            signature: Some(SignatureVersion::V4),
        }),
        User::Operator(holder) if holder.covers("*") => {
            Ok(Caller { proof: Proof::Operator, ..Caller::anonymous() })
        }
        User::Operator(_) => {
            Err(Denied::new(StatusCode::FORBIDDEN, "this token is not for everything, so not for objects"))
        }
    }
}

/// Whether an access key asks for what concerns it.
fn is_own(key: &KeyRow, endpoint: &str, query: &Query) -> bool {
    let only_id = query.iter().all(|(name, _)| name == "id");
    let Some(id) = query.get("id").filter(|_| only_id) else { return false };
    match endpoint {
        "GetKeyInfo" => id == key.id.0,
        "GetBucketInfo" => {
            let rights = id.parse::<BucketId>().ok().and_then(|id| key.buckets.get(&id));
            rights.is_some_and(|rights| rights.value.owner)
        }
        _ => false,
    }
}

/// Whether a path concerns nodes and the layout, and no keys, tokens, buckets or objects.
fn is_cluster_management(path: &str) -> bool {
    let Some(endpoint) = path.strip_prefix("/api/") else { return ["/session", "/traffic"].contains(&path) };
    ["Cluster", "Node", "Worker"].iter().any(|word| endpoint.contains(word))
        || ["ListEvents", "ListBlockErrors"].contains(&endpoint)
}

/// The S3 path and query that a request to the console stands for.
fn s3_target(uri: &Uri) -> Option<String> {
    let Some(bucket) = uri.path().strip_prefix(KEY_IN_QUERY) else {
        return uri.path_and_query()?.as_str().strip_prefix("/s3").map(str::to_owned);
    };
    let query = uri.query()?;
    let (key, rest) = query.split_once('&').unwrap_or((query, ""));
    let key = percent::encode(Query::parse(key).ok()?.get("key")?, false);
    let separator = if rest.is_empty() { "" } else { "?" };
    (!key.is_empty() && !bucket.is_empty()).then(|| format!("/{bucket}/{key}{separator}{rest}"))
}

impl Handler for Console {
    fn handle(&self, request: Request<RequestBody>, info: RequestInfo) -> BoxFuture<'_, Answer> {
        Box::pin(async move {
            let done = self.route(request, &info).await;
            let mut response =
                done.unwrap_or_else(|denied| answer(denied.status, &json!({"message": denied.message})));
            response.headers_mut().insert(header::REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
            if response.extensions().get::<Endpoint>().is_none() {
                response.extensions_mut().insert(Endpoint("Console"));
            }
            response
        })
    }

    fn refuse(&self, _: &Parts, _: &RequestInfo, why: Refusal) -> Answer {
        let (status, message) = match why {
            Refusal::Overloaded => (StatusCode::SERVICE_UNAVAILABLE, "too many requests at once"),
            Refusal::HeadersTooLarge => {
                (StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "the headers are too large")
            }
        };
        answer(status, &json!({ "message": message }))
    }
}

/// The admin port: its interface, and the console.
pub struct BesideAdmin {
    pub admin: Arc<Admin>,
    pub console: Arc<Console>,
}

impl Handler for BesideAdmin {
    fn handle(&self, request: Request<RequestBody>, info: RequestInfo) -> BoxFuture<'_, Answer> {
        let path = request.uri().path();
        if OF_ADMIN.contains(&path) || path.starts_with("/v") {
            return self.admin.handle(request, info);
        }
        self.console.handle(request, info)
    }

    fn refuse(&self, request: &Parts, info: &RequestInfo, why: Refusal) -> Answer {
        self.admin.refuse(request, info, why)
    }
}
