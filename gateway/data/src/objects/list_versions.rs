//! ListObjectVersions: the versions and delete markers of each key, newest first.
//!
//! The rows of a key are adjacent: the object's row, then the versions from newest to oldest, then the noncurrent
//! `null` version, which the listing moves to its place by date. If a page ends within a key, the next one resumes
//! after the last version listed, even if that version no longer exists. Clients commonly delete each page before they
//! request the next.

use super::Objects;
use super::list::Query;
use super::row::successor;
use super::shard_reads::{Round, ShardReads, TombstoneReads};
use super::types::{ListVersions, Listed, Listing, VersionEntry, VersionName, VersionStart};
use super::version::created_at;
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::rows::all_shards;
use crate::rows::read::Consistency;
use hayloft_common::boxed;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::{ObjectRow, ObjectVersion, Slot, index_partition_key, sort_key};
use std::collections::VecDeque;

/// The number of rows per range read, which the shards divide among them.
const PAGE: usize = 1000;
/// The maximum number of rows of one key that are collected before sorting. It is one page, so that listing a key with very many
/// versions takes one round trip. Beyond that, the `null` version is listed last regardless of its date; it is usually
/// the oldest.
const MAX_GROUP_ROWS: usize = PAGE;

/// The read position and buffered rows of one index shard.
struct Shard {
    partition_key: Vec<u8>,
    from: Vec<u8>,
    rows: VecDeque<ObjectRow>,
    is_exhausted: bool,
    reads: TombstoneReads,
}

impl Shard {
    /// Whether the buffer holds all rows of its first key, or at least `MAX_GROUP_ROWS` of them.
    fn has_group(&self) -> bool {
        let Some(first) = self.rows.front() else { return self.is_exhausted };
        self.is_exhausted
            || self.rows.back().is_some_and(|last| last.key != first.key)
            || self.rows.len() >= MAX_GROUP_ROWS
    }

    fn take_group(&mut self) -> Vec<ObjectRow> {
        let Some(key) = self.rows.front().map(|row| row.key.clone()) else { return Vec::new() };
        let end = self.rows.iter().position(|row| row.key != key).unwrap_or(self.rows.len());
        self.rows.drain(..end).collect()
    }

    /// Skips all keys that begin with `prefix`.
    fn skip(&mut self, prefix: &str) {
        self.rows.retain(|row| !row.key.starts_with(prefix));
        if self.rows.is_empty() && !self.is_exhausted {
            match sort_key::after_prefix(&sort_key::prefix(prefix.as_bytes())) {
                Some(resume_after) => self.from = resume_after.max(std::mem::take(&mut self.from)),
                None => self.is_exhausted = true,
            }
        }
    }
}

/// Sorts the versions of one key, newest first. `starts_at_first_row` means that `rows` start at the key's first row; only then
/// can one of them be marked as the latest.
fn sorted_versions(rows: Vec<ObjectRow>, starts_at_first_row: bool) -> Vec<VersionEntry> {
    let entry = |row: &ObjectRow, version: &ObjectVersion| VersionEntry {
        key: row.key.clone(),
        name: VersionName::of(version.id),
        is_latest: false,
        stamp: row.stamp,
        version: version.clone(),
    };
    let current =
        rows.iter().find(|row| row.is_current()).and_then(ObjectRow::live).map(|version| version.id);
    let mut entries: Vec<VersionEntry> =
        ObjectRow::history(rows).iter().filter_map(|row| Some(entry(row, row.live()?))).collect();
    if let Some(first) = entries.first_mut().filter(|_| starts_at_first_row) {
        first.is_latest = Some(first.version.id) == current || current.is_none() && first.version.is_marker();
    }
    entries
}

impl Objects {
    /// Lists one page of versions and delete markers, ordered by key and then newest first.
    #[boxed]
    pub async fn list_versions(
        &self,
        bucket: &Bucket,
        list: ListVersions,
    ) -> DomainResult<Listing<VersionEntry>> {
        self.list_versions_until(bucket, list, None).await
    }

