//! The workload: clients that call gateways' domain API on a few shared keys, and record what they did.
//!
//! Every write has a unique generation. The object's metadata records the generation and identifies the content, so that a reader can check every
//! byte (a copy has a new generation, but its source's content). A request runs as a task of its gateway, so a crash makes its outcome unknown.

pub(super) use super::call::Failure;
use super::call::call_gateway;
use super::content::{ContentSpec, body, read};
use super::journal::{Intent, Journal};
use super::liveness;
use super::world::{RunningGateway, World};
use hayloft_common::schema::StorageClass;
use hayloft_common::schema::feed::ChangeKind;
use hayloft_gateway::data::{
    BodyChecks, Bucket, ClientRead, CopyObject, Deleted, Deletion, DomainError, Gateway, ListRequest,
    ListStart, ListVersions, Listed, PutObject, RequestedEncryption,
};
use hayloft_loadtest_core::check::{self, Fault, Violation};
use hayloft_loadtest_core::history::{History, Outcome, State};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Keys under this prefix have a separate history (`contend`), and listing checks ignore them.
pub(super) const CONTENDED: &str = "cas/";
/// The bucket of the workloads.
pub(super) const BUCKET: &str = "simulated";

/// The handle through which simulated clients send requests and record their results. Cheap to clone.
#[derive(Clone)]
pub(super) struct SimContext {
    pub(super) world: World,
    pub(super) history: Arc<History>,
    /// The writes to [`BUCKET`].
    pub(super) journal: Journal,
    /// The writes to other buckets, which have no change feed.
    pub(super) other_journal: Journal,
    pub(super) violations: Arc<Mutex<Vec<Violation>>>,
    /// Results by operation and kind.
    pub(super) counts: Arc<Mutex<BTreeMap<String, u64>>>,
    /// The storage class that writes ask for.
    pub(super) class: Option<StorageClass>,
}

impl SimContext {
    pub(super) fn new(world: World) -> Self {
        Self {
            history: Arc::new(History::new()),
            journal: Journal::new(world.clone()),
            other_journal: Journal::new(world.clone()),
            world,
            violations: Arc::default(),
            counts: Arc::default(),
            class: None,
        }
    }

    pub(super) fn with_class(&self, class: StorageClass) -> Self {
        Self { class: Some(class), ..self.clone() }
    }

    pub(super) fn now(&self) -> Duration {
        self.world.log.now()
    }

    /// The names of all keys, in order.
    pub(super) fn keys(&self) -> Vec<String> {
        let name = |n| match n % 3 {
            0 => format!("plain{n}"),
            1 => format!("a/{n}"),
            _ => format!("a/b/{n}"),
        };
        let mut keys: Vec<String> = (0..self.world.knobs.keys).map(name).collect();
        keys.sort();
        keys
    }

    pub(super) fn record_violation(&self, key: &str, what: String) {
        self.world.log.event("t", format!("[{key}] VIOLATION: {what}"));
        self.violations.lock().push(Violation { key: key.to_owned(), what: Fault::Content(what) });
    }

    /// Runs a request as a task of its gateway, and checks it against the liveness bound for its size.
    pub(super) async fn request<
        T: Send + 'static,
        F: Future<Output = Result<T, DomainError>> + Send + 'static,
    >(
        &self,
        operation: (&str, u64),
        gateway: usize,
        work: impl FnOnce(RunningGateway) -> F,
    ) -> Result<T, Failure> {
        self.request_allowing(operation, gateway, |_| false, work).await
    }

    /// As [`SimContext::request`], but an error that `is_allowed` accepts is no liveness violation.
    async fn request_allowing<
        T: Send + 'static,
        F: Future<Output = Result<T, DomainError>> + Send + 'static,
    >(
        &self,
        (operation, bytes): (&str, u64),
        gateway: usize,
        is_allowed: impl Fn(&DomainError) -> bool,
        work: impl FnOnce(RunningGateway) -> F,
    ) -> Result<T, Failure> {
        let start = self.now();
        let result = self.call(gateway, work).await;
        let error = match &result {
            Err(Failure::Domain(error)) if !is_allowed(error) => Some(error),
            Err(Failure::Down) => return result,
            _ => None,
        };
        liveness::check_request(
            &self.world,
            gateway,
            operation,
            bytes,
            self.now().saturating_sub(start),
            error,
        );
        result
    }

    /// Runs a request as a task of its gateway.
    pub(super) async fn call<
        T: Send + 'static,
        F: Future<Output = Result<T, DomainError>> + Send + 'static,
    >(
        &self,
        gateway: usize,
        work: impl FnOnce(RunningGateway) -> F,
    ) -> Result<T, Failure> {
        call_gateway(&self.world, gateway, self.world.knobs.queueing_time(), work)
            .await?
            .map_err(Failure::Domain)
    }

