//! The workload for the K2V key-value API. Clients read, write, delete and poll a few shared items, with and without causality tokens. Followers poll
//! a key range for changes throughout the run. All reads are checked by [`hayloft_loadtest_core::check::causal`].
//!
//! Every value is a unique number that identifies its write. Requests call `proto::quorum::k2v` directly, as tasks of a gateway, so they are aborted
//! when it crashes.

use super::call::{Failure, call_gateway};
use super::clients::BUCKET;
use super::knobs::{pick, rng};
use super::liveness;
use super::options::Bug;
use super::world::{RunningGateway, World};
use bytes::Bytes;
use futures::future::BoxFuture;
use hayloft_common::id::BucketId;
use hayloft_common::k2v::{Context, Item, KeyRange, Marker};
use hayloft_gateway::data::DomainError;
use hayloft_loadtest_core::check::{CausalRead, CausalWrite, Ended, causal, missed};
use hayloft_proto::quorum::k2v::{IndexQuery, K2vError, RangeQuery, insert_of};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// On a quiescent cluster, a poll must wake within this time.
const WAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// On a quiescent cluster, a follower must catch up within this time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(2);
/// The delay after which [`Bug::WrittenTwice`] sends an unanswered write again.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
const PARTITION_KEYS: [&str; 3] = ["", "p", "q"];
const SORT_KEYS: [&str; 4] = ["", "a", "b", "ba"];

/// For each item, the causality token and the values from a client's last read.
type SeenTokens = BTreeMap<(String, String), Token>;
type Token = (Context, BTreeSet<u64>);

#[derive(Default)]
struct ItemHistory {
    next: u64,
    writes: Vec<CausalWrite>,
    reads: Vec<CausalRead>,
    /// The values that each follower has received, by key.
    received: BTreeMap<String, BTreeMap<String, BTreeSet<u64>>>,
}

/// What all K2V clients share; cheap to clone.
#[derive(Clone)]
pub(super) struct Items {
    world: World,
    history: Arc<Mutex<ItemHistory>>,
    counts: Arc<Mutex<BTreeMap<String, u64>>>,
    bucket: BucketId,
}

fn name(partition_key: &str, sort_key: &str) -> String {
    format!("k2v {partition_key}/{sort_key}")
}

fn values_of(item: Option<&Item>) -> BTreeSet<u64> {
    let values = item.map_or_default(Item::values);
    // A value that is not a number is reported as never written.
    let number = |value: &Bytes| std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    values.into_iter().flatten().map(|value| number(value).unwrap_or(u64::MAX)).collect()
}

/// Finds a value that occurs twice in an item, which means that one write was applied twice.
fn written_twice(item: &Item) -> Option<Bytes> {
    let mut values: Vec<&Bytes> = item.dots().filter_map(|(_, _, value)| value).collect();
    values.sort();
    values.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0].clone())
}

pub(super) fn as_domain(error: K2vError) -> DomainError {
    match error {
        K2vError::Unavailable(_) => error.into(),
        _ => DomainError::Internal(error.to_string()),
    }
}

impl Items {
    /// Request outcomes are counted in `counts`, by operation and result.
    pub(super) fn new(world: World, counts: Arc<Mutex<BTreeMap<String, u64>>>) -> Self {
        Self { world, history: Arc::default(), counts, bucket: BucketId::default() }
    }

    /// Resolves the run's bucket. `None` if that fails.
    pub(super) async fn resolved(mut self) -> Option<Self> {
        let daemon = self.world.running_gateway(0)?;
        self.bucket = daemon.gateway.control.resolve(BUCKET).await.ok()?.id();
        Some(self)
    }

    fn now(&self) -> Duration {
        self.world.log.now()
    }

    fn monotonic(&self) -> bool {
        self.world.knobs.monotonic
    }

