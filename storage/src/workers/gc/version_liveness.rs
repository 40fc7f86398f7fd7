//! Decides, in batches, whether versions are garbage by reading the rows that refer to them.
//!
//! The two checks treat an unresponsive node differently:
//!
//! - [`superseded`] is for a version that this node saw replaced. A read quorum and the local row determine the current state. Before
//!   the version is declared garbage, its replacement is written to a write quorum, so that a late copy of the old row cannot win
//!   again. The row is read with the protocol of conditional writes (`proto::quorum::cas::read_linearizable`), because such a write could otherwise find the
//!   old version on some node and rewrite it with a higher stamp than its replacement.
//! - [`committed`] is for a version of which only references were seen. It counts as abandoned only if *every* replica of the deciding
//!   row replies that it does not have the version. A commit that timed out may have reached a single node, from which it would spread.

use super::replicas::{call_all, members};
use crate::node::Node;
use crate::workers::WorkerError;
use crate::workers::support::pull;
use futures::stream::{self, StreamExt as _};
use hayloft_common::cas::{CasRow, supports_cas};
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::VersionId;
use hayloft_common::schema::{BlockOwner, ObjectRow, ObjectVersion, PartRow, Row, RowError, TableId};
use hayloft_common::stamp::HybridClock;
use hayloft_common::times::REPAIR_MAX_AGE;
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::sync::{MAX_READ_HEADS, ReadHeads};
use hayloft_proto_rpc::message::table::{ReadRow, RowBytes, WriteMode, WriteRows, WriteRowsReply};
use hayloft_proto_rpc::quorum::cas;
use hayloft_proto_rpc::quorum::{self, Verdict};
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Requests in flight at once.
const PARALLEL: usize = 16;

/// A version to check: the ID that its block references carry, and the object or part whose row decides whether it is live.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Subject {
    pub(crate) version: VersionId,
    pub(crate) owner: BlockOwner,
}

/// The state of a version that some node saw replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Liveness {
    /// It is the current version.
    Live,
    /// It can never become current again.
    Dead,
    /// Too few nodes answered.
    Unknown,
}

/// The commit state of a version that has references.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Commit {
    /// It is the current version.
    Committed,
    /// No node has it.
    Abandoned,
    /// Only some replicas have it, so their rows have yet to converge.
    Unsettled,
    /// Not all nodes answered.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RowAddress {
    table: TableId,
    partition_key: Vec<u8>,
    sort_key: Vec<u8>,
}

impl RowAddress {
    fn of(Subject { version, owner }: &Subject) -> Self {
        let (table, sort_key) = owner.row(*version);
        Self { table, partition_key: owner.partition_key(), sort_key }
    }

    fn hash(&self) -> Hash {
        Hash::of(&self.partition_key)
    }

    fn read(&self) -> ReadRow {
        let Self { table, partition_key, sort_key } = self.clone();
        ReadRow { table, partition_key, sort_key }
    }
}

/// A row that holds one version. Replacing a version's blocks gives it a new identity for garbage collection.
trait Versioned: Row {
    fn version(&self) -> Option<VersionId>;
}

impl Versioned for ObjectRow {
    fn version(&self) -> Option<VersionId> {
        self.live().map(ObjectVersion::blocks_id)
    }
}

impl Versioned for PartRow {
    fn version(&self) -> Option<VersionId> {
        self.live().map(|version| version.id)
    }
}

/// The merged view of several replicas' copies of one row.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RowSummary {
    /// The version of the merged row.
    version: Option<VersionId>,
    /// The versions found in any of the copies.
    held: BTreeSet<VersionId>,
    /// Whether the copies differ.
    differ: bool,
}

fn summarize(table: TableId, rows: &[Option<Vec<u8>>]) -> Result<RowSummary, RowError> {
    match table {
        TableId::Part => summarize_rows::<PartRow>(rows),
        _ => summarize_rows::<ObjectRow>(rows),
    }
}

fn summarize_rows<R: Versioned>(rows: &[Option<Vec<u8>>]) -> Result<RowSummary, RowError> {
    let copies = decode_copies::<R>(rows)?;
    let held = copies.iter().filter_map(R::version).collect();
    let version = merge_copies(copies).as_ref().and_then(R::version);
    Ok(RowSummary { version, held, differ: rows.windows(2).any(|pair| pair[0] != pair[1]) })
}

fn decode_copies<R: Row>(rows: &[Option<Vec<u8>>]) -> Result<Vec<R>, RowError> {
    rows.iter().flatten().map(|bytes| Ok(codec::decode(bytes)?)).collect()
}

/// Merges the replicas' copies of one row.
pub(crate) fn merge_copies<R: Row>(copies: Vec<R>) -> Option<R> {
    copies.into_iter().reduce(|mut merged, copy| {
        merged.merge(&copy);
        merged
    })
}

