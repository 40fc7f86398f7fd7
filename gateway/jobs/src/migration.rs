//! The background job of a migration: copies all objects from a bucket's origin, the S3 store that it is migrating from.
//!
//! Gateways with a recent heartbeat divide the keys by hash. There is no checkpoint: each round lists the origin again and fetches what is
//! missing. The copy is complete (the bucket is *filled*) when every gateway's last round found nothing to do under the same key
//! assignment.

use crate::buckets::{self, JobError, Work};
use crate::lease::{Lease, LeaseRecord};
use futures::stream::{self, StreamExt as _};
use hayloft_common::env::BackOff;
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::number::{MIGRATION_FINDINGS, MIGRATION_LEASES};
use hayloft_common::schema::setting::{self, Setting as _};
use hayloft_common::worker::{Host as _, Next, Report, Worker};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::control::confirmations::Item;
use hayloft_gateway_data::overlay::history::{History, histories, is_complete, sole_version};
use hayloft_gateway_data::overlay::local::versions_of;
use hayloft_gateway_data::overlay::remote::{Tokens, unexpected};
use hayloft_gateway_data::{
    Bucket, DomainError, DomainResult, Fetched, Gateway, ListStart, Origin, VersioningMode, bucket_name,
};
use hayloft_gateway_remote::migration::origin;
use hayloft_gateway_remote::migration::progress::{self, Progress};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The interval between checks for buckets to fill.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between two rounds is the last round's duration, clamped between this and `POLL_INTERVAL`.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// The backoff while rounds fail without progress, since each lists the whole origin.
const RETRY: BackOff = BackOff { first: Duration::from_secs(5), longest: Duration::from_mins(10) };
/// Objects that a gateway fetches at once. Each reserves upload memory, so that clients have priority when it is scarce.
const CONCURRENT_FETCHES: usize = 32;
/// The limit on failures listed in the progress.
const MAX_LISTED_FAILURES: usize = 20;

/// When a gateway's lease expires, its keys are reassigned to the others.
impl LeaseRecord for Progress {
    const TTL: Duration = Duration::from_mins(1);
    const RENEW_INTERVAL: Duration = Duration::from_secs(10);

    fn renewed_ms(&self) -> u64 {
        self.seen_ms
    }

    fn set_renewed_ms(&mut self, now_ms: u64) {
        self.seen_ms = now_ms;
    }
}

/// The settings record number of a gateway's [`Progress`]. Gateways whose numbers collide duplicate each other's work.
fn record_number(gateway_name: &str) -> u16 {
    let hash = Hash::of(gateway_name.as_bytes());
    MIGRATION_LEASES.start
        + u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]])
            % (MIGRATION_LEASES.end - MIGRATION_LEASES.start)
}

/// The progress of the gateways whose leases are live.
fn live_progress(settings: &SettingsRow, now_ms: u64) -> BTreeMap<u16, Progress> {
    let live = Lease::read_all(settings, MIGRATION_LEASES).filter(|lease| lease.is_live(now_ms));
    live.map(|lease| (lease.number, lease.record)).collect()
}

/// The retry state of a bucket whose rounds fail without progress.
struct Backoff {
    /// The settings at the time of the failure. Any change ends the backoff, since it may be the operator's fix.
    settings: Vec<Option<Vec<u8>>>,
    failures: u32,
    until: Duration,
}

/// The settings that decide whether an object can be fetched.
fn fetch_settings(settings: &SettingsRow) -> Vec<Option<Vec<u8>>> {
    let numbers = [
        setting::Origin::NUMBER,
        setting::Versioning::NUMBER,
        setting::ObjectLock::NUMBER,
        MIGRATION_FINDINGS,
    ];
    numbers.iter().map(|number| settings.document(*number).map(<[u8]>::to_vec)).collect()
}

pub struct Migration {
    /// The number of this gateway's progress record.
    own_record_number: u16,
    backoffs: Mutex<BTreeMap<BucketId, Backoff>>,
}

impl Worker<Gateway> for Migration {
    type Error = JobError;

