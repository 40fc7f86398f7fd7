//! Deletes a version's block references and manifest rows, and notifies the other replicas that the work is done. *Manifest rows* hold the block
//! list of a version that is too large to list its blocks in its own row.
//!
//! The references of many versions are batched into one write per partition, which marks them deleted on a write quorum. Each replica
//! then queues the block for the resync worker. A manifest row is deleted only after the references that it lists, so that an
//! interrupted run can still find the remaining ones.

use super::replicas::members;
use super::version_liveness::{Subject, write_merge};
use crate::commit::Job;
use crate::node::Node;
use crate::tables::queue::{self, Entry};
use crate::workers::WorkerError;
use bytes::Bytes;
use futures::future::join_all;
use futures::stream::{self, StreamExt as _};
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::{NodeId, VersionId};
use hayloft_common::layout::Partition;
use hayloft_common::schema::{BlockRefRow, ManifestRow, Row, StorageClass, TableId, placement_hash_of_block};
use hayloft_proto_rpc::message::sync::{MAX_WORK_DONE, WorkDone};
use hayloft_proto_rpc::message::table::{ReadRange, RowBytes};
use hayloft_proto_rpc::quorum;
use hayloft_proto_rpc::transport::body::Body;
use serde_bytes::ByteBuf;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The most references and bytes in one write.
const BATCH_ROWS: usize = 1000;
const BATCH_BYTES: usize = 512 << 10;
/// Calls in flight at once.
const PARALLEL: usize = 16;
/// Manifest rows of one version in one read, each of up to 1,024 blocks.
const MANIFEST_PAGE: u32 = 2;
/// Manifests are read until they list this many blocks, so that each partition's write has many references.
const MANIFEST_BATCH_BLOCKS: usize = 16_384;
/// The timeout for notifying a replica of finished work.
const NOTIFY_DEADLINE: Duration = Duration::from_secs(5);

/// One write of references in one partition. `version_indexes` has the indexes of their versions in the caller's list.
struct ReferenceBatch {
    placement: Hash,
    rows: Vec<RowBytes>,
    version_indexes: BTreeSet<usize>,
}

fn batches(partition_of: impl Fn(&Hash) -> u16, dropped: &[(Subject, Vec<Hash>)]) -> Vec<ReferenceBatch> {
    let mut groups: BTreeMap<u16, Vec<(usize, Hash)>> = BTreeMap::new();
    for (index, (_, blocks)) in dropped.iter().enumerate() {
        for block in blocks.iter().collect::<BTreeSet<_>>() {
            groups.entry(partition_of(block)).or_default().push((index, *block));
        }
    }
    let mut out = Vec::new();
    for references in groups.into_values() {
        let mut batch: Option<(ReferenceBatch, usize)> = None;
        for (index, block) in references {
            let Subject { version, owner } = dropped[index].0.clone();
            let class = StorageClass::Standard;
            let row = BlockRefRow { block, version, created_ms: 0, owner, deleted: true, class };
            let bytes = codec::encode(&row);
            if batch.as_ref().is_some_and(|(b, len)| b.rows.len() >= BATCH_ROWS || *len >= BATCH_BYTES) {
                out.extend(batch.take().map(|(batch, _)| batch));
            }
            let empty = || {
                let placement = placement_hash_of_block(&block);
                (ReferenceBatch { placement, rows: Vec::new(), version_indexes: BTreeSet::new() }, 0)
            };
            let (batch, len) = batch.get_or_insert_with(empty);
            *len += bytes.len();
            batch.version_indexes.insert(index);
            batch.rows.push(RowBytes { table: TableId::BlockRef, bytes });
        }
        out.extend(batch.map(|(batch, _)| batch));
    }
    out
}

