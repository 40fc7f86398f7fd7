//! The checks that need other nodes: whether the rows that a row refers to exist, and whether replicas are equal.

use super::digests::Digests;
use super::remote::{DEADLINE, read};
use super::rows::{Claim, Page};
use crate::meta::Space;
use crate::node::Node;
use crate::tables::fingerprint::Leaves;
use crate::tables::queue::Work;
use crate::workers::WorkerError;
use crate::workers::gc::write_merge;
use crate::workers::state::findings::{
    LOST_BLOCK, LOST_REFERENCE, MISSING_BLOCK, REPLICAS_DIFFER, StepFindings,
};
use futures::stream::{self, StreamExt as _};
use hayloft_common::codec;
use hayloft_common::hash::Hash;
use hayloft_common::id::{NodeId, VersionId};
use hayloft_common::layout::{Partition, Share};
use hayloft_common::schema::{
    BlockOwner, BlockRefRow, ManifestRow, ObjectRow, PartRow, Row, StorageClass, TableId, UploadRow,
    index_partition_key, placement_hash_of_block,
};
use hayloft_proto_rpc::message::sync::{AreQueued, ReadTotals, RowSum};
use hayloft_proto_rpc::message::table::RowBytes;
use hayloft_proto_rpc::transport::body::Body;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Requests in flight at once.
const PARALLEL: usize = 64;
/// How often a replica is asked before it counts as different or unreachable, and the pause between attempts.
pub(super) const ATTEMPTS: usize = 6;
pub(super) const PAUSE: Duration = Duration::from_secs(1);

