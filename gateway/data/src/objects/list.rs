//! Listing objects and uploads by merging the pages of a read quorum, across all index shards.
//!
//! Each node returns a page that is complete up to the position where it stopped. Below the lowest of these positions, the union of the pages
//! is everything that the quorum knows. Rows are merged, so a newer tombstone on one node hides a live row on another. Index shards are read
//! concurrently, each for its part of the page (`shard_reads`), and merged by key.
//!
//! With each common prefix, a node returns a *witness*: its first live row under that prefix. If all nodes name the
//! same witness, that row is also live in the merge, and the prefix is listed. Otherwise the keys under the prefix are
//! read until the merge shows a live one.
//!
//! Rows are confirmed as in any other read ([`crate::rows::read`]). A prefix is listed at once only if its witness needs no
//! confirmation, and is absent only if the tombstones that nodes report under it need none. A monotonic listing asks for all
//! those tombstones: two nodes could otherwise both report nothing because of different deletions, which a third has not
//! seen. In any other case, the rows under the prefix are confirmed up to the first live one.
//!
//! A page takes one round trip if the nodes agree, and one more if they disagree about a prefix. It takes more if
//! tombstones or the nodes' page limits leave it short; the round trips grow logarithmically with the number of tombstones.

use super::row::successor;
use super::shard_reads::{Round, ShardReads, TombstoneReads};
use super::types::{
    ListRequest, ListStart, ListUploads, Listed, Listing, ObjectEntry, UploadEntry, UploadStart,
};
use super::{Objects, checksums};
use crate::control::types::Bucket;
use crate::error::{DomainError, DomainResult};
use crate::feed::Shard;
use crate::limits::{FAN_OUT, LIST_MAX_ROUNDS, LIST_MIN_READ};
use crate::rows::folders::Folders;
use crate::rows::omitted::{MergedRange, ReadSize};
use crate::rows::read::{Confirmation, Consistency, MergedRow};
use crate::rows::{Rows, all, decode};
use crate::store::Replies;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures::future::try_join_all;
use hayloft_common::boxed;
use hayloft_common::limits::MAX_LIST_PAGE;
use hayloft_common::schema::{ObjectRow, ObjectState, Row, UploadRow, UploadState, sort_key};
use hayloft_proto::message::table::{ListEntry, ListKeys, ListKeysReply};
use std::collections::{BTreeMap, VecDeque};

/// A row type that can be listed by key.
pub(crate) trait ListedRow: Row {
    fn key(&self) -> &str;
    /// Whether the merged row appears in a listing.
    fn is_listed(&self) -> bool;
}

impl ListedRow for ObjectRow {
    fn key(&self) -> &str {
        &self.key
    }

    fn is_listed(&self) -> bool {
        self.is_current() && self.is_live()
    }
}

impl ListedRow for UploadRow {
    fn key(&self) -> &str {
        &self.key
    }

    fn is_listed(&self) -> bool {
        self.is_live()
    }
}

/// The prefix and delimiter of a listing, which are the same for every shard.
pub(super) struct Query {
    prefix: String,
    delimiter: Option<String>,
}

impl Query {
    pub(super) fn new(prefix: String, delimiter: Option<String>) -> Self {
        Self { prefix, delimiter: delimiter.filter(|delimiter| !delimiter.is_empty()) }
    }

    pub(super) fn prefix(&self) -> &str {
        &self.prefix
    }

    pub(super) fn folders(&self) -> Option<Folders<'_>> {
        self.delimiter.as_deref().map(|delimiter| Folders::new(&self.prefix, delimiter))
    }

    /// The request for one page of a shard, without the tombstones under common prefixes.
    fn request<R: Row>(&self, partition_key: &[u8], from: &[u8], size: ReadSize) -> ListKeys {
        ListKeys {
            table: R::TABLE,
            partition_key: partition_key.to_vec(),
            prefix: self.prefix.clone(),
            delimiter: self.delimiter.clone(),
            from: from.to_vec(),
            limit: size.limit as u32,
            tombstones: false,
            omit: size.omit,
        }
    }

    /// The common prefix that `key` is rolled up into, if any.
    pub(super) fn group_of(&self, key: &str) -> Option<String> {
        let delimiter = self.delimiter.as_deref()?;
        let rest = key.strip_prefix(&self.prefix)?;
        let end = self.prefix.len() + rest.find(delimiter)? + delimiter.len();
        Some(key[..end].to_owned())
    }

    /// The first sort key after `name`, which is a key or a common prefix. `None` if nothing can sort after it.
    pub(super) fn position_after(&self, name: &str) -> Option<Vec<u8>> {
        match self.group_of(name) {
            Some(group) => sort_key::after_prefix(&sort_key::prefix(group.as_bytes())),
            None => sort_key::after_prefix(&sort_key::encode(name.as_bytes())),
        }
    }
}

