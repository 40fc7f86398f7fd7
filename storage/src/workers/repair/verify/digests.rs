//! The first pass of a verification: computes digests, which are sums of hashes (*terms*), by sequential scans. Blocks and versions whose
//! expected and actual sums match need no individual lookup (`storage/docs/verify.md`).

use super::remote::{DEADLINE, read};
use crate::node::Node;
use crate::tables::digest::{Digest, Term, unmatched_term, version_term};
use crate::workers::WorkerError;
use crate::workers::repair::copy_digest;
use hayloft_common::hash::Hash;
use hayloft_common::id::{NodeId, VersionId};
use hayloft_common::layout::{Partition, Share};
use hayloft_common::schema::{BlockOwner, ManifestRow, Row, TableId};
use hayloft_proto_rpc::message::sync::{ReferenceSums, SumReferences};
use hayloft_proto_rpc::transport::body::Body;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The cost of a quorum read of one reference, relative to adding the reference to a digest.
const LOOKUP_COST: usize = 32;

pub(super) struct Digests {
    /// The shares that this node's references require, minus those in its block index.
    copies: Digest,
    /// The blocks that the cluster's objects list, minus its live references. `None` if this node must look up each reference instead.
    references: Option<Digest>,
    /// Indexed blocks that cannot be read. The digest of copies counts them as present.
    unreadable: BTreeSet<Hash>,
}

impl Digests {
    /// `held` are this node's partitions. `checked` is the number of partitions in which this node compares references with versions.
    pub(super) async fn compute(
        node: &Arc<Node>,
        held: &[Partition],
        checked: usize,
        unreadable: BTreeSet<Hash>,
    ) -> Result<Self, WorkerError> {
        let all = node.control.cluster.layout().current.partitions();
        let references = if checked * LOOKUP_COST >= all { references(node, all).await } else { None };
        Ok(Self { copies: copy_digest::compute(node, held, |_, _, _| true).await?, references, unreadable })
    }

    /// Whether this node holds exactly the share of the block that its references require.
    pub(super) fn confirms_block(&self, block: &Hash) -> bool {
        self.copies.is_matched(&block.0) && !self.unreadable.contains(block)
    }

    /// The share of the block that this node can read.
    pub(super) async fn held(&self, node: &Node, block: Hash) -> Result<Share, WorkerError> {
        let location = node.blocks.locate(block).await?;
        Ok(node.blocks.held(location.filter(|_| !self.unreadable.contains(&block))))
    }

    /// Whether the version's live references are exactly its blocks.
    pub(super) fn confirms_version(&self, version: VersionId) -> bool {
        self.references.as_ref().is_some_and(|digest| digest.is_matched(&version.0))
    }
}

/// Sums all partitions of the cluster. Returns `None` if some partition's replicas are down.
async fn references(node: &Arc<Node>, partitions: usize) -> Option<Digest> {
    let (mut digest, mut failed) = (Digest::default(), BTreeSet::new());
    for partition in (0..partitions).map(|number| Partition(number as u16)) {
        for table in [TableId::Object, TableId::BlockRef] {
            let mut from = None;
            loop {
                let sums = sum_page(node, &SumReferences { table, partition, from }, &mut failed).await?;
                digest.add(sums.terms);
                for (owner, version, chunks) in sums.manifests {
                    let term = manifest_term(node, &owner, version, chunks).await;
                    digest.add([term.unwrap_or(unmatched_term(version))]);
                }
                from = sums.next;
                if from.is_none() {
                    break;
                }
            }
        }
    }
    Some(digest)
}

/// Sums a page locally if possible, otherwise on a replica that has not `failed` yet.
async fn sum_page(
    node: &Arc<Node>,
    query: &SumReferences,
    failed: &mut BTreeSet<NodeId>,
) -> Option<ReferenceSums> {
    let cluster = &node.control.cluster;
    let mut replicas = cluster.layout().read_set(query.partition).ok()?;
    // Without a majority, anti-entropy cannot have brought the remaining replicas up to date.
    let down = replicas.iter().filter(|id| cluster.pool().dial_error(**id).is_some()).count();
    if 2 * down >= replicas.len() {
        return None;
    }
    replicas.retain(|id| !failed.contains(id));
    replicas.sort_by_key(|id| *id != node.id);
    for replica in replicas {
        match cluster.call(replica, query, Body::empty(), DEADLINE).await {
            Ok((sums, _)) if sums.next.is_none() || sums.next > query.from => return Some(sums),
            Ok(_) => tracing::warn!(peer = %replica.short(), "a node's pages of references do not advance"),
            Err(error) => tracing::debug!(peer = %replica.short(), %error, "a node cannot sum references"),
        }
        failed.insert(replica);
    }
    tracing::info!(
        partition = query.partition.0,
        "no replica can sum a partition's references, so this verification looks up each one, which is slower"
    );
    None
}

/// The term of the blocks in a version's manifest rows. `None` if one cannot be read, which the second pass reports.
async fn manifest_term(
    node: &Arc<Node>,
    owner: &BlockOwner,
    version: VersionId,
    chunks: u32,
) -> Option<Term> {
    let is_local = node.control.is_member(node.control.cluster.layout().partition_of_key(&version.0));
    let mut blocks = BTreeSet::new();
    for chunk in (0..chunks).map(u32::to_be_bytes) {
        let row: Option<ManifestRow> = if is_local {
            node.rows.read_tables(move |tables, view| tables.row(view, &version.0, &chunk)).await.ok()?
        } else {
            read(node, version.0.to_vec(), chunk.to_vec()).await.ok()?
        };
        blocks.extend(row.filter(Row::is_live)?.blocks.iter().map(|block| block.hash));
    }
    Some(version_term(owner, version, blocks))
}
