//! `hayloft layout`: stages, previews and applies layout changes.

use super::apply::{apply, cancel, default_node_capacity, parse_capacity};
use super::consent;
use super::find::{confirm, find_node, get_layout, known_nodes};
use super::layout_choose::{self, ChooseOptions};
use super::layout_export::{self, ExportOptions};
use super::layout_init::{self, InitOptions};
use super::layout_text::{has_staged, lines, show_current, show_preview, show_staged, show_warnings};
use super::progress;
use super::report::Report;
use crate::client::{Client, Parsed};
use anyhow::Context as _;
use clap::{Args, Subcommand, value_parser};
use hayloft_common::config::size::parse_duration;
use hayloft_common::id::NodeId;
use hayloft_common::layout::partition_bits_for;
use hayloft_common::limits::MAX_PLANNED_NODES;
use hayloft_proto::admin::{
    ClusterLayout, ClusterStatus, Endpoint, LayoutParameters, LayoutPreview, NodeRole, RoleChange,
    SkipDeadNodes, SkippedDeadNodes, UpdateClusterLayout, ZoneRedundancy,
};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

/// Commands about the layout.
#[derive(Subcommand, Debug)]
pub enum LayoutCommand {
    /// Initialize a new cluster: wait for its storage nodes, then apply a first layout. Does nothing if a layout exists
    #[command(alias = "first")]
    Init(InitOptions),
    /// Stage a role for nodes: their zone, capacity and tags. Omitted values are unchanged
    Assign(Assign),
    /// Stage the removal of nodes: their data moves to other nodes when the change is applied
    Remove {
        /// Machine names, host names or ids of nodes, or unique id prefixes
        #[arg(required = true, value_name = "NODE")]
        nodes: Vec<String>,
    },
    /// Print the sites, routes and round-trip times as a file for `hayloft-loadtest rehearse`; it has no data, keys or addresses
    Export(ExportOptions),
    /// Stage parameters of the whole cluster
    Config(Config),
    /// Show roles, staged changes, and what applying them would do
    Show,
    /// Apply the staged changes: data moves while reads and writes continue. Queued if another change is in progress
    Apply {
        /// Version of the new layout, as printed by `hayloft layout show`; it guards against concurrent changes.
        /// Without it or --copies, the command only shows a preview
        #[arg(long, value_name = "N")]
        version: Option<u64>,
        /// Number of copies to keep: 1, 2, 3 or 5. It is applied together with all staged changes
        #[arg(long, value_name = "N")]
        copies: Option<usize>,
        /// Apply the layout even if it cannot hold the stored data, or gives new roles to nodes that are down. The change then waits
        /// for those nodes, and uploads may fail meanwhile
        #[arg(long)]
        force: bool,
    },
    /// Abandon a change that is still copying data, and the layouts queued behind it. The former layout stays, and no data is lost
    Cancel {
        /// Target version of the change, as printed by `hayloft layout history` [default: the change in progress]
        #[arg(long, value_name = "N")]
        version: Option<u64>,
        /// Confirm that the copies made so far are deleted
        #[arg(long)]
        yes: bool,
    },
    /// Discard the staged changes. To undo an applied change, use `layout cancel`, or stage and apply the previous roles
    Revert {
        /// Confirm discarding the changes
        #[arg(long)]
        yes: bool,
    },
    /// Show the active layout versions, and each node's progress in the current change
    History,
    /// Wait until all layout changes have finished, showing progress
    Wait {
        /// Fail after this time, such as 30s or 2h; the layout change continues
        #[arg(long, value_parser = parse_duration, value_name = "TIME")]
        timeout: Option<Duration>,
    },
    /// Choose which side of a split cluster all gateways use, as to undo `recover --last-survivor`. Needs the recovery key
    Choose(ChooseOptions),
    /// Continue a layout change without unreachable nodes that will not return
    SkipDeadNodes {
        /// Target version of the change, as printed by `hayloft layout history`
        #[arg(long, value_name = "N")]
        version: u64,
        /// Continue even if acknowledged writes may be lost, because the remaining copies of a partition may not have
        /// every write
        #[arg(long)]
        allow_missing_data: bool,
        #[arg(long, value_name = "FILE", visible_alias = "rpc-secret-file", help = consent::HELP)]
        recovery_key_file: Option<PathBuf>,
    },
}