/// Each replica's copy of each row's *head*: the row without its user metadata, inline data or block list.
type Heads = BTreeMap<RowAddress, Vec<Option<Vec<u8>>>>;

/// Groups row addresses into [`ReadHeads`] requests.
fn head_requests(addresses: impl IntoIterator<Item = RowAddress>) -> Vec<ReadHeads> {
    let mut groups: BTreeMap<(TableId, Vec<u8>), Vec<ByteBuf>> = BTreeMap::new();
    for address in addresses {
        groups
            .entry((address.table, address.partition_key))
            .or_default()
            .push(ByteBuf::from(address.sort_key));
    }
    let mut requests = Vec::new();
    for ((table, partition_key), keys) in groups {
        for chunk in keys.chunks(MAX_READ_HEADS) {
            let sort_keys = chunk.to_vec();
            requests.push(ReadHeads { table, partition_key: partition_key.clone(), sort_keys });
        }
    }
    requests
}

/// Groups the replies to one request by row.
fn by_row(request: &ReadHeads, replies: Vec<Vec<Option<ByteBuf>>>) -> Heads {
    let mut heads = Heads::new();
    for (index, sort_key) in request.sort_keys.iter().enumerate() {
        let address = RowAddress {
            table: request.table,
            partition_key: request.partition_key.clone(),
            sort_key: sort_key.to_vec(),
        };
        let row = |reply: &Vec<Option<ByteBuf>>| reply.get(index).cloned().flatten().map(ByteBuf::into_vec);
        heads.insert(address, replies.iter().map(row).collect());
    }
    heads
}

/// Reads the rows from a read quorum. Rows without a quorum are left out; the last error is returned too.
async fn quorum_heads(node: &Arc<Node>, addresses: BTreeSet<RowAddress>) -> (Heads, Option<WorkerError>) {
    let requests = head_requests(addresses).into_iter().map(|request| async move {
        let placement = Hash::of(&request.partition_key);
        let replies = quorum::read(&node.control.cluster, placement, request.clone()).await;
        (request, replies)
    });
    let responses: Vec<_> = stream::iter(requests.collect::<Vec<_>>()).buffered(PARALLEL).collect().await;
    let (mut heads, mut failed) = (Heads::new(), None);
    for (request, replies) in responses {
        match replies {
            Ok(replies) => {
                let rows = replies.into_iter().map(|(_, reply)| reply.rows).collect();
                heads.extend(by_row(&request, rows));
            }
            Err(error) => failed = Some(WorkerError::other(error)),
        }
    }
    (heads, failed)
}

/// Reads the rows from every node that takes their writes. A row is left out if any of them did not answer.
async fn all_heads(node: &Arc<Node>, addresses: BTreeSet<RowAddress>) -> (Heads, Option<WorkerError>) {
    let layout = node.control.cluster.layout();
    let requests = head_requests(addresses).into_iter().map(|request| {
        let layout = layout.clone();
        async move {
            let nodes = members(&layout, layout.partition_of_key(&request.partition_key));
            let replies = call_all(node, layout.epoch, &nodes, &request).await;
            (request, replies)
        }
    });
    let responses: Vec<_> = stream::iter(requests.collect::<Vec<_>>()).buffered(PARALLEL).collect().await;
    let (mut heads, mut failed) = (Heads::new(), None);
    for (request, replies) in responses {
        match replies {
            Ok(replies) => {
                heads.extend(by_row(&request, replies.into_iter().map(|reply| reply.rows).collect()));
            }
            Err(error) => failed = Some(error.into()),
        }
    }
    (heads, failed)
}

/// Adds this node's own rows to those of others.
async fn with_local_rows(node: &Arc<Node>, mut heads: Heads) -> Result<Heads, WorkerError> {
    let tables = node.rows.plane()?.tables;
    pull::read_blocking(node, move |node| {
        let (view, layout) = (node.rows.engine.snapshot(), node.control.cluster.layout());
        for (address, rows) in &mut heads {
            if node.control.is_member(layout.partition_of(&address.hash())) {
                rows.push(tables.read_short(&*view, &address.read())?);
            }
        }
        Ok(heads)
    })
    .await
}

