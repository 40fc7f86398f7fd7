//! The client for other S3 stores, used by migration, export and replication.
//!
//! It trusts only what S3 specifies: an object is missing if the error code says so, and a listing ends when `IsTruncated` says so.
//! Anything else that is not a success is an error.

mod listing;
mod multipart;
mod optional;
mod prepared;
mod reply;
pub(crate) mod rewritten;
mod support;
mod transport;
mod upload;

use async_trait::async_trait;
use futures::StreamExt as _;
use hayloft_common::env::Env;
use hayloft_common::schema::setting::{self, TagSet};
use hayloft_gateway_api::s3::headers::BUCKET_ID;
use hayloft_gateway_data::overlay::journal::Journal;
use hayloft_gateway_data::overlay::remote::{Attributes, repeated_token, unexpected};
use hayloft_gateway_data::{
    Connector, DomainError, Download, ListStart, Listed, Listing, ObjectEntry, ObjectPermission, RemoteAcl,
    RemoteBucket, RemoteHead, RemoteVersion, Upload, VersionMarker,
};
use hayloft_gateway_http::client::{Client, Remote, ResponseStream};
use hayloft_proto::http::signer::Credentials;
use hayloft_proto::transport::flow_control::Flow;
use http::{HeaderMap, Method, Response, StatusCode};
pub(crate) use multipart::discard_upload;
use parking_lot::Mutex;
pub(crate) use prepared::MARKS;
pub use prepared::{SOURCE, source_etag};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use transport::{Acls, Call, Pairs, RemoteBehavior, Reply, Transport};

/// Larger objects are uploaded in parts of this size, so that a retry repeats little.
const PART_SIZE: u64 = 128 << 20;
const ENCRYPTION: &str = "x-amz-server-side-encryption";
const STORAGE_CLASS: &str = "x-amz-storage-class";
/// Without this header, Google Cloud Storage lists versions in its own format. Other stores ignore it.
const S3_VERSION_FORMAT: (&str, &str) = ("x-goog-interop-list-objects-format", "enabled");

/// The detected behavior of each remote bucket, keyed by endpoint, bucket and access key.
type BehaviorByBucket = BTreeMap<(Remote, String, String), Arc<Mutex<RemoteBehavior>>>;

/// Connects to other stores over HTTP.
pub struct S3Connector {
    env: Env,
    flow: Arc<Flow>,
    part_size: u64,
    /// Keyed by trusted CA certificates; `None` for the system's.
    clients: Mutex<BTreeMap<Option<String>, Client>>,
    behavior: Mutex<BehaviorByBucket>,
}

impl S3Connector {
    /// `env` must use the cluster's time, since signatures expire in minutes.
    pub fn new(env: Env) -> Self {
        Self::with_part_size(env, PART_SIZE)
    }

    pub fn with_part_size(env: Env, part_size: u64) -> Self {
        Self { env, flow: Arc::default(), part_size, clients: Mutex::default(), behavior: Mutex::default() }
    }

    /// Charges all transfers to the bandwidth limits of `flow`.
    pub fn limited_by(self, flow: Arc<Flow>) -> Self {
        Self { flow, ..self }
    }

    fn bucket(&self, store: &setting::Origin, http: Transport) -> Arc<dyn RemoteBucket> {
        let storage = [
            (ENCRYPTION, &store.encryption),
            ("x-amz-server-side-encryption-aws-kms-key-id", &store.kms_key_id),
            (STORAGE_CLASS, &store.storage_class),
        ];
        let storage = storage.into_iter().filter_map(|(name, value)| Some((name, value.clone()?))).collect();
        Arc::new(S3Bucket { http, part_size: self.part_size, storage })
    }

