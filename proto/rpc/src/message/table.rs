//! The RPC messages that write, read, list and count the rows of metadata tables. A row's *detail* holds its large fields, which range reads and
//! listings omit.

use super::message;
use hayloft_common::cas::Evidence;
use hayloft_common::codec::CodecError;
use hayloft_common::crypt::{Keys, Rejection};
use hayloft_common::hash::Hash;
use hayloft_common::schema::feed::Watermarks;
use hayloft_common::schema::{TableId, control_partition_key, sort_key};
use hayloft_common::sealing::{End, Opener, RejectedRow, Requested, seal_row};
use hayloft_common::stamp::Stamp;
use serde::{Deserialize, Serialize, Serializer};

/// An encoded row (`common::codec::encode`) of a table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowBytes {
    pub table: TableId,
    #[serde(with = "serde_bytes")]
    pub bytes: Vec<u8>,
}

/// What a node does with a row that is not newer than its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteMode {
    /// A client's write: reply `Outdated` and change nothing (`common/docs/design.md`, "Consistency").
    Put,
    /// Merge the row into the stored one. Used by anti-entropy and read repair.
    Merge,
}

/// Writes rows in one local transaction, durably, in the order given.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRows {
    pub mode: WriteMode,
    pub rows: Vec<RowBytes>,
    /// Rows of the change feed, which are stored if and only if `rows` are.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub events: Vec<RowBytes>,
}

impl WriteRows {
    /// Identifies the write. Row encryption is deterministic, so each message that carries it gives the same digest.
    pub fn digest(&self) -> Hash {
        Hash::of(&super::encode(self))
    }

    /// A write without events.
    pub fn new(mode: WriteMode, rows: Vec<RowBytes>) -> Self {
        Self { mode, rows, events: Vec::new() }
    }
}

/// Asks whether the node would admit a write of `bytes` that has these `rows`. It fails as that write would, and stores nothing. The reply is
/// how many bytes of new data the node still accepts. Nodes before 0.6 do not support this message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckSpace {
    pub rows: Vec<RowBytes>,
    pub bytes: u64,
}

/// The result of writing one row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowOutcome {
    /// The stored row includes this write, and is durable.
    Written,
    /// Mode `Put`: the stored row is newer, and a retry must exceed this stamp. None of the request's rows is written.
    Outdated(Stamp),
    /// Mode `Put`, K2V items: the stored row would become too large. Then none of the request's rows is written.
    TooLarge,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRowsReply {
    /// One for each row, in order.
    pub outcomes: Vec<RowOutcome>,
    /// The watermarks of the shard's change feed, if a gateway wrote objects or events.
    #[serde(default, skip_serializing_if = "Watermarks::is_zero")]
    pub feed: Watermarks,
}

/// One row with its detail.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRow {
    pub table: TableId,
    #[serde(with = "serde_bytes")]
    pub partition_key: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub sort_key: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRowReply {
    /// The encoded row, tombstones included; `None` if there never was one.
    pub row: Option<serde_bytes::ByteBuf>,
    /// Only for a row of the object table. Nodes up to 0.4 send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evidence: Option<Evidence>,
}

/// Rows of one partition key in order of their sort keys, tombstones included, without details.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRange {
    pub table: TableId,
    #[serde(with = "serde_bytes")]
    pub partition_key: Vec<u8>,
    /// First sort key, included.
    #[serde(with = "serde_bytes")]
    pub from: Vec<u8>,
    /// End, excluded; `None` for the end of the partition key.
    pub to: Option<serde_bytes::ByteBuf>,
    /// The maximum number of rows. The node may return fewer, with `next`.
    pub limit: u32,
    /// The maximum number of tombstones that the node may omit and report as [`OmittedRun`]s.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub omit: u32,
}

/// The highest `omit` that a node honours. It bounds the time that one request scans.
pub const MAX_OMITTED: u32 = 1 << 19;

/// Consecutive tombstones that a page leaves out; live rows may lie between them. Replicas with the same tombstones report the same runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OmittedRun {
    /// The sort key of the run's last tombstone.
    #[serde(with = "serde_bytes")]
    pub last: Vec<u8>,
    /// The sum of their row hashes.
    #[serde(with = "serde_bytes")]
    pub digest: [u8; 16],
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u32) -> bool {
    *number == 0
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ReadRangeReply {
    pub rows: Vec<serde_bytes::ByteBuf>,
    /// The sort key at which the next page starts; `None` when the range is exhausted.
    pub next: Option<serde_bytes::ByteBuf>,
    /// The runs of tombstones left out of `rows`. The page's first row is never omitted. Neither is an object's tombstone, if the page has a live
    /// version of that object.
    #[serde(default)]
    pub omitted: Vec<OmittedRun>,
    /// As [`ReadRowReply::evidence`], for each row in order.
    #[serde(default)]
    pub evidence: Vec<Evidence>,
}

/// As [`ReadRange`] of object rows, for a listing of versions by folder. A *folder* is a common prefix, as in [`ListKeys`]. Once the node has
/// returned a version in a folder, it skips the rest of that folder. Nodes before 0.6 do not support this message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadFolders {
    pub range: ReadRange,
    pub prefix: String,
    pub delimiter: String,
}

