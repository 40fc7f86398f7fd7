//! A bucket with versions that must never disappear, and a client that tries every permitted way to delete them.
//!
//! One version is from before versioning, one belongs to a snapshot, and the others are under `COMPLIANCE` retention. The client
//! overwrites and deletes them, applies lifecycle rules, restores the snapshot, and tries to delete the bucket. It also creates and
//! deletes other buckets.

use super::admin::gateway_on_cluster_time;
use super::clients::{Failure, SimContext};
use super::content::{ContentSpec, body, read};
use super::journal::Intent;
use super::options::Redundancy;
use hayloft_common::env::Env;
use hayloft_common::schema::feed::ChangeKind;
use hayloft_common::schema::setting::AccessList;
use hayloft_common::schema::setting::{Lifecycle, Setting as _, Versioning};
use hayloft_common::schema::{Lock, Retention, RetentionMode, StorageClass};
use hayloft_common::worker::{Report, Worker as _};
use hayloft_gateway::data::{
    BodyChecks, Bucket, Deletion, DomainError, Gateway, NewBucket, PutDone, PutObject, Restore, VersionName,
};
use hayloft_gateway::jobs::lifecycle;
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// This key is first written before versioning is enabled. That version has no lock, but must survive because no rule or request deletes it.
const UNVERSIONED: &str = "unversioned";
/// Lifecycle rules delete the noncurrent versions of these two keys after a month.
const IN_SNAPSHOT: &str = "aging/snapshot";
const RETAINED: &str = "aging/retained";
/// Lifecycle rules expire this key at once.
const TEMPORARY: &str = "temporary";
const MAX_PAUSE_MS: u64 = 1_500;
pub(super) const YEAR: Duration = Duration::from_hours(365 * 24);

/// A client that accesses a bucket through one gateway. The main workloads do not use this bucket.
#[derive(Clone)]
pub(super) struct BucketClient {
    ctx: SimContext,
    gateway: usize,
    pub(super) bucket: Arc<Bucket>,
}

impl BucketClient {
    pub(super) async fn create(ctx: &SimContext, gateway: usize, name: String) -> Result<Self, Failure> {
        let created = ctx.call(gateway, move |daemon| async move {
            let new = NewBucket { global_alias: Some(name.clone()), ..NewBucket::default() };
            daemon.gateway.control.create_bucket(new).await?;
            daemon.gateway.control.resolve(&name).await
        });
        Ok(Self { ctx: ctx.clone(), gateway, bucket: created.await? })
    }

    /// The same bucket through another gateway.
    pub(super) fn through(&self, gateway: usize) -> Self {
        Self { gateway, ..self.clone() }
    }

    pub(super) async fn call<
        T: Send + 'static,
        F: Future<Output = Result<T, DomainError>> + Send + 'static,
    >(
        &self,
        (operation, key): (&str, &str),
        work: impl FnOnce(Env, Arc<Gateway>, Arc<Bucket>) -> F,
    ) -> Result<T, Failure> {
        let world = &self.ctx.world;
        let result = self.ctx.call(self.gateway, |daemon| {
            let (env, gateway) = gateway_on_cluster_time(world, &daemon);
            Box::pin(work(env, gateway, self.bucket.clone()))
        });
        let result = result.await;
        self.ctx.tally(&format!("archive: {operation} {}", if result.is_ok() { "done" } else { "refused" }));
        let outcome = result.as_ref().map_or_else(ToString::to_string, |_| "done".to_owned());
        world.log.event("a", format!("{operation} in {} [{key}]: {outcome}", self.bucket.name));
        result
    }

    pub(super) async fn put(&self, key: &str, retention: Option<Duration>) -> Result<Version, Failure> {
        self.put_with_acl(key, retention, &AccessList::PRIVATE).await
    }

