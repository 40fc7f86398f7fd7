//! `hayloft recovery-points`, and the matching section of `hayloft status`.
//!
//! A recovery point is a snapshot that a storage node keeps of its own data, as protection against ransomware and mistakes.

use super::find::confirm;
use super::operate::{NodeSelector, get, post_mutation};
use super::report::{Report, ago, format_secs};
use super::signer::Signer;
use super::table::{Table, printable};
use crate::client::Client;
use anyhow::Context as _;
use clap::{ArgGroup, Args, Subcommand};
use hayloft_common::config::moment::{Moment, MomentError};
use hayloft_common::config::size::{human_size, parse_duration};
use hayloft_common::env::Env;
use hayloft_common::errln;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{
    ClusterHealth, ClusterStatus, Endpoint, Node, NodeRecoveryPoints, NodeState, PerNode, RecoveryPointInfo,
    RecoverySummary, ReleaseRecoveryPoints, ReleasedRecoveryPoints,
};
use hayloft_proto::message::point::Trigger;
use hayloft_proto::roster::Roster;
use jiff::Timestamp;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

const HOW_TO_ENABLE: &str =
    "To keep each day's data recoverable for a week, run `hayloft recovery-points enable`.";
const NEXT_POINT_NOTICE: &str =
    "A node has no new point until its next daily one, or until you run `hayloft recovery-points take`.";

/// Commands about recovery points.
#[derive(Subcommand, Debug)]
pub enum RecoveryCommand {
    /// List each node's points, their age and the space that they hold (the default)
    List(NodeSelector),
    /// Turn daily points on. Only a node's own configuration can turn them off again
    Enable(NodeSelector),
    /// Take an extra point now
    Take(NodeSelector),
    /// Delete points before they expire, to free their space; needs the recovery key. Without --yes, shows what would be lost
    Release(Release),
}

/// Options of `hayloft recovery-points release`. Points are chosen by time, which the nodes verify, so a gateway cannot substitute others.
#[derive(Args, Debug)]
#[command(group = ArgGroup::new("points").required(true), override_usage = "hayloft recovery-points release [OPTIONS] [TIME]...")]
pub struct Release {
    /// The points that were taken at these times, exactly as they are listed. Required without --older-than, --after or --all
    #[arg(value_name = "TIME", group = "points")]
    times: Vec<Timestamp>,
    /// The points that are older than this, such as 3d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, group = "points")]
    older_than: Option<Duration>,
    /// The points that were taken after this time, such as that of an attack whose damage you have restored
    #[arg(long, value_name = "TIME", value_parser = parse_after, group = "points")]
    after: Option<u64>,
    /// All points
    #[arg(long, group = "points")]
    all: bool,
    #[command(flatten)]
    on: NodeSelector,
    /// File that holds the recovery key [env: HAYLOFT_RECOVERY_KEY holds the key itself] [default: ask on the terminal]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    /// Confirm the permanent loss of the data that only these points have
    #[arg(long)]
    yes: bool,
}

fn parse_after(text: &str) -> Result<u64, MomentError> {
    Moment::parse(text, Env::real().wall_millis()).map(|moment| moment.last_ms)
}

/// The nodes' names, for output.
struct NodeNames(Vec<Node>);

impl NodeNames {
    fn label(&self, id: NodeId) -> String {
        let name = self.0.iter().find(|node| node.id == id).and_then(Node::name);
        name.map_or(id.short(), |name| format!("{} ({})", printable(name), id.short()))
    }

    /// A report that fails if any node returned an error.
    fn report(&self, json: Value, text: String, errors: &BTreeMap<NodeId, String>) -> Report {
        Report::with_node_errors(json, text, errors, |id| self.label(id))
    }
}