    /// Runs a request as a task of its gateway. `poll_timeout` is the intended wait of a long poll, which does not count as latency.
    async fn request<T: Send + 'static>(
        &self,
        operation: &str,
        gateway: usize,
        poll_timeout: Duration,
        work: impl FnOnce(RunningGateway) -> BoxFuture<'static, Result<T, K2vError>>,
    ) -> Result<T, Failure> {
        let start = self.now();
        let result = match call_gateway(&self.world, gateway, poll_timeout, work).await {
            Ok(answer) => answer.map_err(|error| Failure::Domain(as_domain(error))),
            Err(Failure::Down) => return Err(Failure::Down),
            Err(failure) => Err(failure),
        };
        let error = match &result {
            Err(Failure::Domain(error)) => Some(error),
            _ => None,
        };
        let took = self.now().saturating_sub(start).saturating_sub(poll_timeout);
        liveness::check_request(&self.world, gateway, operation, 0, took, error);
        if let Some(error @ DomainError::Internal(_)) = error {
            self.world.fail_run(format!("{operation} returned {error}"));
        }
        let kind = match &result {
            Ok(_) => "ok".to_owned(),
            Err(Failure::Domain(_)) => "failed".to_owned(),
            Err(failure) => failure.to_string(),
        };
        *self.counts.lock().entry(format!("{operation}: {kind}")).or_default() += 1;
        result
    }

    /// Writes items, each with an optional causality token.
    async fn write(
        &self,
        actor: &str,
        gateway: usize,
        items: Vec<(String, String, Option<Token>)>,
        deletes: bool,
    ) -> Option<u64> {
        let (mut inserts, mut records, mut last) = (Vec::new(), Vec::new(), 0);
        for (partition_key, sort_key, known) in items {
            let (seen, saw) = known.unwrap_or_default();
            let mut history = self.history.lock();
            history.next += 1;
            last = history.next;
            let key = name(&partition_key, &sort_key);
            self.world.log.event(actor, format!("write [{key}] {last} deletes {deletes} saw {saw:?} ..."));
            records.push(history.writes.len());
            let begun = self.now();
            history.writes.push(CausalWrite { key, value: last, deletes, saw, begun, ended: Ended::Unknown });
            let value = (!deletes).then(|| Bytes::from(last.to_string()));
            inserts.push(insert_of(&partition_key, &sort_key, seen, value));
        }
        let (bucket, operation) = (self.bucket, if deletes { "k2v delete" } else { "k2v insert" });
        let hedges = self.world.bug == Some(Bug::WrittenTwice);
        let result = self
            .request(operation, gateway, Duration::ZERO, move |daemon| {
                Box::pin(async move {
                    if hedges
                        && let Ok(done) =
                            tokio::time::timeout(HEDGE_DELAY, daemon.k2v.insert(bucket, inserts.clone()))
                                .await
                    {
                        return done;
                    }
                    daemon.k2v.insert(bucket, inserts).await
                })
            })
            .await;
        let ended = match &result {
            Ok(()) => Ended::Acked(self.now()),
            Err(failure) if failure.is_not_written() => Ended::Refused,
            Err(_) => Ended::Unknown,
        };
        let mut history = self.history.lock();
        for record in records {
            history.writes[record].ended = ended;
            let (key, value) = (history.writes[record].key.clone(), history.writes[record].value);
            self.world.log.event(actor, format!("write [{key}] {value} {ended:?}"));
        }
        result.is_ok().then_some(last)
    }

    fn record_read(&self, actor: &str, how: &str, key: String, shown: BTreeSet<u64>, start: Duration) {
        let end = self.now();
        self.world
            .log
            .event(actor, format!("{how} [{key}] since {:.3} returned {shown:?}", start.as_secs_f64()));
        self.history.lock().reads.push(CausalRead { key, shown, start, end });
    }

    async fn read(
        &self,
        actor: &str,
        gateway: usize,
        partition_key: &str,
        sort_key: &str,
        known: &mut SeenTokens,
    ) -> Result<Option<Item>, Failure> {
        let (start, bucket, monotonic) = (self.now(), self.bucket, self.monotonic());
        let (p, s) = (partition_key.to_owned(), [sort_key.to_owned()]);
        let work = move |daemon: RunningGateway| -> BoxFuture<'static, _> {
            Box::pin(async move { daemon.k2v.read(bucket, &p, &s, monotonic).await })
        };
        let item = self.request("k2v read", gateway, Duration::ZERO, work).await?.pop().flatten();
        if let Some(twice) = item.as_ref().and_then(written_twice) {
            self.world.fail_run(format!("[{}] holds {twice:?} twice", name(partition_key, sort_key)));
        }
        self.record_read(actor, "read", name(partition_key, sort_key), values_of(item.as_ref()), start);
        remember_token(known, partition_key, sort_key, item.as_ref());
        Ok(item)
    }

    async fn range(
        &self,
        actor: &str,
        gateway: usize,
        partition_key: &str,
        limit: usize,
        known: &mut SeenTokens,
    ) -> Result<(), Failure> {
        let (start, bucket, monotonic) = (self.now(), self.bucket, self.monotonic());
        let p = partition_key.to_owned();
        let work = move |daemon: RunningGateway| -> BoxFuture<'static, _> {
            Box::pin(async move {
                let (mut items, mut range) = (Vec::new(), KeyRange::all());
                loop {
                    let query = RangeQuery {
                        partition_key: p.clone(),
                        range: range.clone(),
                        limit: Some(limit),
                        conflicts_only: false,
                        tombstones: false,
                    };
                    let page = daemon.k2v.range(bucket, &query, monotonic).await?;
                    items.extend(page.items);
                    let Some(next) = page.next else { return Ok(items) };
                    range = range.resume_from(next.as_bytes());
                }
            })
        };
        let items: BTreeMap<String, Item> =
            self.request("k2v range", gateway, Duration::ZERO, work).await?.into_iter().collect();
        for sort_key in SORT_KEYS {
            let item = items.get(sort_key);
            self.record_read(actor, "range", name(partition_key, sort_key), values_of(item), start);
            remember_token(known, partition_key, sort_key, item);
        }
        Ok(())
    }

    /// Polls for values newer than those in `known`. A timeout is recorded as a read of the known values.
    async fn poll(
        &self,
        actor: &str,
        gateway: usize,
        (partition_key, sort_key): (&str, &str),
        timeout: Duration,
        known: &mut SeenTokens,
    ) -> Result<bool, Failure> {
        let (start, bucket, monotonic) = (self.now(), self.bucket, self.monotonic());
        let (p, s) = (partition_key.to_owned(), sort_key.to_owned());
        let item_key = (p.clone(), s.clone());
        let (seen, values) = known.get(&item_key).cloned().unwrap_or_default();
        let work = move |daemon: RunningGateway| -> BoxFuture<'static, _> {
            Box::pin(async move { daemon.k2v.poll_item(bucket, &p, &s, seen, timeout, monotonic).await })
        };
        let item = self.request("k2v poll", gateway, timeout, work).await?;
        let values = item.as_ref().map_or(values, |item| values_of(Some(item)));
        self.record_read(actor, "poll", name(partition_key, sort_key), values, start);
        if item.is_some() {
            remember_token(known, partition_key, sort_key, item.as_ref());
        }
        Ok(item.is_some())
    }

    /// Polls a range once for a follower, and returns the marker at which the next poll resumes.
    async fn follow(
        &self,
        actor: &str,
        gateway: usize,
        partition_key: &str,
        marker: Option<String>,
        timeout: Duration,
    ) -> Result<Option<String>, Failure> {
        let (bucket, monotonic, p) = (self.bucket, self.monotonic(), partition_key.to_owned());
        let log = self.world.log.clone();
        let follower = actor.to_owned();
        let old = marker.clone();
        let work = move |daemon: RunningGateway| -> BoxFuture<'static, _> {
            Box::pin(async move {
                let marker = marker.map(|text| Marker::from_text(&text)).transpose()?;
                let all = KeyRange::all();
                match daemon.k2v.poll_range(bucket, &p, all.clone(), marker, timeout, monotonic).await {
                    Err(K2vError::Marker(error)) => {
                        log.event(&follower, format!("restarts without a marker: {error}"));
                        daemon.k2v.poll_range(bucket, &p, all, None, timeout, monotonic).await
                    }
                    update => update,
                }
            })
        };
        let Some(update) = self.request("k2v follow", gateway, timeout, work).await? else { return Ok(old) };
        let mut history = self.history.lock();
        let received = history.received.entry(actor.to_owned()).or_default();
        for (sort_key, item) in &update.items {
            let key = name(partition_key, sort_key);
            self.world.log.event(actor, format!("receives [{key}] {:?}", values_of(Some(item))));
            received.entry(key).or_default().extend(values_of(Some(item)));
        }
        Ok(Some(update.marker.to_text()))
    }

    /// Returns the violations in the history so far.
    pub(super) fn violations(&self) -> Vec<(String, String)> {
        let history = self.history.lock();
        causal(&history.writes, &history.reads)
    }
}

