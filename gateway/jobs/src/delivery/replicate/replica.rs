//! [`Replica`] combines a bucket, its replication rules and the connection to the destination. The worker, verification, repair and expiry
//! share it.

use super::evidence::{Evidence, LocalKey};
use super::state::rules_id;
use hayloft_common::planted::{PlantedBug, PlantedBugs};
use hayloft_common::schema::ObjectVersion;
use hayloft_common::schema::setting::{Destination, Replicated, Replication};
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::control::types::VersioningMode;
use hayloft_gateway_data::objects::purge::last_purge;
use hayloft_gateway_data::overlay::local::versions_of;
use hayloft_gateway_data::rows::read::Consistency;
use hayloft_gateway_data::{Bucket, DomainError, Gateway, ObjectHead};
use hayloft_gateway_remote::copier::Copier;
use std::sync::Arc;

pub(super) const NEWER_COPY: &str = "the replica's copy is newer, and is kept";

pub(super) struct Replica {
    pub(super) gateway: Arc<Gateway>,
    pub(super) copier: Copier,
    pub(super) rules: Replication,
    pub(super) planted: PlantedBugs,
}

impl Replica {
    /// Connects to the destination of the bucket's present rules.
    pub(super) async fn open(gateway: &Arc<Gateway>, bucket: Arc<Bucket>) -> Result<Self, DomainError> {
        let rules = gateway.control.setting::<Replication>(&bucket).await?;
        let Some(rules) = rules.filter(Replication::is_enabled) else {
            return Err(DomainError::invalid_argument(
                "the bucket has no enabled replication rule. To check a migration, use `hayloft bucket origin verify`",
            ));
        };
        let (targets, name) = (gateway.control.targets().await?, rules.target());
        let Some(Destination::Store(store)) =
            targets.usable_by(name, bucket.id()).map(|target| &target.destination)
        else {
            return Err(DomainError::invalid_argument(format!(
                "the target `{name}` is not an S3 store that the bucket may use"
            )));
        };
        if let Some(pause) = gateway.control.target_pause(name).await? {
            return Err(pause);
        }
        let destination = store.bucket(rules.destination());
        let remote = gateway.overlay.connect_replica(&destination)?;
        let copier = Copier::new(gateway, bucket, destination, remote);
        Ok(Self { gateway: gateway.clone(), copier, rules, planted: PlantedBugs::default() })
    }

    pub(super) fn follows_deletions(&self, key: &str) -> bool {
        self.rules.for_key(key) == Some(Replicated::WritesAndDeletions)
    }

    /// Whether `remote_object` is outdated because a client replaced it with `local_object`, or deleted the key
    /// under the current rules.
    pub(super) async fn is_superseded(
        &self,
        key: &str,
        local_object: Option<&ObjectHead>,
        remote_object: &ObjectVersion,
        evidence: &Evidence,
    ) -> Result<bool, DomainError> {
        let Copier { objects, bucket, .. } = &self.copier;
        let (stamp, newest) = if let Some(head) = local_object {
            (Some(head.stamp), Some(head.version.clone()))
        } else {
            let row = objects.row(Consistency::Plain, bucket, key).await?;
            let versions = versions_of(objects, bucket, [key.to_owned()].into()).await?;
            (row.map(|row| row.stamp), versions.into_values().flatten().next().map(|entry| entry.version))
        };
        // Read the settings after the object rows. A purge records itself in the settings before it changes rows, so no purge is missed.
        let settings = self.gateway.control.read_settings(bucket.id()).await?;
        let (last_purge, versioning) = (last_purge(&settings, key), settings.versioning_mode()?);
        // The tombstone's timestamp gives the deletion time only in an unversioned bucket. With versioning, deleting any old version
        // updates it, so the delete marker is used instead.
        let tombstone = stamp.filter(|_| versioning == VersioningMode::Unversioned && last_purge.is_none());
        let changed_ms =
            newest.as_ref().map(|version| version.modified_ms).or(tombstone.map(|stamp| stamp.micros / 1000));
        let local = LocalKey {
            etag: local_object.map(|head| head.version.etag.as_str()),
            stamp,
            changed_ms: changed_ms.filter(|ms| local_object.is_some() || *ms >= rules_id(&settings).0 / 1000),
            // An id without a timestamp belongs to a null version that has never been noncurrent, so all other versions are older.
            newest_version: newest.map(|version| version.id.created_micros().unwrap_or(u64::MAX)),
            last_purge,
        };
        let copy = (remote_object.etag.as_str(), remote_object.modified_ms);
        if self.planted.has(PlantedBug::ReplicaFollowsLoss)
            || evidence.supersedes(&local, copy, self.gateway.env().wall_millis())
        {
            return Ok(true);
        }
        if last_purge.is_some() || evidence.is_copy_later(&local) {
            return Ok(false);
        }
        // The copy may be an earlier local write whose event this worker has not seen: an older version that the bucket still has, or
        // an upload of a full comparison, which is in the journal.
        let has_versions = local_object.is_some() && versioning != VersioningMode::Unversioned;
        Ok(has_versions && self.has_noncurrent_version(key, copy.0).await?
            || evidence.results_in(local.etag) && self.copier.journal.was_queued(key, copy.0).await?)
    }

    async fn has_noncurrent_version(&self, key: &str, etag: &str) -> Result<bool, DomainError> {
        let versions =
            versions_of(&self.copier.objects, &self.copier.bucket, [key.to_owned()].into()).await?;
        Ok(versions.into_values().flatten().skip(1).any(|entry| entry.version.etag == etag))
    }
}
