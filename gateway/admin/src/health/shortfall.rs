//! Compares each node's share of the stored data under a layout with the space that it has.

use super::capacity::offered_bytes;
use super::facts::{Facts, working_disks};
use crate::layout::peak::{PartitionBytes, Usage};
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Layout};
use std::collections::BTreeMap;

const MB: u64 = 1_000_000;

/// A node that is too small for its share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Shortfall {
    pub(crate) node: NodeId,
    pub(super) needed: u64,
    /// Its capacity in the layout.
    pub(super) capacity: u64,
    /// What its disks and its host's limit allow; `u64::MAX` if that is unknown.
    pub(super) offered: u64,
    /// The cluster was at least as overfull before, so refusing the layout would help nobody.
    pub(crate) is_no_worse: bool,
}

impl Shortfall {
    pub(crate) fn describe(&self, facts: &Facts) -> String {
        let limit = if self.needed > self.capacity && self.capacity <= self.offered {
            format!("its capacity of {}", human_size(self.capacity))
        } else {
            format!("the {} that it offers", human_size(self.offered))
        };
        format!("{} must store about {}, more than {limit}", facts.name(self.node), human_size(self.needed))
    }

    /// How to give the node enough space, with a quarter to spare for metadata and new data.
    pub(crate) fn remedy(&self, facts: &Facts) -> String {
        let (name, size) = (facts.cli_name(self.node), (self.needed + self.needed / 4).div_ceil(MB));
        let limit = facts.report(self.node).and_then(|report| report.hosting?.limit_bytes);
        let on_machine = (self.needed > self.offered).then(|| match limit {
            Some(limit) if limit <= self.offered => {
                format!("have `hayloft capacity {size}MB` run on that machine")
            }
            _ => "enlarge its disks".to_owned(),
        });
        let in_layout = (self.needed > self.capacity)
            .then(|| format!("run `hayloft layout assign {name} --capacity {size}MB`"));
        let steps: Vec<String> = on_machine.into_iter().chain(in_layout).collect();
        format!("To give {name} more space, {}.", steps.join(", and "))
    }
}

/// Estimates the size of a partition from the nodes' reports. `stored` is the logical size of all objects and uploads, if it is known.
pub(crate) fn partition_bytes(facts: &Facts, stored: Option<u64>) -> PartitionBytes {
    let usage = facts.nodes.iter().filter_map(|(id, node)| {
        let report = node.report.as_deref()?;
        let fragment_bytes = report.shares.as_ref().map_or(0, |shares| shares.fragment_bytes);
        Some(Usage { node: *id, bytes: report.current_bytes()?, fragment_bytes })
    });
    let layout = facts.layout.read_layout();
    let sizes = PartitionBytes::estimate(layout, usage);
    stored.map_or(sizes, |stored| sizes.at_most(stored, layout.partitions()))
}

/// A node that has a failed disk is repaired by replacing that, so its remaining disks do not limit a layout.
pub(super) fn offered(facts: &Facts, node: NodeId) -> u64 {
    let report = facts.report(node).filter(|report| report.used_bytes.is_some());
    report
        .filter(|report| working_disks(report).count() == report.status.disks.len())
        .map_or(u64::MAX, offered_bytes)
}

/// Whether `needed / space` is at most `other_needed / other_space`.
fn is_no_fuller((needed, space): (u64, u64), (other_needed, other_space): (u64, u64)) -> bool {
    u128::from(needed) * u128::from(other_space) <= u128::from(other_needed) * u128::from(space)
}

/// The nodes of `next` that cannot hold their share of the stored data.
///
/// A shortfall is no worse than `before` in three cases. The node itself was at least as overfull. Or only its capacity in the layout is too
/// small, and some node exceeded its own as much. Or it replaces a lost node that did.
pub(crate) fn shortfalls(
    facts: &Facts,
    before: &ActiveLayout,
    next: &Layout,
    sizes: PartitionBytes,
) -> Vec<Shortfall> {
    let loads = |layout: &Layout| -> BTreeMap<NodeId, (u64, u64)> {
        let load = |(node, needed)| {
            Some((node, (needed, layout.roles.get(&node).filter(|role| !role.witness)?.capacity)))
        };
        sizes.by_node(layout, None).into_iter().filter_map(load).collect()
    };
    let (held, newest) = (loads(before.read_layout()), loads(before.newest()));
    let is_lost = |node: &NodeId| !next.roles.contains_key(node) && !facts.is_connected(*node);
    let shortfall = |(node, (needed, capacity)): (NodeId, (u64, u64))| {
        let offered = offered(facts, node);
        let load = (needed, capacity.min(offered));
        let was_as_full = [&held, &newest]
            .into_iter()
            .filter_map(|earlier| earlier.get(&node))
            .any(|(needed, capacity)| is_no_fuller(load, (*needed, offered.min(*capacity))));
        let is_comparable = |other: &NodeId| needed <= offered || is_lost(other) && !held.contains_key(&node);
        (needed > load.1).then(|| Shortfall {
            node,
            needed,
            capacity,
            offered,
            is_no_worse: was_as_full
                || held.iter().any(|(other, earlier)| is_comparable(other) && is_no_fuller(load, *earlier)),
        })
    };
    loads(next).into_iter().filter_map(shortfall).collect()
}