/// The fields of a [`ReadRangeReply`], and where rows are missing from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadFoldersReply {
    pub rows: Vec<serde_bytes::ByteBuf>,
    pub next: Option<serde_bytes::ByteBuf>,
    pub omitted: Vec<OmittedRun>,
    pub evidence: Vec<Evidence>,
    /// The indexes of the rows after which the rest of their folder was skipped.
    pub skips: Vec<u32>,
}

impl ReadFoldersReply {
    pub fn new(ReadRangeReply { rows, next, omitted, evidence }: ReadRangeReply, skips: Vec<u32>) -> Self {
        Self { rows, next, omitted, evidence, skips }
    }

    pub fn into_range(self) -> ReadRangeReply {
        let Self { rows, next, omitted, evidence, .. } = self;
        ReadRangeReply { rows, next, omitted, evidence }
    }
}

/// Lists a page of keys, for tables whose sort key begins with an escaped object key (object, upload). The node groups keys that contain the
/// delimiter into common prefixes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListKeys {
    pub table: TableId,
    #[serde(with = "serde_bytes")]
    pub partition_key: Vec<u8>,
    /// Only keys with this prefix are listed. The prefix is not escaped.
    pub prefix: String,
    /// The delimiter for common prefixes. It must not be an empty string.
    pub delimiter: Option<String>,
    /// First sort key, included (escaped form); empty for the beginning.
    #[serde(with = "serde_bytes")]
    pub from: Vec<u8>,
    /// The maximum number of entries.
    pub limit: u32,
    /// Also return the tombstones that precede the first live row of each common prefix, or all its tombstones if it has no live row.
    /// They show the caller why this node omits a prefix. A tombstone that may be undecided is returned in any case.
    #[serde(default)]
    pub tombstones: bool,
    /// As [`ReadRange::omit`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub omit: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListEntry {
    /// A row without its detail; may be a tombstone, which wins over a live row of another node.
    Row(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A common prefix (not escaped; it ends with the delimiter) with at least one live key on this node. `witness` is the first such row,
    /// without its detail.
    Prefix {
        prefix: String,
        #[serde(with = "serde_bytes")]
        witness: Vec<u8>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ListKeysReply {
    /// In order.
    pub entries: Vec<ListEntry>,
    /// The sort key at which the next page starts; this page is complete below it. `None` on the last page.
    pub next: Option<serde_bytes::ByteBuf>,
    #[serde(default)]
    pub omitted: Vec<OmittedRun>,
    /// As [`ReadRowReply::evidence`], for each row in order.
    #[serde(default)]
    pub evidence: Vec<Evidence>,
}

impl Serialize for ReadRangeReply {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize_page((&self.rows, &self.next, &self.omitted, &self.evidence), serializer)
    }
}

impl Serialize for ListKeysReply {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serialize_page((&self.entries, &self.next, &self.omitted, &self.evidence), serializer)
    }
}

/// Fields are positional, so an empty one may be left out only if all later ones are.
fn serialize_page<S: Serializer>(
    fields: (impl Serialize, impl Serialize, &[OmittedRun], &[Evidence]),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match fields {
        (rows, next, [], []) => (rows, next).serialize(serializer),
        (rows, next, omitted, []) => (rows, next, omitted).serialize(serializer),
        fields => fields.serialize(serializer),
    }
}

/// A node's counters for one index shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexCounters {
    pub objects: u64,
    pub bytes: u64,
    pub uploads: u64,
    pub parts: u64,
    pub part_bytes: u64,
}

/// Sums one page of the versions in an index shard that Object Lock protects at `now_ms`. Nodes up to 0.4 do not support this message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountLocked {
    #[serde(with = "serde_bytes")]
    pub partition_key: Vec<u8>,
    /// The first sort key.
    #[serde(with = "serde_bytes")]
    pub from: Vec<u8>,
    pub now_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountLockedReply {
    pub bytes: u64,
    /// The sort key at which the next page starts. `None` on the last page.
    pub next: Option<serde_bytes::ByteBuf>,
    /// A version of this page has `COMPLIANCE` retention, which may have expired.
    pub has_compliance: bool,
}

/// Counts the current objects under each prefix in an index shard. Nodes before 0.6 do not support this message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountKeys {
    #[serde(with = "serde_bytes")]
    pub partition_key: Vec<u8>,
    pub prefixes: Vec<String>,
}

/// The most rows that one [`CountKeys`] scans. Its reply leaves out the prefixes that it has not finished by then.
pub const MAX_COUNTED: usize = 1 << 20;

/// The counters of one index shard of a bucket (its partition key in the object table).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadCounters {
    #[serde(with = "serde_bytes")]
    pub partition_key: Vec<u8>,
}

