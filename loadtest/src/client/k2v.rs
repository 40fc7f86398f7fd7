//! A small K2V client. Like the S3 client, it reuses connections and never retries, and it shares that client's signing code.

use super::sign::{Credentials, Signable, authorization, encode_path, encode_query, sha256_hex};
use super::{Error, Settings, amz_date, pair};
use bytes::Bytes;
use hayloft_common::env::Env;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::Value;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const TOKEN: &str = "x-garage-causality-token";
/// Longest wait of a poll, in seconds.
const POLL_SECS: u64 = 30;

type Connection = SendRequest<Full<Bytes>>;

/// A client bound to one bucket; cheap to clone.
#[derive(Clone)]
pub struct K2v {
    shared: Arc<Shared>,
    pinned_endpoint: Option<usize>,
}

struct Shared {
    env: Env,
    /// Each endpoint's `host:port` and idle connections.
    endpoints: Vec<(String, Mutex<Vec<Connection>>)>,
    credentials: Credentials,
    bucket: String,
    timeout: Duration,
    next: AtomicUsize,
}

/// A response that was read to its end.
pub struct Item {
    pub status: u16,
    /// The causality token, where there is one.
    pub token: Option<String>,
    pub body: Bytes,
}

fn host_of(url: &str) -> Result<String, Error> {
    let host = url.strip_prefix("http://").map(|rest| rest.trim_end_matches('/'));
    host.filter(|host| host.contains(':') && !host.contains('/'))
        .map(str::to_owned)
        .ok_or_else(|| Error::Request(format!("K2V endpoint `{url}`: write http://HOST:PORT (no TLS here)")))
}

impl K2v {
    /// Creates a client that connects lazily. `settings.endpoints` must be K2V endpoints.
    pub fn new(env: Env, settings: &Settings) -> Result<Self, Error> {
        let hosts: Vec<String> =
            settings.endpoints.iter().map(|url| host_of(url)).collect::<Result<_, _>>()?;
        if hosts.is_empty() {
            return Err(Error::Request("no K2V endpoint is known".into()));
        }
        let shared = Shared {
            env,
            endpoints: hosts.into_iter().map(|host| (host, Mutex::default())).collect(),
            credentials: settings.credentials("k2v"),
            bucket: settings.bucket.clone(),
            timeout: settings.timeout,
            next: AtomicUsize::new(0),
        };
        Ok(Self { shared: Arc::new(shared), pinned_endpoint: None })
    }

    /// The same client, pinned to endpoint `index` (modulo their number).
    pub fn pinned(&self, index: usize) -> Self {
        Self { pinned_endpoint: Some(index % self.shared.endpoints.len()), ..self.clone() }
    }