/// A role for nodes.
#[derive(Args, Debug)]
pub struct Assign {
    /// Machine names, host names or ids of nodes, or unique id prefixes
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Zone (site) of the nodes: a group of nodes that may fail together
    #[arg(short, long)]
    zone: Option<String>,
    /// Capacity of each node, such as 500G or 2TiB; of a witness, its spool [default for a new node: the free space on its data disks]
    #[arg(short, long, value_parser = parse_capacity)]
    capacity: Option<u64>,
    /// Make the node the witness of two sites, with a spool of this size. It holds all metadata, and blocks only while a site
    /// is down
    #[arg(long, value_parser = parse_capacity, value_name = "SIZE", conflicts_with = "capacity")]
    witness: Option<u64>,
    /// Make a witness a storage node [default capacity: the free space on its data disks]
    #[arg(long, conflicts_with = "witness")]
    no_witness: bool,
    /// Free-form label, shown in tables; may be repeated
    #[arg(short, long = "tag", value_name = "TAG")]
    tags: Vec<String>,
    /// A node to remove in the same change; may be repeated
    #[arg(long, value_name = "NODE")]
    replace: Vec<String>,
    /// Apply the change at once. Refused if other changes are staged
    #[arg(long)]
    apply: bool,
}

/// Parameters of the cluster.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Config {
    /// Minimum number of zones that hold a copy of each object: a number, or `maximum` for as many as possible
    #[arg(short = 'r', long, value_parser = parse_redundancy, value_name = "N")]
    zone_redundancy: Option<ZoneRedundancy>,
    /// Number of copies: 1, 2, 3 or 5
    #[arg(long = "copies", alias = "replication-factor", value_name = "N")]
    replication_factor: Option<usize>,
    /// Number of partitions in bits, from 8 to 14: 10 gives 1,024 partitions; only before the first layout is applied
    #[arg(long, value_name = "BITS")]
    partition_bits: Option<u8>,
    /// Choose enough partitions for this many storage nodes; only before the first layout is applied
    #[arg(long, value_parser = value_parser!(u16).range(1..=i64::from(MAX_PLANNED_NODES)), value_name = "NODES", conflicts_with = "partition_bits")]
    plan_for: Option<u16>,
    /// Allow the erasure-coded storage class, which needs three zones, or three disks of `init --redundant`. It takes as little as half the space of three copies,
    /// and survives one loss, not two
    #[arg(long, value_parser = parse_switch, value_name = "on|off")]
    coding: Option<bool>,
}

fn parse_switch(text: &str) -> Result<bool, String> {
    match text {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => Err("give `on` or `off`".into()),
    }
}

fn parse_redundancy(text: &str) -> Result<ZoneRedundancy, String> {
    match (text, text.parse::<usize>()) {
        ("max" | "maximum", _) => Ok(ZoneRedundancy::Maximum),
        (_, Ok(n)) if n > 0 => Ok(ZoneRedundancy::AtLeast(n)),
        _ => Err("give a number of zones, or `maximum`".into()),
    }
}