    /// As [`Objects::list_versions`], and ends with `last_key`, which must have the prefix.
    pub(super) async fn list_versions_until(
        &self,
        bucket: &Bucket,
        list: ListVersions,
        last_key: Option<&str>,
    ) -> DomainResult<Listing<VersionEntry>> {
        let query = Query::new(list.prefix, list.delimiter);
        let to = match last_key {
            Some(key) => query.position_after(key),
            None => sort_key::after_prefix(&sort_key::prefix(query.prefix().as_bytes())),
        };
        let max = list.max.min(MAX_LIST_PAGE);
        let mut out = Listing { entries: Vec::new(), next: None };
        let (from, mut resumed) = match list.start {
            VersionStart::Beginning => (Some(Vec::new()), None),
            VersionStart::AfterKey(key) => (query.position_after(&key), None),
            VersionStart::AfterPrefix(prefix) => {
                (sort_key::after_prefix(&sort_key::prefix(prefix.as_bytes())), None)
            }
            VersionStart::After(key, _) if query.group_of(&key).is_some() => {
                (query.position_after(&key), None)
            }
            VersionStart::After(key, name) => {
                let from = match name {
                    VersionName::Null => sort_key::encode(key.as_bytes()),
                    VersionName::Id(id) => {
                        successor(ObjectRow::sort_key_of(&key, id.slot().unwrap_or(Slot::Null)))
                    }
                };
                (Some(from), Some((key, name)))
            }
        };
        let Some(from) = from.filter(|_| max > 0) else { return Ok(out) };
        let from = from.max(sort_key::prefix(query.prefix().as_bytes()));
        let shard = |shard| Shard {
            partition_key: index_partition_key(&bucket.id(), shard),
            from: from.clone(),
            rows: VecDeque::new(),
            is_exhausted: false,
            reads: TombstoneReads::new(),
        };
        let mut shards: Vec<Shard> = (0..bucket.row.index_shards.max(1)).map(shard).collect();
        let (mut last, mut reads) = (String::new(), ShardReads::new(shards.len(), PAGE));
        loop {
            if !shards.iter().all(Shard::has_group) {
                self.fill_versions(bucket, &query, to.as_deref(), &mut shards, reads.next_round(PAGE))
                    .await?;
            }
            let first = shards.iter_mut().filter(|shard| !shard.rows.is_empty());
            let Some(first) = first.min_by(|a, b| a.rows[0].key.cmp(&b.rows[0].key)) else { return Ok(out) };
            let group = first.take_group();
            let key = group[0].key.clone();
            let resume_after = resumed.take_if(|(at, _)| *at == key).map(|(_, name)| name);
            let entries =
                sorted_versions(group, key != last && !matches!(resume_after, Some(VersionName::Id(_))));
            last.clone_from(&key);
            if let Some(prefix) = query.group_of(&key) {
                if entries.is_empty() {
                    continue;
                }
                for shard in &mut shards {
                    shard.skip(&prefix);
                }
                // Reset the read size, because larger reads would mostly fetch rows that are skipped.
                reads.restart();
                if out.entries.len() == max {
                    out.next = Some(String::new());
                    return Ok(out);
                }
                out.entries.push(Listed::Prefix(prefix));
                continue;
            }
            for entry in after_marker(entries, resume_after) {
                if out.entries.len() == max {
                    out.next = Some(String::new());
                    return Ok(out);
                }
                out.entries.push(Listed::Entry(entry));
            }
        }
    }

    /// Reads until every shard has buffered the rows of its first key. Shards that are running low are read too.
    async fn fill_versions(
        &self,
        bucket: &Bucket,
        query: &Query,
        to: Option<&[u8]>,
        shards: &mut [Shard],
        round: Round,
    ) -> DomainResult<()> {
        let to_refill: Vec<&mut Shard> = shards
            .iter_mut()
            .filter(|shard| {
                !shard.has_group() || (!shard.is_exhausted && shard.rows.len() < round.refill_below)
            })
            .collect();
        let (consistency, readers) = (Consistency::of(&bucket.row), to_refill.len());
        let import_ceiling = self.control.settings(bucket.id()).await?.import_ceiling();
        let reads = to_refill.into_iter().map(|shard| async move {
            let mut round = round;
            loop {
                let size = shard.reads.size(round, &shard.from, readers);
                let page = self
                    .rows
                    .read_version_page(
                        consistency,
                        &shard.partition_key,
                        (&shard.from, to),
                        size,
                        import_ceiling,
                        query.folders(),
                    )
                    .await?;
                shard.reads.record(&shard.from, &page, 0)?;
                let is_full = page.rows.len() >= size.limit;
                shard.rows.extend(page.rows.into_values().map(|merged| merged.row));
                shard.is_exhausted = page.next.is_none();
                shard.from = page.next.unwrap_or_default();
                if shard.has_group() {
                    return Ok::<_, DomainError>(());
                }
                if is_full {
                    // The versions of one key filled this shard's read, so request a full page next.
                    round.limit = PAGE;
                }
            }
        });
        all_shards(reads.collect()).await.map(|_: Vec<()>| ())
    }
}

/// Drops the versions of a key up to and including `resume_after`, where the previous page ended.
fn after_marker(entries: Vec<VersionEntry>, resume_after: Option<VersionName>) -> Vec<VersionEntry> {
    match resume_after {
        None => entries,
        // Only older versions were read, except for `null`, which is stored last and may have been listed already.
        Some(VersionName::Id(id)) => {
            let time = id.created_at().unwrap_or_default();
            entries.into_iter().filter(|entry| created_at(&entry.version) < time).collect()
        }
        Some(VersionName::Null) => match entries.iter().position(|entry| entry.name == VersionName::Null) {
            Some(at) => entries.into_iter().skip(at + 1).collect(),
            None => entries,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::row::empty_version;
    use hayloft_common::id::{BucketId, VersionId};
    use hayloft_common::schema::ObjectState;
    use hayloft_common::stamp::Stamp;

    fn object(micros: u64, writer: u64) -> ObjectRow {
        let stamp = Stamp { micros, writer: writer << 32 };
        let version = ObjectVersion { etag: "etag".into(), ..empty_version(VersionId::versioned(stamp)) };
        ObjectRow::current(BucketId::default(), 0, "key".into(), stamp, ObjectState::Live(version.into()))
    }

    /// The next page resumes at versions older than the last entry, so an out-of-order entry would cause duplicates.
    #[test]
    fn a_listing_descends_from_the_current_version_even_within_one_microsecond() {
        let all = [(9, 1), (8, 3), (8, 2), (8, 1), (7, 9)].map(|(micros, writer)| object(micros, writer));
        for (index, current) in all.iter().enumerate() {
            let rows =
                std::iter::once(current.clone()).chain(all.iter().filter_map(ObjectRow::to_version_row));
            let listed: Vec<Stamp> =
                sorted_versions(rows.collect(), true).iter().map(|entry| entry.stamp).collect();
            assert_eq!(listed, all[index..].iter().map(|row| row.stamp).collect::<Vec<_>>());
        }
    }
}
