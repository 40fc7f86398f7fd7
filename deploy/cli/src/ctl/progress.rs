//! Displays the progress of a layout change, for `hayloft layout history`, `hayloft layout wait` and `hayloft status`.

use super::report::{ProgressLine, Report, ago, fields, warn};
use super::table::Table;
use crate::client::{Client, Parsed};
use hayloft_common::config::size::human_duration;
use hayloft_proto::admin::{
    ClusterHealth, ClusterLayoutHistory, Endpoint, LayoutNodeProgress, LayoutPhase, LayoutVersion,
    LayoutVersionStatus,
};
use std::fmt::Write as _;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between progress requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum measuring time before the remaining time is estimated.
const MIN_RATE_WINDOW: Duration = Duration::from_secs(5);
/// After this long without progress, the cluster's problems are shown, because one of them is the likely cause.
const STALL_TIME: Duration = Duration::from_secs(20);
/// Width of the bar, in characters.
const BAR_WIDTH: u64 = 20;
/// The most nodes that the progress line lists by name.
const MAX_LISTED: usize = 3;

pub(super) async fn get_history(client: &Client) -> Parsed<ClusterLayoutHistory> {
    client.get_as(Endpoint::GetClusterLayoutHistory, &[]).await
}

pub(super) async fn history(client: &Client) -> anyhow::Result<Report> {
    let (json, history) = get_history(client).await?;
    Ok(Report::new(json, show(&history)))
}

