//! The state of the security review that follows a gateway's removal (see `review`): the credentials and settings that the gateway
//! could have tampered with, and which of them the operator has confirmed as legitimate.

use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, NodeId};
use hayloft_proto::roster::Review;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A credential, setting or cluster member that the operator must confirm. Part of the stored format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Item {
    Target(String),
    Origin(BucketId),
    Lifecycle(BucketId),
    /// A bucket's policy, ACLs and website.
    Access(BucketId),
    Key(String),
    Token(String),
    Machine(NodeId),
    Trust(BucketId),
}

/// The stored progress of a review.
#[derive(Clone, Serialize, Deserialize)]
pub struct Confirmations {
    pub(super) proof: Hash,
    pub(super) items: BTreeSet<Item>,
    pub(super) is_finished: bool,
}

impl Confirmations {
    pub fn covers(&self, item: &Item) -> bool {
        self.is_finished || self.items.contains(item)
    }
}

#[derive(Default)]
pub(super) struct ReviewState {
    /// The confirmations last read. They need no expiry, because a confirmation is never withdrawn.
    pub(super) cached: parking_lot::Mutex<Option<(Review, Arc<Confirmations>)>>,
    /// Serializes this gateway's changes to the stored confirmations.
    pub(super) changes: tokio::sync::Mutex<()>,
}
