//! Quorum writes: every node of every write set is called, and the write returns at a quorum.

use super::driver::{Attempt, Driver, Wait};
use super::error::QuorumError;
use super::stragglers::Stragglers;
use crate::cluster::Cluster;
use crate::message::Message;
use crate::message::table::{RowBytes, WriteRows, WriteRowsReply};
use bytes::Bytes;
use hayloft_common::hash::Hash;
use hayloft_common::layout::QuorumState;
use std::sync::Arc;

/// How the caller counts one node's reply to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Counts towards the quorum.
    Accept,
    /// Counts against it.
    Reject,
}

/// Sends `message` (with `body`, unless empty) to every node of the write sets for `placement_hash`, and returns the replies
/// that had arrived when a quorum of each set had accepted. The remaining calls continue in the background.
///
/// If any node returns a conflict error before a quorum is reached, the whole write fails.
///
/// After a rejection, the remaining nodes get only a short time to reply, because the caller can retry with a higher stamp.
///
/// Dropping the future cancels the calls in flight. Nodes that were already called may have stored the write.
pub async fn write<M: Message>(
    cluster: &Arc<Cluster>,
    placement_hash: Hash,
    message: M,
    body: Bytes,
    evaluate: impl Fn(&M::Reply) -> Verdict,
) -> Result<Vec<M::Reply>, QuorumError<M::Reply>> {
    let (replies, mut attempt) =
        run(Driver::for_write(cluster), placement_hash, message, body, evaluate).await?;
    attempt.detach();
    Ok(replies)
}

/// As [`write()`], for rows that clients can see: see [`QuorumError::PartlyRefused`].
pub async fn write_rows(
    cluster: &Arc<Cluster>,
    placement_hash: Hash,
    message: WriteRows,
    evaluate: impl Fn(&WriteRowsReply) -> Verdict,
) -> Result<(), QuorumError<WriteRowsReply>> {
    let driver = Driver::for_visible_rows(cluster);
    run(driver, placement_hash, message, Bytes::new(), evaluate).await?.1.detach();
    Ok(())
}

/// As [`write()`], for a block and its `reference`. `stragglers` limits the memory held by calls that continue after the quorum.
pub async fn write_block<M: Message<Reply = R>, R: Send + 'static>(
    cluster: &Arc<Cluster>,
    placement_hash: Hash,
    message: M,
    body: Bytes,
    stragglers: &Arc<Stragglers>,
    reference: &RowBytes,
) -> Result<(), QuorumError<R>> {
    let bytes = body.len();
    let (_, attempt) =
        run(Driver::for_block(cluster), placement_hash, message, body, |_| Verdict::Accept).await?;
    attempt.detach_within(stragglers, bytes, Some(reference));
    Ok(())
}

/// Returns the accepted replies, and the attempt that got them.
async fn run<M: Message>(
    mut driver: Driver,
    placement_hash: Hash,
    message: M,
    body: Bytes,
    evaluate: impl Fn(&M::Reply) -> Verdict,
) -> Result<(Vec<M::Reply>, Attempt<M::Reply>), QuorumError<M::Reply>> {
    let message = Arc::new(message);
    loop {
        let mut attempt = driver.attempt();
        let mut tracker = attempt.write_tracker(&attempt.write_sets(&placement_hash)?);
        attempt.call_all(tracker.nodes(), &message, &body);
        let (mut accepted, mut rejected) = (Vec::new(), Vec::new());
        while tracker.state() == QuorumState::Pending
            && let Some((node, result)) = attempt.next(Wait::until_deadline_if(rejected.is_empty())).await
        {
            match result {
                Ok(reply) if evaluate(&reply) == Verdict::Accept => {
                    tracker.ok(node);
                    accepted.push(reply);
                }
                Ok(reply) => {
                    tracker.fail(node);
                    rejected.push(reply);
                }
                Err(error) if error.is_conflict() => return Err(attempt.no_quorum(tracker.wanted())),
                Err(_) => _ = tracker.fail(node),
            }
        }
        if tracker.state() == QuorumState::Reached {
            return Ok((accepted, attempt));
        }
        if !attempt.is_obsolete() && !rejected.is_empty() {
            return Err(QuorumError::Rejected { replies: rejected });
        }
        driver.retry(attempt, tracker.wanted()).await?;
    }
}
