//! Compares this node's stored share of a block with the share that the layout and its references require, and bounds a witness's spool
//! (`common/docs/shares.md`).
//!
//! A node's *share* of a block is the part that it stores: the whole block, one erasure-coded fragment, or nothing. A *witness* is a node that
//! holds metadata, and keeps blocks only temporarily, in a bounded space called its *spool*.

use super::Node;
use super::blocks::indexed_location;
use crate::blocks::Location;
use crate::meta::View;
use crate::tables::{Overlay, Tables, TablesError};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Partition, Share};
use hayloft_common::schema::{StorageClass, placement_hash_of_block};
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::block::Spool;
use std::sync::atomic::{AtomicU64, Ordering};

/// The beginning of the error of a full spool.
pub(crate) const SPOOL_OF_WITNESS: &str = "the spool of witness";

/// A node's actual and target share of a referenced block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The index entry, even if its disk cannot be read.
    pub location: Option<Location>,
    pub held: Share,
    pub target: Share,
    /// The share that a repair must store: it covers both the target and the previously stored share.
    pub wanted: Share,
}

impl Holding {
    /// Whether something must be fetched.
    pub fn needs_fetch(&self) -> bool {
        !self.held.covers(self.wanted)
    }

    /// Whether the node stores more than its target share.
    pub fn is_excess(&self) -> bool {
        self.held != self.target && self.held.covers(self.target)
    }
}

/// Space in the spool for a block that is being written.
pub(crate) struct SpoolClaim<'a>(&'a AtomicU64, u64);

impl Drop for SpoolClaim<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Node {
    /// Computes the actual and target share of a block with a live reference in one of this node's partitions. Blocks its thread.
    pub fn holding(
        &self,
        layout: &ActiveLayout,
        view: &dyn View,
        block: &Hash,
    ) -> Result<Holding, TablesError> {
        let partition = layout.partition_of(&placement_hash_of_block(block));
        let [standard, coded] = [StorageClass::Standard, StorageClass::Coded]
            .map(|class| layout.target_share(self.id, partition, class));
        let is_coded = || {
            let references = Tables::new(layout.current.bits).references(&Overlay::new(view), block);
            references.map(|references| references.class == StorageClass::Coded)
        };
        // Assume the standard storage class if a reference is corrupt.
        let target = if standard != coded && is_coded().unwrap_or(false) { coded } else { standard };
        let location = indexed_location(view, block)?;
        let previous_share = match location {
            _ if self.blocks.lost_whole_copies.lock().contains(block) => Share::Whole,
            Some(location) => location.share(),
            None => Share::Nothing,
        };
        Ok(Holding {
            location,
            held: self.blocks.held(location),
            target,
            wanted: target.join(previous_share),
        })
    }

    /// What this node should hold of a block: nothing if it has no live reference. Blocks its thread.
    pub fn target_share(&self, view: &dyn View, block: &Hash) -> Result<Share, TablesError> {
        let layout = self.control.cluster.layout();
        if !Tables::new(layout.current.bits).is_referenced(&Overlay::new(view), block)? {
            return Ok(Share::Nothing);
        }
        Ok(self.holding(&layout, view, block)?.target)
    }

    /// The state of the spool, if this node is a witness.
    pub fn spool(&self) -> Option<Spool> {
        let layout = self.control.cluster.layout();
        // Use the limit of the newest layout, even a queued one, so that enlarging the spool need not wait for a slow layout change to finish.
        let roles = layout.live().chain(&layout.queued).filter_map(|layout| layout.roles.get(&self.id));
        let role = roles.filter(|role| role.witness).last()?;
        Some(Spool { used: self.blocks.store.live_bytes(), limit: role.capacity })
    }

    /// Claims spool space for a new block of `partition`, if this node is its witness.
    pub(crate) fn claim_spool(
        &self,
        partition: Partition,
        bytes: u64,
    ) -> Result<Option<SpoolClaim<'_>>, RpcError> {
        let layout = self.control.cluster.layout();
        let is_witness = layout.target_share(self.id, partition, StorageClass::Standard) == Share::Nothing;
        let Some(Spool { used, limit }) = is_witness.then(|| self.spool()).flatten() else { return Ok(None) };
        let writing = self.blocks.spooling.fetch_add(bytes, Ordering::Relaxed);
        let claim = SpoolClaim(&self.blocks.spooling, bytes);
        if used + writing + bytes <= limit {
            return Ok(Some(claim));
        }
        let pool = self.control.cluster.pool();
        let others =
            layout.read_set(partition).unwrap_or_default().into_iter().filter(|node| *node != self.id);
        let down: Vec<String> =
            others.filter(|node| !pool.peer_stats(*node).connected).map(|node| self.name_of(node)).collect();
        let cause = if down.is_empty() {
            "another node is failing or slow".into()
        } else {
            format!("{} is down", down.join(" and "))
        };
        let text = format!(
            "{SPOOL_OF_WITNESS} {} is full ({used} of {limit} bytes), and {cause}; bring that node back, or enlarge the spool with \
             `hayloft layout assign {} --witness SIZE`",
            self.name_of(self.id),
            self.id.short()
        );
        Err(RpcError::remote(RemoteCode::NoSpace, text))
    }

    /// A node's machine name or host name, as `hayloft status` shows it.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        let roster = self.control.cluster.pool().trust().roster();
        let machine = roster.and_then(|roster| Some(roster.member(node)?.name.clone()));
        let host = || {
            self.control.membership.peers().into_iter().find(|peer| peer.id == node).map(|peer| peer.hostname)
        };
        machine.or_else(host).unwrap_or_else(|| node.short())
    }
}
