//! `hayloft repair`, `worker`, `block`, `meta`, `verify`: maintenance commands that run on one storage node or on all.

use super::consent;
use super::find::{confirm, require_exact_node};
use super::report::{Report, ago, format_secs};
use super::table::{Table, printable};
use crate::client::{Client, Parsed};
use clap::{Args, Subcommand, ValueEnum};
use hayloft_common::config::size::human_size;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Share;
use hayloft_common::schema::BlockOwner;
use hayloft_proto::admin::{
    BlockDetails, BlockError, Endpoint, GetBlockInfo, GetWorkerVariable, LaunchRepairOperation,
    ListWorkersRequest, MetadataTrustPreview, PerNode, RepairType, Retried, RetryBlockResync, ScrubCommand,
    SetWorkerVariable, Snapshot, Worker, WorkerList, WorkerState,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

mod affected;
mod purge;
mod verify;

pub(super) use verify::verify;

/// Selects the nodes that a command applies to.
#[derive(Args, Debug, Default, Clone)]
pub struct NodeSelector {
    /// Only this storage node: its machine name, host name, id, or id prefix (8 digits or more for a change) [default: all nodes]
    #[arg(long, value_name = "NODE")]
    pub(super) node: Option<String>,
}

impl NodeSelector {
    fn query(&self) -> [(&str, &str); 1] {
        [("node", self.node.as_deref().unwrap_or("*"))]
    }
}

/// Starts a background repair; `hayloft worker list` shows its progress.
#[derive(Args, Debug)]
pub struct Repair {
    /// What to repair
    #[arg(value_enum)]
    what: RepairKind,
    /// For `scrub`: the action to take
    #[arg(value_enum, default_value_t = Scrub::Start)]
    scrub: Scrub,
    #[command(flatten)]
    on: NodeSelector,
}

/// What to repair.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RepairKind {
    /// Synchronize metadata with all replicas now, and fetch missing rows
    Tables,
    /// Compare references with stored blocks: fetch missing blocks, release unreferenced ones
    Blocks,
    /// Check that the object version behind each block reference still exists
    Refs,
    /// Recompute object counts, byte counts and fingerprints
    Counters,
    /// Rebalance blocks across the node's disks
    Rebalance,
    /// Reclaim the space of deleted blocks and rows that no recovery point needs. In an encrypted cluster, also replace the metadata
    /// journal, which writes 64 MB
    Compact,
    /// Read and verify every block
    Scrub,
}

/// What to do with the scrub.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scrub {
    /// Start a scrub now
    Start,
    /// Pause the running scrub
    Pause,
    /// Resume a paused scrub
    Resume,
    /// Cancel the running scrub
    Cancel,
}

/// Commands about background workers.
#[derive(Subcommand, Debug)]
pub enum WorkerCommand {
    /// List the background workers of all nodes and of this gateway
    List {
        /// Show only busy workers
        #[arg(short, long)]
        busy: bool,
        /// Show only workers with errors
        #[arg(short, long)]
        errors: bool,
        #[command(flatten)]
        on: NodeSelector,
    },
    /// Show the details of a worker on each node
    Info {
        /// Its name, such as `block resync`
        name: String,
        #[command(flatten)]
        on: NodeSelector,
    },
    /// Show worker variables: throttling (tranquility) and scrub dates
    Get {
        /// Show only this variable
        variable: Option<String>,
        #[command(flatten)]
        on: NodeSelector,
    },
    /// Set a variable until the node restarts. A tranquility of N throttles a worker while clients are active: it sleeps
    /// N times as long as it works
    Set {
        /// Its name: see `hayloft worker get`
        variable: String,
        /// Its new value
        value: String,
        #[command(flatten)]
        on: NodeSelector,
    },
}

