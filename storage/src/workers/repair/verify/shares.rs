//! Checks blocks across their replicas: whether each can be rebuilt, and whether it has redundancy to survive another loss.
//!
//! With whole copies, only the blocks that this node lacks are checked, and each node reports its own missing copies. Where nodes store
//! smaller *shares* (an erasure-coded fragment, or nothing), a single node's state does not show whether a block is recoverable.

use super::digests::Digests;
use super::lookups::{ATTEMPTS, PAUSE, describe, is_still_down, is_version_live};
use super::remote::DEADLINE;
use super::rows::{Claim, Page};
use crate::node::Node;
use crate::workers::WorkerError;
use crate::workers::state::findings::{LOST_BLOCK, NEEDS_UNREACHABLE_NODE, NO_REDUNDANCY, StepFindings};
use futures::future::try_join_all;
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Partition, Share};
use hayloft_common::schema::BlockRefRow;
use hayloft_proto_rpc::error::RpcError;
use hayloft_proto_rpc::message::sync::HaveBlocks;
use hayloft_proto_rpc::transport::body::Body;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Classifies a block by its replicas' shares: lost, without redundancy, or healthy (`None`).
fn finding(shares: &[Share]) -> Option<&'static str> {
    if Share::can_rebuild(shares) {
        (!Share::has_spare(shares)).then_some(NO_REDUNDANCY)
    } else {
        Some(LOST_BLOCK)
    }
}

/// The shares of each block, as reported by the members that replied.
struct Survey {
    shares: Vec<Vec<Share>>,
    has_all_members: bool,
}

impl Survey {
    fn findings(&self) -> impl Iterator<Item = Option<&'static str>> {
        self.shares.iter().map(|shares| {
            if self.has_all_members {
                finding(shares)
            } else {
                (!Share::can_rebuild(shares)).then_some(NEEDS_UNREACHABLE_NODE)
            }
        })
    }
}

/// Checks the blocks of one page of live references.
pub(super) async fn check(
    node: &Arc<Node>,
    page: &Page,
    digests: &Digests,
    found: &mut StepFindings,
) -> Result<(), WorkerError> {
    let partition = page.partition;
    let has_shares = node.control.cluster.layout().has_shares(partition);
    let is_reportable = |kind: &str| has_shares || kind != NO_REDUNDANCY;
    let mut references: Vec<&BlockRefRow> = page.claims.iter().filter_map(Claim::reference).collect();
    if !has_shares {
        references.retain(|reference| !digests.confirms_block(&reference.block));
        let held =
            try_join_all(references.iter().map(|reference| digests.held(node, reference.block))).await?;
        let lacking = references.into_iter().zip(held).filter(|(_, held)| *held != Share::Whole);
        references = lacking.map(|(reference, _)| reference).collect();
    }
    let first_survey: Vec<_> =
        survey(node, partition, &references, digests, found).await?.findings().collect();
    // An upload in progress can have references whose blocks are not stored yet. To avoid false positives, keep only the committed
    // versions, and query the replicas again for their blocks.
    let mut suspects = Vec::new();
    for (reference, finding) in references.iter().zip(first_survey) {
        if finding.is_some_and(is_reportable)
            && is_version_live(node, &reference.owner, reference.version).await?
        {
            suspects.push(*reference);
        }
    }
    let second_survey = survey(node, partition, &suspects, digests, found).await?;
    for (reference, finding) in suspects.into_iter().zip(second_survey.findings()) {
        match finding {
            Some(LOST_BLOCK | NEEDS_UNREACHABLE_NODE) if reference.is_loss_acknowledged() => {
                found.acknowledged.push(describe(reference));
            }
            Some(kind) if is_reportable(kind) => found.add_problem(kind, describe(reference)),
            _ => {}
        }
    }
    Ok(())
}

