//! Checks that a reader's cursor passes a date only when no write quorum can still accept an event with that date.
//!
//! The loss of such an event also needs a writer whose clock is behind, and replicas that have not compared their rows yet. Random runs
//! seldom have all of that, so this looks at the nodes' tables.

use crate::options::Dishonesty;
use crate::world::{RunningGateway, World};
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, write_quorum};
use hayloft_gateway::data::Shard;
use hayloft_storage::node::Node;
use hayloft_storage::tables::Overlay;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// The layout and the running nodes at the start of a read. A node that restarts during the read may have lost its disks, and is not checked.
pub(super) struct BeforeRead {
    layout: Arc<ActiveLayout>,
    nodes: BTreeMap<NodeId, (usize, Weak<Node>)>,
}

impl BeforeRead {
    pub(super) fn new(world: &World, daemon: &RunningGateway) -> Self {
        let running = |host| Some((world.id(host), (host, Arc::downgrade(&world.node(host)?))));
        let nodes = world.storage_hosts().filter_map(running).collect();
        Self { layout: daemon.membership.cluster().layout(), nodes }
    }

    /// Whether a write quorum lacks a fence at `date`, which the read has passed.
    pub(super) fn is_unfenced(
        &self,
        world: &World,
        daemon: &RunningGateway,
        shard: Shard,
        date: u64,
    ) -> bool {
        let (cluster, partition_key) = (daemon.membership.cluster(), shard.partition_key());
        // A dishonest node may report a fence that it has not stored.
        if cluster.layout().epoch != self.layout.epoch || world.knobs.encryption.dishonesty != Dishonesty::Off
        {
            return false;
        }
        let fence_of = |id: &NodeId| {
            let (host, before) = self.nodes.get(id)?;
            let node = world.node(*host).filter(|node| std::ptr::eq(Arc::as_ptr(node), before.as_ptr()))?;
            // Under a later layout, the node may have dropped the partition.
            (node.control.cluster.layout().epoch == self.layout.epoch).then_some(())?;
            let view = node.rows.engine.snapshot();
            let marks = node.rows.plane().ok()?.tables.feed_watermarks(&Overlay::new(&*view), &partition_key);
            Some(marks.ok()?.fence)
        };
        let sets = self.layout.write_sets(self.layout.partition_of_key(&partition_key)).unwrap_or_default();
        sets.iter().any(|set| {
            let unfenced = set.iter().filter_map(fence_of).filter(|fence| *fence < date).count();
            unfenced >= write_quorum(cluster.consistency_mode(), set.len())
        })
    }
}