    /// As [`Self::call`], for a request that first resolves [`BUCKET`].
    pub(super) async fn call_on_bucket<
        T: Send + 'static,
        F: Future<Output = Result<T, DomainError>> + Send + 'static,
    >(
        &self,
        gateway: usize,
        work: impl FnOnce(Arc<Gateway>, Arc<Bucket>) -> F + Send + 'static,
    ) -> Result<T, Failure> {
        let request = |daemon: RunningGateway| async move {
            let bucket = daemon.gateway.control.resolve(BUCKET).await?;
            work(daemon.gateway.clone(), bucket).await
        };
        self.call(gateway, request).await
    }

    /// Counts an event that is not a client's request.
    pub(super) fn tally(&self, what: &str) {
        *self.counts.lock().entry(what.to_owned()).or_default() += 1;
    }

    pub(super) fn count<T>(&self, operation: &str, result: &Result<T, Failure>) {
        let kind = match result {
            Ok(_) => "ok".to_owned(),
            Err(Failure::Domain(DomainError::NoSuchKey { .. })) => "no such key".to_owned(),
            Err(Failure::Domain(error)) => {
                let debug = format!("{error:?}");
                debug.split([' ', '(', '{']).next().unwrap_or_default().to_owned()
            }
            Err(failure) => failure.to_string(),
        };
        self.tally(&format!("{operation}: {kind}"));
        if let Err(Failure::Domain(error @ (DomainError::NoSuchBucket { .. } | DomainError::Internal(_)))) =
            result
        {
            self.world.fail_run(format!("{operation} returned {error}"));
        }
        if matches!(result, Err(Failure::Domain(DomainError::SpoolFull { .. }))) {
            self.tally("shares: spool refusals");
        }
    }

    /// Runs a write, and records its start and end. A failed write has an unknown outcome, unless it was certainly not written.
    pub(super) async fn write<T>(
        &self,
        actor: &str,
        key: &str,
        state: State,
        operation: &str,
        result: impl Future<Output = Result<T, Failure>>,
    ) -> bool {
        let log = &self.world.log;
        log.event(actor, format!("{operation} [{key}] {} ...", describe_state(state)));
        let pending = self.history.begin(key, state, self.now());
        let result = result.await;
        self.count(operation, &result);
        let outcome = match &result {
            Ok(_) => Outcome::Acked,
            Err(failure) if failure.is_not_written() => Outcome::Refused,
            Err(_) => Outcome::Unknown,
        };
        self.history.end(pending, outcome, self.now());
        match &result {
            Ok(_) => log.event(actor, format!("{operation} [{key}] {} acknowledged", describe_state(state))),
            Err(failure) => {
                log.event(
                    actor,
                    format!("{operation} [{key}] {} {outcome:?}: {failure}", describe_state(state)),
                );
            }
        }
        result.is_ok()
    }

    pub(super) async fn put(&self, actor: &str, gateway: usize, key: &str, len: u64, chunking: u64) -> bool {
        let content = ContentSpec::fresh(key, self.history.generation(), len);
        self.put_content(actor, gateway, key, content, chunking).await
    }

    /// Puts an object with the same content as other keys, so that they share blocks.
    pub(super) async fn put_duplicate(&self, actor: &str, gateway: usize, key: &str, choice: u64) -> bool {
        let content = ContentSpec::duplicate(self.history.generation(), choice, self.world.knobs.size_unit());
        self.put_content(actor, gateway, key, content, 0).await
    }

    pub(super) async fn put_content(
        &self,
        actor: &str,
        gateway: usize,
        key: &str,
        content: ContentSpec,
        chunking: u64,
    ) -> bool {
        let (len, class) = (content.len, self.class);
        let (state, name) = (content.state(), key.to_owned());
        let ticket = self.journal.begin(key, Intent::Create(ChangeKind::Put, len));
        let is_overwritten = |error: &DomainError| {
            let writes = self.history.writes_under(key).remove(key).unwrap_or_default().writes;
            let grace_cutoff = self.now().saturating_sub(self.world.knobs.workers.block_grace);
            liveness::is_overwritten_put(error, state, &writes, grace_cutoff)
        };
        let result = self.request_allowing(("put", len), gateway, is_overwritten, move |daemon| {
            ticket.tag(async move {
                let bucket = daemon.gateway.control.resolve(BUCKET).await?;
                let checks = BodyChecks {
                    length: (!chunking.is_multiple_of(2)).then_some(len),
                    ..BodyChecks::default()
                };
                let put = PutObject { bucket, key: name, metadata: content.metadata(), checks, class };
                let body = body(&content, 0..content.len, chunking);
                daemon.gateway.objects.put(put, body).await
            })
        });
        self.write(actor, key, state, "put", self.journal.record(ticket, result)).await
    }