pub(super) async fn run(client: &Client, command: &LayoutCommand) -> anyhow::Result<Report> {
    match command {
        LayoutCommand::Init(options) => layout_init::run(client, options).await,
        LayoutCommand::Export(options) => layout_export::run(client, options).await,
        LayoutCommand::Choose(options) => layout_choose::run(client, options).await,
        LayoutCommand::Assign(assign) => {
            let (layout, status) = known_nodes(client).await?;
            let roles = assignments(assign, &layout, &status)?;
            if assign.apply {
                return apply_roles(client, &layout, roles).await;
            }
            stage_changes(client, &UpdateClusterLayout { roles, parameters: None }).await
        }
        LayoutCommand::Remove { nodes } => {
            let (layout, status) = known_nodes(client).await?;
            let remove = |node: &String| Ok(RoleChange::Remove { id: find_node(node, &layout, &status)? });
            let roles = nodes.iter().map(remove).collect::<anyhow::Result<_>>()?;
            stage_changes(client, &UpdateClusterLayout { roles, parameters: None }).await
        }
        LayoutCommand::Config(config) => {
            let planned = config.plan_for.map(usize::from).map(partition_bits_for);
            let parameters = LayoutParameters {
                zone_redundancy: config.zone_redundancy,
                replication_factor: config.replication_factor,
                partition_bits: config.partition_bits.or(planned),
                coding: config.coding,
            };
            stage_changes(client, &UpdateClusterLayout { roles: Vec::new(), parameters: Some(parameters) })
                .await
        }
        LayoutCommand::Show => show_all(client).await,
        LayoutCommand::Apply { version, copies: Some(copies), force } => {
            apply_copies(client, *copies, *version, *force).await
        }
        LayoutCommand::Apply { version: Some(version), copies: None, force } => {
            apply(client, *version, *force).await
        }
        LayoutCommand::Apply { version: None, copies: None, .. } => preview_only(client).await,
        LayoutCommand::Cancel { version, yes } => cancel(client, *version, *yes).await,
        LayoutCommand::Revert { yes } => {
            confirm(*yes, "discard all staged changes")?;
            let (json, layout) =
                client.post_as::<ClusterLayout>(Endpoint::RevertClusterLayout, &[], &json!({})).await?;
            let text = format!("No changes are staged. The layout remains at version {}.\n", layout.version);
            Ok(Report::new(json, text))
        }
        LayoutCommand::History => progress::history(client).await,
        LayoutCommand::Wait { timeout } => progress::wait(client, *timeout).await,
        LayoutCommand::SkipDeadNodes { version, allow_missing_data, recovery_key_file } => {
            let skip = SkipDeadNodes { version: *version, allow_missing_data: *allow_missing_data };
            let (json, skipped) = consent::post::<SkippedDeadNodes>(
                client,
                (Endpoint::ClusterLayoutSkipDeadNodes, None),
                &skip,
                recovery_key_file.as_deref(),
            )
            .await?;
            Ok(Report::new(json, lines(&skipped.message)))
        }
    }
}

/// The role that a node would have if the staged changes were applied.
pub(super) fn role_of(layout: &ClusterLayout, id: NodeId) -> Option<NodeRole> {
    let staged = layout.staged_role_changes.iter().rev().find(|change| change.id() == id);
    match staged {
        Some(RoleChange::Assign { role, .. }) => Some(role.clone()),
        Some(RoleChange::Remove { .. }) => None,
        None => layout.roles.iter().find(|node| node.id == id).map(|node| NodeRole {
            zone: node.zone.clone(),
            capacity: node.capacity,
            tags: node.tags.clone(),
            witness: node.witness,
        }),
    }
}

fn assignments(
    assign: &Assign,
    layout: &ClusterLayout,
    status: &ClusterStatus,
) -> anyhow::Result<Vec<RoleChange>> {
    let mut changes = Vec::new();
    let nodes: Vec<NodeId> =
        assign.nodes.iter().map(|node| find_node(node, layout, status)).collect::<anyhow::Result<_>>()?;
    for node in &assign.replace {
        let id = find_node(node, layout, status)?;
        anyhow::ensure!(!nodes.contains(&id), "node {node} cannot replace itself");
        anyhow::ensure!(
            role_of(layout, id).is_some(),
            "node {node} has no role: there is nothing to replace"
        );
        changes.push(RoleChange::Remove { id });
    }
    for (id, node) in nodes.iter().zip(&assign.nodes) {
        let old = role_of(layout, *id);
        let zone = assign.zone.clone().or_else(|| old.as_ref().map(|role| role.zone.clone()));
        let was_witness = old.as_ref().is_some_and(|role| role.witness);
        let witness = assign.witness.is_some() || was_witness && !assign.no_witness;
        // Discard the old capacity when a node becomes or stops being a witness. A witness's capacity only sizes its temporary block storage (spool).
        let old_capacity = old.as_ref().and_then(|role| role.capacity).filter(|_| witness == was_witness);
        let capacity = assign.witness.or(assign.capacity).or(old_capacity);
        let zone = zone.with_context(|| format!("node {node} has no role yet: give its zone (-z)"))?;
        let disk_capacity =
            || status.nodes.iter().find(|known| known.id == *id).and_then(default_node_capacity);
        let capacity = capacity.or_else(disk_capacity).with_context(|| {
            format!("node {node} has no capacity yet and reports no free disk space: give its capacity (-c)")
        })?;
        let tags =
            if assign.tags.is_empty() { old.map_or_default(|role| role.tags) } else { assign.tags.clone() };
        let role = NodeRole { zone, capacity: Some(capacity), tags, witness };
        changes.push(RoleChange::Assign { id: *id, role });
    }
    Ok(changes)
}

