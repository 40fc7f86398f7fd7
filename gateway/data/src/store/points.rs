//! Reads the cluster's state at an earlier time from the nodes' recovery points (`common/docs/restore.md`).
//!
//! Each node takes its points at its own times, and any of them may lack acknowledged writes. A partition is therefore read from a read
//! quorum of the newest points that have it, and the replies are merged as usual.

mod deleted;

pub(crate) use deleted::{Deletion, DeletionPage};

use super::StoreError;
use super::error::to_store_error;
use super::read_only::Source;
use super::verify::ExpectedBlock;
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use hayloft_common::crypt::{BlockKey, Keys, Rejection};
use hayloft_common::date::write_iso;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ConsistencyMode, read_quorum};
use hayloft_common::schema::{ManifestRow, TableId, placement_hash_of, placement_hash_of_block};
use hayloft_common::sealing::Opener;
use hayloft_common::times::CALL_DEADLINE;
use hayloft_common::{block, codec};
use hayloft_proto::cluster::Cluster;
use hayloft_proto::error::{RemoteCode, RpcError};
use hayloft_proto::message::Message;
use hayloft_proto::message::k2v::{ReadK2vIndex, ReadK2vIndexReply};
use hayloft_proto::message::point::{AtPoint, NODE_BITS, PointCoverage, ReadPointCoverage, Trigger};
use hayloft_proto::message::recovery::{ReadRecovery, RecoveryPoint, RecoveryStatus};
use hayloft_proto::message::table::{
    ListKeys, ListKeysReply, ReadRange, ReadRangeReply, ReadRow, ReadRowReply,
};
use hayloft_proto::quorum::{self, fetch};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// A node lists its points from memory.
const LIST_DEADLINE: Duration = Duration::from_secs(5);
/// Points of different nodes within this time count as one.
const SAME_TIME_MS: u64 = 60_000;
/// The error with which a gateway measures a node's clock.
const CLOCK_TOLERANCE_MS: u64 = 1000;

/// The point that stands for one node.
struct Chosen {
    node: NodeId,
    id: u64,
    taken_ms: u64,
    /// The node's clock is behind, and it has no point that is certainly from before the requested time.
    may_be_later: bool,
    /// The node takes points, and has run for less than an interval since a daily point replaced this one, if any has.
    is_recent_by_uptime: bool,
    interval_ms: u64,
    coverage: PointCoverage,
}

/// What the reads so far have found.
#[derive(Clone, Default)]
pub struct Findings {
    /// The times of the points that objects and K2V items were read from.
    pub used_ms: BTreeSet<u64>,
    /// Why the result may be older or less complete than it could be.
    pub warnings: BTreeSet<String>,
    pub has_retired_rows: bool,
}

/// The newest point of each node up to some time.
#[derive(Clone)]
pub struct Points {
    cluster: Arc<Cluster>,
    listed: Arc<BTreeMap<NodeId, RecoveryStatus>>,
    /// Newest first.
    chosen: Arc<[Chosen]>,
    /// Rows come from this point alone.
    only: Option<NodePoint>,
    /// Replaces the cluster's present keys.
    keys: Option<Arc<Keys>>,
    findings: Arc<Mutex<Findings>>,
}

/// One point of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodePoint {
    pub(crate) taken_ms: u64,
    node: NodeId,
    id: u64,
}

pub(super) fn describe_node(cluster: &Cluster, node: NodeId) -> String {
    match cluster.layout().current.zone_of(node) {
        Some(zone) => format!("node {} in {zone}", node.short()),
        None => format!("node {}", node.short()),
    }
}

fn not_used(cluster: &Cluster, node: NodeId, reason: &dyn std::fmt::Display) -> String {
    format!("The points of {} are not used: {reason}.", describe_node(cluster, node))
}

