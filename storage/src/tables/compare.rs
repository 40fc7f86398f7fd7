//! Anti-entropy comparison: finds the rows that a replica lacks by comparing hash sums, first per partition, then per leaf, then per row. A *leaf*
//! is one of the 1,024 hash buckets into which the rows of a table's partition are divided. This module only reads, and works on any view.
//!
//! Both sides walk their rows of a partition once, in key order. The requester sends the hashes of its rows, a bounded number at a time, with their
//! key range ([`Walk`]). The source returns the other rows of that range, a bounded number of bytes at a time ([`page`]). Memory is thus bounded on
//! both sides, and the traffic is the difference plus 9 bytes for each equal row in a leaf that differs.
//!
//! In a large table, each side finds the rows of the leaves in its leaf index instead, if the index matches the leaves' hash sums. The requester then
//! asks for one group of leaves after another, so that each request reads a bounded part of the index. Both methods use the same messages.
//!
//! Hashes are truncated from 16 to 8 bytes. Two rows whose short hashes collide (probability 2^-50 for each requested row) are treated as equal until
//! one of them changes.

use super::fingerprint::{self, LEAVES, Leaves};
use super::leaf_index::{Entry, LeafIndex, Lookup, MAX_LEAVES};
use super::read::PAGE_BYTES;
use super::stored::{self, Stored};
use super::{TablesError, try_scan, with_row};
use crate::meta::{Direction, KeyRange, Space, Step, View, range};
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::layout::Partition;
use hayloft_common::schema::TableId;
use hayloft_proto_rpc::message::sync::{MAX_HAVE, RowSum, SyncRows, SyncRowsReply};
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;

/// The maximum number of rows examined for one page: about 50 ms.
const PAGE_VISITS: usize = 50_000;
/// The maximum number of rows that [`local_rows`] examines.
const LOCAL_VISITS: usize = 200_000;
/// The number of keys that a scan collects before it reads their full rows.
const DETAIL_BATCH: usize = 64;

/// The fingerprint of a partition in every table that holds rows of it.
pub fn totals(view: &dyn View, partition: Partition) -> Result<Vec<(TableId, RowSum)>, TablesError> {
    let mut out = Vec::new();
    for table in TableId::ALL {
        let total = Leaves::read(view, table, partition.0)?.total();
        if total != fingerprint::Fingerprint::default() {
            out.push((table, RowSum { sum: total.sum.to_le_bytes(), rows: total.rows }));
        }
    }
    Ok(out)
}

/// The leaves of one table's partition, in wire format.
pub fn leaves(
    view: &dyn View,
    table: TableId,
    partition: Partition,
) -> Result<Vec<(u16, RowSum)>, TablesError> {
    let leaves = Leaves::read(view, table, partition.0)?.0;
    let sum = |leaf: fingerprint::Fingerprint| RowSum { sum: leaf.sum.to_le_bytes(), rows: leaf.rows };
    Ok(leaves.into_iter().map(|(leaf, fingerprint)| (leaf, sum(fingerprint))).collect())
}

/// The leaves in which another replica, whose leaves are `remote`, may hold rows that this node lacks.
pub fn leaves_to_pull(local: &[(u16, RowSum)], remote: &[(u16, RowSum)]) -> Vec<u16> {
    let local: BTreeMap<u16, RowSum> = local.iter().copied().collect();
    let differs = |(leaf, sum): &&(u16, RowSum)| sum.rows > 0 && local.get(leaf) != Some(sum);
    remote.iter().filter(differs).map(|(leaf, _)| *leaf).collect()
}

/// The requested leaves, as a bit set.
struct LeafSet([u64; LEAVES / 64]);

impl LeafSet {
    fn new(leaves: &[u16]) -> Self {
        let mut set = [0; LEAVES / 64];
        for leaf in leaves {
            if let Some(word) = set.get_mut(usize::from(leaf / 64)) {
                *word |= 1 << (leaf % 64);
            }
        }
        Self(set)
    }

    fn contains(&self, key: &[u8]) -> bool {
        let leaf = fingerprint::leaf_of(key);
        self.0[usize::from(leaf / 64)] >> (leaf % 64) & 1 == 1
    }
}

