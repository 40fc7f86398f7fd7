//! `hayloft verify`: starts a verification on the nodes, waits for it, and adds up their findings.

use super::affected::{bucket_names, replica_advice};
use super::{Verify, get, post, report};
use crate::client::Client;
use crate::ctl::progress::time_left;
use crate::ctl::report::{ProgressLine, Report, counted};
use crate::ctl::table::{Table, printable};
use hayloft_common::config::size::{human_duration, human_size};
use hayloft_common::errln;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{
    Endpoint, LaunchRepairOperation, ListWorkersRequest, PerNode, RepairType, Verification, WRITES_GIVEN_UP,
    Worker,
};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;
use tokio::time::Instant;

/// The interval between polls of a running verification.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of polls between checks for blocked nodes.
const POLLS_PER_CHECK: u32 = 10;

/// The kinds of finding, as the nodes name them. `DEAD_BYTES` is counted in bytes; all others are counted in items.
const DEAD_BYTES: &str = "dead bytes in packed files";

const LOST_BLOCK: &str = "block without a good copy on any node";
const LOST_REFERENCE: &str = "version without its reference";
const MISSING_BLOCK: &str = "missing block";
const UNREADABLE_COPY: &str = "unreadable copy";
const CATCHING_UP: &str = "node that is catching up";
const NEEDS_UNREACHABLE_NODE: &str = "block that needs an unreachable node";
const LOSS_LIST_TRUNCATED: &str = "block whose object does not fit in the list";
const REPLICAS_DIFFER: &str = "replicas differ";
const REPLICA_UNREACHABLE: &str = "replica unreachable";
const ACKNOWLEDGED_LIST_TRUNCATED: &str = "further acknowledged losses do not fit in the list";

/// A list of unreadable objects in the report.
struct LossList {
    kinds: &'static [&'static str],
    heading: &'static str,
    json_field: &'static str,
}

const TO_RESTORE: LossList = LossList {
    kinds: &[LOST_BLOCK, LOST_REFERENCE, NEEDS_UNREACHABLE_NODE],
    heading: "Objects to restore",
    json_field: "lostObjects",
};
const ACKNOWLEDGED: LossList = LossList {
    kinds: &["acknowledged loss"],
    heading: "Unreadable versions whose loss was acknowledged",
    json_field: "acknowledgedLosses",
};

/// The advice to print for specific kinds of finding.
const ADVICE: [(&str, &str); 6] = [
    (
        REPLICAS_DIFFER,
        "Replicas differ while a node is full or catching up, which is no damage. If `hayloft status` shows such a node, verify \
         again when it is up to date.",
    ),
    (
        LOST_REFERENCE,
        "Some objects had data in a partition that is lost. Restore them from a backup, or delete them. Objects whose own metadata \
         was in that partition cannot be listed.",
    ),
    (
        NEEDS_UNREACHABLE_NODE,
        "Some objects cannot be read until an unreachable node returns, and are lost if it never does. Keep its disks.",
    ),
    (
        LOSS_LIST_TRUNCATED,
        "The list of objects is not complete. Restore or purge those that it names, then verify again for the next ones.",
    ),
    (
        LOST_BLOCK,
        "Some objects cannot be read. Bring back any missing disk or node, or restore them from a backup; `hayloft block info HASH` \
         names all objects that need a block.",
    ),
    (
        "block without a spare",
        "Some blocks would not survive another failure. Stop no node until they are repaired; `hayloft status` shows the progress.",
    ),
];

