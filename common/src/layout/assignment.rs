//! One version of the layout, which assigns each partition to its storage nodes.
//!
//! A layout is validated when it is decoded. Every partition must have exactly `replication_factor` different nodes, which have roles
//! and span the required number of zones. With erasure coding or a witness (a metadata-only node), blocks must also survive the loss of
//! any one node.

use super::error::{InvalidLayout, LookupError};
use super::partition::{Partition, partition_of, partition_of_key};
use super::role::{Parameters, Role};
use super::share::Share;
use super::share_rules;
use crate::codec::{Format, encode};
use crate::hash::Hash;
use crate::id::NodeId;
use crate::limits::MAX_PARTITION_BITS;
use crate::schema::StorageClass;
use serde::{Deserialize, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};

/// One version of the layout. Made by [`super::compute`], [`Layout::empty`] or decoding, which check it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Wire")]
pub struct Layout {
    /// Counts the layouts that were applied; 0 means that none was.
    pub version: u64,
    /// There are `2^bits` partitions; fixed at cluster creation.
    pub bits: u8,
    pub parameters: Parameters,
    pub roles: BTreeMap<NodeId, Role>,
    /// The nodes of `roles`, in order.
    pub nodes: Vec<NodeId>,
    /// For each partition the indexes into `nodes` of its copies, ascending.
    pub assignment: Vec<Vec<u16>>,
    /// For each partition, the share (whole block, fragment or nothing) that each node stores of an erasure-coded block, in the order of
    /// `assignment`. Empty if there is neither erasure coding nor a witness.
    pub shares: Vec<Vec<Share>>,
    /// The size in bytes that all partitions can reach before some node is full.
    pub partition_size: u64,
    /// A random ID of the apply request, so that only one of two identical concurrent requests reports success. 0 until
    /// applied.
    pub applied_by: u64,
}

impl Layout {
    /// Version 0: no node has a role yet, and every look-up fails with [`LookupError::NoLayout`].
    pub fn empty(parameters: Parameters, bits: u8) -> Self {
        Self {
            version: 0,
            bits,
            parameters,
            roles: BTreeMap::new(),
            nodes: Vec::new(),
            assignment: Vec::new(),
            shares: Vec::new(),
            partition_size: 0,
            applied_by: 0,
        }
    }

    /// Whether no layout was applied yet.
    pub fn is_empty(&self) -> bool {
        self.version == 0
    }

    pub fn partitions(&self) -> usize {
        1 << self.bits.min(MAX_PARTITION_BITS)
    }

    /// The partition that `hash` maps to.
    pub fn partition_of(&self, hash: &Hash) -> Partition {
        partition_of(hash, self.bits)
    }

    /// The partition of the rows under partition key `pk`.
    pub fn partition_of_key(&self, pk: &[u8]) -> Partition {
        partition_of_key(pk, self.bits)
    }

    /// The nodes that hold `partition`, as many as the replication factor, in order of id.
    pub fn nodes_of(&self, partition: Partition) -> Result<Vec<NodeId>, LookupError> {
        if self.is_empty() {
            return Err(LookupError::NoLayout);
        }
        let copies = self.assignment.get(usize::from(partition.0)).ok_or(LookupError::NoSuchPartition {
            partition: partition.0,
            partitions: self.assignment.len(),
        })?;
        Ok(copies.iter().filter_map(|&i| self.nodes.get(usize::from(i)).copied()).collect())
    }

    /// Whether `node` is one of those that hold `partition`.
    pub fn holds(&self, node: NodeId, partition: Partition) -> bool {
        let copies = self.assignment.get(usize::from(partition.0));
        let index = self.nodes.binary_search(&node).ok();
        copies.zip(index).is_some_and(|(copies, index)| copies.contains(&(index as u16)))
    }

    /// The share that `node` stores of a block of this class in `partition`.
    pub fn share(&self, node: NodeId, partition: Partition, class: StorageClass) -> Share {
        let at = usize::from(partition.0);
        let index = self.nodes.binary_search(&node).ok();
        let copies = self.assignment.get(at);
        let slot = copies.and_then(|copies| copies.iter().position(|i| Some(usize::from(*i)) == index));
        let Some(slot) = slot else { return Share::Nothing };
        match self.shares.get(at).and_then(|shares| shares.get(slot)) {
            Some(share) if class == StorageClass::Coded || self.is_witness(node) => *share,
            _ => Share::Whole,
        }
    }

