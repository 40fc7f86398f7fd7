//! A gateway's key, roster and peers: from its own files, or from a pool's secret.

use anyhow::{Context as _, anyhow};
use hayloft_common::config::{GatewayConfig, Peer};
use hayloft_common::env::Env;
use hayloft_proto::error::Refusal;
use hayloft_proto::membership::Membership;
use hayloft_proto::roster::file::{RosterFile, RosterStore, SavedRoster};
use hayloft_proto::roster::identity::Identity;
use hayloft_proto::roster::pool::PoolSecret;
use hayloft_proto::roster::trust::Trust;
use std::sync::Arc;

pub(crate) struct Credentials {
    pub(crate) identity: Identity,
    pub(crate) trust: Arc<Trust>,
    pub(crate) peers: Vec<Peer>,
    pub(crate) zone: Option<String>,
}

pub(crate) fn pool_secret(config: &GatewayConfig) -> anyhow::Result<Option<PoolSecret>> {
    let parsed = config.pool_secret().map(|secret| secret.expose().parse()).transpose();
    parsed.context("cannot use HAYLOFT_JOIN_TOKEN or its file")
}

impl Credentials {
    pub(crate) fn load(config: &GatewayConfig, env: &Env) -> anyhow::Result<Self> {
        let (mut peers, zone) = (config.storage_peers.clone(), config.zone.clone());
        if let Some(secret) = pool_secret(config)? {
            if peers.is_empty() {
                peers = secret.addresses.iter().map(|addr| Peer { id: None, addr: addr.clone() }).collect();
            }
            let identity = secret.identity()?;
            let trust = Trust::new(identity.signing_key(), None, Some(secret.saved_roster()), None)?;
            return Ok(Self { identity, trust, peers, zone: zone.or(secret.zone()) });
        }
        let identity = match &config.identity_file {
            Some(path) => Identity::read_or_create(path, config.allow_world_readable_secrets)?,
            None => Identity::generate()?,
        };
        let saved = config.roster_file.as_deref().map(SavedRoster::load).transpose()?.flatten();
        let store =
            config.roster_file.clone().map(|path| RosterFile::new(env.clone(), path) as Arc<dyn RosterStore>);
        let trust = Trust::new(identity.signing_key(), config.rpc_secret().cloned(), saved, store)?;
        trust.check_own_key()?;
        Ok(Self { identity, trust, peers, zone })
    }
}

/// Completes when the cluster refuses a pool's secret. A machine's gateway keeps running instead, so that `hayloft status` can explain.
pub(crate) async fn refused(membership: &Membership) -> anyhow::Error {
    if !membership.cluster().pool().trust().is_pool() {
        return std::future::pending().await;
    }
    let cause = match membership.refused().await {
        Refusal::Removed => "was revoked: the pool was removed from the cluster",
        _ => "belongs to another cluster than the nodes that answered. Check HAYLOFT_STORAGE_PEERS",
    };
    anyhow!("the pool's secret {cause}. Get a new secret with `hayloft invite NAME --gateway --pool`")
}