impl Points {
    /// Chooses among the points up to `last_ms`. `pinned` has the [`Points::ids`] of an earlier batch, or a restore's `point_before`. Two round trips.
    ///
    /// A point that a command has caused comes last, unless `last_ms` is its time. It would hide whatever was deleted before that command.
    pub async fn choose(
        cluster: &Arc<Cluster>,
        last_ms: u64,
        pinned: Option<&[u64]>,
        keys: Option<Keys>,
    ) -> Self {
        Self::choose_with_clocks(cluster, last_ms, pinned, keys, &BTreeMap::new()).await
    }

    /// As [`Points::choose`], given how far each node's clock is ahead of the cluster's time, in milliseconds.
    ///
    /// A clock that is behind dates a point too early. If that point is from after `last_ms`, its newer rows would win the merge.
    pub async fn choose_with_clocks(
        cluster: &Arc<Cluster>,
        last_ms: u64,
        pinned: Option<&[u64]>,
        keys: Option<Keys>,
        clocks: &BTreeMap<NodeId, i64>,
    ) -> Self {
        let may_be_later = |node: NodeId, taken_ms: u64| {
            let behind_ms = clocks.get(&node).map_or(0, |ahead_ms| ahead_ms.min(&0).unsigned_abs());
            pinned.is_none()
                && taken_ms.saturating_add(behind_ms.saturating_sub(CLOCK_TOLERANCE_MS)) > last_ms
        };
        let (pool, layout) = (cluster.pool(), cluster.layout());
        // Nodes that have left the layout keep their points.
        let mut nodes: BTreeSet<NodeId> =
            pool.peers().into_iter().filter(|node| pool.peer_stats(*node).connected).collect();
        nodes.extend(layout.storage_nodes());
        nodes.retain(|node| !pool.trust().is_bridge(*node) && pinned != Some(&[]));
        let list = |node| cluster.request(node, &ReadRecovery {}, LIST_DEADLINE);
        let lists = join_all(nodes.iter().copied().map(list)).await;
        let names_automatic = lists
            .iter()
            .flatten()
            .flat_map(|status| &status.points)
            .any(|point| Trigger::of(point.id).is_some() && point.taken_ms == last_ms);
        let ask = |(node, status): (NodeId, Result<RecoveryStatus, RpcError>)| async move {
            let status = status?;
            let eligible = status.points.iter().filter(|point| {
                pinned.map_or(point.taken_ms <= last_ms, |ids| {
                    [point.id, point.id & !NODE_BITS].iter().any(|id| ids.contains(id))
                })
            });
            let is_preferred = |id| names_automatic || Trigger::of(id).is_none();
            let rank = |point: &RecoveryPoint| {
                (!may_be_later(node, point.taken_ms), is_preferred(point.id), point.taken_ms, point.id)
            };
            let Some((.., taken_ms, id)) = eligible.map(rank).max() else {
                return Ok((status, None));
            };
            let coverage = cluster.request(node, &ReadPointCoverage { point: id }, CALL_DEADLINE).await?;
            let takes_points = status.is_enabled && !status.is_frozen && status.errors.is_empty();
            let is_recent_by_uptime =
                takes_points && status.points.iter().any(|point| point.id == id && status.is_recent(point));
            let (interval_ms, may_be_later) = (status.interval_ms, may_be_later(node, taken_ms));
            let chosen =
                Chosen { node, id, taken_ms, may_be_later, is_recent_by_uptime, interval_ms, coverage };
            Ok::<_, RpcError>((status, Some(chosen)))
        };
        let replies = join_all(nodes.iter().copied().zip(lists).map(ask)).await;
        let (mut listed, mut chosen, mut findings) = (BTreeMap::new(), Vec::new(), Findings::default());
        for (node, reply) in nodes.into_iter().zip(replies) {
            match reply {
                Ok((status, point)) => {
                    listed.insert(node, status);
                    chosen.extend(point);
                }
                Err(error) => _ = findings.warnings.insert(not_used(cluster, node, &error)),
            }
        }
        chosen.sort_by_key(|point| Reverse(point.taken_ms));
        Self {
            cluster: cluster.clone(),
            listed: listed.into(),
            chosen: chosen.into(),
            only: None,
            keys: keys.map(Arc::new),
            findings: Arc::new(findings.into()),
        }
    }

