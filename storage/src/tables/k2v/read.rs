//! K2V reads: items by key, pages of a range or of a bucket's partition keys, totals, and change checks for pollers. They work on any view and
//! include tombstones.
//!
//! A poller's *marker* records its position in each node's change log, and the item states that it has already seen.

use super::super::read::PAGE_BYTES;
use super::super::stored::Stored;
use super::super::{Tables, TablesError, counters, try_scan};
use super::keys::{INDEX, entry, totals_base};
use super::log;
use crate::meta::{Direction, KeyRange, Space, Step, View, range};
use hayloft_common::id::BucketId;
use hayloft_common::k2v::{Context, KeyRange as Keys, LogId, Marker};
use hayloft_common::layout::Partition;
use hayloft_common::schema::{K2vItemRow, TableId};
use hayloft_proto_rpc::message::k2v::{
    K2vCounts, K2vEntry, K2vEntryRow, K2vWatch, K2vWatched, ReadK2vIndex, ReadK2vItems, ReadK2vItemsReply,
    ReadK2vRange, ReadK2vRangeReply, Want,
};
use hayloft_proto_rpc::quorum::k2v::row_hash;
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;

/// The maximum number of rows examined for one page.
const MAX_VISITED: usize = 10_000;
/// The maximum number of log entries examined to find a range's changes. Beyond it, the range itself is scanned.
const MAX_CHANGES: usize = 10_000;

const TABLE: TableId = TableId::K2vItem;

/// Partition keys with their counts, and the first key of the next page.
pub type IndexPage = (Vec<(String, K2vCounts)>, Option<ByteBuf>);

/// The node's log, and the position up to which a view holds all changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPosition {
    pub log: LogId,
    pub position: u64,
}

fn direction(keys: &Keys) -> Direction {
    if keys.reverse { Direction::Reverse } else { Direction::Forward }
}

impl Tables {
    fn k2v_base(self, bucket: &BucketId, partition_key: &str) -> Vec<u8> {
        self.key(&K2vItemRow::partition_key_of(bucket, partition_key), &[]).base().to_vec()
    }

    /// Reads items by key. The reply ends early once it reaches `PAGE_BYTES`.
    pub fn read_k2v_items(
        &self,
        view: &dyn View,
        request: &ReadK2vItems,
    ) -> Result<ReadK2vItemsReply, TablesError> {
        let base = self.k2v_base(&request.bucket, &request.partition_key);
        let (mut rows, mut bytes) = (Vec::with_capacity(request.sort_keys.len()), 0);
        for sort_key in &request.sort_keys {
            if bytes >= PAGE_BYTES {
                break;
            }
            let row = stored_at(view, &[&base[..], sort_key.as_bytes()].concat())?;
            bytes += row.as_ref().map_or(0, |row| row.short.len());
            rows.push(row.map(|row| ByteBuf::from(row.short.to_vec())));
        }
        Ok(ReadK2vItemsReply { rows })
    }

    /// A page of a range. `view` holds all changes up to `log_position`.
    pub fn read_k2v_range(
        &self,
        view: &dyn View,
        request: &ReadK2vRange,
        log_position: LogPosition,
    ) -> Result<ReadK2vRangeReply, TablesError> {
        let base = self.k2v_base(&request.bucket, &request.partition_key);
        let since = request.marker.as_ref().and_then(|marker| marker.logs.get(&log_position.log)).copied();
        let mut page = RangePage {
            view,
            request,
            base: &base,
            since,
            limit: request.limit.max(1) as usize,
            visits_left: MAX_VISITED,
            bytes: 0,
            rows: 0,
            entries: Vec::new(),
            next: None,
        };
        let changed = match (request.want, since) {
            (Want::Unseen, Some(since)) => changes(view, &base, since, &request.range)?,
            _ => None,
        };
        match changed {
            Some(changed) => page.fill_from_keys(changed)?,
            None => page.scan()?,
        }
        let RangePage { entries, next, .. } = page;
        let last_collected = log::last_collected(view, &base)?;
        let caught_up = request.marker.as_ref().map(|marker| caught_up(view, &base, marker)).transpose()?;
        Ok(ReadK2vRangeReply {
            entries,
            next: next.map(ByteBuf::from),
            log: log_position.log,
            position: log_position.position,
            known: since.is_some(),
            caught_up: caught_up.unwrap_or_default(),
            expired: since.is_some_and(|since| since < last_collected),
        })
    }