/// Waits for the current and all queued layout changes to finish. Fails after `timeout`.
pub(super) async fn wait(client: &Client, timeout: Option<Duration>) -> anyhow::Result<Report> {
    let start = Instant::now();
    let mut display = ProgressDisplay::new();
    let (mut state, mut stall_deadline) = (None, None);
    loop {
        let (json, history) = get_history(client).await?;
        if is_layout_stable(&history) {
            display.line.clear();
            return Ok(Report::new(json, show(&history)));
        }
        if timeout.is_some_and(|timeout| start.elapsed() >= timeout) {
            display.line.clear();
            let seconds = start.elapsed().as_secs();
            let refusal = format!(
                "the layout is still changing after {seconds} s; the change continues in the background"
            );
            return Ok(Report { json, text: show(&history), refusal: Some(refusal) });
        }
        if state.replace(history.clone()).is_none_or(|before| has_advanced(&before, &history)) {
            stall_deadline = Some(Instant::now() + STALL_TIME);
        } else if stall_deadline.take_if(|at| *at <= Instant::now()).is_some() {
            display.line.clear();
            warn_of_problems(client).await;
        }
        display.show(&history);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether the change made progress. A growing number of missing blocks, as on a full node, is none.
fn has_advanced(before: &ClusterLayoutHistory, now: &ClusterLayoutHistory) -> bool {
    now.epoch != before.epoch
        || partitions(now) != partitions(before)
        || blocks_left(now) < blocks_left(before)
}

async fn warn_of_problems(client: &Client) {
    // Ignore a failure, because the token may be allowed to read the layout but not the cluster's health.
    let Ok((_, health)) = client.get_as::<ClusterHealth>(Endpoint::GetClusterHealth, &[]).await else {
        return;
    };
    for (problem, advice) in health.problems.iter().zip(&health.advice) {
        warn(&format!("{problem} {advice}"));
    }
}

/// Whether no change is under way and none is queued.
fn is_layout_stable(history: &ClusterLayoutHistory) -> bool {
    history.phase == LayoutPhase::Stable && history.queued.is_empty()
}

/// The number of partitions synced so far in this change, and the total to sync.
fn partitions(history: &ClusterLayoutHistory) -> (u64, u64) {
    let total: u64 = history.nodes.iter().map(|node| node.partitions_to_sync as u64).sum();
    let left: u64 = history.nodes.iter().map(partitions_left).sum();
    (total.saturating_sub(left), total)
}

/// Blocks that nodes still have to fetch in this change.
fn blocks_left(history: &ClusterLayoutHistory) -> u64 {
    history.nodes.iter().filter(|node| !node.synced).filter_map(|node| node.blocks_left).sum()
}

/// The number of partitions that a node still has to sync.
fn partitions_left(node: &LayoutNodeProgress) -> u64 {
    let total = node.partitions_to_sync as u64;
    if node.synced { 0 } else { node.partitions_left.unwrap_or(total).min(total) }
}

fn name(node: &LayoutNodeProgress) -> String {
    let id = node.id.to_string()[..16].to_owned();
    node.hostname.as_ref().map_or(id.clone(), |hostname| format!("{hostname} ({})", &id[..8]))
}

/// Describes a node's remaining work in the layout change.
fn remaining_work(node: &LayoutNodeProgress, history: &ClusterLayoutHistory) -> String {
    let mut parts = Vec::new();
    if !node.is_up {
        parts.push(match node.last_seen_secs_ago {
            Some(seconds) => format!("last seen {}", ago(seconds)),
            None => "down".to_owned(),
        });
    }
    if let Some(epoch) = node.epoch.filter(|epoch| *epoch < history.epoch) {
        parts.push(format!("still at epoch {epoch}"));
    }
    if history.phase == LayoutPhase::Introduced && node.partitions_to_sync > 0 && !node.synced {
        let blocks = match node.blocks_left {
            Some(blocks) if blocks > 0 => format!(" and {blocks} blocks"),
            _ => String::new(),
        };
        parts.push(format!(
            "{} of {} partitions{blocks} left",
            partitions_left(node),
            node.partitions_to_sync
        ));
    }
    match (parts.is_empty(), node.waited_for, node.skipped) {
        (_, _, true) => parts.insert(0, "skipped".to_owned()),
        (true, true, _) => parts.push("about to report that it is ready".to_owned()),
        (true, false, _) => parts.push("ready".to_owned()),
        (false, false, _) => parts.push("not waited for".to_owned()),
        (false, true, _) => {}
    }
    parts.join(", ")
}

fn phase(history: &ClusterLayoutHistory) -> String {
    let version = history.current_version;
    let draining = history.versions.iter().find(|old| old.status == LayoutVersionStatus::Draining);
    let before = draining.map_or(version.saturating_sub(1), |old| old.version);
    match history.phase {
        LayoutPhase::Stable if version == 0 => "no layout is applied yet".to_owned(),
        LayoutPhase::Stable => format!("version {version} is in force"),
        LayoutPhase::Introduced => {
            format!("moving from version {before} to {version}: new copies are being made")
        }
        LayoutPhase::Synced => {
            format!(
                "moving from version {before} to {version}: all new copies exist, the old ones are being retired"
            )
        }
    }
}

/// A one-line summary of the layout change, or `None` if no change is running or queued.
pub(super) fn one_line(history: &ClusterLayoutHistory) -> Option<String> {
    if is_layout_stable(history) {
        return None;
    }
    let mut line = phase(history);
    let (done, total) = partitions(history);
    if history.phase == LayoutPhase::Introduced && total > 0 {
        let _ = write!(line, ", metadata of {done} of {total} partitions done");
    }
    if let blocks @ 1.. = blocks_left(history) {
        let _ = write!(line, ", {blocks} blocks left");
    }
    let waiting: Vec<String> = history.nodes.iter().filter(|node| node.waited_for).map(name).collect();
    if !waiting.is_empty() {
        let omitted = match waiting.len().saturating_sub(MAX_LISTED) {
            0 => String::new(),
            omitted => format!(" and {omitted} more"),
        };
        let _ = write!(line, "; waits for {}{omitted}", waiting[..waiting.len().min(MAX_LISTED)].join(", "));
    }
    if !history.queued.is_empty() {
        let _ = write!(line, "; {} more queued", history.queued.len());
    }
    Some(line)
}

fn show(history: &ClusterLayoutHistory) -> String {
    let mut table = Table::new(&[">Version", "State", ">Copies", ">Nodes", "IDs"]);
    for version in history.versions.iter().chain(&history.queued) {
        table.row(version_row(version, history.phase));
    }
    let mut text = if table.is_empty() { String::new() } else { format!("{table}\n") };
    text += &fields(&[("State", phase(history)), ("Epoch", history.epoch.to_string())]);
    if history.phase != LayoutPhase::Stable {
        let mut table = Table::new(&["ID", "Hostname", "Waited for", "State"]);
        for node in &history.nodes {
            table.row([
                node.id.to_string()[..16].to_owned(),
                node.hostname.clone().unwrap_or_default(),
                if node.waited_for { "yes" } else { "" }.to_owned(),
                remaining_work(node, history),
            ]);
        }
        let _ = write!(text, "\n{table}");
        if history.nodes.iter().any(|node| node.waited_for && !node.is_up) {
            let _ = writeln!(
                text,
                "\nTo continue without a node that will not return: hayloft layout skip-dead-nodes --version {}",
                history.current_version
            );
        }
    }
    text
}

fn version_row(version: &LayoutVersion, phase: LayoutPhase) -> [String; 5] {
    let state = match (version.status, phase) {
        (LayoutVersionStatus::Current, LayoutPhase::Stable) => "in force",
        (LayoutVersionStatus::Current, _) => "receiving data",
        (LayoutVersionStatus::Draining, _) => "draining",
        (LayoutVersionStatus::Historical, _) => "historical",
        (LayoutVersionStatus::Queued, _) => "queued",
    };
    let ids: Vec<String> = version.nodes.iter().map(|id| id.to_string()[..8].to_owned()).collect();
    [
        version.version.to_string(),
        state.to_owned(),
        version.replication_factor.to_string(),
        version.storage_nodes.to_string(),
        ids.join(" "),
    ]
}

/// Renders a progress bar, such as `[#####...............] 25%`.
fn bar(done: u64, total: u64) -> String {
    let scale = |range: u64| (done.min(total) * range).checked_div(total).unwrap_or(range);
    let full = scale(BAR_WIDTH) as usize;
    format!("[{}{}] {}%", "#".repeat(full), ".".repeat(BAR_WIDTH as usize - full), scale(100))
}

/// Estimates the remaining time from the rate during `elapsed`. Returns `None` for an estimate under one second, because the
/// change is then waiting for work that these counters do not measure.
pub(super) fn time_left(done_at_start: u64, done: u64, total: u64, elapsed: Duration) -> Option<Duration> {
    let progress = done.checked_sub(done_at_start).filter(|progress| *progress > 0)?;
    if elapsed < MIN_RATE_WINDOW {
        return None;
    }
    let left = total.saturating_sub(done) as f64;
    Duration::try_from_secs_f64(elapsed.as_secs_f64() / progress as f64 * left)
        .ok()
        .filter(|time| time.as_secs() > 0)
}

/// Shows the progress, with an estimate of the time that is left.
struct ProgressDisplay {
    line: ProgressLine,
    /// The layout epoch, the time and the number of synced partitions when the current phase was first observed.
    start: Option<(u64, Instant, u64)>,
    /// The peak number of remaining blocks in the current phase, and when it was observed.
    peak_blocks: (u64, Instant),
}

impl ProgressDisplay {
    fn new() -> Self {
        Self { line: ProgressLine::new(), start: None, peak_blocks: (0, Instant::now()) }
    }

    fn show(&mut self, history: &ClusterLayoutHistory) {
        let (done, total) = partitions(history);
        let is_new_phase = self.start.is_none_or(|(epoch, _, _)| epoch != history.epoch);
        let (_, since, done_at_start) = match self.start {
            // Restart the estimate if the count drops: at the start of a change, nodes still report the previous change's final counts.
            Some(start @ (_, _, done_at_start)) if !is_new_phase && done_at_start <= done => start,
            _ => *self.start.insert((history.epoch, Instant::now(), done)),
        };
        let blocks = blocks_left(history);
        if is_new_phase || blocks > self.peak_blocks.0 {
            self.peak_blocks = (blocks, Instant::now());
        }
        let (peak, peak_at) = self.peak_blocks;
        let mut line = String::new();
        if self.line.is_terminal && history.phase == LayoutPhase::Introduced {
            // Blocks take far longer than rows.
            line = if blocks > 0 { bar(peak - blocks, peak) } else { bar(done, total) } + " ";
        }
        line += &one_line(history).unwrap_or_default();
        let rows_eta = time_left(done_at_start, done, total, since.elapsed());
        let blocks_eta = time_left(0, peak - blocks, peak, peak_at.elapsed());
        if history.nodes.iter().any(|node| node.waited_for && !node.is_up) {
            line += "; a node is down: the change continues after a minute, unless a quorum needs that node";
        } else if let Some(left) = rows_eta.max(blocks_eta)
            && (blocks == 0 || blocks_eta.is_some())
        {
            let _ = write!(line, "; about {} left", human_duration(left));
        }
        self.line.show(&line, is_new_phase);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn history() -> ClusterLayoutHistory {
        let id = |byte: &str| byte.repeat(32);
        serde_json::from_value(json!({
            "currentVersion": 4, "minAck": 3, "epoch": 9, "phase": "introduced",
            "versions": [
                {"version": 4, "status": "Current", "storageNodes": 2, "gatewayNodes": 0, "replicationFactor": 2,
                 "nodes": [id("aa"), id("bb")]},
                {"version": 3, "status": "Draining", "storageNodes": 2, "gatewayNodes": 0, "replicationFactor": 2,
                 "nodes": [id("aa"), id("cc")]},
            ],
            "queued": [{"version": 5, "status": "Queued", "storageNodes": 1, "gatewayNodes": 0}],
            "nodes": [
                {"id": id("aa"), "hostname": "home1", "isUp": true, "waitedFor": false, "skipped": false, "epoch": 9,
                 "synced": true, "partitionsToSync": 256},
                {"id": id("bb"), "hostname": "home2", "isUp": true, "waitedFor": true, "skipped": false, "epoch": 9,
                 "synced": false, "partitionsToSync": 256, "partitionsLeft": 192, "blocksLeft": 1234},
                {"id": id("cc"), "isUp": false, "lastSeenSecsAgo": 600, "waitedFor": true, "skipped": false,
                 "epoch": 8, "synced": false, "partitionsToSync": 0},
            ],
        }))
        .unwrap()
    }

    #[test]
    fn a_change_is_shown_with_versions_and_what_each_node_has_left() {
        let text = show(&history());
        for part in [
            "      4  receiving data       2      2  aaaaaaaa bbbbbbbb\n",
            "      3  draining             2      2  aaaaaaaa cccccccc\n",
            "      5  queued",
            "State: moving from version 3 to 4: new copies are being made\n",
            "aaaaaaaaaaaaaaaa  home1                 ready\n",
            "bbbbbbbbbbbbbbbb  home2     yes         192 of 256 partitions and 1234 blocks left\n",
            "cccccccccccccccc            yes         last seen 10 min ago, still at epoch 8\n",
            "skip-dead-nodes --version 4\n",
        ] {
            assert!(text.contains(part), "{part}\n{text}");
        }
    }

    #[test]
    fn summary_line_appears_only_during_a_change() {
        let line = one_line(&history()).unwrap();
        assert_eq!(
            line,
            "moving from version 3 to 4: new copies are being made, metadata of 320 of 512 partitions done, 1234 blocks left; \
             waits for home2 (bbbbbbbb), cccccccccccccccc; 1 more queued"
        );
        let stable = ClusterLayoutHistory {
            phase: LayoutPhase::Stable,
            queued: Vec::new(),
            nodes: Vec::new(),
            ..history()
        };
        assert_eq!(one_line(&stable), None);
        assert!(show(&stable).contains("State: version 4 is in force\n"));
        let queued = ClusterLayoutHistory { queued: history().queued, ..stable };
        assert!(!is_layout_stable(&queued), "a queued version is about to follow");
    }

    #[test]
    fn skipped_nodes_and_older_gateways_are_understood() {
        let mut skipped = history();
        skipped.nodes[2].skipped = true;
        skipped.nodes[2].waited_for = false;
        let text = remaining_work(&skipped.nodes[2], &skipped);
        assert_eq!(text, "skipped, last seen 10 min ago, still at epoch 8");
        let minimal = json!({"currentVersion": 1, "minAck": 1, "versions": []});
        let minimal: ClusterLayoutHistory = serde_json::from_value(minimal).unwrap();
        assert!(is_layout_stable(&minimal));
    }

    #[test]
    fn progress_bar_and_time_estimate_are_computed() {
        assert_eq!(bar(0, 0), "[####################] 100%");
        assert_eq!(bar(1, 4), "[#####...............] 25%");
        let elapsed = Duration::from_secs(10);
        assert_eq!(time_left(10, 10, 100, elapsed), None);
        assert_eq!(time_left(10, 20, 100, Duration::from_secs(1)), None);
        assert_eq!(time_left(10, 20, 100, elapsed), Some(Duration::from_secs(80)));
        assert_eq!(
            time_left(10, 100, 100, elapsed),
            None,
            "never \"0 s left\" while the change is in progress"
        );
        assert_eq!(time_left(0, 999, 1000, elapsed), None);
        assert_eq!(time_left(30, 20, 100, elapsed), None, "a new version began");
        assert_eq!(human_duration(Duration::from_secs(150)), "2 min");
    }

    #[test]
    fn a_growing_backlog_is_no_progress() {
        let mut more = history();
        more.nodes[1].blocks_left = Some(2000);
        assert!(!has_advanced(&history(), &history()) && !has_advanced(&history(), &more));
        assert!(has_advanced(&more, &history()));
    }
}