/// Commands about single blocks.
#[derive(Subcommand, Debug)]
pub enum BlockCommand {
    /// List blocks that could not be fetched or released
    #[command(alias = "list-errors")]
    Errors {
        #[command(flatten)]
        on: NodeSelector,
    },
    /// Show which nodes store a block or a fragment of it, and which objects reference it
    Info {
        /// The block's hash, 64 hexadecimal digits
        #[arg(value_parser = parse_hash)]
        hash: Hash,
        #[command(flatten)]
        on: NodeSelector,
    },
    /// Retry blocks with resync errors now
    #[command(alias = "retry-now")]
    Retry {
        /// Retry all blocks with errors
        #[arg(long, conflicts_with = "hashes", required_unless_present = "hashes")]
        all: bool,
        /// The blocks' hashes
        #[arg(value_parser = parse_hash)]
        hashes: Vec<Hash>,
        #[command(flatten)]
        on: NodeSelector,
    },
    /// Purge blocks that the nodes cannot restore: deletes every object and aborts every upload that references them. A version
    /// that a lock or snapshot protects is kept, and its loss is acknowledged. Recovery points are not changed
    Purge {
        /// The blocks' hashes
        #[arg(required = true, value_parser = parse_hash)]
        hashes: Vec<Hash>,
        /// Confirm the permanent loss of data
        #[arg(long)]
        yes: bool,
        #[arg(long, value_name = "FILE", visible_alias = "rpc-secret-file", help = consent::HELP)]
        recovery_key_file: Option<PathBuf>,
    },
}

/// Commands about the nodes' metadata.
#[derive(Subcommand, Debug)]
pub enum MetaCommand {
    /// Write a consistent snapshot of each node's metadata, and update the mirror on its data disks; the last two snapshots are kept
    Snapshot {
        #[command(flatten)]
        on: NodeSelector,
    },
    /// Mark a node's lost or restored metadata as complete, when no other node can resynchronize it. Acknowledged writes
    /// that only the other nodes held are lost. Without --yes, shows what is at risk
    Trust {
        /// The storage node: its machine name, host name, id, or at least 8 digits of its id
        node: String,
        /// Confirm the permanent loss of data
        #[arg(long)]
        yes: bool,
        #[arg(long, value_name = "FILE", visible_alias = "rpc-secret-file", help = consent::HELP)]
        recovery_key_file: Option<PathBuf>,
    },
}

/// Checks all stored data for missing or orphaned entries. Deletes nothing.
#[derive(Args, Debug, Default)]
pub struct Verify {
    #[command(flatten)]
    on: NodeSelector,
}

pub(super) async fn get<T: DeserializeOwned>(
    client: &Client,
    endpoint: Endpoint,
    on: &NodeSelector,
) -> Parsed<PerNode<T>> {
    client.get_as(endpoint, &on.query()).await
}

async fn post<T: DeserializeOwned>(
    client: &Client,
    endpoint: Endpoint,
    on: &NodeSelector,
    body: &(impl Serialize + Sync),
) -> Parsed<PerNode<T>> {
    client.post_as(endpoint, &on.query(), body).await
}

/// Like [`post`], for a request that modifies the nodes. Rejects a `--node` value that is only a partial match.
pub(super) async fn post_mutation<T: DeserializeOwned>(
    client: &Client,
    endpoint: Endpoint,
    on: &NodeSelector,
    body: &(impl Serialize + Sync),
) -> anyhow::Result<(Value, PerNode<T>)> {
    if let Some(node) = &on.node {
        require_exact_node(client, node).await?;
    }
    Ok(post(client, endpoint, on, body).await?)
}

/// Formats a message such as "Started on 3 nodes: ...". Returns an empty string if no node succeeded.
fn success_message<T>(what: &str, responses: &PerNode<T>) -> String {
    let nodes: Vec<String> = responses.success.keys().map(NodeId::short).collect();
    match nodes.len() {
        0 => String::new(),
        1 => format!("{what} on node {}.\n", nodes[0]),
        count => format!("{what} on {count} nodes: {}.\n", nodes.join(", ")),
    }
}

/// A report that fails if a node did not answer.
fn report(json: Value, text: String, errors: &BTreeMap<NodeId, String>) -> Report {
    Report::with_node_errors(json, text, errors, |node| node.short())
}

