//! `hayloft node`: replaces a storage node with another, or forgets one that is permanently down.

use super::apply::parse_capacity;
use super::find::{find_node, known_nodes, node_label, require_exact_node};
use super::layout::apply_roles;
use super::layout::{role_of, stage_changes};
use super::report::Report;
use crate::client::Client;
use clap::{Args, Subcommand};
use hayloft_proto::admin::{
    ClusterLayout, ClusterStatus, Endpoint, ForgetClusterNode, NodeRole, RoleChange, UpdateClusterLayout,
};

/// Commands about nodes.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// Stage the replacement of a node: the new node inherits its zone, capacity and tags
    Replace(Replace),
    /// Stop listing and dialling a node that has no role and is down. It reappears if it is ever started again
    Forget {
        /// Its machine name, host name, id, or id prefix
        node: String,
    },
}

/// Options of `hayloft node replace`.
#[derive(Args, Debug)]
pub struct Replace {
    /// The node to be replaced, up or down: its machine name, host name, id, or id prefix
    old: String,
    /// The new node, which must be connected and have no role: its machine name, host name, id, or id prefix
    new: String,
    /// Capacity of the new node, such as 2TiB [default: that of the old node, or less if the new machine offered less]
    #[arg(short, long, value_parser = parse_capacity)]
    capacity: Option<u64>,
    /// Apply the change immediately instead of staging it
    #[arg(long)]
    apply: bool,
}

pub(super) async fn run(client: &Client, command: &NodeCommand) -> anyhow::Result<Report> {
    match command {
        NodeCommand::Replace(replace) => run_replace(client, replace).await,
        NodeCommand::Forget { node } => forget(client, node).await,
    }
}

async fn forget(client: &Client, node: &str) -> anyhow::Result<Report> {
    require_exact_node(client, node).await?;
    let (layout, status) = known_nodes(client).await?;
    let id = find_node(node, &layout, &status)?;
    let json = client.post(Endpoint::ForgetClusterNode, &[], &ForgetClusterNode { id }).await?;
    let label = node_label(id, &status);
    Ok(Report::new(json, format!("Node {label} is forgotten. It reappears if it is started again.\n")))
}

async fn run_replace(client: &Client, replace: &Replace) -> anyhow::Result<Report> {
    if replace.apply {
        require_exact_node(client, &replace.old).await?;
        require_exact_node(client, &replace.new).await?;
    }
    let (layout, status) = known_nodes(client).await?;
    let roles = changes(replace, &layout, &status)?;
    if !replace.apply {
        return stage_changes(client, &UpdateClusterLayout { roles, parameters: None }).await;
    }
    let label = |node| find_node(node, &layout, &status).map(|id| node_label(id, &status));
    let heading = format!("Node {} replaces node {}.\n", label(&replace.new)?, label(&replace.old)?);
    let applied = apply_roles(client, &layout, roles).await?;
    Ok(Report { text: heading + &applied.text, ..applied })
}

