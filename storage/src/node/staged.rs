//! Tracks in memory the undecided staged rows, which `tables::staged` stores durably.
//!
//! A *staged row* is an object's row that was saved in the redo record of the object's only block, before being applied to the tables. After a
//! crash, such a row is *undecided* until recovery has applied or discarded it.
//!
//! Rows are added only while the node serves no partition, so no conflicting row can appear after a request has checked for conflicts.

use bytes::Bytes;
use hayloft_common::layout::Partition;
use hayloft_common::schema::ObjectRow;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// An object's row that this node may have acknowledged, but has not applied.
pub(crate) struct StagedRow {
    /// The key of its entry in the metadata engine.
    pub(crate) entry: Bytes,
    pub(crate) partition: Partition,
    pub(crate) row: ObjectRow,
    /// Whether the write includes feed events. True only for records written by release 0.3.
    pub(crate) has_events: bool,
}

/// The undecided rows of a node.
#[derive(Default)]
pub struct StagedRows {
    rows: RwLock<BTreeMap<Partition, BTreeMap<Bytes, Arc<StagedRow>>>>,
    decided: Notify,
}

impl StagedRows {
    pub fn is_empty(&self) -> bool {
        self.rows.read().is_empty()
    }

    pub(crate) fn has_partition(&self, partition: Partition) -> bool {
        self.rows.read().contains_key(&partition)
    }

    /// The rows that `predicate` accepts, in the order of their entries.
    pub(crate) fn matching(&self, predicate: impl Fn(&StagedRow) -> bool) -> Vec<Arc<StagedRow>> {
        self.rows.read().values().flat_map(BTreeMap::values).filter(|row| predicate(row)).cloned().collect()
    }

    pub(crate) fn insert(&self, row: StagedRow) {
        self.rows.write().entry(row.partition).or_default().insert(row.entry.clone(), Arc::new(row));
    }

    /// Removes a decided row. The deletion of its entry must already be durable.
    pub(crate) fn remove(&self, row: &StagedRow) {
        let mut rows = self.rows.write();
        let Some(partition_rows) = rows.get_mut(&row.partition) else { return };
        partition_rows.remove(&row.entry);
        if partition_rows.is_empty() {
            rows.remove(&row.partition);
            self.decided.notify_one();
        }
    }

    /// Waits until the last row of some partition is decided. Only one task may wait at a time.
    pub(crate) async fn partition_decided(&self) {
        self.decided.notified().await;
    }
}
