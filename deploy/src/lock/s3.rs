//! The object of a lock, over S3: two requests, GET and a conditional PUT, signed with version 4.
//!
//! Each request has a connection of its own and a time limit; nothing is repeated here, so that it is known what may have
//! been done.

use super::holder::{LockError, Object, Wrote};
use super::state::{LockState, Replaces, Seen};
use bytes::Bytes;
use hayloft_common::config::Secret;
use hayloft_common::env::{BoxStream, Env};
use hmac::{Hmac, KeyInit as _, Mac as _};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use sha2::{Digest as _, Sha256};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::TlsConnector;

/// Largest answer that is read, in bytes.
const MAX_ANSWER: usize = 1 << 20;
/// What stays as it is in a path.
const PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');

/// How to reach an S3 service, and as whom.
#[derive(Clone, Debug)]
pub struct Access {
    /// `http[s]://HOST[:PORT]`.
    pub endpoint: String,
    pub region: String,
    pub access_key: String,
    pub secret_key: Secret,
}

/// See the module's head.
pub struct S3Object {
    env: Env,
    access: Access,
    /// Value of the `Host` header.
    host: String,
    dial: String,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    /// Encoded: `/bucket/key`.
    path: String,
    timeout: Duration,
}

fn hmac(key: &[u8], message: &str) -> Vec<u8> {
    // HMAC takes keys of any length; the empty result could only come from a broken library, and signs nothing.
    Hmac::<Sha256>::new_from_slice(key)
        .map(|mac| mac.chain_update(message.as_bytes()).finalize().into_bytes().to_vec())
        .unwrap_or_default()
}

/// The headers that sign a request without a query (signature version 4, "Signature Calculations for the Authorization
/// Header" in the S3 API reference). `date` is `YYYYMMDD'T'HHMMSS'Z'`.
fn sign(
    access: &Access,
    method: &str,
    host: &str,
    path: &str,
    body: &[u8],
    date: &str,
) -> [(&'static str, String); 4] {
    let hash = hex::encode(Sha256::digest(body));
    let names = "host;x-amz-content-sha256;x-amz-date";
    let canonical = format!(
        "{method}\n{path}\n\nhost:{host}\nx-amz-content-sha256:{hash}\nx-amz-date:{date}\n\n{names}\n{hash}"
    );
    let day = date.get(..8).unwrap_or(date);
    let scope = format!("{day}/{}/s3/aws4_request", access.region);
    let to_sign =
        format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{}", hex::encode(Sha256::digest(canonical.as_bytes())));
    let mut key = hmac(format!("AWS4{}", access.secret_key.expose()).as_bytes(), day);
    for part in [access.region.as_str(), "s3", "aws4_request"] {
        key = hmac(&key, part);
    }
    let signature = hex::encode(hmac(&key, &to_sign));
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={signature}",
        access.access_key
    );
    [
        ("host", host.to_owned()),
        ("x-amz-content-sha256", hash),
        ("x-amz-date", date.to_owned()),
        ("authorization", authorization),
    ]
}

