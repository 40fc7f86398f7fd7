//! Tells lifecycle rules which versions must not expire yet, because the replica may lack them.

use super::replica::Replica;
use super::state::State;
use crate::data::control::subscribers::{Subscriber, SubscriberKind};
use crate::data::{Bucket, DomainError, Gateway, ListStart, Shard, VersionEntry};
use hayloft_common::schema::setting::Replication;
use hayloft_common::worker::Host as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// How far an event's date may be from the date of its version. Noncurrent versions expire after a day at the earliest.
const DATE_MARGIN_MS: u64 = 60 * 60 * 1000;

/// Lives for one lifecycle round.
pub(crate) struct ExpiryGuard {
    rules: Replication,
    /// `None` if the target cannot be used.
    replica: Option<Replica>,
    /// A store that has failed is not asked again, because each request would wait for its retries.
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
                // After a wrong clock, the feed's dates stay in the future and say nothing about an event's age.
                Some(ms) if ms > now_ms + DATE_MARGIN_MS => 0,
                Some(ms) => delivered_ms.min(ms.saturating_sub(DATE_MARGIN_MS)),
                None => delivered_ms,
            };
        }
        // Read the state after the cursors, so that it includes every failure that they have passed.
        let state = State::current(&*gateway.control.read_settings(bucket.id()).await?).unwrap_or_default();
        let replica = match Replica::open(gateway, bucket.clone()).await {
            Err(DomainError::InvalidArgument { .. }) => None,
            opened => Some(opened?),
        };
        Ok(Some(Self { rules, replica, has_failed: AtomicBool::new(false), delivered_ms, state }))
    }

    /// A current object may expire when the replica shows it, and a noncurrent version when its event has been delivered.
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
    let Some(theirs) = copier.remote.head(key, None).await? else { return Ok(false) };
    // A restore finds only listed keys, and MinIO hides `a/b` while it has an object `a`.
    for (end, _) in key.match_indices('/').filter(|(end, _)| *end > 0) {
        let (parent, folder) = (&key[..end], &key[..=end]);
        if replica.rules.for_key(parent).is_some() && copier.remote.peek(parent).await?.is_some() {
            let page = copier.remote.page(folder, &ListStart::Beginning, 2).await?;
            if page.entries.is_empty() && page.next.is_none() {
                return Ok(false);
            }
        }
    }
    copier.is_same(key, version, &theirs.head.version).await
}