/// Returns the liveness of each version that this node saw replaced, in order, and the last error.
pub(super) async fn superseded(
    node: &Arc<Node>,
    subjects: &[Subject],
) -> Result<(Vec<Liveness>, Option<WorkerError>), WorkerError> {
    let addresses: BTreeSet<RowAddress> = subjects.iter().map(RowAddress::of).collect();
    let (heads, mut failed) = quorum_heads(node, addresses).await;
    let heads = with_local_rows(node, heads).await?;
    let mut states = vec![Liveness::Unknown; subjects.len()];
    let mut unsettled: BTreeMap<(RowAddress, bool), Vec<usize>> = BTreeMap::new();
    for (index, subject) in subjects.iter().enumerate() {
        let address = RowAddress::of(subject);
        let Some(rows) = heads.get(&address) else { continue };
        match summarize(address.table, rows) {
            Ok(summary) if summary.version == Some(subject.version) => states[index] = Liveness::Live,
            Ok(summary) if !summary.differ && !supports_cas(address.table) => states[index] = Liveness::Dead,
            Ok(summary) => unsettled.entry((address, summary.differ)).or_default().push(index),
            Err(error) => failed = Some(WorkerError::other(error)),
        }
    }
    let settled = unsettled.into_iter().map(|((address, differ), indexes)| async move {
        let version = settle(node, &address, differ).await;
        (indexes, version)
    });
    let settled: Vec<_> = stream::iter(settled.collect::<Vec<_>>()).buffered(PARALLEL).collect().await;
    for (indexes, version) in settled {
        match version {
            Ok(version) => {
                for index in indexes {
                    let is_live = version == Some(subjects[index].version);
                    states[index] = if is_live { Liveness::Live } else { Liveness::Dead };
                }
            }
            Err(error) => failed = Some(error),
        }
    }
    Ok((states, failed))
}

/// Reads the row's current version from a read quorum and this node, and makes it durable on a write quorum. `differ` says that an earlier read
/// found differing copies.
async fn settle(
    node: &Arc<Node>,
    address: &RowAddress,
    differ: bool,
) -> Result<Option<VersionId>, WorkerError> {
    let mut version = None;
    if differ {
        let rows =
            read_and_write_back(node, address.table, &address.partition_key, &address.sort_key).await?;
        let summary = summarize(address.table, std::slice::from_ref(&rows));
        version = summary.map_err(WorkerError::other)?.version;
    }
    if !supports_cas(address.table) {
        return Ok(version);
    }
    let clock = HybridClock::new(node.env.clone());
    let row = cas::read_linearizable(&node.control.cluster, &clock, address.read()).await;
    match row.map_err(WorkerError::other)? {
        Some(CasRow::Object(row)) => Ok(row.version()),
        _ => Ok(None),
    }
}

/// Reads a row from a read quorum and this node. If the copies differ, the merge is first written to a write quorum.
pub(super) async fn read_and_write_back(
    node: &Arc<Node>,
    table: TableId,
    partition_key: &[u8],
    sort_key: &[u8],
) -> Result<Option<Vec<u8>>, WorkerError> {
    // Both clocks are read, because a suspend may advance only one.
    let (began, began_ms) = (node.env.now(), node.env.wall_millis());
    let request = ReadRow { table, partition_key: partition_key.to_vec(), sort_key: sort_key.to_vec() };
    let placement = Hash::of(partition_key);
    let replies =
        quorum::read(&node.control.cluster, placement, request.clone()).await.map_err(WorkerError::other)?;
    let mut rows: Vec<Option<Vec<u8>>> =
        replies.into_iter().map(|(_, reply)| reply.row.map(ByteBuf::into_vec)).collect();
    let tables = node.rows.plane()?.tables;
    let own = pull::read_blocking(node, move |node| {
        let is_member = node.control.is_member(node.control.cluster.layout().partition_of(&placement));
        let row = tables.read_row(&*node.rows.engine.snapshot(), &request)?;
        Ok(is_member.then_some(row))
    })
    .await?;
    rows.extend(own);
    let (merged, differ) = merge_rows(table, &rows)?;
    if let Some(row) = merged.as_ref().filter(|_| differ) {
        let wall_age = Duration::from_millis(node.env.wall_millis().saturating_sub(began_ms));
        if node.env.now().saturating_sub(began).max(wall_age) > REPAIR_MAX_AGE {
            return Err(RpcError::Timeout.into());
        }
        let row = RowBytes { table, bytes: row.clone() };
        write_merge(node, placement, vec![row]).await?;
    }
    Ok(merged)
}

fn merge_rows(table: TableId, rows: &[Option<Vec<u8>>]) -> Result<(Option<Vec<u8>>, bool), WorkerError> {
    fn merge<R: Row>(rows: &[Option<Vec<u8>>]) -> Result<Option<Vec<u8>>, RowError> {
        Ok(merge_copies(decode_copies::<R>(rows)?).as_ref().map(codec::encode))
    }
    let merged = crate::tables::with_row!(table, R => merge::<R>(rows));
    let differ = rows.windows(2).any(|pair| pair[0] != pair[1]);
    Ok((merged.map_err(WorkerError::other)?, differ))
}