enum Item<R> {
    Row(R),
    Prefix(String),
}

/// One shard's page, after the replies have been merged and confirmed.
struct Page<R> {
    /// Ordered by position: a row's sort key, or the lowest sort key that a prefix covers.
    items: Vec<(Vec<u8>, Item<R>)>,
    next: Option<Vec<u8>>,
}

/// The merged replies of a quorum, before their disagreements are resolved.
struct Merged<R> {
    range: MergedRange<R>,
    /// The common prefixes that exist or may exist.
    groups: BTreeMap<String, Verdict>,
    /// The number of tombstones under common prefixes.
    rolled_up: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Live,
    Uncertain,
}

/// What the replies report for a common prefix: their witnesses, and the tombstones that precede them.
struct Group<R> {
    witnesses: BTreeMap<Vec<u8>, MergedRow<R>>,
    tombstones: BTreeMap<Vec<u8>, MergedRow<R>>,
}

impl<R: Row> Group<R> {
    fn new() -> Self {
        Self { witnesses: BTreeMap::new(), tombstones: BTreeMap::new() }
    }

    /// Returns `None` if the prefix certainly has no live row.
    fn verdict(&self, replies: usize, is_confirmed: impl Fn(&MergedRow<R>) -> bool) -> Option<Verdict> {
        match self.witnesses.values().next() {
            None if self.tombstones.values().all(&is_confirmed) => None,
            // A row that is live everywhere is live in the merge, even if nodes have different versions of it.
            Some(witness) if witness.is_in_all(replies) && is_confirmed(witness) => Some(Verdict::Live),
            _ => Some(Verdict::Uncertain),
        }
    }
}

fn merge_pages<R: ListedRow>(
    tables: &Rows,
    query: &Query,
    consistency: Consistency,
    (from, size): (&[u8], ReadSize),
    replies: &Replies<ListKeysReply>,
) -> DomainResult<Merged<R>> {
    let bound = replies.all.iter().filter_map(|r| r.next.as_ref()).min().map(|n| n.to_vec());
    let within = |at: &[u8]| bound.as_deref().is_none_or(|b| at < b);
    let mut rows: BTreeMap<Vec<u8>, MergedRow<R>> = BTreeMap::new();
    let mut groups: BTreeMap<String, Group<R>> = BTreeMap::new();
    for reply in &replies.all {
        for (n, entry) in reply.entries.iter().enumerate() {
            let (ListEntry::Row(bytes) | ListEntry::Prefix { witness: bytes, .. }) = entry;
            let row: R = decode(bytes)?;
            let at = row.sort_key();
            let merged = match entry {
                ListEntry::Row(_) if within(&at) => match query.group_of(row.key()) {
                    // Under a common prefix, nodes return individual rows only for tombstones.
                    Some(prefix) => &mut groups.entry(prefix).or_insert_with(Group::new).tombstones,
                    None => &mut rows,
                },
                ListEntry::Prefix { prefix, .. } if within(&sort_key::prefix(prefix.as_bytes())) => {
                    &mut groups.entry(prefix.clone()).or_insert_with(Group::new).witnesses
                }
                _ => continue,
            };
            MergedRow::merge_into(merged, at, row, bytes, reply.evidence.get(n));
        }
    }
    let mut range = MergedRange { rows, next: bound, is_truncated: false };
    if size.omit > 0 {
        range.truncate_at_disagreement(consistency, from, replies, |reply| &reply.omitted);
        groups.retain(|prefix, _| {
            range.next.as_ref().is_none_or(|next| sort_key::prefix(prefix.as_bytes()) < *next)
        });
    }
    let rolled_up = groups.values().map(|group| group.tombstones.len()).sum();
    let is_confirmed =
        |merged: &MergedRow<R>| tables.confirmation(consistency, merged, replies) == Confirmation::None;
    let groups = groups
        .into_iter()
        .filter_map(|(prefix, group)| Some((prefix, group.verdict(replies.all.len(), is_confirmed)?)))
        .collect();
    Ok(Merged { range, groups, rolled_up })
}

/// The read position and buffered items of one index shard.
struct Cursor<R> {
    partition_key: Vec<u8>,
    from: Vec<u8>,
    buffer: VecDeque<(Vec<u8>, Item<R>)>,
    done: bool,
    reads: TombstoneReads,
}

pub(super) fn token_of(position: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(position)
}

pub(super) fn position_of(token: &str) -> DomainResult<Vec<u8>> {
    URL_SAFE_NO_PAD
        .decode(token)
        .map_err(|_| DomainError::invalid_argument("the continuation token is invalid"))
}