    fn client(&self, certificates: Option<&String>) -> Result<Client, DomainError> {
        let mut clients = self.clients.lock();
        let key = certificates.cloned();
        if let Some(client) = clients.get(&key) {
            return Ok(client.clone());
        }
        let client = match certificates {
            None => Client::new(self.env.clone()),
            Some(pem) => Client::trusting(self.env.clone(), pem)
                .map_err(|error| DomainError::InvalidArgument { reason: error.to_string() })?,
        };
        Ok(clients.entry(key).or_insert(client).clone())
    }

    fn transport(&self, store: &setting::Origin) -> Result<Transport, DomainError> {
        let invalid = |reason| DomainError::InvalidArgument { reason };
        let endpoint = Remote::parse(&store.endpoint)
            .ok_or_else(|| invalid(format!("`{}` is not an HTTP(S) URL", store.endpoint)))?;
        if store.virtual_host
            && !store.bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte))
        {
            return Err(invalid(format!("the bucket name `{}` cannot be part of a host name", store.bucket)));
        }
        let behavior = self
            .behavior
            .lock()
            .entry((endpoint.clone(), store.bucket.clone(), store.access_key_id.clone()))
            .or_default()
            .clone();
        Ok(Transport {
            client: self.client(store.ca_certificates.as_ref())?,
            env: self.env.clone(),
            flow: self.flow.clone(),
            endpoint,
            bucket: store.bucket.clone(),
            virtual_host: store.virtual_host,
            credentials: Credentials::new(&store.region, &store.access_key_id, &store.secret_access_key),
            session_token: store.session_token.clone(),
            is_replica: false,
            behavior,
        })
    }
}

impl Connector for S3Connector {
    fn connect(&self, store: &setting::Origin) -> Result<Arc<dyn RemoteBucket>, DomainError> {
        Ok(self.bucket(store, self.transport(store)?))
    }

    fn connect_replica(&self, store: &setting::Origin) -> Result<Arc<dyn RemoteBucket>, DomainError> {
        let http = Transport { is_replica: true, ..self.transport(store)? };
        Ok(self.bucket(store, http))
    }
}

/// A bucket of another store.
struct S3Bucket {
    http: Transport,
    part_size: u64,
    /// The headers that say how new objects are stored.
    storage: Vec<(&'static str, String)>,
}

/// The query for an object, a version, or a subresource of either.
fn query<'a>(subresource: Option<&'a str>, version: Option<&'a str>) -> Vec<(&'a str, &'a str)> {
    subresource.map(|name| (name, "")).into_iter().chain(version.map(|id| ("versionId", id))).collect()
}

impl S3Bucket {
    /// Requests an object as it is stored.
    ///
    /// Some stores decompress an object unless the request accepts its `Content-Encoding`, while some proxies compress any response if
    /// allowed to. `Accept-Encoding` is therefore sent only on a retry, after the first response was transformed.
    async fn request_object(
        &self,
        call: Call<'_>,
    ) -> Result<Result<Response<ResponseStream>, Reply>, DomainError> {
        let first = self.http.stream(&call).await?;
        if !first.as_ref().is_ok_and(|response| reply::is_transformed(response.headers())) {
            return Ok(first);
        }
        drop(first);
        let headers = [call.headers, &[("accept-encoding", "gzip, br")]].concat();
        self.http.stream(&Call { headers: &headers, ..call }).await
    }

    /// Interprets an error response for an object: `Ok(None)` if it means that the object does not exist, and an error otherwise.
    fn missing<T>(&self, key: &str, reply: &Reply) -> Result<Option<T>, DomainError> {
        if reply.has_code("InvalidObjectState") {
            return Err(DomainError::Archived { key: key.to_owned() });
        }
        // Only replication treats an invalid key as missing, because it looks up keys that the store has never accepted. A migration reads
        // keys that the store has listed, and must not mistake a refusal for a deletion.
        if self.http.is_replica && reply.status == StatusCode::BAD_REQUEST && reply.is_object_error() {
            return if reply.is_invalid_name() { Ok(None) } else { Err(self.http.object_refusal(reply)) };
        }
        if reply.is_missing() { Ok(None) } else { Err(self.http.refusal(reply)) }
    }

