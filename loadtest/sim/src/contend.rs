//! The conditional workload: many clients concurrently write a few small objects, mostly with preconditions. They acquire and release locks, append
//! to lists by compare-and-swap, and mix conditional with plain puts and deletes on some objects.
//!
//! An object's content is a list of write numbers, ending with that of the write that stored it. Clients learn `ETag`s from their own writes and from
//! reads, so they often act on stale state. Each key's writes, reads and listings must be linearizable ([`linear`]); where some writes are plain, the
//! reads count only in a bucket with monotonic reads. Nothing may ever show a refused write. An append-only list must end up with every
//! acknowledged number exactly once.

use super::clients::{BUCKET, CONTENDED, Failure, SimContext};
use super::journal::Intent;
use super::knobs::rng;
use super::log::FAULT;
use super::world::World;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::Either;
use hayloft_common::schema::ObjectMetadata;
use hayloft_common::schema::feed::ChangeKind;
use hayloft_gateway::data::{
    Body, BodyChecks, Deletion, DomainError, ListRequest, ListVersions, Listed, Precondition, PutObject,
};
use hayloft_loadtest_core::check::linear::{self, Call, Ended, Observation, Predicate, Value};
use hayloft_loadtest_core::check::{Fault, Violation};
use md5::{Digest as _, Md5};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The maximum number of states in the linearizability search.
const MAX_STATES: usize = 2_000_000;
/// A list is not made longer than this.
const MAX_LIST: usize = 2_000;

/// How a key is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Created, and then deleted by its holder.
    Lock,
    /// Only appended to.
    List,
    /// Gets every kind of write.
    Mixed,
}

/// An object as a client last saw it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct SeenObject {
    etag: String,
    /// The object's content: a list of write numbers.
    list: Vec<u64>,
}

impl SeenObject {
    fn value(&self) -> Value {
        self.list.last().copied()
    }
}

/// The history of this workload. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct CasHistory {
    calls: Arc<Mutex<BTreeMap<String, Vec<Call>>>>,
    numbers: Arc<AtomicU64>,
    /// The write number of each `ETag` that was sent.
    etags: Arc<Mutex<BTreeMap<String, u64>>>,
    /// The writes that some response has shown, by key and number, with the kind of request.
    shown: Arc<Mutex<BTreeMap<(String, u64), Shown>>>,
}

#[derive(Clone, Copy)]
enum Shown {
    ByRead,
    /// The last listing of versions that had the write began at this time.
    AsVersion(Duration),
}

struct Write {
    key: String,
    when: Predicate,
    condition: Option<Precondition>,
    /// The new content. `None` deletes the object.
    list: Option<Vec<u64>>,
}

impl CasHistory {
    fn next_write_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    fn record(&self, key: &str, call: Call) {
        self.calls.lock().entry(key.to_owned()).or_default().push(call);
    }

    /// Records what a read that began at `start` has just returned.
    fn record_read(&self, ctx: &SimContext, key: &str, start: Duration, observed: Observation) {
        if let Observation::Exactly(Some(number)) = observed {
            self.shown.lock().insert((key.to_owned(), number), Shown::ByRead);
        }
        if kind_of(key) != Kind::Mixed || ctx.world.knobs.monotonic {
            let (end, ended) = (ctx.world.log.now(), Ended::Failed(observed));
            self.record(key, Call { when: Predicate::Never, new: None, start, end, ended });
        }
    }

    fn record_version(&self, key: String, number: u64, start: Duration) {
        if let Shown::AsVersion(last) =
            self.shown.lock().entry((key, number)).or_insert(Shown::AsVersion(start))
        {
            *last = start.max(*last);
        }
    }

    /// The write that has this `ETag`, or else a number that no write has.
    fn number_of(&self, etag: &str) -> u64 {
        let known = self.etags.lock().get(etag).copied();
        known.unwrap_or_else(|| self.next_write_number())
    }

