//! The versioning workload: many clients concurrently put and delete a few keys, and delete, update and set legal holds on single versions.
//! [`check::versions`] checks the responses. At the end every version is read, and each must be explained by a client's write.

use super::clients::{CONTENDED, Failure, SimContext};
use super::content::{ContentSpec, body, read};
use super::faults::draw::any;
use super::journal::{Intent, Response};
use super::knobs::rng;
use futures::future::{BoxFuture, join_all};
use hayloft_common::id::VersionId;
use hayloft_common::schema::feed::ChangeKind;
use hayloft_common::schema::{Lock, ObjectMetadata};
use hayloft_gateway::data::{
    BodyChecks, Bucket, DeleteOutcome, Deleted, Deletion, DomainError, Gateway, ListVersions, Listed,
    Precondition, PutDone, PutObject, VersionName, VersionStart,
};
use hayloft_loadtest_core::check::{Event, VersionOp, versions};
use hayloft_loadtest_core::history::{Generation, Outcome};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const KEYS: usize = 3;
/// How many of a key's latest versions clients operate on.
const RECENT: usize = 12;
/// A metadata header with a list of numbers. Each metadata update appends one.
const UPDATE_IDS_HEADER: &str = "x-amz-meta-marks";

/// The history of a key.
#[derive(Clone, Debug, Default)]
struct KeyHistory {
    events: Vec<Event>,
    /// The outcome and version of each put.
    puts: BTreeMap<Generation, (Outcome, Option<VersionId>)>,
    /// The metadata updates: version, update ID and outcome.
    update_ids: Vec<(VersionId, u64, Outcome)>,
}

/// The history of this workload. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct VersionLog {
    keys: Arc<Mutex<BTreeMap<String, KeyHistory>>>,
    next_update_id: Arc<AtomicU64>,
}

/// The outcome of a write as its client sees it.
fn outcome<T>(result: &Result<T, Failure>) -> Outcome {
    use DomainError as E;
    match result {
        Ok(_) => Outcome::Acked,
        Err(failure) if failure.is_not_written() => Outcome::Refused,
        Err(Failure::Domain(
            E::PreconditionFailed { .. }
            | E::NoSuchKey { .. }
            | E::NoSuchVersion { .. }
            | E::DeleteMarker { .. }
            | E::Locked { .. }
            | E::Conflict
            | E::Contention,
        )) => Outcome::Refused,
        Err(_) => Outcome::Unknown,
    }
}

fn id_of(name: VersionName) -> Option<VersionId> {
    match name {
        VersionName::Id(id) => Some(id),
        VersionName::Null => None,
    }
}

fn update_ids_of(metadata: &ObjectMetadata) -> Vec<u64> {
    let text = metadata.header(UPDATE_IDS_HEADER).unwrap_or_default();
    text.split(' ').filter_map(|number| number.parse().ok()).collect()
}

/// The client, gateway and key of an operation.
#[derive(Clone, Copy)]
struct Actor<'a> {
    ctx: &'a SimContext,
    records: &'a VersionLog,
    actor: &'a str,
    gateway: usize,
    key: &'a str,
}

type Work<T> = BoxFuture<'static, Result<T, DomainError>>;

