//! K2V reads that query all nodes: the listing of a bucket's partition keys, and its totals. Partition keys are hashed over all partitions, so a
//! result is complete only when a read quorum of every partition has replied.

use super::types::{IndexPage, IndexQuery, K2vError};
use crate::cluster::Cluster;
use crate::message::Message;
use crate::message::k2v::{K2vCounts, ReadK2vIndex, ReadK2vTotals};
use crate::quorum::driver::{Driver, Wait};
use crate::quorum::error::QuorumError;
use bytes::Bytes;
use hayloft_common::id::{BucketId, NodeId};
use hayloft_common::k2v::KeyRange;
use hayloft_common::layout::{ActiveLayout, Partition, QuorumState, Tracker};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The number of entries requested from each node per call.
const PAGE_SIZE: usize = 1000;

/// The distinct read sets of a layout, with a tracker each.
fn trackers(cluster: &Cluster, layout: &ActiveLayout) -> Option<BTreeMap<Vec<NodeId>, Tracker>> {
    let mut trackers = BTreeMap::new();
    for number in 0..1u32 << layout.current.bits {
        let set = layout.read_set(Partition(number as u16)).ok()?;
        trackers.entry(set.clone()).or_insert_with(|| Tracker::new(&[set], |size| cluster.read_quorum(size)));
    }
    Some(trackers)
}

/// Calls all nodes until the replies cover every partition. `refused` returns the partitions that a reply does not cover.
async fn read_all_nodes<M: Message>(
    cluster: &Arc<Cluster>,
    message: M,
    refused: impl Fn(&M::Reply) -> &[Partition],
) -> Result<Vec<M::Reply>, QuorumError> {
    let (message, mut driver) = (Arc::new(message), Driver::for_read(cluster));
    loop {
        let mut attempt = driver.attempt();
        let layout = attempt.layout().clone();
        let mut trackers = trackers(cluster, &layout).ok_or(QuorumError::NoLayout)?;
        let nodes: BTreeSet<NodeId> = trackers.keys().flatten().copied().collect();
        attempt.call_all(nodes, &message, &Bytes::new());
        let mut replies = Vec::new();
        while QuorumState::of_all(trackers.values()) == QuorumState::Pending
            && let Some((node, result)) = attempt.next(Wait::UntilDeadline).await
        {
            let uncovered: BTreeSet<Vec<NodeId>> =
                result.iter().flat_map(&refused).filter_map(|p| layout.read_set(*p).ok()).collect();
            for (set, tracker) in &mut trackers {
                if result.is_ok() && !uncovered.contains(set) {
                    tracker.ok(node);
                } else {
                    tracker.fail(node);
                }
            }
            replies.extend(result);
        }
        if QuorumState::of_all(trackers.values()) == QuorumState::Reached {
            return Ok(replies);
        }
        attempt.retry_unless_failed();
        driver.retry(attempt, trackers.values().map(Tracker::wanted).max().unwrap_or(0)).await?;
    }
}

/// The maximum of each count, because a node that lags behind usually counts less.
fn max_counts(a: K2vCounts, b: K2vCounts) -> K2vCounts {
    K2vCounts {
        entries: a.entries.max(b.entries),
        conflicts: a.conflicts.max(b.conflicts),
        values: a.values.max(b.values),
        bytes: a.bytes.max(b.bytes),
    }
}

/// A page of the partition keys of a bucket.
pub(super) async fn index(
    cluster: &Arc<Cluster>,
    bucket: BucketId,
    query: &IndexQuery,
) -> Result<IndexPage, K2vError> {
    let (mut page, mut range) = (IndexPage::default(), query.range.clone());
    while !range.is_empty() {
        let left = query.limit.saturating_sub(page.entries.len()).saturating_add(1).min(PAGE_SIZE);
        let request = ReadK2vIndex { bucket, range: range.clone(), limit: left as u32 };
        let replies = read_all_nodes(cluster, request, |reply| &reply.refused).await?;
        let ends = replies.iter().filter_map(|reply| reply.next.as_ref().map(|next| next.to_vec()));
        let next = if range.reverse { ends.max() } else { ends.min() };
        let mut merged: BTreeMap<String, K2vCounts> = BTreeMap::new();
        for (key, counts) in replies.into_iter().flat_map(|reply| reply.entries) {
            if is_before(&range, key.as_bytes(), next.as_deref()) {
                let known = merged.entry(key).or_default();
                *known = max_counts(*known, counts);
            }
        }
        let mut merged: Vec<_> = merged.into_iter().collect();
        if range.reverse {
            merged.reverse();
        }
        for (key, counts) in merged {
            if page.entries.len() >= query.limit {
                page.next = Some(key);
                return Ok(page);
            }
            page.entries.push((key, counts));
        }
        let Some(next) = next else { break };
        range = range.resume_from(&next);
    }
    Ok(page)
}

/// The totals of a bucket's items.
pub(super) async fn totals(cluster: &Arc<Cluster>, bucket: BucketId) -> Result<K2vCounts, K2vError> {
    let replies = read_all_nodes(cluster, ReadK2vTotals { bucket }, |reply| &reply.refused).await?;
    let mut by_partition: BTreeMap<Partition, K2vCounts> = BTreeMap::new();
    for (partition, counts) in replies.into_iter().flat_map(|reply| reply.totals) {
        let known = by_partition.entry(partition).or_default();
        *known = max_counts(*known, counts);
    }
    let add = |a: K2vCounts, b: K2vCounts| K2vCounts {
        entries: a.entries + b.entries,
        conflicts: a.conflicts + b.conflicts,
        values: a.values + b.values,
        bytes: a.bytes + b.bytes,
    };
    Ok(by_partition.into_values().fold(K2vCounts::default(), add))
}

/// Whether a page that ends at `next` covers this key.
pub(super) fn is_before(range: &KeyRange, key: &[u8], next: Option<&[u8]>) -> bool {
    match next {
        None => true,
        Some(next) if range.reverse => key > next,
        Some(next) => key < next,
    }
}
