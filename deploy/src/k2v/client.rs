//! A small client of the K2V interface: signature version 4, one connection a request, no retries.

use bytes::Bytes;
use hayloft_common::config::Secret;
use hayloft_common::env::{BoxStream, Env};
use hayloft_proto::admin::ErrorBody;
use hmac::{Hmac, KeyInit as _, Mac as _};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls_pki_types::ServerName;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::TlsConnector;

/// Largest answer that is read, in bytes.
const MAX_ANSWER: usize = 256 << 20;
/// Longest wait for an answer, besides what a poll waits.
const TIMEOUT: Duration = Duration::from_secs(30);
/// What stays as it is in a path or query.
const PLAIN: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
/// The header of causality tokens.
const TOKEN: &str = "x-garage-causality-token";

/// How to reach a K2V interface, and as whom.
#[derive(Clone, Debug)]
pub struct Access {
    /// `http[s]://HOST[:PORT]`.
    pub endpoint: String,
    pub region: String,
    pub access_key: String,
    pub secret_key: Secret,
    pub bucket: String,
}

/// See the module's head.
pub struct K2vClient {
    env: Env,
    access: Access,
    /// Value of the `Host` header.
    host: String,
    dial: String,
    tls: Option<(TlsConnector, ServerName<'static>)>,
}

/// A request before it is signed.
#[derive(Default)]
pub struct Call<'a> {
    pub method: &'a str,
    /// `None`: the bucket.
    pub partition_key: Option<&'a str>,
    pub query: Vec<(&'a str, &'a str)>,
    pub token: Option<&'a str>,
    pub body: Vec<u8>,
    /// What the answer may take longer.
    pub wait: Duration,
}

/// An answer that is no error.
pub struct Answer {
    pub status: StatusCode,
    pub token: Option<String>,
    pub body: Bytes,
}

/// Why a call failed, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum K2vClientError {
    #[error("`{0}` is not a valid K2V API address: use http[s]://HOST[:PORT]")]
    Url(String),
    #[error("cannot reach the K2V API at {url}: {reason}. Is `[k2v_api]` in the gateway's configuration?")]
    Unreachable { url: String, reason: String },
    #[error("the request to the K2V API at {url} timed out; a write may still have been applied")]
    Timeout { url: String },
    #[error("{message} ({code})")]
    Refused { status: StatusCode, code: String, message: String },
    #[error("{url} answered {status} with a response that is not from the K2V API: is it the right port?")]
    NotK2v { url: String, status: StatusCode },
}

impl K2vClientError {
    /// Whether there is no such item.
    pub fn is_no_item(&self) -> bool {
        matches!(self, Self::Refused { code, .. } if code == "NoSuchKey")
    }
}

impl Answer {
    /// The body as JSON.
    pub fn json(&self, url: &str) -> Result<Value, K2vClientError> {
        serde_json::from_slice(&self.body)
            .map_err(|_| K2vClientError::NotK2v { url: url.to_owned(), status: self.status })
    }
}

fn hmac(key: &[u8], message: &str) -> Vec<u8> {
    // HMAC takes keys of any length; the empty result could only come from a broken library, and signs nothing.
    Hmac::<Sha256>::new_from_slice(key)
        .map(|mac| mac.chain_update(message.as_bytes()).finalize().into_bytes().to_vec())
        .unwrap_or_default()
}

fn encode(text: &str) -> String {
    utf8_percent_encode(text, PLAIN).to_string()
}

/// Path and query as they are sent and signed.
fn target(bucket: &str, call: &Call<'_>) -> (String, String) {
    let mut path = format!("/{}", encode(bucket));
    if let Some(key) = call.partition_key {
        path.push('/');
        path.push_str(&encode(key));
    }
    let mut pairs: Vec<(String, String)> =
        call.query.iter().map(|(name, value)| (encode(name), encode(value))).collect();
    pairs.sort();
    let pairs: Vec<String> = pairs.into_iter().map(|(name, value)| format!("{name}={value}")).collect();
    (path, pairs.join("&"))
}

/// The headers that sign a request (signature version 4, "Signature Calculations for the Authorization Header" in the S3
/// API reference; the service is `k2v`). `date` is `YYYYMMDD'T'HHMMSS'Z'`.
fn sign(access: &Access, host: &str, call: &Call<'_>, date: &str) -> Vec<(&'static str, String)> {
    let (path, query) = target(&access.bucket, call);
    let hash = hex::encode(Sha256::digest(&call.body));
    let mut headers = vec![
        ("host", host.to_owned()),
        ("x-amz-content-sha256", hash.clone()),
        ("x-amz-date", date.to_owned()),
    ];
    if let Some(token) = call.token {
        headers.push((TOKEN, token.to_owned()));
    }
    headers.sort_unstable();
    let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let mut canonical = format!("{}\n{path}\n{query}\n", call.method);
    for (name, value) in &headers {
        // Writing to a string cannot fail.
        let _ = writeln!(canonical, "{name}:{value}");
    }
    let _ = write!(canonical, "\n{names}\n{hash}");
    let day = date.get(..8).unwrap_or(date);
    let scope = format!("{day}/{}/k2v/aws4_request", access.region);
    let to_sign =
        format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", hex::encode(Sha256::digest(canonical.as_bytes())));
    let mut key = hmac(format!("AWS4{}", access.secret_key.expose()).as_bytes(), day);
    for part in [access.region.as_str(), "k2v", "aws4_request"] {
        key = hmac(&key, part);
    }
    let signature = hex::encode(hmac(&key, &to_sign));
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={signature}",
        access.access_key
    );
    headers.push(("authorization", authorization));
    headers
}