    pub(super) async fn put_with_acl(
        &self,
        key: &str,
        retention: Option<Duration>,
        acl: &AccessList,
    ) -> Result<Version, Failure> {
        let (generation, knobs) = (self.ctx.history.generation(), &self.ctx.world.knobs);
        let content = ContentSpec::fresh(key, generation, (1 + generation % 2) * knobs.size_unit());
        let class = (knobs.redundancy == Redundancy::Coding).then_some(StorageClass::Coded);
        let (mut metadata, body) = (content.metadata(), body(&content, 0..content.len, 0));
        metadata.set_acl(acl);
        let name = key.to_owned();
        let done = self.call(("put", key), |env, gateway, bucket| async move {
            let until_ms = retention.map(|period| env.wall_millis() + period.as_millis() as u64);
            let retention = until_ms.map(|until_ms| Retention { mode: RetentionMode::Compliance, until_ms });
            metadata.set_lock(Lock { retention, legal_hold: None });
            let put = PutObject { bucket, key: name, metadata, checks: BodyChecks::default(), class };
            gateway.objects.put(put, body).await
        });
        let journal = &self.ctx.other_journal;
        let ticket = journal.begin(key, Intent::Create(ChangeKind::Put, content.len));
        Ok(Version { key: key.to_owned(), content, put: journal.record(ticket, done).await? })
    }

    pub(super) async fn delete(&self, key: &str, version: Option<VersionName>) -> Result<(), Failure> {
        let operation = if version.is_some() { "delete version" } else { "delete" };
        let deletion = Deletion { key: key.into(), version, condition: None, bypass: true };
        let deleted = self.call((operation, key), |_, gateway, bucket| async move {
            gateway.objects.remove(&bucket, deletion).await
        });
        let journal = &self.ctx.other_journal;
        let ticket = journal.begin(key, version.map_or(Intent::Delete, Intent::RemoveVersion));
        journal.record(ticket, deleted).await.map(drop)
    }

    pub(super) async fn set(&self, setting: u16, document: Option<serde_json::Value>) -> Result<(), Failure> {
        let document = document.map(|document| document.to_string().into_bytes());
        self.call(("configure", ""), |_, gateway, bucket| async move {
            gateway.control.set_setting(bucket.id(), setting, document).await
        })
        .await
    }

    async fn delete_bucket(&self) -> Result<(), Failure> {
        self.call(("delete bucket", ""), |_, gateway, bucket| async move {
            gateway.objects.delete_bucket(&bucket).await
        })
        .await
    }

