//! Restores the K2V items whose partition keys have the prefix.
//!
//! The earlier values supersede only present ones that the undo's point has. Concurrent values return as such, and a client's write during the
//! restore survives. Each write has a writer of its own, which carries the restore's mark.

use super::{Job, Past, Position};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::objects::Objects;
use crate::objects::restore::batch::{Change, Outcome};
use crate::objects::types::Restored;
use crate::rows::all;
use crate::rows::omitted::ReadSize;
use crate::rows::read::Consistency;
use bytes::Bytes;
use hayloft_common::k2v::{Item, KeyRange, MAX_TIME, WriterId};
use hayloft_common::schema::{K2vItemRow, Row as _};
use hayloft_common::stamp::RestoreMark;
use hayloft_proto::message::k2v::ReadK2vIndex;
use hayloft_proto::message::table::ReadRow;
use hayloft_proto::quorum::k2v::IndexQuery;
use std::collections::{BTreeMap, BTreeSet};

/// The partition keys of one batch. Each read returns about 1 MiB at most.
const PARTITION_KEYS: usize = 16;
const PAGE: usize = 1000;

/// By sort key: the item in the points, in the source and in the destination.
type Page = BTreeMap<String, [Item; 3]>;

pub(super) struct ItemChange {
    /// The partition key and the sort key.
    pub(super) key: (String, String),
    pub(super) wanted: Item,
    pub(super) present: Item,
}

pub(super) fn item_name((partition_key, sort_key): &(String, String)) -> String {
    format!("{partition_key} / {sort_key} (K2V)")
}

fn values(item: &Item) -> BTreeSet<Option<&Bytes>> {
    if item.is_tombstone() { BTreeSet::new() } else { item.values().into_iter().collect() }
}

fn modified_ms(item: &Item) -> u64 {
    item.dots().map(|(_, time, _)| time).max().unwrap_or(0)
}

fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

impl Past {
    pub(super) async fn has_items(&self, job: &Job<'_>) -> DomainResult<bool> {
        let (keys, next) = self.partition_keys(job, &job.restore.prefix).await?;
        Ok(!keys.is_empty() || next.is_some())
    }

    /// The next partition keys that a restore may change, and the first one that is left out.
    async fn partition_keys(
        &self,
        job: &Job<'_>,
        from: &str,
    ) -> DomainResult<(BTreeSet<String>, Option<String>)> {
        let is_undo = job.restore.undoes.is_some();
        if job.restore.is_one_key || job.past.is_none() && !is_undo {
            return Ok((BTreeSet::new(), None));
        }
        let range = KeyRange::new(Some(&job.restore.prefix), Some(from), None, false)
            .map_err(DomainError::invalid_argument)?;
        let (mut keys, mut ends) = (BTreeSet::new(), BTreeSet::new());
        if let Some(past) = job.past {
            let request =
                ReadK2vIndex { bucket: past.bucket.id(), range: range.clone(), limit: PARTITION_KEYS as u32 };
            for page in self.points.read_k2v_index(&request).await? {
                keys.extend(page.entries.into_iter().map(|(key, _)| key));
                ends.extend(page.next.map(|next| text(&next)));
            }
        }
        let query = IndexQuery { range, limit: PARTITION_KEYS };
        for bucket in job
            .source
            .filter(|_| job.is_into_other)
            .into_iter()
            .chain(job.destination.filter(|_| job.restore.exact || is_undo))
        {
            let page = self.present.rows.store.k2v().index(bucket.id(), &query).await?;
            keys.extend(page.entries.into_iter().map(|(key, _)| key));
            ends.extend(page.next);
        }
        // Partition keys are not authenticated, so a node could name any.
        let is_in_range = |key: &String| query.range.contains(key.as_bytes());
        keys.retain(is_in_range);
        ends.extend(keys.iter().nth(PARTITION_KEYS).cloned());
        let end = ends.into_iter().find(|end| is_in_range(end) && end != from);
        keys.retain(|key| end.as_ref().is_none_or(|end| key < end));
        Ok((keys, end))
    }

