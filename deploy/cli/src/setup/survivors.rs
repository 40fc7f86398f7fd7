//! Fetches the roster (the signed membership list) for `hayloft recover` from every reachable storage node.
//!
//! A stale or compromised node could omit the entries that enabled encryption or rotated the keys. Merging all rosters recovers those
//! entries as long as one node has them.

use super::outcome::Outcome;
use anyhow::Context as _;
use futures::future::join_all;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, ConsistencyMode, Parameters, StagedChanges, ZoneRedundancy};
use hayloft_common::limits::DEFAULT_PARTITION_BITS;
use hayloft_proto::cluster::{Cluster, NoLayoutStore};
use hayloft_proto::error::{Refusal, RpcError};
use hayloft_proto::limits::Limits;
use hayloft_proto::membership::Membership;
use hayloft_proto::roster::Roster;
use hayloft_proto::roster::file::SavedRoster;
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::trust::Trust;
use hayloft_proto::transport::handshake::hello::{Member, Role};
use hayloft_proto::transport::pool::Pool;
use hayloft_proto::transport::secure::tls::TlsSecure;
use std::sync::Arc;

/// Creates a cluster client with the new gateway's identity. It never starts gossip, so dropping it closes its connections.
fn membership(gateway: &Identity, saved: &SavedRoster) -> anyhow::Result<Arc<Membership>> {
    let (env, trust) = (Env::real(), Trust::new(gateway.signing_key(), None, Some(saved.clone()), None)?);
    let member = Member::with_trust(trust, Role::Gateway);
    let pool = Pool::new(env.clone(), Arc::new(TlsSecure::new(gateway)?), member, Limits::default());
    let parameters =
        Parameters { replication_factor: 1, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
    let layout = ActiveLayout::empty(parameters, DEFAULT_PARTITION_BITS);
    let cluster =
        Cluster::new(env, Arc::new(pool), None, ConsistencyMode::Consistent, layout, Arc::new(NoLayoutStore));
    Ok(Membership::new(cluster, None, Vec::new(), StagedChanges::default()))
}

/// Merges `saved` with the rosters of the peers, of the nodes listed in `saved`, and of nodes discovered by gossip. Also returns the nodes that
/// replied.
///
/// Connecting to the peers detects a wrong key or cluster ID before any file is written. Each failed connection produces a warning.
pub(super) async fn merged_roster(
    gateway: &Identity,
    saved: &SavedRoster,
    peers: &[String],
    outcome: &mut Outcome,
) -> anyhow::Result<(Roster, Vec<NodeId>)> {
    let membership = membership(gateway, saved)?;
    let pool = membership.cluster().pool();
    let (mut nodes, mut problems, mut rejecting_peer) = (Vec::new(), Vec::new(), None);
    for peer in peers {
        match pool.dial_unknown(peer).await {
            Ok(node) => nodes.push((node, peer)),
            Err(error) => {
                if let RpcError::Refused(
                    Refusal::WrongCluster | Refusal::NotInRoster | Refusal::WrongSecret,
                ) = error
                {
                    rejecting_peer = Some(peer);
                }
                problems
                    .push(format!("cannot connect to {peer}, which the daemons will keep trying: {error}"));
            }
        }
    }
    if let Some(peer) = rejecting_peer.filter(|_| nodes.is_empty()) {
        anyhow::bail!(
            "the node at {peer} does not accept this recovery key for cluster {}. Check the key. If the cluster was converted from \
             rpc_secret, pass the ID that `hayloft init --existing` printed with --cluster-id",
            saved.roster.authority().cluster
        );
    }
    for problem in problems {
        outcome.warn(problem);
    }
    let saved_peers =
        saved.addresses.iter().filter(|(node, _)| nodes.iter().all(|(given, _)| given != *node));
    let saved_peers: Vec<_> =
        saved_peers.filter_map(|(node, addresses)| Some((*node, addresses.first()?))).collect();
    // Gossip with each node to discover the others. Errors are ignored, because only the nodes that send a roster are used below.
    join_all(nodes.iter().chain(&saved_peers).map(|(node, address)| membership.gossip_at(*node, address)))
        .await;
    let responses = membership.sync_roster_everywhere().await;
    if !responses.is_empty() {
        let succeeded = responses.iter().filter(|(_, result)| result.is_ok()).count();
        outcome
            .add_line(format!("{succeeded} of {} storage nodes have sent their rosters.", responses.len()));
    }
    let roster = pool.trust().roster().context("the gateway has no roster")?;
    let responders = responses.into_iter().filter(|(_, result)| result.is_ok()).map(|(node, _)| node);
    Ok((Roster::clone(&roster), responders.collect()))
}
