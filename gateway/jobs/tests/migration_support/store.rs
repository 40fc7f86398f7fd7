//! An S3 store with one bucket, in memory, that speaks HTTP over in-process connections and can be made hostile.

use async_trait::async_trait;
use bytes::Bytes;
use hayloft_common::date::write_iso;
use hayloft_common::env::{BoxStream, Env, Listener, Net};
use hayloft_gateway_http::{date, query::Query};
use hayloft_gateway_testing::fixtures::md5_hex;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A version; without a body, a delete marker.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Stored {
    pub(crate) body: Option<Vec<u8>>,
    pub(crate) etag: String,
    pub(crate) modified_ms: u64,
    pub(crate) metadata: BTreeMap<String, String>,
    pub(crate) tag: Option<String>,
    pub(crate) is_public: bool,
}

impl Stored {
    pub(crate) fn of(body: Vec<u8>, modified_ms: u64) -> Self {
        Self { etag: md5_hex(&body), body: Some(body), modified_ms, ..Self::default() }
    }
}

#[derive(Default)]
pub(crate) struct State {
    /// Newest first. A version's id is its number, counted from the oldest.
    pub(crate) keys: BTreeMap<String, Vec<Stored>>,
    pub(crate) is_versioned: bool,
    /// Sends short and empty pages, 503s, errors inside 200, a proxy's 404s, and drops connections.
    pub(crate) is_hostile: bool,
    pub(crate) lists_in_reverse: bool,
    pub(crate) clock_offset_ms: i64,
    /// How long each download of an object takes.
    pub(crate) download_time: Duration,
    pub(crate) upload_time_per_byte: Duration,
    pub(crate) downloads: usize,
    /// Answers everything with 503.
    pub(crate) is_down: bool,
    /// Answers everything with NoSuchBucket.
    pub(crate) lacks_bucket: bool,
    /// As MinIO, drops the leading slash of a key, and refuses every request for a key with two slashes in a row.
    pub(crate) has_path_keys: bool,
    /// Writes of keys that begin with this are denied.
    pub(crate) denied_prefix: Option<&'static str>,
    /// Computes the ETags of multipart uploads as S3 does.
    pub(crate) has_standard_etags: bool,
    /// The key and content of each upload, in order.
    pub(crate) written: Vec<(String, Vec<u8>)>,
    /// Writes that were not marked as a replica's.
    pub(crate) unmarked_writes: usize,
    /// Open uploads by id: metadata and parts.
    pub(crate) uploads: BTreeMap<String, (Stored, BTreeMap<u32, Vec<u8>>)>,
    pub(crate) created_uploads: usize,
    pub(crate) accepted_parts: usize,
    pub(crate) connections: usize,
    /// When each request arrived.
    pub(crate) requests: Vec<Instant>,
    pub(crate) rule: Option<Rule>,
}

/// May change a request, or answer it instead of the store.
pub(crate) type Rule = fn(&mut http::request::Parts) -> Option<Reply>;

#[derive(Clone)]
pub(crate) struct Store {
    env: Env,
    pub(crate) state: Arc<Mutex<State>>,
}

pub(crate) type Reply = Response<Full<Bytes>>;

fn reply(status: u16, body: impl Into<Bytes>) -> Reply {
    Response::builder().status(status).body(Full::new(body.into())).unwrap()
}

pub(crate) fn error(status: u16, code: &str) -> Reply {
    reply(status, format!("<Error><Code>{code}</Code><Message>{code}</Message></Error>"))
}

fn assert_signed(headers: &http::HeaderMap) {
    let signed: Vec<_> = headers["authorization"].to_str().unwrap().split(['=', ';', ',']).collect();
    for name in headers.keys().map(http::HeaderName::as_str) {
        assert!(
            signed.contains(&name) || ["authorization", "content-length"].contains(&name),
            "{name} is not signed"
        );
    }
}

/// Lists one part for each page.
fn list_parts(state: &State, query: &Query) -> Reply {
    let Some((_, parts)) = state.uploads.get(query.get("uploadId").unwrap()) else {
        return error(404, "NoSuchUpload");
    };
    let after: u32 = query.get("part-number-marker").map_or(0, |number| number.parse().unwrap());
    let mut rest = parts.range(after + 1..);
    let part = rest.next().map_or(String::new(), |(number, body)| {
        let (size, etag) = (body.len(), md5_hex(body));
        format!("<Part><PartNumber>{number}</PartNumber><Size>{size}</Size><ETag>{etag}</ETag></Part>")
    });
    let has_more = rest.next().is_some();
    reply(200, format!("<ListPartsResult><IsTruncated>{has_more}</IsTruncated>{part}</ListPartsResult>"))
}

