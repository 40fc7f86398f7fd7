//! The access log: one JSON line for each request, and for each key of a batch deletion (`deploy/docs/monitoring.md`).
//!
//! A request only queues its lines. If the writer cannot keep up, lines are dropped and counted. Queries and headers can hold secrets, so
//! only the fields of [`Details`] are taken from them.

use super::date;
use super::observe::Finished;
use hayloft_common::env::Env;
use parking_lot::Mutex;
use serde::Serialize;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;

/// The limit on queued bytes.
const MAX_QUEUED_BYTES: usize = 16 << 20;
/// The maximum number of requests per write.
const MAX_BATCH: usize = 4096;
/// The pause between writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
/// How long shutdown waits for the last lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

tokio::task_local! {
    static CURRENT: Option<Record>;
}

/// The log fields of a request, filled in by the server and the handlers.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Details {
    pub request_id: String,
    pub client: String,
    pub method: String,
    /// Without the query.
    pub path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user_agent: Option<String>,
    /// The access key id. Set only after the request's signature has been verified.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub access_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_source: Option<String>,
    /// An error code, or `Deleted` for a key of a batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<&'static str>,
    #[serde(skip)]
    pub batch: Vec<BatchKey>,
}

/// One key of a batch deletion.
#[derive(Debug)]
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

fn lines(time: &str, request: &Finished, details: &mut Details) -> Vec<u8> {
    let mut text = Vec::new();
    let mut add = |details: &Details, (bytes_received, bytes_sent)| {
        let (api, operation, status) = (request.api, request.endpoint, request.status);
        let duration_ms = request.duration.as_millis() as u64;
        // Serialization cannot fail, because a line has only strings and numbers.
        let _ = serde_json::to_writer(
            &mut text,
            &Line { time, api, operation, status, details, bytes_received, bytes_sent, duration_ms },
        );
        text.push(b'\n');
    };
    add(details, (request.bytes_received, request.bytes_sent));
    details.user_agent = None;
    for BatchKey { key, version_id, result } in std::mem::take(&mut details.batch) {
        (details.key, details.version_id, details.result) = (Some(key), version_id, Some(result));
        add(details, (0, 0));
    }
    text
}

#[derive(Debug)]
pub struct AccessLog {
    queue: mpsc::UnboundedSender<Vec<u8>>,
    queued_bytes: AtomicUsize,
    /// Requests that are missing from the log, and not reported yet.
    dropped: AtomicU64,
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
        let (queue, queued) = mpsc::unbounded_channel();
        let log = Arc::new(Self { queue, queued_bytes: 0.into(), dropped: 0.into() });
        env.spawn("access log", log.clone().write(env.clone(), path, queued));
        Ok(log)
    }

    /// Queues a request's lines without blocking.
    pub(super) fn add(&self, now_ms: u64, request: &Finished, record: &Record) {
        if self.queued_bytes.load(Ordering::Relaxed) > MAX_QUEUED_BYTES {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let text = lines(&date::iso(now_ms), request, &mut record.lock());
        self.queued_bytes.fetch_add(text.len(), Ordering::Relaxed);
        // Sending cannot fail, because the writer task runs until the process exits.
        let _ = self.queue.send(text);
    }

    /// Waits for a short time until all queued lines are written.
    pub async fn flush(&self) {
        let written = async {
            while self.queued_bytes.load(Ordering::Relaxed) > 0 {
                tokio::time::sleep(WRITE_INTERVAL / 5).await;
            }
        };
        if tokio::time::timeout(FLUSH_TIMEOUT, written).await.is_err() {
            tracing::warn!("the last lines of the access log were not written");
        }
    }

    async fn write(self: Arc<Self>, env: Env, path: PathBuf, mut queued: mpsc::UnboundedReceiver<Vec<u8>>) {
        let (mut batch, mut is_failing) = (Vec::new(), false);
        while queued.recv_many(&mut batch, MAX_BATCH).await > 0 {
            let (requests, mut text) = (batch.len(), std::mem::take(&mut batch).concat());
            let (bytes, dropped) = (text.len(), self.dropped.swap(0, Ordering::Relaxed));
            if dropped > 0 {
                let gap =
                    serde_json::json!({"time": date::iso(env.wall_millis()), "droppedRequests": dropped});
                text.extend(format!("{gap}\n").into_bytes());
            }
            let path = path.clone();
            let Ok(written) = env.run_blocking(move || append(&path, &text)).await else { return };
            if let Err(error) = &written {
                self.dropped.fetch_add(dropped + requests as u64, Ordering::Relaxed);
                if !is_failing {
                    tracing::warn!(%error, "cannot write the access log, so requests are missing from it; check its disk");
                }
            }
            is_failing = written.is_err();
            self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            if requests < MAX_BATCH {
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
        }
    }
}
