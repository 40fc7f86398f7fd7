//! Split-brain checks for forced layouts. An operator forces a layout with `force-new-cluster`, without consensus, after losing the other nodes. A
//! member must not adopt that layout if those nodes are in fact running (`common/docs/data-safety.md`, "Forced layouts"), unless the owner has
//! chosen it with the recovery key.

use crate::roster::MemberRole;
use crate::transport::pool::Pool;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, ConsistencyMode, Partition, read_quorum};

/// Whether a storage node is a member, and the last attempt to connect to it has not failed.
pub(crate) fn may_be_up(pool: &Pool, node: NodeId) -> bool {
    pool.trust().role_of(node).is_ok() && pool.dial_error(node).is_none() && !pool.addresses(node).is_empty()
        || pool.peer_stats(node).connected
}

/// Whether adopting `forced` would risk a split brain. It would if the nodes of `layout` that `forced` excludes may still form a read quorum, or if
/// one of them may be running on this gateway's machine. The roster identifies that local node. The fallback is `local_node`, the peer on the local
/// socket.
pub(crate) fn is_contested(
    pool: &Pool,
    local_node: Option<NodeId>,
    layout: &ActiveLayout,
    forced: &ActiveLayout,
) -> bool {
    let is_excluded_and_up = |node: &NodeId| !forced.has_role(*node) && may_be_up(pool, *node);
    let has_quorum = |partition: usize| {
        let nodes = layout.read_set(Partition(partition as u16)).unwrap_or_default();
        nodes.iter().filter(|node| is_excluded_and_up(node)).count()
            >= read_quorum(ConsistencyMode::Consistent, nodes.len())
    };
    node_of_own_machine(pool)
        .or(local_node)
        .is_some_and(|node| layout.has_role(node) && is_excluded_and_up(&node))
        || (0..layout.current.partitions()).any(has_quorum)
}

/// Whether a member at `own_epoch` may adopt the layout of `epoch` although the owner has chosen several sides. Each side may have acknowledged
/// writes, so a member stays on the side that it was on. One that was on none follows only the node on its machine.
pub(crate) fn is_own_side(pool: &Pool, own_epoch: u64, epoch: u64) -> bool {
    let choices = pool.trust().choices();
    let Some(side) = choices.side_of(epoch).filter(|_| choices.are_in_conflict()) else { return true };
    match choices.side_of(own_epoch) {
        Some(own) => own == side,
        None => node_of_own_machine(pool).is_some_and(|node| side.nodes.contains(&node)),
    }
}

/// The storage node that the roster lists on this gateway's machine.
pub(crate) fn node_of_own_machine(pool: &Pool) -> Option<NodeId> {
    let roster = pool.trust().roster()?;
    let own = roster.member(pool.local_id()).filter(|own| own.role == MemberRole::Gateway)?;
    roster
        .members()
        .find(|member| member.role == MemberRole::Storage && member.name == own.name)
        .map(|member| member.id)
}
