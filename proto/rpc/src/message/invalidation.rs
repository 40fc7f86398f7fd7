//! Cache invalidation: a gateway asks a node what has changed since it last asked (`common/docs/design.md`, "Invalidation").

use super::message;
use hayloft_common::schema::TableId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The longest that a node holds an [`AwaitInvalidations`].
pub const MAX_WAIT: Duration = Duration::from_secs(50);
/// The tables whose rows gateways cache.
pub const CONTROL_TABLES: [TableId; 4] = [TableId::Key, TableId::Bucket, TableId::Alias, TableId::Settings];

/// Something that can change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Topic {
    /// One of [`CONTROL_TABLES`] for one row, [`TableId::Feed`] for the feed of an index shard, or [`TableId::Object`] for the objects,
    /// uploads and counters of an index shard.
    pub table: TableId,
    /// The row's sort key, or the shard's partition key.
    #[serde(with = "serde_bytes")]
    pub key: Vec<u8>,
}

impl Topic {
    /// Whether a change ends a wait. Changes of objects are too frequent for that, and travel with the next reply.
    pub fn is_urgent(&self) -> bool {
        self.table != TableId::Object
    }
}

/// A position in the log of one process of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    pub log: u64,
    pub position: u64,
}

/// Waits for an urgent change after a position. The node refuses a caller with another layout epoch, also at the end of the wait. Nodes
/// before 0.6 do not support this message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitInvalidations {
    pub after: Option<LogPosition>,
    pub wait_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invalidations {
    pub end: LogPosition,
    /// What has changed, each with the position of its last change. `None` if the log does not reach back to the caller's position.
    pub changes: Option<Vec<(u64, Topic)>>,
    /// The reply has every change that the node acknowledged until this long after it received the request.
    pub waited_ms: u64,
    /// The node would answer a read of each control table that it holds.
    pub serves_control: bool,
}

message!(AwaitInvalidations => Invalidations, 244, Small, epoch: false, from: Gateways);

/// The position at which each topic last changed. When it is full, it forgets the oldest.
#[derive(Debug)]
pub struct InvalidationLog {
    by_topic: BTreeMap<Topic, u64>,
    by_position: BTreeMap<u64, Topic>,
    position: u64,
    /// Changes up to this position may be forgotten.
    forgotten: u64,
    capacity: usize,
}

impl InvalidationLog {
    pub fn new(capacity: usize) -> Self {
        Self { by_topic: BTreeMap::new(), by_position: BTreeMap::new(), position: 0, forgotten: 0, capacity }
    }

    pub fn position(&self) -> u64 {
        self.position
    }

    /// Takes a new position, which orders something other than a change.
    pub fn advance(&mut self) -> u64 {
        self.position += 1;
        self.position
    }

    pub fn record(&mut self, topic: Topic) {
        let position = self.advance();
        if let Some(before) = self.by_topic.insert(topic.clone(), position) {
            self.by_position.remove(&before);
        }
        self.by_position.insert(position, topic);
        if self.by_position.len() > self.capacity
            && let Some((oldest, topic)) = self.by_position.pop_first()
        {
            self.by_topic.remove(&topic);
            self.forgotten = oldest;
        }
    }

    /// Whether `topic` may have changed after `position`.
    pub fn has_changed(&self, topic: &Topic, position: u64) -> bool {
        *self.by_topic.get(topic).unwrap_or(&self.forgotten) > position
    }

    /// The changes after `position`, in order. `None` if some may be forgotten.
    pub fn after(&self, position: u64) -> Option<impl Iterator<Item = (u64, &Topic)>> {
        let is_known = (self.forgotten..=self.position).contains(&position);
        is_known.then(|| self.by_position.range(position + 1..).map(|(position, topic)| (*position, topic)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn no_change_is_missed_and_none_is_invented_while_the_log_has_space(
            keys in prop::collection::vec(0..8_u8, 0..40),
            capacity in 1..10_usize,
        ) {
            let topic = |key: &u8| Topic { table: TableId::Key, key: vec![*key] };
            let mut log = InvalidationLog::new(capacity);
            for key in &keys {
                log.record(topic(key));
            }
            for seen in 0..=keys.len() {
                let changed: BTreeSet<Topic> = keys[seen..].iter().map(topic).collect();
                prop_assert!(changed.iter().all(|topic| log.has_changed(topic, seen as u64)));
                match log.after(seen as u64) {
                    Some(listed) => prop_assert_eq!(listed.map(|(_, topic)| topic.clone()).collect::<BTreeSet<_>>(), changed),
                    None => prop_assert!(changed.len() > capacity),
                }
            }
            prop_assert!(log.after(u64::MAX).is_none());
        }
    }
}