    /// Reads every key through every gateway, after all requests have ended.
    pub(super) async fn read_all(&self, ctx: &SimContext) {
        let keys: Vec<String> = self.calls.lock().keys().cloned().collect();
        for gateway in 0..ctx.world.knobs.gateways.len() {
            for key in &keys {
                let start = ctx.world.log.now();
                let found = match read_current(ctx, "t", gateway, key).await {
                    Ok(found) => found,
                    Err(failure) => {
                        let what = format!(
                            "gateway {gateway} cannot read [{key}] on a quiescent cluster: {failure}"
                        );
                        ctx.world.fail_run(what);
                        continue;
                    }
                };
                let observed = Observation::Exactly(found.as_ref().and_then(SeenObject::value));
                let (end, ended) = (ctx.world.log.now(), Ended::Failed(observed));
                self.record(key, Call { when: Predicate::Never, new: None, start, end, ended });
                if let Some(found) = found.filter(|_| kind_of(key) == Kind::List) {
                    self.check_list(ctx, key, &found.list);
                }
            }
        }
    }

    fn check_list(&self, ctx: &SimContext, key: &str, list: &[u64]) {
        let calls = self.calls.lock().get(key).cloned().unwrap_or_default();
        let occurrences = |n: u64| list.iter().filter(|m| **m == n).count();
        for (n, ended) in calls.iter().filter_map(|call| call.new.map(|n| (n, call.ended))) {
            let is_correct = match ended {
                Ended::Done => occurrences(n) == 1,
                Ended::Failed(_) => occurrences(n) == 0,
                Ended::Unknown => occurrences(n) <= 1,
            };
            if !is_correct {
                let what = format!("{n} stands in the list {} times, though {ended:?}", occurrences(n));
                ctx.record_violation(key, what);
            }
        }
    }

    /// Returns the linearizability violations.
    pub(super) fn violations(&self, world: &World) -> Vec<Violation> {
        let mut violations = Vec::new();
        for ((key, number), shown) in &*self.shown.lock() {
            let calls = self.calls.lock().get(key).cloned().unwrap_or_default();
            let explains = |call: &Call| match *shown {
                _ if !matches!(call.ended, Ended::Failed(_)) => true,
                Shown::ByRead => false,
                Shown::AsVersion(start) => start <= call.end && races_unconditional_write(call, &calls),
            };
            if !calls.iter().filter(|call| call.new == Some(*number)).any(explains) {
                let request = if matches!(shown, Shown::ByRead) { "a read" } else { "a listing of versions" };
                let what = Fault::Content(format!("{request} returned write {number}, which was refused"));
                violations.push(Violation { key: key.clone(), what });
            }
        }
        for (key, calls) in &*self.calls.lock() {
            match linear::order(key, calls, MAX_STATES) {
                Ok(None) => {}
                Ok(Some(violation)) => {
                    world.log.event("t", format!("[{key}] VIOLATION: {violation}"));
                    violations.push(violation);
                }
                Err(undecided) => world.fail_run(undecided),
            }
        }
        violations
    }
}

/// If so, the version of a conditional write can be listed until that write is refused (`deploy/docs/s3.md`, "Versions of failed writes").
fn races_unconditional_write(call: &Call, calls: &[Call]) -> bool {
    let overlaps =
        |other: &Call| other.start <= call.end && (call.start <= other.end || other.ended == Ended::Unknown);
    calls.iter().any(|other| other.when == Predicate::Always && overlaps(other))
}

fn keys() -> Vec<String> {
    ["lock", "list", "mixed", "more"].map(|name| format!("{CONTENDED}{name}")).to_vec()
}

fn kind_of(key: &str) -> Kind {
    match key.strip_prefix(CONTENDED) {
        Some("lock") => Kind::Lock,
        Some("list") => Kind::List,
        _ => Kind::Mixed,
    }
}

fn text(list: &[u64], len: usize) -> String {
    let mut text = list.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
    let missing = len.saturating_sub(text.len());
    text.extend(std::iter::repeat_n(' ', missing));
    text
}

/// Streams `text` in chunks with a pause before each, to simulate a slow client.
fn body(text: String, pieces: usize, pause: Duration) -> Body {
    let bytes = Bytes::from(text);
    let size = bytes.len() / pieces.max(1) + 1;
    let steps: Vec<Bytes> =
        (0..bytes.len()).step_by(size).map(|at| bytes.slice(at..(at + size).min(bytes.len()))).collect();
    Box::pin(futures::stream::iter(steps).then(move |piece| async move {
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        Ok(piece)
    }))
}