/// Queries every replica for its share of each referenced block. Reports replicas that do not answer as unreachable.
async fn survey(
    node: &Arc<Node>,
    partition: Partition,
    references: &[&BlockRefRow],
    digests: &Digests,
    found: &mut StepFindings,
) -> Result<Survey, WorkerError> {
    let (mut all, mut has_all_members) = (vec![Vec::new(); references.len()], true);
    if references.is_empty() {
        return Ok(Survey { shares: all, has_all_members });
    }
    let (cluster, layout) = (&node.control.cluster, node.control.cluster.layout());
    let blocks: Vec<Hash> = references.iter().map(|reference| reference.block).collect();
    for (shares, block) in all.iter_mut().zip(&blocks) {
        shares.push(digests.held(node, *block).await?);
    }
    let members = layout.write_sets(partition).unwrap_or_default().into_iter().flatten();
    let peers: BTreeSet<NodeId> =
        members.filter(|id| *id != node.id && !layout.skipped.contains(id)).collect();
    let query = HaveBlocks { blocks };
    for peer in peers {
        if is_still_down(node, peer, found) {
            has_all_members = false;
            continue;
        }
        let call = || cluster.call(peer, &query, Body::empty(), DEADLINE);
        let answer = call_with_reconnect(call, || cluster.pool().probe(peer)).await;
        let error = match answer.map(|(reply, _)| reply.shares()) {
            Ok(theirs) if theirs.len() == all.len() => {
                all.iter_mut().zip(theirs).for_each(|(shares, share)| shares.push(share));
                continue;
            }
            Ok(theirs) => format!("it answered for {} of {} blocks", theirs.len(), all.len()),
            Err(error) => error.to_string(),
        };
        found.unreachable(peer, partition, &error);
        has_all_members = false;
    }
    Ok(Survey { shares: all, has_all_members })
}

/// Repeats a call for a few seconds while there is no connection. After a peer's restart, calls fail at once until the pool's backoff
/// has passed, although the peer is up. `reconnect` ends that backoff.
async fn call_with_reconnect<T, F: Future<Output = Result<T, RpcError>>>(
    call: impl Fn() -> F,
    reconnect: impl Fn(),
) -> Result<T, RpcError> {
    for _ in 1..ATTEMPTS {
        match call().await {
            Err(RpcError::Unreachable { .. }) => reconnect(),
            answer => return answer,
        }
        tokio::time::sleep(PAUSE).await;
    }
    call().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use Share::{Fragment, Nothing, Whole};
    use std::cell::Cell;
    use std::future::ready;

    #[tokio::test(start_paused = true)]
    async fn a_peer_is_unreachable_only_if_reconnecting_does_not_help() {
        for (reconnects_needed, is_reached) in [(0, true), (2, true), (ATTEMPTS, false)] {
            let reconnects = Cell::new(0);
            let refused = || RpcError::Unreachable { sent: false, reason: "refused".into() };
            let call = || ready(if reconnects.get() < reconnects_needed { Err(refused()) } else { Ok(()) });
            let answer = call_with_reconnect(call, || reconnects.set(reconnects.get() + 1)).await;
            assert_eq!(answer.is_ok(), is_reached, "{reconnects_needed}");
        }
    }

    #[test]
    fn findings_distinguish_lost_blocks_from_blocks_without_redundancy() {
        for (shares, expected) in [
            ([Fragment(0), Fragment(1), Fragment(2)], None),
            ([Whole, Whole, Nothing], None),
            ([Whole, Fragment(0), Fragment(2)], None),
            ([Fragment(0), Nothing, Fragment(2)], Some(NO_REDUNDANCY)),
            ([Whole, Fragment(1), Nothing], Some(NO_REDUNDANCY)),
            ([Whole, Nothing, Nothing], Some(NO_REDUNDANCY)),
            ([Fragment(1), Fragment(1), Nothing], Some(LOST_BLOCK)),
            ([Nothing, Nothing, Nothing], Some(LOST_BLOCK)),
        ] {
            assert_eq!(finding(&shares), expected, "{shares:?}");
        }
    }
}