/// The changes to stage, or why the node can't be replaced.
fn changes(
    replace: &Replace,
    layout: &ClusterLayout,
    status: &ClusterStatus,
) -> anyhow::Result<Vec<RoleChange>> {
    let old = find_node(&replace.old, layout, status)?;
    let new = find_node(&replace.new, layout, status)?;
    anyhow::ensure!(old != new, "a node cannot replace itself: name two different nodes");
    // `hayloft remove` stages the removal of a machine's role, so fall back to the applied role if the old node was removed.
    let applied_role = || status.nodes.iter().find(|node| node.id == old && node.removed)?.role.clone();
    let old_is_in_layout = layout.roles.iter().any(|node| node.id == old);
    let new_is_in_layout = layout.roles.iter().any(|node| node.id == new);
    let Some(role) = role_of(layout, old).or_else(|| applied_role().filter(|_| old_is_in_layout)) else {
        let next_command = if old_is_in_layout || !new_is_in_layout { "apply" } else { "wait" };
        anyhow::ensure!(
            role_of(layout, new).is_none(),
            "node {} has no role left to hand over, and {} already has one: finish with `hayloft layout {next_command}`",
            replace.old,
            replace.new
        );
        anyhow::bail!(
            "node {} has no role: there is nothing to replace (give {} a role with `hayloft layout assign`)",
            replace.old,
            replace.new
        );
    };
    // The new node may already have a staged role, because `hayloft join` stages one with the capacity that the machine offers.
    let new_is_roster_member = status.nodes.iter().any(|node| node.id == new && node.machine.is_some());
    let offered = role_of(layout, new);
    if offered.is_some() && !new_is_roster_member || new_is_in_layout {
        anyhow::bail!(
            "node {} has a role already. To finish the replacement, run `hayloft layout remove {}`, then `hayloft layout apply`",
            replace.new,
            replace.old
        );
    }
    anyhow::ensure!(
        status.nodes.iter().any(|node| node.id == new && node.is_up),
        "node {} is not connected to the gateway: start it, then check `hayloft status`",
        replace.new
    );
    anyhow::ensure!(
        role.witness || !offered.as_ref().is_some_and(|role| role.witness),
        "node {} joined as a witness, so it cannot replace {}, which stores data: invite a storage machine instead",
        replace.new,
        replace.old
    );
    let capacity =
        replace.capacity.or(role.capacity.into_iter().chain(offered.and_then(|role| role.capacity)).min());
    let role = NodeRole { capacity, ..role };
    Ok(vec![RoleChange::Remove { id: old }, RoleChange::Assign { id: new, role }])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ctl::layout::has_other_staged_changes;
    use hayloft_common::id::NodeId;
    use serde_json::json;

    fn id(byte: u8) -> NodeId {
        NodeId([byte; 32])
    }

    fn layout() -> ClusterLayout {
        serde_json::from_value(json!({
            "version": 3,
            "roles": [
                {"id": id(0xaa), "zone": "paris", "tags": ["ssd"], "capacity": 10},
                {"id": id(0xbb), "zone": "lyon", "tags": [], "capacity": 20},
            ],
            "parameters": {}, "partitionSize": 1, "stagedRoleChanges": [],
        }))
        .unwrap()
    }

    fn status() -> ClusterStatus {
        let node = |byte, hostname: &str, up| json!({"id": id(byte), "isUp": up, "draining": false, "hostname": hostname});
        let nodes = [
            json!({"id": id(0xaa), "isUp": false, "draining": false}),
            node(0xbb, "nas", true),
            node(0xcc, "nas2", true),
            node(0xdd, "cellar", false),
            node(0xee, "twin", true),
            node(0xef, "twin", true),
        ];
        serde_json::from_value(json!({"layoutVersion": 3, "nodes": nodes})).unwrap()
    }

    fn plan_replacement(old: &str, new: &str, capacity: Option<u64>) -> anyhow::Result<Vec<RoleChange>> {
        let replace = Replace { old: old.into(), new: new.into(), capacity, apply: false };
        changes(&replace, &layout(), &status())
    }

    #[test]
    fn the_new_node_takes_the_role_of_the_old_one() {
        let role =
            NodeRole { zone: "paris".into(), capacity: Some(10), tags: vec!["ssd".into()], witness: false };
        let expected = |capacity| {
            let role = NodeRole { capacity: Some(capacity), ..role.clone() };
            [RoleChange::Remove { id: id(0xaa) }, RoleChange::Assign { id: id(0xcc), role }]
        };
        assert_eq!(
            plan_replacement("aa", "NAS2", None).unwrap(),
            expected(10),
            "a node that is gone can be replaced"
        );
        assert_eq!(plan_replacement("aaaa", "cc", Some(7)).unwrap(), expected(7));
    }

    #[test]
    fn a_machine_that_has_joined_replaces_one_that_was_removed() {
        let (mut layout, mut status) = (layout(), status());
        let role = |zone: &str, capacity| NodeRole {
            zone: zone.into(),
            capacity: Some(capacity),
            tags: Vec::new(),
            witness: false,
        };
        (status.nodes[0].removed, status.nodes[0].role) = (true, Some(role("paris", 10)));
        status.nodes[2].machine = Some("lille".into());
        layout.staged_role_changes = vec![
            RoleChange::Remove { id: id(0xaa) },
            RoleChange::Assign { id: id(0xcc), role: role("lille", 8) },
        ];
        let replace = Replace { old: "aa".into(), new: "lille".into(), capacity: None, apply: true };
        let roles = changes(&replace, &layout, &status).unwrap();
        assert_eq!(roles[1], RoleChange::Assign { id: id(0xcc), role: role("paris", 8) });
        assert!(!has_other_staged_changes(&layout, &roles));
        let mut as_witness = layout.clone();
        as_witness.staged_role_changes[1] =
            RoleChange::Assign { id: id(0xcc), role: NodeRole { witness: true, ..role("lille", 8) } };
        assert!(
            changes(&replace, &as_witness, &status).unwrap_err().to_string().contains("joined as a witness")
        );
        layout.staged_role_changes.push(RoleChange::Remove { id: id(0xbb) });
        assert!(has_other_staged_changes(&layout, &roles));
    }

    #[test]
    fn invalid_replacements_are_rejected_with_a_reason() {
        for (old, new, reason) in [
            ("99", "cc", "no node has the name or ID `99`"),
            ("cc", "nas", "node cc has no role"),
            ("aa", "nas", "has a role already"),
            ("aa", "nas", "`hayloft layout remove aa`"),
            ("cc", "nas", "`hayloft layout wait`"),
            ("aa", "cellar", "not connected"),
            ("aa", &"12".repeat(32), "not connected"),
            ("aa", "aa", "cannot replace itself"),
            ("aa", "twin", "eeeeeeeeeeeeeeee, efefefefefefefef"),
        ] {
            let error = plan_replacement(old, new, None).unwrap_err().to_string();
            assert!(error.contains(reason), "{old} {new}: {error}");
        }
    }
}
