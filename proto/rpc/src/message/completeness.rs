//! Up to when a storage node was a complete copy, and which writes an operator has given up (`common/docs/data-safety.md`, "Stated losses").
//!
//! Times are milliseconds since the Unix epoch, on the clock of the node that they describe.

use super::message;
use hayloft_common::config::size::human_duration;
use hayloft_common::date::write_iso;
use hayloft_common::id::NodeId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The most losses that a node remembers.
pub const MAX_LOSSES: usize = 32;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Completeness {
    /// The node has the rows and blocks of every write to its partitions that the cluster acknowledged before this time.
    pub complete_ms: Option<u64>,
    /// The node waits with restored metadata, which has every write that the node acknowledged.
    pub is_restored_whole: bool,
    /// When the node last gave up rows of its own, by a refill or by an operator's decision.
    pub discarded_ms: Option<u64>,
    /// The node's own losses, and those that it has learned from its peers.
    pub losses: Vec<StatedLoss>,
}

/// A decision to continue with a node that may lack acknowledged writes. `node` and `decided_ms` identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatedLoss {
    pub node: NodeId,
    pub decided_ms: u64,
    pub cause: LossCause,
    /// The version of the layout that served reads before the decision.
    pub layout_version: u64,
    /// The node's [`Completeness::complete_ms`] before the decision.
    pub complete_ms: Option<u64>,
    /// The number of partitions that no remaining node had. All their data is lost, whatever its age.
    pub lost_partitions: u64,
    /// The node has since pulled every write that it may have lacked from other replicas.
    pub is_recovered: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LossCause {
    /// `hayloft recover --last-survivor` or `hayloft storage force-new-cluster`.
    ForcedLayout,
    /// `hayloft meta trust`.
    TrustedMetadata,
    /// `hayloft recover` restored all nodes of the cluster from their metadata mirrors.
    RestoredMachine,
}

impl StatedLoss {
    pub fn is_same_decision(&self, other: &Self) -> bool {
        (self.node, self.decided_ms) == (other.node, other.decided_ms)
    }
}

/// States a node's [`Completeness::complete_ms`] in the preview of a command that relies on that node.
pub fn preview_line(complete_ms: Option<u64>, now_ms: u64) -> String {
    let Some(complete_ms) = complete_ms else {
        return "It is unknown up to when this node was a complete copy, because it has not caught up with the others since it was added, \
                damaged or upgraded. Objects of any age can be missing."
            .to_owned();
    };
    format!(
        "This node was a complete copy up to {} ({} ago). Objects written after that can be missing, and objects deleted after that can \
         return.",
        write_iso(complete_ms),
        human_duration(Duration::from_millis(now_ms.saturating_sub(complete_ms)))
    )
}

/// Asks a peer for its [`Completeness`]. Nodes up to 0.5 do not support this message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadCompleteness {}

// The epoch check keeps the losses of a forced layout from the nodes that it abandoned.
message!(ReadCompleteness => Completeness, 74, Small, epoch: true, from: Layout);
