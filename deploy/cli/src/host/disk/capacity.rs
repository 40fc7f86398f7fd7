//! Makes a node's capacity in the layout follow its disks.

use super::machine::Machine;
use crate::ctl::{round_down_to_three_digits, set_capacity};
use hayloft_common::config::size::human_size;
use hayloft_common::text::shell_word;

/// A capacity within this fraction of the disks' size is left as it is.
const TOLERANCE: u64 = 20;

/// Applies the new capacity if the cluster is this machine. Otherwise the change moves data between sites, so the owner gets the command.
pub(super) async fn follow(machine: &mut Machine<'_>, number: u8) {
    let (Ok(node), Some(first)) = (machine.node(number).cloned(), machine.status.nodes.first().cloned())
    else {
        return;
    };
    let staying: Vec<_> = machine.disks_of(number).filter(|(_, detail)| !detail.is_retiring).collect();
    let is_new_node = node.capacity.is_none() && first.capacity.is_some() && !node.has_remote_peers;
    if node.is_removed
        || staying.iter().any(|(_, detail)| detail.is_offline)
        || node.capacity.is_none() && !is_new_node
    {
        return;
    }
    let size: u64 = staying.iter().map(|(disk, detail)| disk.available + detail.used_bytes).sum();
    let limit = machine.status.space.limit_bytes.filter(|limit| *limit < size);
    if let Some(limit) = limit {
        let (limit, size) = (human_size(limit), human_size(size));
        machine.notes.push(format!(
            "The disks hold {size}, but this machine offers {limit}. `hayloft capacity SIZE` changes that."
        ));
    }
    let Some(capacity) = round_down_to_three_digits(limit.unwrap_or(size)) else { return };
    if node.capacity.is_some_and(|old| old.abs_diff(capacity) <= capacity / TOLERANCE) {
        return;
    }
    let size = human_size(capacity);
    if !node.has_remote_peers {
        let applied = async { set_capacity(&machine.gateway()?, node.id, first.id, capacity).await };
        match applied.await {
            Ok(()) => return machine.notes.push(format!("{} now has a capacity of {size}.", node.name)),
            Err(error) => machine.notes.push(format!("The layout is not changed: {error:#}.")),
        }
    }
    let (name, size) = (shell_word(&node.name), size.replace(' ', ""));
    if is_new_node {
        return machine.notes.push("Repeat this command to give the disk its share of the data.".into());
    }
    machine.notes.push(
        "To fit the layout to these disks, the cluster's owner runs this on a gateway's machine:".into(),
    );
    machine.notes.push(format!("  hayloft layout assign {name} --capacity {size} --apply"));
}
