//! Direct access to the object rows of single replicas, for scripted races.

use super::Replicas;
use hayloft_common::cas::{Prepared, Wanted};
use hayloft_common::schema::{ObjectRow, Row as _, TableId};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::cas::PrepareRow;
use hayloft_proto::message::table::ReadRow;

impl Replicas {
    pub fn object_rows(&self, replica: usize) -> Vec<ObjectRow> {
        self.state.lock().replicas[replica].rows()
    }

    /// Delivers another writer's prepare for `row` to one replica.
    pub fn promise(&self, replica: usize, row: &ObjectRow, ballot: Stamp) {
        let row =
            ReadRow { table: TableId::Object, partition_key: row.partition_key(), sort_key: row.sort_key() };
        let request = PrepareRow { row, ballot, wanted: Wanted::Anything };
        let answer = self.state.lock().replicas[replica].prepare(&request);
        assert!(matches!(answer.reply, Prepared::Promised { .. }), "{:?}", answer.reply);
    }

    /// Garbage collects a tombstone that all replicas hold.
    pub fn collect_tombstone(&self, row: &ObjectRow) {
        for replica in &self.state.lock().replicas {
            replica.collect_tombstone(row);
        }
    }
}