    /// Whether `node` has the role of a witness.
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.roles.get(&node).is_some_and(|role| role.witness)
    }

    /// Whether some node of `partition` may keep less than the whole of a block.
    pub fn has_shares(&self, partition: Partition) -> bool {
        let shares = self.shares.get(usize::from(partition.0));
        shares.is_some_and(|shares| shares.iter().any(|share| *share != Share::Whole))
    }

    /// Whether `partition` has the same nodes in `other`, with the same shares.
    pub fn same_placement(&self, other: &Self, partition: Partition) -> bool {
        let nodes = self.nodes_of(partition);
        let has_same_share = |node: &NodeId| {
            [StorageClass::Standard, StorageClass::Coded]
                .into_iter()
                .all(|class| self.share(*node, partition, class) == other.share(*node, partition, class))
        };
        nodes == other.nodes_of(partition) && nodes.iter().flatten().all(has_same_share)
    }

    /// All nodes with a role, in order of id; some may hold no partition.
    pub fn storage_nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// The partitions that `node` holds, ascending; none for a node without a role.
    pub fn partitions_of(&self, node: NodeId) -> Vec<Partition> {
        let Ok(index) = self.nodes.binary_search(&node) else { return Vec::new() };
        let index = index as u16;
        let held = self.assignment.iter().enumerate().filter(|(_, copies)| copies.contains(&index));
        held.map(|(partition, _)| Partition(partition as u16)).collect()
    }

    /// The distinct replica sets of `partitions`, without `node`. Sets that have no other member are left out.
    pub fn other_replicas(&self, node: NodeId, partitions: &[Partition]) -> BTreeSet<Vec<NodeId>> {
        let sets = partitions.iter().filter_map(|partition| self.nodes_of(*partition).ok());
        let others = sets.map(|set| set.into_iter().filter(|id| *id != node).collect::<Vec<_>>());
        others.filter(|set| !set.is_empty()).collect()
    }

    /// The number of partitions of every node that holds any, in one pass.
    pub fn partition_counts(&self) -> BTreeMap<NodeId, usize> {
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        for node in self.assignment.iter().flatten().filter_map(|&i| self.nodes.get(usize::from(i))) {
            *counts.entry(*node).or_default() += 1;
        }
        counts
    }

    /// The zone of `node`, if it has a role.
    pub fn zone_of(&self, node: NodeId) -> Option<&str> {
        self.roles.get(&node).map(|role| role.zone.as_str())
    }

    /// A hash that identifies this layout.
    pub fn digest(&self) -> Hash {
        Hash::of(&encode(self))
    }

    /// Checks everything that readers rely on.
    pub(super) fn validate(&self) -> Result<(), InvalidLayout> {
        let fail = |why: String| Err(InvalidLayout(why));
        if self.bits > MAX_PARTITION_BITS {
            return fail(format!("2^{} partitions, at most 2^{MAX_PARTITION_BITS} are supported", self.bits));
        }
        let copies = self.parameters.replication_factor;
        if copies == 0 || copies > 255 {
            return fail(format!("replication factor {copies}"));
        }
        if !self.nodes.iter().eq(self.roles.keys()) {
            return fail("its node list does not match its roles".into());
        }
        if self.is_empty() {
            let is_blank = self.roles.is_empty()
                && self.assignment.is_empty()
                && self.shares.is_empty()
                && self.partition_size == 0;
            return if is_blank { Ok(()) } else { fail("version 0 holds roles or partitions".into()) };
        }
        if self.partition_size == 0 {
            return fail("partition size 0".into());
        }
        if let Some((node, _)) = self.roles.iter().find(|(_, r)| r.capacity == 0 || r.zone.is_empty()) {
            return fail(format!("node {node} has no capacity or no zone"));
        }
        if self.assignment.len() != self.partitions() {
            return fail(format!("{} partitions instead of {}", self.assignment.len(), self.partitions()));
        }
        let zones: Vec<&str> = self.roles.values().map(|role| role.zone.as_str()).collect();
        let zone_count = zones.iter().collect::<BTreeSet<_>>().len();
        let redundancy = self.parameters.effective_zone_redundancy(zone_count);
        for (partition, replicas) in self.assignment.iter().enumerate() {
            let ordered = replicas.windows(2).all(|pair| pair[0] < pair[1]);
            if replicas.len() != copies || !ordered {
                return fail(format!("partition {partition} does not have {copies} different nodes"));
            }
            let mut spanned_zones = BTreeSet::new();
            for &index in replicas {
                let Some(zone) = zones.get(usize::from(index)) else {
                    return fail(format!(
                        "partition {partition} names node number {index} of {}",
                        zones.len()
                    ));
                };
                spanned_zones.insert(*zone);
            }
            if spanned_zones.len() < redundancy {
                return fail(format!(
                    "partition {partition} is in {} of {redundancy} zones",
                    spanned_zones.len()
                ));
            }
        }
        share_rules::validate(&self.roles, &self.parameters, &self.assignment, &self.shares)
    }
}