/// The truncated hash that identifies a row in requests.
fn short_hash(hash: u128) -> u64 {
    hash as u64
}

/// The keys of `partition` from `from` up to `to`.
fn keys_between(partition: Partition, from: Option<&[u8]>, to: Option<&[u8]>) -> KeyRange {
    let prefix = partition.0.to_be_bytes();
    let first = from.unwrap_or_default().max(&prefix).to_vec();
    let end = range::after_prefix(&prefix);
    let to = match (to, end) {
        (Some(to), Some(end)) => Some(to.min(&end).to_vec()),
        (Some(to), None) => Some(to.to_vec()),
        (None, end) => end,
    };
    KeyRange { from: first, to }
}

/// Rows held in a range of keys.
struct LocalRows {
    /// The short hashes of all rows of the leaves asked for.
    have: Vec<u64>,
    /// The exclusive end of the range, or `None` for the end of the partition.
    to: Option<Vec<u8>>,
}

impl LocalRows {
    /// Takes as many of these key-ordered entries as fit in one request.
    fn from_entries(entries: &[Entry]) -> Self {
        Self {
            have: entries.iter().take(MAX_HAVE).map(|entry| short_hash(entry.hash)).collect(),
            to: entries.get(MAX_HAVE).map(|entry| entry.key.to_vec()),
        }
    }
}

/// A bounded batch of the local rows in the given leaves, starting at `from`, and the end of the range that it covers.
fn local_rows(
    view: &dyn View,
    table: TableId,
    partition: Partition,
    leaves: &[u16],
    from: Option<&[u8]>,
) -> Result<LocalRows, TablesError> {
    let leaves = LeafSet::new(leaves);
    let mut found = LocalRows { have: Vec::new(), to: None };
    let mut visited = 0;
    let keys = keys_between(partition, from, None);
    try_scan(view, Space::Table(table), &keys, Direction::Forward, |key, value| {
        visited += 1;
        if !leaves.contains(key) && visited <= LOCAL_VISITS {
            return Ok(Step::Next);
        }
        if found.have.len() >= MAX_HAVE || visited > LOCAL_VISITS {
            found.to = Some(key.to_vec());
            return Ok(Step::Stop);
        }
        found.have.push(short_hash(Stored::parse(table, key, value)?.hash));
        Ok(Step::Next)
    })?;
    Ok(found)
}

/// The requester's cursor through a table's partition.
#[derive(Clone, Debug)]
pub struct Walk {
    table: TableId,
    partition: Partition,
    leaves: Vec<u16>,
    /// The start of the next request's range, and the end of the last one's.
    from: Option<Vec<u8>>,
    to: Option<Vec<u8>>,
    /// The groups of leaves that follow `leaves`, as a stack: the last one is next.
    pending_groups: Vec<Vec<u16>>,
    /// The leaf index to use, or `None` to scan the local rows.
    index: Option<LeafIndex>,
    is_index_stale: bool,
}

impl Walk {
    /// A walk over the given leaves that scans the partition.
    pub fn new(table: TableId, partition: Partition, leaves: Vec<u16>) -> Self {
        let pending_groups = Vec::new();
        Self {
            table,
            partition,
            leaves,
            from: None,
            to: None,
            pending_groups,
            index: None,
            is_index_stale: false,
        }
    }

    /// A walk over the leaves in which `remote` may hold rows that `local` lacks, or `None` if there are none. It uses the leaf index if those leaves
    /// have enough rows to be indexed.
    pub fn plan(
        index: LeafIndex,
        table: TableId,
        partition: Partition,
        local: &[(u16, RowSum)],
        remote: &[(u16, RowSum)],
    ) -> Option<Self> {
        let leaves = leaves_to_pull(local, remote);
        if leaves.is_empty() {
            return None;
        }
        let (local, remote) = (rows_by_leaf(local), rows_by_leaf(remote));
        let rows = |counts: &BTreeMap<u16, u64>, leaf: u16| counts.get(&leaf).copied().unwrap_or(0);
        if leaves.len() > MAX_LEAVES || leaves.iter().any(|leaf| !index.covers(rows(&remote, *leaf))) {
            return Some(Self::new(table, partition, leaves));
        }
        let (mut pending_groups, mut group, mut group_rows) = (Vec::new(), Vec::new(), 0u64);
        for leaf in leaves {
            let leaf_rows = rows(&local, leaf).max(rows(&remote, leaf));
            if !group.is_empty() && group_rows.saturating_add(leaf_rows) > MAX_HAVE as u64 {
                pending_groups.push(std::mem::take(&mut group));
                group_rows = 0;
            }
            group.push(leaf);
            group_rows = group_rows.saturating_add(leaf_rows);
        }
        Some(Self { pending_groups, index: Some(index), ..Self::new(table, partition, group) })
    }