pub(crate) async fn verify(client: &Client, verify: &Verify) -> anyhow::Result<Report> {
    let before = get::<Verification>(client, Endpoint::GetVerification, &verify.on).await?.1;
    let request = LaunchRepairOperation { repair_type: RepairType::Verify };
    let (json, started) = post::<()>(client, Endpoint::LaunchRepairOperation, &verify.on, &request).await?;
    if started.success.is_empty() {
        return Ok(report(json, String::new(), &started.error));
    }
    let previous_round = |node: &NodeId| before.success.get(node).map_or(0, |findings| findings.round);
    let (mut polls, mut reported) = (0, BTreeSet::new());
    let mut progress = Progress { line: ProgressLine::new(), since: Instant::now() };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (mut json, mut responses) =
            get::<Verification>(client, Endpoint::GetVerification, &verify.on).await?;
        // Report nodes that failed to start this verification as errors, because their findings are from an earlier round.
        for (node, error) in &started.error {
            responses.success.remove(node);
            responses.error.insert(*node, error.clone());
        }
        for (node, _) in
            responses.success.extract_if(.., |node, findings| findings.round <= previous_round(node))
        {
            responses.error.insert(node, "it restarted during the verification; run it again".to_owned());
        }
        if responses.success.values().any(|findings| findings.running) {
            polls += 1;
            if polls % POLLS_PER_CHECK == 0 {
                progress.line.clear();
                report_blocked(client, verify, &mut reported).await;
                progress.show(&responses);
            }
            continue;
        }
        progress.line.clear();
        let lists = [TO_RESTORE, ACKNOWLEDGED].map(|list| (lost_objects(&list, &responses), list));
        let has_losses = lists.iter().any(|(lost, _)| !lost.is_empty());
        let buckets = if has_losses { bucket_names(client).await } else { BTreeMap::new() };
        let listed: String = lists.iter().map(|(lost, list)| show_lost(list, lost, &buckets)).collect();
        let problem_count = count_problems(&responses);
        let is_affected = |id: &str| lists[0].0.keys().any(|object| object.contains(id));
        let repair = if has_losses { replica_advice(client, is_affected).await } else { "" };
        let text =
            format!("{}{listed}\n{repair}{}", findings_table(&responses), verdict(&responses, problem_count));
        if let Some(json) = json.as_object_mut() {
            json.insert("error".into(), json!(responses.error));
            if let Some(Value::Object(success)) = json.get_mut("success") {
                for node in responses.error.keys() {
                    success.remove(&node.to_string());
                }
            }
            for (lost, list) in &lists {
                let objects = lost.iter().filter_map(|(object, block)| lost_json(object, block, &buckets));
                json.insert(list.json_field.into(), objects.collect());
            }
            let is_truncated = responses.success.values().any(|findings| {
                findings.wrong.contains_key(LOSS_LIST_TRUNCATED)
                    || findings.samples.iter().any(|sample| sample == ACKNOWLEDGED_LIST_TRUNCATED)
            });
            json.insert("isLostListComplete".into(), (!is_truncated).into());
        }
        let mut report = report(json, text, &responses.error);
        if problem_count > 0 && report.refusal.is_none() {
            report.refusal = Some(format!("verification found {}", counted(problem_count, "problem")));
        }
        if is_catching_up(&responses) {
            report.refusal.get_or_insert_with(|| "the verification is incomplete".to_owned());
        }
        return Ok(report);
    }
}

/// Displays the progress of the slowest node.
struct Progress {
    line: ProgressLine,
    /// The start of the rate measurement. It is reset until every node has computed its digests and begun to verify partitions.
    since: Instant,
}

impl Progress {
    fn show(&mut self, responses: &PerNode<Verification>) {
        let permille =
            |findings: &Verification| findings.progress.0.saturating_mul(1000) / findings.progress.1.max(1);
        let slowest = responses.success.iter().map(|(node, findings)| (permille(findings), node)).min();
        let Some((done, node)) = slowest else { return };
        let mut text = format!("Verifying: {} %", done / 10);
        if done == 0 {
            self.since = Instant::now();
            let _ = write!(text, ", node {} is syncing and scanning its metadata", node.short());
        } else if let Some(left) = time_left(0, done, 1000, self.since.elapsed()) {
            let _ = write!(text, ", about {} left", human_duration(left));
        }
        self.line.show(&text, false);
    }
}

/// Prints the error of each node whose verification is stalled, once per node.
async fn report_blocked(client: &Client, verify: &Verify, reported: &mut BTreeSet<NodeId>) {
    // Ignore a failure, because the token may be allowed to verify but not to list workers.
    let request = ListWorkersRequest::default();
    let Ok((_, workers)) = post::<Vec<Worker>>(client, Endpoint::ListWorkers, &verify.on, &request).await
    else {
        return;
    };
    for (node, workers) in workers.success {
        let failing =
            workers.into_iter().find(|worker| worker.name == "verify" && worker.consecutive_errors > 0);
        let Some(error) = failing.and_then(|worker| worker.last_error) else { continue };
        if reported.insert(node) {
            errln!(
                "Node {} cannot continue verifying: {}. Waiting for it; see `{}`.",
                node.short(),
                printable(&error.message),
                client.instance.qualify_command("hayloft status")
            );
        }
    }
}

