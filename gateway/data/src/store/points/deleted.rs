//! Asks the nodes for the rows that their points or versions have, and that are gone now. Each node compares them by itself, so only those
//! rows cross the network.

use super::{NodePoint, Points, not_used};
use crate::store::StoreError;
use crate::store::error::to_store_error;
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use hayloft_common::codec;
use hayloft_common::crypt::Rejection;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ConsistencyMode, Partition, read_quorum};
use hayloft_common::schema::{Row, placement_hash_of};
use hayloft_common::sealing::{Requested, open_row};
use hayloft_common::times::CALL_DEADLINE;
use hayloft_proto::message::point::{FindDeleted, FindDeletedReply, ReadPointCoverage};
use hayloft_proto::message::table::CountKeys;
use hayloft_proto::quorum;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// After a quorum has answered, the other nodes get as long again, and at least this. They may have points that the quorum lacks.
const MIN_PATIENCE: Duration = Duration::from_secs(3);

/// A row that is gone.
pub(crate) struct Deletion<R> {
    /// Where a search finds it.
    pub(crate) position: Vec<u8>,
    /// Its last state, without the detail.
    pub(crate) row: R,
    pub(crate) deleted_ms: u64,
    pub(crate) is_replaced: bool,
    /// The bucket still has that state as a version.
    pub(crate) is_version: bool,
    /// The points that have that state, newest first.
    pub(crate) points: Vec<NodePoint>,
    /// A read quorum lacks the row. Otherwise the nodes that have reported it may only lag.
    pub(crate) is_confirmed: bool,
    reports: usize,
}

pub(crate) struct DeletionPage<R> {
    pub(crate) rows: Vec<Deletion<R>>,
    pub(crate) next: Option<Vec<u8>>,
    /// The time of the last deletion that is left out, because its row is under a retired key.
    pub(crate) retired_ms: Option<u64>,
}

impl<R: Row> Deletion<R> {
    /// Adds another node's report of the same position. The latest state wins.
    fn merge(&mut self, other: Self) {
        let reports = self.reports + other.reports;
        match self.row.stamp().cmp(&other.row.stamp()) {
            std::cmp::Ordering::Less => *self = other,
            std::cmp::Ordering::Greater => {}
            std::cmp::Ordering::Equal => {
                self.row.merge(&other.row);
                self.points.extend(other.points);
                self.is_version |= other.is_version;
                // A node that has no tombstone gives the time of a later point. Rows without a stamp may be of different lives.
                let times = [self.deleted_ms, other.deleted_ms];
                self.deleted_ms =
                    if self.row.stamp().is_some() { times[0].min(times[1]) } else { times[0].max(times[1]) };
            }
        }
        self.reports = reports;
    }
}

impl Points {
    fn read_quorum(&self) -> usize {
        read_quorum(ConsistencyMode::Consistent, self.cluster.layout().current.parameters.replication_factor)
    }

    fn is_replica(&self, node: NodeId, partition: Partition) -> bool {
        let layout = self.cluster.layout();
        layout.read_set(partition).is_ok_and(|nodes| nodes.contains(&node))
    }

    /// The partitions of these partition keys, or all.
    pub(crate) fn partitions(&self, keys: Option<Vec<Vec<u8>>>) -> Vec<Partition> {
        let layout = self.cluster.layout();
        let mut partitions: Vec<_> = match keys {
            Some(keys) => keys.iter().map(|key| layout.partition_of_key(key)).collect(),
            None => (0..layout.current.partitions()).map(|number| Partition(number as u16)).collect(),
        };
        partitions.sort_unstable();
        partitions.dedup();
        partitions
    }