    /// Reads rows from `point` alone.
    pub(crate) fn only(&self, point: NodePoint) -> Self {
        Self { only: Some(point), ..self.clone() }
    }

    /// Whether `point` is not older than the one that was chosen for its node.
    pub(crate) fn reaches(&self, point: NodePoint) -> bool {
        self.chosen.iter().any(|chosen| chosen.node == point.node && chosen.taken_ms <= point.taken_ms)
    }

    /// The longest interval between the daily points of any node.
    pub fn interval_ms(&self) -> u64 {
        self.listed.values().map(|status| status.interval_ms).max().unwrap_or(0)
    }

    pub fn ids(&self) -> Vec<u64> {
        self.chosen.iter().map(|point| point.id).collect()
    }

    /// `None` if no point was chosen.
    pub fn newest_ms(&self) -> Option<u64> {
        self.only.map(|point| point.taken_ms).or(self.chosen.first().map(|point| point.taken_ms))
    }

    /// The times of all points but the hourly ones, chosen or not, oldest first.
    pub fn times(&self) -> Vec<u64> {
        let all = self
            .listed
            .iter()
            .flat_map(|(node, status)| status.lasting_points().map(|point| (point.taken_ms, *node)));
        distinct_times(all.collect())
    }

    pub fn findings(&self) -> Findings {
        self.findings.lock().clone()
    }

    pub(crate) fn warn(&self, text: String) {
        self.findings.lock().warnings.insert(text);
    }

    /// The chosen points that have a partition, newest first.
    fn covering(&self, placement: &Hash) -> Vec<&Chosen> {
        let partition = self.cluster.layout().partition_of(placement);
        let complete: Vec<_> =
            self.chosen.iter().filter(|point| point.coverage.complete.contains(&partition)).collect();
        if !complete.is_empty() {
            return complete;
        }
        self.warn("Objects may be missing, because no point of that time has all metadata.".to_owned());
        self.chosen.iter().filter(|point| point.coverage.partial.contains(&partition)).collect()
    }

    /// As [`Points::covering`], without much older points, such as a removed node's. They have objects whose tombstones the newest no longer has.
    ///
    /// A point's time alone does not make it old, because the newest may come from a clock that was far ahead.
    fn recent(&self, placement: &Hash) -> Vec<&Chosen> {
        let mut points = self.covering(placement);
        let oldest_ms = points.first().map_or(0, |newest| {
            newest.taken_ms.saturating_sub(newest.interval_ms.saturating_mul(2).max(SAME_TIME_MS))
        });
        points.retain(|point| point.taken_ms >= oldest_ms || point.is_recent_by_uptime);
        points.sort_by_key(|point| point.may_be_later);
        points
    }

    /// Reads from one point, and verifies the rows. `Damaged` means that a retry would not help.
    async fn call<M>(&self, node: NodeId, point: u64, read: M) -> Result<M::Reply, StoreError>
    where
        M: Message,
        AtPoint<M>: Message<Reply = M::Reply>,
    {
        let failed = |error| match error {
            RpcError::Remote { code: RemoteCode::Corrupt | RemoteCode::NotFound, message } => {
                StoreError::Damaged(message)
            }
            error => StoreError::Unavailable(format!("{}: {error}", describe_node(&self.cluster, node))),
        };
        let request = AtPoint { point, read };
        let mut reply = self.cluster.request(node, &request, CALL_DEADLINE).await.map_err(failed)?;
        let Some(keys) = self.keys.clone().or(self.cluster.keys().map_err(failed)?) else { return Ok(reply) };
        let mut opener = Opener::new(&keys);
        let Some(rejected) = request.read.open(&mut reply, &mut opener).err().or(opener.skipped.pop()) else {
            return Ok(reply);
        };
        self.findings.lock().has_retired_rows |=
            matches!(rejected.reason, Rejection::Retired(_) | Rejection::Unauthenticated);
        Err(StoreError::Damaged(format!("a row was rejected because {}", rejected.reason)))
    }

