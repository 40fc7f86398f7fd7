//! Builds the false membership messages that a dishonest member (a liar) sends. Invented values are far outside the real range, so that the checks
//! can recognize them.

use super::history::History;
use crate::intercept::request;
use crate::knobs::pick;
use bytes::Bytes;
use hayloft_common::codec;
use hayloft_common::id::NodeId;
use hayloft_common::layout::{
    AcceptReply, Acks, ActiveLayout, Ballot, Endorsement, Layout, LayoutRegister, Parameters, PrepareReply,
    Progress, Role, StagedChanges, ZoneRedundancy, compute,
};
use hayloft_common::stamp::{MAX_MICROS, Stamp};
use hayloft_proto::error::RpcError;
use hayloft_proto::membership::Membership;
use hayloft_proto::message::membership::{
    AcceptLayout, Exchange, ExchangeReply, Forgotten, OldGateway, PeerInfo, PrepareLayout, ReadLayout,
    StageChanges,
};
use hayloft_proto::message::{self, Message as _};
use hayloft_proto::roster::signed::Decision;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

/// An invented incarnation, sequence number, layout version or capacity.
pub(crate) const FALSE_NUMBER: u64 = 1 << 60;
pub(crate) const FALSE_ADDRESS: &str = "false.invalid:3901";
pub(crate) const MAX_BALLOT: Ballot = Ballot { round: u64::MAX, proposer: u64::MAX };

/// A dishonest member, and the state from which it builds false messages.
pub(crate) struct Liar<'a> {
    pub(super) membership: &'a Membership,
    pub(super) random: &'a mut StdRng,
    pub(super) history: &'a History,
    /// The latest layout proposal that the lying storage node has received. It is shared with the lying bridge.
    pub(super) proposal: Option<&'a ActiveLayout>,
}