/// A node's problems. If a node is down, "replica unreachable" findings are excluded: they only mean that the verification is incomplete.
fn problems_of<'a>(
    findings: &'a Verification,
    responses: &PerNode<Verification>,
) -> impl Iterator<Item = (&'a String, &'a u64)> {
    findings.wrong.iter().filter(|(kind, _)| responses.error.is_empty() || *kind != REPLICA_UNREACHABLE)
}

/// The number of each kind of problem. Several nodes report the same lost block, so those counts are not added.
fn problems_by_kind(responses: &PerNode<Verification>) -> BTreeMap<&str, u64> {
    let mut kinds: BTreeMap<&str, u64> = BTreeMap::new();
    for (kind, count) in responses.success.values().flat_map(|findings| problems_of(findings, responses)) {
        let total = kinds.entry(kind.as_str()).or_default();
        *total = if kind == LOST_BLOCK { (*total).max(*count) } else { *total + *count };
    }
    kinds
}

fn count_problems(responses: &PerNode<Verification>) -> u64 {
    let mut kinds = problems_by_kind(responses);
    kinds.remove(LOSS_LIST_TRUNCATED);
    kinds.values().sum()
}

/// Parses the object and the block from a sample finding about a lost block.
fn lost_block<'a>(list: &LossList, sample: &'a str) -> Option<(&'a str, &'a str)> {
    let (_, text) = sample.split_once(": ").filter(|(kind, _)| list.kinds.contains(kind))?;
    let (block, object) = text.split_once(", of ")?;
    Some((object, block))
}

/// The unreadable objects that the nodes reported, each with one of its lost blocks.
fn lost_objects<'a>(list: &LossList, responses: &'a PerNode<Verification>) -> BTreeMap<&'a str, &'a str> {
    let samples = responses.success.values().flat_map(|findings| &findings.samples);
    samples.filter_map(|sample| lost_block(list, sample)).collect()
}

/// Converts a node's description, `object "KEY" in bucket ID[, version ID | , unfinished upload ID]`, into JSON for scripts.
fn lost_json(object: &str, block: &str, buckets: &BTreeMap<String, String>) -> Option<Value> {
    let (key, location) = object.strip_prefix("object ")?.rsplit_once(" in bucket ")?;
    let (id, qualifier) = location.split_once(", ").unwrap_or((location, ""));
    Some(json!({
        "bucketId": id, "bucket": buckets.get(id), "key": unquote(key)?, "block": block,
        "version": qualifier.strip_prefix("version "), "upload": qualifier.strip_prefix("unfinished upload "),
    }))
}

/// Parses a string that was formatted with `{:?}`: strips the quotes and resolves the escape sequences.
fn unquote(quoted: &str) -> Option<String> {
    let (mut text, mut chars) = (String::new(), quoted.strip_prefix('"')?.strip_suffix('"')?.chars());
    while let Some(next) = chars.next() {
        text.push(match (next == '\\').then(|| chars.next()).flatten() {
            None => next,
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('0') => '\0',
            Some('u') => {
                let digits: String = chars.by_ref().skip(1).take_while(|digit| *digit != '}').collect();
                char::from_u32(u32::from_str_radix(&digits, 16).ok()?)?
            }
            Some(escaped) => escaped,
        });
    }
    Some(text)
}

fn show_lost(list: &LossList, lost: &BTreeMap<&str, &str>, buckets: &BTreeMap<String, String>) -> String {
    let with_bucket_name = |object: &str| {
        let (key, location) = object.rsplit_once(" in bucket ")?;
        let (id, version) = location.split_at(location.find(',').unwrap_or(location.len()));
        Some(format!("{key} in bucket {}{version}", buckets.get(id)?))
    };
    let mut text = if lost.is_empty() {
        String::new()
    } else {
        format!("\n{}, each with one of its lost blocks:\n", list.heading)
    };
    for (&object, block) in lost {
        let object = with_bucket_name(object).unwrap_or_else(|| object.to_owned());
        let _ = writeln!(text, "  {}: {}", printable(&object), printable(block));
    }
    text
}

fn pending_items(findings: &Verification) -> u64 {
    findings.pending.iter().filter(|(kind, _)| *kind != DEAD_BYTES).map(|(_, count)| count).sum()
}

fn is_catching_up(responses: &PerNode<Verification>) -> bool {
    responses.success.values().any(|findings| findings.pending.contains_key(CATCHING_UP))
}