/// Trusts the system's certificates, and those in `ca_file`.
fn connector(ca_file: Option<&Path>) -> anyhow::Result<TlsConnector> {
    let mut roots = rustls::RootCertStore::empty();
    if let Some(path) = ca_file {
        for certificate in CertificateDer::pem_file_iter(path)? {
            roots.add(certificate?)?;
        }
    }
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

impl S3Object {
    /// The object `key` of `bucket`. Requests may take as long as `timeout`.
    pub fn new(
        env: Env,
        access: Access,
        ca_file: Option<&Path>,
        (bucket, key): (&str, &str),
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let bad =
            || anyhow::anyhow!("`{}` is not an S3 endpoint: write http[s]://HOST[:PORT]", access.endpoint);
        let uri: Uri = access.endpoint.trim_end_matches('/').parse().map_err(|_| bad())?;
        let authority = uri.authority().filter(|_| uri.path() == "/").ok_or_else(bad)?;
        let (tls, port) = match uri.scheme_str() {
            Some("http") => (None, 80),
            Some("https") => {
                let name = authority.host().trim_matches(['[', ']']).to_owned();
                (Some((connector(ca_file)?, ServerName::try_from(name).map_err(|_| bad())?)), 443)
            }
            _ => return Err(bad()),
        };
        Ok(Self {
            host: authority.as_str().to_owned(),
            dial: format!("{}:{}", authority.host(), authority.port_u16().unwrap_or(port)),
            path: format!("/{bucket}/{}", utf8_percent_encode(key, PATH)),
            env,
            access,
            tls,
            timeout,
        })
    }

    /// Reads the object, or writes it whatever is there; the error says what went wrong.
    pub(crate) async fn touch(&self, body: Option<Vec<u8>>) -> Result<(), String> {
        let (method, body) = match body {
            Some(body) => ("PUT", body),
            None => ("GET", Vec::new()),
        };
        let (status, _, answer) = self.send(method, None, body).await.map_err(|failed| failed.why)?;
        if status.is_success() { Ok(()) } else { Err(refused(status, &answer).to_string()) }
    }

    /// Deletes the object.
    pub(crate) async fn delete(&self) -> Result<(), String> {
        self.send("DELETE", None, Vec::new()).await.map(drop).map_err(|failed| failed.why)
    }

    /// Sends a request and reads the answer. The error says whether any of it was sent.
    async fn send(
        &self,
        method: &str,
        condition: Option<(&'static str, &str)>,
        body: Vec<u8>,
    ) -> Result<(StatusCode, Option<String>, Bytes), Failed> {
        let exchange = async {
            let unsent = |error: &dyn std::fmt::Display| Failed {
                sent: false,
                why: format!("cannot reach {}: {error}", self.access.endpoint),
            };
            let stream = self.env.net.dial(&self.dial).await.map_err(|e| unsent(&e))?;
            let stream: BoxStream = match &self.tls {
                None => stream,
                Some((tls, name)) => {
                    Box::new(tls.connect(name.clone(), stream).await.map_err(|e| unsent(&e))?)
                }
            };
            let (mut sender, connection) =
                http1::handshake(TokioIo::new(stream)).await.map_err(|e| unsent(&e))?;
            let task = self.env.spawn("s3 connection", async move {
                // Its error reaches whoever waits for the answer.
                let _ = connection.await;
            });
            let request = self.request(method, condition, body).map_err(|e| unsent(&e))?;
            let broken = |error: &dyn std::fmt::Display| Failed {
                sent: true,
                why: format!("no answer from {}: {error}", self.access.endpoint),
            };
            let answer: Response<_> = sender.send_request(request).await.map_err(|e| broken(&e))?;
            let status = answer.status();
            let etag = answer.headers().get("etag").and_then(|e| e.to_str().ok()).map(str::to_owned);
            let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await;
            let body = body.map_err(|e| broken(&e))?.to_bytes();
            drop(task);
            Ok((status, etag, body))
        };
        tokio::time::timeout(self.timeout, exchange).await.unwrap_or_else(|_| {
            let why = format!("no answer from {} within {:?}", self.access.endpoint, self.timeout);
            Err(Failed { sent: true, why })
        })
    }

    fn request(
        &self,
        method: &str,
        condition: Option<(&'static str, &str)>,
        body: Vec<u8>,
    ) -> anyhow::Result<Request<Full<Bytes>>> {
        let now = jiff::Timestamp::from_microsecond(i64::try_from(self.env.wall_micros())?)?;
        let date = now.strftime("%Y%m%dT%H%M%SZ").to_string();
        let mut request = Request::builder().method(method).uri(&self.path);
        for (name, value) in sign(&self.access, method, &self.host, &self.path, &body, &date) {
            request = request.header(name, value);
        }
        if let Some((name, value)) = condition {
            request = request.header(name, value).header("content-type", "application/json");
        }
        Ok(request.body(Full::new(body.into()))?)
    }
}

/// A request that got no answer.
struct Failed {
    sent: bool,
    why: String,
}

/// The text between `<Code>` and `</Code>`, and that of the message.
fn code_of(body: &[u8]) -> (String, String) {
    let text = String::from_utf8_lossy(body);
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once(&format!("</{name}>"))?.0.to_owned())
    };
    (element("Code").unwrap_or_default(), element("Message").unwrap_or_default())
}

/// An answer that is neither success nor a condition that failed.
fn refused(status: StatusCode, body: &[u8]) -> LockError {
    let (code, message) = code_of(body);
    let text = format!("{} {code}: {message}", status.as_u16());
    if status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED
        || status == StatusCode::REQUEST_TIMEOUT
    {
        return LockError::Unavailable(text);
    }
    LockError::Refused(text)
}

impl Object for S3Object {
    async fn get(&self) -> Result<Option<Seen>, LockError> {
        let answer = self.send("GET", None, Vec::new()).await;
        let (status, etag, body) = answer.map_err(|failed| LockError::Unavailable(failed.why))?;
        match status {
            StatusCode::OK => {
                let etag = etag.ok_or_else(|| LockError::Unavailable("the response has no ETag".into()))?;
                Ok(Some(Seen { etag, state: LockState::parse(&body)? }))
            }
            StatusCode::NOT_FOUND if code_of(&body).0 == "NoSuchKey" => Ok(None),
            status => Err(refused(status, &body)),
        }
    }

    async fn put(&self, replaces: &Replaces, state: &LockState) -> Result<Wrote, LockError> {
        let condition = match replaces {
            Replaces::Nothing => ("if-none-match", "*"),
            Replaces::Etag(etag) => ("if-match", etag.as_str()),
        };
        let body = serde_json::to_vec(state).map_err(|e| LockError::Refused(e.to_string()))?;
        let (status, etag, body) = match self.send("PUT", Some(condition), body).await {
            Ok(answer) => answer,
            Err(Failed { sent: false, why }) => return Err(LockError::Unavailable(why)),
            Err(Failed { sent: true, why }) => return Ok(Wrote::Unknown(why)),
        };
        match (status, etag) {
            (StatusCode::OK, Some(etag)) => Ok(Wrote::Written(etag)),
            (StatusCode::PRECONDITION_FAILED | StatusCode::CONFLICT, _) => Ok(Wrote::Refused),
            (StatusCode::NOT_FOUND, _) if code_of(&body).0 == "NoSuchKey" => Ok(Wrote::Refused),
            (status, _) => match refused(status, &body) {
                LockError::Unavailable(why) => Ok(Wrote::Unknown(why)),
                error => Err(error),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    fn access(endpoint: &str) -> Access {
        Access {
            endpoint: endpoint.into(),
            region: "us-east-1".into(),
            access_key: "AKIAIOSFODNN7EXAMPLE".into(),
            secret_key: Secret::new("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY"),
        }
    }

    /// Its answer to `ask`, of a server that answers one request with `answer`; and the request.
    async fn one_answer<T>(
        answer: &str,
        ask: impl AsyncFnOnce(S3Object) -> Result<T, LockError>,
    ) -> (Result<T, LockError>, String) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let access = access(&format!("http://{}", listener.local_addr().unwrap()));
        let at = ("locks", "a b/c");
        let object = S3Object::new(Env::real(), access, None, at, Duration::from_secs(10)).unwrap();
        let serve = async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut seen = String::new();
            while !(seen.ends_with('}') || seen.starts_with("GET") && seen.ends_with("\r\n\r\n")) {
                let mut buffer = [0; 4096];
                let n = stream.read(&mut buffer).await.unwrap();
                seen.push_str(&String::from_utf8_lossy(&buffer[..n]));
            }
            stream.write_all(answer.as_bytes()).await.unwrap();
            seen
        };
        tokio::join!(ask(object), serve)
    }

    fn answer(status: &str, headers: &str, body: &str) -> String {
        format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n{headers}\r\n{body}", body.len())
    }

    #[test]
    fn requests_are_signed_as_aws_has_it() {
        // As botocore signs it.
        let access = access("http://h");
        let headers =
            sign(&access, "GET", "examplebucket.s3.amazonaws.com", "/test.txt", b"", "20130524T000000Z");
        let signature = headers[3].1.rsplit('=').next().unwrap();
        assert_eq!(signature, "df548e2ce037944d03f3e68682813b093763996d597cf890ca3d9037fd231eb4");
    }

    #[tokio::test]
    async fn a_lock_is_read_and_one_that_is_not_there_is_none() {
        let state = LockState::held(3, "t", "me", Duration::from_secs(9));
        let body = serde_json::to_string(&state).unwrap();
        let (seen, request) =
            one_answer(&answer("200 OK", "etag: \"e\"\r\n", &body), async |object| object.get().await).await;
        assert_eq!(seen.unwrap(), Some(Seen { etag: "\"e\"".into(), state }));
        assert!(request.starts_with("GET /locks/a%20b/c HTTP/1.1\r\n"), "{request}");
        let missing = answer("404 Not Found", "", "<Error><Code>NoSuchKey</Code></Error>");
        assert_eq!(one_answer(&missing, async |object| object.get().await).await.0.unwrap(), None);
        let no_bucket = answer("404 Not Found", "", "<Error><Code>NoSuchBucket</Code></Error>");
        let error = one_answer(&no_bucket, async |object| object.get().await).await.0.unwrap_err();
        assert!(matches!(error, LockError::Refused(text) if text.contains("NoSuchBucket")));
    }

    #[tokio::test]
    async fn a_write_says_what_is_known_of_it() {
        let state = LockState::held(3, "t", "me", Duration::from_secs(9));
        let put = async |answer: String, replaces: Replaces| {
            one_answer(&answer, async |object| object.put(&replaces, &state).await).await
        };
        let etag = Replaces::Etag("\"old\"".into());
        let (wrote, request) = put(answer("200 OK", "etag: \"n\"\r\n", ""), etag.clone()).await;
        assert_eq!(wrote.unwrap(), Wrote::Written("\"n\"".into()));
        assert!(request.contains("if-match: \"old\"\r\n"), "{request}");
        let (wrote, request) = put(answer("412 Precondition Failed", "", ""), Replaces::Nothing).await;
        assert_eq!(wrote.unwrap(), Wrote::Refused);
        assert!(request.contains("if-none-match: *\r\n"), "{request}");
        assert_eq!(put(answer("409 Conflict", "", ""), etag.clone()).await.0.unwrap(), Wrote::Refused);
        for unknown in [answer("503 Slow Down", "", ""), answer("500 Oops", "", ""), String::new()] {
            assert!(matches!(put(unknown, etag.clone()).await.0.unwrap(), Wrote::Unknown(_)));
        }
        let error = put(answer("403 Forbidden", "", ""), etag.clone()).await.0.unwrap_err();
        assert!(matches!(error, LockError::Refused(_)));
        let error = put(answer("501 Not Implemented", "", ""), etag).await.0.unwrap_err();
        assert!(matches!(error, LockError::Refused(_)));
    }

    #[test]
    fn endpoints_that_can_not_work_are_refused() {
        for (endpoint, good) in [
            ("http://h:1", true),
            ("https://h/", true),
            ("h:1", false),
            ("http://h/x", false),
            ("ftp://h", false),
        ] {
            let made = S3Object::new(Env::real(), access(endpoint), None, ("b", "k"), Duration::from_secs(1));
            assert_eq!(made.is_ok(), good, "{endpoint}");
        }
    }
}
