//! JSON of GetRoster, ImportRoster, CreateInvitation and RemoveMachine, the admin endpoints (*extensions*) that manage the roster: the signed list
//! of the cluster's machines.
//!
//! The recovery key never reaches a gateway. A change that needs it is checked with `dryRun`, signed by the caller, and sent as
//! an encoded roster.

use super::{EncryptionState, ReviewInfo};
use hayloft_common::id::{ClusterId, NodeId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response of GetRoster. It contains no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RosterInfo {
    /// The encoded roster in standard base 64; `null` in a cluster that has only `rpc_secret`.
    pub roster: Option<String>,
    #[schemars(with = "String")]
    pub cluster_id: ClusterId,
    /// Whether `rpc_secret` is no longer accepted. Machines can be invited only then.
    pub secret_retired: bool,
    /// Whether members accept only layouts that a gateway has signed. Absent if the gateway is too old to sign them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requires_signatures: Option<bool>,
    /// Why signatures cannot be required yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub signature_obstacles: Vec<String>,
    /// The key of the gateway that answers.
    pub gateway_id: NodeId,
    /// In order of name. A removed machine is listed for as long as it has a role in the layout.
    pub machines: Vec<Machine>,
    /// Invitations that are neither used nor cancelled, in order of name.
    pub invitations: Vec<OpenInvitation>,
    /// The node that a new invitation would name; `null` if no connected node has an address.
    pub registrar: Option<RegistrarInfo>,
    /// The known nodes and running gateways that are not in the roster. Retiring the secret would cut them off.
    pub using_secret: Vec<SecretUser>,
    /// A secret from which the servers in `HAYLOFT_MEMBERS` derive their join tokens. Only with `showMemberSalt`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member_salt: Option<String>,
}

/// A machine in the roster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Machine {
    pub name: String,
    pub zone: String,
    /// The key of its storage node or bridge.
    pub node: Option<NodeId>,
    /// The key of its gateway.
    pub gateway: Option<NodeId>,
    /// No other gateway has confirmed the admission of its gateway, which therefore has no keys and no rights.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pending: bool,
    /// The machine's node only bridges connections, and can have no role in the layout.
    pub bridge_only: bool,
    /// The machine's node is a witness in the layout, or is staged as one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    pub removed: bool,
    /// Whether all its daemons are known to be running.
    pub is_up: bool,
    /// Only for a gateway pool: the number of its running gateways.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool_size: Option<usize>,
}

/// An invitation that no machine has used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct OpenInvitation {
    /// The public half of the token's key.
    pub id: NodeId,
    pub name: String,
    pub zone: String,
    pub gateway: bool,
    pub bridge_only: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    pub expires: String,
    pub expired: bool,
}

/// The storage node that an invited machine contacts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RegistrarInfo {
    pub id: NodeId,
    pub name: String,
    /// `host:port`, the best first.
    pub addresses: Vec<String>,
}

/// A daemon that connects with `rpc_secret`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SecretUser {
    pub id: NodeId,
    pub hostname: String,
    pub is_gateway: bool,
}

/// Request of ImportRoster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImportRoster {
    /// An encoded roster, or a part of one, in standard base 64. It is merged into the cluster's.
    pub roster: String,
}

/// Response of ImportRoster: which storage nodes have saved the roster. The others get it by gossip when they return.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RosterDelivery {
    pub confirmed: Vec<NodeId>,
    pub unconfirmed: Vec<UnconfirmedNode>,
}

/// A storage node that has not confirmed a change of the roster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnconfirmedNode {
    pub id: NodeId,
    pub name: String,
    pub error: String,
}