pub(super) async fn stage_changes(client: &Client, update: &UpdateClusterLayout) -> anyhow::Result<Report> {
    let (json, layout) = client.post_as::<ClusterLayout>(Endpoint::UpdateClusterLayout, &[], update).await?;
    let text = show_staged(&layout)
        + &show_warnings(&layout.warnings)
        + "\nNothing is applied yet: see `hayloft layout show`, then `hayloft layout apply`.\n";
    Ok(Report::new(json, text))
}

/// Stages and applies `roles`, and nothing else.
pub(super) async fn apply_roles(
    client: &Client,
    layout: &ClusterLayout,
    roles: Vec<RoleChange>,
) -> anyhow::Result<Report> {
    anyhow::ensure!(
        !has_other_staged_changes(layout, &roles),
        "other changes are staged, which --apply would apply as well: see `hayloft layout show`, apply or revert them first"
    );
    stage_changes(client, &UpdateClusterLayout { roles, parameters: None }).await?;
    apply(client, layout.version.saturating_add(1), false).await
}

/// Whether anything is staged that `changes` do not overwrite.
pub(super) fn has_other_staged_changes(layout: &ClusterLayout, changes: &[RoleChange]) -> bool {
    let is_other = |staged: &RoleChange| changes.iter().all(|change| change.id() != staged.id());
    layout.staged_parameters.is_some() || layout.staged_role_changes.iter().any(is_other)
}

/// Applies a node's new capacity. A node without a role gets the zone and the tags of `sibling`.
pub(crate) async fn set_capacity(
    client: &Client,
    id: NodeId,
    sibling: NodeId,
    capacity: u64,
) -> anyhow::Result<()> {
    let (_, layout) = get_layout(client).await?;
    let role =
        role_of(&layout, id).or_else(|| role_of(&layout, sibling)).context("the machine has no role")?;
    let role = NodeRole { capacity: Some(capacity), ..role };
    apply_roles(client, &layout, vec![RoleChange::Assign { id, role }]).await.map(drop)
}

/// Stages the replication factor, and applies all staged changes. It validates as much as possible first, so that a rejected factor is
/// not left staged.
pub(super) async fn apply_copies(
    client: &Client,
    copies: usize,
    version: Option<u64>,
    force: bool,
) -> anyhow::Result<Report> {
    let (json, layout) = get_layout(client).await?;
    let next = layout.version.saturating_add(1);
    if let Some(version) = version.filter(|version| *version != next) {
        anyhow::bail!(
            "version {version} cannot be applied: the next version is {next}; review it with `hayloft layout show`"
        );
    }
    if layout.version > 0 && !has_staged(&layout) && layout.parameters.replication_factor == Some(copies) {
        let text = format!(
            "Nothing to apply: no changes are staged, and version {} already has that number of copies.\n",
            layout.version
        );
        return Ok(Report::new(json, text));
    }
    let staged_ids = layout.staged_role_changes.iter().map(RoleChange::id);
    let ids: BTreeSet<NodeId> = layout.roles.iter().map(|node| node.id).chain(staged_ids).collect();
    let roles: Vec<NodeRole> = ids.into_iter().filter_map(|id| role_of(&layout, id)).collect();
    let nodes = roles.len();
    let coding = layout.staged_parameters.and_then(|staged| staged.coding).or(layout.parameters.coding);
    anyhow::ensure!(
        copies == 3 || coding != Some(true),
        "erasure coding needs 3 copies, not {copies}: first run `hayloft layout config --coding off`"
    );
    anyhow::ensure!(
        copies == 3 || !roles.iter().any(|role| role.witness),
        "a witness needs 3 copies, not {copies}: use --copies 3, or first remove it with `hayloft layout remove`"
    );
    anyhow::ensure!(
        nodes >= copies,
        "{copies} copies need {copies} storage nodes, but the layout would have {nodes}: add machines, or keep fewer copies"
    );
    let parameters = LayoutParameters { replication_factor: Some(copies), ..LayoutParameters::default() };
    let update = UpdateClusterLayout { roles: Vec::new(), parameters: Some(parameters) };
    client.post(Endpoint::UpdateClusterLayout, &[], &update).await?;
    apply(client, next, force).await.context("the number of copies is staged, but the layout was not applied")
}

