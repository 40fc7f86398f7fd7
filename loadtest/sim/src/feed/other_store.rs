//! An in-memory replication target that replaces the gateway's S3 client. While faults are injected, its calls are slow, and fail before or after
//! they take effect.
//!
//! The store reads the body of every upload, but keeps only the object's metadata.

use super::check::Current;
use super::shared::Shared;
use async_trait::async_trait;
use futures::TryStreamExt as _;
use hayloft_common::env::Env;
use hayloft_common::schema::setting::{Origin, TagSet};
use hayloft_gateway::data::{
    Connector, DomainError, Download, ListStart, Listed, Listing, ObjectEntry, ObjectHead, ObjectPermission,
    RemoteAcl, RemoteBucket, RemoteHead, RemoteVersion, Upload, VersionMarker,
};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// How long a gateway may take to correct its own outdated upload.
const CORRECTION_TIME: Duration = Duration::from_secs(5);

pub(crate) struct OtherStore {
    shared: Arc<Shared>,
    state: Mutex<State>,
}

struct State {
    random: StdRng,
    /// The fraction of the calls that go wrong while faults are injected.
    failure_rate: f64,
    keys: BTreeMap<String, Entry>,
    connections: usize,
    /// When the gateway of a connection crashed.
    crashes: BTreeMap<usize, Duration>,
    /// The next upload takes this long.
    next_upload: Option<Duration>,
}

#[derive(Default)]
struct Entry {
    object: Option<ObjectHead>,
    /// The connection that last read or wrote this key.
    last_caller: Option<usize>,
    /// The state that the last write replaced. Set only if the previous access to this key came from another gateway.
    overtaken: Option<Current>,
    /// The connection and the time of the last write.
    last_write: Option<(usize, Duration)>,
    /// The state that the gateway before the last writer had written.
    taken_over: Option<Current>,
}

/// Records a crash when the gateway's tasks are dropped.
struct CrashGuard(Connection);

impl Drop for CrashGuard {
    fn drop(&mut self) {
        let Connection { store, number } = &self.0;
        store.state.lock().crashes.insert(*number, store.shared.now());
    }
}

/// A gateway's connection, which lasts until the gateway restarts.
#[derive(Clone)]
struct Connection {
    store: Arc<OtherStore>,
    number: usize,
}

fn current(object: Option<&ObjectHead>) -> Current {
    object.map(|head| (head.version.size, head.version.etag.clone()))
}

fn outage() -> DomainError {
    DomainError::Origin { reason: "simulated outage".into() }
}

impl OtherStore {
    pub(super) fn new(shared: Arc<Shared>) -> Arc<Self> {
        let mut random = shared.ctx.world.rng("other store");
        let failure_rate = [0.0, 0.1, 0.5][random.random_range(0..3)];
        let state = State {
            random,
            failure_rate,
            keys: BTreeMap::new(),
            connections: 0,
            crashes: BTreeMap::new(),
            next_upload: None,
        };
        Arc::new(Self { shared, state: Mutex::new(state) })
    }

    /// Returns a connector with a new connection number. Called each time a gateway starts.
    pub(super) fn connector(self: &Arc<Self>, env: &Env) -> Arc<dyn Connector> {
        let mut state = self.state.lock();
        state.connections += 1;
        let connection = Connection { store: self.clone(), number: state.connections };
        drop(state);
        let guard = CrashGuard(connection.clone());
        env.spawn("crash guard", async move {
            let _guard = guard;
            std::future::pending::<()>().await;
        });
        Arc::new(connection)
    }

    #[cfg(test)]
    pub(super) fn delay_next_upload(&self, delay: Duration) {
        self.state.lock().next_upload = Some(delay);
    }

    pub(super) fn current(&self, key: &str) -> Current {
        current(self.state.lock().keys.get(key).and_then(|entry| entry.object.as_ref()))
    }

    /// The size and `ETag` of every object.
    pub(crate) fn objects(&self) -> BTreeMap<String, (u64, String)> {
        let keys = &self.state.lock().keys;
        keys.iter().filter_map(|(key, entry)| Some((key.clone(), current(entry.object.as_ref())?))).collect()
    }

    /// Whether `key` had `state` until a delayed write from another gateway replaced it. That gateway normally rereads the source object and corrects
    /// the copy. If it stops first, the copy stays stale until the weekly full comparison.
    ///
    /// A gateway that replays old versions after a takeover reads the copy before it writes. It is excused only if it crashed right after its write.
    pub(super) fn was_overtaken(&self, key: &str, state: &Current) -> bool {
        let State { keys, crashes, .. } = &*self.state.lock();
        let was_interrupted =
            |(writer, at)| crashes.get(&writer).is_some_and(|crash| *crash <= at + CORRECTION_TIME);
        keys.get(key).is_some_and(|entry| {
            entry.overtaken.as_ref() == Some(state)
                || entry.taken_over.as_ref() == Some(state) && entry.last_write.is_some_and(was_interrupted)
        })
    }
}

impl Connection {
    /// Simulates the transit of a request or a response, with its delay and faults.
    async fn simulate_transit(&self) -> Result<(), DomainError> {
        let (delay, is_lost) = {
            let State { random, failure_rate, .. } = &mut *self.store.state.lock();
            let is_faulty = self.store.shared.has_faults() && random.random_bool(*failure_rate / 2.0);
            let max_delay_ms = if is_faulty && random.random_bool(0.3) { 20_000 } else { 30 };
            (
                Duration::from_millis(random.random_range(0..max_delay_ms)),
                is_faulty && random.random_bool(0.7),
            )
        };
        tokio::time::sleep(delay).await;
        if is_lost { Err(outage()) } else { Ok(()) }
    }