    /// Also returns the first sort key that is left out.
    async fn read_page(
        &self,
        job: &Job<'_>,
        partition_key: &str,
        from: &str,
    ) -> DomainResult<(Page, Option<String>)> {
        let sides: [(&Objects, Option<&Bucket>); 3] = [
            (&self.objects, job.past.map(|past| &past.bucket)),
            (&self.present, job.source.filter(|_| job.is_into_other).map(AsRef::as_ref)),
            (&self.present, job.destination.map(AsRef::as_ref)),
        ];
        let (mut page, mut end) = (Page::new(), None::<Vec<u8>>);
        for (side, (objects, bucket)) in sides.into_iter().enumerate() {
            let Some(bucket) = bucket else { continue };
            let (key, size) = (
                K2vItemRow::partition_key_of(&bucket.id(), partition_key),
                ReadSize { limit: PAGE, omit: 0 },
            );
            let read = objects
                .rows
                .read_page::<K2vItemRow>(Consistency::Plain, &key, from.as_bytes(), end.as_deref(), size)
                .await?;
            end = read.next.or(end);
            for merged in read.rows.into_values() {
                page.entry(merged.row.sort_key).or_default()[side] = merged.row.item;
            }
        }
        let end = end.map(|end| text(&end));
        page.retain(|key, _| end.as_ref().is_none_or(|end| key < end));
        Ok((page, end))
    }

    pub(super) async fn restore_items(
        &self,
        job: &Job<'_>,
        first_key: &str,
        from: &str,
    ) -> DomainResult<(Restored, Option<Position>)> {
        let (keys, end) = self.partition_keys(job, first_key).await?;
        let reads = keys.iter().map(|key| self.read_page(job, key, if key == first_key { from } else { "" }));
        let pages = all(reads.collect()).await?;
        let mut next = end.map(|partition_key| Position::Items { partition_key, sort_key: String::new() });
        let mut changes = Vec::new();
        let mut restored = Restored::default();
        for (partition_key, (page, end)) in keys.into_iter().zip(pages) {
            for (sort_key, [past, source, present]) in page {
                let wanted = wanted(job, &past, if job.is_into_other { &source } else { &present }, &present);
                let key = (partition_key.clone(), sort_key);
                match wanted {
                    Ok(wanted) => changes.push(ItemChange { key, wanted, present }),
                    Err(outcome) => restored.record(&item_name(&key), outcome),
                }
            }
            if let Some(sort_key) = end {
                next = Some(Position::Items { partition_key, sort_key });
                break;
            }
        }
        for (change, outcome) in changes.iter().zip(self.write_items(job, &changes).await?) {
            restored.record(&item_name(&change.key), outcome);
        }
        Ok((restored, next))
    }

    /// Returns the outcomes in order. If it fails, some items may have been written.
    pub(super) async fn write_items(
        &self,
        job: &Job<'_>,
        changes: &[ItemChange],
    ) -> DomainResult<Vec<Outcome>> {
        let planned = all(changes.iter().map(|change| self.plan_item(job, change)).collect()).await?;
        let (mut outcomes, mut indexes, mut rows) = (Vec::new(), Vec::new(), Vec::new());
        for (index, (outcome, row)) in planned.into_iter().enumerate() {
            outcomes.push(outcome);
            indexes.extend(row.is_some().then_some(index));
            rows.extend(row);
        }
        let Some(bucket) = job.destination.filter(|_| !rows.is_empty()) else { return Ok(outcomes) };
        let of_change =
            |outcome: &Outcome| if let Outcome::Changed(change) = outcome { change.growth } else { [0; 2] };
        let growth = outcomes
            .iter()
            .map(of_change)
            .fold([0; 2], |sum, growth| [sum[0] + growth[0], sum[1] + growth[1]]);
        if !job.restore.fits_quota {
            self.check_quota(bucket, growth).await?;
        }
        for (rows, indexes) in rows.chunks(PAGE).zip(indexes.chunks(PAGE)) {
            for refused in self.present.rows.store.k2v().write(rows).await? {
                outcomes[indexes[refused]] =
                    Outcome::Failed("it would have too many concurrent values".to_owned());
            }
        }
        Ok(outcomes)
    }

