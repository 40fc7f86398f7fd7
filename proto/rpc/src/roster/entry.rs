//! The signed statements of which a roster consists.
//!
//! The roster is the cluster's member list. Its *root key* is derived from the operator's recovery key. A new machine presents an invitation token
//! to a *registrar*, the node that the invitation names, which countersigns its admission.

use super::choice::Choice;
use super::key::{SigningKey, verify};
use crate::message;
use hayloft_common::crypt::KeyState;
use hayloft_common::hash::Hash;
use hayloft_common::id::{ClusterId, NodeId};
use hayloft_common::layout::Role;
use serde::{Deserialize, Serialize, Serializer};
use serde_bytes::ByteBuf;
use std::collections::BTreeSet;

/// The maximum length of a machine's name or zone, in bytes.
pub const MAX_NAME: usize = 63;
/// An admission has the most signatures: the invitation, a node, a gateway and the registrar.
const MAX_SIGNATURES: usize = 4;

/// The cluster that a roster describes. Every signature covers it, so no entry is valid in another cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// The public half of the key that is derived from the recovery key.
    pub root: NodeId,
    pub cluster: ClusterId,
}

/// The public keys of one machine's daemons.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineKeys {
    pub node: Option<NodeId>,
    pub gateway: Option<NodeId>,
}

impl MachineKeys {
    pub fn iter(self) -> impl Iterator<Item = NodeId> {
        self.node.into_iter().chain(self.gateway)
    }
}

/// What a machine is called and what it may do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    pub name: String,
    pub zone: String,
    /// Whether the node stores data. If false, it only acts as a bridge.
    pub storage: bool,
    pub gateway: bool,
    /// Whether to stage a witness role when the machine joins. After that, the layout alone determines the role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
}

impl Grant {
    /// The role that is staged when the machine joins.
    pub fn role(&self, capacity: u64) -> Role {
        Role { zone: self.zone.clone(), capacity, tags: Vec::new(), witness: self.witness }
    }

    /// Names are limited in length, so that a member's credential fits into a handshake.
    pub fn is_valid(&self) -> bool {
        [&self.name, &self.zone]
            .iter()
            .all(|text| (1..=MAX_NAME).contains(&text.len()) && !text.contains(char::is_control))
    }
}

/// Permission for one machine to join.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Invitation {
    /// The public half of the token's key.
    pub key: NodeId,
    pub grant: Grant,
    /// The one node that may confirm the admission. It admits only the first machine, which makes the token single-use.
    pub registrar: NodeId,
    /// The registrar checks the expiry. For a gateway, so does the gateway that confirms it.
    pub expires_ms: u64,
    /// For a gateway, the state of the encryption keys when it was invited. Signing that state here stops a malicious registrar from hiding that
    /// the cluster is encrypted, which would make the gateway accept or write plaintext.
    #[serde(default)]
    pub keys: KeyState,
    /// [`super::Roster::signed_nodes`] at the time of the invitation. The joining machine rejects a roster with fewer nodes. A registrar therefore
    /// cannot hide other nodes, or the fact that signatures are required.
    #[serde(default)]
    pub signed_nodes: Option<usize>,
}

/// Fields are positional, so an empty one may be left out only if all later ones are.
impl Serialize for Invitation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { key, grant, registrar, expires_ms, keys, signed_nodes } = self;
        if signed_nodes.is_some() {
            (key, grant, registrar, expires_ms, keys, signed_nodes).serialize(serializer)
        } else if keys.is_encrypted() {
            (key, grant, registrar, expires_ms, keys).serialize(serializer)
        } else {
            (key, grant, registrar, expires_ms).serialize(serializer)
        }
    }
}

/// The start of a key generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewKey {
    pub state: KeyState,
    /// Identifies the generation's secret.
    pub check: Hash,
    /// The gateways that had been removed. No gateway wraps the key for them, even if it has not heard of their removal.
    pub excluded: BTreeSet<NodeId>,
}

/// Pauses the settings that a removed gateway could have changed, until the operator confirms them. Of several reviews, the one with the highest
/// `serial` applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Review {
    pub serial: u32,
    /// Access keys, admin tokens and anonymous access are paused too.
    pub pauses_clients: bool,
    /// The key generation that authenticates confirmations. The removed gateway does not have it.
    pub generation: hayloft_common::crypt::Generation,
    /// Random, so that nothing can be confirmed in advance.
    pub nonce: Hash,
}