    /// The response headers of an object.
    async fn headers(&self, key: &str, version: Option<&str>) -> Result<Option<HeaderMap>, DomainError> {
        let query = query(None, version);
        let get = Call::get(key, &query);
        let response = match self.request_object(Call { method: Method::HEAD, ..get.clone() }).await? {
            // Retry with GET, because a HEAD response has no error code. The code distinguishes a missing key from a missing bucket or a
            // proxy's 404. It also explains a 400, such as for an SSE-C object.
            Err(reply) if [StatusCode::NOT_FOUND, StatusCode::BAD_REQUEST].contains(&reply.status) => {
                self.request_object(Call { headers: &[("range", "bytes=0-0")], ..get }).await?
            }
            response => response,
        };
        match response {
            Ok(response) => Ok(Some(response.into_parts().0.headers)),
            Err(reply) => self.missing(key, &reply),
        }
    }

    /// Probes the bucket's ACL for ACL support. A store without it rejects or ignores the subresource.
    async fn acls(&self) -> Result<Acls, DomainError> {
        if let Some(known) = self.http.behavior.lock().acls {
            return Ok(known);
        }
        let reply = self.http.request(&Call::get("", &[("acl", "")])).await?;
        let acls = if reply.is_not_implemented() || reply.is_missing() {
            Acls::Absent
        } else if reply.is_unsupported() {
            Acls::Disabled
        } else if reply.is_denied() || reply::is_acl(&self.http.success(reply)?.body)? {
            Acls::Supported
        } else {
            Acls::Absent
        };
        Ok(*self.http.behavior.lock().acls.insert(acls))
    }

    /// Deletes an object, a version or an upload, which need not exist.
    async fn remove(&self, key: &str, query: Pairs<'_>) -> Result<(), DomainError> {
        let reply = self.http.request(&Call { method: Method::DELETE, ..Call::get(key, query) }).await?;
        if reply.is_missing() || reply.has_code("NoSuchUpload") {
            Ok(())
        } else {
            self.http.write_result(reply).map(drop)
        }
    }
}

#[async_trait]
impl RemoteBucket for S3Bucket {
    async fn open(
        &self,
        key: &str,
        version: Option<&str>,
        range: Option<Range<u64>>,
    ) -> Result<Option<Download>, DomainError> {
        let range = range.map(|range| match range.end {
            u64::MAX => format!("bytes={}-", range.start),
            end => format!("bytes={}-{}", range.start, end.saturating_sub(1)),
        });
        let headers: Vec<(&str, &str)> = range.iter().map(|range| ("range", range.as_str())).collect();
        let query = query(None, version);
        match self.request_object(Call { headers: &headers, ..Call::get(key, &query) }).await? {
            Ok(response) if range.is_none() && response.status() != StatusCode::OK => {
                Err(unexpected(format!("it sent a part of {key} when asked for all of it")))
            }
            Ok(response) => {
                let (parts, body) = response.into_parts();
                let (remote_head, range) = reply::head(&parts.headers)?;
                Ok(Some(Download {
                    remote_head,
                    range,
                    body: body.map(|piece| piece.map_err(unexpected)).boxed(),
                }))
            }
            // The 416 response to our own client needs the object's size.
            Err(reply) if range.is_some() && reply.status == StatusCode::RANGE_NOT_SATISFIABLE => {
                let empty = |remote_head| Download {
                    remote_head,
                    range: 0..0,
                    body: futures::stream::empty().boxed(),
                };
                Ok(self.head(key, version).await?.map(empty))
            }
            Err(reply) => self.missing(key, &reply),
        }
    }

    async fn head(&self, key: &str, version: Option<&str>) -> Result<Option<RemoteHead>, DomainError> {
        self.headers(key, version).await?.map(|headers| Ok(reply::head(&headers)?.0)).transpose()
    }