async fn preview(client: &Client) -> Parsed<LayoutPreview> {
    client.post_as(Endpoint::PreviewClusterLayoutChanges, &[], &json!({})).await
}

/// The staged changes and their effect. An impossible preview has no warnings of its own, so those of `layout` are shown.
fn show_effect(layout: &ClusterLayout, preview: &LayoutPreview) -> String {
    let is_impossible = matches!(preview, LayoutPreview::Impossible { .. });
    let warnings = if is_impossible { show_warnings(&layout.warnings) } else { String::new() };
    show_staged(layout) + &warnings + "\n" + &show_preview(preview, layout.version)
}

async fn show_all(client: &Client) -> anyhow::Result<Report> {
    let (json, layout) = get_layout(client).await?;
    let mut text = show_current(&layout);
    if has_staged(&layout) {
        text = text + "\n" + &show_effect(&layout, &preview(client).await?.1);
    } else {
        text = text + &show_warnings(&layout.warnings) + "\nNo changes are staged.\n";
    }
    Ok(Report::new(json, text))
}

async fn preview_only(client: &Client) -> anyhow::Result<Report> {
    let (_, layout) = get_layout(client).await?;
    anyhow::ensure!(
        has_staged(&layout),
        "no changes are staged: there is nothing to apply (stage some with `hayloft layout assign`)"
    );
    let (json, preview) = preview(client).await?;
    let text = show_effect(&layout, &preview);
    let refusal = match preview {
        LayoutPreview::Impossible { .. } => {
            "nothing was applied: the staged changes do not produce a valid layout".to_owned()
        }
        LayoutPreview::Possible { .. } => format!(
            "nothing was applied: if this is what you want, run `hayloft layout apply --version {}`",
            layout.version + 1
        ),
    };
    Ok(Report { json, text, refusal: Some(refusal) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(byte: u8) -> NodeId {
        NodeId([byte; 32])
    }

    fn layout() -> ClusterLayout {
        serde_json::from_value(json!({
            "version": 3,
            "roles": [{"id": id(0xaa), "zone": "paris", "tags": ["ssd"], "capacity": 10_000_000_000_u64,
                       "storedPartitions": 256, "usableCapacity": 5_000_000_000_u64}],
            "parameters": {"zoneRedundancy": {"atLeast": 2}, "replicationFactor": 3},
            "partitionSize": 19_500_000,
            "stagedRoleChanges": [
                {"id": id(0xbb), "zone": "lyon", "capacity": 2_000_000_000_u64, "tags": []},
                {"id": id(0xaa), "remove": true},
            ],
            "stagedParameters": {"zoneRedundancy": "maximum"},
            "hostnames": {"aa".repeat(32): "attic", "bb".repeat(32): "cellar"},
        }))
        .unwrap()
    }

    fn assign(nodes: &[&str]) -> Assign {
        let nodes = nodes.iter().map(ToString::to_string).collect();
        Assign {
            nodes,
            zone: None,
            capacity: None,
            witness: None,
            no_witness: false,
            tags: Vec::new(),
            replace: Vec::new(),
            apply: false,
        }
    }

    #[test]
    fn omitted_options_default_to_the_staged_or_applied_role() {
        let layout = layout();
        let known = json!({"layoutVersion": 3, "nodes": [{"id": id(0xcc), "isUp": true, "draining": false, "hostname": "nas"}]});
        let known: ClusterStatus = serde_json::from_value(known).unwrap();
        let changed = Assign { capacity: Some(7), ..assign(&["bb"]) };
        let role = NodeRole { zone: "lyon".into(), capacity: Some(7), tags: Vec::new(), witness: false };
        assert_eq!(
            assignments(&changed, &layout, &known).unwrap(),
            [RoleChange::Assign { id: id(0xbb), role: role.clone() }]
        );
        let error = assignments(&assign(&["aa"]), &layout, &known).unwrap_err().to_string();
        assert!(error.contains("no role yet"), "its removal is staged: {error}");
        let replacing = Assign {
            zone: Some("lyon".into()),
            capacity: Some(7),
            replace: vec!["bb".into()],
            ..assign(&["nas"])
        };
        assert_eq!(
            assignments(&replacing, &layout, &known).unwrap(),
            [RoleChange::Remove { id: id(0xbb) }, RoleChange::Assign { id: id(0xcc), role }]
        );
    }

    #[test]
    fn the_witness_role_is_kept_until_explicitly_removed() {
        let mut layout = layout();
        let status = serde_json::from_value(json!({"layoutVersion": 3, "nodes": []})).unwrap();
        let mut stage = |assign: Assign| {
            let changes = assignments(&assign, &layout, &status).ok()?;
            layout.staged_role_changes.extend(changes);
            role_of(&layout, id(0xbb)).map(|role| (role.witness, role.capacity))
        };
        assert_eq!(stage(Assign { witness: Some(5), ..assign(&["bb"]) }), Some((true, Some(5))));
        assert_eq!(stage(assign(&["bb"])), Some((true, Some(5))));
        assert_eq!(stage(Assign { capacity: Some(6), ..assign(&["bb"]) }), Some((true, Some(6))));
        assert_eq!(stage(Assign { no_witness: true, ..assign(&["bb"]) }), None, "it needs a capacity");
        let storage = Assign { no_witness: true, capacity: Some(9), ..assign(&["bb"]) };
        assert_eq!(stage(storage), Some((false, Some(9))));
    }

    #[test]
    fn coded_space_is_shown_with_its_risk() {
        let mut layout = layout();
        assert!(!show_current(&layout).contains("survives one loss"));
        layout.parameters.coding = Some(true);
        (layout.usable_bytes, layout.coded_usable_bytes) = (Some(4_000_000_000), Some(12_000_000_000));
        let text = show_current(&layout);
        for part in ["4.0 GB standard, or 12.0 GB coded", "survives one loss, not two"] {
            assert!(text.contains(part), "{text}");
        }
    }

    #[test]
    fn a_layout_is_shown_with_roles_and_staged_changes() {
        let text = show_current(&layout()) + &show_staged(&layout());
        assert!(
            text.contains("aaaaaaaaaaaaaaaa  attic     paris   10.0 GB  5.0 GB (50%)         256  ssd\n"),
            "{text}"
        );
        assert!(text.contains("Spread over:    at least 2 zones\n"), "{text}");
        assert!(text.contains("  bbbbbbbbbbbbbbbb  cellar    new     lyon    2.0 GB\n"), "{text}");
        assert!(text.contains("  aaaaaaaaaaaaaaaa  attic     remove\n"), "{text}");
        assert!(text.contains("  Spread over: as many zones as possible\n"), "{text}");
    }

    #[test]
    fn preview_shows_the_apply_command_or_the_error() {
        let possible = LayoutPreview::Possible {
            message: vec!["moves nothing".into()],
            new_layout: Box::new(layout()),
            statistics: None,
        };
        let text = show_preview(&possible, 3);
        assert!(
            text.contains("moves nothing\n") && text.contains("hayloft layout apply --version 4\n"),
            "{text}"
        );
        let text = show_preview(&LayoutPreview::Impossible { error: "too few nodes".into() }, 3);
        assert!(text.contains("too few nodes") && !text.contains("--version"), "{text}");
    }

    #[test]
    fn values_of_options_are_checked() {
        assert_eq!(parse_capacity("1T"), Ok(1_000_000_000_000));
        assert!(parse_capacity("0").is_err() && parse_capacity("x").is_err());
        assert_eq!(parse_redundancy("max"), Ok(ZoneRedundancy::Maximum));
        assert_eq!(parse_redundancy("2"), Ok(ZoneRedundancy::AtLeast(2)));
        assert!(parse_redundancy("0").is_err() && parse_redundancy("many").is_err());
    }
}
