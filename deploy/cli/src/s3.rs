//! Resolves the S3 endpoint and credentials for CLI commands, and provides a minimal client for a single small object.

use crate::cluster_file::ClusterFile;
use crate::http::{self, HttpClient, HttpError, Limits, SetupError, encode};
use anyhow::Context as _;
use bytes::Bytes;
use clap::Args;
use hayloft_common::config::EnvVars;
use hayloft_common::env::Env;
use hayloft_proto::http::signer::Credentials;
use hyper::header::{CONTENT_TYPE, HeaderValue, IF_NONE_MATCH};
use hyper::{Request, StatusCode};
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

/// The options of commands that use the S3 API.
#[derive(Args, Debug)]
pub struct AccessOptions {
    /// S3 endpoint, as http[s]://HOST[:PORT] [env: AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL] [default: that of --cluster]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Region that requests are signed for [env: AWS_REGION, AWS_DEFAULT_REGION] [default: hayloft]. The key comes from
    /// AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from --cluster
    #[arg(long, value_name = "REGION")]
    region: Option<String>,
}

impl AccessOptions {
    /// Resolves the endpoint and credentials. `cluster` is the path of the JSON file that `hayloft dev` writes.
    pub(crate) fn access(&self, cluster: Option<&Path>) -> anyhow::Result<Access> {
        self.resolve(cluster, &|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
    }

    /// Takes each setting from the options, then the cluster file, then the environment.
    fn resolve(&self, cluster: Option<&Path>, env: EnvVars<'_>) -> anyhow::Result<Access> {
        let cluster = cluster.map(ClusterFile::read).transpose()?.map(|file| file.s3);
        let first_variable = |names: &[&str]| names.iter().find_map(|name| env(name));
        let given = self.endpoint.clone();
        let cluster_endpoint = cluster.as_ref().and_then(|s3| s3.endpoints.first().cloned());
        let endpoint = given
            .or(cluster_endpoint)
            .or_else(|| first_variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]))
            .context("no S3 endpoint is given: use --endpoint, --cluster or AWS_ENDPOINT_URL")?;
        let region = self.region.clone().or_else(|| cluster.as_ref().map(|s3| s3.region.clone()));
        let region = region
            .or_else(|| first_variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]))
            .unwrap_or_else(|| "hayloft".to_owned());
        let key = cluster
            .map(|s3| (s3.access_key, s3.secret_key))
            .or_else(|| Some((env("AWS_ACCESS_KEY_ID")?, env("AWS_SECRET_ACCESS_KEY")?)));
        let (access_key, secret_key) =
            key.context("no access key is given: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")?;
        Ok(Access { endpoint, credentials: Credentials::new(&region, &access_key, &secret_key) })
    }
}

/// Why a read or an unconditional write failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum S3Error {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("{0}")]
    Status(String),
}

/// A response's status, ETag and body.
pub(crate) type S3Response = (StatusCode, Option<String>, Bytes);

/// A client of one small object.
#[derive(Clone)]
pub struct S3Object {
    http: HttpClient,
    /// The percent-encoded request path, `/bucket/key`.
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
            http: HttpClient::new(env, &access.endpoint, ca_cert)?.signing(access.credentials, "s3"),
            path: format!("/{}", segments.join("/")),
            limits: Limits { timeout, max_response_bytes: MAX_RESPONSE_BYTES },
        })
    }

    /// Writes `body` unconditionally, or reads the object if `body` is `None`.
    pub(crate) async fn put_or_get(&self, body: Option<Vec<u8>>) -> Result<(), S3Error> {
        let method = if body.is_some() { "PUT" } else { "GET" };
        let (status, _, response_body) = self.send(method, None, body.unwrap_or_default()).await?;
        if status.is_success() { Ok(()) } else { Err(S3Error::Status(describe(status, &response_body))) }
    }

    pub(crate) async fn delete(&self) -> Result<(), HttpError> {
        self.send("DELETE", None, Vec::new()).await.map(drop)
    }

    pub(crate) async fn send(
        &self,
        method: &str,
        condition: Option<(&'static str, &str)>,
        body: Vec<u8>,
    ) -> Result<S3Response, HttpError> {
        let mut request = self.http.build(self.http.request(method, &self.path, &[]), body.into())?;
        if let Some((name, value)) = condition {
            let headers = request.headers_mut();
            headers
                .insert(name, HeaderValue::from_bytes(value.as_bytes()).map_err(hyper::http::Error::from)?);
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        self.exchange(request, self.limits).await
    }

    /// Reads the object unless its ETag is `etag`. Hayloft waits up to `seconds` for it to change; other stores answer at once.
    pub(crate) async fn get_changed(&self, etag: &str, seconds: u64) -> Result<S3Response, HttpError> {
        let request = self.http.request("GET", &self.path, &[]);
        let request = request.header(IF_NONE_MATCH, etag).header("x-hayloft-wait", seconds);
        let request = self.http.build(request, Bytes::new())?;
        let timeout = self.limits.timeout + Duration::from_secs(seconds);
        self.exchange(request, Limits { timeout, ..self.limits }).await
    }

    async fn exchange(&self, request: Request<Bytes>, limits: Limits) -> Result<S3Response, HttpError> {
        let response = self.http.send(request, limits).await?;
        Ok((response.status(), http::header(&response, "etag"), response.into_body()))
    }
}

/// The text of the first XML element of this name.
pub(crate) fn element(body: &[u8], name: &str) -> Option<String> {
    let text = String::from_utf8_lossy(body);
    let (_, rest) = text.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0.to_owned())
}

/// The code and the message of an S3 error document.
pub(crate) fn error_code_and_message(body: &[u8]) -> (String, String) {
    (element(body, "Code").unwrap_or_default(), element(body, "Message").unwrap_or_default())
}

/// Whether a request that got this error response may succeed if it is repeated.
pub(crate) fn is_transient(status: StatusCode) -> bool {
    status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED || status == StatusCode::REQUEST_TIMEOUT
}

/// An error response on one line.
pub(crate) fn describe(status: StatusCode, body: &[u8]) -> String {
    let (code, message) = error_code_and_message(body);
    if code.is_empty() && !body.is_empty() {
        return format!("{status}, without an S3 error code: check that the endpoint is a gateway's S3 port");
    }
    format!("{} {code}: {message}", status.as_u16())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_override_the_environment_and_errors_name_missing_values() {
        let mut options = AccessOptions { endpoint: None, region: None };
        let env = |name: &str| match name {
            "AWS_ENDPOINT_URL" => Some("http://env:1".to_owned()),
            "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" | "AWS_DEFAULT_REGION" => Some(name.to_lowercase()),
            _ => None,
        };
        let access = options.resolve(None, &env).unwrap();
        assert_eq!(
            (access.endpoint.as_str(), access.credentials.region.as_str()),
            ("http://env:1", "aws_default_region")
        );
        assert_eq!(access.credentials.secret_key.expose(), "aws_secret_access_key");
        options.endpoint = Some("http://option:1".into());
        options.region = Some("mars".into());
        let access = options.resolve(None, &env).unwrap();
        assert_eq!(
            (access.endpoint.as_str(), access.credentials.region.as_str()),
            ("http://option:1", "mars")
        );
        let error = options.resolve(None, &|_| None).unwrap_err().to_string();
        assert!(error.contains("AWS_ACCESS_KEY_ID"), "{error}");
        options.endpoint = None;
        let error = options.resolve(None, &|_| None).unwrap_err().to_string();
        assert!(error.contains("--endpoint"), "{error}");
    }
}