/// Trusts the system's certificates.
fn connector() -> Result<TlsConnector, rustls::Error> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in rustls_native_certs::load_native_certs().certs {
        // The system's store may hold certificates that rustls does not understand: those stay untrusted.
        let _ = roots.add(certificate);
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

impl K2vClient {
    pub fn new(env: Env, access: Access) -> Result<Self, K2vClientError> {
        let bad = || K2vClientError::Url(access.endpoint.clone());
        let uri: Uri = access.endpoint.trim_end_matches('/').parse().map_err(|_| bad())?;
        let authority = uri.authority().filter(|_| uri.path() == "/").ok_or_else(bad)?;
        let (tls, port) = match uri.scheme_str() {
            Some("http") => (None, 80),
            Some("https") => {
                let name = authority.host().trim_matches(['[', ']']).to_owned();
                let name = ServerName::try_from(name).map_err(|_| bad())?;
                (Some((connector().map_err(|_| bad())?, name)), 443)
            }
            _ => return Err(bad()),
        };
        Ok(Self {
            host: authority.as_str().to_owned(),
            dial: format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(port)),
            env,
            tls,
            access,
        })
    }

    pub fn url(&self) -> &str {
        &self.access.endpoint
    }

    /// Sends a call. An answer of 400 or more is an error.
    pub async fn send(&self, call: Call<'_>) -> Result<Answer, K2vClientError> {
        let timeout = TIMEOUT + call.wait;
        let timed_out = |_| K2vClientError::Timeout { url: self.url().to_owned() };
        let answer = tokio::time::timeout(timeout, self.exchange(call)).await.map_err(timed_out)??;
        if answer.status.as_u16() < 400 {
            return Ok(answer);
        }
        match serde_json::from_slice::<ErrorBody>(&answer.body) {
            Ok(error) => {
                let ErrorBody { code, message, .. } = error;
                Err(K2vClientError::Refused { status: answer.status, code, message })
            }
            Err(_) => Err(K2vClientError::NotK2v { url: self.url().to_owned(), status: answer.status }),
        }
    }

    async fn exchange(&self, call: Call<'_>) -> Result<Answer, K2vClientError> {
        let unreachable = |error: &dyn std::fmt::Display| K2vClientError::Unreachable {
            url: self.url().to_owned(),
            reason: error.to_string(),
        };
        let stream = self.env.net.dial(&self.dial).await.map_err(|e| unreachable(&e))?;
        let stream: BoxStream = match &self.tls {
            None => stream,
            Some((tls, name)) => {
                Box::new(tls.connect(name.clone(), stream).await.map_err(|e| unreachable(&e))?)
            }
        };
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(|e| unreachable(&e))?;
        let task = self.env.spawn("k2v connection", async move {
            // Its error reaches whoever waits for the answer.
            let _ = connection.await;
        });
        let request = self.request(call).map_err(|e| unreachable(&e))?;
        let answer = sender.send_request(request).await.map_err(|e| unreachable(&e))?;
        let status = answer.status();
        let token = answer.headers().get(TOKEN).and_then(|token| token.to_str().ok()).map(str::to_owned);
        let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await;
        let body = body.map_err(|e| unreachable(&e))?.to_bytes();
        drop(task);
        Ok(Answer { status, token, body })
    }

    fn request(&self, call: Call<'_>) -> anyhow::Result<Request<Full<Bytes>>> {
        let now = jiff::Timestamp::from_microsecond(i64::try_from(self.env.wall_micros())?)?;
        let date = now.strftime("%Y%m%dT%H%M%SZ").to_string();
        let (path, query) = target(&self.access.bucket, &call);
        let mut request = Request::builder().method(call.method).uri(format!("{path}?{query}"));
        for (name, value) in sign(&self.access, &self.host, &call, &date) {
            request = request.header(name, value);
        }
        Ok(request.body(Full::new(call.body.into()))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_encoded_and_the_query_is_sorted() {
        let call = Call {
            partition_key: Some("a/b ü"),
            query: vec![("sort_key", "x&y"), ("causality_token", "t")],
            ..Call::default()
        };
        let (path, query) = target("bucket", &call);
        assert_eq!(
            (path.as_str(), query.as_str()),
            ("/bucket/a%2Fb%20%C3%BC", "causality_token=t&sort_key=x%26y")
        );
        assert_eq!(target("bucket", &Call::default()), ("/bucket".into(), String::new()));
        assert_eq!(target("bucket", &Call { partition_key: Some(""), ..Call::default() }).0, "/bucket/");
    }

    #[test]
    fn addresses_that_cannot_be_used_are_told() {
        let access = |endpoint: &str| Access {
            endpoint: endpoint.into(),
            region: "r".into(),
            access_key: "k".into(),
            secret_key: Secret::new("s"),
            bucket: "b".into(),
        };
        for bad in ["", "a:1", "ftp://a", "http://a/b"] {
            assert!(matches!(K2vClient::new(Env::real(), access(bad)), Err(K2vClientError::Url(_))), "{bad}");
        }
        assert!(K2vClient::new(Env::real(), access("http://127.0.0.1:3904/")).is_ok());
    }
}
