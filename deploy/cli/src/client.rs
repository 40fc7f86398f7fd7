//! The client of the admin API.
//!
//! Responses are returned as the JSON that the gateway sent, so that `--json` also shows fields this program does not know.

mod warnings;

use crate::http::{HttpClient, HttpError, Limits, SetupError};
use crate::instance::Instance;
use bytes::Bytes;
use hayloft_common::config::Secret;
use hayloft_common::env::Env;
use hayloft_common::id::BucketId;
use hayloft_common::terminal;
use hayloft_proto::admin::{
    BucketInfo, BucketKeyPermissions, BucketPermissions, ClusterHealth, ClusterStatus, CreateBucket,
    Endpoint, ErrorBody, KeyInfo, KeySettings, RosterInfo, SignInLink, UpdateBucket,
};
use hayloft_proto::roster::consent;
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use warnings::Warnings;

/// The timeout is generous because computing the layout of a large cluster takes seconds.
const LIMITS: Limits = Limits { timeout: Duration::from_mins(1), max_response_bytes: 256 << 20 };

/// Why a call failed, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error(transparent)]
    Setup(#[from] SetupError),
    #[error("the admin token is not plain ASCII: check the file or variable it comes from")]
    Token,
    #[error(
        "cannot reach the admin API at {url}: {reason}. Check that the gateway is running, or choose another with --admin-url. On a machine without a gateway, run `hayloft status` as root or in its container"
    )]
    Unreachable { url: String, reason: String },
    #[error(transparent)]
    Http(HttpError),
    #[error(
        "the admin token was refused: pass a valid token with --admin-token-file or HAYLOFT_ADMIN_TOKEN ({message})"
    )]
    Forbidden { message: String },
    #[error(
        "this command needs an admin token, and none was found ({reason}). Run it as root on the gateway's machine, or set --admin-token-file or HAYLOFT_ADMIN_TOKEN"
    )]
    NoToken { reason: String },
    #[error(
        "the gateway at {url} has no endpoint {endpoint}, because it runs an older release than this command: upgrade it"
    )]
    OldGateway { url: String, endpoint: &'static str },
    #[error("{} ({code})", terminal::printable(message))]
    Refused { status: StatusCode, code: String, message: String },
    #[error("{url} answered {status} with a response that is not from the admin API: is it the right port?")]
    NotAdmin { url: String, status: StatusCode },
    #[error(
        "cannot parse the response to {endpoint}: {reason}. Check that the gateway and this command are the same version"
    )]
    InvalidJson { endpoint: &'static str, reason: String },
}

impl From<HttpError> for ClientError {
    fn from(error: HttpError) -> Self {
        match error {
            HttpError::Unreachable { url, reason } => Self::Unreachable { url, reason },
            other => Self::Http(other),
        }
    }
}

impl ClientError {
    /// Whether the gateway said that the resource does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == StatusCode::NOT_FOUND)
    }

    /// Whether the same call may succeed soon.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::Http(_)
                | Self::Refused { status: StatusCode::SERVICE_UNAVAILABLE, .. }
        )
    }

    /// Whether the gateway said that the resource already exists, or was changed concurrently.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == StatusCode::CONFLICT)
    }
}

/// A gateway's admin API.
#[derive(Clone)]
pub struct Client {
    http: HttpClient,
    ca_cert: Option<PathBuf>,
    authorization: Option<HeaderValue>,
    /// Why there is no token; reported if one turns out to be needed.
    missing_token_reason: Option<String>,
    /// The S3 endpoint of the same gateway, if it is known.
    pub s3_url: Option<String>,
    /// Whether the server is a storage node, which reports only its own health.
    pub is_storage_node: bool,
    /// The Hayloft installation on this machine that `--instance` selected.
    pub instance: Instance,
    /// The warnings in the responses to this client and its clones.
    pub(crate) warnings: Arc<Warnings>,
    limits: Limits,
}

/// A response as both raw JSON and a parsed value.
pub type Parsed<T> = Result<(Value, T), ClientError>;

/// Turns "not found" into `None`.
pub(crate) fn none_if_not_found<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map(Some),
    }
}

/// Repeats `attempt` until it succeeds. After `limit` it returns the last error, if any attempt has finished.
pub(crate) async fn poll<T>(
    limit: Duration,
    interval: Duration,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> Result<T, Option<anyhow::Error>> {
    let mut last = None;
    let attempts = async {
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => last = Some(error),
            }
            tokio::time::sleep(interval).await;
        }
    };
    tokio::time::timeout(limit, attempts).await.map_err(|_| last)
}