fn create_upload(state: &mut State, object: Stored) -> Reply {
    state.created_uploads += 1;
    let id = state.created_uploads;
    state.uploads.insert(id.to_string(), (object, BTreeMap::new()));
    reply(
        200,
        format!("<InitiateMultipartUploadResult><UploadId>{id}</UploadId></InitiateMultipartUploadResult>"),
    )
}

fn with_etag(etag: &str) -> Reply {
    Response::builder().header("etag", format!("\"{etag}\"")).body(Full::default()).unwrap()
}

fn describe(key: &str, stored: &Stored) -> String {
    let (size, date) = (stored.body.as_ref().map_or(0, Vec::len), write_iso(stored.modified_ms));
    format!(
        "<Key>{key}</Key><Size>{size}</Size><ETag>{}</ETag><LastModified>{date}</LastModified>",
        stored.etag
    )
}

impl Store {
    pub(crate) fn new(env: Env) -> Self {
        Self { env, state: Arc::default() }
    }

    /// The content of each current object.
    pub(crate) fn objects(&self) -> BTreeMap<String, Vec<u8>> {
        let keys = &self.state.lock().keys;
        keys.iter()
            .filter_map(|(key, versions)| Some((key.clone(), versions.first()?.body.clone()?)))
            .collect()
    }

    fn random_below(&self, sides: u64) -> u64 {
        self.env.random_u64() % sides
    }

    async fn serve(self, request: Request<Incoming>) -> io::Result<Reply> {
        let (mut parts, body) = request.into_parts();
        let (mut pieces, mut body) = (body, Vec::new());
        while let Some(frame) = pieces.frame().await {
            let piece = frame.map_err(io::Error::other)?.into_data().unwrap();
            let pause = self.state.lock().upload_time_per_byte * piece.len() as u32;
            tokio::time::sleep(pause).await;
            body.extend(piece);
        }
        assert_signed(&parts.headers);
        self.state.lock().requests.push(Instant::now());
        if let Some(answer) = self.state.lock().rule.and_then(|rule| rule(&mut parts)) {
            return Ok(answer);
        }
        let in_host = parts.headers["host"].as_bytes().starts_with(b"bucket.");
        let key = parts.uri.path().strip_prefix(if in_host { "/" } else { "/bucket/" }).unwrap();
        let query = Query::parse(parts.uri.query().unwrap_or_default()).unwrap();
        let is_download =
            parts.method == Method::GET && !key.is_empty() && !query.has("acl") && !query.has("tagging");
        let (is_hostile, download_time) = {
            let state = &mut *self.state.lock();
            state.downloads += usize::from(is_download && !parts.headers.contains_key("range"));
            (state.is_hostile, state.download_time)
        };
        if self.state.lock().is_down {
            return Ok(error(503, "ServiceUnavailable"));
        }
        if self.state.lock().lacks_bucket {
            return Ok(error(404, "NoSuchBucket"));
        }
        let has_path_keys = self.state.lock().has_path_keys;
        if has_path_keys && key.contains("//") {
            return Ok(error(400, "XMinioInvalidResourceName"));
        }
        let key = if has_path_keys { key.trim_start_matches('/') } else { key };
        let fault = if is_hostile { self.random_below(40) } else { u64::MAX };
        match fault {
            0 | 1 => return Ok(error(503, "SlowDown")),
            2 => return Ok(reply(404, "404 page not found")),
            3 if !is_download => return Ok(error(200, "InternalError")),
            _ => {}
        }
        let answer =
            if key.is_empty() { self.bucket(&query) } else { self.object(&parts, key, &query, body) };
        let is_slow = is_download && !parts.headers.contains_key("range");
        tokio::time::sleep(if is_slow {
            download_time
        } else {
            Duration::from_millis(self.random_below(30))
        })
        .await;
        // The request has had its effect.
        if fault == 4 { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(answer) }
    }