/// Reads the object and its content.
async fn read_current(
    ctx: &SimContext,
    actor: &str,
    gateway: usize,
    key: &str,
) -> Result<Option<SeenObject>, Failure> {
    let name = key.to_owned();
    let read = ctx.call_on_bucket(gateway, move |gateway, bucket| async move {
        let object = gateway.objects.open(&bucket, &name, None).await?;
        let etag = object.head.version.etag.clone();
        let mut stream = object.read(0..u64::MAX);
        let mut bytes = Vec::new();
        while let Some(piece) = stream.next().await {
            bytes.extend_from_slice(&piece?);
        }
        Ok((etag, bytes))
    });
    let read = read.await;
    ctx.count("read", &read);
    let (etag, bytes) = match read {
        Ok(read) => read,
        Err(Failure::Domain(DomainError::NoSuchKey { .. })) => return Ok(None),
        Err(failure) => return Err(failure),
    };
    let text = String::from_utf8_lossy(&bytes);
    let list: Option<Vec<u64>> = text.split_whitespace().map(|number| number.parse().ok()).collect();
    let Some(list) = list.filter(|list| !list.is_empty()) else {
        ctx.record_violation(key, "the content matches no write".into());
        return Err(Failure::Lost);
    };
    ctx.world.log.event(actor, format!("read [{key}] returned {}", list.last().copied().unwrap_or_default()));
    Ok(Some(SeenObject { etag, list }))
}

/// Looks at `key` by a HEAD or one of the listings, and records the result.
async fn observe(ctx: &SimContext, history: &CasHistory, gateway: usize, key: &str, method: u8) {
    let (start, prefix, etags) = (ctx.world.log.now(), key.to_owned(), history.clone());
    let observed = ctx.call_on_bucket(gateway, move |gateway, bucket| async move {
        let exactly = |etag: &str| Observation::Exactly(Some(etags.number_of(etag)));
        if method == 0 {
            return Ok(exactly(&gateway.objects.head(&bucket, &prefix, None).await?.version.etag));
        }
        if method == 1 {
            let list = ListVersions { prefix, max: 20, ..ListVersions::default() };
            let mut latest = Observation::Nothing;
            for entry in gateway.objects.list_versions(&bucket, list).await?.entries {
                if let Listed::Entry(entry) = entry
                    && !entry.version.is_marker()
                {
                    latest = if entry.is_latest { exactly(&entry.version.etag) } else { latest };
                    let number = etags.number_of(&entry.version.etag);
                    etags.record_version(entry.key, number, start);
                }
            }
            return Ok(latest);
        }
        // With its last letter as the delimiter, the key is listed as a common prefix.
        let (prefix, last) = prefix.split_at(prefix.len() - 1);
        let delimiter = (method == 2).then(|| last.to_owned());
        let list = ListRequest { prefix: prefix.to_owned(), delimiter, max: 10, ..ListRequest::default() };
        Ok(match gateway.objects.list(&bucket, list).await?.entries.first() {
            Some(Listed::Entry(object)) => exactly(&object.version.etag),
            Some(Listed::Prefix(_)) => Observation::Something,
            None => Observation::Nothing,
        })
    });
    let observed = observed.await;
    ctx.count("observe", &observed);
    let observed = match observed {
        Ok(observed) => observed,
        Err(Failure::Domain(DomainError::NoSuchKey { .. })) => Observation::Nothing,
        Err(_) => return,
    };
    let since = start.as_secs_f64();
    ctx.world.log.event("x", format!("observe [{key}] by method {method} since {since:.3}: {observed:?}"));
    history.record_read(ctx, key, start, observed);
}

/// The outcome of a write as its client sees it. `None` if the write certainly has no effect and reveals no state.
pub(super) fn ended<T>(result: &Result<T, Failure>) -> Option<Ended> {
    Some(match result {
        Ok(_) => Ended::Done,
        Err(Failure::Domain(DomainError::PreconditionFailed { .. })) => Ended::Failed(Observation::Something),
        Err(Failure::Domain(DomainError::NoSuchKey { .. })) => Ended::Failed(Observation::Nothing),
        Err(Failure::Domain(DomainError::Conflict | DomainError::Contention)) => return None,
        Err(failure) if failure.is_not_written() => return None,
        Err(_) => Ended::Unknown,
    })
}