pub(super) async fn run(client: &Client, command: Option<&RecoveryCommand>) -> anyhow::Result<Report> {
    // If the token may not read the cluster's status, the output shows node IDs without names.
    let names = NodeNames(client.status().await.map_or_default(|status| status.nodes));
    // No timeout, because a node's first recovery point copies all its metadata.
    let no_timeout = client.without_timeout();
    match command {
        None => list(client, &names, &NodeSelector::default()).await,
        Some(RecoveryCommand::List(on)) => list(client, &names, on).await,
        Some(RecoveryCommand::Enable(on)) => {
            let (json, responses) =
                post_mutation::<()>(&no_timeout, Endpoint::EnableRecoveryPoints, on, &json!({})).await?;
            let mut text = String::new();
            for id in responses.success.keys() {
                let _ = writeln!(text, "Recovery points are on for {}.", names.label(*id));
            }
            if !text.is_empty() {
                text += "Deleted data now takes space until its points expire. `hayloft recovery-points` lists them.\n";
            }
            Ok(names.report(json, text, &responses.error))
        }
        Some(RecoveryCommand::Take(on)) => {
            let (json, taken) = post_mutation::<RecoveryPointInfo>(
                &no_timeout,
                Endpoint::CreateRecoveryPoint,
                on,
                &json!({}),
            )
            .await?;
            let mut table = Table::new(&["Node", "New recovery point"]);
            for (id, point) in taken.success {
                table.row([names.label(id), point.taken]);
            }
            Ok(names.report(json, table.or_if_empty(""), &taken.error))
        }
        Some(RecoveryCommand::Release(options)) => release(&no_timeout, &names, options).await,
    }
}

async fn list(client: &Client, names: &NodeNames, on: &NodeSelector) -> anyhow::Result<Report> {
    let (json, nodes) = get::<NodeRecoveryPoints>(client, Endpoint::ListRecoveryPoints, on).await?;
    let mut text = summaries(nodes.success.iter().map(|(id, node)| (names.label(*id), Ok(&node.summary))));
    let points = points_table(names, &nodes.success);
    if !points.is_empty() {
        let _ = write!(
            text,
            "\n{points}\nTo bring back what was deleted, see `hayloft bucket restore --help`. `hayloft extract` reads a point on its node's machine.\n"
        );
    }
    Ok(names.report(json, text, &nodes.error))
}

fn points_table(names: &NodeNames, nodes: &BTreeMap<NodeId, NodeRecoveryPoints>) -> Table {
    let mut table = Table::new(&["Node", "Taken", "Kind", ">Retained", "Expires"]);
    for (id, node) in nodes {
        for point in &node.points {
            let expires = match point.expires_in_secs {
                Some(secs) => format!("in {}", format_secs(secs)),
                None if node.summary.is_frozen => "never: the node was removed".to_owned(),
                None if point.is_hourly => format!(
                    "{} after the next point",
                    format_secs(node.interval_secs.min(node.retention_secs))
                ),
                None => format!("{} after the next daily point", format_secs(node.retention_secs)),
            };
            let kind = match u64::from_str_radix(&point.id, 16).ok().and_then(Trigger::of) {
                _ if point.is_daily => "daily",
                _ if point.is_hourly => "hourly",
                Some(Trigger::Restore) => "before a restore",
                Some(Trigger::BucketDeletion) => "before a deletion",
                None => "extra",
            };
            table.row([
                names.label(*id),
                point.taken.clone(),
                if point.is_damaged { format!("{kind}, DAMAGED") } else { kind.to_owned() },
                human_size(point.retained_bytes),
                expires,
            ]);
        }
    }
    table
}

/// A table with each node's totals, or the reason why they are unknown.
fn summaries<'a>(nodes: impl Iterator<Item = (String, Result<&'a RecoverySummary, &'a str>)>) -> String {
    let mut table =
        Table::new(&["Node", "Recovery points", "Oldest", "Newest", "Next", ">Retained", ">Metadata"]);
    let (mut is_any_off, mut has_retained_data) = (false, false);
    for (name, summary) in nodes {
        match summary {
            Ok(summary) => {
                is_any_off |= !summary.is_enabled && !summary.is_frozen;
                has_retained_data |= summary.retained_bytes > 0;
                table.row([name].into_iter().chain(summary_cells(summary)));
            }
            Err(reason) => table.row([name, reason.to_owned()]),
        }
    }
    let mut text = table.or_if_empty("");
    if has_retained_data {
        text += "Retained space holds deleted data. It counts as used, and becomes free when its points expire.\n";
    }
    if is_any_off {
        let _ = writeln!(text, "{HOW_TO_ENABLE}");
    }
    text
}