    async fn tags(&self, key: &str, version: Option<&str>) -> Result<TagSet, DomainError> {
        let unreadable =
            || unexpected("tags cannot be read: the store has none, or the key needs s3:GetObjectTagging");
        self.read_tags(key, version).await?.ok_or_else(unreadable)
    }

    async fn readable_tags(&self, key: &str, version: Option<&str>) -> Result<Option<TagSet>, DomainError> {
        self.read_tags(key, version).await
    }

    async fn peek(&self, key: &str) -> Result<Option<RemoteHead>, DomainError> {
        match self.request_object(Call::head(key)).await? {
            Ok(response) => Ok(Some(reply::head(response.headers())?.0)),
            Err(reply) if reply.status == StatusCode::NOT_FOUND => Ok(None),
            Err(reply) if reply.status == StatusCode::BAD_REQUEST => self.head(key, None).await,
            Err(reply) => self.missing(key, &reply),
        }
    }

    async fn acl(&self, key: &str, version: Option<&str>) -> Result<Option<RemoteAcl>, DomainError> {
        match self.acls().await? {
            Acls::Absent => return Ok(Some(RemoteAcl::default())),
            Acls::Disabled => return Ok(None),
            Acls::Supported => {}
        }
        let reply = self.http.request(&Call::get(key, &query(Some("acl"), version))).await?;
        // MinIO ignores the version ID here, so it returns `NoSuchKey` if the key's latest version is a delete marker.
        if reply.is_not_implemented() || (version.is_some() && reply.has_code("NoSuchKey")) {
            return Ok(Some(RemoteAcl::default()));
        }
        if reply.is_refused() { Ok(None) } else { reply::acl(&self.http.success(reply)?.body).map(Some) }
    }

    async fn denies(&self, permission: ObjectPermission, key: &str) -> Result<bool, DomainError> {
        let subresource = match permission {
            ObjectPermission::Acl => return Ok(self.acl(key, None).await?.is_none()),
            ObjectPermission::Content => {
                let reply = self.http.request(&Call::head(key)).await?;
                return if reply.status == StatusCode::FORBIDDEN {
                    Ok(true)
                } else {
                    self.http.success(reply).map(|_| false)
                };
            }
            ObjectPermission::Tags => "tagging",
            ObjectPermission::Retention => "retention",
            ObjectPermission::LegalHold => "legal-hold",
        };
        // The range keeps the response short, also from a store that ignores the subresource.
        let query = query(Some(subresource), None);
        match self.http.stream(&Call { headers: &[("range", "bytes=0-0")], ..Call::get(key, &query) }).await?
        {
            Err(reply) if reply.is_transient() || reply.code.is_none() => Err(self.http.refusal(&reply)),
            response => Ok(response.is_err_and(|reply| reply.is_denied())),
        }
    }

    async fn hayloft_bucket_id(&self) -> Result<Option<String>, DomainError> {
        let reply = self.http.request(&Call::head("")).await?;
        Ok(reply.headers.get(BUCKET_ID).and_then(|id| id.to_str().ok()).map(str::to_owned))
    }

    async fn has_object_lock(&self) -> Result<Option<bool>, DomainError> {
        let reply = self.http.request(&Call::get("", &[("object-lock", "")])).await?;
        if reply.is_denied() {
            return Ok(None);
        }
        if reply.is_unsupported()
            || reply.is_missing()
            || reply.has_code("ObjectLockConfigurationNotFoundError")
        {
            return Ok(Some(false));
        }
        reply::has_object_lock(&self.http.success(reply)?.body).map(Some)
    }

