//! `hayloft invite NAME --gateway --pool`: adds a gateway pool to the roster, and prints its secret.

use super::find::known_nodes;
use super::layout_text::show_warnings;
use super::report::Report;
use super::signer::Signer;
use super::table::printable;
use crate::client::Client;
use anyhow::ensure;
use hayloft_common::env::Env;
use hayloft_proto::admin::{ClusterTopology, CreateInvitation, CreatedInvitation, Endpoint};
use hayloft_proto::roster::SigningKey;
use hayloft_proto::roster::pool::PoolSecret;
use serde_json::json;
use std::path::Path;

/// Each gateway dials all of these at its start.
const MAX_ADDRESSES: usize = 7;

/// `addresses`, and then those of the other nodes that accept connections.
async fn with_open_nodes(client: &Client, mut addresses: Vec<String>) -> anyhow::Result<Vec<String>> {
    let (_, status) = known_nodes(client).await?;
    let (_, topology) = client.get_as::<ClusterTopology>(Endpoint::GetClusterTopology, &[]).await?;
    let open = status
        .nodes
        .into_iter()
        .filter(|node| !node.removed && topology.routes.iter().all(|route| route.to != node.id));
    for address in open.filter_map(|node| node.addr) {
        if addresses.len() < MAX_ADDRESSES && !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    Ok(addresses)
}

/// `request` must be a dry run.
pub(super) async fn create(
    client: &Client,
    request: &CreateInvitation,
    key_file: Option<&Path>,
) -> anyhow::Result<Report> {
    let (name, roster) = (&request.name, client.roster().await?);
    let members = roster.machines.iter().filter(|machine| !machine.removed).map(|machine| &machine.name);
    let mut names = members.chain(roster.invitations.iter().map(|invitation| &invitation.name));
    ensure!(
        !names.any(|taken| taken.eq_ignore_ascii_case(name)),
        "the name {} is in use. To replace a pool's secret, create a pool with another name, move the gateways to it, and then remove \
         the old pool",
        printable(name)
    );
    let (_, draft) = client.post_as::<CreatedInvitation>(Endpoint::CreateInvitation, &[], request).await?;
    let addresses = if request.addresses.is_empty() {
        with_open_nodes(client, draft.registrar.addresses).await?
    } else {
        request.addresses.clone()
    };
    let (mut signer, seed) = (Signer::new(client, key_file).await?, Env::real().random_bytes());
    let id = SigningKey::from_seed(&seed).id();
    signer.add_pool(name, request.zone.as_ref().unwrap_or(name), id)?;
    let secret = PoolSecret::new(seed, signer.roster(), addresses)?;
    ensure!(
        !signer.import(client).await?.confirmed.is_empty(),
        "no node has saved the pool: see `hayloft status`"
    );
    let token = secret.to_text();
    let text = format!(
        "Start any number of gateways with:\n\n  HAYLOFT_JOIN_TOKEN={token} hayloft gateway\n\nThey will contact {}.\nThis secret is shown \
         once, and does not expire. Anyone who has it can read, change and delete all data, and manage the cluster. Revoke it with \
         `hayloft remove {}`.\n{}",
        printable(&secret.addresses.join(", ")),
        printable(name),
        show_warnings(&draft.warnings)
    );
    let json = json!({ "id": id, "name": name, "pool": true, "token": token, "addresses": secret.addresses, "warnings": draft.warnings });
    Ok(Report::new(json, text))
}
