//! The last complete comparison with each peer, from which the node derives up to when it is a complete copy.

use hayloft_common::id::NodeId;
use hayloft_proto_rpc::message::completeness::Completeness;
use std::collections::BTreeMap;
use std::time::Duration;

/// A round of anti-entropy that covered every common partition. The node has merged all rows that the peer had when it began.
#[derive(Clone, Debug)]
pub(crate) struct Comparison {
    pub(crate) epoch: u64,
    pub(crate) began_ms: u64,
    pub(crate) ended_ms: u64,
    /// The peer's record after the round. `None` if it could not be read.
    pub(crate) peer: Option<Completeness>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Comparisons {
    pub(crate) by_peer: BTreeMap<NodeId, Comparison>,
    /// When to evaluate them next, on the monotonic clock. `None` if they have been evaluated.
    pub(crate) due: Option<Duration>,
}
