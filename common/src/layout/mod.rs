//! Data placement: node roles, the assignment of partitions to nodes, layout changes and quorums (`common/docs/design.md`, "Layout").
//!
//! Pure: no I/O, no clock, no randomness. A node that stores a [`LayoutRegister`] makes it durable before
//! replying. An RPC client gets the replica sets from [`ActiveLayout`] and counts replies with a [`Tracker`].

mod active;
mod assignment;
mod compute;
mod error;
mod explain;
mod flow;
mod forced;
mod holdings;
mod loss;
mod partition;
mod place;
mod progress;
mod proposer;
mod quorum;
mod register;
mod role;
mod shapes;
mod share;
mod share_rules;
mod signature;
mod solve;
mod space;
mod staged;

pub use active::{ActiveLayout, MAX_QUEUED, Phase};
pub use assignment::Layout;
pub use compute::compute;
pub use error::{InvalidLayout, LayoutError, LookupError};
pub use explain::{Explanation, NodeStatistics, Statistics, ZoneStatistics};
pub use forced::{forced_epoch, is_forced_since};
pub use holdings::{Holdings, NotSynced, PartitionState};
pub use loss::{Loss, SurvivingData};
pub use partition::{Partition, partition_bits_for, partition_of, partition_of_key};
pub use progress::{Acks, Progress, Wait, WaitReason, may_advance, may_drop, risk, waits_for};
pub use proposer::{Acceptors, Proposer, Step, acceptors};
pub use quorum::{ConsistencyMode, QuorumState, Tracker, read_quorum, write_quorum};
pub use register::{AcceptReply, Ballot, LayoutRegister, LearnError, PrepareReply};
pub use role::{Parameters, Role, ZoneRedundancy};
pub use share::Share;
pub use signature::{Endorsement, Signature, Signed};
pub use staged::{Change, StagedChanges};
