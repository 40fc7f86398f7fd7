//! `hayloft layout choose`: says with the recovery key which side of a split cluster is the cluster.

use super::find::{confirm, find_node, known_nodes, node_label, require_exact_node};
use super::report::{Report, warn};
use super::signer::{Signer, check_plan, decode_roster};
use crate::client::{Client, poll};
use anyhow::Context as _;
use clap::Args;
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_common::id::NodeId;
use hayloft_common::layout::is_forced_since;
use hayloft_proto::admin::{ClusterLayoutHistory, ClusterStatus, Endpoint};
use hayloft_proto::roster::{Choices, Statement};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

const SWITCH_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Options of `hayloft layout choose`.
#[derive(Args, Debug)]
pub struct ChooseOptions {
    /// Machine name or id of a running node on the side to keep
    node: String,
    /// File that holds the recovery key [env: HAYLOFT_RECOVERY_KEY holds the key itself] [default: ask on the terminal]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    /// Confirm the choice. Without it, the command shows both sides
    #[arg(long)]
    yes: bool,
}

fn is_same_side(one: u64, other: u64) -> bool {
    !is_forced_since(one, other) && !is_forced_since(other, one)
}

pub(super) async fn run(client: &Client, options: &ChooseOptions) -> anyhow::Result<Report> {
    require_exact_node(client, &options.node).await?;
    let (layout, status) = known_nodes(client).await?;
    let node = find_node(&options.node, &layout, &status)?;
    let name = node_label(node, &status);
    let epochs: BTreeMap<NodeId, u64> = status
        .nodes
        .iter()
        .filter_map(|node| Some((node.id, node.layout_epoch.filter(|epoch| *epoch > 0)?)))
        .collect();
    let epoch = *epochs.get(&node).with_context(|| {
        format!("nothing was changed, because node {name} reports no layout. Start it, and use a gateway of release 0.6 or later")
    })?;
    let shown = decode_roster(&client.roster().await?)?;
    let choices = shown.choices();
    let is_settled = |other: &u64| is_same_side(epoch, *other) || choices.abandons(*other);
    if epochs.values().all(is_settled) && !choices.are_in_conflict() {
        if choices.is_chosen(epoch) {
            let text = format!("The layout of {name} is the chosen one already.\n");
            return report(client, epoch, text).await;
        }
        anyhow::ensure!(
            is_forced_since(1, epoch) || choices.abandons(epoch),
            "nothing was changed, because no forced layout splits this cluster"
        );
    }
    let text = preview(&status, &epochs, epoch, choices);
    if let Err(refusal) = confirm(options.yes, &format!("make every gateway use the layout of {name}")) {
        return Ok(Report { json: Value::Null, text, refusal: Some(refusal.to_string()) });
    }
    errln!("{text}");
    let mut signer = Signer::new(client, options.recovery_key_file.as_deref()).await?;
    check_plan(signer.roster().choices().in_force().eq(choices.in_force()), "to replace another choice")?;
    let nodes = epochs.iter().filter(|(_, other)| **other == epoch).map(|(id, _)| *id).collect();
    let others: Vec<u64> = epochs.into_values().collect();
    signer.sign(&Statement::Choose(choices.choose(nodes, epoch, &others, Env::real().wall_millis())))?;
    for node in signer.import(client).await?.unconfirmed {
        warn(&format!(
            "node {} learns of the choice when it reaches another member ({})",
            node.name, node.error
        ));
    }
    let text = format!(
        "The cluster continues with the layout of {name}. The nodes of the other side keep their data. Check the result, and what to do with \
         them:\n  hayloft status\n  hayloft verify\n"
    );
    report(client, epoch, text).await
}

fn preview(status: &ClusterStatus, epochs: &BTreeMap<NodeId, u64>, epoch: u64, choices: &Choices) -> String {
    let names = |is_kept: bool| {
        let nodes = epochs.iter().filter(|(_, other)| is_same_side(epoch, **other) == is_kept);
        let names: Vec<String> = nodes.map(|(id, _)| node_label(*id, status)).collect();
        if names.is_empty() { "none".to_owned() } else { names.join(", ") }
    };
    let change = if choices.abandons(epoch) { "This reverses an earlier choice. " } else { "" };
    format!(
        "Running nodes on the chosen side: {}.\nRunning nodes on the abandoned side: {}.\n{change}Clients lose what was written only to the \
         abandoned side, and what was deleted only there returns. That includes access keys. Copy out what you need first.\n",
        names(true),
        names(false)
    )
}

/// Reports success only if the gateway can read the chosen side. Keys may have been retired while that side was abandoned.
async fn report(client: &Client, epoch: u64, text: String) -> anyhow::Result<Report> {
    let json = wait_until_followed(client, epoch).await?;
    // The gateway notices retired rows only when it reads them. Its health then names them, as it names any other cause of a failure.
    let buckets = client.get(Endpoint::ListBuckets, &[]).await;
    let health = client.cluster_health().await?;
    let refusal = if health.problem_details.iter().any(|problem| problem.key.kind == "RowsRetired") {
        Some("the choice is in force, but the keys were rotated after the split, so gateways reject the chosen side's rows. Accept them with \
              `hayloft rotate --readmit --yes --no-wait`".to_owned())
    } else {
        buckets.err().map(|error| {
            format!("the choice is in force, but its side cannot be read yet ({error}): see `hayloft status`")
        })
    };
    Ok(Report { json, text: if refusal.is_none() { text } else { String::new() }, refusal })
}

/// Waits until the gateway uses the chosen layout, and returns its layout history.
async fn wait_until_followed(client: &Client, epoch: u64) -> anyhow::Result<Value> {
    let followed = poll(SWITCH_TIMEOUT, POLL_INTERVAL, async || {
        let (json, history) =
            client.get_as::<ClusterLayoutHistory>(Endpoint::GetClusterLayoutHistory, &[]).await?;
        anyhow::ensure!(
            history.epoch > 0 && is_same_side(epoch, history.epoch),
            "it has not adopted that layout"
        );
        Ok(json)
    });
    let followed =
        followed.await.map_err(|last| last.unwrap_or_else(|| anyhow::anyhow!("it does not answer")));
    followed.context("the choice is signed, but this gateway does not follow it yet. Start all nodes of the chosen side, and see `hayloft status`")
}
