//! Reconstructs the list of buckets and their names from the metadata rows, for an offline extraction.

use super::error::Problem;
use super::rows::Rows;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{Setting as _, Snapshots};
use hayloft_common::schema::{AliasRow, BucketRow, KeyRow, SettingsRow, TableId, control_partition_key};
use hayloft_common::sealing::Sealable;
use std::collections::{BTreeMap, BTreeSet};

/// A bucket that was not deleted.
#[derive(Clone, Debug, Default)]
pub struct Bucket {
    pub id: BucketId,
    /// A name that is unique among the buckets. In order of preference: the oldest global alias, a local alias that no other bucket has, the ID.
    pub name: String,
    /// The cluster-wide names, oldest first.
    pub global_aliases: Vec<String>,
    pub local_aliases: BTreeSet<String>,
    pub snapshots: Snapshots,
    /// The number of shards of the object index. Only a lower bound if the bucket's row is missing.
    pub index_shards: u16,
}

/// The valid rows of a table that only supplies names. Invalid rows are not reported, because objects can be extracted without them.
fn valid_rows<R: Sealable>(rows: &Rows) -> impl Iterator<Item = R> {
    rows.scan::<R>(control_partition_key(R::TABLE), &[]).filter_map(|merged| merged.row)
}

/// The buckets by name, and the reasons why some may be missing.
pub(super) fn find(rows: &Rows) -> (Vec<Bucket>, Vec<Problem>) {
    let mut shards = BTreeMap::<BucketId, u16>::new();
    // A node may have a bucket's objects without the bucket's row, which is in another partition.
    rows.partition_keys(TableId::Object, |partition_key| {
        if let Some((id, &[high, low])) = partition_key.split_first_chunk() {
            let count = shards.entry(BucketId(*id)).or_default();
            *count = u16::from_be_bytes([high, low]).saturating_add(1).max(*count);
        }
    });
    let (partition_key, mut problems) = (control_partition_key(TableId::Bucket), Vec::new());
    let mut claimed_names = BTreeMap::new();
    for merged in rows.scan::<BucketRow>(partition_key.clone(), &[]) {
        problems.extend(merged.problem);
        let Some(row) = merged.row else { continue };
        if row.deleted {
            shards.remove(&row.id);
        } else {
            shards.insert(row.id, row.index_shards.max(1));
            let names = row.aliases.into_iter().filter(|(_, alias)| alias.value);
            claimed_names.extend(names.map(|(name, alias)| (name, (alias.stamp, Some(row.id)))));
        }
    }
    problems.extend(rows.gap(TableId::Bucket, &partition_key, "the list of buckets"));
    let new = |(id, index_shards)| (id, Bucket { id, index_shards, ..Bucket::default() });
    let mut buckets: BTreeMap<BucketId, Bucket> = shards.into_iter().map(new).collect();

    // An alias row overrides the name's entry in a bucket row.
    claimed_names
        .extend(valid_rows::<AliasRow>(rows).map(|row| (row.name, (row.target.stamp, row.target.value))));
    let by_age: BTreeSet<_> =
        claimed_names.into_iter().map(|(name, (stamp, id))| (stamp, name, id)).collect();
    for (_, name, id) in by_age {
        if let Some(bucket) = id.and_then(|id| buckets.get_mut(&id)) {
            bucket.global_aliases.push(name);
        }
    }
    for (name, alias) in
        valid_rows::<KeyRow>(rows).filter(|key| !key.deleted).flat_map(|key| key.local_aliases)
    {
        if let Some(bucket) = alias.value.and_then(|id| buckets.get_mut(&id)) {
            bucket.local_aliases.insert(name);
        }
    }
    for row in valid_rows::<SettingsRow>(rows) {
        if let Some((bucket, json)) = buckets.get_mut(&row.bucket).zip(row.document(Snapshots::NUMBER)) {
            bucket.snapshots = serde_json::from_slice(json).unwrap_or_default();
        }
    }
    (with_names(buckets.into_values().collect()), problems)
}

fn with_names(mut buckets: Vec<Bucket>) -> Vec<Bucket> {
    let ids: BTreeSet<String> = buckets.iter().map(|bucket| bucket.id.to_string()).collect();
    let mut uses = BTreeMap::<String, usize>::new();
    for name in buckets.iter().flat_map(|bucket| bucket.global_aliases.iter().chain(&bucket.local_aliases)) {
        *uses.entry(name.clone()).or_default() += 1;
    }
    for bucket in &mut buckets {
        let local = bucket.local_aliases.iter().filter(|name| uses.get(*name) == Some(&1));
        let name = bucket.global_aliases.iter().chain(local).find(|name| !ids.contains(*name));
        bucket.name = name.cloned().unwrap_or_else(|| bucket.id.to_string());
    }
    buckets.sort_by(|a, b| a.name.cmp(&b.name));
    buckets
}