    pub(super) async fn delete(&self, actor: &str, gateway: usize, key: &str, use_batch: bool) -> bool {
        let name = key.to_owned();
        let ticket = self.journal.begin(key, Intent::Delete);
        let result = self.request(("delete", 0), gateway, move |daemon| {
            ticket.tag(async move {
                let bucket = daemon.gateway.control.resolve(BUCKET).await?;
                if use_batch {
                    let outcomes = daemon.gateway.objects.delete_many(&bucket, vec![name]).await;
                    return outcomes.into_iter().try_fold(Deleted::default(), |_, outcome| outcome.result);
                }
                daemon.gateway.objects.remove(&bucket, Deletion { key: name, ..Deletion::default() }).await
            })
        });
        self.write(actor, key, State::Absent, "delete", self.journal.record(ticket, result)).await
    }

    /// Copies an object. Returns true if the copy succeeded or the source does not exist.
    pub(super) async fn copy(&self, actor: &str, gateway: usize, from: &str, to: &str) -> bool {
        let source = from.to_owned();
        let opened = self.request(("head", 0), gateway, move |daemon| async move {
            let bucket = daemon.gateway.control.resolve(BUCKET).await?;
            daemon.gateway.objects.head(&bucket, &source, None).await
        });
        let opened = opened.await;
        self.count("copy's source", &opened);
        let head = match opened {
            Ok(head) => head,
            Err(failure) => return matches!(failure, Failure::Domain(DomainError::NoSuchKey { .. })),
        };
        let Some(source) = ContentSpec::of(&head) else {
            self.record_violation(from, "an object has no content header".into());
            return false;
        };
        let content = ContentSpec { generation: self.history.generation(), ..source };
        let (state, name, metadata, class) = (content.state(), to.to_owned(), content.metadata(), self.class);
        let ticket = self.journal.begin(to, Intent::Create(ChangeKind::Copy, content.len));
        let result = self.request(("copy", content.len), gateway, move |daemon| {
            ticket.tag(async move {
                let bucket = daemon.gateway.control.resolve(BUCKET).await?;
                let (metadata, encryption) = (Some(metadata), RequestedEncryption::default());
                let copy = CopyObject { bucket, key: name, metadata, checksum: None, encryption, class };
                daemon.gateway.objects.copy(&head, copy).await
            })
        });
        self.write(actor, to, state, "copy", self.journal.record(ticket, result)).await
    }

    /// Reads an object, starting at the fraction `part` of its length if given, and checks every byte. Returns the observed state if the read was
    /// answered.
    pub(super) async fn get(
        &self,
        actor: &str,
        gateway: usize,
        key: &str,
        part: Option<f64>,
    ) -> Result<State, Failure> {
        self.get_as(None, actor, gateway, key, part).await
    }

    /// As [`SimContext::get`]. With `client`, the gateway's cache may answer, so success does not show that the storage nodes have the data.
    pub(super) async fn get_as(
        &self,
        client: Option<ClientRead<'static>>,
        actor: &str,
        gateway: usize,
        key: &str,
        part: Option<f64>,
    ) -> Result<State, Failure> {
        let start = self.now();
        let name = key.to_owned();
        let opened = self.request(("get", 0), gateway, move |daemon| async move {
            let bucket = daemon.gateway.control.resolve(BUCKET).await?;
            let first = part.map_or(Some(0..u64::MAX), |_| None);
            daemon.gateway.objects.open_for(client, &bucket, &name, None, first).await
        });
        let (opened, end) = (opened.await, self.now());
        self.count("get", &opened);
        let object = match opened {
            Ok(object) => object,
            Err(Failure::Domain(DomainError::NoSuchKey { .. })) => {
                self.record_read(actor, key, State::Absent, start, end);
                return Ok(State::Absent);
            }
            Err(failure) => {
                self.world.log.event(actor, format!("get [{key}] failed: {failure}"));
                return Err(failure);
            }
        };
        let Some(content) = ContentSpec::of(&object.head) else {
            self.record_violation(key, "an object has no content header".into());
            return Err(Failure::Lost);
        };
        self.record_read(actor, key, content.state(), start, end);
        let from = part.map_or(0, |part| (content.len as f64 * part) as u64);
        let read = self.request(("get's body", content.len), gateway, {
            let content = content.clone();
            move |_| async move { read(object, &content, from..u64::MAX).await }
        });
        let read = read.await;
        self.count("get's body", &read);
        match read {
            Ok(None) => Ok(content.state()),
            Ok(Some(what)) => {
                self.record_violation(key, format!("{what}; the object claims to be {content:?}"));
                Err(Failure::Lost)
            }
            Err(failure) => {
                self.world.log.event(actor, format!("get [{key}] body failed: {failure}"));
                Err(failure)
            }
        }
    }