    async fn read<M>(&self, table: TableId, placement: Hash, read: M) -> Result<Vec<M::Reply>, StoreError>
    where
        M: Message + Clone,
        AtPoint<M>: Message<Reply = M::Reply>,
    {
        if let Some(point) = self.only {
            return Ok(vec![self.call(point.node, point.id, read).await?]);
        }
        let copies = self.cluster.layout().current.parameters.replication_factor;
        let quorum = read_quorum(ConsistencyMode::Consistent, copies);
        let (mut untried, mut replies) = (self.recent(&placement), Vec::new());
        let mut failure =
            "no reachable node has a recovery point of that time with this part of the metadata".to_owned();
        let is_content = matches!(table, TableId::Object | TableId::K2vItem);
        while !untried.is_empty() && replies.len() < quorum {
            let count = untried.len().min(quorum - replies.len());
            let calls: Vec<_> =
                untried[..count].iter().map(|point| self.call(point.node, point.id, read.clone())).collect();
            let results = join_all(calls).await;
            for (point, result) in untried.drain(..count).zip(results) {
                if let Err(StoreError::Damaged(reason)) = result {
                    let (time, node) = (write_iso(point.taken_ms), describe_node(&self.cluster, point.node));
                    failure = format!("the recovery point of {time} on {node} cannot be used: {reason}");
                    self.warn(format!("The point of {time} on {node} is not used in full: {reason}."));
                    continue;
                }
                replies.push(result?);
                if is_content {
                    self.findings.lock().used_ms.insert(point.taken_ms);
                }
                if point.may_be_later {
                    let node = describe_node(&self.cluster, point.node);
                    self.warn(format!("The clock of {node} is behind, so its point may have later changes, which are not undone."));
                }
            }
        }
        if replies.is_empty() {
            return Err(StoreError::Damaged(failure));
        }
        if is_content && replies.len() < quorum {
            let text = "Too few nodes have a point of that time, so objects may be missing or older than they were then. If a node's clock is or was wrong, give the true time, not that of its point.";
            self.warn(text.to_owned());
        }
        Ok(replies)
    }

    /// A block list never changes, but its nodes' points may be from before the upload or after the deletion. So any live copy is used.
    async fn read_manifest(&self, request: ReadRow) -> Result<ReadRowReply, StoreError> {
        let is_live = |reply: &ReadRowReply| {
            reply
                .row
                .as_ref()
                .is_some_and(|row| codec::decode(row).is_ok_and(|row: ManifestRow| !row.deleted))
        };
        let placement = placement_hash_of(&request.partition_key);
        let (layout, newest_ms) = (self.cluster.layout(), self.newest_ms().unwrap_or(0));
        let (partition, former) = (layout.partition_of(&placement), self.former_replicas(&placement));
        let mut points = BTreeSet::new();
        for (node, status) in self.listed.iter() {
            if layout.holds(*node, partition) || former.contains(node) {
                points.extend(
                    status.points.iter().map(|point| (point.taken_ms.abs_diff(newest_ms), *node, point.id)),
                );
            }
        }
        let mut missing = Ok(ReadRowReply { row: None, evidence: None });
        for (_, node, id) in points {
            match self.call(node, id, request.clone()).await {
                Ok(reply) if is_live(&reply) => return Ok(reply),
                Ok(_) => {}
                failed => missing = failed,
            }
        }
        let present = quorum::read(&self.cluster, placement, request).await.map_err(to_store_error)?;
        present.into_iter().map(|(_, reply)| reply).find(is_live).map_or(missing, Ok)
    }

