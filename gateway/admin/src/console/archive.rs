//! Streams a ZIP archive of the objects below `prefix`, or of those that the `name` parameters select within it. With `at`, they come from
//! recovery points.
//!
//! Objects that the caller may not read, or that are encrypted with SSE-C, are left out. Text files at the end list them, so that the
//! archive does not look complete.

use super::Console;
use super::response::{HttpError, HttpResult, attachment};
use super::zip::Zip;
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use futures::{Stream, StreamExt as _};
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_gateway_api::auth::Caller;
use hayloft_gateway_api::authorize::{self, AccessRequest, NotAuthorized, Permit, Requester};
use hayloft_gateway_api::s3::actions::{self, Call};
use hayloft_gateway_api::s3::operation::{GET_OBJECT, LIST_OBJECTS};
use hayloft_gateway_data::restore::PastBucket;
use hayloft_gateway_data::{ClientRead, DomainError, Gateway, ListRequest, ListStart, Listed, OpenObject};
use hayloft_gateway_http::access_log;
use hayloft_gateway_http::body::ResponseBody;
use hayloft_gateway_http::percent::encode;
use hayloft_gateway_http::query::Query;
use hayloft_gateway_http::server::RequestInfo;
use http::request::Parts;
use std::io;
use std::sync::Arc;
use tokio::sync::mpsc::{self, Sender};

/// Chunks buffered for the connection.
const BUFFERED_CHUNKS: usize = 4;
/// The file name and explanation of each archive entry that lists omitted objects.
const DENIED_LIST: (&str, &str) = ("hayloft-access-denied.txt", "access was denied");
const ENCRYPTED_LIST: (&str, &str) =
    ("hayloft-customer-keys.txt", "they can be read only with their customer-provided key (SSE-C)");
/// The maximum number of keys listed in such an entry. Further ones are only counted.
const MAX_OMITTED_NAMES: usize = 1000;

enum ArchiveError {
    /// The browser closed the connection.
    Disconnected,
    Failed(DomainError),
}

impl From<DomainError> for ArchiveError {
    fn from(error: DomainError) -> Self {
        Self::Failed(error)
    }
}

impl Console {
    pub(super) async fn archive(&self, caller: Caller, request: &Parts, info: &RequestInfo) -> HttpResult {
        let query = Query::parse(request.uri.query().unwrap_or_default()).unwrap_or_default();
        let bucket = query
            .get("bucket")
            .ok_or_else(|| HttpError::bad_request("the query parameter `bucket` is missing"))?;
        let prefix = query.get("prefix").unwrap_or_default().to_owned();
        let names = selection(&query);
        let source = if let Some(at) = query.get("at") {
            Source::Past(Box::new(self.past_bucket(&caller, (bucket, None), at).await?))
        } else {
            let requester = Requester::new(caller, &request.headers, info, self.now_secs());
            Source::Present(Box::new(self.authorize_listing(&requester, bucket, &prefix).await?))
        };
        let folder = prefix.trim_end_matches('/').rsplit('/').next().filter(|name| !name.is_empty());
        let name = format!("{}.zip", folder.unwrap_or(bucket));
        let (sender, mut chunks) = mpsc::channel(BUFFERED_CHUNKS);
        let (gateway, now_ms) = (self.gateway.clone(), self.env.wall_millis());
        self.env.spawn(
            "archive",
            access_log::with_line_per_object(async move {
                if let Err(ArchiveError::Failed(error)) =
                    write(&gateway, &source, &prefix, &names, now_ms, &sender).await
                {
                    // Abort the connection, so that a partial archive does not look complete.
                    let _ = sender.send(Err(io::Error::other(error.to_string()))).await;
                }
            }),
        );
        let stream = futures::stream::poll_fn(move |cx| chunks.poll_recv(cx)).boxed();
        Ok(attachment(&name, "application/zip", ResponseBody::Stream { stream, left: None }))
    }