fn remember_token(known: &mut SeenTokens, partition_key: &str, sort_key: &str, item: Option<&Item>) {
    let key = (partition_key.to_owned(), sort_key.to_owned());
    if let Some(item) = item {
        known.insert(key, (item.context(), values_of(Some(item))));
    }
}

/// Runs one client, which performs random operations until the time `until`.
pub(super) async fn client(items: Items, number: usize, until: Duration) {
    let actor = format!("k{number}");
    let mut random = items.world.rng(&actor);
    let (mut known, gateways) = (SeenTokens::new(), items.world.knobs.gateways.len());
    let think_time = items.world.knobs.think_time.as_micros() as u64;
    while items.now() < until {
        tokio::time::sleep(Duration::from_micros(random.random_range(0..=think_time))).await;
        let random = &mut random;
        let gateway =
            if random.random_bool(0.7) { number % gateways } else { random.random_range(0..gateways) };
        let (p, s) = (pick(random, &PARTITION_KEYS), pick(random, &SORT_KEYS));
        let key = (p.to_owned(), s.to_owned());
        let token = known.get(&key).cloned();
        // Results are ignored here, because each operation records its own outcome.
        match random.random_range(0..100) {
            0..30 => {
                let _ = items.write(&actor, gateway, vec![(key.0, key.1, token)], false).await;
            }
            30..40 => {
                let _ = items.write(&actor, gateway, vec![(key.0, key.1, None)], false).await;
            }
            40..50 if token.is_some() => {
                let _ = items.write(&actor, gateway, vec![(key.0, key.1, token)], true).await;
            }
            50..60 => {
                let mut batch = BTreeMap::new();
                for _ in 0..random.random_range(1..8) {
                    let key = (pick(random, &PARTITION_KEYS).to_owned(), pick(random, &SORT_KEYS).to_owned());
                    batch.insert(key.clone(), known.get(&key).cloned());
                }
                let batch = batch.into_iter().map(|((p, s), token)| (p, s, token)).collect();
                let _ = items.write(&actor, gateway, batch, false).await;
            }
            60..70 => drop(items.range(&actor, gateway, p, random.random_range(1..5), &mut known).await),
            70..80 => {
                let timeout = Duration::from_millis(random.random_range(0..5_000));
                drop(items.poll(&actor, gateway, (p, s), timeout, &mut known).await);
            }
            80..83 => drop(index(&items, gateway).await),
            _ => drop(items.read(&actor, gateway, p, s, &mut known).await),
        }
    }
}

