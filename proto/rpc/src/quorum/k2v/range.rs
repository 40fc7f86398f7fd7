//! Range reads: merges the pages of a read quorum exactly.
//!
//! A page covers all rows of its node up to its end, so the merge is complete up to the earliest end. A node returns only the hash of a row that the filter excludes.
//! If all hashes match, the merged row would be excluded too; otherwise the item is read by key. Filters therefore apply to
//! merged items, and excluded rows cost little bandwidth.

use super::all_nodes::is_before;
use super::read::{Reader, Writers, decode, merge_rows};
use super::row_hash;
use super::types::{K2vError, MAX_PAGE_BYTES, RangePage, RangeQuery};
use crate::cluster::Cluster;
use crate::message::k2v::{K2vEntry, K2vEntryRow, ReadK2vRange, ReadK2vRangeReply, Want};
use hayloft_common::codec;
use hayloft_common::id::NodeId;
use hayloft_common::k2v::{Item, KeyRange, Marker};
use hayloft_common::schema::{K2vItemRow, TableId};
use hayloft_common::sealing::seal_row;
use std::collections::BTreeMap;

/// The number of rows requested per call.
const PAGE_SIZE: usize = 1000;

/// A merged item of a page.
pub(super) struct MergedItem {
    pub(super) key: String,
    pub(super) item: Item,
    /// All replicas that replied hold exactly this state.
    pub(super) replicas_agree: bool,
    /// The poll marker shows that the client has already received this state. Such an item is returned only if some replica lacks it.
    pub(super) seen: bool,
}

/// A page of merged items.
pub(super) struct Merged {
    /// In the order of the range.
    pub(super) items: Vec<MergedItem>,
    /// The first key left out.
    pub(super) next: Option<Vec<u8>>,
    /// The replies, without their entries.
    pub(super) replies: Vec<(NodeId, ReadK2vRangeReply)>,
}

/// Each replica's entry for one key.
type ReplicaEntries<'a> = Vec<Option<&'a K2vEntry>>;

enum Verdict {
    /// Every replica filtered the item out, or the client has already received it.
    Excluded,
    /// The entries are not enough to merge the item, so it must be read by key.
    NeedsRead,
    /// The merged row, and whether all replicas agree on it.
    Row(Box<K2vItemRow>, bool),
}

/// Hashes a decrypted row in its stored, encrypted form. Encryption is deterministic, so this reproduces the stored bytes. During a key rotation the
/// hashes may differ, and the client then receives the item again.
fn stored_hash(cluster: &Cluster, row: &[u8]) -> u64 {
    let keys = cluster.keys().ok().flatten();
    let sealed = keys.and_then(|keys| seal_row(&keys, TableId::K2vItem, row).ok());
    row_hash(sealed.as_deref().unwrap_or(row))
}

fn hash_of(cluster: &Cluster, entry: &K2vEntry) -> u64 {
    match &entry.row {
        K2vEntryRow::Row(bytes) => stored_hash(cluster, bytes),
        K2vEntryRow::Hash(hash) => *hash,
    }
}

/// The hash of a row that the marker lists as delivered.
fn seen_hash(cluster: &Cluster, copies: &ReplicaEntries<'_>) -> Option<u64> {
    copies.iter().flatten().find(|entry| entry.seen).map(|entry| hash_of(cluster, entry))
}

/// Whether all replicas have the same row, and the marker shows that one of them has delivered it.
fn is_seen(cluster: &Cluster, copies: &ReplicaEntries<'_>) -> bool {
    let Some(seen) = seen_hash(cluster, copies) else { return false };
    copies.iter().all(|entry| entry.is_some_and(|entry| hash_of(cluster, entry) == seen))
}

fn classify(
    cluster: &Cluster,
    copies: &ReplicaEntries<'_>,
    read_excluded_rows: bool,
    is_stable: bool,
) -> Result<Verdict, K2vError> {
    if is_seen(cluster, copies) {
        return Ok(Verdict::Excluded);
    }
    let mut hashes = copies.iter().map(|entry| match entry.map(|entry| &entry.row) {
        Some(K2vEntryRow::Hash(hash)) => Some(*hash),
        _ => None,
    });
    let first = hashes.next().flatten();
    if first.is_some() && hashes.all(|hash| hash == first) {
        return Ok(if read_excluded_rows { Verdict::NeedsRead } else { Verdict::Excluded });
    }
    let mut rows = Vec::with_capacity(copies.len());
    for entry in copies {
        match entry.map(|entry| &entry.row) {
            Some(K2vEntryRow::Row(bytes)) => rows.push(Some(&bytes[..])),
            Some(K2vEntryRow::Hash(_)) => return Ok(Verdict::NeedsRead),
            None => rows.push(None),
        }
    }
    let (merged, replicas_agree) = merge_rows(rows, is_stable)?;
    Ok(merged.map_or(Verdict::Excluded, |row| Verdict::Row(Box::new(row), replicas_agree)))
}