    /// A page of the partition keys of a bucket that lie in partitions for which `holds` is true.
    pub fn read_k2v_index(
        &self,
        view: &dyn View,
        request: &ReadK2vIndex,
        holds: &dyn Fn(Partition) -> bool,
    ) -> Result<IndexPage, TablesError> {
        let prefix = entry(INDEX, &[request.bucket.as_bytes()]);
        let prefixed = |key: &[u8]| [&prefix[..], key].concat();
        let to = request.range.to.as_ref().map(|to| prefixed(to)).or_else(|| range::after_prefix(&prefix));
        let keys = KeyRange { from: prefixed(&request.range.from), to };
        let limit = request.limit.max(1) as usize;
        let (mut entries, mut next, mut visited) = (Vec::new(), None, 0);
        try_scan(view, Space::K2v, &keys, direction(&request.range), |key, _| {
            let partition_key = &key[prefix.len()..];
            if entries.len() >= limit || visited >= MAX_VISITED {
                next = Some(ByteBuf::from(partition_key.to_vec()));
                return Ok(Step::Stop);
            }
            visited += 1;
            let row_key = self.key(&key[1..], &[]);
            if !holds(Partition(row_key.partition())) {
                return Ok(Step::Next);
            }
            let counts = counters::read_k2v(view, row_key.base())?;
            let text = std::str::from_utf8(partition_key).map_err(|e| TablesError::DamagedEntry {
                what: "an entry of the index of K2V partition keys",
                reason: e.to_string(),
            })?;
            if counts.entries > 0 {
                entries.push((text.to_owned(), counts));
            }
            Ok(Step::Next)
        })?;
        Ok((entries, next))
    }

    /// The totals of a bucket's items in a partition.
    pub fn read_k2v_totals(
        &self,
        view: &dyn View,
        bucket: &BucketId,
        partition: Partition,
    ) -> Result<K2vCounts, TablesError> {
        counters::read_k2v(view, &totals_base(partition.0, bucket))
    }