    /// Whether this node's index failed its check, and needs a rebuild.
    pub fn is_index_stale(&self) -> bool {
        self.is_index_stale
    }

    /// Joins the remaining groups, because a scan for each group would read the partition many times.
    fn switch_to_scan(&mut self) {
        self.index = None;
        if !self.pending_groups.is_empty() {
            self.leaves.extend(self.pending_groups.drain(..).flatten());
            (self.from, self.to) = (None, None);
        }
    }

    fn next_local_rows(&mut self, view: &dyn View) -> Result<LocalRows, TablesError> {
        if let Some(index) = self.index {
            let keys = keys_between(self.partition, self.from.as_deref(), None);
            match index.lookup(view, self.table, self.partition.0, &self.leaves, &keys)? {
                Lookup::Found(entries) => return Ok(LocalRows::from_entries(&entries)),
                Lookup::Stale => self.is_index_stale = true,
                Lookup::NotIndexed => {}
            }
            self.switch_to_scan();
        }
        local_rows(view, self.table, self.partition, &self.leaves, self.from.as_deref())
    }

    /// Builds the next request from the local rows.
    pub fn next_request(&mut self, view: &dyn View) -> Result<SyncRows, TablesError> {
        let LocalRows { have, to } = self.next_local_rows(view)?;
        self.to = to;
        Ok(SyncRows {
            table: self.table,
            partition: self.partition,
            leaves: self.leaves.clone(),
            have,
            from: self.from.clone().map(ByteBuf::from),
            to: self.to.clone().map(ByteBuf::from),
        })
    }

    /// Advances past a reply. Returns whether more remains, or `None` if the reply moves backwards, which indicates a faulty source.
    pub fn advance(&mut self, reply: &SyncRowsReply) -> Option<bool> {
        // A page that ends before it is full shows that the source scans instead of using its index. Merge the groups, so that it scans only once.
        let bytes: usize = reply.rows.iter().map(|row| row.len()).sum();
        if reply.next.is_some() && bytes < PAGE_BYTES && !self.pending_groups.is_empty() {
            self.switch_to_scan();
            return Some(true);
        }
        let Some(next) = reply.next.clone().map(ByteBuf::into_vec).or(self.to.take()) else {
            let Some(group) = self.pending_groups.pop() else { return Some(false) };
            (self.leaves, self.from) = (group, None);
            return Some(true);
        };
        if self.from.as_ref().is_some_and(|from| next <= *from) {
            return None;
        }
        self.from = Some(next);
        Some(true)
    }
}

fn rows_by_leaf(leaves: &[(u16, RowSum)]) -> BTreeMap<u16, u64> {
    leaves.iter().map(|(leaf, sum)| (*leaf, sum.rows)).collect()
}

/// A reply, and whether the source found its leaf index stale.
#[derive(Clone, Debug)]
pub struct SyncResponse {
    pub reply: SyncRowsReply,
    /// The index failed its check, and needs a rebuild. The reply is complete nevertheless.
    pub is_index_stale: bool,
}

/// The rows that the requester lacks, as many as fit in one reply: by the index if possible, otherwise by [`page`].
pub fn respond(index: LeafIndex, view: &dyn View, request: &SyncRows) -> Result<SyncResponse, TablesError> {
    let (from, to) = (request.from.as_deref().map(Vec::as_slice), request.to.as_deref().map(Vec::as_slice));
    let keys = keys_between(request.partition, from, to);
    let is_index_stale =
        match index.lookup(view, request.table, request.partition.0, &request.leaves, &keys)? {
            Lookup::Found(entries) => match page_of_entries(view, request, entries)? {
                Some(reply) => return Ok(SyncResponse { reply, is_index_stale: false }),
                None => true,
            },
            Lookup::Stale => true,
            Lookup::NotIndexed => false,
        };
    Ok(SyncResponse { reply: page(view, request)?, is_index_stale })
}

