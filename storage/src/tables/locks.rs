//! Object lock enforcement: whatever a gateway decided, no write that this node acknowledges removes a version that is still locked.
//!
//! A write is checked against the local row. This node may have missed the write that set a lock. A write that removes a version therefore includes
//! the version's row as read from a quorum, and that row is stored first (`conditional`). Rows copied from other replicas are not checked: they
//! acknowledge nothing to a client, and were checked where they were first written.
//!
//! Nodes trust a gateway to lift a legal hold or bypass governance retention. The gateway does so by writing the version without the lock before the
//! write that deletes it.

use super::{Tables, TablesError, stored, try_scan};
use crate::meta::{Direction, Space, Step, View};
use hayloft_common::schema::{Lock, ObjectRow, ObjectVersion, Slot, TableId};
use hayloft_proto_rpc::message::table::{CountLocked, CountLockedReply};

/// The rows that one request counts. Each may cost a seek for its detail.
const COUNT_PAGE: usize = 500;

/// Reads the rows of a partition key by their sort keys.
pub(super) type RowReader<'a, R> = dyn Fn(&[u8]) -> Result<Option<R>, TablesError> + 'a;

fn lock_of(version: &ObjectVersion) -> Lock {
    version.detail.as_ref().map_or_default(|detail| detail.metadata.lock())
}

impl Tables {
    /// Locks expire without a write, so no counter can track them.
    pub(crate) fn count_locked(
        self,
        view: &dyn View,
        request: &CountLocked,
    ) -> Result<CountLockedReply, TablesError> {
        let base_len = self.key(&request.partition_key, &[]).base().len();
        let range = self.rows_between(&request.partition_key, &request.from, None);
        let (mut reply, mut rows) = (CountLockedReply::default(), 0);
        try_scan(view, Space::Table(TableId::Object), &range, Direction::Forward, |key, value| {
            rows += 1;
            if rows > COUNT_PAGE {
                reply.next = Some(key[base_len..].to_vec().into());
                return Ok(Step::Stop);
            }
            let (row, _) = stored::decode::<ObjectRow>(view, key, value)?;
            reply.has_compliance |= row.live().is_some_and(|version| lock_of(version).is_compliance());
            if let Some(version) = row.live().filter(|_| !row.has_version_row())
                && lock_of(version).protection(request.now_ms, false).is_some()
            {
                reply.bytes = reply.bytes.saturating_add(version.size);
            }
            Ok(Step::Next)
        })?;
        Ok(reply)
    }
}

/// Refuses to replace `old` with `new` if that removes a locked version or cuts its retention short. For `read`, see `React::check_change`.
pub(super) fn check(
    old: &ObjectRow,
    new: &ObjectRow,
    now_ms: u64,
    read: &RowReader<'_, ObjectRow>,
) -> Result<(), TablesError> {
    // If the version has its own row, the object's row is only a copy.
    let Some(version) = old.live().filter(|_| !old.has_version_row()) else { return Ok(()) };
    let lock = lock_of(version);
    if lock == Lock::default() {
        return Ok(());
    }
    let preserves_version = |row: &ObjectRow| {
        row.live().is_some_and(|other| {
            // ETags are comparable only within one key generation, because encryption hides them and the stored row may not be encrypted yet.
            let is_same = other.etag == version.etag || other.generation() != version.generation();
            is_same && other.size == version.size && lock_of(other) == lock
        })
    };
    let why = match new.live().filter(|new| new.id == version.id) {
        Some(same) if lock.allows_retention(lock_of(same).retention, now_ms, true) => None,
        Some(_) => Some("its retention period can only be extended".to_owned()),
        // The version `null` moves to a row of its own when it is replaced.
        None if old.is_current()
            && read(&ObjectRow::sort_key_of(&old.key, Slot::NULL_VERSION))?
                .is_some_and(|row| preserves_version(&row)) =>
        {
            None
        }
        None => lock.protection(now_ms, false),
    };
    why.map_or(Ok(()), |why| Err(TablesError::Locked { why }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::live_version;
    use hayloft_common::id::{BucketId, VersionId};
    use hayloft_common::schema::{ObjectMetadata, ObjectState, Retention, RetentionMode};
    use hayloft_common::stamp::Stamp;

    fn stamp_at(micros: u64) -> Stamp {
        Stamp { micros, writer: 1 }
    }

    fn row(slot: Slot, id: VersionId, lock: Option<Lock>) -> ObjectRow {
        let state = lock.map_or(ObjectState::Tombstone, |lock| {
            let mut metadata = ObjectMetadata::default();
            metadata.set_lock(lock);
            live_version(id, "e", metadata)
        });
        ObjectRow { bucket: BucketId([1; 16]), shard: 0, key: "k".into(), slot, stamp: Stamp::ZERO, state }
    }

    fn retained(mode: RetentionMode, until_ms: u64) -> Lock {
        Lock { retention: Some(Retention { mode, until_ms }), legal_hold: None }
    }

    #[test]
    fn no_write_removes_a_locked_version() {
        use RetentionMode::{Compliance, Governance};
        let id = VersionId::versioned(stamp_at(7));
        let slot = id.slot().unwrap();
        let held = Lock { legal_hold: Some(true), retention: None };
        let is_allowed = |old: Lock, new: Option<Lock>, now_ms| {
            check(&row(slot, id, Some(old)), &row(slot, id, new), now_ms, &|_| Ok(None)).is_ok()
        };
        for (old, new, now_ms, expected) in [
            (Lock::default(), None, 0, true),
            (retained(Compliance, 10), None, 9, false),
            (retained(Compliance, 10), None, 10, true),
            (retained(Governance, 10), None, 9, false),
            (held, None, u64::MAX, false),
            (held, Some(Lock::default()), 0, true),
            (retained(Governance, 10), Some(Lock::default()), 9, true),
            (retained(Compliance, 10), Some(Lock::default()), 9, false),
            (retained(Compliance, 10), Some(retained(Compliance, 9)), 1, false),
            (retained(Compliance, 10), Some(retained(Compliance, 11)), 1, true),
        ] {
            assert_eq!(is_allowed(old, new, now_ms), expected, "{old:?} {new:?} {now_ms}");
        }
    }

    #[test]
    fn locked_null_version_may_move_to_its_own_row() {
        let (null, other) = (VersionId([7; 16]), VersionId::versioned(stamp_at(9)));
        let lock = retained(RetentionMode::Compliance, 10);
        let old = row(Slot::Null, null, Some(lock));
        let new = row(Slot::Null, other, Some(Lock::default()));
        let can_move = |lock: Option<Lock>| {
            let version_row = row(Slot::NULL_VERSION, VersionId::null_version(stamp_at(8)), lock);
            check(&old, &new, 1, &|_| Ok(Some(version_row.clone()))).is_ok()
        };
        assert!(can_move(Some(lock)) && !can_move(Some(Lock::default())) && !can_move(None));
        // The object's row may be replaced despite the lock, if it only duplicates a version that has its own row.
        let copy = row(Slot::Null, other, Some(lock));
        assert!(check(&copy, &row(Slot::Null, null, None), 1, &|_| Ok(None)).is_ok());
    }
}
