//! The signatures that layouts, staged changes and gossip carry (`common/docs/membership.md`, "Signed layouts"). `proto` verifies them.

use crate::id::NodeId;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;

/// An Ed25519 signature.
pub type Signature = ByteArray<64>;

/// A signature and the key that made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Signed {
    pub signer: NodeId,
    pub signature: Signature,
}

/// A layout's signature, if it has one. All values compare equal, so that comparing two layouts ignores which gateway signed them.
#[derive(Clone, Debug, Default, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Endorsement(pub Option<Box<Signed>>);

impl Endorsement {
    pub fn is_none(&self) -> bool {
        self.0.is_none()
    }
}

impl PartialEq for Endorsement {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