/// Runs and records a write. Returns the new object if one was written.
async fn write(
    ctx: &SimContext,
    cas_history: &CasHistory,
    (actor, gateway): (&str, usize),
    random: &mut StdRng,
    write: Write,
) -> Option<SeenObject> {
    let Write { key, when, condition, list } = write;
    let new = list.as_ref().and_then(|list| list.last().copied());
    let log = &ctx.world.log;
    let domain = &ctx.world.knobs.domain;
    // The object is inline, at the inline limit, or several blocks long.
    let max_len =
        if random.random_bool(0.1) { 3 * ctx.world.knobs.size_unit() as usize } else { domain.inline_max };
    let upper_bound = if random.random_bool(0.3) { max_len } else { 10 };
    let len = random.random_range(0..=upper_bound);
    // A slow upload widens the race window between the precondition check and the commit.
    let upper_bound = [0, 0, 20, 1_000, 3_000][random.random_range(0..5)];
    let pause = Duration::from_millis(random.random_range(0..=upper_bound));
    let (pieces, check_first) = (random.random_range(1..=3), random.random_bool(0.3));
    let text = list.as_ref().map(|list| text(list, len));
    cas_history.etags.lock().extend(text.as_ref().map(|text| hex::encode(Md5::digest(text))).zip(new));
    log.event(actor, format!("write [{key}] {new:?} if {when:?} ..."));
    let start = log.now();
    let name = key.clone();
    let intent =
        text.as_ref().map_or(Intent::Delete, |text| Intent::Create(ChangeKind::Put, text.len() as u64));
    let ticket = ctx.journal.begin(&key, intent);
    let result = ctx.call(gateway, move |daemon| {
        ticket.tag(async move {
            let bucket = daemon.gateway.control.resolve(BUCKET).await?;
            let Some(text) = text else {
                let deletion =
                    Deletion { key: name, condition: condition.map(Into::into), ..Deletion::default() };
                return daemon.gateway.objects.remove(&bucket, deletion).await.map(Either::Right);
            };
            let put = PutObject {
                bucket,
                key: name,
                metadata: ObjectMetadata::default(),
                checks: BodyChecks::default(),
                class: None,
            };
            let body = body(text, pieces, pause);
            daemon.gateway.objects.put_if(put, condition, check_first, body).await.map(Either::Left)
        })
    });
    let (result, end) = (ctx.journal.record(ticket, result).await, log.now());
    let operation = match (when, &list) {
        (Predicate::Always, Some(_)) => "plain put",
        (Predicate::Always, None) => "plain delete",
        (_, Some(_)) => "conditional put",
        (_, None) => "conditional delete",
    };
    ctx.count(operation, &result);
    let ended = ended(&result);
    let result_text = match &result {
        Ok(_) => "done".to_owned(),
        Err(failure) => format!("{ended:?}: {failure}"),
    };
    log.event(
        actor,
        format!("write [{key}] {new:?} if {when:?} since {:.3} {result_text}", start.as_secs_f64()),
    );
    if let Some(ended) = ended {
        cas_history.record(&key, Call { when, new, start, end, ended });
    }
    let (Ok(Either::Left(done)), Some(list)) = (result, list) else { return None };
    Some(SeenObject { etag: done.etag, list })
}

/// Picks a random next write for `key`. `known` is the object as the client last saw it.
fn draw(cas_history: &CasHistory, random: &mut StdRng, key: &str, known: Option<&SeenObject>) -> Write {
    let number = cas_history.next_write_number();
    let key = key.to_owned();
    let fresh = Some(vec![number]);
    let create = |list| Write {
        key: key.clone(),
        when: Predicate::Absent,
        condition: Some(Precondition::Absent),
        list,
    };
    let swap = |known: &SeenObject, list| {
        let when = known.value().map_or(Predicate::Present, Predicate::Is);
        Write { key: key.clone(), when, condition: Some(Precondition::Etag(known.etag.clone())), list }
    };
    let plain = |list| Write { key: key.clone(), when: Predicate::Always, condition: None, list };
    let append = |known: &SeenObject| {
        let mut list = known.list.clone();
        if kind_of(&key) != Kind::List || list.len() >= MAX_LIST {
            list.clear();
        }
        list.push(number);
        Some(list)
    };
    match (kind_of(&key), known) {
        (Kind::List, Some(known)) if known.list.len() < MAX_LIST => swap(known, append(known)),
        (Kind::Lock, Some(known)) if random.random_bool(0.6) => swap(known, None),
        (Kind::Lock | Kind::List, _) => create(fresh),
        (Kind::Mixed, known) => match (random.random_range(0..10), known) {
            (0..2, _) => plain(fresh),
            (2, _) => plain(None),
            (3, Some(known)) => swap(known, None),
            (4..8, Some(known)) => swap(known, append(known)),
            (8, _) => {
                let list = random.random_bool(0.7).then(|| vec![number]);
                Write {
                    key: key.clone(),
                    when: Predicate::Present,
                    condition: Some(Precondition::Present),
                    list,
                }
            }
            _ => create(fresh),
        },
    }
}

