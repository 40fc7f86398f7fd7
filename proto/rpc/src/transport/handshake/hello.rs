//! The messages of the handshake that follows TLS, without I/O. Both sides simultaneously send a hello with their protocol versions, their
//! cluster and a proof of membership (the shared secret, or the roster: the signed member list). Each then sends a verdict on the other's hello.
//!
//! ```text
//! hello:    magic 8 | length u16 | min u16 | max u16 | cluster 16 | role u8 | kind u8
//!           | max head u32 | stream window u32 | max streams u32 | max data frame u32 | proof 32
//!           [ | length u16 | credential ] | ignored…
//! verdict:  "HV" | code u8 (0 = accepted, else a Refusal) | 0
//! ```
//!
//! The proof is a keyed hash over the TLS channel binding, the side and both node IDs, so it can be neither replayed in another session nor
//! reflected. It is zero without a secret. The credential is the part of the roster that admits the sender, for a peer that does not know the
//! sender yet. It also shows a revoked gateway its revocation. Protocol N talks to N−1: the highest common version is selected. Fields may be
//! appended; unknown trailing bytes are ignored.

use crate::error::Refusal;
use crate::limits::{Limits, MAX_DATA_FRAME, MAX_HEAD, MAX_HELLO};
use crate::roster::MemberRole;
use crate::roster::trust::Trust;
pub use hayloft_common::config::RpcSecret;
use hayloft_common::id::{ClusterId, NodeId};
use std::sync::Arc;

const MAGIC: &[u8; 8] = b"HAYLOFT\n";
/// Bytes before the fields: magic and length.
const PREFIX_LEN: usize = 10;
/// The total size of the fields that the first release sent.
const MIN_FIELDS_LEN: usize = 2 + 2 + 16 + 1 + 1 + 16 + 32;
/// Bytes of a verdict.
pub const VERDICT_LEN: usize = 4;

/// A member's role in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Role {
    Storage,
    Gateway,
}

/// The traffic class of a connection. There are two, so that bulk bodies do not delay small calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub enum Kind {
    #[default]
    Small,
    Bulk,
}

/// The limits that the receiving side of a connection advertises.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Params {
    pub max_head: u32,
    /// The initial flow control window of a body, in bytes.
    pub stream_window: u32,
    pub max_streams: u32,
    pub max_data_frame: u32,
}

impl Params {
    pub fn of(limits: &Limits) -> Self {
        Self {
            max_head: limits.max_head.min(MAX_HEAD),
            stream_window: limits.stream_window,
            max_streams: limits.max_streams,
            max_data_frame: MAX_DATA_FRAME,
        }
    }
}

/// The identity that a member presents in the handshake.
#[derive(Debug, Clone)]
pub struct Member {
    pub trust: Arc<Trust>,
    pub cluster: ClusterId,
    pub role: Role,
    /// Oldest and newest protocol version spoken.
    pub protocol: (u16, u16),
}

impl Member {
    /// A member of the secret's cluster, with the protocol versions of this release.
    pub fn new(secret: RpcSecret, role: Role) -> Self {
        Self::with_trust(Trust::of_secret(secret), role)
    }

    pub fn with_trust(trust: Arc<Trust>, role: Role) -> Self {
        Self { cluster: trust.cluster(), trust, role, protocol: (crate::PROTOCOL_MIN, crate::PROTOCOL_MAX) }
    }
}

/// Which end of the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Dialled,
    Accepted,
}

impl Side {
    fn other(self) -> Self {
        match self {
            Self::Dialled => Self::Accepted,
            Self::Accepted => Self::Dialled,
        }
    }
}

/// One secured session, as one side sees it.
#[derive(Debug, Clone)]
pub struct Session {
    pub side: Side,
    pub local: NodeId,
    pub peer: NodeId,
    pub binding: [u8; 32],
}

/// The negotiated parameters of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Negotiated {
    pub protocol: u16,
    pub role: Role,
    /// Chosen by the dialling side.
    pub kind: Kind,
    /// The peer's limits.
    pub params: Params,
}