    fn name(&self) -> &'static str {
        "migration"
    }

    fn start_jitter(&self) -> Duration {
        POLL_INTERVAL
    }

    fn wakeup(&self, gateway: &Gateway) -> impl Future<Output = ()> + Send {
        gateway.control.job_setting_changed()
    }

    /// One round for each bucket.
    async fn step(&self, gateway: &Arc<Gateway>, report: &Report) -> Result<Next, JobError> {
        let (began, visited) = (gateway.env().now(), Mutex::new(Vec::new()));
        let visit = |settings: Arc<Settings>| {
            visited.lock().push(settings.row.bucket);
            self.visit(gateway, report, settings)
        };
        let work = buckets::for_each(gateway, report, setting::Origin::NUMBER, visit).await;
        let mut backoffs = self.backoffs.lock();
        backoffs.retain(|id, _| visited.lock().contains(id));
        report.failed_retries(backoffs.values().map(|backoff| backoff.failures).max().unwrap_or(0));
        Ok(Next::After(match work? {
            Work::Pending => gateway.env().now().saturating_sub(began).clamp(MIN_PAUSE, POLL_INTERVAL),
            Work::Done => POLL_INTERVAL,
        }))
    }
}

impl Migration {
    /// `name` is stable across restarts, so that a restarted gateway keeps its assigned keys.
    pub fn new(name: &str) -> Self {
        Self { own_record_number: record_number(name), backoffs: Mutex::default() }
    }

    async fn visit(&self, gateway: &Gateway, report: &Report, cached: Arc<Settings>) -> DomainResult<Work> {
        let (env, id) = (gateway.env(), cached.row.bucket);
        if cached.active_origin()?.is_some_and(|origin| origin.is_filled)
            && gateway.control.cached_bucket_row(id).await.is_ok()
        {
            self.backoffs.lock().remove(&id);
            return Ok(Work::Done);
        }
        let bucket = match gateway.control.bucket_row(id).await {
            Err(DomainError::NoSuchBucket { .. }) => {
                return origin::forget(gateway, id).await.map(|()| Work::Done);
            }
            row => Arc::new(Bucket { name: id.to_string(), row: row? }),
        };
        let settings = gateway.control.read_settings(id).await?;
        let Some(setting) = settings.get::<setting::Origin>()? else { return Ok(Work::Done) };
        let backoff = self
            .backoffs
            .lock()
            .remove(&id)
            .filter(|backoff| backoff.settings == fetch_settings(&settings.row));
        let Some(origin) = gateway.overlay.origin_in(&settings)? else {
            return origin::clean_up(gateway, &bucket).await.map(|()| Work::Done);
        };
        if origin.is_filled || gateway.control.awaits_review(Item::Origin(id)).await? {
            return Ok(Work::Done);
        }
        if let Some(backoff) = backoff.as_ref().filter(|backoff| env.now() < backoff.until) {
            self.backoffs.lock().insert(id, Backoff { settings: fetch_settings(&settings.row), ..*backoff });
            return Ok(Work::Done);
        }
        let progress =
            progress::of_gateways(&settings.row).remove(&self.own_record_number).unwrap_or_default();
        let state = Mutex::new(State { progress, ..State::default() });
        let is_versioned = settings.versioning_mode()? == VersioningMode::Enabled;
        let round = Round {
            gateway,
            report,
            bucket,
            origin,
            setting,
            is_versioned,
            own_record_number: self.own_record_number,
            state,
        };
        match round.run().await? {
            Outcome::Done => Ok(Work::Done),
            Outcome::Continues => Ok(Work::Pending),
            Outcome::Stuck => {
                let failures = backoff.map_or(1, |last| last.failures.saturating_add(1));
                let until = env.now() + RETRY.wait(failures);
                self.backoffs
                    .lock()
                    .insert(id, Backoff { settings: fetch_settings(&settings.row), failures, until });
                Ok(Work::Done)
            }
        }
    }
}

enum Outcome {
    /// The bucket is filled, or its origin was changed or removed.
    Done,
    Continues,
    /// Nothing was stored, and some gateway has failures.
    Stuck,
}

#[derive(Default)]
struct State {
    progress: Progress,
    /// The gateways among which the keys are divided.
    members: Vec<u16>,
    members_changed: bool,
    stored: u64,
    /// Keys that need another round.
    unfinished: u64,
    failures: Vec<String>,
}

