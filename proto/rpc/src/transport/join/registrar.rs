//! The server side of a join, on the storage node that an invitation names as its registrar.

use super::wire::{self, Application, JoinRefusal, MAX_REQUEST, Probe, Reply, Request};
use crate::message::membership::PeerInfo;
use crate::roster::trust::{Trust, TrustError};
use crate::roster::{Entry, Invitation, InvitationState, Invited, Roster, RosterError, Statement, key};
use crate::transport::secure::Secured;
use async_trait::async_trait;
use hayloft_common::env::Env;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{Role, StagedChanges};
use hayloft_common::planted::PlantedBug;
use std::io;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The node's services that a join needs: its clock, its peer list and layout staging.
#[async_trait]
pub trait Registrar: Send + Sync {
    /// The cluster's time, in milliseconds since the epoch.
    fn now_ms(&self) -> u64;
    fn peers(&self) -> Vec<PeerInfo>;
    /// Stages a role for a node that has joined, unless it has one. Where signatures are required, `offer` is that role as the node has signed it.
    /// The error text is shown to the operator of the joining machine.
    async fn stage(&self, node: NodeId, role: Role, offer: Option<StagedChanges>) -> Result<(), String>;
}

impl From<TrustError> for JoinRefusal {
    fn from(error: TrustError) -> Self {
        match error {
            TrustError::NoRoster => Self::Unknown,
            TrustError::Roster(RosterError::NotAuthorized | RosterError::BadSignature) => Self::NotGranted,
            other => Self::Failed(other.to_string()),
        }
    }
}

/// Serves a join connection. The caller must apply a timeout.
pub(crate) async fn serve(
    env: &Env,
    trust: &Trust,
    registrar: &dyn Registrar,
    Secured { mut stream, binding, .. }: Secured,
    from: &str,
) -> io::Result<Result<(), JoinRefusal>> {
    let request: Request = wire::receive(&mut stream, MAX_REQUEST).await?;
    let reply = if key::verify(request.invitation, &wire::proof_bytes(&binding), &request.proof) {
        handle_request(env, trust, registrar, request, from).await
    } else {
        Err(JoinRefusal::Unknown)
    };
    wire::send(&mut stream, &reply).await?;
    // The applicant may have closed first.
    let _ = stream.shutdown().await;
    Ok(reply.map(|_| ()))
}

async fn handle_request(
    env: &Env,
    trust: &Trust,
    registrar: &dyn Registrar,
    request: Request,
    from: &str,
) -> Result<Reply, JoinRefusal> {
    let (roster, own_key) = trust.roster().zip(trust.key()).ok_or(JoinRefusal::Unknown)?;
    let check = |roster: &Roster| {
        usable_invitation(roster, request.invitation, own_key.id(), registrar.now_ms()).cloned()
    };
    let Invited { invitation: Invitation { grant, .. }, .. } = check(&roster)?;
    let observed = from.to_owned();
    let Some(Application { admission, capacity, probe, offer }) = request.application else {
        let roster = roster.credential(request.invitation).into();
        return Ok(Reply { roster, peers: Vec::new(), observed });
    };
    if offer.is_none() && roster.requires_signatures() {
        return Err(JoinRefusal::Failed(
            "this cluster needs Hayloft 0.4 or later: upgrade this machine".into(),
        ));
    }
    let keys = match admission.statement() {
        Some(Statement::Admit { invitation, keys })
            if invitation == request.invitation && keys.iter().count() > 0 && keys.node != keys.gateway =>
        {
            keys
        }
        _ => return Err(JoinRefusal::NotGranted),
    };
    let admission = admission.countersigned(roster.authority(), own_key);
    let confirm = |roster: &Roster| -> Result<Entry, JoinRefusal> {
        match check(roster)?.state {
            InvitationState::Used(_) if trust.has_bug(PlantedBug::InvitationTwice) => Ok(admission),
            // Compare entries, not just keys: another encoding of the same statement would count as a second admission.
            InvitationState::Used(_) if !roster.contains(&admission) => Err(JoinRefusal::Used),
            _ if keys.iter().any(|key| roster.is_removed(key)) => Err(JoinRefusal::Removed),
            InvitationState::Open if keys.iter().any(|key| roster.member(key).is_some()) => {
                Err(JoinRefusal::AlreadyMember)
            }
            _ => Ok(admission),
        }
    };
    let roster = trust.add_durably(confirm).await?;
    tracing::info!(name = ?grant.name, from, "a machine has joined the cluster");
    if let (Some(node), Some(capacity @ 1..), true) = (keys.node, capacity, grant.storage) {
        let offer = offer.filter(|_| roster.requires_signatures());
        registrar.stage(node, grant.role(capacity), offer).await.map_err(JoinRefusal::Failed)?;
    }
    if let Some(probe) = probe {
        send_probe(env, &probe).await;
    }
    Ok(Reply { roster: roster.encode().into(), peers: registrar.peers(), observed })
}

/// Returns the invitation if it is open, or already used, in which case the same machine may retry its request.
fn usable_invitation(
    roster: &Roster,
    key: NodeId,
    registrar: NodeId,
    now_ms: u64,
) -> Result<&Invited, JoinRefusal> {
    let invited = roster.invitation(key).ok_or(JoinRefusal::Unknown)?;
    match invited.state {
        _ if invited.invitation.registrar != registrar => Err(JoinRefusal::WrongRegistrar),
        InvitationState::Cancelled => Err(JoinRefusal::Cancelled),
        InvitationState::UsedTwice => Err(JoinRefusal::Used),
        InvitationState::Open if invited.invitation.expires_ms <= now_ms => Err(JoinRefusal::Expired),
        InvitationState::Open | InvitationState::Used(_) => Ok(invited),
    }
}

async fn send_probe(env: &Env, probe: &Probe) {
    let send = async {
        let mut stream = env.net.dial(&probe.address).await?;
        stream.write_all(&probe.nonce[..]).await?;
        stream.shutdown().await
    };
    let result = tokio::time::timeout(PROBE_TIMEOUT, send).await;
    tracing::debug!(address = ?probe.address, ?result, "tested whether a new machine accepts connections");
}
