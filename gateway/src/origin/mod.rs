//! Other S3 stores: those from which buckets are filled while they are in use, and those to which they go back.
//!
//! What a read does is `objects::elsewhere`'s; here is how such a store is spoken to, and the work that goes on beside ([`fill`]).

pub mod fill;
pub(crate) mod listing;
mod reply;

use crate::auth::outgoing::Signer;
use crate::auth::sigv4::SigningKeys;
use crate::domain::{
    Arrival, Departure, DomainError, Earlier, ListStart, Listed, Listing, ObjectEntry, ObjectHead, Origin,
    Origins, VersionMarker,
};
use crate::http::body::ResponseBody;
use crate::http::client::{Client, Received, Remote, read_all};
use crate::http::percent;
use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::StreamExt as _;
use hayloft_common::env::Env;
use hayloft_common::limits::{MAX_LIST_PAGE, MAX_USER_METADATA};
use hayloft_common::schema::setting;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use listing::Tokens;
use parking_lot::Mutex;
use reply::{failed, name_of};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Longest list or error that is read.
const MAX_XML: usize = 16 << 20;
/// Attempts for a read. A client may be waiting, and retries by itself.
const READ_ATTEMPTS: u32 = 4;
/// Attempts for a write, whose failure ends an export.
const WRITE_ATTEMPTS: u32 = 6;
/// The longest pause before the first retry. It doubles with each attempt.
const BACKOFF: Duration = Duration::from_millis(400);
const METADATA: &str = "x-amz-meta-";
/// Metadata on an exported object whose ETag there differs from ours: `MD5:ETAG`.
const SOURCE: &str = "x-amz-meta-hayloft-source";

/// The buckets of other stores that were seen to list keys in another order than by bytes.
type Unordered = Arc<Mutex<BTreeSet<(Remote, String)>>>;

/// Speaks to other stores.
pub struct Elsewhere {
    client: Client,
    env: Env,
    keys: SigningKeys,
    unordered: Unordered,
}

impl Elsewhere {
    /// `env`: with the cluster's time, since signatures hold for minutes.
    pub fn new(env: Env) -> Self {
        Self {
            client: Client::new(env.clone()),
            env,
            keys: SigningKeys::default(),
            unordered: Arc::default(),
        }
    }
}

impl Origins for Elsewhere {
    fn connect(&self, to: &setting::Origin) -> Result<Arc<dyn Origin>, DomainError> {
        let reason = || format!("`{}` is no address of the web", to.endpoint);
        let remote = Remote::parse(&to.endpoint).ok_or_else(|| DomainError::Origin { reason: reason() })?;
        let signer = Signer {
            access_key: to.access_key_id.clone(),
            secret: to.secret_access_key.clone(),
            region: to.region.clone(),
            keys: self.keys.clone(),
        };
        let (client, env) = (self.client.clone(), self.env.clone());
        Ok(Arc::new(Bucket {
            client,
            env,
            remote,
            bucket: to.bucket.clone(),
            signer,
            unordered: self.unordered.clone(),
            has_opaque_etags: AtomicBool::new(false),
        }))
    }
}

/// A bucket of another store.
struct Bucket {
    client: Client,
    env: Env,
    remote: Remote,
    bucket: String,
    signer: Signer,
    unordered: Unordered,
    /// An upload got an ETag that is not its MD5, as with SSE-KMS.
    has_opaque_etags: AtomicBool,
}

type Headers<'a> = &'a [(&'a str, &'a str)];

impl Bucket {
    async fn send(
        &self,
        method: &Method,
        key: &str,
        query: Headers<'_>,
        headers: Headers<'_>,
        body: ResponseBody,
    ) -> Result<Response<Received>, DomainError> {
        let query = query
            .iter()
            .map(|(name, value)| format!("{}={}", percent::encode(name, true), percent::encode(value, true)));
        let (path, query) = (percent::encode(key, false), query.collect::<Vec<_>>().join("&"));
        let sign = if query.is_empty() { "" } else { "?" };
        let uri = format!("{}/{}/{path}{sign}{query}", self.remote.path, self.bucket);
        let mut request = Request::new(body);
        *request.method_mut() = method.clone();
        *request.uri_mut() = uri.parse().map_err(failed)?;
        for (name, value) in headers {
            let name = HeaderName::try_from(*name).map_err(failed)?;
            request.headers_mut().append(name, HeaderValue::from_bytes(value.as_bytes()).map_err(failed)?);
        }
        self.signer.sign(&mut request, &self.remote.host, self.env.wall_millis() / 1000);
        self.client.send(&self.remote, request).await.map_err(failed)
    }