/// The rows of those entries that the requester lacks. `None` if an entry does not match its row.
fn page_of_entries(
    view: &dyn View,
    request: &SyncRows,
    entries: Vec<Entry>,
) -> Result<Option<SyncRowsReply>, TablesError> {
    let mut have = request.have.clone();
    have.sort_unstable();
    let mut reply = SyncRowsReply { rows: Vec::new(), next: None };
    let mut bytes = 0;
    for Entry { key, hash } in entries {
        if have.binary_search(&short_hash(hash)).is_ok() {
            continue;
        }
        if bytes >= PAGE_BYTES {
            reply.next = Some(ByteBuf::from(key.to_vec()));
            break;
        }
        let Some(value) = view.get(Space::Table(request.table), &key)? else { return Ok(None) };
        if Stored::parse(request.table, &key, &value)?.hash != hash {
            return Ok(None);
        }
        bytes += add_row(view, request.table, &key, &mut reply)?;
    }
    Ok(Some(reply))
}

/// Adds the row at `key` to a reply, and returns its length.
fn add_row(
    view: &dyn View,
    table: TableId,
    key: &[u8],
    reply: &mut SyncRowsReply,
) -> Result<usize, TablesError> {
    match row_with_detail(view, table, key) {
        Ok(row) => {
            let bytes = row.as_ref().map_or(0, Vec::len);
            reply.rows.extend(row.map(ByteBuf::from));
            Ok(bytes)
        }
        // The requester may get this row from another replica. It must not block the remaining rows.
        Err(error @ TablesError::Damaged { .. }) => {
            tracing::error!(%error, "skipping an unreadable row that a replica requested");
            Ok(0)
        }
        Err(error) => Err(error),
    }
}

/// The rows that the requester lacks, as many as fit in one reply, by scanning the partition.
pub fn page(view: &dyn View, request: &SyncRows) -> Result<SyncRowsReply, TablesError> {
    let mut have = request.have.clone();
    have.sort_unstable();
    let leaves = LeafSet::new(&request.leaves);
    let end = request.to.as_deref().map(Vec::as_slice);
    let mut keys = keys_between(request.partition, request.from.as_deref().map(Vec::as_slice), end);
    let mut reply = SyncRowsReply { rows: Vec::new(), next: None };
    let (mut bytes, mut visited) = (0, 0);
    while !keys.is_empty() {
        let mut found: Vec<Bytes> = Vec::with_capacity(DETAIL_BATCH);
        let mut next = None;
        try_scan(view, Space::Table(request.table), &keys, Direction::Forward, |key, value| {
            if found.len() >= DETAIL_BATCH || visited >= PAGE_VISITS {
                next = Some(key.to_vec());
                return Ok(Step::Stop);
            }
            visited += 1;
            if leaves.contains(key) {
                let stored = Stored::parse(request.table, key, value)?;
                if have.binary_search(&short_hash(stored.hash)).is_err() {
                    found.push(key.clone());
                }
            }
            Ok(Step::Next)
        })?;
        for key in found {
            if bytes >= PAGE_BYTES {
                next = Some(key.to_vec());
                break;
            }
            bytes += add_row(view, request.table, &key, &mut reply)?;
        }
        match next {
            Some(next) if bytes >= PAGE_BYTES || visited >= PAGE_VISITS => {
                reply.next = Some(ByteBuf::from(next));
                break;
            }
            Some(next) => keys.from = next,
            None => break,
        }
    }
    Ok(reply)
}

/// The encoded row stored at `key`, including the large fields that are stored separately (its *detail*).
fn row_with_detail(view: &dyn View, table: TableId, key: &[u8]) -> Result<Option<Vec<u8>>, TablesError> {
    with_row!(table, R => {
        Ok(stored::load::<R>(view, key)?.map(|(row, _)| codec::encode(&row)))
    })
}
