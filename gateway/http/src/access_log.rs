//! The access log: one JSON line for each request, and for each object of a batch deletion or an archive (`deploy/docs/monitoring.md`).
//!
//! A request only queues its lines. If the writer cannot keep up, the clients that queue most lose lines, which are counted.
//! Queries and headers can hold secrets, so only the fields of [`Details`] are taken from them.

use super::date;
use super::observe::Finished;
use hayloft_common::env::Env;
use hayloft_common::limits::MAX_OBJECT_KEY;
use hayloft_common::terminal::printable_json;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// A client may queue no more than is left of this, so that it always leaves as much for the others.
const MAX_QUEUED_BYTES: usize = 32 << 20;
/// The limits of fields. The long one fits a bucket and a percent-encoded key.
const SHORT: usize = 256;
const LONG: usize = 3 * MAX_OBJECT_KEY + SHORT;
/// The bytes that a K2V batch's line lists. Further items are only counted.
const MAX_ITEM_BYTES: usize = 4 << 20;
/// The number of clients whose dropped requests are counted separately.
const MAX_DROPPING_CLIENTS: usize = 1000;
/// The pause between writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// How long shutdown waits for the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

tokio::task_local! {
    static CURRENT: Option<Record>;
}

/// The log fields of a request, filled in by the server and the handlers.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Details {
    pub request_id: String,
    pub client: String,
    pub method: String,
    /// Without the query.
    pub path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_agent: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// A token's ID, `admin_token` for the configured one, or the address of an operator who used single sign-on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_token: Option<String>,
    /// The key, token, target or machine that an admin request names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// Where a restore or an export writes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// The access key id. Set only after the request's signature has been verified.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_key: Option<String>,
    /// The subject of the identity token from which the request's credentials come.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// The ID of the bucket that an admin request acted on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_source: Option<String>,
    /// An error code, or `Deleted` for a key of a batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<&'static str>,
    /// How much an admin request changed, such as the objects that it `restored`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub counts: BTreeMap<&'static str, u64>,
    #[serde(skip)]
    pub batch: Vec<BatchKey>,
    /// The partition key of each K2V item or range, with the sort key, prefix or start.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub items: Vec<(String, Option<String>)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub more_items: Option<usize>,
    /// The log, and the name of the port.
    #[serde(skip)]
    pub log: Option<(Arc<AccessLog>, &'static str)>,
    /// See [`with_line_per_object`].
    #[serde(skip)]
    pub has_line_per_object: bool,
}

fn truncate(text: &mut String, max: usize) {
    if text.len() > max {
        text.truncate(text.floor_char_boundary(max));
        text.push('…');
    }
}

impl Details {
    fn truncate(&mut self) {
        let short = [
            &mut self.user_agent,
            &mut self.host,
            &mut self.resource,
            &mut self.destination,
            &mut self.bucket,
            &mut self.version_id,
        ];
        for text in short.into_iter().flatten().chain([&mut self.client, &mut self.method]) {
            truncate(text, SHORT);
        }
        for text in [&mut self.key, &mut self.copy_source].into_iter().flatten().chain([&mut self.path]) {
            truncate(text, LONG);
        }
    }

    /// The fields that the line of each object repeats.
    fn for_objects(&self) -> Self {
        let mut shared =
            Self { user_agent: None, host: None, copy_source: None, counts: BTreeMap::new(), ..self.clone() };
        truncate(&mut shared.path, SHORT);
        shared
    }

    /// Who shares the queue with the others: a credential, or else an address. An IPv6 /64 counts as one.
    fn author(&self) -> String {
        let address = || match self.client.parse::<SocketAddr>().map(|peer| peer.ip().to_canonical()) {
            Ok(IpAddr::V6(ip)) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).to_string(),
            Ok(ip) => ip.to_string(),
            Err(_) => self.client.clone(),
        };
        self.access_key.clone().or_else(|| self.admin_token.clone()).unwrap_or_else(address)
    }
}

