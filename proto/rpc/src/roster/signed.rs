//! Signs and verifies layouts, staged changes and gossip against the roster (`common/docs/membership.md`, "Signed layouts").
//!
//! Until the roster requires signatures, nothing is signed, so that release 0.3 can still read all messages and files.

use super::trust::Trust;
use super::{Authority, MemberRole, Roster, SigningKey, key};
use crate::message::{self, membership::PeerInfo};
use hayloft_common::capability::{OLDEST_ADMITTED, Release};
use hayloft_common::hash::Hash;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{ActiveLayout, Endorsement, Progress, Signature, Signed, StagedChanges};
use hayloft_common::planted::PlantedBug;
use serde::Serialize;
use std::sync::Arc;

/// The largest encoded description of a node. All members forward descriptions, so without a limit one node could make gossip too large to send.
const MAX_PEER_INFO: usize = 4096;

/// The consensus phase of a layout. It is signed too, so that a node cannot pass off a proposal as committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Decision {
    Proposed,
    Committed,
}

/// What a signature covers. The variant's name is encoded, so no signature is valid for two kinds.
#[derive(Serialize)]
pub(crate) enum Claim {
    Layout(Decision, Hash),
    Staged(Hash),
    Peer(PeerInfo),
    Progress(Progress),
}

impl Claim {
    pub(crate) fn peer(info: &PeerInfo) -> Self {
        Self::Peer(PeerInfo { signature: None, ..info.clone() })
    }

    pub(crate) fn progress(progress: &Progress) -> Self {
        Self::Progress(Progress { signature: None, ..*progress })
    }

    /// Rejects peer info that is oversized or claims a release that cannot connect. The latter would disable features cluster-wide.
    fn is_plausible(&self) -> bool {
        let Self::Peer(info) = self else { return true };
        message::encode(info).len() <= MAX_PEER_INFO
            && Release::of(&info.program).is_none_or(|release| release >= OLDEST_ADMITTED)
    }

    fn bytes(&self, authority: Authority) -> Vec<u8> {
        [&b"hayloft claim"[..], &message::encode(&(authority, self))].concat()
    }

    pub(crate) fn sign(&self, authority: Authority, key: &SigningKey) -> Signed {
        let bytes = key.sign(&self.bytes(authority));
        Signed { signer: key.id(), signature: Signature::new(std::array::from_fn(|at| bytes[at])) }
    }

    fn verify(&self, roster: &Roster, signed: &Signed) -> bool {
        key::verify(signed.signer, &self.bytes(roster.authority()), &signed.signature[..])
    }
}

pub fn sign_layout(
    authority: Authority,
    key: &SigningKey,
    layout: ActiveLayout,
    decision: Decision,
) -> ActiveLayout {
    let signed = Claim::Layout(decision, layout.digest()).sign(authority, key);
    ActiveLayout { signature: Endorsement(Some(Box::new(signed))), ..layout }
}

impl Roster {
    fn is_gateway(&self, key: NodeId) -> bool {
        self.member(key).is_some_and(|member| member.role == MemberRole::Gateway)
    }
}

impl Trust {
    /// The roster, if it requires signatures.
    fn signing_roster(&self) -> Option<Arc<Roster>> {
        self.roster().filter(|roster| roster.requires_signatures())
    }

    /// Signs a layout with this member's key, if signatures are required.
    pub fn sign_layout(&self, layout: ActiveLayout, decision: Decision) -> ActiveLayout {
        match self.signing_roster().zip(self.key()) {
            Some((roster, key)) => sign_layout(roster.authority(), key, layout, decision),
            None => layout,
        }
    }

    /// Whether a current gateway has signed the layout, or no signature is required.
    pub fn is_signed_layout(&self, layout: &ActiveLayout, decision: Decision) -> bool {
        let Some(roster) = self.signing_roster() else { return true };
        self.has_bug(PlantedBug::LayoutUnsigned)
            || layout.signature.0.as_ref().is_some_and(|signed| {
                roster.is_gateway(signed.signer)
                    && Claim::Layout(decision, layout.digest()).verify(&roster, signed)
            })
    }

    /// Whether an adopted layout must be signed again: it predates the requirement, or its signer was removed.
    pub fn lacks_signature(&self, layout: &ActiveLayout) -> bool {
        let is_current = |roster: &Roster| {
            layout.signature.0.as_ref().is_some_and(|signed| roster.is_gateway(signed.signer))
        };
        !layout.is_empty() && self.signing_roster().is_some_and(|roster| !is_current(&roster))
    }

    /// Signs the changes that have no signature, if signatures are required.
    pub fn sign_staged(&self, mut staged: StagedChanges) -> StagedChanges {
        if let Some((roster, key)) = self.signing_roster().zip(self.key()) {
            staged.sign(|digest| Claim::Staged(digest).sign(roster.authority(), key));
        }
        staged
    }

    /// Drops staged layout changes that lack an authorized signature. A current gateway may sign any change. A storage node may sign only an
    /// *offer*: a role for itself in its own zone. Changes in `verified` are not checked again.
    pub(crate) fn retain_signed(&self, staged: &mut StagedChanges, verified: &StagedChanges) {
        let Some(roster) = self.signing_roster().filter(|_| !self.has_bug(PlantedBug::StagedUnsigned)) else {
            return;
        };
        staged.retain_signed(verified, |digest, signed, offer| {
            let is_granted = offer.zip(roster.member(signed.signer)).is_some_and(|(role, member)| {
                member.role == MemberRole::Storage && role.zone == member.zone && role.tags.is_empty()
            });
            (is_granted || roster.is_gateway(signed.signer)) && Claim::Staged(digest).verify(&roster, signed)
        });
    }

    /// This node's signature of a claim about itself, if signatures are required.
    pub(crate) fn sign_own(&self, claim: &Claim) -> Option<Signature> {
        Some(claim.sign(self.signing_roster()?.authority(), self.key()?).signature)
    }

    /// Whether a claim about a node is accepted as that node's own. A signature is verified even if none is required yet.
    pub(crate) fn is_own_claim(&self, node: NodeId, claim: &Claim, signature: Option<Signature>) -> bool {
        if self.has_bug(PlantedBug::GossipUnsigned) {
            return true;
        }
        let Some(signature) = signature else { return !self.requires_signatures() };
        self.roster().is_some_and(|roster| {
            roster.state.members.get(&node).is_some_and(|member| !member.role.is_gateway())
                && claim.is_plausible()
                && claim.verify(&roster, &Signed { signer: node, signature })
        })
    }
}
