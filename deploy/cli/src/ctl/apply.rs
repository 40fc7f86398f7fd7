//! Applies staged layout changes, cancels a change, and parses node capacities.

use super::find::confirm;
use super::layout_text::{lines, show_current, show_warnings};
use super::progress::get_history;
use super::report::Report;
use crate::client::Client;
use hayloft_common::config::size::parse_size;
use hayloft_proto::admin::{
    AppliedLayout, AppliedState, ApplyClusterLayout, CancelClusterLayoutChange, Endpoint, Node,
};

pub(super) fn parse_capacity(text: &str) -> Result<u64, String> {
    match parse_size(text) {
        Ok(0) => {
            Err("the capacity must be greater than 0: to remove a node, use `hayloft layout remove`".into())
        }
        Ok(size) => Ok(size),
        Err(error) => Err(error.to_string()),
    }
}

/// A node's default capacity: the free space on its data disks, rounded down to three significant digits.
pub(super) fn default_node_capacity(node: &Node) -> Option<u64> {
    round_down_to_three_digits(node.data_partition?.available)
}

/// Rounds down to three significant digits; `None` for 0.
pub(crate) fn round_down_to_three_digits(bytes: u64) -> Option<u64> {
    let unit = 10_u64.pow(bytes.checked_ilog10()?.saturating_sub(2));
    Some(bytes / unit * unit)
}

pub(super) async fn apply(client: &Client, version: u64, force: bool) -> anyhow::Result<Report> {
    let (json, applied) = client
        .post_as::<AppliedLayout>(
            Endpoint::ApplyClusterLayout,
            force.then_some(("force", "true")).as_slice(),
            &ApplyClusterLayout { version },
        )
        .await?;
    Ok(Report::new(json, lines(&applied.message) + "\n" + &summary(&applied)))
}

pub(super) async fn cancel(client: &Client, version: Option<u64>, yes: bool) -> anyhow::Result<Report> {
    let version = match version {
        Some(version) => version,
        None => get_history(client).await?.1.current_version,
    };
    confirm(
        yes,
        &format!("abandon the change to layout version {version}, and any layouts queued behind it"),
    )?;
    let request = CancelClusterLayoutChange { version };
    let (json, AppliedLayout { message, layout, .. }) =
        client.post_as(Endpoint::CancelClusterLayoutChange, &[], &request).await?;
    let text = lines(&message) + "\n" + &show_current(&layout) + &show_warnings(&layout.warnings);
    Ok(Report::new(json, text + "\nTo wait until all nodes have confirmed it: hayloft layout wait\n"))
}

/// The new layout and what happens next, without the computation's details.
pub(super) fn summary(applied: &AppliedLayout) -> String {
    show_current(&applied.layout) + &show_warnings(&applied.layout.warnings) + "\n" + outcome(applied)
}

/// Whether the layout uses erasure coding or a witness, and applying it moves no data.
fn is_coded_or_witness_layout_without_moves(applied: &AppliedLayout) -> bool {
    let layout = &applied.layout;
    let has_coding_or_witness =
        layout.parameters.coding == Some(true) || layout.roles.iter().any(|node| node.witness);
    has_coding_or_witness
        && applied.statistics.as_ref().is_some_and(|statistics| {
            let mut nodes = statistics.zones.iter().flat_map(|zone| &zone.nodes);
            statistics.changed_shares.unwrap_or(0) == 0 && nodes.all(|node| node.new_partitions == 0)
        })
}

fn outcome(applied: &AppliedLayout) -> &'static str {
    match applied.state {
        AppliedState::InForce => "The layout is applied.\n",
        AppliedState::Moving if is_coded_or_witness_layout_without_moves(applied) => {
            "The layout is applied. No data has to move. To wait until all nodes have confirmed it: hayloft layout wait\n"
        }
        AppliedState::Moving => {
            "The layout is applied. Data is moving in the background, and reads and writes continue. To watch progress: hayloft layout wait\n"
        }
        AppliedState::Queued => {
            "The layout is applied and queued behind the change in progress. To watch progress: hayloft layout wait\n"
        }
    }
}
