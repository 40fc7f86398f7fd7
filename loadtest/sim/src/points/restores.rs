//! An operator who deletes and overwrites objects, and restores them from random recovery points through the admin API.
//!
//! Each folder is written and damaged once, and left alone after its restore. What was reported as restored must stay readable, with the content that
//! its upload was acknowledged for. A point that all nodes have taken for the folder must have all of it, unless the response says otherwise.
//!
//! Some restores ask for what is missing instead of a time, and some are undone after a further upload, which must stay. The originals are public,
//! and no restored object may be.

use crate::admin::{AdminClient, AdminFailure};
use crate::archive::{BucketClient, Version};
use crate::call::Failure;
use crate::clients::SimContext;
use crate::content::{ContentSpec, read};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hayloft_common::schema::setting::{AccessList, CannedAcl};
use hayloft_gateway::data::DomainError;
use hayloft_proto::admin::{
    Endpoint, PastFolder, PerNode, RECOVERY_KEY_REQUIRED, RecoveryPointInfo, RestoredObjects,
};
use hayloft_proto::roster::retired_keys;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const BUCKET: &str = "undo";
const MAX_PAUSE_MS: u64 = 5_000;
const PUBLIC: AccessList = AccessList::Canned(CannedAcl::PublicRead);
const PREPARED_FOLDERS: usize = 2;

struct Folder {
    prefix: String,
    /// The first is then deleted, and the second overwritten.
    originals: [Version; 2],
    /// The times of the points in between, if every node took one.
    points: BTreeSet<String>,
    /// An earlier attempt has failed, and may have restored a part.
    is_retry: bool,
}

pub(crate) struct Restorer {
    ctx: SimContext,
    client: BucketClient,
    damaged: Vec<Folder>,
    /// The originals of all folders whose restore was attempted, and whether each was reported as restored.
    attempted: Vec<(Version, bool)>,
    /// The keys that a restore has created, and its undo has deleted.
    undone: Vec<String>,
}

impl Restorer {
    pub(crate) async fn new(ctx: &SimContext, has_points: bool) -> Option<Self> {
        let created = has_points.then(|| BucketClient::create(ctx, 0, BUCKET.to_owned()))?.await;
        let client = created
            .map_err(|failure| ctx.world.fail_run(format!("cannot create the bucket {BUCKET}: {failure}")))
            .ok()?;
        Some(Self {
            ctx: ctx.clone(),
            client,
            damaged: Vec::new(),
            attempted: Vec::new(),
            undone: Vec::new(),
        })
    }

    /// Damages folders before the faults begin, which may prevent that.
    pub(crate) async fn prepare(&mut self) {
        let world = self.ctx.world.clone();
        let (admin, random) = (AdminClient { world: &world, gateway: 0 }, &mut world.rng("folders"));
        if admin.call::<Value>(Endpoint::EnableRecoveryPoints, String::new(), Value::Null).await.is_ok() {
            let kept = super::promise::check(&self.ctx, &self.client).await;
            self.attempted.extend(kept.into_iter().map(|original| (original, true)));
            for _ in 0..PREPARED_FOLDERS {
                self.damaged.extend(self.damage(admin, random).await);
            }
        }
    }

    /// Restores the remaining folders after the faults, from points that have lived through them.
    pub(crate) async fn finish(&mut self) {
        let world = self.ctx.world.clone();
        let random = &mut world.rng("late restores");
        for folder in std::mem::take(&mut self.damaged) {
            self.restore(AdminClient { world: &world, gateway: 0 }, folder, random).await;
        }
    }

    async fn restore(&mut self, admin: AdminClient<'_>, folder: Folder, random: &mut StdRng) {
        let response = self.request(admin, &folder, random).await;
        admin.world.log.event("r", format!("restore of {}: {response:?}", folder.prefix));
        // A batch that has failed after a change asks for another one.
        if let Some(response) = response.ok().filter(|response| response.next.is_none()) {
            let is_undone =
                !folder.is_retry && random.random_bool(0.3) && self.undo(admin, &folder, &response).await;
            return self.compare(folder, &response, is_undone);
        }
        self.ctx.tally("restore: refused");
        if !folder.is_retry {
            self.attempted.extend(folder.originals.clone().map(|original| (original, false)));
        }
        self.damaged.push(Folder { is_retry: true, ..folder });
    }

    /// Returns whether the undo was attempted.
    async fn undo(&mut self, admin: AdminClient<'_>, folder: &Folder, restore: &RestoredObjects) -> bool {
        let Some(id) = restore.restore_id.as_ref().filter(|_| restore.restored > 0) else { return false };
        let Ok(later) = self.client.put(&format!("{}later", folder.prefix), None).await else { return false };
        self.attempted.push((later, true));
        let request = json!({"bucket": BUCKET, "prefix": folder.prefix, "undo": id});
        let response = admin.call::<RestoredObjects>(Endpoint::RestoreObjects, String::new(), request).await;
        admin.world.log.event("r", format!("undo in {}: {response:?}", folder.prefix));
        let key = &folder.originals[0].key;
        let has_key =
            |response: &RestoredObjects| response.examples.iter().any(|example| example.key == *key);
        let is_complete =
            |it: &RestoredObjects| it.next.is_none() && it.failed.is_empty() && it.warnings.is_empty();
        if has_key(restore) && response.is_ok_and(|response| is_complete(&response)) {
            self.ctx.tally("restore: undone");
            self.undone.push(key.clone());
        }
        true
    }