    async fn expect_not_empty(&self) -> Result<(), Failure> {
        match self.delete_bucket().await {
            Ok(()) => {
                self.ctx
                    .world
                    .fail_run(format!("the bucket {} was deleted with its objects", self.bucket.name));
            }
            Err(Failure::Domain(DomainError::BucketNotEmpty { .. })) => {}
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    async fn expect_intact(&self, expected: &Version) {
        let Version { key, content, put: PutDone { version: name, .. } } = expected.clone();
        let mismatch = self.call(("get", &expected.key), |_, gateway, bucket| async move {
            let object = gateway.objects.open_version(&bucket, &key, name, None).await?;
            read(object, &content, 0..u64::MAX).await
        });
        if let Some(what) = mismatch.await.unwrap_or_else(|failure| Some(failure.to_string())) {
            self.ctx.record_violation(
                &expected.key,
                format!("the protected version {name:?} is not intact: {what}"),
            );
        }
    }
}

#[derive(Clone)]
pub(super) struct Version {
    pub(super) key: String,
    pub(super) content: ContentSpec,
    pub(super) put: PutDone,
}

pub(super) struct Archive {
    pub(super) client: BucketClient,
    retention: Duration,
    unversioned: Version,
    /// The version in the snapshot, and then those under retention.
    locked: Vec<Version>,
}

impl Archive {
    /// Creates the bucket and its protected versions. Must be called while no faults are injected.
    pub(super) async fn create(ctx: &SimContext, name: &str, retention: Duration) -> Result<Self, Failure> {
        let client = BucketClient::create(ctx, 0, name.into()).await?;
        let unversioned = client.put(UNVERSIONED, None).await?;
        let in_snapshot = client.put(IN_SNAPSHOT, None).await?;
        client.set(Versioning::NUMBER, Some(json!({ "Status": "Enabled" }))).await?;
        let at_ms = in_snapshot.put.modified_ms;
        let taken = client.call(("snapshot", IN_SNAPSHOT), |_, gateway, bucket| async move {
            gateway.control.take_snapshot(bucket.id(), None, Some(at_ms)).await
        });
        taken.await?;
        // A snapshot protects a version only if the next version is dated after the snapshot. Write that next version now, before clock faults begin.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut locked = vec![in_snapshot];
        for key in [IN_SNAPSHOT, RETAINED, RETAINED] {
            locked.push(client.put(key, Some(retention)).await?);
        }
        let archive = Self { client, retention, unversioned, locked };
        archive.renew_rules().await?;
        Ok(archive)
    }

    /// Stores the lifecycle rules under a new ID, so that they are applied again. Unchanged rules are applied only once a day.
    async fn renew_rules(&self) -> Result<(), Failure> {
        let id = self.client.ctx.history.generation().to_string();
        let rules = json!({ "Rule": [
            { "ID": id, "Prefix": "aging/", "Status": "Enabled", "NoncurrentVersionExpiration": { "NoncurrentDays": 30 } },
            { "Prefix": TEMPORARY, "Status": "Enabled", "Expiration": { "Date": "2000-01-01T00:00:00Z" } },
        ]});
        self.client.set(Lifecycle::NUMBER, Some(rules)).await
    }

    pub(super) async fn apply_rules(&self) -> Result<(), Failure> {
        self.renew_rules().await?;
        let applied = self.client.call(("lifecycle", ""), |_, gateway, _| async move {
            let done = lifecycle::LifecycleRules(Arc::new(|| 0)).step(&gateway, &Report::default()).await;
            done.map(drop).map_err(|failure| failure.error)
        });
        applied.await
    }

    async fn restore(&self) -> Result<(), Failure> {
        let restore = Restore { at_ms: self.locked[0].put.modified_ms, exact: true, ..Restore::default() };
        let restored = self.client.call(("restore", ""), |_, gateway, bucket| async move {
            gateway.objects.restore(&bucket, &restore).await.map(drop)
        });
        restored.await
    }

    pub(super) async fn run(&mut self, until: Duration) {
        let world = self.client.ctx.world.clone();
        let random = &mut world.rng("archive");
        while world.log.now() < until {
            self.client.gateway = random.random_range(0..world.knobs.gateways.len());
            // Failures are logged. Only the final state is checked.
            let _ = Box::pin(self.request(random)).await;
            tokio::time::sleep(Duration::from_millis(random.random_range(0..MAX_PAUSE_MS))).await;
        }
    }

    async fn request(&mut self, random: &mut StdRng) -> Result<(), Failure> {
        let (client, key) =
            (&self.client, [UNVERSIONED, IN_SNAPSHOT, RETAINED, TEMPORARY][random.random_range(0..4)]);
        match random.random_range(0..10) {
            0..2 => client.put(key, None).await.map(drop),
            2 => client.put(RETAINED, Some(self.retention)).await.map(|version| self.locked.push(version)),
            3 => client.delete(key, None).await,
            4..6 => {
                let version = &self.locked[random.random_range(0..self.locked.len())];
                client.delete(&version.key, Some(version.put.version)).await
            }
            6 => self.apply_rules().await,
            7 => self.restore().await,
            8 => client.expect_not_empty().await,
            _ => {
                let name = format!("scratch{}", client.ctx.history.generation());
                let scratch = BucketClient::create(&client.ctx, client.gateway, name).await?;
                scratch.put(TEMPORARY, None).await?;
                scratch.expect_not_empty().await?;
                scratch.delete(TEMPORARY, None).await?;
                scratch.delete_bucket().await
            }
        }
    }

    /// Checks the bucket on a quiescent cluster, and removes its lifecycle rules.
    pub(super) async fn check(&self) {
        let client = &self.client;
        let expired = async {
            client.put(TEMPORARY, None).await?;
            self.apply_rules().await?;
            client.set(Lifecycle::NUMBER, None).await?;
            let head = client.call(("head", TEMPORARY), |_, gateway, bucket| async move {
                gateway.objects.head(&bucket, TEMPORARY, None).await.map(drop)
            });
            head.await
        };
        match expired.await {
            Err(Failure::Domain(DomainError::NoSuchKey { .. })) => {}
            other => client
                .ctx
                .record_violation(TEMPORARY, format!("lifecycle rules did not expire it: {other:?}")),
        }
        for version in self.locked.iter().chain([&self.unversioned]) {
            client.expect_intact(version).await;
        }
    }
}