fn verdict(responses: &PerNode<Verification>, problem_count: u64) -> String {
    let (nodes, unresponsive) = (responses.success.len() as u64, responses.error.len() as u64);
    if problem_count > 0 {
        let has_finding =
            |kind: &str| responses.success.values().any(|findings| findings.wrong.contains_key(kind));
        let advice = ADVICE
            .iter()
            .filter(|(kind, _)| has_finding(kind))
            .fold(String::new(), |all, (_, text)| all + text + "\n");
        if problems_by_kind(responses).get(REPLICAS_DIFFER) == Some(&problem_count) {
            return format!(
                "{advice}INCOMPLETE: no damage found, but replicas differ. If that lasts, look for errors in `hayloft worker list`.\n"
            );
        }
        let next_step = if has_finding(LOST_BLOCK) {
            "Unless `hayloft status` names a node or disk that may have them, the cluster cannot rebuild the lost blocks; `hayloft block purge` gives them up."
        } else if has_finding(NEEDS_UNREACHABLE_NODE) {
            "Bring the node back, then verify again."
        } else if has_finding(UNREADABLE_COPY) {
            "The unreadable copies may be intact. Remove the cause of their errors, run `hayloft block retry --all`, then verify again."
        } else if problems_by_kind(responses).get(WRITES_GIVEN_UP) == Some(&problem_count) {
            "What remains is intact, but writes were given up. The verification fails until that is accepted."
        } else {
            "Run `hayloft repair tables` and `hayloft repair blocks`, then verify again."
        };
        return format!("{advice}FAILED: {} found. {next_step}\n", counted(problem_count, "problem"));
    }
    if unresponsive > 0 || nodes == 0 {
        return format!(
            "INCOMPLETE: {} did not answer; no problems found on {}. `hayloft status` shows which are down. \
             Verify again when they are back.\n",
            counted(unresponsive, "node"),
            counted(nodes, "other")
        );
    }
    if is_catching_up(responses) {
        return "INCOMPLETE: some rows or blocks of a node are still being fetched. Remove no disk or node. `hayloft status` shows the \
                progress; verify again afterwards.\n"
            .to_owned();
    }
    let is_pending = responses.success.values().any(|findings| !findings.pending.is_empty());
    let is_fetching = responses.success.values().any(|findings| findings.pending.contains_key(MISSING_BLOCK));
    let pending = if is_fetching {
        " Some copies were being fetched meanwhile: remove no disk or node until no missing block is pending."
    } else if is_pending {
        " Pending work is done in the background."
    } else {
        ""
    };
    format!("OK: no problems found on {}.{pending}\n", counted(nodes, "node"))
}