/// The first message of the handshake. A received one is untrusted until [`Hello::evaluate`] accepts it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    pub min: u16,
    pub max: u16,
    pub cluster: ClusterId,
    pub role: Role,
    pub kind: Kind,
    pub params: Params,
    pub proof: [u8; 32],
    /// Empty without a roster.
    pub credential: Vec<u8>,
}

impl Hello {
    /// The hello that `member` sends in `session`.
    pub fn new(member: &Member, session: &Session, kind: Kind, params: Params) -> Self {
        let credential =
            member.trust.roster().map(|roster| roster.credential_for(session.local, session.peer));
        Self {
            min: member.protocol.0,
            max: member.protocol.1,
            cluster: member.cluster,
            role: member.role,
            kind,
            params,
            proof: member.trust.secret().map_or([0; 32], |secret| proof(secret.own(), session, session.side)),
            credential: credential.unwrap_or_default(),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let length = MIN_FIELDS_LEN + if self.credential.is_empty() { 0 } else { 2 + self.credential.len() };
        let mut out = Vec::with_capacity(PREFIX_LEN + length);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&(length as u16).to_be_bytes());
        out.extend_from_slice(&self.min.to_be_bytes());
        out.extend_from_slice(&self.max.to_be_bytes());
        out.extend_from_slice(&self.cluster.0);
        out.push(match self.role {
            Role::Storage => 1,
            Role::Gateway => 2,
        });
        out.push(match self.kind {
            Kind::Small => 1,
            Kind::Bulk => 2,
        });
        let Params { max_head, stream_window, max_streams, max_data_frame } = self.params;
        for number in [max_head, stream_window, max_streams, max_data_frame] {
            out.extend_from_slice(&number.to_be_bytes());
        }
        out.extend_from_slice(&self.proof);
        if !self.credential.is_empty() {
            out.extend_from_slice(&(self.credential.len() as u16).to_be_bytes());
            out.extend_from_slice(&self.credential);
        }
        out
    }

    /// How many bytes of a hello are still missing after `bytes`: 0 when it is complete. A wrong magic number is refused at its first wrong
    /// byte, so that the reader does not wait for more.
    pub fn missing(bytes: &[u8]) -> Result<usize, Refusal> {
        let magic = bytes.len().min(MAGIC.len());
        if bytes[..magic] != MAGIC[..magic] {
            return Err(Refusal::WrongMagic);
        }
        let Some(length) = bytes.get(MAGIC.len()..PREFIX_LEN) else { return Ok(PREFIX_LEN - bytes.len()) };
        let length = usize::from(length[0]) << 8 | usize::from(length[1]);
        if !(MIN_FIELDS_LEN..=MAX_HELLO - PREFIX_LEN).contains(&length) {
            return Err(Refusal::Malformed);
        }
        Ok((PREFIX_LEN + length).saturating_sub(bytes.len()))
    }

    /// Decodes a complete hello.
    pub fn decode(bytes: &[u8]) -> Result<Self, Refusal> {
        if Self::missing(bytes)? != 0 {
            return Err(Refusal::Malformed);
        }
        let mut fields = Fields(&bytes[PREFIX_LEN..]);
        let (min, max) = (fields.u16()?, fields.u16()?);
        let cluster = ClusterId(fields.take()?);
        let [role, kind] = fields.take()?;
        let role = match role {
            1 => Role::Storage,
            2 => Role::Gateway,
            _ => return Err(Refusal::Malformed),
        };
        let kind = match kind {
            1 => Kind::Small,
            2 => Kind::Bulk,
            _ => return Err(Refusal::Malformed),
        };
        let params = Params {
            max_head: fields.u32()?,
            stream_window: fields.u32()?,
            max_streams: fields.u32()?,
            max_data_frame: fields.u32()?,
        };
        let is_valid = params.max_data_frame > 0 && params.stream_window > 0 && params.max_streams > 0;
        if !is_valid || min > max {
            return Err(Refusal::Malformed);
        }
        let proof = fields.take()?;
        let credential = fields.u16().ok().and_then(|length| fields.0.get(..usize::from(length)));
        let credential = credential.unwrap_or_default().to_vec();
        Ok(Self { min, max, cluster, role, kind, params, proof, credential })
    }