/// Reads `value` as `T`, or fails with an error that names the endpoint.
pub fn read<T: DeserializeOwned>(endpoint: Endpoint, value: &Value) -> Result<T, ClientError> {
    T::deserialize(value)
        .map_err(|error| ClientError::InvalidJson { endpoint: endpoint.name(), reason: error.to_string() })
}

impl Client {
    /// Creates a client for the admin API at `url`. See [`HttpClient::new`] for `ca_cert`.
    pub fn new(url: &str, token: Option<&Secret>, ca_cert: Option<&Path>) -> Result<Self, ClientError> {
        let http = HttpClient::new(Env::real(), url, ca_cert)?;
        let authorization =
            token.map(|token| HeaderValue::from_bytes(format!("Bearer {}", token.expose()).as_bytes()));
        let mut authorization = authorization.transpose().map_err(|_| ClientError::Token)?;
        if let Some(value) = &mut authorization {
            value.set_sensitive(true);
        }
        Ok(Self {
            http,
            ca_cert: ca_cert.map(Path::to_owned),
            authorization,
            missing_token_reason: None,
            s3_url: None,
            is_storage_node: false,
            instance: Instance::default(),
            warnings: Arc::default(),
            limits: LIMITS,
        })
    }

    /// A client of another admin API that trusts the same certificates.
    pub fn for_other(&self, url: &str, token: &Secret) -> Result<Self, ClientError> {
        Self::new(url, Some(token), self.ca_cert.as_deref())
    }

    #[must_use]
    pub fn without_token_because(self, reason: String) -> Self {
        Self { missing_token_reason: Some(reason), ..self }
    }

    /// Returns a client with no timeout, for calls that transfer objects. The gateway aborts stalled transfers, and TCP
    /// keep-alive detects a dead gateway.
    pub fn without_timeout(&self) -> Self {
        Self { limits: Limits { timeout: Duration::MAX, ..LIMITS }, ..self.clone() }
    }

    pub fn url(&self) -> &str {
        self.http.url()
    }

    /// Calls `GET /health` and returns the status and body, even for an error status.
    pub async fn health(&self) -> Result<(StatusCode, String), ClientError> {
        let (status, text) = self.send("GET", "/health", &[], Bytes::new()).await?;
        Ok((status, String::from_utf8_lossy(&text).trim().to_owned()))
    }

