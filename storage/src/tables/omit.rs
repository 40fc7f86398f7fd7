//! Omits tombstones from a page of a listing or range read, and summarizes them by digests, so that the size of a reply does not depend on deleted
//! data.

use bytes::Bytes;
use hayloft_proto_rpc::message::table::{MAX_OMITTED, OmittedRun};

/// The number of tombstones per digest (a run). A gateway can use a page up to the first run on which the replicas differ.
const RUN_LENGTH: usize = 4096;
/// A seek takes about as long as reading this many rows.
const SEEK_COST: usize = 8;

/// The tombstones that one page leaves out.
pub(super) struct Omitter {
    /// The number of rows that may still be skipped.
    budget: usize,
    runs: Vec<OmittedRun>,
    /// The unfinished run: its last sort key, its length and its digest.
    last: Bytes,
    length: usize,
    digest: u128,
}

impl Omitter {
    /// Creates an omitter that may skip up to `omit` rows. Returns `None` if `omit` is 0, which requests every tombstone.
    pub(super) fn new(omit: u32) -> Option<Self> {
        let budget = omit.min(MAX_OMITTED) as usize;
        (budget > 0).then(|| Self { budget, runs: Vec::new(), last: Bytes::new(), length: 0, digest: 0 })
    }

    /// Whether the budget is exhausted, so that the page must end.
    pub(super) fn is_exhausted(&self) -> bool {
        self.budget == 0
    }

    pub(super) fn omit(&mut self, sort_key: Bytes, row_hash: u128) {
        self.budget = self.budget.saturating_sub(1);
        (self.last, self.length, self.digest) =
            (sort_key, self.length + 1, self.digest.wrapping_add(row_hash));
        if self.length == RUN_LENGTH {
            self.end_run();
        }
    }

    pub(super) fn count_seek(&mut self) {
        self.budget = self.budget.saturating_sub(SEEK_COST);
    }

    pub(super) fn finish(mut self) -> Vec<OmittedRun> {
        if self.length > 0 {
            self.end_run();
        }
        self.runs
    }

    fn end_run(&mut self) {
        self.runs.push(OmittedRun { last: self.last.to_vec(), digest: self.digest.to_le_bytes() });
        (self.length, self.digest) = (0, 0);
    }
}