/// One key of a batch deletion or an export.
#[derive(Clone, Debug)]
pub struct BatchKey {
    pub key: String,
    pub version_id: Option<String>,
    pub result: &'static str,
}

pub type Record = Arc<Mutex<Details>>;

/// The record of the request that this task serves, if there is an access log.
pub fn current() -> Option<Record> {
    CURRENT.try_with(Clone::clone).ok().flatten()
}

/// Applies `add` to the record of the [`current`] request. Does nothing if there is no access log.
pub fn annotate(add: impl FnOnce(&mut Details)) {
    if let Some(record) = current() {
        add(&mut record.lock());
    }
}

/// Records an access decision. A request's first one names its subject; later ones concern a copy's source or a website's error page.
pub fn record_access(bucket: &str, key: Option<&str>, is_denied: bool) {
    annotate(|details| {
        if details.has_line_per_object || details.bucket.is_none() {
            (details.bucket, details.key) = (Some(bucket.to_owned()), key.map(str::to_owned));
            details.result = is_denied.then_some("AccessDenied");
        }
        if let Some((log, api)) = details.log.clone().filter(|_| details.has_line_per_object) {
            let (status, latency) = (if is_denied { 403 } else { 200 }, Duration::ZERO);
            let read = Finished {
                api,
                endpoint: "GetObject",
                status,
                latency,
                duration: latency,
                bytes_sent: 0,
                bytes_received: 0,
            };
            log.add(log.env.wall_millis(), &read, details);
        }
    });
}

/// Records the K2V items or ranges that a request names.
pub fn record_items<'a>(items: impl IntoIterator<Item = (&'a str, Option<&'a str>)>) {
    annotate(|details| {
        let mut bytes = 0;
        for item @ (partition_key, sort_key) in items {
            bytes += serde_json::to_string(&item).map_or(0, |json| printable_json(&json).len());
            if bytes > MAX_ITEM_BYTES {
                *details.more_items.get_or_insert(0) += 1;
            } else {
                details.items.push((partition_key.to_owned(), sort_key.map(str::to_owned)));
            }
        }
    });
}

/// Continues the [`current`] request in `future`, in which each access gets a line at once. For a download of any number of objects.
pub fn with_line_per_object<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let details =
        current().map(|record| Details { has_line_per_object: true, ..record.lock().for_objects() });
    with_record(details.map(|details| Record::new(details.into())), future)
}

pub(super) fn with_record<F: Future>(record: Option<Record>, future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(record, future)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Line<'a> {
    time: &'a str,
    api: &'static str,
    operation: &'static str,
    status: u16,
    #[serde(flatten)]
    details: &'a Details,
    bytes_received: u64,
    bytes_sent: u64,
    duration_ms: u64,
}

fn lines(time: &str, request: &Finished, details: &mut Details) -> String {
    let mut text = String::new();
    let mut add = |details: &mut Details, (bytes_received, bytes_sent)| {
        details.truncate();
        let (api, operation, status) = (request.api, request.endpoint, request.status);
        let duration_ms = request.duration.as_millis() as u64;
        let line = Line { time, api, operation, status, details, bytes_received, bytes_sent, duration_ms };
        // Serialization cannot fail, because a line has only strings and numbers.
        text += &printable_json(&serde_json::to_string(&line).unwrap_or_default());
        text.push('\n');
    };
    add(details, (request.bytes_received, request.bytes_sent));
    let mut shared = None;
    for BatchKey { key, version_id, result } in std::mem::take(&mut details.batch) {
        let line = shared.get_or_insert_with(|| details.for_objects());
        (line.key, line.version_id, line.result) = (Some(key), version_id, Some(result));
        add(line, (0, 0));
    }
    text
}

/// The lines that wait for the next write.
#[derive(Default)]
struct Queue {
    text: String,
    requests: u64,
    bytes_by_author: BTreeMap<String, usize>,
    /// The requests that are missing from the log, by their author if that is known.
    dropped: BTreeMap<Option<String>, u64>,
}