    /// Sends a request, and repeats it with backoff after a connection failure, a 429 or a 5xx.
    async fn send_with_retries(
        &self,
        method: Method,
        key: &str,
        query: Headers<'_>,
        headers: Headers<'_>,
        body: impl Fn() -> ResponseBody,
    ) -> Result<Response<Received>, DomainError> {
        let attempts = if method.is_safe() { READ_ATTEMPTS } else { WRITE_ATTEMPTS };
        let (mut attempt, mut pause) = (1, BACKOFF);
        loop {
            let answer = self.send(&method, key, query, headers, body()).await;
            let is_transient = match answer.as_ref().map(Response::status) {
                Ok(StatusCode::NOT_IMPLEMENTED) => false,
                Ok(status) => status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS,
                Err(_) => true,
            };
            if !is_transient || attempt == attempts {
                return answer;
            }
            drop(answer);
            // Jitter keeps parallel requests that were throttled together from returning together.
            let percent = 50 + (self.env.random_u64() % 51) as u32;
            tokio::time::sleep(pause * percent / 100).await;
            (attempt, pause) = (attempt + 1, pause * 2);
        }
    }

    async fn ask(
        &self,
        method: Method,
        key: &str,
        query: Headers<'_>,
        headers: Headers<'_>,
    ) -> Result<Response<Received>, DomainError> {
        self.send_with_retries(method, key, query, headers, || ResponseBody::Empty).await
    }

    /// Gets an object. `None`: the store says that it does not exist.
    async fn get(
        &self,
        key: &str,
        query: Headers<'_>,
        headers: Headers<'_>,
    ) -> Result<Option<Response<Received>>, DomainError> {
        let response = self.ask(Method::GET, key, query, headers).await?;
        match response.status() {
            StatusCode::OK => Ok(Some(response)),
            StatusCode::PARTIAL_CONTENT | StatusCode::RANGE_NOT_SATISFIABLE if !headers.is_empty() => {
                Ok(Some(response))
            }
            _ => self.expect_missing(response).await.map(|()| None),
        }
    }

    /// The response headers of an object. `None`: the store says that it does not exist.
    async fn headers(&self, key: &str) -> Result<Option<HeaderMap>, DomainError> {
        let response = self.ask(Method::HEAD, key, &[], &[]).await?;
        let response = match response.status() {
            StatusCode::OK => Some(response),
            // A response to HEAD has no error code, so only a GET tells a missing key from a missing bucket or a proxy's 404.
            StatusCode::NOT_FOUND => self.get(key, &[], &[("range", "bytes=0-0")]).await?,
            _ => return Err(self.refusal(response).await),
        };
        match response {
            Some(response) if !response.status().is_success() => Err(self.refusal(response).await),
            response => Ok(response.map(|response| response.into_parts().0.headers)),
        }
    }

    /// Succeeds only for S3's own "no such object". A proxy answers 404 too while the store behind it is down.
    async fn expect_missing(&self, response: Response<Received>) -> Result<(), DomainError> {
        let status = response.status();
        let text = read_all(response.into_body(), MAX_XML).await.map_err(failed)?;
        match (status, reply::error_code(&text).as_deref()) {
            (StatusCode::NOT_FOUND, Some("NoSuchKey" | "NoSuchVersion")) => Ok(()),
            _ => Err(self.refused(status, &text)),
        }
    }

    /// The headers of the response to a write, if it succeeded. An error document may come with status 200.
    async fn expect_written(&self, response: Response<Received>) -> Result<HeaderMap, DomainError> {
        let (parts, body) = response.into_parts();
        let text = read_all(body, MAX_XML).await.map_err(failed)?;
        if parts.status.is_success() && reply::error_code(&text).is_none() {
            Ok(parts.headers)
        } else {
            Err(self.refused(parts.status, &text))
        }
    }

    /// Gets an XML document.
    async fn document(&self, key: &str, query: Headers<'_>) -> Result<Vec<u8>, DomainError> {
        let response = self.ask(Method::GET, key, query, &[]).await?;
        if response.status() != StatusCode::OK {
            return Err(self.refusal(response).await);
        }
        read_all(response.into_body(), MAX_XML).await.map_err(failed)
    }

    async fn refusal(&self, response: Response<Received>) -> DomainError {
        let status = response.status();
        self.refused(status, &read_all(response.into_body(), MAX_XML).await.unwrap_or_default())
    }

    fn refused(&self, status: StatusCode, text: &[u8]) -> DomainError {
        failed(format!("{} answers {status}: {}", self.remote.host, reply::message(text)))
    }

    fn is_unordered(&self) -> bool {
        self.unordered.lock().contains(&(self.remote.clone(), self.bucket.clone()))
    }