impl Objects {
    /// Lists one page of objects, in the byte order of their keys. A truncated page is never empty, so its last name can serve as a
    /// cursor.
    #[boxed]
    pub async fn list(&self, bucket: &Bucket, list: ListRequest) -> DomainResult<Listing<ObjectEntry>> {
        let query = Query::new(list.prefix, list.delimiter);
        let from = match &list.start {
            ListStart::Beginning => Some(Vec::new()),
            ListStart::After(name) => query.position_after(name),
            ListStart::Token(token) => Some(position_of(token)?),
        };
        self.list_from(bucket, &query, from, list.max, |row: ObjectRow| match row.state {
            ObjectState::Live(version) => Some(ObjectEntry { key: row.key, version: *version }),
            ObjectState::Tombstone => None,
        })
        .await
    }

    /// Lists one page of open uploads, ordered by key and then by upload id.
    #[boxed]
    pub async fn list_uploads(
        &self,
        bucket: &Bucket,
        list: ListUploads,
    ) -> DomainResult<Listing<UploadEntry>> {
        let query = Query::new(list.prefix, list.delimiter);
        let from = match &list.start {
            UploadStart::Beginning => Some(Vec::new()),
            UploadStart::AfterKey(key) => query.position_after(key),
            UploadStart::After(key, _) if query.group_of(key).is_some() => query.position_after(key),
            UploadStart::After(key, upload) => Some(successor(UploadRow::sort_key_of(key, upload))),
        };
        self.list_from(bucket, &query, from, list.max, |row: UploadRow| upload_entry(&row)).await
    }

    async fn list_from<R: ListedRow, T>(
        &self,
        bucket: &Bucket,
        query: &Query,
        from: Option<Vec<u8>>,
        max: usize,
        to_entry: impl Fn(R) -> Option<T>,
    ) -> DomainResult<Listing<T>> {
        let max = max.min(MAX_LIST_PAGE);
        let mut out = Listing { entries: Vec::new(), next: None };
        let Some(from) = from.filter(|_| max > 0) else { return Ok(out) };
        let from = from.max(sort_key::prefix(query.prefix.as_bytes()));
        let mut cursors: Vec<Cursor<R>> = Shard::all(&bucket.row)
            .map(|shard| Cursor {
                partition_key: shard.partition_key(),
                from: from.clone(),
                buffer: VecDeque::new(),
                done: false,
                reads: TombstoneReads::new(),
            })
            .collect();
        // The position after the last entry returned, and the last common prefix, which several shards may report.
        let (mut resume_at, mut last_prefix) = (from, None);
        let (mut reads, mut rounds) = (ShardReads::new(cursors.len(), max + 1), 0);
        loop {
            // One extra entry shows whether the listing is truncated. Very small reads are no cheaper, hence the
            // minimum.
            let needed = (max + 1 - out.entries.len()).max(LIST_MIN_READ);
            self.fill(query, Consistency::of(&bucket.row), &mut cursors, reads.next_round(needed)).await?;
            rounds += 1;
            while let Some(cursor) = next_cursor(&mut cursors) {
                let Some((position, item)) = cursor.buffer.pop_front() else { break };
                if matches!(&item, Item::Prefix(prefix) if Some(prefix) == last_prefix.as_ref()) {
                    continue;
                }
                if out.entries.len() == max {
                    out.next = Some(token_of(&resume_at));
                    return Ok(out);
                }
                match item {
                    Item::Row(row) => {
                        resume_at = successor(position);
                        out.entries.extend(to_entry(row).map(Listed::Entry));
                    }
                    Item::Prefix(prefix) => {
                        resume_at = sort_key::after_prefix(&position).unwrap_or(position);
                        last_prefix = Some(prefix.clone());
                        out.entries.push(Listed::Prefix(prefix));
                    }
                }
            }
            if cursors.iter().all(|c| c.done && c.buffer.is_empty()) {
                return Ok(out);
            }
            if rounds >= LIST_MAX_ROUNDS && !out.entries.is_empty() {
                out.next = Some(token_of(&resume_at));
                return Ok(out);
            }
        }
    }

    /// Reads the next page of every unfinished shard whose buffer is empty or low.
    async fn fill<R: ListedRow>(
        &self,
        query: &Query,
        consistency: Consistency,
        cursors: &mut [Cursor<R>],
        round: Round,
    ) -> DomainResult<()> {
        let to_refill: Vec<_> =
            cursors.iter_mut().filter(|c| c.buffer.len() < round.refill_below && !c.done).collect();
        let readers = to_refill.len();
        let pages = to_refill.into_iter().map(|cursor| async move {
            let size = cursor.reads.size(round, &cursor.from, readers);
            let page = self.page(query, consistency, cursor, size).await?;
            cursor.buffer.extend(page.items);
            match page.next {
                Some(next) => cursor.from = next,
                None => cursor.done = true,
            }
            Ok::<_, DomainError>(())
        });
        try_join_all(pages).await?;
        Ok(())
    }