    /// Calls `GET /status` of a storage daemon.
    pub async fn node_status<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        let (status, body) = self.send("GET", "/status", &[], Bytes::new()).await?;
        serde_json::from_slice(&body).map_err(|error| ClientError::InvalidJson {
            endpoint: "/status",
            reason: format!("{status}: {error}"),
        })
    }

    /// Trades this client's token for a sign-in link.
    pub(crate) async fn sign_in_link(&self) -> Result<SignInLink, ClientError> {
        let (status, body) = self.send("POST", SignInLink::PATH, &[], Bytes::new()).await?;
        if let Ok(link) = serde_json::from_slice(&body) {
            return Ok(link);
        }
        let error: Value = serde_json::from_slice(&body).unwrap_or_default();
        Err(match error["message"].as_str().map(str::to_owned) {
            None => ClientError::NotAdmin { url: self.url().to_owned(), status },
            // An older console takes the request for a forged one.
            Some(message) if message.contains("x-hayloft-console") => {
                ClientError::OldGateway { url: self.url().to_owned(), endpoint: SignInLink::PATH }
            }
            Some(message) if status == StatusCode::FORBIDDEN => self.forbidden(message),
            Some(message) => ClientError::Refused { status, code: status.to_string(), message },
        })
    }

    fn forbidden(&self, message: String) -> ClientError {
        match self.missing_token_reason.clone() {
            Some(reason) => ClientError::NoToken { reason },
            None => ClientError::Forbidden { message },
        }
    }

    /// Calls a GET endpoint.
    pub async fn get(&self, endpoint: Endpoint, query: &[(&str, &str)]) -> Result<Value, ClientError> {
        self.call(endpoint, query, Bytes::new()).await
    }

    /// Calls a POST endpoint with a JSON body.
    pub async fn post(
        &self,
        endpoint: Endpoint,
        query: &[(&str, &str)],
        body: &impl Serialize,
    ) -> Result<Value, ClientError> {
        let body = serde_json::to_vec(body).map_err(|error| ClientError::InvalidJson {
            endpoint: endpoint.name(),
            reason: error.to_string(),
        })?;
        self.call(endpoint, query, body.into()).await.inspect(|json| self.warnings.record(endpoint, json))
    }

    /// As [`Client::get`], and also parses the response.
    pub async fn get_as<T: DeserializeOwned>(&self, endpoint: Endpoint, query: &[(&str, &str)]) -> Parsed<T> {
        let json = self.get(endpoint, query).await?;
        read(endpoint, &json).map(|parsed| (json, parsed))
    }

    /// As [`Client::post`], and also parses the response.
    pub async fn post_as<T: DeserializeOwned>(
        &self,
        endpoint: Endpoint,
        query: &[(&str, &str)],
        body: &impl Serialize,
    ) -> Parsed<T> {
        let json = self.post(endpoint, query, body).await?;
        read(endpoint, &json).map(|parsed| (json, parsed))
    }

    /// As [`Client::post_as`], with the owner's signature. `node` is the only query parameter.
    pub(crate) async fn post_as_owner<T: DeserializeOwned>(
        &self,
        owner: &consent::Owner,
        (endpoint, node): (Endpoint, Option<&str>),
        body: &impl Serialize,
    ) -> anyhow::Result<(Value, T)> {
        let request = consent::Request { endpoint: endpoint.name(), node, body: &serde_json::to_vec(body)? };
        let consent = hex::encode(owner.consent(request, Env::real().wall_millis()));
        let query: Vec<_> =
            node.map(|node| ("node", node)).into_iter().chain([("consent", &*consent)]).collect();
        Ok(self.post_as(endpoint, &query, body).await?)
    }

    async fn call(
        &self,
        endpoint: Endpoint,
        query: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Value, ClientError> {
        let (status, response_body) = self.send(endpoint.method(), &endpoint.path(), query, body).await?;
        let not_admin = |_: serde_json::Error| ClientError::NotAdmin { url: self.url().to_owned(), status };
        if status.is_success() {
            if response_body.is_empty() {
                return Ok(Value::Null);
            }
            return serde_json::from_slice(&response_body).map_err(not_admin);
        }
        let error: ErrorBody = serde_json::from_slice(&response_body).map_err(not_admin)?;
        if status == StatusCode::FORBIDDEN {
            return Err(self.forbidden(error.message));
        }
        // Match on the message, because released gateways have no error code for an unknown endpoint.
        if error.message == format!("there is no endpoint {}", endpoint.path()) {
            return Err(ClientError::OldGateway { url: self.url().to_owned(), endpoint: endpoint.name() });
        }
        Err(ClientError::Refused { status, code: error.code, message: error.message })
    }

    async fn send(
        &self,
        method: &str,
        path: &str,
        query: &[(&str, &str)],
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), ClientError> {
        let mut request = self.http.request(method, path, query);
        if let Some(value) = &self.authorization {
            request = request.header(AUTHORIZATION, value.clone());
        }
        if !body.is_empty() {
            request = request.header(CONTENT_TYPE, "application/json");
        }
        let response = self.http.send(self.http.build(request, body)?, self.limits).await?;
        Ok((response.status(), response.into_body()))
    }
}

/// Calls that several commands make.
impl Client {
    pub(crate) async fn status(&self) -> Result<ClusterStatus, ClientError> {
        Ok(self.get_as(Endpoint::GetClusterStatus, &[]).await?.1)
    }

    pub(crate) async fn cluster_health(&self) -> Result<ClusterHealth, ClientError> {
        Ok(self.get_as(Endpoint::GetClusterHealth, &[]).await?.1)
    }

    pub(crate) async fn roster(&self) -> Result<RosterInfo, ClientError> {
        Ok(self.get_as(Endpoint::GetRoster, &[]).await?.1)
    }

    pub(crate) async fn bucket_named(&self, name: &str) -> Result<BucketInfo, ClientError> {
        Ok(self.get_as(Endpoint::GetBucketInfo, &[("globalAlias", name)]).await?.1)
    }

    pub(crate) async fn create_bucket(&self, name: &str) -> Result<BucketInfo, ClientError> {
        let body = CreateBucket { global_alias: Some(name.to_owned()), ..CreateBucket::default() };
        Ok(self.post_as(Endpoint::CreateBucket, &[], &body).await?.1)
    }

    pub(crate) async fn update_bucket(&self, id: BucketId, change: &UpdateBucket) -> Result<(), ClientError> {
        self.post(Endpoint::UpdateBucket, &[("id", &id.to_string())], change).await.map(drop)
    }