pub(super) async fn repair(client: &Client, repair: &Repair) -> anyhow::Result<Report> {
    anyhow::ensure!(
        repair.what == RepairKind::Scrub || repair.scrub == Scrub::Start,
        "only `scrub` can be paused, resumed or cancelled"
    );
    let repair_type = match (repair.what, repair.scrub) {
        (RepairKind::Tables, _) => RepairType::Tables,
        (RepairKind::Blocks, _) => RepairType::Blocks,
        (RepairKind::Refs, _) => RepairType::BlockRefs,
        (RepairKind::Counters, _) => RepairType::Counters,
        (RepairKind::Rebalance, _) => RepairType::Rebalance,
        (RepairKind::Compact, _) => RepairType::Compact,
        (RepairKind::Scrub, Scrub::Start) => RepairType::Scrub(ScrubCommand::Start),
        (RepairKind::Scrub, Scrub::Pause) => RepairType::Scrub(ScrubCommand::Pause),
        (RepairKind::Scrub, Scrub::Resume) => RepairType::Scrub(ScrubCommand::Resume),
        (RepairKind::Scrub, Scrub::Cancel) => RepairType::Scrub(ScrubCommand::Cancel),
    };
    let request = LaunchRepairOperation { repair_type };
    let (json, responses) =
        post_mutation::<()>(client, Endpoint::LaunchRepairOperation, &repair.on, &request).await?;
    let what = match repair.scrub {
        Scrub::Start => "Started",
        Scrub::Pause => "Paused",
        Scrub::Resume => "Resumed",
        Scrub::Cancel => "Cancelled",
    };
    let advice = if responses.success.is_empty() { "" } else { "See `hayloft worker list` for progress.\n" };
    let text = success_message(what, &responses) + advice;
    Ok(report(json, text, &responses.error))
}

pub(super) async fn worker(client: &Client, command: &WorkerCommand) -> anyhow::Result<Report> {
    match command {
        WorkerCommand::List { busy, errors, on } => {
            let request = ListWorkersRequest { busy_only: *busy, error_only: *errors };
            let (json, list) = client.post_as(Endpoint::ListWorkers, &on.query(), &request).await?;
            let columns = ["Node", "Worker", "State", ">Queue", "Progress", ">Left", ">Errors", "Last error"];
            let mut table = Table::new(&columns);
            for (host, worker) in workers_by_host(&list) {
                table.row(worker_row(&host, worker));
            }
            Ok(report(json, table.to_string(), &list.error))
        }
        WorkerCommand::Info { name, on } => {
            let request = ListWorkersRequest::default();
            let (json, list) = client.post_as(Endpoint::ListWorkers, &on.query(), &request).await?;
            let matching = workers_by_host(&list).filter(|(_, worker)| worker.name == *name);
            let text: String = matching.map(|(host, worker)| worker_details(&host, worker)).collect();
            anyhow::ensure!(
                !text.is_empty(),
                "no node that was asked has a worker `{name}`: see `hayloft worker list`"
            );
            Ok(report(json, text, &list.error))
        }
        WorkerCommand::Get { variable, on } => {
            let request = GetWorkerVariable { variable: variable.clone() };
            let (json, responses) = post(client, Endpoint::GetWorkerVariable, on, &request).await?;
            Ok(report(json, variables_table(&responses), &responses.error))
        }
        WorkerCommand::Set { variable, value, on } => {
            let request = SetWorkerVariable { variable: variable.clone(), value: value.clone() };
            let (json, mut responses) =
                post_mutation::<BTreeMap<String, String>>(client, Endpoint::SetWorkerVariable, on, &request)
                    .await?;
            for values in responses.success.values_mut() {
                values.retain(|name, _| name == variable);
            }
            Ok(report(json, variables_table(&responses), &responses.error))
        }
    }
}

/// The workers of a `ListWorkers` response, each with the name of the daemon that runs it.
fn workers_by_host(list: &WorkerList) -> impl Iterator<Item = (String, &Worker)> {
    let nodes = list.success.iter().map(|(node, workers)| (node.short(), workers));
    let hosts = nodes.chain([("gateway".to_owned(), &list.gateway)]);
    hosts.flat_map(|(host, workers)| workers.iter().map(move |worker| (host.clone(), worker)))
}