type Problem = Option<(&'static str, String, Verdict)>;

enum Verdict {
    Problem,
    Pending,
}

/// Checks that the rows and blocks that a page refers to exist. `is_primary` enables the checks that involve other nodes. If
/// `has_checked_shares` is set, lost blocks have already been reported and are skipped.
pub(super) async fn check_claims(
    node: &Arc<Node>,
    page: Page,
    digests: &Digests,
    lost: &BTreeSet<Hash>,
    is_primary: bool,
    has_checked_shares: bool,
    found: &mut StepFindings,
) -> Result<(), WorkerError> {
    found.rows += page.rows;
    *found.pending.entry("tombstone").or_default() += page.tombstones;
    found.pending.retain(|_, count| *count > 0);
    for damaged in page.damaged {
        found.add_problem("damaged row", damaged);
    }
    found.references += page.claims.iter().filter_map(Claim::reference).count() as u64;
    let is_confirmed = |claim: &Claim| match claim {
        Claim::Version { version, .. } => !is_primary || digests.confirms_version(*version),
        Claim::Reference(row) => {
            digests.confirms_block(&row.block) && (!is_primary || digests.confirms_version(row.version))
        }
        Claim::Part(_) | Claim::Manifest { .. } => !is_primary,
    };
    let unconfirmed = page.claims.into_iter().filter(|claim| !is_confirmed(claim));
    let results: Vec<_> = unconfirmed.map(|claim| evaluate(node, claim, digests, is_primary, lost)).collect();
    let mut results = stream::iter(results).buffered(PARALLEL);
    while let Some(result) = results.next().await {
        for (kind, what, verdict) in result? {
            match verdict {
                Verdict::Problem if has_checked_shares && kind == LOST_BLOCK => {}
                Verdict::Problem => found.add_problem(kind, what),
                Verdict::Pending => found.pending(kind),
            }
        }
    }
    Ok(())
}

/// Whether a peer was reported as unreachable and has not connected since. Asking it about every partition would take minutes.
pub(super) fn is_still_down(node: &Node, peer: NodeId, found: &StepFindings) -> bool {
    found.unreachable_peers.contains(&peer) && !node.control.cluster.pool().peer_stats(peer).connected
}

/// Whether this node is the replica with the lowest ID, which runs the checks that involve several nodes.
pub(super) fn is_primary_verifier(node: &Node, partition: Partition) -> bool {
    let layout = node.control.cluster.layout();
    layout.current.nodes_of(partition).is_ok_and(|set| set.iter().min() == Some(&node.id))
}

/// Whether this node is the reachable replica with the lowest ID, which checks the shares (copies or fragments) of each block across replicas.
pub(super) fn is_share_verifier(node: &Node, partition: Partition) -> bool {
    let cluster = &node.control.cluster;
    let is_down = |id: &NodeId| cluster.pool().dial_error(*id).is_some();
    let set = cluster.layout().current.nodes_of(partition).unwrap_or_default();
    set.into_iter().filter(|id| *id == node.id || !is_down(id)).min() == Some(node.id)
}

async fn evaluate(
    node: &Arc<Node>,
    claim: Claim,
    digests: &Digests,
    is_primary: bool,
    lost: &BTreeSet<Hash>,
) -> Result<Vec<(&'static str, String, Verdict)>, WorkerError> {
    let mut mismatches = Vec::new();
    match claim {
        Claim::Version { owner, version, blocks, manifests } => {
            mismatches.extend(version_has_references(node, &owner, version, &blocks, manifests).await?);
        }
        Claim::Part(part) => mismatches.extend(part_has_upload(node, &part).await?),
        Claim::Manifest { version, chunk, block: Some(block) } => {
            let is_referenced = has_reference(node, block, version).await?;
            let what = || format!("manifest row {chunk} of version {version}");
            mismatches
                .extend((!is_referenced).then(|| ("manifest without reference", what(), Verdict::Problem)));
        }
        Claim::Reference(reference) => {
            mismatches.extend(reference_has_block(node, &reference, digests, lost).await?);
            if is_primary && !digests.confirms_version(reference.version) {
                mismatches.extend(reference_has_version(node, &reference).await?);
            }
        }
        Claim::Manifest { block: None, .. } => {}
    }
    Ok(mismatches)
}

async fn has_reference(node: &Arc<Node>, block: Hash, version: VersionId) -> Result<bool, WorkerError> {
    let row: Option<BlockRefRow> = read(node, block.0.to_vec(), version.0.to_vec()).await?;
    Ok(row.is_some_and(|row| row.is_live()))
}

/// Whether the owner's row still has this version.
pub(super) async fn is_version_live(
    node: &Arc<Node>,
    owner: &BlockOwner,
    version: VersionId,
) -> Result<bool, WorkerError> {
    match owner {
        BlockOwner::Object { bucket, shard, .. } | BlockOwner::Converted { bucket, shard, .. } => {
            let (_, sort_key) = owner.row(version);
            let row: Option<ObjectRow> = read(node, index_partition_key(bucket, *shard), sort_key).await?;
            Ok(row.is_some_and(|row| row.live().is_some_and(|v| v.blocks_id() == version)))
        }
        BlockOwner::Part { bucket, shard, key, upload, number } => {
            let base = index_partition_key(bucket, *shard);
            let sort_key = PartRow::sort_key_of(key, upload, *number);
            let part: Option<PartRow> = read(node, base.clone(), sort_key).await?;
            if part.is_none_or(|row| row.live().is_none_or(|v| v.id != version)) {
                return Ok(false);
            }
            let upload: Option<UploadRow> = read(node, base, UploadRow::sort_key_of(key, upload)).await?;
            Ok(upload.is_some_and(|row| row.is_live()))
        }
    }
}

/// Whether any replica of the partition key has any of this work queued.
async fn is_queued(node: &Arc<Node>, partition_key: &[u8], work: &[Work]) -> Result<bool, WorkerError> {
    let layout = node.control.cluster.layout();
    let partition = layout.partition_of_key(partition_key);
    let keys = work.iter().map(|work| serde_bytes::ByteBuf::from(work.key(partition.0))).collect();
    let query = AreQueued { partition, keys };
    for peer in layout.current.nodes_of(partition).unwrap_or_default() {
        let answer = if peer == node.id {
            node.rows.are_queued(query.keys.clone()).await
        } else {
            node.control
                .cluster
                .call(peer, &query, Body::empty(), DEADLINE)
                .await
                .map(|(reply, _)| reply.queued)
        };
        // A node that is down is ignored, because the other replicas queue the same work.
        if answer.is_ok_and(|queued| queued.contains(&true)) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn version_has_references(
    node: &Arc<Node>,
    owner: &BlockOwner,
    version: VersionId,
    blocks: &[Hash],
    manifests: u32,
) -> Result<Problem, WorkerError> {
    let (mut blocks, mut lost_manifest) = (blocks.to_vec(), None);
    for chunk in 0..manifests {
        let row: Option<ManifestRow> = read(node, version.0.to_vec(), chunk.to_be_bytes().to_vec()).await?;
        match row.filter(Row::is_live) {
            Some(row) => blocks.extend(row.blocks.iter().map(|block| block.hash)),
            None => lost_manifest = Some(format!("manifest row {chunk}")),
        }
    }
    let mut unreferenced = Vec::new();
    for block in blocks {
        if !has_reference(node, block, version).await? {
            unreferenced.push(block);
        }
    }
    let Some(missing) = unreferenced.first().map(Hash::to_string).or(lost_manifest) else { return Ok(None) };
    // The version may have been overwritten or deleted since the page was read.
    if !is_version_live(node, owner, version).await? {
        return Ok(None);
    }
    // Recreate the missing references, which repair, `block purge` and loss acknowledgement depend on. Deleted references stay deleted.
    for block in unreferenced {
        let reference = BlockRefRow {
            block,
            version,
            created_ms: node.env.wall_millis(),
            owner: owner.clone(),
            deleted: false,
            class: StorageClass::Standard,
        };
        let row = RowBytes { table: TableId::BlockRef, bytes: codec::encode(&reference) };
        write_merge(node, placement_hash_of_block(&block), vec![row]).await?;
    }
    Ok(Some((LOST_REFERENCE, format!("{missing}, of {}", describe_object(owner, version)), Verdict::Problem)))
}

async fn part_has_upload(node: &Arc<Node>, part: &PartRow) -> Result<Problem, WorkerError> {
    let base = index_partition_key(&part.bucket, part.shard);
    let upload: Option<UploadRow> =
        read(node, base.clone(), UploadRow::sort_key_of(&part.key, &part.upload)).await?;
    if upload.is_some_and(|row| row.is_live()) {
        return Ok(None);
    }
    let (bucket, shard, key) = (part.bucket, part.shard, part.key.clone());
    let work = Work::DropParts { bucket, shard, key, upload: part.upload };
    let verdict = if is_queued(node, &base, &[work]).await? { Verdict::Pending } else { Verdict::Problem };
    let what = format!("part {} of upload {} of {:?}", part.number, part.upload, part.key);
    Ok(Some(("part of a closed upload", what, verdict)))
}

/// A block and the object that needs it. `hayloft verify` groups lost blocks by what follows ", of ".
pub(super) fn describe(reference: &BlockRefRow) -> String {
    format!("{}, of {}", reference.block, describe_object(&reference.owner, reference.version))
}

fn describe_object(owner: &BlockOwner, blocks_id: VersionId) -> String {
    let (BlockOwner::Object { bucket, key, .. }
    | BlockOwner::Converted { bucket, key, .. }
    | BlockOwner::Part { bucket, key, .. }) = owner;
    let which = match owner {
        BlockOwner::Part { upload, .. } => format!(", unfinished upload {upload}"),
        BlockOwner::Converted { version, .. } if version.is_versioned() => format!(", version {version}"),
        BlockOwner::Object { .. } if blocks_id.is_versioned() => {
            format!(", version {blocks_id}")
        }
        BlockOwner::Object { .. } | BlockOwner::Converted { .. } => String::new(),
    };
    format!("object {key:?} in bucket {bucket}{which}")
}

/// Whether this node holds its target share of the block. `lost` are the blocks that resync has found nowhere.
async fn reference_has_block(
    node: &Arc<Node>,
    reference: &BlockRefRow,
    digests: &Digests,
    lost: &BTreeSet<Hash>,
) -> Result<Problem, WorkerError> {
    let block = reference.block;
    let held = digests.held(node, block).await?;
    // An acknowledged loss is reported by the node that checks the shares across replicas.
    if held == Share::Whole || reference.is_loss_acknowledged() {
        return Ok(None);
    }
    let target = node.blocking(move |node| Ok(node.target_share(&*node.rows.engine.snapshot(), &block)?));
    if held.covers(target.await?) {
        return Ok(None);
    }
    // A failed write can leave references to blocks that exist nowhere. No object needs those.
    if lost.contains(&block) && is_version_live(node, &reference.owner, reference.version).await? {
        return Ok(Some((LOST_BLOCK, describe(reference), Verdict::Problem)));
    }
    let queued = is_queued_here(node, &Work::CheckBlock { block }, &block.0).await?;
    let verdict = if queued { Verdict::Pending } else { Verdict::Problem };
    Ok(Some((MISSING_BLOCK, format!("{block}"), verdict)))
}

async fn is_queued_here(node: &Arc<Node>, work: &Work, partition_key: &[u8]) -> Result<bool, WorkerError> {
    let key = work.key(node.rows.plane()?.tables.partition(partition_key));
    let found = node.rows.blocking(move |rows| Ok(rows.engine.get(Space::Queue, &key)?));
    Ok(found.await?.is_some())
}

async fn reference_has_version(node: &Arc<Node>, reference: &BlockRefRow) -> Result<Problem, WorkerError> {
    let BlockRefRow { block, version, owner, .. } = reference;
    if is_version_live(node, owner, *version).await? {
        return Ok(None);
    }
    let what = format!("block {block}, version {version} of {owner:?}");
    let check = Work::CheckRef { block: *block, version: *version };
    if is_queued(node, &block.0, &[check]).await? {
        return Ok(Some(("reference of an uncommitted version", what, Verdict::Pending)));
    }
    let mut work = vec![Work::DropVersion {
        version: *version,
        owner: owner.clone(),
        blocks: Vec::new(),
        manifest_chunks: 0,
    }];
    if let BlockOwner::Part { bucket, shard, key, upload, .. } = owner {
        let (bucket, shard, key, upload) = (*bucket, *shard, key.clone(), *upload);
        work.push(Work::DropParts { bucket, shard, key, upload });
    }
    if is_queued(node, &owner.partition_key(), &work).await? {
        return Ok(Some(("reference of a superseded version", what, Verdict::Pending)));
    }
    // The work may have been done between the two requests.
    if !has_reference(node, *block, *version).await? || is_version_live(node, owner, *version).await? {
        return Ok(None);
    }
    Ok(Some(("reference without a version", what, Verdict::Problem)))
}

/// Compares the fingerprints of a partition with the other replicas'.
pub(super) async fn compare_replicas(
    node: &Arc<Node>,
    partition: Partition,
    found: &mut StepFindings,
) -> Result<(), WorkerError> {
    if !is_primary_verifier(node, partition) {
        return Ok(());
    }
    let peers = node.control.cluster.layout().current.nodes_of(partition).unwrap_or_default();
    for peer in peers.into_iter().filter(|peer| *peer != node.id) {
        if is_still_down(node, peer, found) {
            continue;
        }
        let mut last = Ok(Vec::new());
        for attempt in 0..ATTEMPTS {
            if attempt > 0 {
                node.control.cluster.pool().probe(peer);
                tokio::time::sleep(PAUSE).await;
            }
            last = differing_tables(node, peer, partition).await;
            if last.as_ref().is_ok_and(Vec::is_empty) {
                break;
            }
        }
        match last {
            Ok(tables) => {
                for table in tables {
                    let what =
                        format!("table {} partition {} on {}", table.name(), partition.0, peer.short());
                    found.add_problem(REPLICAS_DIFFER, what);
                }
            }
            Err(error) => found.unreachable(peer, partition, &error.to_string()),
        }
    }
    Ok(())
}

async fn differing_tables(
    node: &Arc<Node>,
    peer: NodeId,
    partition: Partition,
) -> Result<Vec<TableId>, WorkerError> {
    let query = ReadTotals { partitions: vec![partition] };
    let (theirs, _) = node.control.cluster.call(peer, &query, Body::empty(), DEADLINE).await?;
    let ours = node.blocking(move |node| {
        let view = node.rows.engine.snapshot();
        let mut sums = BTreeMap::new();
        for table in TableId::ALL {
            let leaves = Leaves::read(&*view, table, partition.0);
            let total = leaves?.total();
            sums.insert(table, RowSum { sum: total.sum.to_le_bytes(), rows: total.rows });
        }
        Ok(sums)
    });
    let ours = ours.await?;
    let theirs: BTreeMap<TableId, RowSum> =
        theirs.totals.into_iter().map(|(table, _, sum)| (table, sum)).collect();
    let sum_of = |sums: &BTreeMap<TableId, RowSum>, table| sums.get(&table).copied().unwrap_or_default();
    let differs = |table: &TableId| sum_of(&ours, *table) != sum_of(&theirs, *table);
    Ok(TableId::ALL.into_iter().filter(differs).collect())
}
