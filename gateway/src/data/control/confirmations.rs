//! The items of a review, and the record of those that the operator has confirmed.

use hayloft_common::hash::Hash;
use hayloft_common::id::{BucketId, NodeId};
use hayloft_proto::roster::Review;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Something that the operator confirms. Part of the stored format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Item {
    Target(String),
    Origin(BucketId),
    Lifecycle(BucketId),
    /// A bucket's policy, ACLs and website.
    Access(BucketId),
    Key(String),
    Token(String),
    Machine(NodeId),
}

/// The stored progress of a review.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Confirmations {
    pub(super) proof: Hash,
    pub(super) items: BTreeSet<Item>,
    pub(super) is_finished: bool,
}

impl Confirmations {
    pub(crate) fn covers(&self, item: &Item) -> bool {
        self.is_finished || self.items.contains(item)
    }
}

#[derive(Default)]
pub(super) struct ReviewState {
    /// A confirmation is never withdrawn, so this does not expire.
    pub(super) cached: parking_lot::Mutex<Option<(Review, Arc<Confirmations>)>>,
    /// Held while this gateway changes the record.
    pub(super) changes: tokio::sync::Mutex<()>,
}
