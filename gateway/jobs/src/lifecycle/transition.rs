//! Moves listed versions to the erasure-coded storage class, for lifecycle rules and for the conversion of a bucket.

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_gateway_data::{Bucket, DomainError, Gateway, Transition, VersionEntry};

pub(super) fn can_transition(entry: &VersionEntry) -> bool {
    !entry.version.is_marker() && entry.version.class().is_standard()
}

/// Returns the result for each entry, in order. `None` stands for a failure that concerns only that version. It is logged, and must not
/// stop the scan of the rest of the bucket.
pub(super) async fn transition_all(
    gateway: &Gateway,
    bucket: &Bucket,
    entries: &[VersionEntry],
    concurrency: usize,
) -> Result<Vec<Option<Transition>>, DomainError> {
    let calls: Vec<_> = entries.iter().map(|entry| transition(gateway, bucket, entry)).collect();
    stream::iter(calls).buffered(concurrency).try_collect().await
}

async fn transition(
    gateway: &Gateway,
    bucket: &Bucket,
    entry: &VersionEntry,
) -> Result<Option<Transition>, DomainError> {
    match gateway.objects.transition(bucket, &entry.key, entry.version.id).await {
        Err(
            error @ (DomainError::Damaged { .. } | DomainError::Contention | DomainError::AmbiguousConflict),
        ) => {
            tracing::warn!(bucket = %bucket.id(), key = ?entry.key, %error, "cannot move a version to the coded class");
            Ok(None)
        }
        result => result.map(Some),
    }
}