pub(super) fn seal_rows(keys: &Keys, rows: &[RowBytes]) -> Result<Vec<RowBytes>, CodecError> {
    let seal =
        |row: &RowBytes| Ok(RowBytes { table: row.table, bytes: seal_row(keys, row.table, &row.bytes)? });
    rows.iter().map(seal).collect()
}

pub(super) fn seal_write(write: &WriteRows, keys: &Keys) -> Result<Option<WriteRows>, CodecError> {
    let WriteRows { mode, rows, events } = write;
    Ok(Some(WriteRows { mode: *mode, rows: seal_rows(keys, rows)?, events: seal_rows(keys, events)? }))
}

fn seal_check(check: &CheckSpace, keys: &Keys) -> Result<Option<CheckSpace>, CodecError> {
    let rows = seal_rows(keys, &check.rows)?;
    let size = |rows: &[RowBytes]| rows.iter().map(|row| row.bytes.len() as u64).sum::<u64>();
    let bytes = check.bytes.saturating_add(size(&rows).saturating_sub(size(&check.rows)));
    Ok(Some(CheckSpace { rows, bytes }))
}

pub(super) fn requested_row(read: &ReadRow) -> Requested<'_> {
    Requested::row(read.table, &read.partition_key, &read.sort_key)
}

fn open_read(read: &ReadRow, reply: &mut ReadRowReply, opener: &mut Opener<'_>) -> Result<(), RejectedRow> {
    reply.row.iter_mut().try_for_each(|row| opener.open(&requested_row(read), row))
}

/// Decrypts a page. Listings of access keys, buckets or tokens skip rejected rows: omitting one grants no access, while failing would let one
/// forged row hide all others permanently. Data listings fail instead, because clients delete what is missing from a listing.
fn open_range(
    read: &ReadRange,
    reply: &mut ReadRangeReply,
    opener: &mut Opener<'_>,
) -> Result<(), RejectedRow> {
    open_rows(read, &mut reply.rows, opener)
}

fn open_folders(
    read: &ReadFolders,
    reply: &mut ReadFoldersReply,
    opener: &mut Opener<'_>,
) -> Result<(), RejectedRow> {
    open_rows(&read.range, &mut reply.rows, opener)
}

fn open_rows(
    read: &ReadRange,
    rows: &mut Vec<serde_bytes::ByteBuf>,
    opener: &mut Opener<'_>,
) -> Result<(), RejectedRow> {
    let to = read.to.as_ref().map_or(End::Unbounded, |to| End::Before(to));
    let partition_key = Some(&read.partition_key[..]);
    let requested = Requested { table: read.table, partition_key, from: &read.from, to, with_detail: false };
    if read.partition_key == control_partition_key(read.table) {
        rows.retain_mut(|row| opener.open_or_skip(&requested, row));
        return Ok(());
    }
    rows.iter_mut().try_for_each(|row| opener.open(&requested, row))
}

fn open_list(list: &ListKeys, reply: &mut ListKeysReply, opener: &mut Opener<'_>) -> Result<(), RejectedRow> {
    let open_under = |prefix: &str, row: &mut Vec<u8>| {
        let from = sort_key::prefix(prefix.as_bytes());
        let end = sort_key::after_prefix(&from);
        let (partition_key, to) =
            (Some(&list.partition_key[..]), end.as_deref().map_or(End::Unbounded, End::Before));
        opener.open(&Requested { table: list.table, partition_key, from: &from, to, with_detail: false }, row)
    };
    reply.entries.iter_mut().try_for_each(|entry| match entry {
        ListEntry::Row(row) => open_under(&list.prefix, row),
        ListEntry::Prefix { prefix, witness } if prefix.starts_with(&list.prefix) => {
            open_under(prefix, witness)
        }
        ListEntry::Prefix { .. } => Err(RejectedRow::new(
            list.table,
            &list.partition_key,
            &sort_key::encode(list.prefix.as_bytes()),
            Rejection::Misplaced,
        )),
    })
}

message!(WriteRows => WriteRowsReply, 1, Small, epoch: true, from: Layout, seal: seal_write);
message!(CheckSpace => u64, 240, Small, epoch: true, from: Gateways, seal: seal_check);
message!(ReadRow => ReadRowReply, 2, Small, epoch: true, from: Layout, open: open_read, confirm: |_| true);
message!(ReadRange => ReadRangeReply, 3, Small, epoch: true, from: Layout, open: open_range, confirm: |_| true);
message!(ListKeys => ListKeysReply, 4, Small, epoch: true, from: Gateways, open: open_list, confirm: |_| true);
message!(ReadFolders => ReadFoldersReply, 243, Small, epoch: true, from: Gateways, open: open_folders, confirm: |_| true);
message!(ReadCounters => IndexCounters, 5, Small, epoch: true, from: Gateways);
message!(CountKeys => Vec<u64>, 242, Small, epoch: true, from: Gateways);
message!(CountLocked => CountLockedReply, 121, Small, epoch: true, from: Gateways);