    fn bucket(&self, query: &Query) -> Reply {
        let state = self.state.lock();
        if query.has("acl") {
            return reply(200, "<AccessControlPolicy/>");
        }
        if query.has("object-lock") {
            return error(404, "ObjectLockConfigurationNotFoundError");
        }
        if query.has("versioning") {
            let status = if state.is_versioned { "Enabled" } else { "" };
            return reply(
                200,
                format!("<VersioningConfiguration><Status>{status}</Status></VersioningConfiguration>"),
            );
        }
        if !query.has("max-keys") {
            return reply(200, "");
        }
        let (of_versions, prefix) = (query.has("versions"), query.get("prefix").unwrap_or_default());
        let mut keys: Vec<_> = state.keys.iter().filter(|(key, _)| key.starts_with(prefix)).collect();
        if state.lists_in_reverse {
            keys.reverse();
        }
        let after =
            ["key-marker", "continuation-token", "start-after"].iter().find_map(|name| query.get(name));
        let after = after.filter(|after| *after != "-");
        let after_id: usize = query.get("version-id-marker").map_or(0, |id| id.parse().unwrap());
        let mut entries = Vec::new();
        for (key, versions) in keys {
            for (index, stored) in versions.iter().enumerate() {
                let id = versions.len() - index;
                let is_after = after.is_none_or(|after| {
                    if key == after {
                        id < after_id
                    } else {
                        (key.as_str() > after) != state.lists_in_reverse
                    }
                });
                let text = format!(
                    "{}<VersionId>{id}</VersionId><IsLatest>{}</IsLatest>",
                    describe(key, stored),
                    index == 0
                );
                let element = match (of_versions, &stored.body) {
                    (true, Some(_)) => "Version",
                    (true, None) => "DeleteMarker",
                    (false, Some(_)) if index == 0 => "Contents",
                    (false, _) => continue,
                };
                entries.extend(is_after.then(|| (key, id, format!("<{element}>{text}</{element}>"))));
            }
        }
        let max: usize = query.get("max-keys").unwrap().parse().unwrap();
        let count = if state.is_hostile { max.min(1 + self.random_below(6) as usize) } else { max };
        // A token must not repeat, so an empty page comes only first.
        let is_first = !query.has("key-marker") && !query.has("continuation-token");
        let count = if state.is_hostile && is_first && self.random_below(3) == 0 { 0 } else { count };
        let mut text = format!("<IsTruncated>{}</IsTruncated>", entries.len() > count);
        entries.truncate(count);
        let (key, id) = entries.last().map_or((after.unwrap_or("-"), 0), |(key, id, _)| (key.as_str(), *id));
        write!(
            text,
            "<NextContinuationToken>{key}</NextContinuationToken><NextKeyMarker>{key}</NextKeyMarker>"
        )
        .unwrap();
        write!(text, "<NextVersionIdMarker>{id}</NextVersionIdMarker>").unwrap();
        text.extend(entries.into_iter().map(|(_, _, entry)| entry));
        let root = if of_versions { "ListVersionsResult" } else { "ListBucketResult" };
        reply(200, format!("<{root}>{text}</{root}>"))
    }

    fn object(&self, request: &http::request::Parts, key: &str, query: &Query, body: Vec<u8>) -> Reply {
        let state = &mut *self.state.lock();
        let header = |name: &str| request.headers.get(name).map(|value| value.to_str().unwrap().to_owned());
        let upload = query.get("uploadId").unwrap_or_default();
        if request.method.is_safe() && !upload.is_empty() {
            return list_parts(state, query);
        }
        if request.method.is_safe() {
            let versions = state.keys.get(key).map_or(&[][..], Vec::as_slice);
            let index = query.get("versionId").map_or(0, |id| versions.len() - id.parse::<usize>().unwrap());
            return versions
                .get(index)
                .map_or_else(|| error(404, "NoSuchKey"), |stored| read(stored, query, header("range")));
        }
        state.unmarked_writes += usize::from(header("x-hayloft-replica").is_none());
        if state.denied_prefix.is_some_and(|prefix| key.starts_with(prefix)) {
            return error(403, "AccessDenied");
        }
        if query.has("tagging") {
            return set_tag(state, key, &body);
        }
        let names = request
            .headers
            .keys()
            .map(ToString::to_string)
            .filter(|name| name.starts_with("x-amz-meta-") || name == "content-type");
        let mut new = Stored {
            metadata: names.map(|name| (name.clone(), header(&name).unwrap())).collect(),
            tag: header("x-amz-tagging").map(|tags| tags["t=".len()..].to_owned()),
            ..Stored::of(body, self.env.wall_millis().saturating_add_signed(state.clock_offset_ms))
        };
        let answer = match (request.method.as_str(), query.has("uploadId")) {
            ("DELETE", true) => {
                return state.uploads.remove(upload).map_or(error(404, "NoSuchUpload"), |_| reply(204, ""));
            }
            ("DELETE", false) => {
                state.keys.remove(key);
                return reply(204, "");
            }
            ("POST", false) => return create_upload(state, new),
            ("POST", true) => {
                let Some((created, parts)) = state.uploads.remove(upload) else {
                    return error(404, "NoSuchUpload");
                };
                let md5s = parts.values().fold(Md5::new(), |md5, part| md5.chain_update(Md5::digest(part)));
                let standard = format!("{}-{}", hex::encode(md5s.finalize()), parts.len());
                let body = parts.into_values().collect::<Vec<_>>().concat();
                let etag = if state.has_standard_etags { standard } else { format!("{}-9", md5_hex(&body)) };
                new = Stored { etag, body: Some(body), ..created };
                reply(
                    200,
                    format!(
                        "<CompleteMultipartUploadResult><ETag>{}</ETag></CompleteMultipartUploadResult>",
                        new.etag
                    ),
                )
            }
            (_, true) => {
                assert!(header("content-md5").is_some());
                let Some((_, parts)) = state.uploads.get_mut(upload) else {
                    return error(404, "NoSuchUpload");
                };
                parts.insert(query.get("partNumber").unwrap().parse().unwrap(), new.body.unwrap());
                state.accepted_parts += 1;
                return with_etag(&new.etag);
            }
            (_, false) => with_etag(&new.etag),
        };
        state.written.push((key.to_owned(), new.body.clone().unwrap()));
        state.keys.insert(key.to_owned(), vec![new]);
        answer
    }
}

