//! Reads items by key from a read quorum and merges them. If replicas differ, read repair runs in the background, or before the result is
//! returned if reads are monotonic.

use super::batch_write::{PlacedRow, write_batch};
use super::types::{K2vError, MAX_PAGE_BYTES};
use crate::cluster::Cluster;
use crate::message::Message;
use crate::message::k2v::{MAX_K2V_INSERTS, ReadK2vItems, Within};
use crate::message::table::{RowBytes, WriteMode};
use crate::quorum;
use crate::quorum::stragglers::Stragglers;
use crate::transport::body::Body;
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, NodeId};
use hayloft_common::k2v::Item;
use hayloft_common::layout::{ActiveLayout, ConsistencyMode, write_quorum};
use hayloft_common::schema::{K2vItemRow, Row as _, TableId, placement_hash_of};
use hayloft_common::times::{CALL_DEADLINE, REPAIR_MAX_AGE};
use std::sync::Arc;
use std::time::Duration;

/// Reads the items of one partition key.
#[derive(Clone)]
pub(super) struct Reader {
    pub(super) cluster: Arc<Cluster>,
    pub(super) stragglers: Arc<Stragglers>,
    pub(super) bucket: BucketId,
    pub(super) partition_key: String,
    /// Monotonic reads: a read never returns older data than an earlier one.
    pub(super) monotonic: bool,
    /// A node to read from in addition to the quorum.
    pub(super) extra_node: Option<NodeId>,
    /// A read whose items exceed this size fails with [`K2vError::OverLimit`].
    pub(super) max_bytes: Option<u32>,
}

/// Which superseded writers an item that is read has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Writers {
    /// As stored, for a comparison of hashes.
    All,
    Needed,
}

/// A quorum's replies.
pub(super) struct Replies<T> {
    pub(super) all: Vec<(NodeId, T)>,
    /// The replies form a write quorum, so every later read sees what they agree on.
    pub(super) is_stable: bool,
    pub(super) began: Duration,
}

pub(super) fn decode(bytes: &[u8]) -> Result<K2vItemRow, K2vError> {
    codec::decode(bytes).map_err(|e| K2vError::Damaged(e.to_string()))
}

/// Merges the replicas' copies of one row. Also returns whether all were identical. `is_stable` is that of their [`Replies`].
pub(super) fn merge_rows<'a>(
    rows: impl IntoIterator<Item = Option<&'a [u8]>>,
    is_stable: bool,
) -> Result<(Option<K2vItemRow>, bool), K2vError> {
    let mut rows: Vec<_> = rows.into_iter().collect();
    rows.dedup();
    let replicas_agree = rows.len() <= 1;
    let mut copies = rows.iter().flatten().map(|row| decode(row)).collect::<Result<Vec<_>, _>>()?;
    let first = if replicas_agree { copies.pop() } else { copies.first().cloned() };
    let Some(mut merged) = first else { return Ok((None, replicas_agree)) };
    copies.iter().skip(1).for_each(|copy| merged.merge(copy));
    if is_stable && !rows.contains(&None) {
        merged.item.omit_settled_writers(|writer, up_to| {
            copies
                .iter()
                .all(|copy| copy.item.writers().get(&writer).is_some_and(|state| state.up_to == up_to))
        });
    }
    Ok((Some(merged), replicas_agree))
}

impl Reader {
    pub(super) fn place(&self) -> Hash {
        placement_hash_of(&K2vItemRow::partition_key_of(&self.bucket, &self.partition_key))
    }

    /// The replies of a read quorum to `message`.
    pub(super) async fn read_quorum<M: Message + Clone>(
        &self,
        message: M,
    ) -> Result<Replies<M::Reply>, K2vError> {
        let (before, began) = (self.cluster.layout(), self.cluster.env().now());
        let extra_node = self.extra_node.map(|node| {
            let (cluster, message, epoch) = (self.cluster.clone(), message.clone(), before.epoch);
            async move { (node, cluster.call_at(epoch, node, &message, Body::empty(), CALL_DEADLINE).await) }
        });
        let quorum = quorum::read(&self.cluster, self.place(), message);
        let (mut all, extra_node) = match extra_node {
            None => (quorum.await?, None),
            Some(extra_node) => {
                let (quorum, extra_node) = futures::join!(quorum, extra_node);
                (quorum?, Some(extra_node))
            }
        };
        let is_stable = self.is_write_quorum(&before, all.len());
        if let Some((node, Ok((reply, _)))) = extra_node
            && all.iter().all(|(other, _)| *other != node)
            && self.cluster.layout().epoch == before.epoch
        {
            all.push((node, reply));
        }
        Ok(Replies { all, is_stable, began })
    }

    /// As [`Reader::read_quorum`], within the reader's size limit. `is_cut` recognizes a reply that ends before its first row.
    pub(super) async fn read_rows<M: Message + Clone>(
        &self,
        read: M,
        is_cut: fn(&M::Reply) -> bool,
    ) -> Result<Replies<M::Reply>, K2vError>
    where
        Within<M>: Message<Reply = M::Reply>,
    {
        let Some(max_bytes) = self.max_bytes else { return self.read_quorum(read).await };
        let replies = Box::pin(self.read_quorum(Within { read, max_bytes })).await?;
        if replies.all.iter().any(|(_, reply)| is_cut(reply)) {
            Err(K2vError::OverLimit)
        } else {
            Ok(replies)
        }
    }