fn findings_table(responses: &PerNode<Verification>) -> String {
    let mut table = Table::new(&["Node", ">Rows", ">References", ">Blocks", ">Bytes", ">Wrong", ">Pending"]);
    let mut kinds: BTreeMap<(&str, &str), u64> =
        problems_by_kind(responses).into_iter().map(|(kind, count)| (("wrong", kind), count)).collect();
    let mut samples = Vec::new();
    for (node, findings) in &responses.success {
        table.row([
            node.short(),
            findings.rows.to_string(),
            findings.references.to_string(),
            findings.blocks.to_string(),
            human_size(findings.block_bytes),
            problems_of(findings, responses).map(|(_, count)| count).sum::<u64>().to_string(),
            pending_items(findings).to_string(),
        ]);
        for (kind, count) in &findings.pending {
            *kinds.entry(("pending", kind.as_str())).or_default() += count;
        }
        let others = findings
            .samples
            .iter()
            .filter(|sample| lost_block(&TO_RESTORE, sample).or(lost_block(&ACKNOWLEDGED, sample)).is_none());
        samples.extend(others.map(|sample| format!("  {}: {}\n", node.short(), printable(sample))));
    }
    let mut text = table.to_string();
    for ((category, kind), count) in kinds {
        let count = match kind {
            DEAD_BYTES => human_size(count),
            LOST_BLOCK => format!("at least {count} (a shared block counts once per object)"),
            _ => count.to_string(),
        };
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{category}: {kind}: {count}");
    }
    text + &samples.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verify_counts_bytes_apart_from_items_and_ends_with_a_verdict() {
        let pending = [(DEAD_BYTES.to_owned(), 77_000), ("tombstone".to_owned(), 186)].into();
        let success = [(NodeId([1; 32]), Verification { pending, ..Verification::default() })].into();
        let mut responses = PerNode { success, error: BTreeMap::new() };
        let text = findings_table(&responses);
        assert!(text.contains(" 186\npending: dead bytes in packed files: 77.0 kB\n"), "{text}");
        assert!(verdict(&responses, 0).starts_with("OK"));
        assert!(verdict(&responses, 2).starts_with("FAILED: 2"));
        responses.error.insert(NodeId([2; 32]), "timeout".into());
        assert!(verdict(&responses, 0).starts_with("INCOMPLETE"));
    }

    #[test]
    fn an_object_with_lost_blocks_is_listed_once_under_the_name_of_its_bucket() {
        let sample = |block: &str, object: &str| format!("{LOST_BLOCK}: {block}, of object {object}");
        let samples = vec![
            sample("b1", "\"a, of b\" in bucket 01, version 7"),
            sample("b2", "\"a, of b\" in bucket 01, version 7"),
            sample("b3", "\"c\" in bucket 02"),
        ];
        let findings =
            Verification { wrong: [(LOST_BLOCK.to_owned(), 3)].into(), samples, ..Verification::default() };
        let success = [(NodeId([1; 32]), findings.clone()), (NodeId([2; 32]), findings)].into();
        let responses = PerNode { success, error: BTreeMap::new() };
        assert_eq!(count_problems(&responses), 3);
        assert!(
            findings_table(&responses)
                .ends_with("on any node: at least 3 (a shared block counts once per object)\n")
        );
        let text = show_lost(
            &TO_RESTORE,
            &lost_objects(&TO_RESTORE, &responses),
            &[("01".to_owned(), "photos".to_owned())].into(),
        );
        let lines: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(
            lines,
            ["  object \"a, of b\" in bucket photos, version 7: b2", "  object \"c\" in bucket 02: b3"]
        );
    }

    #[test]
    fn json_output_preserves_special_characters_in_keys() {
        let buckets = [("01".to_owned(), "photos".to_owned())].into();
        for key in ["a", "a\" in bucket 02, version 3", "\\n\n\t\0\u{1b}[0m\u{301}é'"] {
            let object =
                lost_json(&format!("object {key:?} in bucket 01, version 7"), "b1", &buckets).unwrap();
            let expected = json!({"bucketId": "01", "bucket": "photos", "key": key, "block": "b1", "version": "7", "upload": null});
            assert_eq!(object, expected);
        }
    }

    #[test]
    fn an_unreachable_replica_is_a_problem_unless_a_node_did_not_answer() {
        let wrong = [(REPLICA_UNREACHABLE.to_owned(), 1)].into();
        let success = [(NodeId([1; 32]), Verification { wrong, ..Verification::default() })].into();
        let mut responses = PerNode { success, error: BTreeMap::new() };
        assert_eq!(count_problems(&responses), 1);
        responses.error.insert(NodeId([2; 32]), "peer unreachable".into());
        assert_eq!(count_problems(&responses), 0);
        let table = findings_table(&responses);
        assert!(table.split_whitespace().rev().take(2).eq(["0", "0"]), "{table}");
    }

    #[test]
    fn a_node_that_is_catching_up_leaves_a_verification_incomplete() {
        let pending = [(CATCHING_UP.to_owned(), 1)].into();
        let success = [(NodeId([1; 32]), Verification { pending, ..Verification::default() })].into();
        assert!(verdict(&PerNode { success, error: BTreeMap::new() }, 0).starts_with("INCOMPLETE"));
    }

    #[test]
    fn differing_replicas_alone_leave_a_verification_incomplete() {
        for (missing, expected) in [(0, "\nINCOMPLETE"), (1, "\nFAILED: 6")] {
            let wrong = [(REPLICAS_DIFFER.to_owned(), 5), (MISSING_BLOCK.to_owned(), missing)].into();
            let success = [(NodeId([1; 32]), Verification { wrong, ..Verification::default() })].into();
            let responses = PerNode { success, error: BTreeMap::new() };
            assert!(verdict(&responses, count_problems(&responses)).contains(expected));
        }
    }

    #[test]
    fn a_block_without_redundancy_fails_verification_with_a_warning() {
        let wrong = [("block without a spare".to_owned(), 3)].into();
        let success = [(NodeId([1; 32]), Verification { wrong, ..Verification::default() })].into();
        let text = verdict(&PerNode { success, error: BTreeMap::new() }, 3);
        assert!(text.starts_with("Some blocks would not survive") && text.contains("\nFAILED: 3"), "{text}");
    }
}
