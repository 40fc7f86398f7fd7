//! The client side of the join protocol. A new machine presents its invitation token to the *registrar*, the node that the invitation names, and
//! receives the roster (the signed member list).

use super::wire::{self, JOIN_TIMEOUT, JoinRefusal, Probe, Reply, Request};
use crate::limits::MAX_HEAD;
use crate::message::membership::PeerInfo;
use crate::roster::file::SavedRoster;
use crate::roster::signed::Claim;
use crate::roster::{
    Authority, Entry, Invitation, InvitationState, MachineKeys, Roster, SigningKey, Statement, Token,
};
use crate::transport::preamble;
use crate::transport::secure::{Secure, SocketKind};
use hayloft_common::boxed;
use hayloft_common::env::Env;
use hayloft_common::layout::StagedChanges;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a machine has not joined.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No reply arrived, but the registrar may still have processed the request.
    #[error(
        "cannot reach the cluster at {address}: {reason}. Check that its storage node runs there and that its router forwards \
         that TCP port to it, then run this command again"
    )]
    Unreachable { address: String, reason: io::Error },
    #[error(transparent)]
    Refused(#[from] JoinRefusal),
    #[error(
        "the machine at {address} does not belong to the cluster that made this token: ask for a new token"
    )]
    Impostor { address: String },
}

/// What a token grants.
#[derive(Clone, Debug)]
pub struct Offer {
    pub authority: Authority,
    pub invitation: Invitation,
    /// The keys that have used the token. If they are this machine's, an interrupted join can be repeated with them.
    pub used_by: Option<MachineKeys>,
    /// The address at which the registrar answered.
    pub address: String,
    /// This machine's `ip:port` as the registrar saw it.
    pub observed: String,
}

/// A machine's request to join. Its keys must be durable before they are sent, or a crash would waste the token.
#[derive(Clone, Debug, Default)]
pub struct Application {
    pub node: Option<SigningKey>,
    pub gateway: Option<SigningKey>,
    /// The capacity, in bytes, of the role that the registrar stages in the layout.
    pub capacity: Option<u64>,
    pub probe: Option<Probe>,
}

/// The result of a successful join.
#[derive(Clone, Debug)]
pub struct Joined {
    /// The contents to write to the roster file of each daemon on the machine.
    pub saved: SavedRoster,
    /// The storage nodes that the registrar knows.
    pub peers: Vec<PeerInfo>,
}

/// A machine that has a token.
pub struct Applicant {
    pub env: Env,
    /// The TLS provider. Any key will do, because the signatures in the requests identify the machine.
    pub secure: Arc<dyn Secure>,
    pub token: Token,
}

impl Applicant {
    /// Asks the registrar about the token, at each of its addresses until one answers. The token is not consumed.
    #[boxed]
    pub async fn inspect(&self) -> Result<Offer, JoinError> {
        let mut best_error = None;
        for address in &self.token.addresses {
            match self.inspect_at(address).await {
                Ok(offer) => return Ok(offer),
                Err(error @ JoinError::Unreachable { .. }) => _ = best_error.get_or_insert(error),
                // A private address may lead to another cluster's node, so the other addresses are still tried.
                Err(
                    error @ (JoinError::Refused(JoinRefusal::Unknown | JoinRefusal::WrongRegistrar)
                    | JoinError::Impostor { .. }),
                ) => best_error = Some(error),
                Err(error) => return Err(error),
            }
        }
        Err(best_error.unwrap_or(JoinRefusal::Unknown.into()))
    }

    async fn inspect_at(&self, address: &str) -> Result<Offer, JoinError> {
        let (roster, reply) = self.request(address, None).await?;
        let impostor = || JoinError::Impostor { address: address.to_owned() };
        let invited = roster.invitation(self.token.key().id()).ok_or_else(impostor)?;
        let used_by = match invited.state {
            InvitationState::Used(keys) => Some(keys),
            _ => None,
        };
        let (authority, invitation) = (roster.authority(), invited.invitation.clone());
        Ok(Offer { authority, invitation, used_by, address: address.to_owned(), observed: reply.observed })
    }

    /// Redeems the token.
    #[boxed]
    pub async fn join(&self, offer: &Offer, application: Application) -> Result<Joined, JoinError> {
        let Application { node, gateway, capacity, probe } = application;
        let keys = MachineKeys {
            node: node.as_ref().map(SigningKey::id),
            gateway: gateway.as_ref().map(SigningKey::id),
        };
        let statement = Statement::Admit { invitation: offer.invitation.key, keys };
        let admission = Entry::new(offer.authority, &statement, &self.token.key());
        let admission = node
            .iter()
            .chain(&gateway)
            .fold(admission, |entry, key| entry.countersigned(offer.authority, key));
        let mut staged = StagedChanges::default();
        if let Some((key, capacity)) = node.as_ref().zip(capacity) {
            staged =
                StagedChanges::offer(key.id(), offer.invitation.grant.role(capacity), self.env.wall_millis());
            staged.sign(|digest| Claim::Staged(digest).sign(offer.authority, key));
        }
        let application = wire::Application { admission, capacity, probe, offer: Some(staged) };
        let (roster, Reply { peers, .. }) = self.request(&offer.address, Some(application)).await?;
        let own_nodes = usize::from(keys.node.is_some() && offer.invitation.grant.storage);
        let is_complete = roster.signed_nodes().map(|nodes| nodes.saturating_sub(own_nodes))
            >= offer.invitation.signed_nodes;
        if !is_complete || !keys.iter().all(|key| roster.member(key).is_some()) {
            return Err(JoinError::Impostor { address: offer.address.clone() });
        }
        let addresses = peers.iter().map(|peer| (peer.id, peer.addresses.clone())).collect();
        Ok(Joined { saved: SavedRoster { roster, addresses, epoch: 0 }, peers })
    }

    async fn request(
        &self,
        address: &str,
        application: Option<wire::Application>,
    ) -> Result<(Roster, Reply), JoinError> {
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "no answer");
        let exchange = async {
            let mut stream =
                timeout(CONNECT_TIMEOUT, self.env.net.dial(address)).await.map_err(timed_out)??;
            preamble::write_join(&mut stream).await?;
            let mut secured =
                self.secure.client(stream, SocketKind::Network, None).await.map_err(io::Error::other)?;
            let key = self.token.key();
            let proof = key.sign(&wire::proof_bytes(&secured.binding)).into();
            wire::send(&mut secured.stream, &Request { invitation: key.id(), proof, application }).await?;
            wire::receive::<Result<Reply, JoinRefusal>>(&mut secured.stream, MAX_HEAD).await
        };
        let reply = timeout(CONNECT_TIMEOUT + JOIN_TIMEOUT, exchange).await.map_err(timed_out).flatten();
        let reply =
            reply.map_err(|reason| JoinError::Unreachable { address: address.to_owned(), reason })??;
        match Roster::decode(&reply.roster) {
            Ok(roster) if self.token.is_for(roster.authority().root) => Ok((roster, reply)),
            _ => Err(JoinError::Impostor { address: address.to_owned() }),
        }
    }
}
