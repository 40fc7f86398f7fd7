//! `hayloft block purge`: shows what a purge would delete, or runs it.

use super::affected::{bucket_names, replica_advice};
use crate::client::Client;
use crate::ctl::consent;
use crate::ctl::find::confirm;
use crate::ctl::report::{Report, counted};
use crate::ctl::table::printable;
use hayloft_common::errln;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::schema::BlockOwner;
use hayloft_common::terminal;
use hayloft_proto::admin::{BlockDetails, Endpoint, GetBlockInfo, NodeState, PerNode, PurgedBlocks};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

const NO_REFERENCES: &str =
    "No object or upload needs these blocks. If they were not purged before, check the hashes.";

pub(super) async fn purge(
    client: &Client,
    hashes: &[Hash],
    yes: bool,
    recovery_key_file: Option<&Path>,
) -> anyhow::Result<Report> {
    if !yes {
        preview(client, hashes).await?;
        confirm(false, "permanently delete the objects that need these blocks, if the blocks are lost")?;
    }
    let (json, purged) =
        consent::post::<PurgedBlocks>(client, (Endpoint::PurgeBlocks, None), &hashes, recovery_key_file)
            .await?;
    let mut text = if purged.block_refs_purged + purged.versions_kept == 0 {
        format!("{NO_REFERENCES}\n")
    } else {
        format!(
            "{} purged: {} deleted, {} aborted.\n",
            counted(purged.blocks_purged, "block"),
            counted(purged.objects_deleted, "object"),
            counted(purged.uploads_deleted, "upload")
        )
    };
    if purged.versions_kept > 0 {
        let _ = writeln!(
            text,
            "{} versions are kept by a lock or snapshot. They stay unreadable, and their loss is acknowledged.",
            purged.versions_kept
        );
    }
    text += "Run `hayloft verify` to check for further losses, and to clear a failed verification.\n";
    Ok(Report::new(json, text))
}

/// Prints the objects that need the blocks. Only the purge itself reads the blocks.
async fn preview(client: &Client, hashes: &[Hash]) -> anyhow::Result<()> {
    let buckets = bucket_names(client).await;
    let (mut keys, mut unreachable) = (BTreeSet::new(), unreachable_nodes(client).await);
    let mut affected = BTreeSet::new();
    for hash in hashes {
        let request = GetBlockInfo { block_hash: *hash };
        let responses: PerNode<BlockDetails> = client.post_as(Endpoint::GetBlockInfo, &[], &request).await?.1;
        unreachable.extend(responses.error.keys().map(NodeId::short));
        let references = responses.success.into_values().flat_map(|info| info.versions);
        for reference in references.filter(|reference| !reference.ref_deleted) {
            let (BlockOwner::Object { bucket, key, .. }
            | BlockOwner::Converted { bucket, key, .. }
            | BlockOwner::Part { bucket, key, .. }) = reference.owner;
            let id = bucket.to_string();
            keys.insert(format!("`{}` in {}", printable(&key), printable(buckets.get(&id).unwrap_or(&id))));
            affected.insert(id);
        }
    }
    if keys.is_empty() && unreachable.is_empty() {
        errln!("{NO_REFERENCES}");
    } else if keys.is_empty() {
        errln!("The nodes that answered know of no object or upload that needs these blocks.");
    } else {
        errln!("These objects need the blocks: {}.", Vec::from_iter(keys).join(", "));
        errln!(
            "If a node can read one of the blocks, nothing is purged. A version that a lock or snapshot protects is kept, and recorded as lost."
        );
    }
    if !unreachable.is_empty() {
        errln!(
            "Nodes that are down or split off may have the blocks: {}.",
            Vec::from_iter(unreachable).join(", ")
        );
    }
    terminal::eprint(replica_advice(client, |id| affected.contains(id)).await);
    Ok(())
}

/// The down or unreachable nodes, including former replicas, which `GetBlockInfo` does not query. Empty if the token may not read
/// the cluster's health.
async fn unreachable_nodes(client: &Client) -> BTreeSet<String> {
    let nodes = client.cluster_health().await.into_iter().flat_map(|health| health.nodes);
    nodes
        .filter(|node| matches!(node.state, NodeState::Down | NodeState::Unreachable))
        .map(|node| node.id.short())
        .collect()
}