    async fn list_page(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        start: &ListStart,
        max: usize,
    ) -> Result<Listing<ObjectEntry>, DomainError> {
        let max = max.to_string();
        let mut query =
            vec![("list-type", "2"), ("encoding-type", "url"), ("max-keys", &max), ("prefix", prefix)];
        query.extend(delimiter.map(|delimiter| ("delimiter", delimiter)));
        let mut after = "";
        match start {
            ListStart::After(name) if !name.is_empty() => {
                after = name;
                query.push(("start-after", name));
            }
            ListStart::Token(token) => query.push(("continuation-token", token)),
            ListStart::Beginning | ListStart::After(_) => {}
        }
        let page = reply::list(&self.document("", &query).await?)?;
        if matches!(start, ListStart::Token(token) if page.next.as_ref() == Some(token)) {
            return Err(listing::repeated());
        }
        if !listing::is_ordered(&page.entries, after) {
            self.unordered.lock().insert((self.remote.clone(), self.bucket.clone()));
        }
        Ok(page)
    }

    /// Reads the whole listing to find the first `max` entries after `after`: in a store with another order, any page may hold them.
    async fn list_unordered(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        after: &str,
        max: usize,
    ) -> Result<(Vec<Listed<ObjectEntry>>, bool), DomainError> {
        let (mut first, mut more) = (BTreeMap::new(), false);
        let (mut start, mut tokens) = (ListStart::Beginning, Tokens::new());
        loop {
            let page = self.list_page(prefix, delimiter, &start, MAX_LIST_PAGE).await?;
            for entry in page.entries.into_iter().filter(|entry| name_of(entry) > after) {
                first.insert(name_of(&entry).to_owned(), entry);
                if first.len() > max {
                    first.pop_last();
                    more = true;
                }
            }
            let Some(token) = page.next else { return Ok((first.into_values().collect(), more)) };
            start = ListStart::Token(tokens.follow(token)?);
        }
    }

    /// Uploads an object. Returns the MD5 that the store reports, if its ETag is one.
    async fn upload(
        &self,
        key: &str,
        object: &Departure<'_>,
        headers: Headers<'_>,
    ) -> Result<Option<[u8; 16]>, DomainError> {
        let body = || match object.head.version.size {
            0 => ResponseBody::Empty,
            size => ResponseBody::sized((object.body)().map(|piece| piece.map_err(io::Error::other)), size),
        };
        let response = self.send_with_retries(Method::PUT, key, &[], headers, body).await?;
        let headers = self.expect_written(response).await?;
        match reply::reported_md5(&headers) {
            Some(md5) if md5 != object.md5 => {
                Err(failed(format!("the ETag of the uploaded {key} is not the MD5 of what was sent")))
            }
            None if !headers.contains_key(header::ETAG) => {
                Err(failed(format!("the upload of {key} was answered without an ETag")))
            }
            md5 => Ok(md5),
        }
    }
}

fn arrival(response: Response<Received>) -> Result<Arrival, DomainError> {
    let (parts, body) = response.into_parts();
    let (head, bytes) = reply::head(&parts.headers)?;
    let body = body.map(|piece| piece.map_err(failed)).boxed();
    let has_tags = parts.headers.get("x-amz-tagging-count").is_some_and(|count| count != "0");
    Ok(Arrival { md5: reply::md5(&parts.headers, &head.version.etag), head, has_tags, bytes, body })
}

#[async_trait]
impl Origin for Bucket {
    async fn open(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Arrival>, DomainError> {
        let range = range.map(|range| match range.end {
            u64::MAX => format!("bytes={}-", range.start),
            end => format!("bytes={}-{}", range.start, end.saturating_sub(1)),
        });
        let headers: Vec<(&str, &str)> = range.iter().map(|range| ("range", range.as_str())).collect();
        let Some(response) = self.get(key, &[], &headers).await? else { return Ok(None) };
        if response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            // Who asks is told so, with the size.
            let Some(head) = self.head(key).await? else { return Ok(None) };
            let body = futures::stream::empty().boxed();
            return Ok(Some(Arrival { head, has_tags: false, md5: None, bytes: 0..0, body }));
        }
        arrival(response).map(Some)
    }

    async fn head(&self, key: &str) -> Result<Option<ObjectHead>, DomainError> {
        self.headers(key).await?.map(|headers| reply::head(&headers).map(|(head, _)| head)).transpose()
    }

    async fn tags(&self, key: &str, version: Option<&str>) -> Result<Option<String>, DomainError> {
        let mut query = vec![("tagging", "")];
        query.extend(version.map(|version| ("versionId", version)));
        reply::tags(&self.document(key, &query).await?)
    }

    async fn keeps_versions(&self) -> Result<bool, DomainError> {
        let response = self.ask(Method::GET, "", &[("versioning", "")], &[]).await?;
        let status = response.status();
        let text = read_all(response.into_body(), MAX_XML).await.map_err(failed)?;
        match status {
            StatusCode::OK => reply::keeps_versions(&text),
            // A store without versioning keeps no versions. Any other refusal leaves the question open.
            _ if reply::error_code(&text).as_deref() == Some("NotImplemented") => Ok(false),
            _ => Err(failed(format!(
                "GetBucketVersioning failed with {status}: {}. The key needs s3:GetBucketVersioning",
                reply::message(&text)
            ))),
        }
    }

