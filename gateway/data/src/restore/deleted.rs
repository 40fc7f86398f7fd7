//! Lists what is gone: buckets, the objects of a folder, and the largest recent loss.

use super::Past;
use crate::control::types::{Bucket, empty_row};
use crate::error::DomainResult;
use crate::objects::restore::batch::BATCH_TIME;
use crate::rows::read::Consistency;
use crate::rows::{all, all_shards};
use crate::store::points::{Deletion, DeletionPage};
use hayloft_common::boxed;
use hayloft_common::date::write_iso;
use hayloft_common::id::BucketId;
use hayloft_common::limits::{MAX_INDEX_SHARDS, MAX_LIST_PAGE};
use hayloft_common::schema::{
    BucketRow, ObjectRow, TableId, control_partition_key, index_partition_key, sort_key,
};
use hayloft_proto::admin::DeletedEntry;
use hayloft_proto::message::point::FindDeleted;
use hayloft_proto::message::table::CountKeys;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The pages from which the largest loss is estimated.
const LOSS_PAGES: usize = 20;
pub(super) const RETIRED: &str = "Some deleted objects are left out, because their keys were retired since. `hayloft bucket restore` finds them with the recovery key.";

/// A deleted bucket.
#[derive(Clone, Debug)]
pub struct FormerBucket {
    /// As it was last seen.
    pub row: BucketRow,
    pub deleted_ms: u64,
    /// The time of the last point that has it.
    pub seen_ms: u64,
}

impl FormerBucket {
    /// Whether it had this name or ID.
    pub fn is_named(&self, name: &str) -> bool {
        self.row.names().iter().any(|own| own == name)
            || name.parse::<BucketId>().is_ok_and(|id| id == self.row.id)
    }
}

/// What a search needs to know of a bucket, which may have been deleted.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Searched {
    pub id: BucketId,
    index_shards: u16,
}

impl Searched {
    pub fn of(row: &BucketRow) -> Self {
        Self { id: row.id, index_shards: row.index_shards }
    }

    pub(super) fn bucket(self) -> Bucket {
        // A cursor may have any number.
        let index_shards = self.index_shards.clamp(1, MAX_INDEX_SHARDS).next_power_of_two();
        Bucket { name: self.id.to_string(), row: BucketRow { index_shards, ..empty_row(self.id) } }
    }

    fn shard_keys(self) -> Vec<Vec<u8>> {
        (0..self.bucket().row.index_shards).map(|shard| index_partition_key(&self.id, shard)).collect()
    }
}

/// Where most of the recently deleted or overwritten bytes were.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The name, or else the ID.
    pub bucket: String,
    pub folder: String,
    pub first_ms: u64,
    /// Most of it was overwritten rather than deleted.
    pub is_overwritten: bool,
}

pub(super) fn size_of(row: &ObjectRow) -> u64 {
    row.live().map_or(0, |version| version.size)
}

/// The folder directly below `prefix` that has `key`, with its final slash.
pub(super) fn subfolder<'a>(prefix: &str, key: &'a str) -> Option<&'a str> {
    key.get(..prefix.len() + key.get(prefix.len()..)?.find('/')? + 1)
}

/// The deepest folder that has nine tenths of the bytes.
fn main_folder(objects: &[(&str, u64)]) -> String {
    let (total, mut folder) = (objects.iter().map(|(_, size)| size).sum::<u64>(), "");
    loop {
        let mut sizes = BTreeMap::<&str, u64>::new();
        for (key, size) in objects.iter().filter(|(key, _)| key.starts_with(folder)) {
            if let Some(below) = subfolder(folder, key) {
                *sizes.entry(below).or_default() += size;
            }
        }
        match sizes.into_iter().find(|(_, size)| *size >= total - total / 10) {
            Some((below, _)) => folder = below,
            None => return folder.to_owned(),
        }
    }
}