    /// Also returns the write, unless there is none.
    async fn plan_item(
        &self,
        job: &Job<'_>,
        item: &ItemChange,
    ) -> DomainResult<(Outcome, Option<K2vItemRow>)> {
        let size = |item: &Item| (!item.is_tombstone()).then(|| item.size().1);
        let (ItemChange { key, wanted, present }, env) = (item, &self.present.rows.env);
        let changed = Outcome::Changed(Change::of(size(present), size(wanted)));
        let Some((bucket, undo)) = job.destination.zip(job.undo).filter(|_| !job.restore.dry_run) else {
            return Ok((changed, None));
        };
        let (is_destructive, seen) = (!present.is_tombstone(), present.context());
        let writer = WriterId(undo.mark(is_destructive).embed_in(env.random_u64()));
        let mut row = K2vItemRow {
            bucket: bucket.id(),
            partition_key: key.0.clone(),
            sort_key: key.1.clone(),
            item: Item::new(),
        };
        let values = if wanted.is_tombstone() { vec![None] } else { wanted.values() };
        for (time, value) in (env.wall_millis().clamp(1, MAX_TIME / 2)..).zip(values) {
            if !row.item.insert(writer, time, &seen, value.cloned()) {
                return Ok((Outcome::Failed("its causality token allows no further write".to_owned()), None));
            }
        }
        match undo.prepare(is_destructive, &row).await {
            Err(error @ DomainError::InvalidArgument { .. }) => {
                return Ok((Outcome::Failed(error.to_string()), None));
            }
            prepared => prepared?,
        }
        if is_destructive {
            let read = ReadRow {
                table: K2vItemRow::TABLE,
                partition_key: row.partition_key(),
                sort_key: row.sort_key(),
            };
            let kept: Option<K2vItemRow> = undo.read(read).await?;
            if kept.is_none_or(|kept| present.is_newer_than(&kept.item.context())) {
                undo.record_newer_write();
                return Ok((Outcome::Kept, None));
            }
        }
        Ok((changed, Some(row)))
    }
}

/// The values that an item should get, or why it stays as it is.
fn wanted(job: &Job<'_>, past: &Item, source: &Item, present: &Item) -> Result<Item, Outcome> {
    let wanted = if job.restore.undoes.is_some() {
        before_restore(job, past, present)?
    } else if !source.is_tombstone() && job.supersedes_points(modified_ms(source)) {
        source.clone()
    } else {
        past.clone()
    };
    match (wanted.is_tombstone(), present.is_tombstone()) {
        (true, true) => Err(Outcome::Absent(None)),
        _ if values(&wanted) == values(present) => Err(Outcome::Unchanged),
        (true, false) if !job.restore.exact && job.restore.undoes.is_none() => Err(Outcome::Kept),
        _ => Ok(wanted),
    }
}

/// What an item had before the undone restore, if nothing else has written it since.
fn before_restore(job: &Job<'_>, past: &Item, present: &Item) -> Result<Item, Outcome> {
    let marks: Option<Vec<_>> =
        present.dots().map(|(writer, ..)| job.undone(RestoreMark::of(writer.0))).collect();
    match marks.as_deref() {
        Some([]) if job.was_newer(modified_ms(past)) => Ok(past.clone()),
        None | Some([]) => Err(Outcome::Unchanged),
        Some(marks) if marks.iter().all(|mark| !mark.replaces) => Ok(Item::new()),
        Some(_) if past.is_tombstone() => {
            Err(Outcome::Failed("what the restore replaced is in no recovery point".to_owned()))
        }
        Some(_) => Ok(past.clone()),
    }
}
