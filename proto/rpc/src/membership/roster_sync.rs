//! Spreads and saves the roster, the signed list of cluster members. Gossip carries only its digest; rosters are exchanged when the digests differ.

use super::{Membership, staged_digest};
use crate::error::RpcError;
use crate::message::membership::SyncRoster;
use crate::roster::MemberRole;
use hayloft_common::boxed;
use hayloft_common::env::BackOff;
use hayloft_common::id::NodeId;
use hayloft_common::layout::StagedChanges;
use serde_bytes::ByteBuf;
use std::sync::Arc;
use std::time::Duration;

const SAVE_RETRY: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_mins(1) };

impl Membership {
    pub(super) fn start_roster_sync(self: &Arc<Self>) {
        self.drop_unsigned();
        let (this, trust) = (self.clone(), self.cluster.pool().trust().clone());
        self.cluster.env().spawn("roster changes", async move {
            let on_change = || {
                this.cluster.leave_abandoned_layout();
                this.drop_unsigned();
                this.accept_new_members();
                let nodes = this.peers.lock().keys().copied().collect();
                this.update_pool(nodes);
                this.gossip_now();
            };
            this.accept_new_members();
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

    /// On a gateway, confirms newly joined machines and gives their gateways the encryption keys. Invitations expire by the later of the local time
    /// and the cluster's time: the local clock may be unset, and the admitting node can influence the cluster's time.
    pub(super) fn accept_new_members(&self) {
        let env = self.cluster.env();
        let now_ms = env.wall_millis().saturating_add_signed(self.clock_offset_ms().max(0));
        if let Err(error) = self.cluster.pool().trust().accept_new_members(now_ms, &*env.entropy) {
            tracing::warn!(%error, "cannot confirm a new machine, or give its gateway the cluster's keys");
        }
    }

    /// Whether this member is a gateway whose admission no other gateway has confirmed yet.
    pub(super) fn is_pending(&self) -> bool {
        let pool = self.cluster.pool();
        pool.trust().role_of(pool.local_id()) == Ok(Some(MemberRole::PendingGateway))
    }

    /// If signatures are required, drops gossip entries and staged changes that lack a valid one. Peers reject them, so keeping them would make the
    /// gossip digests differ forever.
    fn drop_unsigned(&self) {
        let trust = self.cluster.pool().trust();
        if !trust.requires_signatures() {
            return;
        }
        self.forgotten.lock().clear();
        self.journal.lock().retain_signed();
        // Reset the gossip cursors, to refetch entries that were rejected because their node was not yet in the roster.
        self.overlay.lock().links.clear();
        let mut staged = self.staged.lock();
        trust.retain_signed(&mut staged, &StagedChanges::default());
        *self.staged_digest.lock() = staged_digest(&staged);
    }

    /// Runs [`crate::cluster::Cluster::sync_roster`] concurrently with every storage node that is a member.
    #[boxed]
    pub async fn sync_roster_everywhere(&self) -> Vec<(NodeId, Result<(), RpcError>)> {
        let trust = self.cluster.pool().trust();
        let nodes = self.others().into_iter().map(|info| info.id).filter(|node| trust.role_of(*node).is_ok());
        let calls = nodes.map(|node| async move { (node, self.cluster.sync_roster(node).await) });
        futures::future::join_all(calls).await
    }

    /// Answers a peer's [`SyncRoster`].
    #[boxed]
    pub async fn handle_sync_roster(&self, request: &SyncRoster) -> Result<Option<ByteBuf>, RpcError> {
        let trust = self.cluster.pool().trust();
        if let Some(theirs) = &request.roster {
            trust.learn(theirs)?;
            trust.save().await?;
        }
        Ok(trust.roster().map(|roster| roster.encode().into()))
    }
}