    /// Authenticates the peer's hello and negotiates the connection's parameters. `kind` is used only on the dialling side.
    pub fn evaluate(&self, member: &Member, session: &Session, kind: Kind) -> Result<Negotiated, Refusal> {
        let protocol = self.max.min(member.protocol.1);
        if protocol < self.min.max(member.protocol.0) {
            return Err(Refusal::WrongProtocol);
        }
        // blake3's comparison is constant-time.
        let is_proof_of = |secret: &[u8; 32]| {
            let expected = proof(secret, session, session.side.other());
            blake3::Hash::from_bytes(expected) == blake3::Hash::from_bytes(self.proof)
        };
        let role = match member.trust.role_of(session.peer) {
            Ok(Some(MemberRole::Gateway | MemberRole::PendingGateway)) => Role::Gateway,
            Ok(Some(MemberRole::Storage | MemberRole::Bridge)) => Role::Storage,
            Ok(None) if member.trust.secret().is_some_and(|secret| secret.accepted().any(is_proof_of)) => {
                self.role
            }
            Ok(None) => return Err(Refusal::WrongSecret),
            Err(_) if self.cluster != member.cluster => return Err(Refusal::WrongCluster),
            Err(refusal) => return Err(refusal),
        };
        if self.cluster != member.cluster {
            return Err(Refusal::WrongCluster);
        }
        let kind = if session.side == Side::Dialled { kind } else { self.kind };
        Ok(Negotiated { protocol, role, kind, params: self.params })
    }
}

struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], Refusal> {
        let (head, tail) = self.0.split_first_chunk().ok_or(Refusal::Malformed)?;
        self.0 = tail;
        Ok(*head)
    }

    fn u16(&mut self) -> Result<u16, Refusal> {
        self.take().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Result<u32, Refusal> {
        self.take().map(u32::from_be_bytes)
    }
}

/// The proof that the node on `side` knows the secret.
fn proof(secret: &[u8; 32], session: &Session, side: Side) -> [u8; 32] {
    let (sender, receiver) =
        if side == session.side { (session.local, session.peer) } else { (session.peer, session.local) };
    let mut hasher = blake3::Hasher::new_keyed(secret);
    hasher.update(b"hayloft greeting proof");
    hasher.update(&session.binding);
    hasher.update(match side {
        Side::Dialled => b"d",
        Side::Accepted => b"a",
    });
    hasher.update(&sender.0);
    hasher.update(&receiver.0);
    *hasher.finalize().as_bytes()
}

/// Encodes the last message of the handshake.
pub fn encode_verdict(verdict: Result<(), Refusal>) -> [u8; VERDICT_LEN] {
    [b'H', b'V', verdict.err().map_or(0, Refusal::number), 0]
}