fn state(worker: &Worker) -> &'static str {
    match worker.state {
        WorkerState::Busy => "busy",
        WorkerState::Idle => "idle",
        WorkerState::Paused => "paused",
    }
}

fn worker_row(node: &str, worker: &Worker) -> [String; 8] {
    let last = worker.last_error.as_ref();
    [
        node.to_owned(),
        worker.name.clone(),
        state(worker).into(),
        worker.queue_length.map_or_default(|queue| queue.to_string()),
        worker.progress.clone().unwrap_or_default(),
        worker.eta_secs.map_or_default(format_secs),
        worker.errors.to_string(),
        last.map_or_default(|error| format!("{} ({})", error.message, ago(error.secs_ago))),
    ]
}

fn worker_details(node: &str, worker: &Worker) -> String {
    let mut text = format!("{node}: {}, {}\n", worker.name, state(worker));
    // Writing to a String cannot fail.
    let _ = writeln!(text, "  done:        {} items, {}", worker.items, human_size(worker.bytes));
    if let Some(progress) = &worker.progress {
        let left = worker.eta_secs.map_or_default(|secs| format!(", {} left", format_secs(secs)));
        let _ = writeln!(text, "  progress:    {progress}{left}");
    }
    if let Some(queue) = worker.queue_length {
        let _ = writeln!(text, "  queue:       {queue}");
    }
    if let Some(tranquility) = worker.tranquility {
        let _ = writeln!(text, "  tranquility: {tranquility}");
    }
    let _ = writeln!(text, "  errors:      {} ({} in a row)", worker.errors, worker.consecutive_errors);
    if let Some(error) = &worker.last_error {
        let _ = writeln!(text, "  last error:  {}: {}", ago(error.secs_ago), printable(&error.message));
    }
    for note in &worker.freeform {
        let _ = writeln!(text, "  {}", printable(note));
    }
    text
}

fn variables_table(responses: &PerNode<BTreeMap<String, String>>) -> String {
    let mut table = Table::new(&["Node", "Variable", "Value"]);
    for (node, values) in &responses.success {
        for (name, value) in values {
            table.row([node.short(), name.clone(), value.clone()]);
        }
    }
    table.to_string()
}

pub(super) async fn block(client: &Client, command: &BlockCommand) -> anyhow::Result<Report> {
    match command {
        BlockCommand::Errors { on } => {
            let (json, responses) = get::<Vec<BlockError>>(client, Endpoint::ListBlockErrors, on).await?;
            let mut table =
                Table::new(&["Node", "Block", ">References", ">Errors", "Last try", ">Next try", "Error"]);
            for (node, errors) in &responses.success {
                for error in errors {
                    table.row([
                        node.short(),
                        error.block_hash.to_string(),
                        error.refcount.to_string(),
                        error.error_count.to_string(),
                        ago(error.last_try_secs_ago),
                        format!("in {}", format_secs(error.next_try_in_secs)),
                        error.last_error.clone(),
                    ]);
                }
            }
            let scope = if responses.error.is_empty() { "" } else { " on the nodes that answered" };
            let text = table.or_if_empty(&format!("No blocks have resync errors{scope}.\n"));
            Ok(report(json, text, &responses.error))
        }
        BlockCommand::Info { hash, on } => {
            let request = GetBlockInfo { block_hash: *hash };
            let (json, responses) =
                post::<BlockDetails>(client, Endpoint::GetBlockInfo, on, &request).await?;
            let buckets = affected::bucket_names(client).await;
            let text = responses
                .success
                .iter()
                .map(|(node, info)| block_details(&node.short(), info, &buckets))
                .collect();
            Ok(report(json, text, &responses.error))
        }
        BlockCommand::Retry { all, hashes, on } => {
            let request = RetryBlockResync { all: *all, block_hashes: hashes.clone() };
            let (json, responses) =
                post_mutation::<Retried>(client, Endpoint::RetryBlockResync, on, &request).await?;
            let count: u64 = responses.success.values().map(|retried| retried.count).sum();
            Ok(report(
                json,
                success_message(&format!("Retrying {count} blocks"), &responses),
                &responses.error,
            ))
        }
        BlockCommand::Purge { hashes, yes, recovery_key_file } => {
            purge::purge(client, hashes, *yes, recovery_key_file.as_deref()).await
        }
    }
}