    /// Fails if several pages have together exceeded the reader's size limit.
    pub(super) fn check_size(&self, bytes: usize) -> Result<(), K2vError> {
        if self.max_bytes.is_some_and(|max| bytes > max as usize) { Err(K2vError::OverLimit) } else { Ok(()) }
    }

    /// Whether this many replies form a write quorum, as a read quorum does with an odd number of replicas. Never true during a layout change.
    fn is_write_quorum(&self, before: &ActiveLayout, replies: usize) -> bool {
        let layout = self.cluster.layout();
        let sets = layout.write_sets(layout.partition_of(&self.place())).unwrap_or_default();
        let [set] = &sets[..] else { return false };
        layout.epoch == before.epoch && replies >= write_quorum(ConsistencyMode::Consistent, set.len())
    }

    /// Reads items by key, in order, and returns them with the nodes that replied. Ends early after [`MAX_PAGE_BYTES`], but returns at least one
    /// item.
    pub(super) async fn items(
        &self,
        sort_keys: &[String],
        writers: Writers,
    ) -> Result<(Vec<Option<Item>>, Vec<NodeId>), K2vError> {
        let (mut items, mut nodes): (Vec<Option<Item>>, Vec<NodeId>) = (Vec::new(), Vec::new());
        let mut bytes = 0;
        while items.len() < sort_keys.len() && bytes < MAX_PAGE_BYTES {
            let rest = &sort_keys[items.len()..];
            let sort_keys = rest[..rest.len().min(MAX_K2V_INSERTS)].to_vec();
            let (bucket, partition_key) = (self.bucket, self.partition_key.clone());
            self.check_size(bytes)?;
            let request = ReadK2vItems { bucket, partition_key, sort_keys };
            let replies = self.read_rows(request, |reply| reply.rows.is_empty()).await?;
            let row_count = replies.all.iter().map(|(_, reply)| reply.rows.len()).min().unwrap_or(0);
            if row_count == 0 {
                return Err(K2vError::Damaged("a page contains no items".into()));
            }
            let mut differing = Vec::new();
            for index in 0..row_count.min(rest.len()) {
                let rows: Vec<_> = replies.all.iter().map(|(_, reply)| &reply.rows[index]).collect();
                let (merged, replicas_agree) = merge_rows(
                    rows.iter().map(|row| row.as_ref().map(|r| &r[..])),
                    replies.is_stable && writers == Writers::Needed,
                )?;
                if let Some(row) =
                    merged.as_ref().filter(|_| !replicas_agree || (self.monotonic && !replies.is_stable))
                {
                    differing.push(row.clone());
                }
                bytes += merged.as_ref().map_or(0, |row| row.item.value_bytes());
                items.push(merged.map(|row| row.item));
            }
            self.repair(differing, replies.began).await?;
            nodes = replies.all.into_iter().map(|(node, _)| node).collect();
        }
        Ok((items, nodes))
    }

    /// Read repair: writes merged rows back to the replicas. A monotonic read waits for it; otherwise it runs in the background.
    pub(super) async fn repair(&self, rows: Vec<K2vItemRow>, began: Duration) -> Result<(), K2vError> {
        if rows.is_empty() {
            return Ok(());
        }
        let row = |row: &K2vItemRow| PlacedRow {
            place: self.place(),
            row: RowBytes { table: TableId::K2vItem, bytes: codec::encode(row) },
        };
        let rows: Vec<PlacedRow> = rows.iter().map(row).collect();
        let (cluster, stragglers) = (self.cluster.clone(), self.stragglers.clone());
        let is_late = cluster.env().now().saturating_sub(began) > REPAIR_MAX_AGE;
        if self.monotonic {
            if is_late {
                return Err(quorum::QuorumError::LayoutChanging.into());
            }
            write_batch(&cluster, rows, WriteMode::Merge, None, &stragglers).await?;
            return Ok(());
        }
        if !is_late {
            let env = cluster.env().clone();
            env.spawn("K2V read repair", async move {
                if let Err(error) = write_batch(&cluster, rows, WriteMode::Merge, None, &stragglers).await {
                    tracing::debug!(%error, "read repair of K2V items failed");
                }
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::k2v::WriterId;

    /// The row after each of `count` gateways has replaced the value.
    fn rewritten(count: u64) -> Vec<u8> {
        let mut item = Item::new();
        for n in 1..=count {
            assert!(item.insert(WriterId(n), n, &item.context(), Some(n.to_string().into())));
        }
        codec::encode(&K2vItemRow {
            bucket: BucketId::default(),
            partition_key: String::new(),
            sort_key: String::new(),
            item,
        })
    }

    fn read(counts: [u64; 2], is_stable: bool) -> Item {
        let rows = counts.map(rewritten);
        merge_rows(rows.iter().map(|row| Some(&row[..])), is_stable).unwrap().0.unwrap().item
    }

    #[test]
    fn a_token_does_not_grow_with_the_number_of_gateway_starts() {
        for counts in [[5, 5], [1000, 1000], [999, 1000]] {
            assert_eq!(read(counts, true).writers().len(), 5);
        }
        assert_eq!(read([100, 100], false).writers().len(), 100);
    }

    #[test]
    fn a_token_supersedes_the_value_of_a_stale_replica_in_its_quorum() {
        for stale in 1..40 {
            let mut item = decode(&rewritten(stale)).unwrap().item;
            item.discard(&read([stale, 40], true).context());
            assert!(item.values().is_empty(), "{stale}");
        }
    }
}
