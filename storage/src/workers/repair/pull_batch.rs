//! Copies the rows of several partitions, and the Paxos promises of their conditional writes, from peers. Layout sync and the refill of lost
//! partitions use it.
//!
//! Between distant sites, latency dominates the transfer time. A batch therefore makes only one comparison per peer, and its
//! partitions are pulled concurrently.

use crate::node::Node;
use crate::workers::gc::promises;
use crate::workers::support::pull::{self, Compared, Source};
use crate::workers::{Background, Report, WorkerError};
use futures::StreamExt as _;
use hayloft_common::id::NodeId;
use hayloft_common::layout::Partition;
use std::collections::BTreeMap;
use std::sync::Arc;

pub(crate) const BATCH_PARTITIONS: usize = 16;
/// Partitions whose rows are pulled at the same time. Their pages share a link and must each arrive within the deadline.
const PARALLEL: usize = 4;

#[derive(Default)]
pub(crate) struct Outcome {
    /// This node now holds everything that the peer held of the partition.
    pub(crate) pulled: Vec<(NodeId, Partition)>,
    /// The peer failed for one partition, or for all of its partitions (`None`).
    pub(crate) failed: Vec<(NodeId, Option<Partition>)>,
}

/// Pulls each peer's partitions at `epoch`: first the promises, then the rows.
pub(crate) async fn pull_batch(
    background: &Arc<Background>,
    epoch: u64,
    by_peer: BTreeMap<NodeId, Vec<Partition>>,
    report: &Report,
) -> Outcome {
    let node = &background.node;
    let mut outcome = Outcome::default();
    let compared = by_peer.into_iter().map(|(peer, partitions)| async move {
        let source = Source { peer, epoch };
        (source, pull_promises_and_compare(node, source, &partitions).await, partitions)
    });
    let mut pulls = Vec::new();
    for (source, compared, partitions) in futures::future::join_all(compared).await {
        match compared {
            Ok(mut compared) => {
                for partition in partitions {
                    if compared.refused.contains(&partition) {
                        outcome.failed.push((source.peer, Some(partition)));
                    } else {
                        let tables = compared.differing.remove(&partition).unwrap_or_default();
                        pulls.push((source, partition, tables));
                    }
                }
            }
            Err(error) => {
                log_failure(node, source.peer, &error, report);
                outcome.failed.push((source.peer, None));
            }
        }
    }
    let pulls = pulls.into_iter().map(|(source, partition, tables)| async move {
        (source.peer, partition, pull::pull_tables(background, source, partition, &tables).await)
    });
    let results: Vec<_> = futures::stream::iter(pulls).buffer_unordered(PARALLEL).collect().await;
    for (peer, partition, pulled) in results {
        match pulled {
            Ok(pulled) => {
                report.count(pulled.rows, pulled.bytes);
                outcome.pulled.push((peer, partition));
            }
            Err(error) => {
                log_failure(node, peer, &error, report);
                outcome.failed.push((peer, Some(partition)));
            }
        }
    }
    outcome
}

async fn pull_promises_and_compare(
    node: &Arc<Node>,
    source: Source,
    partitions: &[Partition],
) -> Result<Compared, WorkerError> {
    let refused = promises::pull_partitions(node, source, partitions).await?;
    let mut compared = pull::compare(node, source, partitions).await?;
    compared.refused.extend(refused);
    Ok(compared)
}

fn log_failure(node: &Node, peer: NodeId, error: &WorkerError, report: &Report) {
    if error.is_transient() {
        tracing::debug!(peer = %peer.short(), %error, "cannot copy a partition yet");
    } else {
        tracing::warn!(peer = %peer.short(), %error, "cannot copy a partition; retrying");
        report.error(node.env.now(), error);
    }
}
