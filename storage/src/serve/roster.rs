//! Roster enforcement: authorizes messages by the sender's role, and admits new machines.
//!
//! The *roster* is the signed list of the cluster's members and their roles.

use super::{HandlerResult, Request, Service, reply};
use async_trait::async_trait;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Role, StagedChanges};
use hayloft_common::stamp::HybridClock;
use hayloft_proto_rpc::error::{RemoteCode, RpcError};
use hayloft_proto_rpc::message::Senders;
use hayloft_proto_rpc::message::membership::{MergeRoster, PeerInfo, SyncRoster};
use hayloft_proto_rpc::roster::MemberRole;
use hayloft_proto_rpc::transport::join::Registrar;
use std::sync::atomic::Ordering;

impl Service {
    /// Fails unless the peer's role is allowed by `senders`. `what` names the request in the error message.
    pub(super) fn authorize(&self, peer: NodeId, senders: Senders, what: &str) -> Result<(), RpcError> {
        let cluster = &self.node.control.cluster;
        if peer == self.node.id {
            return Ok(());
        }
        // A peer without a role has authenticated with the cluster secret, which grants full access.
        let role = cluster.pool().trust().role_of(peer).map_err(RpcError::Refused)?;
        match (role, senders) {
            (None | Some(MemberRole::Gateway), _) | (_, Senders::Members) => Ok(()),
            (Some(MemberRole::Storage), Senders::Layout) if cluster.layout().has_role(peer) => Ok(()),
            // The error is transient, because either side may have an outdated layout.
            (Some(MemberRole::Storage), Senders::Layout) => Err(RpcError::remote(
                RemoteCode::NotReady,
                format!("a node without a role in the layout may not send {what}"),
            )),
            (Some(MemberRole::Storage), Senders::Gateways) => {
                Err(self.forbid(peer, format!("only a gateway may send {what}")))
            }
            (Some(MemberRole::PendingGateway), _) => Err(RpcError::remote(
                RemoteCode::NotReady,
                "no other gateway has confirmed this one yet; see `hayloft status` there",
            )),
            (Some(MemberRole::Bridge), _) => Err(self.forbid(peer, format!("a bridge may not send {what}"))),
        }
    }

    /// Fails if layouts must be signed and the proposer is not a gateway. The error is transient, because a node may propose before it has learned
    /// that signatures are required.
    pub(super) fn authorize_proposal(&self, peer: NodeId) -> Result<(), RpcError> {
        let trust = self.node.control.cluster.pool().trust();
        if trust.requires_signatures() && trust.role_of(peer) != Ok(Some(MemberRole::Gateway)) {
            return Err(RpcError::remote(RemoteCode::NotReady, "only a gateway may propose a layout"));
        }
        Ok(())
    }

    pub(super) fn forbid(&self, peer: NodeId, reason: String) -> RpcError {
        self.node.forbidden.fetch_add(1, Ordering::Relaxed);
        tracing::debug!(peer = %peer.short(), reason, "a request was forbidden");
        RpcError::remote(RemoteCode::Forbidden, reason)
    }

    pub(super) async fn merge_roster(&self, request: Request<MergeRoster>) -> HandlerResult {
        let trust = self.node.control.cluster.pool().trust();
        let missing = trust.exchange_entries(&request.message)?;
        trust.save().await?;
        reply(&missing)
    }

    pub(super) async fn sync_roster(&self, request: Request<SyncRoster>) -> HandlerResult {
        reply(&self.node.control.membership.handle_sync_roster(&request.message).await?)
    }
}

#[async_trait]
impl Registrar for Service {
    fn now_ms(&self) -> u64 {
        self.node.env.wall_millis().saturating_add_signed(self.node.control.membership.clock_offset_ms())
    }

    fn peers(&self) -> Vec<PeerInfo> {
        self.node.control.membership.peers()
    }

    async fn stage(&self, node: NodeId, role: Role, offer: Option<StagedChanges>) -> Result<(), String> {
        let control = &self.node.control;
        if control.cluster.layout().has_role(node) {
            return Ok(());
        }
        let change = offer.unwrap_or_else(|| {
            let stamp = HybridClock::new(self.node.env.clone()).above(control.membership.staged().floor());
            let mut change = StagedChanges::default();
            change.stage_role(node, Some(role), stamp);
            change
        });
        self.stage_durably(change).await.map(drop).map_err(|error| error.to_string())
    }
}