    fn former_replicas(&self, placement: &Hash) -> Vec<NodeId> {
        let layout = self.cluster.layout();
        let partition = layout.partition_of(placement);
        let had_it = |point: &&Chosen| {
            point.coverage.complete.contains(&partition) || point.coverage.partial.contains(&partition)
        };
        self.chosen
            .iter()
            .filter(had_it)
            .map(|point| point.node)
            .filter(|node| !layout.holds(*node, partition))
            .collect()
    }

    /// A page of partition keys from each point.
    pub(crate) async fn read_k2v_index(
        &self,
        request: &ReadK2vIndex,
    ) -> Result<Vec<ReadK2vIndexReply>, StoreError> {
        let calls: Vec<_> =
            self.chosen.iter().map(|point| self.call(point.node, point.id, request.clone())).collect();
        let mut pages = Vec::new();
        for result in join_all(calls).await {
            match result {
                Err(StoreError::Damaged(reason)) => self.warn(format!("K2V items may be missing: {reason}.")),
                result => pages.push(result?),
            }
        }
        Ok(pages)
    }

    async fn fetch(&self, block: Hash, key: Option<BlockKey>, len: usize) -> Result<Bytes, StoreError> {
        let expected = ExpectedBlock { hash: Some(block), key, len };
        let (former, max) =
            (self.former_replicas(&placement_hash_of_block(&block)), expected.stored_len() + block::OVERHEAD);
        let found =
            fetch::retained_block(&self.cluster, (block, &former), max, |envelope| expected.open(envelope))
                .await;
        found.map_err(|error| match to_store_error(error) {
            StoreError::Damaged(_) => {
                StoreError::Damaged(format!("too little of block {block} is intact in recovery points"))
            }
            error => StoreError::NoReachableCopy(error.to_string()),
        })
    }
}

/// Reduces the points that several nodes took together to the time of the last.
fn distinct_times(points: BTreeSet<(u64, NodeId)>) -> Vec<u64> {
    let (mut times, mut group, mut group_ms) = (Vec::new(), BTreeSet::new(), 0);
    for (taken_ms, node) in points {
        if taken_ms - group_ms <= SAME_TIME_MS && group.insert(node) {
            times.pop();
        } else {
            (group, group_ms) = (BTreeSet::from([node]), taken_ms);
        }
        times.push(taken_ms);
    }
    times
}

#[async_trait]
impl Source for Points {
    async fn read_row(&self, request: ReadRow) -> Result<Vec<ReadRowReply>, StoreError> {
        match request.table {
            TableId::Manifest => Ok(vec![self.read_manifest(request).await?]),
            table => self.read(table, placement_hash_of(&request.partition_key), request).await,
        }
    }

    async fn read_range(&self, request: ReadRange) -> Result<Vec<ReadRangeReply>, StoreError> {
        self.read(request.table, placement_hash_of(&request.partition_key), request).await
    }

    async fn list_keys(&self, request: ListKeys) -> Result<Vec<ListKeysReply>, StoreError> {
        self.read(request.table, placement_hash_of(&request.partition_key), request).await
    }

    async fn get_block(&self, block: Hash, max: usize) -> Result<Bytes, StoreError> {
        self.fetch(block, None, max).await
    }

    async fn get_decrypted(&self, block: Hash, key: BlockKey, len: usize) -> Result<Bytes, StoreError> {
        self.fetch(block, Some(key), len).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_count_as_one_only_if_other_nodes_took_them_at_the_same_time() {
        let points = [(100, 1), (101, 2), (102, 3), (105, 2), (106, 1), (900, 3)];
        let points = points.map(|(seconds, node)| (seconds * 1000, NodeId([node; 32])));
        assert_eq!(distinct_times(points.into()), [102_000, 106_000, 900_000]);
    }
}
