//! A snapshot of the storage nodes' metadata and disks, for the checks of a quiescent cluster: [`super::replicas`], [`super::copies`] and
//! [`super::leaks`]. Permanently lost nodes are left out.

use hayloft_common::hash::Hash;
use hayloft_common::id::{NodeId, VersionId};
use hayloft_common::layout::{ActiveLayout, Partition, Share};
use hayloft_common::schema::TableId;
use std::collections::{BTreeMap, BTreeSet};

/// Identifies a row by its table and stored key. The key starts with the partition number.
pub type RowName = (TableId, Vec<u8>);

/// The properties of a row that must be equal on all replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowState {
    pub hash: u128,
    /// False for a tombstone.
    pub live: bool,
    /// The row is a tombstone that cannot be collected yet, because its timestamp is ahead of some node's clock.
    pub is_retained: bool,
}

/// Everything one node holds.
#[derive(Clone, Debug, Default)]
pub struct NodeView {
    pub name: String,
    pub id: NodeId,
    pub rows: BTreeMap<RowName, RowState>,
    /// Live references to blocks.
    pub references: BTreeSet<(Hash, VersionId)>,
    /// The versions of live objects and of the parts of open uploads, with their blocks if the row itself lists them.
    pub live_versions: BTreeMap<VersionId, BTreeSet<Hash>>,
    /// The versions of live manifest rows, with the blocks they list.
    pub manifests: BTreeMap<VersionId, BTreeSet<Hash>>,
    /// The blocks in the node's index, each with a description of its defect if the copy is bad.
    pub copies: BTreeMap<Hash, Option<String>>,
    /// The blocks in `copies` that are stored as erasure-coded fragments, each with its fragment index.
    pub fragments: BTreeMap<Hash, u8>,
    /// Whole copies that are longer than the node's fragment would be. Empty unless the blocks were read.
    pub trimmable: BTreeSet<Hash>,
    /// Blocks with a live reference of the standard class.
    pub standard: BTreeSet<Hash>,
    /// The bytes in the spool, where a witness node holds blocks temporarily.
    pub spool_used: u64,
    /// Orphaned block files: they are on disk but not in the index, and should have been removed by now.
    pub orphaned_files: Vec<Hash>,
    /// Blocks that are queued to be checked or trimmed.
    pub unchecked: BTreeSet<Hash>,
    /// Other work in the queue by kind.
    pub queued: BTreeMap<String, usize>,
    /// Derived entries (fingerprints, counters) that differ from a recount.
    pub miscounts: Vec<String>,
}

impl NodeView {
    /// The node's share of a block according to its index: the whole block, one fragment, or nothing.
    pub(super) fn share(&self, block: &Hash) -> Share {
        match self.fragments.get(block) {
            Some(index) => Share::Fragment(*index),
            None if self.copies.contains_key(block) => Share::Whole,
            None => Share::Nothing,
        }
    }
}

/// A snapshot of the layout and of all storage nodes.
#[derive(Clone, Debug)]
pub struct ClusterView {
    pub layout: ActiveLayout,
    pub nodes: Vec<NodeView>,
}

impl ClusterView {
    /// The replicas of a partition, without those that are lost.
    pub(super) fn holders(&self, partition: Partition) -> Vec<&NodeView> {
        let set = self.layout.current.nodes_of(partition).unwrap_or_default();
        self.nodes.iter().filter(|node| set.contains(&node.id)).collect()
    }

    /// The replica set of a block, without lost nodes.
    pub(super) fn holders_of(&self, block: &Hash) -> Vec<&NodeView> {
        // A block is in the same partition as its reference rows, whose partition key is the block's hash.
        self.holders(self.layout.partition_of_key(&block.0))
    }
}

/// The partition of a stored key.
pub(super) fn partition_of(key: &[u8]) -> Partition {
    Partition(key.first_chunk::<2>().map_or(0, |number| u16::from_be_bytes(*number)))
}

/// Formats a row's name for messages.
pub(super) fn show((table, key): &RowName) -> String {
    let text: String = key.get(4..).unwrap_or_default().escape_ascii().to_string();
    format!("{} row {}", table.name(), text.chars().take(120).collect::<String>())
}
