//! The control plane: access keys, bucket names, buckets, settings and quotas, with a cache in front of them.

mod buckets;
pub(crate) mod cache;
pub mod cached_settings;
pub mod confirmations;
pub(crate) mod encryption;
mod feed;
mod grants;
mod keys;
mod names;
pub(crate) mod offline_reads;
mod quota;
mod refresh;
mod review;
mod settings;
mod shards;
mod snapshots;
pub(crate) mod storage_class;
mod subscriber;
pub mod subscribers;
pub mod table;
mod targets;
pub(crate) mod tokens;
mod trusts;
pub mod types;
pub(crate) mod usage;

use crate::error::DomainResult;
use crate::limits::{CONTROL_REFRESH, DomainConfig, KEY_LOOKUPS};
use crate::rows::Rows;
use cache::TtlCache;
use hayloft_common::crdt::Lww;
use hayloft_common::schema::setting::Targets;
use hayloft_common::schema::{
    AdminTokenRow, AliasRow, BucketRow, KeyRow, ObjectMetadata, Row, SettingsRow, control_partition_key,
};
use hayloft_common::watch;
use std::sync::Arc;
use table::{Table, live_row};
use tokio::sync::{Notify, Semaphore};
use tokio_util::sync::CancellationToken;
use usage::Usages;

/// Where a [`Control`] gets its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Quorum,
    /// The records may be stale. Only buckets with offline reads can be resolved.
    ReachableReplicas,
}

/// Keys, names, buckets and their settings. A gateway has one instance.
pub struct Control {
    rows: Arc<Rows>,
    source: Source,
    keys: Table<KeyRow>,
    /// Admin tokens. They expire instead of being refreshed.
    tokens: TtlCache<String, Arc<AdminTokenRow>>,
    names: Table<AliasRow>,
    /// Parts of host names that name no bucket. Each has the number of buckets of the key that asked, so that a new grant causes a new lookup.
    unused_names: TtlCache<(String, usize), ()>,
    buckets: Table<BucketRow>,
    settings: Table<SettingsRow, cached_settings::Settings>,
    usages: Usages,
    /// Limits concurrent lookups of uncached keys.
    lookups: Semaphore,
    /// The default number of index shards for new buckets.
    index_shards: u16,
    shards_follow_layout: bool,
    disks_are_encrypted: bool,
    job_setting_changed: Notify,
    subscribers_changed: Notify,
    last_targets: parking_lot::Mutex<Targets>,
    /// Held while this gateway changes a notification or replication target.
    target_changes: tokio::sync::Mutex<()>,
    review_state: confirmations::ReviewState,
    /// Whether this gateway knows that the cluster has had `COMPLIANCE` retention.
    pub has_compliance: watch::Sender<bool>,
    /// Signals that some key may have rights on a deleted bucket.
    has_stale_grants: Arc<Notify>,
    /// Ends the background tasks.
    stop: CancellationToken,
}

impl Drop for Control {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Control {
    /// Starts the tasks that keep used records fresh. Records read without a quorum get a short TTL and no refresh, so that stale ones
    /// expire soon after an outage.
    pub(crate) fn new(rows: Arc<Rows>, source: Source, config: &DomainConfig) -> Arc<Self> {
        let max_age = match source {
            Source::Quorum => config.control_max_age,
            Source::ReachableReplicas => config.control_max_age.min(CONTROL_REFRESH),
        };
        let cache = || (config.control_entries, max_age);
        let control = Arc::new(Self {
            source,
            keys: Table::new(&rows, cache(), live_row),
            tokens: TtlCache::new((config.control_entries, CONTROL_REFRESH)),
            names: Table::new(&rows, cache(), live_row),
            unused_names: TtlCache::new(cache()),
            buckets: Table::new(&rows, cache(), live_row),
            settings: Table::new(&rows, cache(), cached_settings::stored_or_empty),
            usages: Usages::new(config.control_entries),
            lookups: Semaphore::new(KEY_LOOKUPS),
            index_shards: config.index_shards,
            shards_follow_layout: config.shards_follow_layout,
            disks_are_encrypted: config.disks_are_encrypted,
            job_setting_changed: Notify::new(),
            subscribers_changed: Notify::new(),
            last_targets: parking_lot::Mutex::default(),
            target_changes: tokio::sync::Mutex::default(),
            review_state: confirmations::ReviewState::default(),
            has_compliance: watch::Sender::new(false),
            has_stale_grants: Arc::default(),
            stop: CancellationToken::new(),
            rows,
        });
        if source == Source::Quorum {
            control.start_tasks(max_age);
        }
        control
    }

    pub(crate) fn observe_lock(&self, metadata: &ObjectMetadata) {
        if metadata.lock().is_compliance() && !self.has_compliance.get() {
            self.has_compliance.set(true);
        }
    }

    /// Sets a last-writer-wins register, with a timestamp newer than the current value's.
    fn overwrite<T>(&self, register: &mut Lww<T>, value: T) {
        *register = Lww::new(self.rows.clock.above(register.stamp), value);
    }

    /// Reads one row of a control table, which may be a tombstone. One round trip.
    async fn control_row<R: Row>(&self, sort_key: &[u8]) -> DomainResult<Option<R>> {
        self.rows.read(control_partition_key(R::TABLE), sort_key.to_vec()).await
    }
}