/// Performs rolling restarts of the storage nodes, so quickly that all of them often restart during one upload. Does nothing in runs that must keep a
/// healthy quorum, and in half of the other runs.
pub(super) async fn restarts(world: World, until: Duration) {
    let mut random = world.rng("restarts");
    if world.knobs.cas_clients == 0 || world.knobs.victims.is_some() || random.random_bool(0.5) {
        return;
    }
    let mut pause = |upper_bound: u64| Duration::from_millis(random.random_range(50..upper_bound));
    while world.log.now() < until {
        for host in world.storage_hosts() {
            tokio::time::sleep(pause(500)).await;
            if world.is_up(host) && world.log.now() < until {
                world.log.event(FAULT, format!("{} is restarted", world.name(host)));
                world.crash(host, true, host as u64);
                tokio::time::sleep(pause(300)).await;
                world.start(host);
            }
        }
        tokio::time::sleep(pause(3_000)).await;
    }
}

/// Runs one client until the time `until`.
pub(super) async fn run(ctx: SimContext, cas_history: CasHistory, client: usize, until: Duration) {
    let actor = format!("x{client}");
    let mut random = rng(ctx.world.seed(), &format!("contender {client} {}", ctx.world.log.now().as_secs()));
    let random = &mut random;
    let (keys, gateways) = (keys(), ctx.world.knobs.gateways.len());
    let think_time = ctx.world.knobs.think_time.as_micros() as u64 / 2;
    let mut own_writes: BTreeMap<String, SeenObject> = BTreeMap::new();
    while ctx.world.log.now() < until {
        tokio::time::sleep(Duration::from_micros(random.random_range(0..=think_time))).await;
        let key = &keys[random.random_range(0..keys.len())];
        let gateway =
            if random.random_bool(0.7) { client % gateways } else { random.random_range(0..gateways) };
        let own = own_writes.remove(key).filter(|_| random.random_bool(0.5));
        let start = ctx.world.log.now();
        let known = match own {
            Some(known) => Some(known),
            // Skip the read, and assume that the object is absent.
            None if kind_of(key) != Kind::List && random.random_bool(0.3) => None,
            None => match read_current(&ctx, &actor, gateway, key).await {
                Ok(known) => {
                    let observed = Observation::Exactly(known.as_ref().and_then(SeenObject::value));
                    cas_history.record_read(&ctx, key, start, observed);
                    known
                }
                Err(_) => continue,
            },
        };
        let next = draw(&cas_history, random, key, known.as_ref());
        let looks: [(usize, u8); 3] =
            std::array::from_fn(|_| (random.random_range(0..gateways), random.random_range(0..4)));
        // Reading beside the write finds its row while it is undecided.
        let observer = async {
            for (gateway, method) in looks {
                observe(&ctx, &cas_history, gateway, key, method).await;
            }
        };
        let writer = write(&ctx, &cas_history, (&actor, gateway), random, next);
        if let (Some(known), ()) = futures::future::join(writer, observer).await {
            own_writes.insert(key.clone(), known);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_map_to_the_right_outcomes() {
        let domain = |error| ended::<()>(&Err(Failure::Domain(error)));
        assert_eq!(ended(&Ok(())), Some(Ended::Done));
        assert_eq!(
            domain(DomainError::PreconditionFailed { condition: "If-Match" }),
            Some(Ended::Failed(Observation::Something))
        );
        assert_eq!(
            domain(DomainError::NoSuchKey { key: "k".into() }),
            Some(Ended::Failed(Observation::Nothing))
        );
        assert_eq!(domain(DomainError::Conflict), None);
        assert_eq!(ended::<()>(&Err(Failure::Down)), None);
        assert_eq!(ended::<()>(&Err(Failure::Lost)), Some(Ended::Unknown));
        let unknown = DomainError::Unavailable { detail: String::new(), is_unknown: true };
        assert_eq!(domain(unknown), Some(Ended::Unknown));
    }

    #[test]
    fn content_is_padded_to_the_requested_length_but_never_truncated() {
        assert_eq!(text(&[3, 14], 8), "3 14    ");
        assert_eq!(text(&[3, 14], 2), "3 14");
    }
}