    /// Reads one page of one shard from a quorum, and resolves the disagreements between the replies.
    async fn page<R: ListedRow>(
        &self,
        query: &Query,
        consistency: Consistency,
        cursor: &mut Cursor<R>,
        size: ReadSize,
    ) -> DomainResult<Page<R>> {
        let (partition_key, from) = (&cursor.partition_key[..], &cursor.from[..]);
        let tombstones = consistency == Consistency::Monotonic;
        let request = ListKeys { tombstones, ..query.request::<R>(partition_key, from, size) };
        let replies = self.rows.store.list_keys(request).await?;
        let Merged { range, groups, rolled_up } =
            merge_pages::<R>(&self.rows, query, consistency, (from, size), &replies)?;
        cursor.reads.record(from, &range, rolled_up)?;
        let MergedRange { mut rows, next: mut bound, .. } = range;
        self.rows.confirm(consistency, partition_key, &mut rows, &replies).await?;
        let uncertain =
            groups.values().filter(|verdict| **verdict == Verdict::Uncertain).count().min(FAN_OUT);
        let mut probes = Vec::with_capacity(groups.len());
        for (prefix, verdict) in groups {
            probes.push(async move {
                let live = verdict == Verdict::Live
                    || self.any_live::<R>(consistency, partition_key, &prefix, from, uncertain).await?;
                Ok::<_, DomainError>((prefix, live))
            });
        }
        let decided = all(probes).await?;
        let mut items: Vec<(Vec<u8>, Item<R>)> = rows
            .into_iter()
            .filter(|(_, merged)| merged.row.is_listed())
            .map(|(at, merged)| (at, Item::Row(merged.row)))
            .collect();
        for (prefix, live) in decided {
            let at = sort_key::prefix(prefix.as_bytes());
            // If the page ends inside a prefix that is now decided, the next page can skip the rest of that prefix.
            if let (Some(end), Some(after)) = (&bound, sort_key::after_prefix(&at))
                && *end < after
            {
                bound = Some(after);
            }
            if live {
                items.push((at, Item::Prefix(prefix)));
            }
        }
        items.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(Page { items, next: bound })
    }

    /// Whether a quorum's merged rows include a live one under `prefix`, at or after `from`. `readers` such probes run at once.
    async fn any_live<R: ListedRow>(
        &self,
        consistency: Consistency,
        partition_key: &[u8],
        prefix: &str,
        from: &[u8],
        readers: usize,
    ) -> DomainResult<bool> {
        let query = Query { prefix: prefix.to_owned(), delimiter: None };
        let mut from = sort_key::prefix(prefix.as_bytes()).max(from.to_vec());
        let (mut round, mut reads) = (Round { limit: 16, refill_below: 1 }, TombstoneReads::new());
        loop {
            let size = reads.size(round, &from, readers);
            let replies = self.rows.store.list_keys(query.request::<R>(partition_key, &from, size)).await?;
            let range = merge_pages::<R>(&self.rows, &query, consistency, (&from, size), &replies)?.range;
            reads.record(&from, &range, 0)?;
            let MergedRange { mut rows, next: bound, .. } = range;
            // One live row is enough, so the rows after it need not be confirmed.
            let resume_at =
                rows.iter().find(|(_, merged)| merged.row.is_listed()).map(|(at, _)| successor(at.clone()));
            if let Some(resume_at) = &resume_at {
                rows.split_off(resume_at);
            }
            self.rows.confirm(consistency, partition_key, &mut rows, &replies).await?;
            if rows.values().any(|merged| merged.row.is_listed()) {
                return Ok(true);
            }
            match resume_at.or(bound) {
                Some(next) => from = next,
                None => return Ok(false),
            }
            round.limit = (round.limit * 8).min(MAX_LIST_PAGE);
        }
    }
}

/// The shard whose next item sorts first. `None` if all are exhausted, or if one must be refilled before that can be
/// decided.
fn next_cursor<R>(cursors: &mut [Cursor<R>]) -> Option<&mut Cursor<R>> {
    if cursors.iter().any(|c| c.buffer.is_empty() && !c.done) {
        return None;
    }
    fn at<R>(cursor: &Cursor<R>) -> Option<&[u8]> {
        cursor.buffer.front().map(|(position, _)| position.as_slice())
    }
    cursors.iter_mut().filter(|c| !c.buffer.is_empty()).min_by(|a, b| at(a).cmp(&at(b)))
}

pub(crate) fn upload_entry(row: &UploadRow) -> Option<UploadEntry> {
    match &row.state {
        UploadState::Open { checksum, metadata, class } => Some(UploadEntry {
            key: row.key.clone(),
            upload: row.upload,
            created_ms: row.created_ms,
            checksum: checksums::of_upload(*checksum, metadata),
            initiator: metadata.initiator(),
            class: *class,
        }),
        UploadState::Closed => None,
    }
}
