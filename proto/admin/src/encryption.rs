//! JSON of GetEncryption (*extension*). Keys are changed through ImportRoster.

use super::NextStep;
use hayloft_common::crypt::{KeyState, PLAINTEXT};
use hayloft_common::id::NodeId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Whether gateways encrypt what they store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum EncryptionState {
    /// Storage nodes hold plaintext.
    #[default]
    Off,
    /// New data is encrypted, but plaintext remains.
    Converting,
    /// Everything is encrypted under the newest key generation.
    On,
    /// Everything is encrypted, and earlier key generations are still accepted.
    Rotating,
}

impl EncryptionState {
    /// Whether a conversion or a rotation is unfinished.
    pub fn is_changing(self) -> bool {
        matches!(self, Self::Converting | Self::Rotating)
    }

    /// Whether storage nodes may hold plaintext.
    pub fn has_plaintext(self) -> bool {
        matches!(self, Self::Off | Self::Converting)
    }
}

/// The key state does not show whether plaintext blocks remain. A gateway keeps reporting `Converting` until all are encrypted.
impl From<KeyState> for EncryptionState {
    fn from(keys: KeyState) -> Self {
        if !keys.is_encrypted() {
            Self::Off
        } else if keys.oldest == PLAINTEXT {
            Self::Converting
        } else if keys.is_changing() {
            Self::Rotating
        } else {
            Self::On
        }
    }
}

/// The encryption status, as seen by the responding gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EncryptionStatus {
    pub state: EncryptionState,
    /// The key generation under which data is written; 0 is plaintext.
    pub generation: u16,
    /// The oldest accepted key generation. It is below `generation` until all metadata is re-encrypted.
    pub oldest_generation: u16,
    /// False while this gateway waits for the keys of an encrypted cluster, and serves no data.
    pub has_keys: bool,
    /// `null` unless a conversion or a rotation is unfinished.
    pub progress: Option<EncryptionProgress>,
}

/// The progress of a conversion or a rotation, in its present stage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EncryptionProgress {
    pub stage: EncryptionStage,
    /// Rows or object versions, depending on the stage.
    pub done: u64,
    pub done_bytes: u64,
    /// An estimate; `null` until the nodes have counted.
    pub remaining: Option<u64>,
    pub remaining_bytes: Option<u64>,
    /// What the stage is waiting for, each as a noun phrase.
    pub waiting_for: Vec<String>,
    /// The conversion cannot finish until an operator acts.
    pub is_blocked: bool,
    /// Why the last attempt failed. It is retried.
    pub error: Option<String>,
}

/// What is being encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum EncryptionStage {
    /// Metadata, with small objects and K2V items.
    Rows,
    /// The data of objects from before the conversion. A rotation rewrites none.
    Blocks,
}

/// Response of GetEncryption. It contains no secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct EncryptionInfo {
    #[serde(flatten)]
    pub status: EncryptionStatus,
    /// The machines whose gateways wait for the newest key.
    pub gateways_without_key: Vec<String>,
    /// The removed machines whose gateways may hold the newest key.
    pub removed_gateways_with_key: Vec<String>,
    /// The storage nodes whose rows this gateway has rejected since it started, the earliest first.
    pub rejections: Vec<RejectedRows>,
    /// The rows and object versions that the last round could not encrypt, because they are forged or damaged.
    pub skipped: u64,
    /// The first few skipped entries, each with the reason.
    pub skipped_examples: Vec<String>,
    /// Warnings, each with a recommended action. GetClusterHealth also reports them.
    pub warnings: Vec<String>,
    /// What must be done before the cluster can be encrypted, in order.
    pub prerequisites: Vec<NextStep>,
}

/// The rows of one storage node that failed authentication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RejectedRows {
    pub node: NodeId,
    pub name: String,
    /// The number of rejections, including repeated rejections of the same row.
    pub count: u64,
    /// Why the last row was rejected.
    pub cause: RejectionCause,
    /// Names the last row, and says why it was rejected.
    pub last_row: String,
    pub last_secs_ago: u64,
    /// The last rejection was less than an hour ago.
    pub is_recent: bool,
}

/// Why a row was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RejectionCause {
    /// The row was altered, fabricated, or sent in place of another row.
    Forged,
    /// The row is plaintext: fabricated, or restored from before the cluster was encrypted.
    Unauthenticated,
    /// The row names a retired key generation, as does a row that was restored from before a rotation.
    Retired,
}
