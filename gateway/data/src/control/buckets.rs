//! Buckets: name resolution, S3's create, delete and list, and the admin operations.
//!
//! A name is resolved through the key's local aliases, then the global alias row, then the bucket's row. All are cached, and
//! read again (two round trips) before a request is refused. See `keys` for how long a cached row is used.
//!
//! A name is assigned and released by a conditional write of its alias row ([`crate::rows::compare_and_set`]). If two requests
//! create the same name concurrently, one wins and the other's bucket is deleted. Deleting a bucket first checks its contents,
//! so it starts in `objects::bucket`.

use super::shards::{balanced_id, check_count, default_count};
use super::table::{ControlRows, Freshness};
use super::types::{
    Bucket, BucketCounters, BucketEntry, BucketInfo, BucketKey, CallerAccess, NewBucket, bucket_name,
    empty_row,
};
use super::usage::count_objects;
use super::{Control, Source};
use crate::error::{DomainError, DomainResult};
use crate::limits::FAN_OUT;
use crate::rows::all;
use crate::store::row_bytes;
use hayloft_common::boxed;
use hayloft_common::id::BucketId;
use hayloft_common::schema::{
    BucketRow, KeyId, KeyRow, Permissions, Quotas, TableId, control_partition_key, placement_hash_of,
};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::k2v::K2vCounts;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long bucket info waits for the K2V item count, which involves all nodes.
const K2V_COUNT_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn no_such_bucket(name: impl ToString) -> DomainError {
    DomainError::NoSuchBucket { name: name.to_string() }
}

impl Control {
    /// Resolves a bucket name for a caller, with the caller's permissions. `fresh` bypasses the cache.
    #[boxed]
    pub async fn bucket_access(
        &self,
        key: Option<&KeyId>,
        name: &str,
        fresh: bool,
    ) -> DomainResult<CallerAccess> {
        let row = match key {
            None => None,
            Some(id) if fresh => Some(self.key_fresh(id).await?),
            Some(id) => Some(self.key(id).await?),
        };
        let local = row.as_ref().and_then(|row| row.local_aliases.get(name)).and_then(|alias| alias.value);
        let id = match local {
            Some(id) => id,
            None => self.alias_target(name, fresh).await?.ok_or_else(|| self.missing_bucket(name))?,
        };
        let bucket = self.bucket_of(id, name, fresh).await?;
        let permissions =
            row.as_ref().and_then(|row| row.buckets.get(&id)).map_or_default(|permissions| permissions.value);
        Ok(CallerAccess { bucket, permissions, rules: self.settings(id).await?.rules()? })
    }

    /// Resolves a global name. A name that is not cached is read from a quorum.
    #[boxed]
    pub async fn resolve(&self, name: &str) -> DomainResult<Arc<Bucket>> {
        if let Some(id) = self.alias_target(name, false).await?
            && let Ok(bucket) = self.bucket_of(id, name, false).await
        {
            return Ok(bucket);
        }
        let id = self.alias_target(name, true).await?.ok_or_else(|| self.missing_bucket(name))?;
        self.bucket_of(id, name, true).await
    }

    /// The error for a name without a bucket. Stale records cannot prove that the bucket does not exist.
    fn missing_bucket(&self, name: &str) -> DomainError {
        match self.source {
            Source::Quorum => no_such_bucket(name),
            Source::ReachableReplicas => {
                DomainError::unavailable(format!("no quorum, and no reachable replica knows bucket {name}"))
            }
        }
    }

    async fn bucket_of(&self, id: BucketId, name: &str, fresh: bool) -> DomainResult<Arc<Bucket>> {
        let cached = if fresh { None } else { self.buckets.get(&id.0) };
        let row = match cached {
            Some(row) => BucketRow::clone(&row),
            None => self.bucket_row(id).await.map_err(|error| match error {
                DomainError::NoSuchBucket { .. } => self.missing_bucket(name),
                error => error,
            })?,
        };
        let row = match self.source {
            Source::Quorum => row,
            Source::ReachableReplicas => Box::pin(self.for_offline_reads(row)).await?,
        };
        Ok(Arc::new(Bucket { name: name.to_owned(), row }))
    }

    /// A live bucket's row, read by quorum.
    #[tracing::instrument(level = "debug", name = "bucket get", skip_all)]
    #[boxed]
    pub async fn bucket_row(&self, id: BucketId) -> DomainResult<BucketRow> {
        let (row, _) = tokio::try_join!(self.buckets.read(&id.0), self.read_settings(id))?;
        row.as_deref().cloned().ok_or_else(|| no_such_bucket(id))
    }