/// Request of CreateInvitation. It cancels earlier unused invitations of the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CreateInvitation {
    /// Up to 63 letters, digits, hyphens, underscores and dots; it starts with a letter or digit.
    pub name: String,
    /// The default is the name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The machine only bridges connections, and stores no data.
    #[serde(default)]
    pub bridge_only: bool,
    /// The machine joins as the witness of two sites: it holds all metadata, and blocks only while a site is down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The machine may run a gateway. Only the recovery key can sign that, so it is accepted only with `dryRun`.
    #[serde(default)]
    pub gateway: bool,
    /// The default is one day, and the maximum 30 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_in_secs: Option<u64>,
    /// Up to four `host:port` at which the machine reaches the registrar, instead of those that the registrar announces.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// The machine replaces the one of this name. Once it has joined, it gets that one's role, and that one is removed after the refill.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// Check the request and describe the invitation, without creating it.
    #[serde(default)]
    pub dry_run: bool,
}

/// Response of CreateInvitation.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CreatedInvitation {
    /// The nodes that the machine replaces.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced_nodes: Vec<NodeId>,
    /// As in GetRoster; `null` in a dry run.
    pub id: Option<NodeId>,
    /// The secret for `hayloft join`. It is returned only here; `null` in a dry run.
    pub token: Option<String>,
    pub name: String,
    pub zone: String,
    pub gateway: bool,
    pub bridge_only: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    pub expires: String,
    pub registrar: RegistrarInfo,
    /// The earlier invitations of this name, which it cancels.
    pub replaces: Vec<NodeId>,
    /// The invitation grants a gateway, or cancels one that does.
    pub needs_recovery_key: bool,
    /// The encryption state, which determines what the host of a storage node can read.
    #[serde(default)]
    pub encryption: EncryptionState,
    /// For example, that the registrar has only a private address.
    pub warnings: Vec<String>,
}

impl std::fmt::Debug for CreatedInvitation {
    /// Omits the token.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CreatedInvitation").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Request of RemoveMachine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RemoveMachine {
    /// The name of a machine or an unused invitation, or at least 8 digits of one of its keys.
    pub name: String,
    /// Remove the machine despite `risks`. Otherwise a risky removal fails with 409 `RemovalUnsafe`.
    #[serde(default)]
    pub force: bool,
    /// Describe the removal and its risks, without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// If `needsRecoveryKey`: a roster in standard base 64 in which the recovery key has revoked `keys`. If one of them is a gateway's, it
    /// must also start a review and, in an encrypted cluster, rotate the keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roster: Option<String>,
}

/// Response of RemoveMachine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RemovedMachine {
    pub name: String,
    /// It is an invitation, which is cancelled.
    pub is_invitation: bool,
    /// The keys that this call revokes; none if the removal is repeated.
    pub keys: Vec<NodeId>,
    /// A revoked key belongs to a gateway or a gateway invitation, or the responding gateway is not in the roster.
    pub needs_recovery_key: bool,
    /// The risks of removing the machine now, each with a safer alternative.
    pub risks: Vec<String>,
    /// A possible loss that an earlier command has confirmed, so that it needs no `force`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The state before the removal.
    #[serde(default)]
    pub encryption: EncryptionState,
    /// The key generation that the removal started, if it rotated the keys.
    #[serde(default)]
    pub new_generation: Option<u16>,
    /// Empty in a dry run.
    pub delivery: RosterDelivery,
    /// Too few nodes have confirmed: none at all, or a removed gateway can still form a quorum. Repeat the call when more are up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_incomplete: bool,
    /// For a machine with a gateway and a caller with the scope `*`: the response of GetReview, unless it cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub review: Option<ReviewInfo>,
    /// The steps that complete the removal, in order.
    pub next_steps: Vec<NextStep>,
    /// The one of `risks` that `force` does not override, such as that a gateway never removes itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
}

/// A follow-up action for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NextStep {
    /// The action and its reason, in a sentence or two.
    pub text: String,
    /// Command lines, in order; there may be none.
    pub commands: Vec<String>,
}

/// A connection that is not dialled directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BridgedRoute {
    /// A storage node; `null` for the gateway that answers.
    pub from: Option<NodeId>,
    pub to: NodeId,
    /// The bridge. If it is `from`, then `to` opens the connection on request, and no third node is involved.
    pub via: NodeId,
    /// The traffic passes straight through both routers (hole punching). The bridge is only needed to open the connection again.
    #[serde(default)]
    pub punched: bool,
}