    async fn authorize_listing(
        &self,
        requester: &Requester,
        bucket: &str,
        prefix: &str,
    ) -> Result<Permit, HttpError> {
        // Authorize the listing with only the prefix, so that the request's other parameters cannot affect policy conditions.
        let list_query = Query::parse(&format!("prefix={}", encode(prefix, true))).unwrap_or_default();
        let list =
            access_request(requester, Call { query: &list_query, ..Call::plain(&LIST_OBJECTS, bucket, "") })?;
        if list.snapshot.is_some() {
            return Err(HttpError::bad_request("a folder of a snapshot cannot be downloaded as an archive"));
        }
        let listing = authorize::authorize(&self.gateway, list).await.map_err(DomainError::from)?;
        let read = access_request(requester, Call::plain(&GET_OBJECT, bucket, prefix))?;
        authorize::admit(&self.gateway, &read, &[]).await.map_err(DomainError::from)?;
        Ok(listing)
    }
}

/// Where an archive's objects come from.
enum Source {
    Present(Box<Permit>),
    Past(Box<PastBucket>),
}

/// Returns the selected names, without duplicates or names inside a selected folder. An empty name selects the whole prefix.
fn selection(query: &Query) -> Vec<String> {
    let parameters = query.iter().filter(|(parameter, _)| *parameter == "name");
    let mut names: Vec<String> = parameters.map(|(_, name)| name.to_owned()).collect();
    if names.is_empty() {
        names.push(String::new());
    }
    names.sort();
    names.dedup_by(|name, previous| {
        name == previous || (is_folder(previous) && name.starts_with(previous.as_str()))
    });
    names
}

fn is_folder(name: &str) -> bool {
    name.is_empty() || name.ends_with('/')
}

fn access_request(requester: &Requester, call: Call<'_>) -> Result<AccessRequest, DomainError> {
    actions::access_request(requester.clone(), call).map_err(|error| DomainError::Internal(error.to_string()))
}

/// Why a listed object is not in the archive.
enum Skipped {
    Denied,
    NeedsCustomerKey,
    Deleted,
}

/// The objects that were left out for one reason.
#[derive(Default)]
struct Omitted {
    count: u64,
    names: Vec<String>,
}

impl Omitted {
    fn add(&mut self, key: &str) {
        self.count += 1;
        if self.names.len() < MAX_OMITTED_NAMES {
            self.names.push(key.escape_debug().to_string());
        }
    }
}

/// Opens a listed object, authorizing it as a separate GetObject request.
async fn open(
    gateway: &Gateway,
    source: &Source,
    key: &str,
) -> Result<Result<OpenObject, Skipped>, DomainError> {
    let listing = match source {
        Source::Present(listing) => listing,
        Source::Past(past) => {
            access_log::record_access(&past.bucket.name, Some(key), false);
            return unlocked(past.objects.open(&past.bucket, key, None).await);
        }
    };
    let AccessRequest { requester, bucket, .. } = listing.request();
    let read = access_request(requester, Call::plain(&GET_OBJECT, bucket, key))?;
    let permit = match authorize::authorize(gateway, read).await {
        Ok(permit) => permit,
        Err(NotAuthorized::Denied { .. }) => {
            // Abort the download if the caller has also lost permission to list, so that the archive does not look complete.
            listing.confirm(gateway).await?;
            return Ok(Err(Skipped::Denied));
        }
        Err(NotAuthorized::Failed(error)) => return Err(error),
    };
    let gets_body = |_: &_, metadata: &_| permit.would_allow(metadata);
    let client = ClientRead { customer_key: None, gets_body: &gets_body };
    match gateway.overlay.open_for(Some(client), permit.bucket(), key, None, Some(0..u64::MAX)).await {
        Ok(open) if permit.check_object(open.head.metadata()).is_err() => Ok(Err(Skipped::Denied)),
        opened => unlocked(opened),
    }
}

fn unlocked(opened: Result<OpenObject, DomainError>) -> Result<Result<OpenObject, Skipped>, DomainError> {
    match opened.and_then(|mut open| open.head.unlock(None).map(|()| open)) {
        Ok(open) => Ok(Ok(open)),
        Err(DomainError::CustomerKeyMissing) => Ok(Err(Skipped::NeedsCustomerKey)),
        Err(DomainError::NoSuchKey { .. }) => Ok(Err(Skipped::Deleted)),
        Err(error) => Err(error),
    }
}

async fn send(sink: &Sender<io::Result<Bytes>>, bytes: impl Into<Bytes>) -> Result<(), ArchiveError> {
    sink.send(Ok(bytes.into())).await.map_err(|_| ArchiveError::Disconnected)
}