    async fn call<T>(&self, effect: impl FnOnce(&mut State) -> T) -> Result<T, DomainError> {
        self.simulate_transit().await?;
        let result = effect(&mut self.store.state.lock());
        self.simulate_transit().await.map(|()| result)
    }

    async fn read(&self, key: &str) -> Result<Option<ObjectHead>, DomainError> {
        self.call(|state| {
            let entry = state.keys.entry(key.to_owned()).or_default();
            entry.last_caller = Some(self.number);
            entry.object.clone()
        })
        .await
    }

    async fn write(&self, key: &str, object: Option<ObjectHead>) -> Result<(), DomainError> {
        let shared = &self.store.shared;
        self.call(|state| {
            shared.log("copy", format!("[{key}] becomes {:?} by {}", current(object.as_ref()), self.number));
            shared.ctx.tally(if object.is_some() { "replication: put" } else { "replication: delete" });
            let entry = state.keys.entry(key.to_owned()).or_default();
            let caller_changed =
                entry.last_caller.replace(self.number).is_some_and(|last| last != self.number);
            entry.overtaken = caller_changed.then(|| current(entry.object.as_ref()));
            if entry
                .last_write
                .replace((self.number, shared.now()))
                .is_some_and(|(last, _)| last != self.number)
            {
                entry.taken_over = Some(current(entry.object.as_ref()));
            }
            entry.object = object;
            if let Some(head) = &mut entry.object {
                head.version.modified_ms = shared.ctx.world.tester.wall_millis();
            }
        })
        .await
    }

    fn unexpected<T>(&self, call: &str) -> Result<T, DomainError> {
        self.store
            .shared
            .ctx
            .world
            .fail_run(format!("replication called `{call}`, which the simulator lacks"));
        Err(outage())
    }
}

impl Connector for Connection {
    fn connect(&self, _: &Origin) -> Result<Arc<dyn RemoteBucket>, DomainError> {
        Ok(Arc::new(self.clone()))
    }
}

#[async_trait]
impl RemoteBucket for Connection {
    async fn head(&self, key: &str, _: Option<&str>) -> Result<Option<RemoteHead>, DomainError> {
        Ok(self.read(key).await?.map(|head| RemoteHead { head, has_tags: false, md5: None }))
    }

    async fn put(&self, key: &str, Upload { head, content }: Upload<'_>) -> Result<(), DomainError> {
        let (size, mut sent) = (head.version.size, 0);
        let mut pieces = content(0..size);
        while let Some(piece) = pieces.try_next().await? {
            sent += piece.len() as u64;
        }
        if sent != size {
            self.store.shared.ctx.record_violation(key, format!("replication sent {sent} of {size} bytes"));
        }
        let delay = self.store.state.lock().next_upload.take();
        tokio::time::sleep(delay.unwrap_or_default()).await;
        self.write(key, Some(head.clone())).await
    }

    async fn delete(&self, key: &str) -> Result<(), DomainError> {
        self.write(key, None).await
    }

    /// Lists at most four objects, so that a full comparison needs several pages.
    async fn page(
        &self,
        prefix: &str,
        start: &ListStart,
        max: usize,
    ) -> Result<Listing<ObjectEntry>, DomainError> {
        let after = match start {
            ListStart::Beginning => "",
            ListStart::After(key) | ListStart::Token(key) => key,
        };
        self.call(|state| {
            let count = state.random.random_range(1..=4).min(max);
            let keys = state.keys.iter().filter(|(key, _)| key.starts_with(prefix) && key.as_str() > after);
            let mut objects = keys.filter_map(|(key, entry)| {
                Some(ObjectEntry { key: key.clone(), version: entry.object.as_ref()?.version.clone() })
            });
            let page: Vec<ObjectEntry> = objects.by_ref().take(count).collect();
            let next = objects.next().and(page.last()).map(|last| last.key.clone());
            Listing { entries: page.into_iter().map(Listed::Entry).collect(), next }
        })
        .await
    }

    /// Always false: this store preserves the source's `ETag`, so an object with a different `ETag` is never a copy.
    async fn is_copy_of(&self, _: &str, _: &str) -> Result<bool, DomainError> {
        self.call(|_| false).await
    }

    async fn hayloft_bucket_id(&self) -> Result<Option<String>, DomainError> {
        self.call(|_| None).await
    }

    async fn has_versioning(&self) -> Result<bool, DomainError> {
        self.call(|_| false).await
    }

    async fn open(
        &self,
        _: &str,
        _: Option<&str>,
        _: Option<Range<u64>>,
    ) -> Result<Option<Download>, DomainError> {
        self.unexpected("open")
    }

    async fn tags(&self, _: &str, _: Option<&str>) -> Result<TagSet, DomainError> {
        self.unexpected("tags")
    }

    async fn set_tags(&self, _: &str, _: &TagSet) -> Result<(), DomainError> {
        self.unexpected("set_tags")
    }

    async fn acl(&self, _: &str, _: Option<&str>) -> Result<Option<RemoteAcl>, DomainError> {
        self.unexpected("acl")
    }

    async fn denies(&self, _: ObjectPermission, _: &str) -> Result<bool, DomainError> {
        self.unexpected("denies")
    }

    async fn has_object_lock(&self) -> Result<Option<bool>, DomainError> {
        self.unexpected("has_object_lock")
    }

    async fn versions(
        &self,
        _: &str,
        _: Option<&VersionMarker>,
        _: usize,
    ) -> Result<(Vec<RemoteVersion>, Option<VersionMarker>), DomainError> {
        self.unexpected("versions")
    }

    async fn list(
        &self,
        _: &str,
        _: Option<&str>,
        _: &str,
        _: usize,
    ) -> Result<(Vec<Listed<ObjectEntry>>, bool), DomainError> {
        self.unexpected("list")
    }
}
