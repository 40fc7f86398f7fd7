//! Spreads and saves the roster. Gossip carries only its digest; rosters are exchanged whole when the digests differ.

use super::Membership;
use crate::error::RpcError;
use crate::message::membership::SyncRoster;
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use serde_bytes::ByteBuf;
use std::sync::Arc;
use std::time::Duration;

const SAVE_RETRY: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_mins(1) };

impl Membership {
    pub(super) fn start_roster_sync(self: &Arc<Self>) {
        let (this, trust) = (self.clone(), self.cluster.pool().trust().clone());
        self.cluster.env().spawn("roster changes", async move {
            let on_change = || {
                this.distribute_keys();
                let nodes = this.peers.lock().keys().copied().collect();
                this.update_pool(nodes);
                this.gossip_now();
            };
            this.distribute_keys();
            this.cluster.pool().trust().watch_roster(on_change).await;
        });
        self.cluster.env().spawn("save the roster", async move {
            let mut failures = 0;
            loop {
                trust.unsaved().await;
                if let Err(error) = trust.save().await {
                    tracing::error!(%error, "after a restart this member would not know of recent removals; retrying");
                    failures += 1;
                    tokio::time::sleep(SAVE_RETRY.wait(failures)).await;
                } else {
                    failures = 0;
                }
            }
        });
    }

    fn distribute_keys(&self) {
        if let Err(error) = self.cluster.pool().trust().distribute_keys(&*self.cluster.env().entropy) {
            tracing::warn!(%error, "cannot share the cluster's keys with a new gateway");
        }
    }

    /// [`crate::cluster::Cluster::sync_roster`] with all storage nodes that are members, at the same time.
    pub async fn sync_roster_everywhere(&self) -> Vec<(NodeId, Result<(), RpcError>)> {
        let trust = self.cluster.pool().trust();
        let nodes = self.others().into_iter().map(|info| info.id).filter(|node| trust.role_of(*node).is_ok());
        let calls = nodes.map(|node| async move { (node, self.cluster.sync_roster(node).await) });
        futures::future::join_all(calls).await
    }

    /// Answers a peer's [`SyncRoster`].
    pub async fn answer_roster(&self, request: &SyncRoster) -> Result<Option<ByteBuf>, RpcError> {
        let trust = self.cluster.pool().trust();
        if let Some(theirs) = &request.roster {
            trust.learn(theirs)?;
            trust.save().await?;
        }
        Ok(trust.roster().map(|roster| roster.encode().into()))
    }
}