fn summary_cells(summary: &RecoverySummary) -> [String; 6] {
    let (count, next) = match summary.point_count {
        count if summary.is_frozen => (format!("{count}, kept until released"), String::new()),
        0 if !summary.is_enabled => ("off".to_owned(), String::new()),
        count if !summary.is_enabled => (format!("off, {count} left"), String::new()),
        count => (
            count.to_string(),
            summary
                .next_in_secs
                .map_or("after a change".to_owned(), |secs| format!("in {}", format_secs(secs))),
        ),
    };
    let [oldest, newest] =
        [summary.oldest_secs_ago, summary.newest_secs_ago].map(|secs| secs.map_or_default(ago));
    [count, oldest, newest, next, human_size(summary.retained_bytes), human_size(summary.mirror_bytes)]
}

/// Formats the recovery point section of `hayloft status`. It is empty before the first layout, and if the gateway or all nodes are too old
/// to report points.
pub(super) fn status_section(status: &ClusterStatus, health: &ClusterHealth) -> String {
    let mut reported = health.nodes.iter().filter_map(|node| node.recovery.as_ref()).peekable();
    if status.layout_version == 0 || reported.peek().is_none() {
        return String::new();
    }
    if reported.all(|summary| !summary.is_enabled && summary.point_count == 0) {
        return format!("\nRecovery points are off. {HOW_TO_ENABLE}\n");
    }
    let nodes = status.nodes.iter().filter(|node| !node.bridge_only).filter_map(|node| {
        let reported = health.nodes.iter().find(|reported| reported.id == node.id)?;
        let reason = if reported.state == NodeState::Down { "unknown: down" } else { "unknown: no report" };
        Some((node.name().map_or(node.id.short(), str::to_owned), reported.recovery.as_ref().ok_or(reason)))
    });
    format!("\n{}", summaries(nodes))
}

pub(super) fn has_recovery_points(health: &ClusterHealth) -> bool {
    health.nodes.iter().filter_map(|node| node.recovery.as_ref()).any(|recovery| recovery.point_count > 0)
}

/// Returns a recovery point's ID and its time in milliseconds, which identify the point in a signed request to release (delete) it.
fn id_and_time(point: &RecoveryPointInfo) -> anyhow::Result<(u64, u64)> {
    let taken_ms =
        point.taken.parse::<Timestamp>().ok().and_then(|time| u64::try_from(time.as_millisecond()).ok());
    u64::from_str_radix(&point.id, 16)
        .ok()
        .zip(taken_ms)
        .context("the gateway listed a malformed recovery point")
}

impl Release {
    /// Drops the points that the options do not select, and the nodes that are left without any.
    fn select(&self, nodes: &mut BTreeMap<NodeId, NodeRecoveryPoints>, now_ms: u64) -> anyhow::Result<()> {
        let is_at = |point: &RecoveryPointInfo, time: &Timestamp| {
            point.taken.parse::<Timestamp>().is_ok_and(|taken| taken == *time)
        };
        for time in &self.times {
            anyhow::ensure!(
                nodes.values().flat_map(|node| &node.points).any(|point| is_at(point, time)),
                "nothing was released, because no node that answered has a point of {time}: see `hayloft recovery-points`"
            );
        }
        let is_old = |(_, taken_ms): (u64, u64)| {
            self.older_than.is_some_and(|age| Duration::from_millis(now_ms.saturating_sub(taken_ms)) > age)
        };
        nodes.retain(|_, node| {
            node.points.retain(|point| {
                self.all
                    || id_and_time(point).is_ok_and(is_old)
                    || id_and_time(point)
                        .is_ok_and(|(_, taken_ms)| self.after.is_some_and(|after| taken_ms > after))
                    || self.times.iter().any(|time| is_at(point, time))
            });
            !node.points.is_empty()
        });
        Ok(())
    }