    async fn has_versioning(&self) -> Result<bool, DomainError> {
        let reply = self.http.request(&Call::get("", &[("versioning", "")])).await?;
        // A store that does not implement versioning has no versions. Any other error is inconclusive.
        if reply.is_not_implemented() {
            return Ok(false);
        }
        if reply.is_denied() {
            return Err(unexpected(
                "the key may not read the bucket's versioning state: it needs s3:GetBucketVersioning",
            ));
        }
        reply::has_versioning(&self.http.success(reply)?.body)
    }

    async fn versions(
        &self,
        prefix: &str,
        start: Option<&VersionMarker>,
        max: usize,
    ) -> Result<(Vec<RemoteVersion>, Option<VersionMarker>), DomainError> {
        let max = max.to_string();
        let mut query =
            vec![("versions", ""), ("encoding-type", "url"), ("max-keys", &max), ("prefix", prefix)];
        if let Some(VersionMarker { key, version }) = start {
            query.push(("key-marker", key));
            query.extend(version.as_deref().map(|version| ("version-id-marker", version)));
        }
        let reply =
            self.http.request(&Call { headers: &[S3_VERSION_FORMAT], ..Call::get("", &query) }).await?;
        if reply.is_denied() {
            return Err(unexpected("the key may not list versions: it needs s3:ListBucketVersions"));
        }
        let (versions, next) = reply::versions(&self.http.success(reply)?.body)?;
        if next.is_some() && next.as_ref() == start {
            return Err(repeated_token());
        }
        Ok((versions, next))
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
        self.list_sorted(prefix, delimiter, after, max).await
    }

    async fn put(&self, key: &str, object: Upload<'_>) -> Result<(), DomainError> {
        self.put_reporting(key, object, None).await.map(drop)
    }

    async fn put_reporting(
        &self,
        key: &str,
        object: Upload<'_>,
        journal: Option<&Journal>,
    ) -> Result<Attributes, DomainError> {
        let omitted = self.upload(key, object, journal).await?;
        self.unsupported(key, object.head.metadata(), omitted).await
    }

    fn reset_attribute_support(&self) {
        self.http.behavior.lock().support.since = None;
    }

    async fn ignored_options(&self, key: &str) -> Result<Vec<&'static str>, DomainError> {
        if self.storage.is_empty() {
            return Ok(Vec::new());
        }
        let headers = self
            .headers(key, None)
            .await?
            .ok_or_else(|| unexpected("it does not have the object that it has accepted"))?;
        let text = |name: &str| headers.get(name)?.to_str().ok();
        let class = text(STORAGE_CLASS).or(text("x-goog-storage-class")).unwrap_or("STANDARD");
        let ignored = self.storage.iter().filter_map(|(name, value)| match *name {
            ENCRYPTION if text(ENCRYPTION) != Some(value) => Some("encryption"),
            STORAGE_CLASS if class != value => Some("storage class"),
            _ => None,
        });
        Ok(ignored.collect())
    }

    async fn abort_upload(&self, key: &str, id: &str) -> Result<(), DomainError> {
        self.remove(key, &[("uploadId", id)]).await
    }

    async fn is_copy_of(&self, key: &str, etag: &str) -> Result<bool, DomainError> {
        self.has_source(key, etag).await
    }

    async fn set_tags(&self, key: &str, tags: &TagSet) -> Result<(), DomainError> {
        self.http.write_result(self.upload_tags(key, tags).await?).map(drop)
    }

    async fn try_set_tags(&self, key: &str, tags: &TagSet) -> Result<bool, DomainError> {
        if !self.has_tagging(key).await? {
            return Ok(false);
        }
        let reply = self.upload_tags(key, tags).await?;
        if reply.is_refused() {
            return Ok(false);
        }
        self.http.write_result(reply)?;
        self.has_kept_tags(key, tags).await
    }

    async fn delete(&self, key: &str) -> Result<(), DomainError> {
        self.remove(key, &[]).await
    }

    async fn delete_version(&self, key: &str, version: &str) -> Result<(), DomainError> {
        self.remove(key, &[("versionId", version)]).await
    }
}
