//! Leaderless conditional writes (compare-and-set). Each row is a Paxos register on the same replicas and quorums as plain writes.
//!
//! This module holds the rules only and does no I/O and reads no clock. The caller must make an [`Acceptor`] durable before it replies.
//!
//! ```text
//! prepare(b) to all replicas ─► a write quorum of each replica set promises b and returns its rows; their merge is e
//!   resolve earlier attempts ─► evaluate the condition on e
//!     holds:  accept(b, new row stamped b)    ─► a write quorum of each set accepts: committed
//!     fails:  e is settled on a write quorum  ─► report the failure; otherwise accept(b, e stamped b) first
//! ```
//!
//! An *attempt* is one pass through these phases, with one ballot. The ballot is also the stamp of the row that the attempt writes, so
//! last-writer-wins merging and Paxos order rows identically. A *plain write* has no condition and no prepare phase, but must respect
//! promises ([`Acceptor::admits`]). The guarantees and their proof are in `common/docs/conditional-writes.md`.

mod acceptor;
mod evidence;
mod lineage;
mod proposer;
mod row;
mod row_stamp;
mod token;
mod unacked;

pub use acceptor::{AcceptReply, Acceptor, Forget, Prepared};
pub use evidence::{Evidence, Proof};
pub use lineage::{AttemptOutcome, Lineage, MAX_STEPS, Step};
pub use proposer::{Accept, Answer, Condition, End, Next, Proposer, Stamped};
pub use row::{CasRow, Wanted};
pub use row_stamp::RowStamp;
pub use token::IdempotencyToken;
pub use unacked::{ReplicaSets, UnackedWrite};

use crate::schema::TableId;
use crate::stamp::Stamp;

/// Whether rows of this table can be written conditionally. If so, plain writes to them are checked against promises.
pub fn supports_cas(table: TableId) -> bool {
    matches!(table, TableId::Object | TableId::Alias)
}

/// Turns a clock stamp into a ballot by making its writer number odd, so that a row's stamp shows that it was written conditionally.
pub fn ballot(stamp: Stamp) -> Stamp {
    Stamp { writer: stamp.writer | 1, ..stamp }
}

/// Whether a row with this stamp was written conditionally ([`ballot`]). Plain writes have even writer numbers.
///
/// A release without conditional writes may have stored any writer number. Such a false positive is safe: at worst, it makes the outcome
/// of an attempt unknown.
pub fn is_ballot(stamp: Stamp) -> bool {
    stamp.writer & 1 == 1
}