/// Decodes the peer's verdict. The outer error means that the bytes are malformed.
pub fn decode_verdict(bytes: [u8; VERDICT_LEN]) -> Result<Result<(), Refusal>, Refusal> {
    match bytes {
        [b'H', b'V', 0, _] => Ok(Ok(())),
        [b'H', b'V', code, _] => Ok(Err(Refusal::from_number(code))),
        _ => Err(Refusal::Malformed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn member(secret: u8) -> Member {
        Member::new(RpcSecret::new([secret; 32]), Role::Storage)
    }

    fn sessions() -> (Session, Session) {
        let (a, b) = (NodeId([1; 32]), NodeId([2; 32]));
        let binding = [9; 32];
        (
            Session { side: Side::Dialled, local: a, peer: b, binding },
            Session { side: Side::Accepted, local: b, peer: a, binding },
        )
    }

    fn params() -> Params {
        Params::of(&Limits::default())
    }

    /// The accepting member's verdict on the dialling member's hello.
    fn negotiate(dialling: &Member, accepting: &Member) -> Result<Negotiated, Refusal> {
        let (a, b) = sessions();
        let hello = Hello::new(dialling, &a, Kind::Bulk, params());
        Hello::decode(&hello.encode())?.evaluate(accepting, &b, Kind::Small)
    }

    #[test]
    fn members_agree_on_the_highest_common_protocol() {
        let mut new = member(1);
        new.protocol = (3, 4);
        let mut old = member(1);
        old.protocol = (2, 3);
        let negotiated = negotiate(&new, &old).unwrap();
        assert_eq!((negotiated.protocol, negotiated.kind), (3, Kind::Bulk));
        old.protocol = (1, 2);
        assert_eq!(negotiate(&new, &old), Err(Refusal::WrongProtocol));
        assert_eq!(negotiate(&old, &new), Err(Refusal::WrongProtocol));
    }

    #[test]
    fn another_secret_or_cluster_is_refused() {
        assert_eq!(negotiate(&member(1), &member(2)), Err(Refusal::WrongSecret));
        let other = Member { cluster: ClusterId([7; 16]), ..member(1) };
        assert_eq!(negotiate(&other, &member(1)), Err(Refusal::WrongCluster));
    }

    #[test]
    fn proof_is_bound_to_session_side_and_node_pair() {
        let (a, b) = sessions();
        let hello = Hello::new(&member(1), &a, Kind::Small, params());
        assert!(hello.evaluate(&member(1), &b, Kind::Small).is_ok());
        let replayed = Session { binding: [8; 32], ..b.clone() };
        let reflected = Session { local: a.peer, peer: a.local, ..a.clone() };
        let forwarded = Session { peer: NodeId([3; 32]), ..b };
        for session in [replayed, reflected, forwarded] {
            assert_eq!(hello.evaluate(&member(1), &session, Kind::Small), Err(Refusal::WrongSecret));
        }
    }

    #[test]
    fn the_wire_format_never_changes() {
        let params = Params { max_head: 4 << 20, ..params() };
        let first = Member { protocol: (1, 1), ..member(1) };
        let hello = Hello::new(&first, &sessions().0, Kind::Bulk, params);
        let encoded = format!("{}\n", hex::encode(hello.encode()));
        assert_eq!(encoded, include_str!("../../../../tests/golden/greeting_v1.txt"));
    }

    #[test]
    fn appended_fields_of_a_newer_release_are_ignored() {
        let (a, b) = sessions();
        let mut bytes = Hello::new(&member(1), &a, Kind::Small, params()).encode();
        bytes.extend_from_slice(b"more");
        let length = (MIN_FIELDS_LEN + 4) as u16;
        bytes[8..10].copy_from_slice(&length.to_be_bytes());
        assert_eq!(Hello::missing(&bytes), Ok(0));
        assert!(Hello::decode(&bytes).unwrap().evaluate(&member(1), &b, Kind::Small).is_ok());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            crate::transport::fuzzing::hello(&bytes);
        }

        #[test]
        fn a_corrupt_proof_or_cluster_is_refused(at in 0usize..80, bit in 0u8..8) {
            let (a, b) = sessions();
            let good = Hello::new(&member(1), &a, Kind::Small, params());
            let mut bytes = good.encode();
            bytes[at] ^= 1 << bit;
            if let Ok(hello) = Hello::decode(&bytes) {
                // The proof protects identity and cluster; TLS protects the other fields.
                if hello.proof != good.proof || hello.cluster != good.cluster {
                    prop_assert!(hello.evaluate(&member(1), &b, Kind::Small).is_err());
                }
            }
        }
    }

    #[test]
    fn members_connect_during_secret_rotation_and_the_old_secret_fails_afterwards() {
        let members = |secret: &RpcSecret| Member::new(secret.clone(), Role::Storage);
        let mut steps = vec![RpcSecret::new([1; 32])];
        for _ in 0..3 {
            steps.push(steps[steps.len() - 1].step([2; 32]).0);
        }
        for pair in steps.windows(2) {
            assert!(negotiate(&members(&pair[0]), &members(&pair[1])).is_ok());
            assert!(negotiate(&members(&pair[1]), &members(&pair[0])).is_ok());
        }
        assert_eq!(negotiate(&members(&steps[0]), &members(&steps[3])), Err(Refusal::WrongSecret));
    }
}