/// What an entry says. Variants may only be appended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Statement {
    /// Makes a machine a member without an invitation. Signed by the root key.
    Add(Grant, MachineKeys),
    /// Invites a machine. Signed by the root key or by a gateway, but only the root key may invite a gateway.
    Invite(Invitation),
    /// Admits an invited machine. Signed by the invitation's key, the machine's keys and the registrar, in this order.
    Admit { invitation: NodeId, keys: MachineKeys },
    /// Revokes members or invitations permanently. Signed by the root key, or by a gateway unless it revokes a gateway.
    Remove {
        keys: Vec<NodeId>,
        /// Entries signed by these keys before their removal, which stay valid. All others are void, which prevents backdating.
        keep: BTreeSet<Hash>,
    },
    /// `rpc_secret` is no longer accepted. Signed by the root key.
    RetireSecret,
    /// Encrypts the cluster, or rotates its keys. Signed by the root key.
    NewKey(NewKey),
    /// The secret identified by `check`, wrapped for each listed gateway. Signed by the root key or by a gateway. Check values are unpredictable, so
    /// a gateway cannot falsely claim to have distributed a future key.
    #[serde(rename = "ShareKey")]
    WrapKey { check: Hash, wrapped_keys: Vec<(NodeId, ByteBuf)> },
    /// All rows are encrypted under the generation with this key check value, so earlier generations are rejected. Signed by the root key or by a
    /// gateway, which cannot know the check of a generation in advance.
    RetireKeys { check: Hash },
    /// From now on, layouts and gossip need signatures, and gateways need [`Statement::Confirm`]. Signed by the root key.
    RequireSignatures {
        /// Confirms the present members.
        admissions: BTreeSet<Hash>,
    },
    /// Makes these `Admit` entries final. Signed by the root key or by a gateway.
    Confirm { admissions: BTreeSet<Hash> },
    /// Starts a review after the removal of a gateway. Signed by the root key.
    Review(Review),
    /// Marks a gateway's key as that of a pool. Signed by the root key. Release 0.4 ignores this, and sees one ordinary gateway.
    Pool {
        gateway: NodeId,
        /// As [`Invitation::keys`].
        keys: KeyState,
    },
    /// Tells the gateways to give a node's role to its successor, and then to remove it. `by` is a node or an invitation. Signed by the root key
    /// or by a gateway. Release 0.4 ignores this.
    Replace { node: NodeId, by: NodeId },
    /// Says which side of a split cluster is the cluster. Signed by the root key. Release 0.5 ignores this.
    Choose(Choice),
}

/// A statement and its signatures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The encoded statement, kept exactly as signed, including any fields that only a later release understands.
    body: ByteBuf,
    signatures: Vec<(NodeId, ByteBuf)>,
}

impl Entry {
    pub fn new(authority: Authority, statement: &Statement, signer: &SigningKey) -> Self {
        let body = ByteBuf::from(message::encode(statement).to_vec());
        Self { body, signatures: Vec::new() }.countersigned(authority, signer)
    }

    pub fn countersigned(mut self, authority: Authority, signer: &SigningKey) -> Self {
        let signature = signer.sign(&self.signed_bytes(authority));
        self.signatures.push((signer.id(), signature.into()));
        self
    }

    /// `None` for a statement of a later release.
    pub fn statement(&self) -> Option<Statement> {
        message::decode("a roster statement", &self.body).ok()
    }

    pub fn signers(&self) -> Vec<NodeId> {
        self.signatures.iter().map(|(key, _)| *key).collect()
    }

    /// The hash of the statement and its signers. Excludes the signatures, because a signer can produce several valid ones.
    pub fn id(&self) -> Hash {
        Hash::of(&message::encode(&(&self.body, self.signers())))
    }

    /// The bytes of the statement, the keys and the signatures.
    pub(super) fn size(&self) -> usize {
        self.body.len()
            + self.signatures.iter().map(|(key, signature)| key.0.len() + signature.len()).sum::<usize>()
    }

    pub(super) fn is_authentic(&self, authority: Authority) -> bool {
        let signed = self.signed_bytes(authority);
        (1..=MAX_SIGNATURES).contains(&self.signatures.len())
            && self.signatures.iter().all(|(key, signature)| verify(*key, &signed, signature))
    }

    fn signed_bytes(&self, authority: Authority) -> Vec<u8> {
        [b"hayloft roster entry", authority.root.as_bytes(), authority.cluster.as_bytes(), &self.body]
            .concat()
    }
}