/// Deletes the block references of versions. Returns for each version whether all were deleted, and the last error.
pub(super) async fn drop_references(
    node: &Arc<Node>,
    dropped: &[(Subject, Vec<Hash>)],
) -> Result<(Vec<bool>, Option<WorkerError>), WorkerError> {
    let tables = node.rows.plane()?.tables;
    let batches = batches(|block| tables.partition(block.as_bytes()), dropped);
    let writes = batches.into_iter().map(|ReferenceBatch { placement, rows, version_indexes }| async move {
        let done = write_merge(node, placement, rows).await;
        (version_indexes, done)
    });
    let writes: Vec<_> = stream::iter(writes.collect::<Vec<_>>()).buffer_unordered(PARALLEL).collect().await;
    let (mut done, mut failed) = (vec![true; dropped.len()], None);
    for (version_indexes, result) in writes {
        if let Err(error) = result {
            for index in version_indexes {
                done[index] = false;
            }
            failed = Some(error);
        }
    }
    Ok((done, failed))
}

/// Deletes the manifest rows of versions, and the references that they list. Returns the same as [`drop_references`].
pub(super) async fn drop_manifests(
    node: &Arc<Node>,
    subjects: &[Subject],
) -> Result<(Vec<bool>, Option<WorkerError>), WorkerError> {
    let (mut done, mut failed) = (vec![true; subjects.len()], None);
    // The index of a version, and where its next page begins.
    let mut unread: Vec<(usize, Vec<u8>)> = (0..subjects.len()).map(|index| (index, Vec::new())).collect();
    while !unread.is_empty() {
        let (mut dropped, mut tombstones, mut blocks) = (Vec::new(), Vec::new(), 0);
        while !unread.is_empty() && blocks < MANIFEST_BATCH_BLOCKS {
            let cursors = unread.split_off(unread.len().saturating_sub(PARALLEL));
            let reads =
                cursors.iter().map(|(index, from)| read_manifests(node, subjects[*index].version, from));
            for ((index, _), page) in cursors.iter().zip(join_all(reads).await) {
                match page {
                    Ok(page) => {
                        blocks += page.blocks.len();
                        unread.extend(page.next.map(|next| (*index, next)));
                        dropped.push((subjects[*index].clone(), page.blocks));
                        tombstones.push((*index, page.tombstones));
                    }
                    Err(error) => (done[*index], failed) = (false, Some(error)),
                }
            }
        }
        let (are_dropped, error) = drop_references(node, &dropped).await?;
        failed = error.or(failed);
        let mut writes = Vec::new();
        for ((index, rows), is_dropped) in tombstones.into_iter().zip(are_dropped) {
            done[index] &= is_dropped;
            if is_dropped && !rows.is_empty() {
                let placement = Hash::of(subjects[index].version.as_bytes());
                writes.push(async move { (index, write_merge(node, placement, rows).await) });
            }
        }
        for (index, written) in stream::iter(writes).buffer_unordered(PARALLEL).collect::<Vec<_>>().await {
            if let Err(error) = written {
                (done[index], failed) = (false, Some(error));
            }
        }
        unread.retain(|(index, _)| done[*index]);
    }
    Ok((done, failed))
}

/// Some live manifest rows of one version.
struct ManifestPage {
    blocks: Vec<Hash>,
    tombstones: Vec<RowBytes>,
    next: Option<Vec<u8>>,
}

async fn read_manifests(
    node: &Arc<Node>,
    version: VersionId,
    from: &[u8],
) -> Result<ManifestPage, WorkerError> {
    let request = ReadRange {
        table: TableId::Manifest,
        partition_key: version.as_bytes().to_vec(),
        from: from.to_vec(),
        to: None,
        limit: MANIFEST_PAGE,
        omit: 0,
    };
    let (mut rows, next) = read_page::<ManifestRow>(node, Hash::of(version.as_bytes()), request).await?;
    rows.retain(Row::is_live);
    let tombstone = |row| RowBytes {
        table: TableId::Manifest,
        bytes: codec::encode(&ManifestRow { blocks: Vec::new(), deleted: true, ..row }),
    };
    Ok(ManifestPage {
        blocks: rows.iter().flat_map(|row| &row.blocks).map(|entry| entry.hash).collect(),
        tombstones: rows.into_iter().map(tombstone).collect(),
        next: next.filter(|next| **next > *from),
    })
}

