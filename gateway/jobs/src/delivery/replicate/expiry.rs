//! Tells lifecycle rules which versions must not expire yet, because the replica may lack them.

use super::replica::Replica;
use super::state::State;
use hayloft_common::schema::setting::Replication;
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::control::subscribers::{Subscriber, SubscriberKind};
use hayloft_gateway_data::{Bucket, DomainError, Gateway, ListStart, Shard, VersionEntry};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The allowed difference between the timestamps of a version and its event. An hour delays nothing, because noncurrent versions expire
/// after a day at the earliest.
const DATE_MARGIN_MS: u64 = 60 * 60 * 1000;

/// Decides which versions of a replicated bucket may expire. Each lifecycle round creates its own guard.
pub(crate) struct ExpiryGuard {
    rules: Replication,
    /// `None` if the target cannot be used.
    replica: Option<Replica>,
    /// Set once a request to the remote store has failed. No more are sent in this round, because each would wait through its retries.
    has_failed: AtomicBool,
    /// Versions older than this time have no undelivered events.
    delivered_ms: u64,
    state: State,
}

impl ExpiryGuard {
    /// `None` if the bucket is not replicated.
    pub(crate) async fn new(
        gateway: &Arc<Gateway>,
        bucket: &Arc<Bucket>,
    ) -> Result<Option<Self>, DomainError> {
        let settings = gateway.control.settings(bucket.id()).await?;
        let Some(rules) = settings.get::<Replication>()?.filter(Replication::is_enabled) else {
            return Ok(None);
        };
        let name = Subscriber { kind: SubscriberKind::Replication, target: rules.target().to_owned() }.name();
        let now_ms = gateway.env().wall_millis();
        let mut delivered_ms = now_ms;
        for shard in Shard::all(&bucket.row) {
            let cursor = gateway.feed.cursor(shard, &name).await?.unwrap_or_default();
            let backlog = gateway.feed.backlog(shard, cursor, 1).await?;
            delivered_ms = match backlog.oldest_ms {
                _ if backlog.is_lost => 0,
                // A clock that ran ahead has left the feed's timestamps in the future. The event's age is unknown, so assume that nothing
                // is delivered.
                Some(ms) if ms > now_ms + DATE_MARGIN_MS => 0,
                Some(ms) => delivered_ms.min(ms.saturating_sub(DATE_MARGIN_MS)),
                None => delivered_ms,
            };
        }
        // Read the state after the cursors, so that it includes the failures of all events before those cursors.
        let state = State::current(&*gateway.control.read_settings(bucket.id()).await?).unwrap_or_default();
        let replica = match Replica::open(gateway, bucket.clone()).await {
            Err(DomainError::InvalidArgument { .. }) => None,
            opened => Some(opened?),
        };
        Ok(Some(Self { rules, replica, has_failed: AtomicBool::new(false), delivered_ms, state }))
    }

    /// Whether `entry` may expire. A current object must exist in the replica. For a noncurrent version, its event must have been
    /// delivered.
    pub(crate) async fn allows(&self, entry: &VersionEntry) -> bool {
        if self.rules.for_key(&entry.key).is_none() || entry.version.is_marker() {
            return true;
        }
        if !entry.is_latest {
            return entry.version.modified_ms <= self.delivered_ms && !self.state.may_lack(&entry.key);
        }
        let Some(replica) = self.replica.as_ref().filter(|_| !self.has_failed.load(Ordering::Relaxed)) else {
            return false;
        };
        is_replicated_or_exempt(replica, entry).await.unwrap_or_else(|error| {
            tracing::warn!(bucket = replica.copier.bucket.name, %error, "cannot look up an object in the replica, so it does not expire yet");
            self.has_failed.fetch_or(matches!(error, DomainError::Origin { .. }), Ordering::Relaxed);
            false
        })
    }
}

/// Whether the replica has a current object, or replication will never send it.
async fn is_replicated_or_exempt(
    replica: &Replica,
    VersionEntry { key, version, .. }: &VersionEntry,
) -> Result<bool, DomainError> {
    let copier = &replica.copier;
    if copier.head(key).await?.is_some_and(|head| head.verified_key().is_err()) {
        return Ok(true);
    }
    let Some(remote_object) = copier.remote.head(key, None).await? else { return Ok(false) };
    // Check that the replica also lists the key, because a restore finds only listed keys. MinIO hides `a/b` while it has an object `a`.
    for (end, _) in key.match_indices('/').filter(|(end, _)| *end > 0) {
        let (parent, folder) = (&key[..end], &key[..=end]);
        if replica.rules.for_key(parent).is_some() && copier.remote.peek(parent).await?.is_some() {
            let page = copier.remote.page(folder, &ListStart::Beginning, 2).await?;
            if page.entries.is_empty() && page.next.is_none() {
                return Ok(false);
            }
        }
    }
    copier.is_same(key, version, &remote_object.head.version).await
}