    pub(crate) async fn put_setting(
        &self,
        id: BucketId,
        name: &str,
        value: Value,
    ) -> Result<(), ClientError> {
        let settings = [(name.to_owned(), value)].into();
        self.update_bucket(id, &UpdateBucket { settings, ..UpdateBucket::default() }).await
    }

    pub(crate) async fn allow(
        &self,
        bucket_id: BucketId,
        key: &str,
        permissions: BucketPermissions,
    ) -> Result<(), ClientError> {
        let body = BucketKeyPermissions { bucket_id, access_key_id: key.to_owned(), permissions };
        self.post(Endpoint::AllowBucketKey, &[], &body).await.map(drop)
    }

    /// Creates a key that can read and write the bucket, but not change its settings.
    pub(crate) async fn create_bucket_key(&self, name: &str, bucket: BucketId) -> Parsed<KeyInfo> {
        let settings = KeySettings { name: Some(name.to_owned()), ..KeySettings::default() };
        let (json, key) = self.post_as::<KeyInfo>(Endpoint::CreateKey, &[], &settings).await?;
        let permissions = BucketPermissions { read: true, write: true, owner: false };
        self.allow(bucket, &key.access_key_id, permissions).await?;
        Ok((json, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    /// A client of a server that answers one request with `response_body`, and a future that returns the received request.
    async fn serve_once(status: &str, response_body: &str) -> (Client, impl Future<Output = String>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let response_body =
            format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{response_body}", response_body.len());
        let serve = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut buffer = [0; 4096];
            let n = stream.read(&mut buffer).await.unwrap();
            stream.write_all(response_body.as_bytes()).await.unwrap();
            String::from_utf8_lossy(&buffer[..n]).into_owned()
        };
        (Client::new(&url, Some(&Secret::new("tok")), None).unwrap(), serve)
    }

    #[tokio::test]
    async fn a_call_sends_token_and_query_and_reads_json() {
        let (client, serve) = serve_once("200 OK", "[]").await;
        let query = [("search", "a b&c"), ("showSecretKey", "true")];
        let (response_body, request) = tokio::join!(client.get(Endpoint::GetKeyInfo, &query), serve);
        assert_eq!(response_body.unwrap(), serde_json::json!([]));
        assert!(
            request.starts_with("GET /v2/GetKeyInfo?search=a%20b%26c&showSecretKey=true HTTP/1.1\r\n"),
            "{request}"
        );
        assert!(request.contains("authorization: Bearer tok\r\n"), "{request}");
    }

    #[tokio::test]
    async fn refusals_carry_the_gateways_message() {
        let body = r#"{"code":"NoSuchBucket","message":"no bucket is named x","region":"r","path":"/"}"#;
        let (client, serve) = serve_once("404 Not Found", body).await;
        let (response_body, _) = tokio::join!(client.get(Endpoint::GetBucketInfo, &[]), serve);
        let error = response_body.unwrap_err();
        assert!(error.is_not_found());
        assert_eq!(error.to_string(), "no bucket is named x (NoSuchBucket)");
        let (client, serve) = serve_once("403 Forbidden", body).await;
        let (response_body, _) = tokio::join!(client.get(Endpoint::GetBucketInfo, &[]), serve);
        assert!(matches!(response_body.unwrap_err(), ClientError::Forbidden { .. }));
        let (client, serve) = serve_once("404 Not Found", "<html>").await;
        let (response_body, _) = tokio::join!(client.get(Endpoint::GetBucketInfo, &[]), serve);
        assert!(response_body.unwrap_err().to_string().contains("is it the right port?"));
        let body = body.replace("no bucket is named x", "there is no endpoint /v2/GetEncryption");
        let (client, serve) = serve_once("400 Bad Request", &body).await;
        let (response_body, _) = tokio::join!(client.get(Endpoint::GetEncryption, &[]), serve);
        assert!(matches!(response_body.unwrap_err(), ClientError::OldGateway { .. }));
    }

    #[tokio::test]
    async fn invalid_and_unreachable_addresses_are_reported() {
        for url in ["ftp://a:1", "a:1", "http://", "http://a:1/v2", ""] {
            assert!(
                matches!(Client::new(url, None, None), Err(ClientError::Setup(SetupError::Url(_)))),
                "{url}"
            );
        }
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        drop(listener);
        let error = Client::new(&url, None, None).unwrap().health().await.unwrap_err().to_string();
        assert!(error.contains("Check that the gateway is running") && error.contains("refused"), "{error}");
    }
}