impl Actor<'_> {
    /// Runs `work`, and records the event that `op` derives from its result.
    async fn call<T: Send + 'static>(
        &self,
        operation: &str,
        work: impl FnOnce(Arc<Gateway>, Arc<Bucket>, String) -> Work<T> + Send + 'static,
        op: impl FnOnce(&Result<T, Failure>) -> Option<VersionOp>,
    ) -> Result<T, Failure> {
        let (log, start, key) = (&self.ctx.world.log, self.ctx.world.log.now(), self.key.to_owned());
        let result = self.ctx.call_on_bucket(self.gateway, move |gateway, bucket| work(gateway, bucket, key));
        let result = result.await;
        self.ctx.count(operation, &result);
        let (outcome, op) = (outcome(&result), op(&result));
        let error_text = result.as_ref().err().map_or_default(ToString::to_string);
        log.event(
            self.actor,
            format!(
                "{operation} [{}] since {:.3}: {outcome:?} {} {error_text}",
                self.key,
                start.as_secs_f64(),
                op.as_ref().map_or_default(|op| format!("{op:?}"))
            ),
        );
        if let Some(op) = op {
            let event = Event { op, start, end: log.now(), outcome };
            self.records.keys.lock().entry(self.key.to_owned()).or_default().events.push(event);
        }
        result
    }

    /// As [`Actor::call`], for a write that the journal records.
    async fn write<T: Response + Send + 'static>(
        &self,
        (operation, intent): (&str, Intent),
        work: impl FnOnce(Arc<Gateway>, Arc<Bucket>, String) -> Work<T> + Send + 'static,
        op: impl FnOnce(&Result<T, Failure>) -> Option<VersionOp>,
    ) -> Result<T, Failure> {
        let ticket = self.ctx.journal.begin(self.key, intent);
        let tagged = move |gateway, bucket, key| ticket.tag(work(gateway, bucket, key));
        self.ctx.journal.record(ticket, self.call(operation, tagged, op)).await
    }

    fn update_history(&self, update: impl FnOnce(&mut KeyHistory)) {
        update(self.records.keys.lock().entry(self.key.to_owned()).or_default());
    }

    async fn put(&self, len: u64, condition: Option<Precondition>) {
        let spec = ContentSpec::fresh(self.key, self.ctx.history.generation(), len);
        let generation = spec.generation;
        let put = move |gateway: Arc<Gateway>, bucket, key| -> Work<PutDone> {
            Box::pin(async move {
                let checks = BodyChecks { length: Some(len), ..BodyChecks::default() };
                let put = PutObject { bucket, key, metadata: spec.metadata(), checks, class: None };
                let body = body(&spec, 0..spec.len, 1);
                gateway.objects.put_if(put, condition, false, body).await
            })
        };
        let version = |result: &Result<PutDone, _>| result.as_ref().ok().and_then(|done| id_of(done.version));
        let op = |result: &_| Some(VersionOp::Created { version: version(result), is_marker: false });
        let done = self.write(("keep", Intent::Create(ChangeKind::Put, len)), put, op).await;
        self.update_history(|key| {
            key.puts.insert(generation, (outcome(&done), version(&done)));
        });
        if done.is_ok_and(|done| done.version == VersionName::Null) {
            self.ctx.record_violation(self.key, "a put was answered without a version".into());
        }
    }

    async fn delete(&self) {
        let delete = |gateway: Arc<Gateway>, bucket: Arc<Bucket>, key| -> Work<Deleted> {
            Box::pin(async move {
                let deletion = Deletion { key, ..Deletion::default() };
                gateway.objects.remove(&bucket, deletion).await
            })
        };
        let version =
            |result: &Result<Deleted, _>| result.as_ref().ok().and_then(|deleted| id_of(deleted.marker?));
        let op = |result: &_| Some(VersionOp::Created { version: version(result), is_marker: true });
        drop(self.write(("create delete marker", Intent::Delete), delete, op).await);
    }

    async fn remove(&self, version: VersionId) {
        let remove = move |gateway: Arc<Gateway>, bucket: Arc<Bucket>, key| -> Work<()> {
            Box::pin(async move {
                let version = Some(VersionName::Id(version));
                gateway
                    .objects
                    .remove(&bucket, Deletion { key, version, ..Deletion::default() })
                    .await
                    .map(drop)
            })
        };
        let intent = Intent::RemoveVersion(VersionName::Id(version));
        drop(self.write(("remove version", intent), remove, |_| Some(VersionOp::Removed(version))).await);
    }

    /// Deletes several versions by one request, as DeleteObjects does. Each has its own outcome.
    async fn remove_batch(&self, versions: BTreeSet<VersionId>) {
        let (journal, wanted) = (&self.ctx.journal, versions.clone());
        let intents = versions.iter().map(|id| Intent::RemoveVersion(VersionName::Id(*id)));
        let tickets = journal.begin_batch(self.key, intents);
        let Some(request) = tickets.first().copied() else { return };
        let remove =
            move |gateway: Arc<Gateway>, bucket: Arc<Bucket>, key: String| -> Work<Vec<DeleteOutcome>> {
                request.tag(async move {
                    let deletion = |id| Deletion {
                        key: key.clone(),
                        version: Some(VersionName::Id(id)),
                        ..Deletion::default()
                    };
                    Ok(gateway.objects.remove_many(&bucket, wanted.into_iter().map(deletion).collect()).await)
                })
            };
        let log = &self.ctx.world.log;
        let start = log.now();
        let result = self.call("remove versions", remove, |_| None).await;
        for (n, version) in versions.into_iter().enumerate() {
            let result = match &result {
                Ok(entries) => entries[n].result.clone().map_err(Failure::Domain),
                Err(failure) => Err(failure.clone()),
            };
            journal.end(tickets[n], result.as_ref());
            let outcome = outcome(&result);
            log.event(self.actor, format!("in that batch, {version}: {outcome:?}"));
            self.update_history(|key| {
                key.events.push(Event { op: VersionOp::Removed(version), start, end: log.now(), outcome });
            });
        }
    }

    /// Updates a version's metadata.
    async fn change(
        &self,
        operation: &str,
        version: VersionId,
        change: impl Fn(&mut ObjectMetadata) + Send + Sync + 'static,
        op: Option<VersionOp>,
    ) -> Outcome {
        let work = move |gateway: Arc<Gateway>, bucket: Arc<Bucket>, key: String| -> Work<()> {
            Box::pin(async move {
                let change = |metadata: &mut ObjectMetadata| {
                    change(metadata);
                    Ok(())
                };
                let name = Some(VersionName::Id(version));
                gateway.objects.update_metadata(&bucket, &key, name, change).await.map(drop)
            })
        };
        let intent = Intent::ChangeMetadata(VersionName::Id(version));
        outcome(&self.write((operation, intent), work, |_| op).await)
    }

    async fn set_legal_hold(&self, version: VersionId, on: bool) {
        let change = move |metadata: &mut ObjectMetadata| {
            metadata.set_lock(Lock { legal_hold: Some(on), ..metadata.lock() });
        };
        self.change(
            if on { "hold" } else { "end hold" },
            version,
            change,
            Some(VersionOp::Held(version, on)),
        )
        .await;
    }

    async fn append_update_id(&self, version: VersionId) {
        let number = self.records.next_update_id.fetch_add(1, Ordering::Relaxed);
        let change = move |metadata: &mut ObjectMetadata| {
            let mut update_ids = update_ids_of(metadata);
            // Keep the update idempotent, because a retry may apply it to the result of the first attempt.
            if !update_ids.contains(&number) {
                update_ids.push(number);
            }
            let text = update_ids.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
            metadata.set_header(UPDATE_IDS_HEADER, Some(text));
        };
        let outcome = self.change("update metadata", version, change, None).await;
        self.update_history(|key| key.update_ids.push((version, number, outcome)));
    }

    /// Runs several concurrent writes of the key through different gateways, mostly on the same version. Then lists through all gateways.
    async fn race(&self, version: VersionId, len: u64, random: &mut StdRng) {
        let gateways = self.ctx.world.knobs.gateways.len();
        let at = |n| Actor { gateway: (self.gateway + n) % gateways, ..*self };
        let operations = (0..random.random_range(2..=5)).map(|n| {
            let other =
                if random.random_bool(0.8) { Some(version) } else { self.records.draw(self.key, random) };
            let (client_actor, version, choice) =
                (at(n), other.unwrap_or(version), random.random_range(0..10));
            async move {
                match choice {
                    0..4 => client_actor.append_update_id(version).await,
                    4..7 => client_actor.remove(version).await,
                    7 => client_actor.delete().await,
                    _ => client_actor.put(len, None).await,
                }
            }
        });
        join_all(operations.collect::<Vec<_>>()).await;
        join_all((0..gateways).map(async |n| drop(at(n).list(1000).await))).await;
    }

    /// Reads and verifies the current object or one version. Returns its metadata if it exists.
    async fn read_version(&self, version: Option<VersionId>) -> Result<Option<ObjectMetadata>, Failure> {
        let open = move |gateway: Arc<Gateway>, bucket: Arc<Bucket>, key: String| -> Work<_> {
            Box::pin(async move {
                let opened = match version.map(VersionName::Id) {
                    None => gateway.objects.open(&bucket, &key, None).await,
                    Some(name) => gateway.objects.open_version(&bucket, &key, name, None).await,
                };
                match opened {
                    Ok(object) => Ok(Some(object)),
                    Err(DomainError::NoSuchKey { .. } | DomainError::NoSuchVersion { .. }) => Ok(None),
                    Err(error) => Err(error),
                }
            })
        };
        let is_marker = |error: &Failure| matches!(error, Failure::Domain(DomainError::DeleteMarker { .. }));
        let opened =
            self.call(if version.is_some() { "read version" } else { "read object" }, open, |result| match (
                version, result,
            ) {
                (None, Ok(object)) => {
                    Some(VersionOp::ReadObject(object.as_ref().map(|object| object.head.version.id)))
                }
                (Some(version), Ok(object)) => Some(VersionOp::ReadVersion(version, object.is_some())),
                (Some(version), Err(error)) if is_marker(error) => {
                    Some(VersionOp::ReadVersion(version, true))
                }
                _ => None,
            });
        let object = match opened.await {
            Ok(None) => return Ok(None),
            Ok(Some(object)) => object,
            Err(error) if is_marker(&error) => return Ok(Some(ObjectMetadata::default())),
            Err(error) => return Err(error),
        };
        let metadata = object.head.metadata().clone();
        let Some(spec) = ContentSpec::of(&object.head) else {
            self.ctx.record_violation(self.key, "a version has no content header".into());
            return Ok(None);
        };
        let content = spec.clone();
        let violation =
            self.ctx.call(self.gateway, move |_| async move { read(object, &content, 0..u64::MAX).await });
        if let Some(violation) = violation.await? {
            self.ctx.record_violation(self.key, format!("{violation}; the version claims to be {spec:?}"));
        }
        Ok(Some(metadata))
    }

    /// Lists the versions, in pages.
    async fn list(&self, max: usize) -> Result<Vec<(VersionId, bool)>, Failure> {
        let list =
            move |gateway: Arc<Gateway>, bucket: Arc<Bucket>, key: String| -> Work<Vec<(VersionId, bool)>> {
                Box::pin(async move {
                    let (mut all, mut start) = (Vec::new(), VersionStart::Beginning);
                    loop {
                        let list =
                            ListVersions { prefix: key.clone(), start, max, ..ListVersions::default() };
                        let page = gateway.objects.list_versions(&bucket, list).await?;
                        let mut last = None;
                        for listed in page.entries {
                            let Listed::Entry(entry) = listed else { continue };
                            last = Some(VersionStart::After(entry.key, entry.name));
                            all.extend(id_of(entry.name).map(|id| (id, entry.version.is_marker())));
                        }
                        match last.filter(|_| page.next.is_some()) {
                            Some(last) => start = last,
                            None => return Ok(all),
                        }
                    }
                })
            };
        self.call("list versions", list, |result| {
            result.as_ref().ok().map(|all| VersionOp::Listed(all.iter().map(|(id, _)| *id).collect()))
        })
        .await
    }

    /// Reads all versions after all requests have ended. Each must be explained by a client's write.
    async fn check_quiescent(&self) {
        let fail = |what: &str, failure: Failure| {
            let (gateway, key) = (self.gateway, self.key);
            self.ctx.world.fail_run(format!(
                "gateway {gateway}: {what} of [{key}] fails on a quiescent cluster: {failure}"
            ));
        };
        if let Err(failure) = self.read_version(None).await {
            fail("a read", failure);
        }
        let listed = match self.list(1000).await {
            Ok(listed) => listed,
            Err(failure) => return fail("a listing", failure),
        };
        let known = self.records.keys.lock().get(self.key).cloned().unwrap_or_default();
        let created: BTreeSet<VersionId> = known
            .events
            .iter()
            .filter_map(|event| match event.op {
                VersionOp::Created { version, .. } => version,
                _ => None,
            })
            .collect();
        let is_unknown_delete = |event: &&Event| {
            event.op == VersionOp::Created { version: None, is_marker: true }
                && event.outcome == Outcome::Unknown
        };
        // A delete with an unknown outcome can explain any number of markers, because a gateway that crashes may leave one for each attempt.
        let has_unknown_delete = known.events.iter().any(|event| is_unknown_delete(&event));
        let unexplained = listed.iter().filter(|(id, is_marker)| *is_marker && !created.contains(id)).count();
        if unexplained > 0 && !has_unknown_delete {
            self.ctx
                .record_violation(self.key, format!("{unexplained} delete markers that nobody was told of"));
        }
        for (version, is_marker) in listed {
            let metadata = match self.read_version(Some(version)).await {
                Ok(metadata) => metadata.unwrap_or_default(),
                Err(failure) => {
                    fail(&format!("version {version}"), failure);
                    continue;
                }
            };
            if !is_marker {
                self.check_version(&known, version, &metadata);
            }
        }
    }

    fn check_version(&self, known: &KeyHistory, version: VersionId, metadata: &ObjectMetadata) {
        let generation = ContentSpec::generation_of(metadata);
        match generation.and_then(|generation| known.puts.get(&generation)) {
            Some((Outcome::Unknown, _)) => {}
            Some((Outcome::Acked, returned)) if *returned == Some(version) => {}
            put => {
                let what = format!("version {version} holds #{generation:?}, whose put returned {put:?}");
                self.ctx.record_violation(self.key, what);
            }
        }
        let update_ids = update_ids_of(metadata);
        for (_, number, outcome) in known.update_ids.iter().filter(|(of, ..)| *of == version) {
            let occurrences = update_ids.iter().filter(|id| *id == number).count();
            let is_correct = match outcome {
                Outcome::Acked => occurrences == 1,
                Outcome::Refused => occurrences == 0,
                Outcome::Unknown => occurrences <= 1,
            };
            if !is_correct {
                let what = format!(
                    "update {number} occurs {occurrences} times in version {version}, but its outcome was {outcome:?}"
                );
                self.ctx.record_violation(self.key, what);
            }
        }
    }
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|n| format!("{CONTENDED}kept{n}"))
}