struct Round<'a> {
    gateway: &'a Gateway,
    report: &'a Report,
    bucket: Arc<Bucket>,
    origin: Origin,
    setting: setting::Origin,
    is_versioned: bool,
    own_record_number: u16,
    state: Mutex<State>,
}

impl Round<'_> {
    async fn run(&self) -> DomainResult<Outcome> {
        if self.heartbeat().await?.is_none() {
            return Ok(Outcome::Done);
        }
        self.state.lock().members_changed = false;
        tokio::select! { biased;
            copied = self.copy_all() => {
                if let Err(error) = copied {
                    self.fail("listing", &error);
                }
            }
            () = self.heartbeat_loop() => return Ok(Outcome::Done),
        }
        let stored = {
            let state = &mut *self.state.lock();
            let is_idle = state.stored + state.unfinished == 0 && !state.members_changed;
            state.progress.idle_with = is_idle.then(|| state.members.clone());
            state.progress.failures.clone_from(&state.failures);
            state.stored
        };
        let Some(alive) = self.heartbeat().await? else { return Ok(Outcome::Done) };
        if alive.values().all(|progress| {
            progress.idle_with.as_ref().is_some_and(|members| members.iter().eq(alive.keys()))
        }) {
            let filled = setting::Origin { is_filled: true, ..self.setting.clone() };
            self.gateway.control.set_record(self.bucket.id(), setting::Origin::NUMBER, &filled).await?;
            tracing::info!(bucket = %self.bucket.id(), "all objects have been copied from the origin");
            return Ok(Outcome::Done);
        }
        let has_failures = alive.values().any(|progress| !progress.failures.is_empty());
        Ok(if stored == 0 && has_failures { Outcome::Stuck } else { Outcome::Continues })
    }

    /// Sends heartbeats concurrently with the copy. Returns when the settings that the round started with have changed.
    async fn heartbeat_loop(&self) {
        loop {
            tokio::time::sleep(Progress::RENEW_INTERVAL).await;
            match self.heartbeat().await {
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(error) => {
                    tracing::warn!(bucket = %self.bucket.id(), %error, "cannot save the progress of the migration");
                }
            }
        }
    }

    /// Saves this gateway's progress, and returns the progress of all live gateways. Returns `None` if the migration is paused, or the
    /// bucket's origin or versioning setting has changed.
    async fn heartbeat(&self) -> DomainResult<Option<BTreeMap<u16, Progress>>> {
        let current = async || {
            let settings = self.gateway.control.read_settings(self.bucket.id()).await?;
            let is_same = settings.get::<setting::Origin>()?.as_ref() == Some(&self.setting)
                && (settings.versioning_mode()? == VersioningMode::Enabled) == self.is_versioned
                && !self.gateway.control.awaits_review(Item::Origin(self.bucket.id())).await?;
            Ok::<_, DomainError>(is_same.then_some(settings))
        };
        if current().await?.is_none() {
            return Ok(None);
        }
        let mut own_lease =
            Lease::new(self.bucket.id(), self.own_record_number, self.state.lock().progress.clone());
        own_lease.renew(self.gateway).await?;
        let Some(settings) = current().await? else { return Ok(None) };
        let mut alive = live_progress(&settings.row, own_lease.record.seen_ms);
        alive.insert(self.own_record_number, own_lease.record);
        let state = &mut *self.state.lock();
        state.members_changed |= !state.members.iter().eq(alive.keys());
        state.members = alive.keys().copied().collect();
        Ok(Some(alive))
    }

    /// Whether a key is now assigned to this gateway.
    fn is_assigned(&self, key: &str) -> bool {
        let members = &self.state.lock().members;
        let index = usize::from(Hash::of(key.as_bytes()).as_bytes()[0]) % members.len().max(1);
        members.get(index) == Some(&self.own_record_number)
    }

    /// Copies the current objects first, since clients may be waiting for them, and then the version histories.
    async fn copy_all(&self) -> DomainResult<()> {
        let remote = &*self.origin.remote;
        let has_versions = if self.is_versioned { remote.has_versioning().await } else { Ok(false) };
        // If only the local bucket is versioned, also copy objects that a client has since overwritten or deleted, so that the change can
        // be undone.
        let keeps_superseded = self.is_versioned && matches!(has_versions, Ok(false));
        let (mut start, mut tokens) = (ListStart::Beginning, Tokens::default());
        loop {
            let page = remote.page("", &start, MAX_LIST_PAGE).await?;
            let objects = page
                .items()
                .map(|entry| (entry.key.clone(), sole_version(&entry.key, entry.version.clone())));
            self.copy_page(objects.collect(), keeps_superseded).await?;
            let Some(token) = page.next else { break };
            start = ListStart::Token(tokens.follow(token)?);
        }
        if has_versions? {
            let (mut cursor, mut cursors) = (None, Tokens::default());
            loop {
                let (page, next) = histories(remote, cursor).await?;
                self.copy_page(page, true).await?;
                let Some(next) = next else { break };
                cursor = Some(cursors.follow(next)?);
            }
        }
        Ok(())
    }

    /// Copies missing data for a page of keys: whole histories if `all_versions` is set, otherwise only keys with no local version.
    async fn copy_page(&self, mut page: BTreeMap<String, History>, all_versions: bool) -> DomainResult<()> {
        let keys = page.keys().cloned().collect();
        let local = versions_of(&self.gateway.objects, &self.bucket, keys).await?;
        page.retain(|key, history| {
            local.get(key).is_none_or(|local| all_versions && !is_complete(history, local))
        });
        // Assignment is checked as each key comes up, so that a joining gateway takes over at once.
        let work = page.into_iter().filter(|(key, _)| self.is_assigned(key));
        let work = work.map(|(key, history)| self.copy_key(key, all_versions.then_some(history)));
        stream::iter(work).boxed().buffer_unordered(CONCURRENT_FETCHES).collect::<()>().await;
        Ok(())
    }

    async fn copy_key(&self, key: String, history: Option<History>) {
        let (overlay, stored) = (&self.gateway.overlay, |bytes| self.count(bytes));
        let result = match history {
            Some(history) => overlay.import_history(&self.bucket, &self.origin, &key, history, &stored).await,
            None => overlay.fetch(&self.bucket, &self.origin, &key).await,
        };
        match result {
            Ok(Fetched::Stored(bytes)) => self.count(bytes),
            Ok(Fetched::Shadowed) => {}
            Ok(Fetched::Conflict) => self.state.lock().unfinished += 1,
            // Count this as a failure, so that the round is repeated. The object counts as deleted only once a listing omits it.
            Ok(Fetched::NotFound) => {
                self.fail(
                    &key,
                    &unexpected("it lists the object, but answers that the object does not exist"),
                );
            }
            Err(error) => self.fail(&key, &error),
        }
    }

    fn count(&self, bytes: u64) {
        self.report.count(1, bytes);
        let state = &mut *self.state.lock();
        state.stored += 1;
        state.progress.objects += 1;
        state.progress.bytes += bytes;
        state.progress.idle_with = None;
    }

    fn fail(&self, subject: &str, error: &DomainError) {
        let name = bucket_name(&self.bucket.row);
        self.report.error(self.gateway.env().now(), &format!("bucket {name}: {error}"));
        let state = &mut *self.state.lock();
        state.unfinished += 1;
        state.progress.idle_with = None;
        if state.failures.len() < MAX_LISTED_FAILURES {
            state.failures.push(format!("{subject}: {error}"));
            state.progress.failures.clone_from(&state.failures);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_of_a_release_0_2_gateway_is_respected() {
        let json = r#"{"seen_ms":1000,"objects":2,"bytes":3,"failures":[],"idle_with":[20007]}"#;
        let mut settings = SettingsRow::default();
        settings.documents.entry(20_007).or_default().value = Some(json.as_bytes().to_vec().into());
        assert_eq!(serde_json::to_string(&live_progress(&settings, 60_999)[&20_007]).unwrap(), json);
        assert!(live_progress(&settings, 61_000).is_empty());
        assert_eq!(
            progress::of_gateways(&settings).len(),
            1,
            "the progress of an expired lease is still reported"
        );
    }
}