fn parse_hash(text: &str) -> Result<Hash, &'static str> {
    text.parse().map_err(|_| "a block's hash has 64 hexadecimal digits")
}

fn block_details(node: &str, info: &BlockDetails, buckets: &BTreeMap<String, String>) -> String {
    let part = info.fragment.map_or_default(|index| format!("fragment ({}), ", Share::Fragment(index)));
    let location = match &info.disk {
        Some(disk) if info.readable => format!("{part}{} bytes on {disk}", info.stored_bytes),
        Some(disk) => format!("{part}{} bytes on {disk}, which cannot be read", info.stored_bytes),
        None => "no copy".into(),
    };
    let mut text = format!("{node}: {}; {} live references\n", printable(&location), info.refcount);
    for version in &info.versions {
        let deleted = if version.ref_deleted { " (deleted)" } else { "" };
        let (owner, bucket) = match &version.owner {
            BlockOwner::Object { bucket, key, .. } => (format!("object {key} of"), bucket),
            BlockOwner::Converted { bucket, key, version, .. } => {
                (format!("encrypted blocks of version {version} of object {key} of"), bucket)
            }
            BlockOwner::Part { bucket, key, upload, number, .. } => {
                (format!("part {number} of upload {upload} of {key} in"), bucket)
            }
        };
        let name = buckets.get(&bucket.to_string()).map_or_default(|name| format!(" ({name})"));
        let owner = format!("{owner} bucket {bucket}{name}");
        // Writing to a String cannot fail.
        let _ = writeln!(text, "  version {}{deleted}: {}", version.version_id, printable(&owner));
    }
    text
}

/// Reports the data that `meta trust` would lose on this node, and asks for confirmation.
async fn trust_preview(client: &Client, node: &str, on: &NodeSelector) -> Report {
    let (json, lines) = match get::<MetadataTrustPreview>(client, Endpoint::GetMetadataTrustPreview, on).await
    {
        Ok((json, PerNode { success, error })) => {
            let unknown = error.values().map(|error| format!("The loss is unknown: {error}."));
            (json, success.into_values().flat_map(|preview| preview.message).chain(unknown).collect())
        }
        // An older gateway has no preview endpoint, and the token may lack permission to call it.
        Err(error) => (Value::Null, vec![format!("The loss is unknown: {error:#}.")]),
    };
    let what = format!("mark the metadata of {node} as complete, even if writes are missing from it");
    let refusal = confirm(false, &what).err().map(|error| error.to_string());
    Report { json, text: lines.join("\n") + "\n", refusal }
}

pub(super) async fn meta(client: &Client, command: &MetaCommand) -> anyhow::Result<Report> {
    let on = match command {
        MetaCommand::Snapshot { on } => on,
        MetaCommand::Trust { node, yes, recovery_key_file } => {
            let on = NodeSelector { node: Some(node.clone()) };
            if !yes {
                return Ok(trust_preview(client, node, &on).await);
            }
            let request = LaunchRepairOperation { repair_type: RepairType::TrustLost };
            require_exact_node(client, node).await?;
            let (call, file) =
                ((Endpoint::LaunchRepairOperation, Some(&**node)), recovery_key_file.as_deref());
            let (json, responses) = consent::post::<PerNode<()>>(client, call, &request, file).await?;
            return Ok(report(
                json,
                success_message("Metadata marked as complete", &responses),
                &responses.error,
            ));
        }
    };
    let (json, responses) =
        post_mutation::<Snapshot>(client, Endpoint::CreateMetadataSnapshot, on, &serde_json::json!({}))
            .await?;
    let mut table = Table::new(&["Node", "Snapshot", ">Size", ">Entries"]);
    for (node, snapshot) in &responses.success {
        table.row([
            node.short(),
            snapshot.path.clone(),
            human_size(snapshot.bytes),
            snapshot.entries.to_string(),
        ]);
    }
    Ok(report(json, table.to_string(), &responses.error))
}
