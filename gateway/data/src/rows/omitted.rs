//! Merges the replies to a range read in which nodes omitted their tombstones and sent only digests of them, to save bandwidth.
//!
//! A tombstone matters to a plain read only if another replica has a live row with the same key. Such pages can therefore be merged up
//! to the first live row that some reply lacks. A monotonic read must also know that the tombstones are on a write quorum, which
//! equal digests show. From the first disagreement on, the range has to be read again with its tombstones.
//!
//! A node that ignores the request sends its tombstones, so its reply needs no special treatment.

use super::read::{Consistency, MergedRow};
use crate::store::Replies;
use hayloft_common::schema::Row;
use hayloft_proto::message::table::OmittedRun;
use std::collections::BTreeMap;

/// How much one read asks of each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadSize {
    /// The maximum number of entries in the reply.
    pub(crate) limit: usize,
    /// The maximum number of tombstones that the node may omit.
    pub(crate) omit: u32,
}

/// The rows of a quorum's replies, merged. They are complete below `next`.
pub(crate) struct MergedRange<R> {
    pub(crate) rows: BTreeMap<Vec<u8>, MergedRow<R>>,
    /// `None` at the end of the range.
    pub(crate) next: Option<Vec<u8>>,
    /// Whether a disagreement ended the page early, possibly at its start.
    pub(crate) is_truncated: bool,
}

impl<R: Row> MergedRange<R> {
    /// Ends the page, which began at `from`, where omitted tombstones could first change the result.
    pub(crate) fn truncate_at_disagreement<T>(
        &mut self,
        consistency: Consistency,
        from: &[u8],
        replies: &Replies<T>,
        omitted: impl Fn(&T) -> &[OmittedRun],
    ) {
        let runs: Vec<&[OmittedRun]> = replies.all.iter().map(omitted).collect();
        if runs.iter().all(|runs| runs.is_empty()) {
            return;
        }
        let first_missing =
            self.rows.iter().find(|(_, merged)| merged.row.is_live() && !merged.is_in_all(runs.len()));
        let unconfirmed = match consistency {
            Consistency::Plain => None,
            Consistency::Monotonic if replies.from_write_quorum => first_difference(&runs),
            Consistency::Monotonic => Some(Vec::new()),
        };
        let first = first_missing.map(|(at, _)| at.clone()).into_iter().chain(unconfirmed).min();
        if let Some(end) = first.filter(|end| self.next.as_ref().is_none_or(|next| end < next)) {
            self.end_at(end.max(from.to_vec()));
            self.is_truncated = true;
        }
    }

    pub(crate) fn end_at(&mut self, next: Vec<u8>) {
        self.rows.split_off(&next);
        self.next = Some(next);
    }
}

/// The sort key below which all replies have omitted the same tombstones. `None` if they agree throughout.
fn first_difference(replies: &[&[OmittedRun]]) -> Option<Vec<u8>> {
    let (first, others) = replies.split_first()?;
    if others.iter().all(|runs| runs == first) {
        return None;
    }
    let common =
        first.iter().enumerate().take_while(|(i, run)| others.iter().all(|runs| runs.get(*i) == Some(run)));
    Some(common.last().map_or_else(Vec::new, |(_, run)| [&run.last[..], &[0]].concat()))
}