impl Past {
    /// A search of a table, or of some of its partition keys.
    pub(super) fn query(&self, table: TableId, partition_keys: Option<Vec<Vec<u8>>>) -> FindDeleted {
        let (partition_prefix, sort_prefix, from) = Default::default();
        let partitions = self.points.partitions(partition_keys);
        FindDeleted {
            table,
            partitions,
            partition_prefix,
            sort_prefix,
            from,
            since_ms: 0,
            with_replaced: false,
        }
    }

    pub(super) fn object_query(&self, bucket: Searched, prefix: &str, is_one_key: bool) -> FindDeleted {
        let sort_prefix = if is_one_key {
            sort_key::encode(prefix.as_bytes())
        } else {
            sort_key::prefix(prefix.as_bytes())
        };
        FindDeleted {
            partition_prefix: bucket.id.as_bytes().to_vec().into(),
            sort_prefix: sort_prefix.into(),
            ..self.query(TableId::Object, Some(bucket.shard_keys()))
        }
    }

    /// The objects of `query` that `present` lacks.
    pub(super) async fn find_objects(
        &self,
        query: &FindDeleted,
        present: Option<&Bucket>,
    ) -> DomainResult<DeletionPage<ObjectRow>> {
        let mut page = self.points.find_deleted::<ObjectRow>(query).await?;
        let Some(present) = present else { return Ok(page) };
        let is_missing = |found: &Deletion<ObjectRow>| {
            let (is_own, key) = (found.row.bucket == present.id(), found.row.key.clone());
            let is_known = is_own && (found.is_confirmed || found.is_replaced);
            async move {
                let row =
                    if is_known { None } else { self.present.row(Consistency::Plain, present, &key).await? };
                DomainResult::Ok(row.is_none_or(|row| row.live().is_none()))
            }
        };
        let mut are_missing = all(page.rows.iter().map(is_missing).collect()).await?.into_iter();
        page.rows.retain(|_| are_missing.next().unwrap_or(false));
        Ok(page)
    }

    /// The buckets that points have and that are gone, the most recently deleted first.
    #[boxed]
    pub async fn deleted_buckets(&self) -> DomainResult<Vec<FormerBucket>> {
        let mut query = self.query(TableId::Bucket, Some(vec![control_partition_key(TableId::Bucket)]));
        let mut buckets = Vec::new();
        loop {
            let page = self.points.find_deleted::<BucketRow>(&query).await?;
            for Deletion { row, deleted_ms, points, is_confirmed, .. } in page.rows {
                if is_confirmed || !self.control.has_bucket(row.id).await? {
                    buckets.extend(points.first().map(|point| FormerBucket {
                        row,
                        deleted_ms,
                        seen_ms: point.taken_ms,
                    }));
                }
            }
            let Some(next) = page.next else { break };
            query.from = next.into();
        }
        buckets.sort_by_key(|bucket| std::cmp::Reverse(bucket.deleted_ms));
        Ok(buckets)
    }

    /// The missing objects of a folder, and its folders with missing objects. Also returns where to continue. A later page may add to a folder.
    #[boxed]
    pub async fn deleted_entries(
        &self,
        (bucket, present): (Searched, Option<&Bucket>),
        (prefix, since_ms): (&str, u64),
        from: Vec<u8>,
    ) -> DomainResult<(Vec<DeletedEntry>, Option<Vec<u8>>)> {
        let env = &self.present.rows.env;
        let (deadline, mut entries, mut next) =
            (env.now() + BATCH_TIME, BTreeMap::<String, DeletedEntry>::new(), Some(from));
        while let Some(from) = next.take() {
            let query =
                FindDeleted { from: from.into(), since_ms, ..self.object_query(bucket, prefix, false) };
            let page = self.find_objects(&query, present).await?;
            page.retired_ms.inspect(|_| self.points.warn(RETIRED.to_owned()));
            for Deletion { row, deleted_ms, .. } in page.rows {
                let folder = subfolder(prefix, &row.key);
                let (key, is_folder) = (folder.unwrap_or(&row.key).to_owned(), folder.is_some());
                let entry = entries.entry(key.clone()).or_insert(DeletedEntry {
                    key,
                    is_folder,
                    ..DeletedEntry::default()
                });
                entry.deleted += 1;
                entry.bytes += size_of(&row);
                entry.last_seen = write_iso(deleted_ms).max(std::mem::take(&mut entry.last_seen));
            }
            next = page.next;
            if entries.len() >= MAX_LIST_PAGE || env.now() >= deadline {
                break;
            }
        }
        let mut folders: Vec<_> = entries.values_mut().filter(|entry| entry.is_folder).collect();
        let prefixes: Vec<_> = folders.iter().take(MAX_LIST_PAGE).map(|folder| folder.key.clone()).collect();
        let counts = match present {
            Some(present) if !prefixes.is_empty() => self.count_present(present, prefixes).await?,
            _ => vec![0; folders.len()],
        };
        folders.iter_mut().zip(counts).for_each(|(folder, count)| folder.present = Some(count));
        Ok((entries.into_values().collect(), next))
    }