/// A page of rows merged from a read quorum, in order, and the start of the next page.
pub(crate) async fn read_page<R: Row>(
    node: &Arc<Node>,
    placement: Hash,
    request: ReadRange,
) -> Result<(Vec<R>, Option<Vec<u8>>), WorkerError> {
    let replies =
        quorum::read(&node.control.cluster, placement, request).await.map_err(WorkerError::other)?;
    let next = replies.iter().filter_map(|(_, reply)| reply.next.as_ref()).min().map(|next| next.to_vec());
    let mut rows: BTreeMap<Vec<u8>, R> = BTreeMap::new();
    for bytes in replies.iter().flat_map(|(_, reply)| &reply.rows) {
        let row: R = codec::decode(bytes).map_err(WorkerError::other)?;
        let key = row.sort_key();
        // Rows beyond the shortest page were not read from the whole quorum.
        if next.as_ref().is_some_and(|next| key >= *next) {
            continue;
        }
        rows.entry(key).and_modify(|merged| merged.merge(&row)).or_insert(row);
    }
    Ok((rows.into_values().collect(), next))
}

/// Dequeues finished work, and notifies the other replicas so that they do not repeat it.
pub(super) async fn finish(node: &Arc<Node>, finished: Vec<(Bytes, Entry)>) -> Result<(), WorkerError> {
    if finished.is_empty() {
        return Ok(());
    }
    let layout = node.control.cluster.layout();
    let mut keys_by_peer: BTreeMap<NodeId, Vec<ByteBuf>> = BTreeMap::new();
    for (key, _) in &finished {
        let Some(partition) = queue::partition_of(key) else { continue };
        for member in members(&layout, Partition(partition)).into_iter().filter(|id| *id != node.id) {
            keys_by_peer.entry(member).or_default().push(ByteBuf::from(key.to_vec()));
        }
    }
    node.rows.plane()?.commit.submit(Job::done(finished)).await?;
    for (member, keys) in keys_by_peer {
        let this = node.clone();
        node.env.spawn("work done", async move {
            for keys in keys.chunks(MAX_WORK_DONE) {
                let done = WorkDone { keys: keys.to_vec() };
                let result = this.control.cluster.call(member, &done, Body::empty(), NOTIFY_DEADLINE).await;
                if let Err(error) = result {
                    // A lost notification is harmless: the replica repeats the work.
                    tracing::debug!(node = %member.short(), %error, "cannot notify a replica of finished work");
                    return;
                }
            }
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::id::{BucketId, VersionId};
    use hayloft_common::schema::BlockOwner;

    #[test]
    fn references_are_batched_by_partition_and_deduplicated() {
        let owner = BlockOwner::Object { bucket: BucketId([1; 16]), shard: 0, key: "k".into() };
        let subject = |n: u16| Subject { version: subject_id(n), owner: owner.clone() };
        let block = |n: u8| Hash([n; 32]);
        let dropped: Vec<_> = (0..1500).map(|n| (subject(n), vec![block(1), block(2), block(1)])).collect();
        let batches = batches(|block| u16::from(block.0[0]), &dropped);
        assert_eq!(batches.iter().map(|b| b.rows.len()).collect::<Vec<_>>(), [1000, 500, 1000, 500]);
        assert_eq!(batches[1].version_indexes, (1000..1500).collect());
        assert_eq!(batches[2].placement, placement_hash_of_block(&block(2)));
        let row: BlockRefRow = codec::decode(&batches[0].rows[3].bytes).unwrap();
        assert_eq!((row.block, row.version, row.created_ms, row.deleted), (block(1), subject_id(3), 0, true));
    }

    fn subject_id(n: u16) -> VersionId {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&n.to_be_bytes());
        VersionId(id)
    }
}