/// Reads the index of partition keys. Only success is checked, because its counts lag.
async fn index(items: &Items, gateway: usize) -> Result<Vec<String>, Failure> {
    let bucket = items.bucket;
    let work = move |daemon: RunningGateway| -> BoxFuture<'static, _> {
        Box::pin(async move {
            let page = daemon.k2v.index(bucket, &IndexQuery { range: KeyRange::all(), limit: 2 }).await?;
            let mut keys = page.entries;
            if let Some(next) = page.next {
                let range = KeyRange::all().resume_from(next.as_bytes());
                keys.extend(daemon.k2v.index(bucket, &IndexQuery { range, limit: 1000 }).await?.entries);
            }
            daemon.k2v.totals(bucket).await?;
            Ok(keys.into_iter().map(|(key, _)| key).collect())
        })
    };
    items.request("k2v index", gateway, Duration::ZERO, work).await
}

/// Polls the range of one partition key through changing gateways. It must catch up once the cluster is quiescent.
pub(super) struct Follower {
    items: Items,
    actor: String,
    partition_key: &'static str,
    random: StdRng,
    marker: Option<String>,
}

impl Follower {
    pub(super) fn new(items: &Items, number: usize) -> Self {
        let actor = format!("f{number}");
        let random = rng(items.world.seed(), &actor);
        let partition_key = PARTITION_KEYS[number % PARTITION_KEYS.len()];
        Self { items: items.clone(), actor, partition_key, random, marker: None }
    }