    /// The partitions to ask each node for: its own, and those that have moved away from it to nodes whose points begin much later.
    async fn searchers(&self, partitions: &[Partition]) -> BTreeMap<NodeId, Vec<Partition>> {
        let has_others =
            self.listed.keys().any(|node| partitions.iter().any(|it| !self.is_replica(*node, *it)));
        let oldest = self
            .listed
            .iter()
            .filter(|_| has_others)
            .filter_map(|(node, status)| Some((*node, status.points.first()?)));
        let reads = oldest.map(|(node, point)| async move {
            let coverage =
                self.cluster.request(node, &ReadPointCoverage { point: point.id }, CALL_DEADLINE).await;
            Some((node, point.taken_ms, coverage.ok()?.complete))
        });
        let histories: Vec<_> = join_all(reads.collect::<Vec<_>>()).await.into_iter().flatten().collect();
        let begins_ms = |partition: &Partition, is_wanted: &dyn Fn(NodeId) -> bool| {
            let having = histories
                .iter()
                .filter(|(node, _, complete)| is_wanted(*node) && complete.contains(partition));
            having.map(|(_, taken_ms, _)| *taken_ms).min()
        };
        let is_asked = |node: NodeId, partition: &Partition| {
            self.is_replica(node, *partition)
                || begins_ms(partition, &|other| other == node).is_some_and(|own_ms| {
                    let replicas_ms = begins_ms(partition, &|other| self.is_replica(other, *partition));
                    replicas_ms.is_none_or(|ms| ms > own_ms.saturating_add(self.interval_ms()))
                })
        };
        let of_node = |node: &NodeId| {
            (*node, partitions.iter().filter(|it| is_asked(*node, it)).copied().collect::<Vec<_>>())
        };
        self.listed.keys().map(of_node).filter(|(_, partitions)| !partitions.is_empty()).collect()
    }

    /// Fails unless some replica of each partition answers.
    async fn ask(&self, request: &FindDeleted) -> Result<BTreeMap<NodeId, FindDeletedReply>, StoreError> {
        let (env, searchers) = (self.cluster.env(), self.searchers(&request.partitions).await);
        let ask = |(node, partitions): (&NodeId, &Vec<Partition>)| {
            let (node, request) = (*node, FindDeleted { partitions: partitions.clone(), ..request.clone() });
            async move { (node, self.cluster.request(node, &request, CALL_DEADLINE).await) }
        };
        let mut calls: FuturesUnordered<_> = searchers.iter().map(ask).collect();
        let mut failures: BTreeMap<_, _> =
            searchers.keys().map(|node| (*node, "it is slow".to_owned())).collect();
        let (began, mut replies, mut deadline) = (env.now(), BTreeMap::new(), None::<Duration>);
        let fewest = |replies: &BTreeMap<NodeId, FindDeletedReply>| {
            let count = |partition: &Partition| {
                replies.keys().filter(|node| self.is_replica(**node, *partition)).count()
            };
            request.partitions.iter().map(count).min().unwrap_or(usize::MAX)
        };
        loop {
            let left = deadline.map_or(2 * CALL_DEADLINE, |deadline| deadline.saturating_sub(env.now()));
            let Ok(Some((node, reply))) = tokio::time::timeout(left, calls.next()).await else { break };
            match reply {
                Ok(reply) => _ = (failures.remove(&node), replies.insert(node, reply)),
                Err(error) => _ = failures.insert(node, error.to_string()),
            }
            if deadline.is_none() && fewest(&replies) >= self.read_quorum() {
                deadline = Some(env.now() + env.now().saturating_sub(began).max(MIN_PATIENCE));
            }
        }
        for (node, reason) in &failures {
            self.warn(not_used(&self.cluster, *node, reason));
        }
        if fewest(&replies) == 0 {
            return Err(StoreError::Unavailable(
                "no node with a part of the metadata can search its recovery points".to_owned(),
            ));
        }
        Ok(replies)
    }