    /// Whether there is a change that the watch has not seen.
    pub fn has_unseen_change(
        &self,
        view: &dyn View,
        watch: &K2vWatch,
        log: LogId,
    ) -> Result<bool, TablesError> {
        let base = self.k2v_base(&watch.bucket, &watch.partition_key);
        let (range, marker) = match &watch.what {
            K2vWatched::Item { sort_key, seen } => {
                let key = [&base[..], sort_key.as_bytes()].concat();
                let row = stored_at(view, &key)?.map(|stored| stored.decode_short::<K2vItemRow>(&key));
                return Ok(row.transpose()?.is_some_and(|row| row.item.is_newer_than(seen)));
            }
            K2vWatched::Range { range, marker } => (range, marker),
        };
        let Some(since) = marker.logs.get(&log).copied() else { return Ok(true) };
        let Some(changed) = changes(view, &base, since, range)? else { return Ok(true) };
        for sort_key in changed {
            let key = [&base[..], &sort_key].concat();
            let Some(stored) = stored_at(view, &key)? else { continue };
            if !is_covered(&stored, &key, marker.seen_of(&sort_key))? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn stored_at(view: &dyn View, key: &[u8]) -> Result<Option<Stored>, TablesError> {
    view.get(Space::Table(TABLE), key)?.map(|value| Stored::parse(TABLE, key, &value)).transpose()
}

/// Whether the poller has already seen this row's state.
fn is_covered(stored: &Stored, key: &[u8], seen: Option<&Context>) -> Result<bool, TablesError> {
    let Some(seen) = seen else { return Ok(false) };
    Ok(!stored.decode_short::<K2vItemRow>(key)?.item.is_newer_than(seen))
}

/// The sort keys of a range that changed after `since`. `None` if the log has more than `MAX_CHANGES` to examine.
fn changes(
    view: &dyn View,
    base: &[u8],
    since: u64,
    range: &Keys,
) -> Result<Option<BTreeSet<Vec<u8>>>, TablesError> {
    let (mut found, mut visited) = (BTreeSet::new(), 0);
    log::changes_after(view, base, since, &mut |change| {
        visited += 1;
        if range.contains(change) {
            found.insert(change.to_vec());
        }
        if visited > MAX_CHANGES { Step::Stop } else { Step::Next }
    })?;
    Ok((visited <= MAX_CHANGES).then_some(found))
}

/// The indexes of the marker's items for which this node is at least as up to date as the marker.
fn caught_up(view: &dyn View, base: &[u8], marker: &Marker) -> Result<Vec<u32>, TablesError> {
    let mut out = Vec::new();
    for (index, seen) in (0..).zip(&marker.seen) {
        let key = [base, &seen.sort_key].concat();
        let covers = match stored_at(view, &key)? {
            Some(stored) => stored.decode_short::<K2vItemRow>(&key)?.item.context().covers(&seen.context),
            // An absent item counts as up to date if tombstones were collected here, because a tombstone is collected only after every replica has
            // it.
            None => log::last_collected(view, base)? > 0,
        };
        if covers {
            out.push(index);
        }
    }
    Ok(out)
}

/// A page of a range being collected.
struct RangePage<'a> {
    view: &'a dyn View,
    request: &'a ReadK2vRange,
    base: &'a [u8],
    /// The marker's position in this node's log.
    since: Option<u64>,
    limit: usize,
    visits_left: usize,
    bytes: usize,
    /// The number of entries that carry a full row rather than its hash.
    rows: usize,
    entries: Vec<K2vEntry>,
    next: Option<Vec<u8>>,
}

impl RangePage<'_> {
    fn is_full(&self) -> bool {
        self.rows >= self.limit || self.bytes >= PAGE_BYTES || self.visits_left == 0
    }

    fn scan(&mut self) -> Result<(), TablesError> {
        let range = self.request.range.clone();
        let prefixed = |key: &[u8]| [self.base, key].concat();
        let to = range.to.as_ref().map(|to| prefixed(to)).or_else(|| range::after_prefix(self.base));
        let keys = KeyRange { from: prefixed(&range.from), to };
        try_scan(self.view, Space::Table(TABLE), &keys, direction(&range), |key, value| {
            let sort_key = &key[self.base.len()..];
            if self.is_full() {
                self.next = Some(sort_key.to_vec());
                return Ok(Step::Stop);
            }
            self.add_row(key, sort_key, &Stored::parse(TABLE, key, value)?)?;
            Ok(Step::Next)
        })
    }

    /// Fills the page with the rows of these sort keys.
    fn fill_from_keys(&mut self, changed: BTreeSet<Vec<u8>>) -> Result<(), TablesError> {
        let mut changed: Vec<Vec<u8>> = changed.into_iter().collect();
        if self.request.range.reverse {
            changed.reverse();
        }
        for sort_key in changed {
            if self.is_full() {
                self.next = Some(sort_key);
                return Ok(());
            }
            let key = [self.base, &sort_key].concat();
            if let Some(stored) = stored_at(self.view, &key)? {
                self.add_row(&key, &sort_key, &stored)?;
            }
        }
        Ok(())
    }

    fn add_row(&mut self, key: &[u8], sort_key: &[u8], stored: &Stored) -> Result<(), TablesError> {
        self.visits_left -= 1;
        let seen = self.is_seen(key, sort_key, stored)?;
        let wanted = match self.request.want {
            Want::All => !seen,
            Want::Live => stored.live,
            Want::Conflicts => stored.live && stored.decode_short::<K2vItemRow>(key)?.item.is_conflict(),
            Want::Unseen if seen => return Ok(()),
            Want::Unseen => true,
        };
        let row = if wanted {
            self.rows += 1;
            self.bytes += stored.short.len();
            K2vEntryRow::Row(stored.short.to_vec())
        } else {
            K2vEntryRow::Hash(row_hash(&stored.short))
        };
        self.bytes += sort_key.len() + 16;
        self.entries.push(K2vEntry { sort_key: sort_key.to_vec(), row, seen });
        Ok(())
    }

    fn is_seen(&self, key: &[u8], sort_key: &[u8], stored: &Stored) -> Result<bool, TablesError> {
        let (Some(since), Some(marker)) = (self.since, &self.request.marker) else { return Ok(false) };
        Ok(log::position_of(self.view, key)? <= since || is_covered(stored, key, marker.seen_of(sort_key))?)
    }
}