impl VersionLog {
    /// Picks one of the latest versions or delete markers that were returned to clients.
    fn draw(&self, key: &str, random: &mut StdRng) -> Option<VersionId> {
        let keys = self.keys.lock();
        let created = keys.get(key)?.events.iter().rev().filter_map(|event| match event.op {
            VersionOp::Created { version, .. } => version,
            _ => None,
        });
        let recent: Vec<VersionId> = created.take(RECENT).collect();
        any(random, &recent)
    }

    /// Reads everything after all requests have ended, and checks the history so far.
    pub(super) async fn check_quiescent(&self, ctx: &SimContext) {
        for key in keys().filter(|_| ctx.world.knobs.version_clients > 0) {
            for gateway in 0..ctx.world.knobs.gateways.len() {
                Actor { ctx, records: self, actor: "t", gateway, key: &key }.check_quiescent().await;
            }
            let events = self.keys.lock().get(&key).map_or_default(|key| key.events.clone());
            for violation in versions(&events) {
                ctx.record_violation(&key, violation);
            }
        }
    }
}

/// Runs one client until the time `until`.
pub(super) async fn run(ctx: SimContext, records: VersionLog, client: usize, until: Duration) {
    let actor = format!("k{client}");
    let now = ctx.world.log.now().as_secs();
    let random = &mut rng(ctx.world.seed(), &format!("keeper {client} {now}"));
    let (keys, gateways): (Vec<String>, _) = (keys().collect(), ctx.world.knobs.gateways.len());
    let think_time = ctx.world.knobs.think_time.as_micros() as u64 / 2;
    let (block, inline) = (ctx.world.knobs.size_unit(), ctx.world.knobs.domain.inline_max as u64);
    while ctx.world.log.now() < until {
        tokio::time::sleep(Duration::from_micros(random.random_range(0..=think_time))).await;
        let key = &keys[random.random_range(0..keys.len())];
        let gateway =
            if random.random_bool(0.7) { client % gateways } else { random.random_range(0..gateways) };
        let client_actor = Actor { ctx: &ctx, records: &records, actor: &actor, gateway, key };
        let version = records.draw(key, random);
        match (random.random_range(0..100), version) {
            (0..35, _) | (_, None) => {
                let len = if random.random_bool(0.5) { inline } else { random.next_u64() % (3 * block) };
                let condition = random.random_bool(0.2).then_some(Precondition::Absent);
                client_actor.put(len, condition).await;
            }
            (35..42, _) => client_actor.delete().await,
            (42..56, Some(version)) => client_actor.remove(version).await,
            (56..60, Some(_)) => {
                client_actor.remove_batch((0..4).filter_map(|_| records.draw(key, random)).collect()).await;
            }
            (60..66, Some(version)) => client_actor.set_legal_hold(version, true).await,
            (66..70, Some(version)) => client_actor.set_legal_hold(version, false).await,
            (70..73, Some(version)) => client_actor.append_update_id(version).await,
            (73..78, Some(version)) => {
                let len = if random.random_bool(0.5) { inline } else { 2 * block };
                client_actor.race(version, len, random).await;
            }
            (78..88, _) => drop(client_actor.read_version(None).await),
            (88..94, version) => drop(client_actor.read_version(version).await),
            _ => drop(client_actor.list(random.random_range(1..=10)).await),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quiet::{GATEWAY, MINUTE, QuietCluster};
    use hayloft_planted::{PlantedBug, PlantedBugs};

    #[test]
    fn nodes_refuse_a_deletion_for_certain_only_if_none_can_have_stored_it() {
        for (delay, expected) in [(Duration::ZERO, Outcome::Refused), (MINUTE, Outcome::Unknown)] {
            let cluster = QuietCluster::with(|knobs| {
                knobs.versions = true;
                knobs.domain.planted = PlantedBugs::default().with_if(PlantedBug::GatewayIgnoresLocks, true);
            });
            cluster.run(|ctx| async move {
                let records = VersionLog::default();
                let client = Actor { ctx: &ctx, records: &records, actor: "t", gateway: 0, key: "key" };
                client.put(1, None).await;
                let version = records.draw(client.key, &mut rng(0, "version")).unwrap();
                client.set_legal_hold(version, true).await;
                ctx.world.network.set_extra_delay(GATEWAY, 2, delay);
                client.remove(version).await;
                let outcome = records.keys.lock()[client.key].events.last().unwrap().outcome;
                assert_eq!(outcome, expected, "{}", ctx.world.log.text());
            });
        }
    }
}