async fn write(
    gateway: &Arc<Gateway>,
    source: &Source,
    prefix: &str,
    names: &[String],
    now_ms: u64,
    sink: &Sender<io::Result<Bytes>>,
) -> Result<(), ArchiveError> {
    // Names in the archive begin with the folder itself.
    let strip_len = prefix.trim_end_matches('/').rfind('/').map_or(0, |slash| slash + 1);
    let mut archive = Archive {
        gateway,
        source,
        strip_len,
        zip: Zip::default(),
        sink,
        denied: Omitted::default(),
        encrypted: Omitted::default(),
    };
    for name in names {
        let key = format!("{prefix}{name}");
        if is_folder(name) {
            archive.add_folder(&key).await?;
        } else {
            archive.add_object(&key).await?;
        }
    }
    let (denied, encrypted) = (std::mem::take(&mut archive.denied), std::mem::take(&mut archive.encrypted));
    archive.add_list(DENIED_LIST, denied, now_ms).await?;
    archive.add_list(ENCRYPTED_LIST, encrypted, now_ms).await?;
    send(sink, archive.zip.finish()).await
}

/// An archive that is being sent.
struct Archive<'a> {
    gateway: &'a Gateway,
    source: &'a Source,
    /// The length of the key prefix that is stripped to form an entry name.
    strip_len: usize,
    zip: Zip,
    sink: &'a Sender<io::Result<Bytes>>,
    denied: Omitted,
    encrypted: Omitted,
}

impl Archive<'_> {
    async fn add_folder(&mut self, prefix: &str) -> Result<(), ArchiveError> {
        let mut start = ListStart::Beginning;
        loop {
            let list = ListRequest { prefix: prefix.to_owned(), delimiter: None, start, max: MAX_LIST_PAGE };
            let page = match self.source {
                Source::Present(listing) => {
                    listing.confirm(self.gateway).await.map_err(DomainError::from)?;
                    self.gateway.overlay.list(listing.bucket(), list).await?
                }
                Source::Past(past) => past.objects.list(&past.bucket, list).await?,
            };
            for listed in page.entries {
                if let Listed::Entry(entry) = listed {
                    self.add_object(&entry.key).await?;
                }
            }
            match page.next {
                Some(next) => start = ListStart::Token(next),
                None => return Ok(()),
            }
        }
    }

    async fn add_object(&mut self, key: &str) -> Result<(), ArchiveError> {
        match open(self.gateway, self.source, key).await? {
            Ok(open) => {
                let (size, modified_ms) = (open.head.version.size, open.head.version.modified_ms);
                let name = key.get(self.strip_len..).unwrap_or(key).trim_start_matches('/');
                self.add_entry(name, size, modified_ms, open.read(0..u64::MAX)).await?;
            }
            Err(Skipped::Deleted) => {}
            Err(Skipped::Denied) => self.denied.add(key),
            Err(Skipped::NeedsCustomerKey) => self.encrypted.add(key),
        }
        Ok(())
    }

    async fn add_list(
        &mut self,
        (name, reason): (&str, &str),
        omitted: Omitted,
        now_ms: u64,
    ) -> Result<(), ArchiveError> {
        if omitted.count == 0 {
            return Ok(());
        }
        let (count, names) = (omitted.count, omitted.names.join("\n"));
        let text = Bytes::from(format!("Objects left out because {reason}: {count}\n\n{names}\n"));
        self.add_entry(name, text.len() as u64, now_ms, futures::stream::iter([Ok(text)])).await
    }

    async fn add_entry(
        &mut self,
        name: &str,
        size: u64,
        modified_ms: u64,
        mut data: impl Stream<Item = Result<Bytes, DomainError>> + Unpin,
    ) -> Result<(), ArchiveError> {
        send(self.sink, self.zip.begin(name, size, modified_ms)).await?;
        let mut crc = Digest::new(CrcAlgorithm::Crc32IsoHdlc);
        while let Some(chunk) = data.next().await {
            let chunk = chunk?;
            crc.update(&chunk);
            let mut begin = 0;
            for (frame, end) in self.zip.frames(chunk.len()) {
                send(self.sink, frame).await?;
                send(self.sink, chunk.slice(begin..end)).await?;
                begin = end;
            }
        }
        send(self.sink, self.zip.end(crc.finalize() as u32)).await
    }
}