    /// Whether a bucket is live, by a quorum read. Unlike [`Control::bucket_row`], it does not fail if the bucket's settings are damaged.
    pub(crate) async fn has_bucket(&self, id: BucketId) -> DomainResult<bool> {
        Ok(self.buckets.read(&id.0).await?.is_some())
    }

    /// A live bucket's row, from the cache if possible.
    #[boxed]
    pub async fn cached_bucket_row(&self, id: BucketId) -> DomainResult<Arc<BucketRow>> {
        match self.buckets.get(&id.0) {
            Some(row) => Ok(row),
            None => self.buckets.read(&id.0).await?.ok_or_else(|| no_such_bucket(id)),
        }
    }

    /// A live bucket, read by quorum. Its id stands in for its name.
    pub(crate) async fn bucket_by_id(&self, id: BucketId) -> DomainResult<Bucket> {
        Ok(Bucket { name: id.to_string(), row: self.bucket_row(id).await? })
    }

    /// A bucket's name for messages. The id stands in if it has no global alias or cannot be read.
    #[boxed]
    pub async fn bucket_name(&self, id: BucketId) -> String {
        self.bucket_row(id).await.map_or_else(|_| id.to_string(), |row| bucket_name(&row))
    }

    /// The buckets on which `key` has any permission, under the names it sees, sorted by name.
    #[boxed]
    pub async fn list_buckets_of(&self, key: &KeyRow) -> DomainResult<Vec<BucketEntry>> {
        // `key` may be cached, and lack a bucket that another gateway has just created. Its buckets are read again only then.
        let (latest, mut rows) =
            tokio::try_join!(self.keys.read(key.id.0.as_bytes()), self.permitted_buckets(key))?;
        let key = latest.as_deref().unwrap_or(key);
        if permitted(key).any(|(id, _)| !rows.contains_key(&id)) {
            rows = self.permitted_buckets(key).await?;
        }
        let mut local: BTreeMap<BucketId, Vec<String>> = BTreeMap::new();
        for (name, alias) in &key.local_aliases {
            if let Some(id) = alias.value {
                local.entry(id).or_default().push(name.clone());
            }
        }
        let mut out = Vec::new();
        for (id, permissions) in permitted(key) {
            let Some(Some(row)) = rows.get(&id) else {
                self.has_stale_grants.notify_one();
                continue;
            };
            let names = row.names().into_iter().chain(local.remove(&id).unwrap_or_default());
            out.extend(names.map(|name| BucketEntry { id, name, created_ms: row.created_ms, permissions }));
        }
        out.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(out)
    }

    /// The latest row of each bucket on which `key` has any permission; `None` if it is deleted.
    async fn permitted_buckets(
        &self,
        key: &KeyRow,
    ) -> DomainResult<BTreeMap<BucketId, Option<Arc<BucketRow>>>> {
        let ids: Vec<BucketId> = permitted(key).map(|(id, _)| id).collect();
        let rows = if ids.len() <= FAN_OUT {
            all(ids.iter().map(|id| self.buckets.read(&id.0)).collect()).await?
        } else {
            let listing = self.buckets.list(Freshness::Latest).await?;
            ids.iter().map(|id| listing.get(&id.0[..]).cloned()).collect()
        };
        Ok(ids.into_iter().zip(rows).collect())
    }

    /// S3's CreateBucket. The key needs the create permission, and gets all permissions on the bucket.
    #[boxed]
    pub async fn create_bucket_as(&self, key: &KeyId, name: &str) -> DomainResult<Arc<Bucket>> {
        let mut row = self.key(key).await?;
        if !row.create_bucket.value {
            row = self.key_fresh(key).await?;
        }
        if let Some(id) = self.alias_target(name, true).await? {
            // Reread the key, because the cached row may not yet show its permissions on the existing bucket.
            return Err(name_taken(&*self.key_fresh(key).await?, id, name));
        }
        if !row.create_bucket.value {
            return Err(DomainError::CreateBucketDenied);
        }
        let new = NewBucket {
            global_alias: Some(name.to_owned()),
            allow: Some((key.clone(), Permissions::ALL)),
            ..NewBucket::default()
        };
        match self.create_bucket(new).await {
            Ok(row) => Ok(Arc::new(Bucket { name: name.to_owned(), row })),
            // A concurrent request took the name, possibly with the same access key. Its permissions were granted before the name
            // was assigned, so rereading the key shows whether this caller owns the bucket.
            Err(error @ DomainError::BucketAlreadyExists { .. }) => {
                match self.alias_target(name, true).await? {
                    Some(id) => Err(name_taken(&*self.key_fresh(key).await?, id, name)),
                    None => Err(error),
                }
            }
            Err(error) => Err(error),
        }
    }