    pub(crate) async fn run(&mut self, until: Duration) {
        let world = self.ctx.world.clone();
        let random = &mut world.rng("restores");
        while world.log.now() < until {
            let admin =
                AdminClient { world: &world, gateway: random.random_range(0..world.knobs.gateways.len()) };
            if self.damaged.is_empty() || random.random_bool(0.3) {
                self.damaged.extend(self.damage(admin, random).await);
            } else {
                let folder = self.damaged.swap_remove(random.random_range(0..self.damaged.len()));
                self.restore(admin, folder, random).await;
            }
            tokio::time::sleep(Duration::from_millis(random.random_range(0..MAX_PAUSE_MS))).await;
        }
    }

    async fn damage(&self, admin: AdminClient<'_>, random: &mut StdRng) -> Result<Folder, Failure> {
        let (client, prefix) = (&self.client, format!("folder{}/", self.ctx.history.generation()));
        let [deleted, overwritten] = ["deleted", "overwritten"].map(|name| format!("{prefix}{name}"));
        let originals = [
            client.put_with_acl(&deleted, None, &PUBLIC).await?,
            client.put_with_acl(&overwritten, None, &PUBLIC).await?,
        ];
        let mut points = BTreeSet::new();
        if random.random_bool(0.3) {
            // Only some nodes may take their daily point meanwhile.
            tokio::time::sleep(admin.world.knobs.workers.recovery_point_interval / 2).await;
        } else if let Ok(taken) = admin
            .call::<PerNode<RecoveryPointInfo>>(Endpoint::CreateRecoveryPoint, String::new(), Value::Null)
            .await
            && taken.error.is_empty()
        {
            points.extend(taken.success.into_values().map(|point| point.taken));
        }
        client.delete(&deleted, None).await?;
        client.put(&overwritten, None).await?;
        Ok(Folder { prefix, originals, points, is_retry: false })
    }

    async fn request(
        &self,
        admin: AdminClient<'_>,
        folder: &Folder,
        random: &mut StdRng,
    ) -> Result<RestoredObjects, AdminFailure> {
        let mut at = folder.points.last().cloned();
        if at.is_none() {
            let listed: PastFolder =
                admin.call(Endpoint::ReadRecoveryPoint, format!("bucket={BUCKET}"), Value::Null).await?;
            at = listed.points.available.choose(random).cloned();
        }
        let mut request =
            json!({"bucket": BUCKET, "prefix": folder.prefix, "at": at.as_deref().unwrap_or("now")});
        if random.random_bool(0.3) {
            request = json!({"bucket": BUCKET, "prefix": folder.prefix, "missing": true});
        }
        match admin.call(Endpoint::RestoreObjects, String::new(), request.clone()).await {
            Err(failure) if failure.has_code(RECOVERY_KEY_REQUIRED) => {
                self.ctx.tally("restore: retired keys");
                let gateway = admin.world.running_gateway(admin.gateway);
                let roster = gateway
                    .and_then(|gateway| gateway.membership.cluster().pool().trust().roster())
                    .ok_or(failure)?;
                request["consent"] =
                    BASE64.encode(retired_keys::consent(&admin.world.recovery_key(), &roster)).into();
                admin.call(Endpoint::RestoreObjects, String::new(), request).await
            }
            response => response,
        }
    }

    fn compare(&mut self, folder: Folder, response: &RestoredObjects, is_undone: bool) {
        let used = response.points.as_ref().map_or(&[][..], |points| &points.used);
        let is_from_own_points = 2 * used.len() > self.ctx.world.knobs.copies
            && used.iter().all(|time| folder.points.contains(time));
        if is_from_own_points && response.warnings.is_empty() {
            self.ctx.tally("restore: compared in full");
            let done_before = response.unchanged.filter(|_| folder.is_retry).unwrap_or(0);
            if done_before + response.restored + response.kept + response.failed.len() as u64 != 2 {
                self.ctx.record_violation(
                    &folder.prefix,
                    format!("its points have 2 objects, but the restore says {response:?}"),
                );
            }
        }
        for original in folder.originals {
            // A retry may use a later point, and so replace the original again.
            let is_original = !folder.is_retry || original.key.ends_with("deleted");
            let is_restored = is_original
                && !is_undone
                && response.examples.iter().any(|example| example.key == original.key);
            self.ctx.tally(if is_restored { "restore: restored" } else { "restore: not restored" });
            self.attempted.push((original, is_restored));
        }
    }

    /// Checks the folders on a quiescent cluster.
    pub(crate) async fn check(&self) {
        for (original, is_restored) in &self.attempted {
            let (key, expected) = (original.key.clone(), is_restored.then(|| original.content.clone()));
            let (written_ms, is_undone) = (original.put.modified_ms, self.undone.contains(&original.key));
            let mismatch = self.client.call(("get", &original.key), |_, gateway, bucket| async move {
                let object = gateway.objects.open(&bucket, &key, None).await?;
                if is_undone {
                    return Ok(Some("the undo has left it".to_owned()));
                }
                if object.head.version.modified_ms != written_ms && object.head.metadata().acl().is_public() {
                    return Ok(Some("a restore has made it public".to_owned()));
                }
                match expected.or_else(|| ContentSpec::of(&object.head)) {
                    Some(content) => read(object, &content, 0..u64::MAX).await,
                    None => Ok(Some("its metadata is gone".to_owned())),
                }
            });
            let what = match mismatch.await {
                Ok(None) => continue,
                Err(Failure::Domain(DomainError::NoSuchKey { .. }))
                    if !is_restored && original.key.ends_with("deleted") =>
                {
                    continue;
                }
                Ok(Some(what)) => what,
                Err(failure) => failure.to_string(),
            };
            self.ctx.record_violation(&original.key, format!("it is not intact after a restore: {what}"));
        }
    }
}