/// Stores the first tag of a document. An empty body removes the tag.
fn set_tag(state: &mut State, key: &str, body: &[u8]) -> Reply {
    let Some(versions) = state.keys.get_mut(key) else { return error(404, "NoSuchKey") };
    let text = String::from_utf8_lossy(body);
    versions[0].tag = text.split_once("<Value>").map(|(_, rest)| rest.split_once('<').unwrap().0.to_owned());
    reply(200, "")
}

fn read(stored: &Stored, query: &Query, range: Option<String>) -> Reply {
    let Some(body) = &stored.body else { return error(404, "NoSuchKey") };
    if query.has("tagging") {
        let tag = stored.tag.as_ref().map(|value| format!("<Tag><Key>t</Key><Value>{value}</Value></Tag>"));
        return reply(200, format!("<Tagging><TagSet>{}</TagSet></Tagging>", tag.unwrap_or_default()));
    }
    if query.has("acl") {
        let everybody = "<Grantee><URI>http://acs.amazonaws.com/groups/global/AllUsers</URI></Grantee>";
        let grant =
            stored.is_public.then(|| format!("<Grant>{everybody}<Permission>READ</Permission></Grant>"));
        let list = format!("<AccessControlList>{}</AccessControlList>", grant.unwrap_or_default());
        return reply(200, format!("<AccessControlPolicy>{list}</AccessControlPolicy>"));
    }
    let mut response = Response::builder()
        .header("etag", format!("\"{}\"", stored.etag))
        .header("last-modified", date::http(stored.modified_ms))
        .header("x-amz-tagging-count", usize::from(stored.tag.is_some()));
    for (name, value) in &stored.metadata {
        response = response.header(name, value);
    }
    let mut bytes = &body[..];
    if let Some((first, last)) = range.as_ref().and_then(|range| range["bytes=".len()..].split_once('-')) {
        let (first, last): (usize, usize) = (first.parse().unwrap(), last.parse().unwrap_or(usize::MAX));
        let last = last.min(body.len() - 1);
        bytes = &body[first..=last];
        response =
            response.status(206).header("content-range", format!("bytes {first}-{last}/{}", body.len()));
    }
    response.header("content-length", bytes.len()).body(Full::new(Bytes::copy_from_slice(bytes))).unwrap()
}

/// Stores by their address.
pub(crate) struct Stores(pub(crate) BTreeMap<&'static str, Store>);

#[async_trait]
impl Net for Stores {
    async fn dial(&self, addr: &str) -> io::Result<BoxStream> {
        let store =
            self.0.get(addr.trim_start_matches("bucket.")).ok_or(io::ErrorKind::ConnectionRefused)?.clone();
        store.state.lock().connections += 1;
        let (ours, theirs) = tokio::io::duplex(4096);
        store.env.clone().spawn("store", async move {
            let service = service_fn(|request| store.clone().serve(request));
            // A dropped connection is one of the faults.
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(theirs), service)
                .await;
        });
        Ok(Box::new(ours))
    }

    async fn listen(&self, _: &str) -> io::Result<Box<dyn Listener>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