    /// Creates a bucket with its names and permissions. The global name comes last, so an earlier failure leaves a bucket that is reachable
    /// only by id. If the name is taken, the bucket is deleted.
    #[boxed]
    pub async fn create_bucket(&self, new: NewBucket) -> DomainResult<BucketRow> {
        if let Some(shards) = new.index_shards {
            check_count(shards)?;
        }
        if let Some(name) = &new.global_alias {
            self.check_free(name).await?;
        }
        let (id, index_shards) = self.choose_id_and_shards(new.index_shards);
        let row = BucketRow { created_ms: self.rows.env.wall_millis(), index_shards, ..empty_row(id) };
        self.rows.write_merge(&row).await?;
        self.buckets.wrote(&id.0, None);
        if let Some((key, permissions)) = &new.allow {
            self.allow(row.id, key, *permissions).await?;
        }
        if let Some((key, name)) = &new.local_alias {
            self.add_local_alias(row.id, key, name).await?;
        }
        if let Some(name) = &new.global_alias
            && let Err(error) = self.add_global_alias(row.id, name).await
        {
            if matches!(error, DomainError::BucketAlreadyExists { .. }) {
                self.discard_bucket(&row, &new).await;
            }
            return Err(error);
        }
        self.bucket_row(row.id).await
    }

    /// The id and the number of index shards of a new bucket.
    fn choose_id_and_shards(&self, requested: Option<u16>) -> (BucketId, u16) {
        let random = BucketId(self.rows.env.random_bytes());
        let uses_layout = requested.is_some() || self.shards_follow_layout;
        let Some(active) = self.rows.store.layout().filter(|_| uses_layout) else {
            return (random, requested.unwrap_or(self.index_shards));
        };
        let layout = active.newest();
        match requested.unwrap_or_else(|| default_count(layout)) {
            1 => (random, 1),
            shards => (balanced_id(layout, shards, random), shards),
        }
    }

    /// Rolls back a bucket that did not get its name. Any leftovers are unreachable.
    async fn discard_bucket(&self, row: &BucketRow, new: &NewBucket) {
        let discard = async {
            if let Some((key, name)) = &new.local_alias {
                self.remove_local_alias(row.id, key, name).await?;
            }
            if let Some((key, permissions)) = &new.allow {
                self.deny(row.id, key, *permissions).await?;
            }
            self.rows.write_merge(&BucketRow { deleted: true, ..row.clone() }).await
        };
        if let Err(error) = discard.await {
            tracing::warn!(bucket = %row.id, %error, "cannot clean up after a failed bucket creation; an empty bucket without a name remains");
        }
        self.buckets.wrote(&row.id.0, None);
    }

    /// Turns monotonic reads of a bucket on or off; other gateways follow when they refresh their cache. Two round trips.
    #[boxed]
    pub async fn set_monotonic_reads(&self, id: BucketId, on: bool) -> DomainResult<BucketRow> {
        self.change_bucket(id, |row| self.overwrite(&mut row.monotonic_reads, on)).await
    }

    /// Sets the bucket's quotas; other gateways follow when they refresh their cache. Two round trips.
    #[boxed]
    pub async fn set_quotas(&self, id: BucketId, quotas: Quotas) -> DomainResult<BucketRow> {
        self.change_bucket(id, |row| self.overwrite(&mut row.quotas, quotas)).await
    }

    pub(super) async fn change_bucket(
        &self,
        id: BucketId,
        change: impl FnOnce(&mut BucketRow) + Send,
    ) -> DomainResult<BucketRow> {
        let mut row = self.bucket_row(id).await?;
        change(&mut row);
        self.rows.write_merge(&row).await?;
        self.buckets.wrote(&id.0, Some(row.clone()));
        Ok(row)
    }

    /// Frees the names of a bucket and marks it as deleted. It must be empty.
    pub(crate) async fn remove_bucket(&self, row: &BucketRow) -> DomainResult<()> {
        for name in row.names() {
            self.release_name(row.id, &name).await?;
        }
        // Unlike other bucket row writes, the tombstone uses `WriteMode::Put`, which nodes can distinguish from replication traffic. They require a
        // put as proof that the bucket was deleted before they discard objects that reach it afterwards.
        let tombstone = row_bytes(&BucketRow { deleted: true, ..row.clone() });
        let placement = placement_hash_of(&control_partition_key(TableId::Bucket));
        self.rows.write_put(placement, Stamp::ZERO, |_| vec![tombstone.clone()]).await?;
        self.buckets.wrote(&row.id.0, None);
        self.discard_settings(row.id).await;
        self.has_stale_grants.notify_one();
        Ok(())
    }

    /// All buckets that are not deleted.
    #[boxed]
    pub async fn list_buckets(&self) -> DomainResult<Vec<BucketRow>> {
        self.buckets.all_rows().await
    }