/// For versions that have references: the commit state of each, in order, and the last error.
pub(super) async fn committed(
    node: &Arc<Node>,
    subjects: &[Subject],
) -> Result<(Vec<Commit>, Option<WorkerError>), WorkerError> {
    let addresses: BTreeSet<RowAddress> = subjects.iter().map(RowAddress::of).collect();
    let (heads, mut failed) = quorum_heads(node, addresses).await;
    let mut commits = vec![Commit::Unknown; subjects.len()];
    let mut unconfirmed = Vec::new();
    for (index, subject) in subjects.iter().enumerate() {
        let address = RowAddress::of(subject);
        let Some(rows) = heads.get(&address) else { continue };
        match summarize(address.table, rows) {
            Ok(summary) if summary.version == Some(subject.version) && !summary.differ => {
                commits[index] = Commit::Committed;
            }
            Ok(summary) if summary.held.contains(&subject.version) => commits[index] = Commit::Unsettled,
            Ok(_) => unconfirmed.push(index),
            Err(error) => failed = Some(WorkerError::other(error)),
        }
    }
    let addresses: BTreeSet<RowAddress> =
        unconfirmed.iter().map(|index| RowAddress::of(&subjects[*index])).collect();
    let (heads, error) = all_heads(node, addresses).await;
    failed = error.or(failed);
    for index in unconfirmed {
        let address = RowAddress::of(&subjects[index]);
        let Some(rows) = heads.get(&address) else { continue };
        match summarize(address.table, rows) {
            Ok(summary) if summary.held.contains(&subjects[index].version) => {
                commits[index] = Commit::Unsettled;
            }
            Ok(_) => commits[index] = Commit::Abandoned,
            Err(error) => failed = Some(WorkerError::other(error)),
        }
    }
    Ok((commits, failed))
}

/// Merges rows of one partition on a write quorum.
pub(crate) async fn write_merge(
    node: &Arc<Node>,
    placement: Hash,
    rows: Vec<RowBytes>,
) -> Result<(), WorkerError> {
    let write = WriteRows::new(WriteMode::Merge, rows);
    let accept = |_: &WriteRowsReply| Verdict::Accept;
    quorum::write(&node.control.cluster, placement, write, bytes::Bytes::new(), accept)
        .await
        .map_err(WorkerError::other)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::live_version;
    use hayloft_common::id::BucketId;
    use hayloft_common::schema::{ObjectMetadata, ObjectState};
    use hayloft_common::stamp::Stamp;

    #[expect(clippy::unnecessary_wraps, reason = "the type of a row in a reply")]
    fn row(micros: u64, version: Option<u8>) -> Option<Vec<u8>> {
        let live = |id| live_version(VersionId([id; 16]), "", ObjectMetadata::default());
        let (stamp, state) = (Stamp { micros, writer: 1 }, version.map_or(ObjectState::Tombstone, live));
        Some(codec::encode(&ObjectRow::current(BucketId([1; 16]), 0, "k".into(), stamp, state)))
    }

    #[test]
    fn summary_picks_the_newest_version_and_lists_all() {
        let summary = summarize(TableId::Object, &[row(1, Some(1)), row(2, Some(2)), None]).unwrap();
        assert_eq!((summary.version, summary.differ), (Some(VersionId([2; 16])), true));
        assert_eq!(summary.held, BTreeSet::from([VersionId([1; 16]), VersionId([2; 16])]));
        let summary = summarize(TableId::Object, &[row(3, None), row(2, Some(2))]).unwrap();
        assert_eq!((summary.version, summary.differ), (None, true));
        let summary = summarize(TableId::Object, &[None, None]).unwrap();
        assert_eq!((summary.version, summary.differ), (None, false));
        assert!(summarize(TableId::Object, &[Some(vec![9])]).is_err());
    }

    #[test]
    fn requests_are_grouped_by_partition_key_and_replies_by_row() {
        let owner = |shard: u16, key: usize| Subject {
            version: VersionId([1; 16]),
            owner: BlockOwner::Object { bucket: BucketId([1; 16]), shard, key: format!("{key:05}") },
        };
        let addresses: Vec<RowAddress> = (0..501).map(|key| RowAddress::of(&owner(0, key))).collect();
        let requests = head_requests(addresses.iter().cloned().chain([RowAddress::of(&owner(1, 0))]));
        assert_eq!(requests.iter().map(|request| request.sort_keys.len()).collect::<Vec<_>>(), [500, 1, 1]);
        let peer_reply = vec![Some(ByteBuf::from(vec![7]))];
        let heads = by_row(&requests[1], vec![peer_reply, vec![]]);
        assert_eq!(heads.get(&addresses[500]), Some(&vec![Some(vec![7]), None]));
    }
}
