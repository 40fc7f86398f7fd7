//! A minimal S3 client for a single small object, used by `lock`, `drill` and `import`.

use crate::http::{self, HttpClient, HttpError, Limits, SetupError, encode};
use crate::sigv4::Credentials;
use bytes::Bytes;
use hayloft_common::env::Env;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use std::path::Path;
use std::time::Duration;

const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The S3 endpoint and credentials to use.
#[derive(Clone, Debug)]
pub struct Access {
    /// `http[s]://HOST[:PORT]`.
    pub endpoint: String,
    pub credentials: Credentials,
}

/// Why a read or an unconditional write failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum S3Error {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("{0}")]
    Status(String),
}

/// A client of one small object.
#[derive(Clone)]
pub struct S3Object {
    env: Env,
    http: HttpClient,
    credentials: Credentials,
    /// Encoded: `/bucket/key`.
    path: String,
    limits: Limits,
}

impl S3Object {
    /// The object `key` of `bucket`. `timeout` applies to each request. See [`HttpClient::new`] for `ca_cert`.
    pub fn new(
        env: Env,
        access: Access,
        ca_cert: Option<&Path>,
        (bucket, key): (&str, &str),
        timeout: Duration,
    ) -> Result<Self, SetupError> {
        let segments: Vec<_> = std::iter::once(bucket).chain(key.split('/')).map(encode).collect();
        Ok(Self {
            http: HttpClient::new(env.clone(), &access.endpoint, ca_cert)?,
            env,
            credentials: access.credentials,
            path: format!("/{}", segments.join("/")),
            limits: Limits { timeout, max_response_bytes: MAX_RESPONSE_BYTES },
        })
    }

    /// Writes `body` unconditionally, or reads the object if there is none.
    pub(crate) async fn touch(&self, body: Option<Vec<u8>>) -> Result<(), S3Error> {
        let (method, body) = match body {
            Some(body) => ("PUT", body),
            None => ("GET", Vec::new()),
        };
        let (status, _, answer) = self.send(method, None, body).await?;
        if status.is_success() { Ok(()) } else { Err(S3Error::Status(describe(status, &answer))) }
    }

    /// Deletes the object.
    pub(crate) async fn delete(&self) -> Result<(), HttpError> {
        self.send("DELETE", None, Vec::new()).await.map(drop)
    }

    /// Returns the response's status, ETag and body.
    pub(crate) async fn send(
        &self,
        method: &str,
        condition: Option<(&'static str, &str)>,
        body: Vec<u8>,
    ) -> Result<(StatusCode, Option<String>, Bytes), HttpError> {
        let mut request = self.http.request(method, &self.path, &[]).body(body.into())?;
        self.credentials.sign(&mut request, "s3", self.env.wall_millis())?;
        if let Some((name, value)) = condition {
            let headers = request.headers_mut();
            headers.insert(name, HeaderValue::from_str(value).map_err(hyper::http::Error::from)?);
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        let response = self.http.send(request, self.limits).await?;
        Ok((response.status(), http::header(&response, "etag"), response.into_body()))
    }
}

/// The code and the message of an S3 error document.
pub(crate) fn code_of(body: &[u8]) -> (String, String) {
    let text = String::from_utf8_lossy(body);
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once(&format!("</{name}>"))?.0.to_owned())
    };
    (element("Code").unwrap_or_default(), element("Message").unwrap_or_default())
}

/// An error response on one line.
pub(crate) fn describe(status: StatusCode, body: &[u8]) -> String {
    let (code, message) = code_of(body);
    format!("{} {code}: {message}", status.as_u16())
}