    /// The objects under each prefix. The last prefixes are left out if there are too many objects.
    pub(super) async fn count_present(
        &self,
        bucket: &Bucket,
        prefixes: Vec<String>,
    ) -> DomainResult<Vec<u64>> {
        let count =
            |partition_key| self.points.count_keys(CountKeys { partition_key, prefixes: prefixes.clone() });
        let shards =
            all_shards(Searched::of(&bucket.row).shard_keys().into_iter().map(count).collect()).await?;
        let add = |a: Vec<u64>, b: Vec<u64>| a.into_iter().zip(b).map(|(a, b)| a.saturating_add(b)).collect();
        Ok(shards.into_iter().reduce(add).unwrap_or_default())
    }

    /// Among the objects that were deleted or overwritten since `since_ms`, in all buckets.
    #[boxed]
    pub async fn largest_loss(&self, since_ms: u64) -> DomainResult<Option<Loss>> {
        let mut query = FindDeleted { since_ms, with_replaced: true, ..self.query(TableId::Object, None) };
        let (mut by_bucket, mut found) = (BTreeMap::<BucketId, Vec<Deletion<ObjectRow>>>::new(), 0);
        while found < LOSS_PAGES * MAX_LIST_PAGE {
            let page = self.points.find_deleted::<ObjectRow>(&query).await?;
            found += page.rows.len();
            for deletion in page.rows.into_iter().filter(|it| !it.is_version && !it.row.bucket.is_system()) {
                by_bucket.entry(deletion.row.bucket).or_default().push(deletion);
            }
            let Some(next) = page.next else { break };
            query.from = next.into();
        }
        let bytes = |all: &[Deletion<ObjectRow>]| all.iter().map(|it| size_of(&it.row)).sum::<u64>();
        let Some((id, mut lost)) = by_bucket.into_iter().max_by_key(|(_, all)| bytes(all)) else {
            return Ok(None);
        };
        let folder =
            main_folder(&lost.iter().map(|it| (it.row.key.as_str(), size_of(&it.row))).collect::<Vec<_>>());
        lost.retain(|it| it.row.key.starts_with(&folder));
        let (first_ms, total) = (lost.iter().map(|it| it.deleted_ms).min().unwrap_or(since_ms), bytes(&lost));
        lost.retain(|it| it.is_replaced);
        let row = match self.existing(id).await? {
            Some(bucket) => Some(bucket.row),
            None => self.deleted_buckets().await?.into_iter().map(|it| it.row).find(|row| row.id == id),
        };
        let bucket = row.and_then(|row| row.names().into_iter().next()).unwrap_or_else(|| id.to_string());
        Ok(Some(Loss { bucket, folder, first_ms, is_overwritten: bytes(&lost) > total / 2 }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_main_folder_has_nearly_all_bytes() {
        assert_eq!(main_folder(&[("a/b/1", 60), ("a/b/c/2", 35), ("z", 5)]), "a/b/");
        assert_eq!(main_folder(&[("a/1", 60), ("é/2", 40)]), "");
        assert_eq!(main_folder(&[("a//1", 0)]), "a//");
    }
}
