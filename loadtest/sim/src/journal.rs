//! The journal of the clients' writes. Each request gets a number, which its events carry as their request id.

use crate::call::Failure;
use crate::world::World;
use futures::future::{BoxFuture, Either};
use hayloft_common::schema::feed::{Cause, ChangeKind};
use hayloft_gateway::data::{Deleted, DomainError, PutDone, VersionName, caused_by};
use hayloft_loadtest_core::history::Outcome;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A client's write. The checks identify it by its position in the journal.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    /// The request id in this write's events. It is the journal position of the request's first write.
    pub(crate) request: usize,
    pub(crate) key: String,
    pub(crate) kind: ChangeKind,
    /// The version that the request or its response names.
    pub(crate) version: Option<String>,
    /// The size of the object that the write creates.
    pub(crate) size: Option<u64>,
    pub(crate) etag: Option<String>,
    pub(crate) start: Duration,
    /// `Duration::MAX` while the write is in progress.
    pub(crate) end: Duration,
    pub(crate) outcome: Outcome,
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { request, kind, outcome, .. } = self;
        let version = self.version.as_deref().unwrap_or("null");
        write!(f, "request {request} ({kind:?} of version {version}, {outcome:?}, since {:.3?})", self.start)
    }
}

/// The kind of write that a client requests.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Intent {
    /// A put, copy or completion of an object with this size.
    Create(ChangeKind, u64),
    /// Deletes the current object.
    Delete,
    RemoveVersion(VersionName),
    ChangeMetadata(VersionName),
}

/// Identifies the journal entry of a write in progress.
#[derive(Clone, Copy)]
pub(crate) struct Ticket {
    position: usize,
    request: usize,
    kind: ChangeKind,
}

/// What a successful response adds to the journal.
pub(crate) trait Response {
    fn fill_in(&self, write: &mut Write);
}

/// The record of all client writes. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Journal {
    world: World,
    writes: Arc<Mutex<Vec<Write>>>,
    /// The number of writes in progress, and when the last one ended.
    activity: Arc<Mutex<(usize, Duration)>>,
}

fn version_id(name: VersionName) -> Option<String> {
    (name != VersionName::Null).then(|| name.to_string())
}

impl Response for PutDone {
    fn fill_in(&self, write: &mut Write) {
        (write.version, write.etag) = (version_id(self.version), Some(self.etag.clone()));
    }
}

impl Response for Deleted {
    fn fill_in(&self, write: &mut Write) {
        if write.kind == ChangeKind::DeleteMarker {
            write.version = self.marker.and_then(version_id);
        }
    }
}

impl<A: Response, B: Response> Response for Either<A, B> {
    fn fill_in(&self, write: &mut Write) {
        match self {
            Self::Left(response) => response.fill_in(write),
            Self::Right(response) => response.fill_in(write),
        }
    }
}

impl Response for () {
    fn fill_in(&self, _: &mut Write) {}
}

/// Whether the request was never sent, or S3 answers the error with 507 or a 4xx status.
fn is_refusal(failure: &Failure) -> bool {
    use DomainError as E;
    failure.is_not_written()
        || matches!(
            failure,
            Failure::Domain(
                E::PreconditionFailed { .. }
                    | E::NoSuchKey { .. }
                    | E::NoSuchVersion { .. }
                    | E::NoSuchUpload { .. }
                    | E::DeleteMarker { .. }
                    | E::Locked { .. }
                    | E::Conflict
            )
        )
}

impl Ticket {
    /// Wraps `work` so that the feed events of its writes carry this request's id.
    pub(crate) fn tag<T: 'static>(
        self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> BoxFuture<'static, T> {
        // Webhooks receive a metadata change only if its operation name is a tagging or ACL operation.
        let operation = if self.kind == ChangeKind::Metadata { "PutObjectTagging" } else { "" };
        let cause =
            Cause { operation: operation.into(), request_id: self.request.to_string(), ..Cause::default() };
        Box::pin(caused_by(cause, Box::pin(work)))
    }
}

impl Journal {
    pub(crate) fn new(world: World) -> Self {
        Self { world, writes: Arc::default(), activity: Arc::default() }
    }

    pub(crate) fn begin(&self, key: &str, intent: Intent) -> Ticket {
        self.add(key, intent, None, self.world.log.now())
    }

    /// Records a retry of a request that was first sent at `start`. The entry keeps that start time, because the retry may return the result of an
    /// earlier attempt.
    pub(crate) fn begin_repeat(&self, key: &str, intent: Intent, start: Duration) -> Ticket {
        self.add(key, intent, None, start)
    }

    /// Begins one request with several writes.
    pub(crate) fn begin_batch(&self, key: &str, intents: impl Iterator<Item = Intent>) -> Vec<Ticket> {
        let request = self.writes.lock().len();
        intents.map(|intent| self.add(key, intent, Some(request), self.world.log.now())).collect()
    }

    fn add(&self, key: &str, intent: Intent, request: Option<usize>, start: Duration) -> Ticket {
        let (kind, version, size) = match intent {
            Intent::Create(kind, size) => (kind, None, Some(size)),
            Intent::Delete if self.world.knobs.versions => (ChangeKind::DeleteMarker, None, None),
            Intent::Delete => (ChangeKind::Delete, None, None),
            Intent::RemoveVersion(name) => (ChangeKind::Delete, version_id(name), None),
            Intent::ChangeMetadata(name) => (ChangeKind::Metadata, version_id(name), None),
        };
        let mut writes = self.writes.lock();
        let position = writes.len();
        let request = request.unwrap_or(position);
        let (key, end, outcome) = (key.to_owned(), Duration::MAX, Outcome::Unknown);
        writes.push(Write { request, key, kind, version, size, etag: None, start, end, outcome });
        self.activity.lock().0 += 1;
        Ticket { position, request, kind }
    }

    /// Waits for the response to a write, and records it.
    pub(crate) async fn record<T: Response>(
        &self,
        ticket: Ticket,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let result = request.await;
        self.end(ticket, result.as_ref());
        result
    }

    pub(crate) fn end(&self, ticket: Ticket, result: Result<&impl Response, &Failure>) {
        let mut writes = self.writes.lock();
        let write = &mut writes[ticket.position];
        write.end = self.world.log.now();
        let mut activity = self.activity.lock();
        *activity = (activity.0 - 1, write.end);
        match result {
            Ok(response) => {
                write.outcome = Outcome::Acked;
                response.fill_in(write);
            }
            Err(failure) if is_refusal(failure) => write.outcome = Outcome::Refused,
            Err(_) => {}
        }
        if self.world.knobs.feed.is_some() {
            self.world.log.event("t", format!("[{}] {write}", write.key));
        }
    }

    /// When the last write ended. `Duration::MAX` while one is in progress.
    pub(crate) fn last_activity(&self) -> Duration {
        let (in_progress, last_end) = *self.activity.lock();
        if in_progress > 0 { Duration::MAX } else { last_end }
    }

    /// Every key that was written.
    pub(crate) fn keys(&self) -> BTreeSet<String> {
        self.writes.lock().iter().map(|write| write.key.clone()).collect()
    }

    /// Calls the closure with all writes so far, in the order in which they began.
    pub(crate) fn read<T>(&self, inspect: impl FnOnce(&[Write]) -> T) -> T {
        inspect(&self.writes.lock())
    }
}
