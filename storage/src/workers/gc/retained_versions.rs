//! Decides whether a retained version in a versioned bucket is permanently deleted.
//!
//! A tombstone in the version's row does not prove this. The deletion may have failed after reaching only this node, while other nodes continue to
//! update the version.
//!
//! Every change to a key's versions is a conditional write of the object's row (`common/docs/versions.md`). This module therefore makes such a
//! write itself, which both reads the state and fences it: no operation that began earlier can restore the version afterwards. The same check
//! decides whether a version's plaintext blocks were permanently replaced by encrypted ones.

use super::version_liveness::{Liveness, Subject, read_and_write_back, superseded};
use crate::node::Node;
use crate::workers::WorkerError;
use futures::stream::{self, StreamExt as _};
use hayloft_common::cas::{CasRow, Wanted};
use hayloft_common::codec;
use hayloft_common::schema::{BlockOwner, ObjectRow, ObjectState, ObjectVersion, Row as _, TableId};
use hayloft_common::stamp::HybridClock;
use hayloft_proto_rpc::message::table::{ReadRow, RowBytes};
use hayloft_proto_rpc::quorum::cas::{Operation, StepOutcome};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of objects checked concurrently.
const PARALLEL: usize = 16;
/// After this many conflicts an object waits for the next pass, so that it cannot stall the collection of others.
const MAX_ATTEMPTS: usize = 4;

/// Returns the liveness of each replaced or deleted version, in order, and the last error.
pub(crate) async fn liveness_of_all(
    node: &Arc<Node>,
    subjects: &[Subject],
) -> Result<(Vec<Liveness>, Option<WorkerError>), WorkerError> {
    let unversioned: Vec<Subject> = subjects.iter().filter(|s| retained_key(s).is_none()).cloned().collect();
    let (unversioned, mut failed) = superseded(node, &unversioned).await?;
    let mut unversioned = unversioned.into_iter();
    let mut states = vec![Liveness::Unknown; subjects.len()];
    let mut objects: BTreeMap<(Vec<u8>, String), Vec<usize>> = BTreeMap::new();
    for (index, subject) in subjects.iter().enumerate() {
        match retained_key(subject) {
            Some(key) => objects.entry((subject.owner.partition_key(), key.into())).or_default().push(index),
            None => states[index] = unversioned.next().unwrap_or(Liveness::Unknown),
        }
    }
    // The versions of one object are checked sequentially, because concurrent writes of its row would only preempt each other.
    let objects = objects.into_iter().map(|((_, key), indexes)| async move {
        let mut decided = Vec::new();
        for index in indexes {
            match liveness(node, &subjects[index], &key).await {
                Ok(liveness) => decided.push((index, liveness)),
                Err(error) => return (decided, Some(error)),
            }
        }
        (decided, None)
    });
    let mut objects = stream::iter(objects.collect::<Vec<_>>()).buffer_unordered(PARALLEL);
    while let Some((decided, error)) = objects.next().await {
        for (index, liveness) in decided {
            states[index] = liveness;
        }
        failed = error.or(failed);
    }
    Ok((states, failed))
}

/// The object key, if the subject is a retained version.
pub(super) fn retained_key(subject: &Subject) -> Option<&str> {
    let is_retained = subject.owner.version(subject.version).slot().is_some();
    match &subject.owner {
        BlockOwner::Object { key, .. } | BlockOwner::Converted { key, .. } if is_retained => Some(key),
        _ => None,
    }
}

async fn liveness(node: &Arc<Node>, subject: &Subject, key: &str) -> Result<Liveness, WorkerError> {
    let (partition_key, (_, sort_key)) = (subject.owner.partition_key(), subject.owner.row(subject.version));
    let head = ReadRow { table: TableId::Object, partition_key, sort_key: ObjectRow::current_key(key) };
    let clock = HybridClock::new(node.env.clone());
    let mut operation = Operation::new(&node.control.cluster, &clock, head.clone(), Wanted::Anything, None);
    let mut outcome = operation.prepare().await.map_err(WorkerError::other)?;
    for _ in 0..MAX_ATTEMPTS {
        if outcome != StepOutcome::Row {
            break;
        }
        let version_row = read_and_write_back(node, TableId::Object, &head.partition_key, &sort_key).await?;
        let version_row: Option<ObjectRow> =
            version_row.map(|row| codec::decode(&row)).transpose().map_err(WorkerError::other)?;
        let current = match operation.row() {
            Some(CasRow::Object(row)) => Some(row.clone()),
            _ => None,
        };
        let derived_row =
            current.as_ref().and_then(ObjectRow::to_version_row).filter(|row| row.sort_key() == sort_key);
        let id = |row: &ObjectRow| row.live().map(ObjectVersion::blocks_id);
        let is_live = derived_row.as_ref().or(version_row.as_ref()).and_then(id) == Some(subject.version);
        let liveness = if is_live { Liveness::Live } else { Liveness::Dead };
        let Some(version_row) = version_row else {
            // The row's tombstone was collected, so every replica had it. `fail` ends the operation without writing a new value.
            operation.fail().await.map_err(WorkerError::other)?;
            return Ok(liveness);
        };
        let is_settled = match (&derived_row, &current) {
            (Some(row), _) => row.stamp == version_row.stamp,
            // No fencing write is needed if the version is live, or if the write that deleted it is the object's newest.
            (None, Some(row)) => is_live || row.stamp == version_row.stamp,
            (None, None) => is_live,
        };
        outcome = if is_settled {
            operation.fail().await.map_err(WorkerError::other)?
        } else {
            let stamp = operation.stamp();
            let state = current.map_or(ObjectState::Tombstone, |row| row.state);
            let row = ObjectRow::current(
                version_row.bucket,
                version_row.shard,
                version_row.key.clone(),
                stamp,
                state,
            );
            let companion = derived_row.is_none().then_some(ObjectRow { stamp, ..version_row });
            let bytes = |row: &ObjectRow| RowBytes { table: TableId::Object, bytes: codec::encode(row) };
            let rows = std::iter::once(&row).chain(&companion).map(bytes).collect();
            operation.write(rows, Vec::new()).await.map_err(WorkerError::other)?
        };
        if let StepOutcome::Finished(_) = outcome {
            return Ok(liveness);
        }
    }
    Err(WorkerError::other("cannot garbage collect a version yet: its object is being written concurrently"))
}