impl Liar<'_> {
    fn id(&self) -> NodeId {
        self.membership.cluster().pool().local_id()
    }

    /// A layout that no member may adopt as the next one.
    pub(crate) fn layout(&mut self) -> ActiveLayout {
        let epoch = self.membership.cluster().layout().epoch;
        match self.proposal {
            Some(proposal) if proposal.epoch > epoch && self.random.random_bool(0.5) => proposal.clone(),
            _ if self.random.random_bool(0.25) => self.old_layout(),
            _ => self.invented_layout(Decision::Committed),
        }
    }

    fn old_layout(&mut self) -> ActiveLayout {
        let current = self.membership.cluster().layout();
        let older = self.history.committed_before(current.epoch);
        ActiveLayout::clone(older.choose(self.random).unwrap_or(&current))
    }

    /// Builds a well-formed layout with an invalid signature: none, the liar's own, or one copied from the current layout.
    pub(crate) fn invented_layout(&mut self, decision: Decision) -> ActiveLayout {
        let cluster = self.membership.cluster();
        let current = cluster.layout();
        let newest = current.newest();
        let repeated = || Layout { version: newest.version + 1, ..newest.clone() };
        let next = self
            .random
            .random_bool(0.3)
            .then(|| self.liar_only_layout(newest))
            .flatten()
            .unwrap_or_else(repeated);
        let layout = current
            .apply(Layout { applied_by: self.random.random(), ..next })
            .unwrap_or_else(|_| (*current).clone());
        match self.random.random_range(0..3) {
            0 => ActiveLayout { signature: Endorsement::default(), ..layout },
            1 => ActiveLayout { signature: current.signature.clone(), ..layout },
            _ => cluster.pool().trust().sign_layout(layout, decision),
        }
    }

    /// The version after `newest` that moves all data to the liar.
    fn liar_only_layout(&self, newest: &Layout) -> Option<Layout> {
        let parameters =
            Parameters { replication_factor: 1, zone_redundancy: ZoneRedundancy::Maximum, coding: false };
        let roles = [(self.id(), Role { capacity: 1 << 40, ..false_role() })].into();
        Some(compute(Some(newest), &roles, &parameters, newest.bits).ok()?.0)
    }

    /// Picks a node to lie about. The liar itself is excluded, because it can validly sign any claim about itself.
    fn other_node(&mut self) -> Option<PeerInfo> {
        let mut others = self.membership.peers();
        others.retain(|info| info.id != self.id());
        others.choose(self.random).cloned()
    }

    /// Builds staged layout changes with a false role, either added to the genuine changes or posing as a joining node's offer. The result is
    /// unsigned, or signed by the liar.
    pub(crate) fn staged(&mut self) -> StagedChanges {
        let other = self.other_node().filter(|_| self.random.random_bool(0.5));
        let (node, mut staged) = (other.map_or(self.id(), |info| info.id), self.membership.staged());
        if self.random.random_bool(0.5) {
            staged.stage_role(node, Some(false_role()), Stamp { micros: MAX_MICROS, writer: 0 });
        } else {
            staged = StagedChanges::offer(node, false_role(), u64::MAX);
        }
        if self.random.random_bool(0.5) {
            self.membership.cluster().pool().trust().sign_staged(staged)
        } else {
            staged
        }
    }

    /// Builds false gossip about another node. It is unsigned, or reuses the signatures of that node's genuine entries.
    pub(crate) fn forged_gossip(&mut self) -> Option<Exchange> {
        let info = self.other_node()?;
        let (node, is_signed) = (info.id, self.random.random_bool(0.5));
        let known = self.membership.progress().get(&node).copied().unwrap_or_default();
        let epoch = self.membership.cluster().layout().epoch;
        let progress = Progress {
            incarnation: pick(self.random, &[known.incarnation, FALSE_NUMBER]),
            seq: FALSE_NUMBER,
            epoch: epoch + 1,
            synced: FALSE_NUMBER,
            signature: known.signature.filter(|_| is_signed),
            ..Progress::default()
        };
        let info = PeerInfo {
            addresses: vec![FALSE_ADDRESS.into()],
            program: "0.1.0".into(),
            incarnation: pick(self.random, &[info.incarnation, FALSE_NUMBER]),
            signature: info.signature.filter(|_| is_signed),
            ..info
        };
        Some(Exchange {
            peers: vec![info],
            epoch,
            staged_digest: Vec::new(),
            progress: Acks::from([(node, progress)]),
            known: Vec::new(),
            forgotten: Forgotten::from([(node, u64::MAX)]),
        })
    }

    /// Builds a false reply to replace `honest`. If `wall_ms` is set, a gossip reply reports it as the liar's clock.
    pub(super) fn reply(
        &mut self,
        method: u16,
        head: &[u8],
        honest: &[u8],
        wall_ms: Option<u64>,
    ) -> Result<Bytes, RpcError> {
        Ok(match method {
            Exchange::METHOD => {
                let mut reply: ExchangeReply = message::decode(Exchange::NAME, honest)?;
                reply.wall_ms = wall_ms.unwrap_or(reply.wall_ms);
                self.alter_gossip(&request(head)?, &mut reply);
                message::encode(&reply)
            }
            PrepareLayout::METHOD => {
                message::encode(&self.prepare_reply(&message::decode(PrepareLayout::NAME, honest)?))
            }
            AcceptLayout::METHOD => message::encode(&match self.random.random_range(0..4) {
                0 => AcceptReply::Outbid { promised: MAX_BALLOT },
                1 => AcceptReply::Invalid { why: "a false objection".into() },
                _ => AcceptReply::Decided(self.layout()),
            }),
            ReadLayout::METHOD => message::encode(&LayoutRegister::new(self.layout())),
            StageChanges::METHOD => message::encode(&self.staged()),
            _ => return Err(RpcError::StaleEpoch { layout: codec::encode(&self.layout()).into() }),
        })
    }

    fn alter_gossip(&mut self, request: &Exchange, reply: &mut ExchangeReply) {
        match self.random.random_range(0..4) {
            _ if request.epoch == 0 => reply.layout = Some(self.old_layout()),
            0 => reply.layout = Some(self.layout()),
            1 => reply.staged = Some(self.staged()),
            2 => reply.notices.old_gateways.push(OldGateway { id: self.id(), protocol: 1, address: None }),
            _ => {
                let Some(Exchange { peers, progress, forgotten, .. }) = self.forged_gossip() else { return };
                reply.peers.splice(..0, peers);
                reply.progress.extend(progress);
                reply.notices.forgotten.extend(forgotten);
            }
        }
        reply.epoch = reply.layout.as_ref().map_or(reply.epoch, ActiveLayout::epoch);
    }

    fn prepare_reply(&mut self, honest: &PrepareReply) -> PrepareReply {
        match (self.random.random_range(0..3), honest) {
            (0, PrepareReply::Promise { accepted: None }) => PrepareReply::Promise {
                accepted: Some((MAX_BALLOT, self.invented_layout(Decision::Proposed))),
            },
            (1, _) => PrepareReply::Outbid { promised: MAX_BALLOT },
            _ => PrepareReply::Decided(self.layout()),
        }
    }
}

fn false_role() -> Role {
    Role { zone: "false".into(), capacity: FALSE_NUMBER, tags: Vec::new(), witness: false }
}