    /// As [`Control::list_buckets`], by id.
    #[boxed]
    pub async fn bucket_listing(&self, freshness: Freshness) -> DomainResult<ControlRows<BucketRow>> {
        self.buckets.list(freshness).await
    }

    /// A bucket with its keys and counters.
    #[boxed]
    pub async fn bucket_info(&self, id: BucketId) -> DomainResult<BucketInfo> {
        let row = self.bucket_row(id).await?;
        let items = async { Ok(self.item_totals(id).await) };
        let (keys, counters, items) =
            tokio::try_join!(self.key_listing(Freshness::Latest), self.counters(&row), items)?;
        let keys = keys.values().filter_map(|key| bucket_key(key, id)).collect();
        Ok(BucketInfo { row, keys, counters, items })
    }

    /// The key that has held the owner permission on a bucket for longest. Reads all keys.
    #[boxed]
    pub async fn first_owner(&self, bucket: BucketId) -> DomainResult<Option<KeyRow>> {
        let since = |key: &KeyRow| {
            key.buckets.get(&bucket).filter(|rights| rights.value.owner).map(|rights| rights.stamp)
        };
        let keys = self.key_listing(Freshness::Latest).await?;
        let owners = keys.values().filter_map(|key| Some((since(key)?, key)));
        Ok(owners.min_by_key(|(since, _)| *since).map(|(_, key)| KeyRow::clone(key)))
    }

    #[boxed]
    pub async fn counters(&self, row: &BucketRow) -> DomainResult<BucketCounters> {
        let mut counters = count_objects(&*self.rows.store, row).await?;
        // The parts of a completed or aborted upload stay counted until a background job has deleted their rows.
        if counters.uploads == 0 {
            (counters.parts, counters.part_bytes) = (0, 0);
        }
        Ok(counters)
    }

    /// The totals of a bucket's K2V items. `None` if too few nodes answer in time.
    #[boxed]
    pub async fn item_totals(&self, id: BucketId) -> Option<K2vCounts> {
        tokio::time::timeout(K2V_COUNT_TIMEOUT, self.rows.store.k2v().totals(id)).await.ok()?.ok()
    }

    /// Grants a key the permissions that are set in `granted`. Three round trips.
    #[boxed]
    pub async fn allow(&self, bucket: BucketId, key: &KeyId, granted: Permissions) -> DomainResult<()> {
        self.change_rights(bucket, key, |current| Permissions {
            read: current.read || granted.read,
            write: current.write || granted.write,
            owner: current.owner || granted.owner,
        })
        .await
    }

    /// Revokes the permissions that are set in `revoked`.
    #[boxed]
    pub async fn deny(&self, bucket: BucketId, key: &KeyId, revoked: Permissions) -> DomainResult<()> {
        self.change_rights(bucket, key, |current| Permissions {
            read: current.read && !revoked.read,
            write: current.write && !revoked.write,
            owner: current.owner && !revoked.owner,
        })
        .await
    }

    async fn change_rights(
        &self,
        bucket: BucketId,
        key: &KeyId,
        change: impl FnOnce(Permissions) -> Permissions + Send,
    ) -> DomainResult<()> {
        self.bucket_row(bucket).await?;
        self.change_key(key, |row| {
            let rights = row.buckets.entry(bucket).or_default();
            let changed = change(rights.value);
            self.overwrite(rights, changed);
        })
        .await?;
        Ok(())
    }
}

fn permitted(key: &KeyRow) -> impl Iterator<Item = (BucketId, Permissions)> {
    key.buckets.iter().filter(|(_, grant)| grant.value.any()).map(|(id, grant)| (*id, grant.value))
}

/// The error for creating a bucket whose name is taken. It depends on whether the access key owns the existing bucket.
fn name_taken(key: &KeyRow, id: BucketId, name: &str) -> DomainError {
    let name = name.to_owned();
    if key.buckets.get(&id).is_some_and(|p| p.value.owner) {
        DomainError::BucketAlreadyOwnedByYou { name }
    } else {
        DomainError::BucketAlreadyExists { name }
    }
}

fn bucket_key(key: &KeyRow, id: BucketId) -> Option<BucketKey> {
    let permissions = key.buckets.get(&id).map_or_default(|p| p.value);
    let local_aliases: Vec<String> = key
        .local_aliases
        .iter()
        .filter(|(_, alias)| alias.value == Some(id))
        .map(|(name, _)| name.clone())
        .collect();
    (permissions.any() || !local_aliases.is_empty()).then(|| BucketKey {
        id: key.id.clone(),
        name: key.name.value.clone(),
        permissions,
        local_aliases,
    })
}