    async fn connect(&self, host: &str) -> Result<Connection, Error> {
        let env = &self.shared.env;
        let failed = |source| Error::Connect { endpoint: host.to_owned(), source };
        let stream = env.net.dial(host).await.map_err(failed)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| failed(std::io::Error::other(error)))?;
        env.spawn("k2v-connection", async move {
            // The pending request receives any connection error.
            let _ = connection.await;
        });
        Ok(sender)
    }

    /// Sends a request for `partition`, or for the bucket if it is `None`. A status of 400 or above is an error.
    pub async fn send(
        &self,
        method: &str,
        partition: Option<&str>,
        query: &[(String, String)],
        token: Option<&str>,
        body: Vec<u8>,
    ) -> Result<Item, Error> {
        let Shared { env, endpoints, credentials, bucket, timeout, next } = &*self.shared;
        let index =
            self.pinned_endpoint.unwrap_or_else(|| next.fetch_add(1, Ordering::Relaxed) % endpoints.len());
        let (host, idle) = &endpoints[index];
        let path = match partition {
            Some(partition) => encode_path(&format!("/{bucket}/{partition}")),
            None => format!("/{bucket}"),
        };
        let date = amz_date(i64::try_from(env.wall_micros()).unwrap_or(i64::MAX))?;
        let hash = sha256_hex(&body);
        let mut headers =
            vec![pair("host", host), pair("x-amz-date", &date), pair("x-amz-content-sha256", &hash)];
        headers.extend(token.map(|token| pair(TOKEN, token)));
        let signable = Signable { method, path: &path, query, headers: &headers, payload_hash: &hash };
        let signature = authorization(&signable, credentials, &date);
        let uri = format!("{path}?{}", encode_query(query));
        let mut request = Request::builder().method(method).uri(uri).header("authorization", signature);
        for (name, value) in &headers {
            request = request.header(name, value);
        }
        let request =
            request.body(Full::new(body.into())).map_err(|error| Error::Request(error.to_string()))?;
        let work = async {
            let free = { idle.lock().pop() };
            let mut connection = match free.filter(SendRequest::is_ready) {
                Some(connection) => connection,
                None => self.connect(host).await?,
            };
            let broken = |source| Error::Transport { endpoint: host.clone(), source };
            let reply = connection.send_request(request).await.map_err(broken)?;
            let status = reply.status().as_u16();
            let token = reply.headers().get(TOKEN).and_then(|token| token.to_str().ok()).map(str::to_owned);
            let body = reply.into_body().collect().await.map_err(broken)?.to_bytes();
            idle.lock().push(connection);
            Ok(Item { status, token, body })
        };
        let after = *timeout;
        let reply = tokio::time::timeout(after, work)
            .await
            .unwrap_or_else(|_| Err(Error::TimedOut { endpoint: host.clone(), after }))?;
        if reply.status < 400 {
            return Ok(reply);
        }
        let error: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
        let text = |field: &str| error[field].as_str().unwrap_or_default().to_owned();
        Err(Error::Service { status: reply.status, code: text("code"), message: text("message") })
    }

    /// Writes an item, superseding the values that `token` covers.
    pub async fn insert(
        &self,
        partition: &str,
        sort: &str,
        token: Option<&str>,
        value: Vec<u8>,
    ) -> Result<(), Error> {
        self.send("PUT", Some(partition), &[pair("sort_key", sort)], token, value).await.map(|_| ())
    }

    /// Reads an item that has a value.
    pub async fn read(&self, partition: &str, sort: &str) -> Result<Item, Error> {
        let reply = self.send("GET", Some(partition), &[pair("sort_key", sort)], None, Vec::new()).await?;
        if reply.status == 200 {
            Ok(reply)
        } else {
            Err(Error::Malformed(format!("status {}", reply.status)))
        }
    }

    /// Waits until an item has changed since `token`, and returns the new token.
    pub async fn poll(&self, partition: &str, sort: &str, token: &str) -> Result<String, Error> {
        let query = [pair("sort_key", sort), pair("causality_token", token), pair("timeout", POLL_SECS)];
        match self.send("GET", Some(partition), &query, None, Vec::new()).await? {
            Item { status: 200, token: Some(token), .. } => Ok(token),
            other => Err(Error::WrongContent(format!("a poll was answered with {}", other.status))),
        }
    }

    /// Reads the first `limit` items of a partition, and returns their number.
    pub async fn range(&self, partition: &str, limit: u32) -> Result<usize, Error> {
        let search = serde_json::json!([{ "partitionKey": partition, "limit": limit }]);
        let reply =
            self.send("POST", None, &[pair("search", "")], None, search.to_string().into_bytes()).await?;
        let found: Value =
            serde_json::from_slice(&reply.body).map_err(|error| Error::Malformed(error.to_string()))?;
        let items = found[0]["items"].as_array();
        items.map(Vec::len).ok_or_else(|| Error::Malformed("a search without items".into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http_urls_are_accepted() {
        assert_eq!(host_of("http://127.0.0.1:3904/").unwrap(), "127.0.0.1:3904");
        assert!(host_of("https://a:1").is_err() && host_of("127.0.0.1:3904").is_err());
    }
}