    async fn versions(
        &self,
        start: Option<&VersionMarker>,
        max: usize,
    ) -> Result<(Vec<Earlier>, Option<VersionMarker>), DomainError> {
        let max = max.to_string();
        let mut query = vec![("versions", ""), ("encoding-type", "url"), ("max-keys", &max)];
        if let Some(VersionMarker { key, version }) = start {
            query.push(("key-marker", key));
            query.extend(version.as_deref().map(|version| ("version-id-marker", version)));
        }
        let (versions, next) = reply::versions(&self.document("", &query).await?)?;
        if next.is_some() && next.as_ref() == start {
            return Err(listing::repeated());
        }
        Ok((versions, next))
    }

    async fn open_version(&self, key: &str, name: &str) -> Result<Option<Arrival>, DomainError> {
        self.get(key, &[("versionId", name)], &[]).await?.map(arrival).transpose()
    }

    async fn page(
        &self,
        prefix: &str,
        start: &ListStart,
        max: usize,
    ) -> Result<Listing<ObjectEntry>, DomainError> {
        self.list_page(prefix, None, start, max).await
    }

    async fn list(
        &self,
        prefix: &str,
        delimiter: Option<&str>,
        after: &str,
        max: usize,
    ) -> Result<(Vec<Listed<ObjectEntry>>, bool), DomainError> {
        let (mut start, mut tokens) = (ListStart::After(after.to_owned()), Tokens::new());
        while !self.is_unordered() {
            let Listing { mut entries, next } = self.list_page(prefix, delimiter, &start, max).await?;
            if self.is_unordered() {
                break;
            }
            entries.retain(|entry| name_of(entry) > after);
            entries.sort_by(|a, b| name_of(a).cmp(name_of(b)));
            match next {
                Some(token) if entries.is_empty() => start = ListStart::Token(tokens.follow(token)?),
                next => return Ok((entries, next.is_some())),
            }
        }
        self.list_unordered(prefix, delimiter, after, max).await
    }

    async fn put(&self, key: &str, object: Departure<'_>) -> Result<(), DomainError> {
        let version = &object.head.version;
        let (length, checksum, md5) =
            (version.size.to_string(), BASE64.encode(object.md5), hex::encode(object.md5));
        let source = format!("{md5}:{}", version.etag);
        let mut headers: Vec<(&str, &str)> = object
            .head
            .headers()
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .filter(|(name, _)| {
                !name.starts_with("x-amz-object-lock")
                    && !name.starts_with("hayloft")
                    && !["x-amz-acl", SOURCE].contains(name)
            })
            .collect();
        headers
            .extend([(header::CONTENT_LENGTH.as_str(), length.as_str()), ("content-md5", checksum.as_str())]);
        let mut marked = headers.clone();
        marked.push((SOURCE, &source));
        let metadata =
            marked.iter().filter_map(|(name, value)| Some(name.strip_prefix(METADATA)?.len() + value.len()));
        let has_room = metadata.sum::<usize>() <= MAX_USER_METADATA;
        // The user's metadata stays untouched wherever the ETag can show that both sides are equal.
        if !has_room || (version.etag == md5 && !self.has_opaque_etags.load(Ordering::Relaxed)) {
            if self.upload(key, &object, &headers).await?.is_some() {
                return Ok(());
            }
            self.has_opaque_etags.store(true, Ordering::Relaxed);
        }
        if !has_room {
            return Err(failed(format!(
                "{key} was uploaded but cannot be compared: its ETag there is not an MD5, and its metadata has no room for {SOURCE}"
            )));
        }
        self.upload(key, &object, &marked).await.map(drop)
    }

    async fn is_copy_of(&self, key: &str, etag: &str) -> Result<bool, DomainError> {
        let Some(headers) = self.headers(key).await? else { return Ok(false) };
        let source = headers.get(SOURCE).and_then(|value| value.to_str().ok()?.split_once(':'));
        // An application may have rewritten the object and kept its metadata.
        let has_content =
            |sent: &str| reply::reported_md5(&headers).is_none_or(|md5| hex::encode(md5) == sent);
        Ok(source.is_some_and(|(md5, source)| source == etag && has_content(md5)))
    }

    async fn delete(&self, key: &str) -> Result<(), DomainError> {
        let response = self.ask(Method::DELETE, key, &[], &[]).await?;
        if response.status() == StatusCode::NOT_FOUND {
            return self.expect_missing(response).await;
        }
        self.expect_written(response).await.map(drop)
    }
}