    /// One page, in the order of the positions. One round trip, or two in a cluster with more nodes than copies.
    pub(crate) async fn find_deleted<R: Row>(
        &self,
        request: &FindDeleted,
    ) -> Result<DeletionPage<R>, StoreError> {
        let replies = self.ask(request).await?;
        let unavailable = |error: hayloft_proto::error::RpcError| StoreError::Unavailable(error.to_string());
        let keys = self.keys.clone().or(self.cluster.keys().map_err(unavailable)?);
        // A node that does not advance must not keep the search from ending.
        let ends =
            replies.values().filter_map(|reply| reply.next.as_ref().filter(|next| **next > request.from));
        let next = ends.min().map(|next| next.to_vec());
        let (mut found, mut retired_ms) = (BTreeMap::<_, Deletion<R>>::new(), None);
        for (node, reply) in replies {
            if reply.is_damaged {
                self.warn(not_used(&self.cluster, node, &"some of them are damaged"));
            }
            for row in
                reply.rows.into_iter().filter(|row| next.as_ref().is_none_or(|next| *row.position < *next))
            {
                let (mut bytes, requested) =
                    (row.row.into_vec(), Requested { with_detail: false, ..Requested::table(R::TABLE) });
                match keys
                    .as_ref()
                    .map_or(Ok(()), |keys| open_row(keys, &requested, &mut bytes))
                    .map_err(|it| it.reason)
                {
                    Ok(()) => {}
                    Err(Rejection::Retired(_) | Rejection::Unauthenticated) => {
                        self.findings.lock().has_retired_rows = true;
                        retired_ms = retired_ms.max(Some(row.deleted_ms));
                        continue;
                    }
                    Err(reason) => {
                        self.warn(not_used(
                            &self.cluster,
                            node,
                            &format!("a row was rejected because {reason}"),
                        ));
                        continue;
                    }
                }
                let is_wanted = |it: &R| {
                    it.partition_key().starts_with(&request.partition_prefix)
                        && it.sort_key().starts_with(&request.sort_prefix)
                };
                let Some(last) = codec::decode::<R>(&bytes).ok().filter(|it| it.is_live() && is_wanted(it))
                else {
                    continue;
                };
                let partition = self.cluster.layout().partition_of_key(&last.partition_key());
                let deletion = Deletion {
                    position: row.position.into_vec(),
                    row: last,
                    deleted_ms: row.deleted_ms,
                    is_replaced: row.is_replaced,
                    is_version: row.point.is_none(),
                    points: Vec::from_iter(row.point.map(|id| self.node_point(node, id, row.deleted_ms))),
                    is_confirmed: false,
                    reports: usize::from(self.is_replica(node, partition)),
                };
                match found.get_mut(&deletion.position) {
                    Some(known) => known.merge(deletion),
                    None => _ = found.insert(deletion.position.clone(), deletion),
                }
            }
        }
        let mut rows: Vec<_> = found.into_values().collect();
        for deletion in &mut rows {
            deletion.points.sort_by_key(|point| Reverse(*point));
            deletion.is_confirmed = deletion.reports >= self.read_quorum();
        }
        Ok(DeletionPage { rows, next, retired_ms })
    }

    /// `latest_ms` stands in for the time of a point that the node has taken since it was listed.
    fn node_point(&self, node: NodeId, id: u64, latest_ms: u64) -> NodePoint {
        let listed =
            self.listed.get(&node).and_then(|status| status.points.iter().find(|point| point.id == id));
        NodePoint { taken_ms: listed.map_or(latest_ms, |point| point.taken_ms), node, id }
    }

    /// The present objects under each prefix in one index shard. The last prefixes are left out if there are too many objects.
    pub(crate) async fn count_keys(&self, request: CountKeys) -> Result<Vec<u64>, StoreError> {
        let placement = placement_hash_of(&request.partition_key);
        let replies = quorum::read(&self.cluster, placement, request).await.map_err(to_store_error)?;
        let highest = |a: Vec<u64>, b: Vec<u64>| a.into_iter().zip(b).map(|(a, b)| a.max(b)).collect();
        Ok(replies.into_iter().map(|(_, counts)| counts).reduce(highest).unwrap_or_default())
    }
}
