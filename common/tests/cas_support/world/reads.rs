//! The quorum reads of the model.

use super::super::history::Outcome;
use super::super::parts::{Body, Broken, Row, Run};
use super::{World, majority};
use hayloft_common::cas::{Evidence, Proof};

impl World {
    pub(super) fn begin_read(&mut self, i: usize) {
        (self.ops[i].epoch, self.ops[i].run) = (self.epoch, Run::Reading(Vec::new()));
        self.send(i, self.layout.read_set(self.epoch).to_vec(), &Body::Read);
    }

    /// Counts a reply. With those of a read quorum, the read returns a row that they prove to be decided, or continues as a proposer.
    pub(super) fn on_read_reply(&mut self, i: usize, reply: (usize, Option<Row>, Evidence)) {
        let op = &mut self.ops[i];
        let Run::Reading(replies) = &mut op.run else { return };
        replies.retain(|(node, ..)| *node != reply.0);
        replies.push(reply);
        let size = self.layout.read_set(op.epoch).len();
        if replies.len() < size.div_ceil(2) {
            return;
        }
        let mut proof = Proof::default();
        let rows = || replies.iter().filter_map(|(_, row, evidence)| Some(((*row)?, *evidence)));
        for (row, evidence) in rows() {
            proof.add(row.stamp, evidence.with_if(Evidence::DIRECT, self.broken == Broken::ReadTrustsCopies));
        }
        let newest = rows().map(|(row, _)| row).max_by_key(|row| row.stamp);
        let are_write_quorum = replies.len() >= majority(size) && self.layout.write_sets(op.epoch).len() == 1;
        if newest.is_none()
            || proof.is_decided(replies.len(), are_write_quorum)
            || self.broken == Broken::ReadUndecided
        {
            self.end(i, Outcome::Failed(newest.and_then(|row| row.value)));
        } else {
            op.run = Run::Paused;
        }
    }

    /// Asserts that no read quorum misses an acknowledged write.
    pub(crate) fn check_reads(&self) {
        let set = self.layout.read_set(self.epoch);
        if set.iter().any(|n| self.replicas[*n].epoch != self.epoch) {
            return;
        }
        let behind = set.iter().filter(|n| self.replicas[**n].row_stamp().stamp() < self.acked).count();
        let quorum = set.len().div_ceil(2);
        assert!(behind < quorum, "a read quorum misses an acknowledged write: {self:#?}");
    }
}