    fn record_read(&self, actor: &str, key: &str, state: State, start: Duration, end: Duration) {
        self.world.log.event(
            actor,
            format!("get [{key}] since {:.3} returned {}", start.as_secs_f64(), describe_state(state)),
        );
        self.history.read(key, state, start, end);
    }

    /// Lists all keys in pages of `page`, and checks the result.
    pub(super) async fn list(&self, actor: &str, gateway: usize, page: usize) -> Result<(), Failure> {
        let start = self.now();
        let result = self.request(("list", 0), gateway, move |daemon| list(daemon, page, None)).await;
        self.count("list", &result);
        let listed = result.inspect_err(|failure| {
            self.world.log.event(actor, format!("list failed: {failure}"));
        })?;
        let names: Vec<&str> = listed.iter().map(|(name, _)| name.as_str()).collect();
        self.world
            .log
            .event(actor, format!("list since {:.3} returned {}", start.as_secs_f64(), names.join(" ")));
        let found = check::listing(&self.history.snapshot(), &listed, start, self.now());
        for violation in &found {
            self.world.log.event("t", format!("[{}] VIOLATION: {violation}", violation.key));
        }
        self.violations.lock().extend(found);
        Ok(())
    }

    /// Lists with the delimiter `/`, and checks that a common prefix is listed if and only if a key exists under it.
    pub(super) async fn list_with_delimiter(&self, actor: &str, gateway: usize) -> Result<(), Failure> {
        let start = self.now();
        // Without versioning, a listing of versions shows the same folders.
        let of_versions = !self.world.knobs.versions && start.as_millis().is_multiple_of(2);
        let listing = |daemon| async move {
            if of_versions {
                list_folders_of_versions(daemon).await
            } else {
                list(daemon, 2, Some("/".into())).await
            }
        };
        let result = self.request(("list with delimiter", 0), gateway, listing).await;
        self.count("list with delimiter", &result);
        let listed = result.inspect_err(|failure| {
            self.world.log.event(actor, format!("list with delimiter failed: {failure}"));
        })?;
        let is_listed = listed.iter().any(|(name, _)| name == "a/");
        self.world
            .log
            .event(actor, format!("list with delimiter since {:.3}: a/ {is_listed}", start.as_secs_f64()));
        let end = self.now();
        let histories = self.history.snapshot();
        let below = histories.iter().filter(|(key, _)| key.starts_with("a/"));
        let states: Vec<Vec<State>> = below.map(|(_, key)| check::states_at(key, start, end)).collect();
        let may_exist = states.iter().flatten().any(|state| *state != State::Absent);
        let must_exist = states.iter().any(|states| !states.contains(&State::Absent));
        if (is_listed && !may_exist) || (!is_listed && must_exist) {
            self.record_violation(
                "a/",
                format!("prefix listed: {is_listed}, may exist: {may_exist}, must exist: {must_exist}"),
            );
        }
        Ok(())
    }
}

fn describe_state(state: State) -> String {
    match state {
        State::Absent => "absent".into(),
        State::Present { generation, len } => format!("#{generation} of {len} bytes"),
    }
}

async fn list_folders_of_versions(daemon: RunningGateway) -> Result<Vec<check::ListedSize>, DomainError> {
    let bucket = daemon.gateway.control.resolve(BUCKET).await?;
    let request = ListVersions { delimiter: Some("/".into()), max: 1000, ..ListVersions::default() };
    let entries = daemon.gateway.objects.list_versions(&bucket, request).await?.entries.into_iter();
    Ok(entries
        .filter_map(|entry| if let Listed::Prefix(prefix) = entry { Some((prefix, 0)) } else { None })
        .collect())
}

async fn list(
    daemon: RunningGateway,
    page: usize,
    delimiter: Option<String>,
) -> Result<Vec<check::ListedSize>, DomainError> {
    let bucket: Arc<Bucket> = daemon.gateway.control.resolve(BUCKET).await?;
    let mut start = ListStart::Beginning;
    let mut listed = Vec::new();
    loop {
        let request =
            ListRequest { start, max: page, delimiter: delimiter.clone(), ..ListRequest::default() };
        let answer = daemon.gateway.objects.list(&bucket, request).await?;
        listed.extend(answer.entries.into_iter().map(|entry| match entry {
            Listed::Entry(entry) => (entry.key, entry.version.size),
            Listed::Prefix(prefix) => (prefix, 0),
        }));
        match answer.next {
            Some(token) => start = ListStart::Token(token),
            None => break,
        }
    }
    listed.retain(|(name, _)| !name.starts_with(CONTENDED));
    Ok(listed)
}