impl Queue {
    fn add(&mut self, author: String, lines: &str) {
        if self.bytes_by_author.get(&author).unwrap_or(&0) + self.text.len() + 2 * lines.len()
            > MAX_QUEUED_BYTES
        {
            let author = (self.dropped.len() < MAX_DROPPING_CLIENTS).then_some(author);
            *self.dropped.entry(author).or_default() += 1;
        } else {
            *self.bytes_by_author.entry(author).or_default() += lines.len();
            self.text += lines;
            self.requests += 1;
        }
    }
}

pub struct AccessLog {
    env: Env,
    queue: Mutex<Queue>,
    queued: Notify,
    writing: tokio::sync::Mutex<()>,
}

impl std::fmt::Debug for AccessLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AccessLog").finish_non_exhaustive()
    }
}

/// The file is opened for each write, so that it can be rotated without a signal.
fn append(path: &Path, text: &[u8]) -> io::Result<()> {
    if path == Path::new("-") {
        return io::stdout().write_all(text);
    }
    File::options().create(true).append(true).mode(0o600).open(path)?.write_all(text)
}

impl AccessLog {
    /// Fails if `path` cannot be written.
    pub fn start(env: &Env, path: PathBuf) -> io::Result<Arc<Self>> {
        append(&path, b"")?;
        let log = Arc::new(Self {
            env: env.clone(),
            queue: Mutex::default(),
            queued: Notify::new(),
            writing: ().into(),
        });
        env.spawn("access log", log.clone().write(path));
        Ok(log)
    }

    /// Queues a request's lines without blocking.
    pub(super) fn add(&self, now_ms: u64, request: &Finished, details: &mut Details) {
        let (text, author) = (lines(&date::iso(now_ms), request, details), details.author());
        self.queue.lock().add(author, &text);
        self.queued.notify_one();
    }

    /// Waits for a short time until all queued lines are written.
    pub async fn flush(&self) {
        let written = async {
            while self.queue.lock().requests > 0 {
                tokio::time::sleep(WRITE_INTERVAL / 5).await;
            }
            drop(self.writing.lock().await);
        };
        if tokio::time::timeout(FLUSH_TIMEOUT, written).await.is_err() {
            tracing::warn!("the last lines of the access log were not written");
        }
    }

    async fn write(self: Arc<Self>, path: PathBuf) {
        let mut is_failing = false;
        loop {
            self.queued.notified().await;
            let writing = self.writing.lock().await;
            let Queue { mut text, mut requests, dropped, .. } = std::mem::take(&mut *self.queue.lock());
            for (author, count) in dropped {
                let time = date::iso(self.env.wall_millis());
                text += &serde_json::json!({"time": time, "droppedRequests": count, "droppedFrom": author})
                    .to_string();
                text.push('\n');
                requests += count;
            }
            let path = path.clone();
            let Ok(written) = self.env.run_blocking(move || append(&path, text.as_bytes())).await else {
                return;
            };
            drop(writing);
            if let Err(error) = &written {
                *self.queue.lock().dropped.entry(None).or_default() += requests;
                if !is_failing {
                    tracing::warn!(%error, "cannot write the access log, so requests are missing from it; check its disk");
                }
            }
            is_failing = written.is_err();
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn floods_lose_only_their_own_lines_while_the_disk_hangs() {
        let (mut queue, batch) = (Queue::default(), "x".repeat(300_000));
        for flooder in 0..50 {
            for _ in 0..100 {
                queue.add(flooder.to_string(), &batch);
            }
            queue.add("reader".to_owned(), &batch[..400]);
        }
        assert!(queue.text.len() <= MAX_QUEUED_BYTES);
        assert_eq!((queue.bytes_by_author["reader"], queue.dropped.len()), (50 * 400, 50));
    }
}