impl Reader {
    /// Reads and merges one page of a range. `limit` is a hint. An empty page may still have a `next`.
    pub(super) async fn page(
        &self,
        range: &KeyRange,
        limit: usize,
        want: Want,
        marker: Option<&Marker>,
    ) -> Result<Merged, K2vError> {
        let request = ReadK2vRange {
            bucket: self.bucket,
            partition_key: self.partition_key.clone(),
            range: range.clone(),
            limit: limit.clamp(1, PAGE_SIZE) as u32,
            want,
            marker: marker.cloned(),
        };
        let replies =
            self.read_rows(request, |reply| reply.entries.is_empty() && reply.next.is_some()).await?;
        let ends = replies.all.iter().filter_map(|(_, reply)| reply.next.as_ref().map(|next| next.to_vec()));
        let mut next = if range.reverse { ends.max() } else { ends.min() };
        let mut copies: BTreeMap<&[u8], ReplicaEntries<'_>> = BTreeMap::new();
        for (index, (_, reply)) in replies.all.iter().enumerate() {
            for entry in
                reply.entries.iter().filter(|entry| is_before(range, &entry.sort_key, next.as_deref()))
            {
                let key_entries =
                    copies.entry(&entry.sort_key).or_insert_with(|| vec![None; replies.all.len()]);
                key_entries[index] = Some(entry);
            }
        }
        let (mut items, mut to_read, mut differing) = (BTreeMap::new(), Vec::new(), Vec::new());
        let mut delivered = Vec::new();
        // A monotonic read may report an item as absent only if every later read will too.
        let needs_write_back = self.monotonic && !replies.is_stable;
        for (key, copies) in &copies {
            let key = std::str::from_utf8(key).map_err(|e| K2vError::Damaged(e.to_string()))?.to_owned();
            // A poll returns only rows changed since its marker, so a replica that sent no entry may still hold an older state.
            let partial = want == Want::Unseen && copies.iter().any(Option::is_none);
            match classify(&self.cluster, copies, needs_write_back, replies.is_stable)? {
                Verdict::Excluded => {}
                Verdict::Row(row, replicas_agree) if !partial => {
                    if !replicas_agree || needs_write_back {
                        differing.push((*row).clone());
                    }
                    items.insert(key, (row.item, replicas_agree, false));
                }
                Verdict::NeedsRead | Verdict::Row(..) => {
                    to_read.push(key);
                    delivered.push(seen_hash(&self.cluster, copies));
                }
            }
        }
        self.repair(differing, replies.began).await?;
        if range.reverse {
            to_read.reverse();
            delivered.reverse();
        }
        let writers = if delivered.iter().any(Option::is_some) { Writers::All } else { Writers::Needed };
        let (read, _) = self.items(&to_read, writers).await?;
        if let Some(unread) = to_read.get(read.len()) {
            // The read by key reached its byte limit, so the page ends at the first unread key.
            next = Some(unread.clone().into_bytes());
            items.retain(|key: &String, _| is_before(range, key.as_bytes(), next.as_deref()));
        }
        for ((key, item), delivered) in to_read.into_iter().zip(read).zip(delivered) {
            let Some(item) = item else { continue };
            let row = K2vItemRow {
                bucket: self.bucket,
                partition_key: self.partition_key.clone(),
                sort_key: key,
                item,
            };
            let seen = delivered.is_some_and(|hash| hash == stored_hash(&self.cluster, &codec::encode(&row)));
            items.insert(row.sort_key, (row.item, false, seen));
        }
        let merged =
            |(key, (item, replicas_agree, seen)): (String, _)| MergedItem { key, item, replicas_agree, seen };
        let mut items: Vec<_> = items.into_iter().map(merged).collect();
        if range.reverse {
            items.reverse();
        }
        let without_entries = |(node, reply): (NodeId, ReadK2vRangeReply)| {
            (node, ReadK2vRangeReply { entries: Vec::new(), ..reply })
        };
        Ok(Merged { items, next, replies: replies.all.into_iter().map(without_entries).collect() })
    }

    /// Reads a page of the items that match a query.
    pub(super) async fn range(&self, query: &RangeQuery) -> Result<RangePage, K2vError> {
        let want = match (query.conflicts_only, query.tombstones) {
            (true, _) => Want::Conflicts,
            (false, true) => Want::All,
            (false, false) => Want::Live,
        };
        let is_wanted = |item: &Item| match want {
            Want::Conflicts => item.is_conflict() && !item.is_tombstone(),
            Want::Live => !item.is_tombstone(),
            Want::All | Want::Unseen => true,
        };
        let limit = query.limit.unwrap_or(usize::MAX);
        let (mut page, mut bytes, mut range) = (RangePage::default(), 0, query.range.clone());
        while !range.is_empty() {
            self.check_size(bytes)?;
            let left = limit - page.items.len();
            let merged = self.page(&range, left.saturating_add(1), want, None).await?;
            for MergedItem { key, item, .. } in merged.items.into_iter().filter(|m| is_wanted(&m.item)) {
                if page.items.len() >= limit || (bytes >= MAX_PAGE_BYTES && !page.items.is_empty()) {
                    page.next = Some(key);
                    return Ok(page);
                }
                bytes += key.len() + item.value_bytes();
                page.items.push((key, item));
            }
            let Some(next) = merged.next else { break };
            range = range.resume_from(&next);
        }
        Ok(page)
    }
}

/// Decodes the item in an encoded row.
pub fn item_of(row: &[u8]) -> Result<Item, K2vError> {
    Ok(decode(row)?.item)
}