impl Format for Layout {
    const NAME: &'static str = "layout";
}

/// The storage format: `assignment` holds indexes into `roles`, of one byte each (two when there are more than 256 nodes).
#[derive(Serialize, Deserialize)]
#[serde(rename = "Layout")]
struct Wire {
    version: u64,
    bits: u8,
    parameters: Parameters,
    roles: BTreeMap<NodeId, Role>,
    #[serde(with = "serde_bytes")]
    assignment: Vec<u8>,
    partition_size: u64,
    #[serde(default)]
    applied_by: u64,
    #[serde(default, with = "serde_bytes", skip_serializing_if = "Vec::is_empty")]
    shares: Vec<u8>,
}

/// Whether a node index needs two bytes when there are `nodes` nodes.
fn is_wide(nodes: usize) -> bool {
    nodes > 256
}

/// Implemented manually, because `#[serde(into)]` would clone the replica set of every partition for each encoding.
impl Serialize for Layout {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Wire::from(self).serialize(serializer)
    }
}

impl From<&Layout> for Wire {
    fn from(layout: &Layout) -> Self {
        let indexes = layout.assignment.iter().flatten();
        let assignment = if is_wide(layout.nodes.len()) {
            indexes.flat_map(|i| i.to_be_bytes()).collect()
        } else {
            indexes.map(|&i| i as u8).collect()
        };
        let shares = layout.shares.iter().flatten().map(|share| u8::from(*share)).collect();
        let Layout { version, bits, parameters, partition_size, applied_by, .. } = *layout;
        let roles = layout.roles.clone();
        Self { version, bits, parameters, roles, assignment, partition_size, applied_by, shares }
    }
}

impl TryFrom<Wire> for Layout {
    type Error = InvalidLayout;

    fn try_from(wire: Wire) -> Result<Self, InvalidLayout> {
        let Wire { version, bits, parameters, roles, assignment, partition_size, applied_by, shares } = wire;
        let nodes: Vec<NodeId> = roles.keys().copied().collect();
        let indexes: Vec<u16> = if is_wide(nodes.len()) {
            let (pairs, rest) = assignment.as_chunks::<2>();
            if !rest.is_empty() {
                return Err(InvalidLayout("its partition assignment is truncated".into()));
            }
            pairs.iter().map(|pair| u16::from_be_bytes(*pair)).collect()
        } else {
            assignment.into_iter().map(u16::from).collect()
        };
        let copies = parameters.replication_factor.max(1);
        let assignment = indexes.chunks(copies).map(<[u16]>::to_vec).collect();
        let shares: Result<Vec<Share>, _> = shares.into_iter().map(Share::try_from).collect();
        let shares = shares?.chunks(copies).map(<[Share]>::to_vec).collect();
        let layout =
            Self { version, bits, parameters, roles, nodes, assignment, shares, partition_size, applied_by };
        layout.validate()?;
        Ok(layout)
    }
}