    /// Checks `--node` against the signed roster, because a compromised gateway could substitute another node.
    fn check_node(&self, roster: &Roster, id: NodeId) -> anyhow::Result<()> {
        let Some(selector) = &self.on.node else { return Ok(()) };
        let has_name = roster.member(id).is_some_and(|member| member.name.eq_ignore_ascii_case(selector));
        anyhow::ensure!(
            has_name || selector.starts_with(&id.short()) && id.to_string().starts_with(selector),
            "nothing was released, because the roster does not confirm that `{}` is node {}: give --node a machine name, or at least 8 digits of an id",
            printable(selector),
            id.short()
        );
        Ok(())
    }
}

async fn release(client: &Client, names: &NodeNames, options: &Release) -> anyhow::Result<Report> {
    anyhow::ensure!(
        client.roster().await?.roster.is_some(),
        "this cluster has no recovery key to sign the order with: stop a node, and run `hayloft storage release-points` on its machine"
    );
    let (_, mut selected) =
        get::<NodeRecoveryPoints>(client, Endpoint::ListRecoveryPoints, &options.on).await?;
    options.select(&mut selected.success, Env::real().wall_millis())?;
    if selected.success.is_empty() {
        let text = "No recovery point matches, so nothing was released.\n".to_owned();
        return Ok(names.report(serde_json::to_value(&selected)?, text, &selected.error));
    }
    let mut preview = points_table(names, &selected.success).to_string();
    preview +=
        "Recently deleted data may not be counted as retained yet, so more can be lost than is shown.\n";
    let trigger = |point| id_and_time(point).ok().and_then(|(id, _)| Trigger::of(id));
    if selected
        .success
        .values()
        .flat_map(|node| &node.points)
        .any(|point| trigger(point) == Some(Trigger::Restore))
    {
        preview +=
            "A restore that has replaced or deleted objects cannot be undone without the point before it.\n";
    }
    for (id, error) in &selected.error {
        let _ = writeln!(preview, "{} keeps its points: {}", names.label(*id), printable(error));
    }
    let what =
        "delete these recovery points, and with them all deleted or overwritten data that only they have";
    if let Err(refusal) = confirm(options.yes, what) {
        let text = format!("{preview}\n{NEXT_POINT_NOTICE}\n");
        return Ok(Report {
            json: serde_json::to_value(&selected)?,
            text,
            refusal: Some(refusal.to_string()),
        });
    }
    // Print the preview now, so that the operator sees it before the prompt for the recovery key.
    errln!("{preview}");
    let signer = Signer::new(client, options.recovery_key_file.as_deref()).await?;
    selected.success.keys().try_for_each(|id| options.check_node(signer.roster(), *id))?;
    let mut responses = PerNode::<ReleasedRecoveryPoints> { success: BTreeMap::new(), error: selected.error };
    for (id, node) in selected.success {
        let points = node.points.iter().map(id_and_time).collect::<Result<_, _>>()?;
        let request = ReleaseRecoveryPoints { order: signer.release_order(id, points) };
        match client
            .post_as::<PerNode<_>>(Endpoint::ReleaseRecoveryPoints, &[("node", &id.to_string())], &request)
            .await
        {
            Ok((_, mut response)) => {
                responses.success.append(&mut response.success);
                responses.error.append(&mut response.error);
            }
            Err(error) => drop(responses.error.insert(id, error.to_string())),
        }
    }
    let mut text = String::new();
    for (id, released) in &responses.success {
        let _ = writeln!(text, "Recovery points released on {}: {}.", names.label(*id), released.count);
    }
    if !text.is_empty() {
        let _ = writeln!(
            text,
            "Space that no other point needs is freed in the background.\n{NEXT_POINT_NOTICE}"
        );
    }
    Ok(names.report(serde_json::to_value(&responses)?, text, &responses.error))
}