    pub(super) async fn run(mut self, until: Duration) -> Self {
        while self.items.now() < until {
            let gateway = self.random.random_range(0..self.items.world.knobs.gateways.len());
            let timeout = Duration::from_millis(self.random.random_range(0..3_000));
            self.step(gateway, timeout).await;
        }
        self
    }

    async fn step(&mut self, gateway: usize, timeout: Duration) -> bool {
        let before = self.marker.clone();
        let next = self.items.follow(&self.actor, gateway, self.partition_key, before.clone(), timeout).await;
        match next {
            Ok(marker) => {
                let update = marker != before;
                self.marker = marker;
                update
            }
            Err(failure) => {
                self.items.world.log.event(&self.actor, format!("poll failed: {failure}"));
                tokio::time::sleep(Duration::from_millis(100)).await;
                true
            }
        }
    }

    /// On a quiescent cluster, the follower must receive all values within a bounded time, and then no more.
    pub(super) async fn catch_up(&mut self) {
        let start = self.items.now();
        while self.step(0, Duration::from_secs(1)).await {
            if self.items.now() > start + CATCH_UP_TIMEOUT {
                return self
                    .items
                    .world
                    .fail_run(format!("{} keeps receiving updates on a quiescent cluster", self.actor));
            }
        }
        let violations = {
            let history = self.items.history.lock();
            let is_in_partition =
                |write: &&CausalWrite| write.key.starts_with(&format!("k2v {}/", self.partition_key));
            let writes: Vec<CausalWrite> = history.writes.iter().filter(is_in_partition).cloned().collect();
            let received = history.received.get(&self.actor).cloned().unwrap_or_default();
            missed(&writes, &received, start)
        };
        for (key, what) in violations {
            self.items.world.fail_run(format!("{} [{key}] {what}", self.actor));
        }
    }
}

/// Checks a quiescent cluster: every gateway reads every item, a write with a token supersedes all other values, and polls wake.
pub(super) async fn check_quiescent(items: &Items) {
    let world = &items.world;
    let fail = |gateway: usize, what: String| {
        world.fail_run(format!("gateway {gateway}: K2V on a quiescent cluster: {what}"));
    };
    for gateway in 0..world.knobs.gateways.len() {
        let mut known = SeenTokens::new();
        if let Err(failure) = index(items, gateway).await {
            fail(gateway, format!("the index fails: {failure}"));
        }
        for p in PARTITION_KEYS {
            if let Err(failure) = items.range("t", gateway, p, 2, &mut known).await {
                fail(gateway, format!("a range fails: {failure}"));
            }
            for s in SORT_KEYS {
                if let Err(failure) = items.read("t", gateway, p, s, &mut known).await {
                    fail(gateway, format!("a read fails: {failure}"));
                }
            }
        }
        let other = (gateway + 1) % world.knobs.gateways.len();
        let (p, s) = (PARTITION_KEYS[gateway % PARTITION_KEYS.len()], SORT_KEYS[gateway % SORT_KEYS.len()]);
        let token = known.get(&(p.to_owned(), s.to_owned())).cloned();
        let mut waiting = known.clone();
        let woken = async {
            let start = items.now();
            let update = items.poll("t", other, (p, s), 2 * WAKE_TIMEOUT, &mut waiting).await;
            (update, items.now().saturating_sub(start))
        };
        let written = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            items.write("t", gateway, vec![(p.into(), s.into(), token)], false).await
        };
        let ((update, took), written) = tokio::join!(biased; woken, written);
        if written.is_none() || !matches!(update, Ok(true)) || took > WAKE_TIMEOUT {
            fail(gateway, format!("write {written:?}, poll {update:?} after {took:.1?}"));
        }
        let item = items.read("t", other, p, s, &mut known).await;
        let expected: BTreeSet<u64> = written.into_iter().collect();
        if !item.as_ref().is_ok_and(|item| values_of(item.as_ref()) == expected) {
            fail(gateway, format!("[{}] should hold only {expected:?}: {item:?}", name(p, s)));
        }
    }
}
