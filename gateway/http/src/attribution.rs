//! The key and the bucket that a request counts for, and why it was refused. Handlers fill this in, and the [observer](super::observe) gets it.

use hayloft_common::id::BucketId;
use parking_lot::Mutex;
use std::sync::Arc;

tokio::task_local! {
    static CURRENT: Shared;
}

pub(super) type Shared = Arc<Mutex<Attribution>>;

/// What is known of the key that a request names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyStatus {
    /// It may not exist.
    Claimed,
    /// It exists, but the caller has not proved to have it.
    Exists,
    Authenticated,
}

#[derive(Debug, Default)]
pub struct Attribution {
    pub key: Option<(String, KeyStatus)>,
    pub bucket: Option<BucketId>,
    /// It counts only if the response is an error, or the request is partly refused.
    pub refusal: Option<String>,
    /// Some entries of a batch were refused.
    pub is_partly_refused: bool,
}

fn update(change: impl FnOnce(&mut Attribution)) {
    _ = CURRENT.try_with(|current| change(&mut current.lock()));
}

pub fn set_key(id: &str, status: KeyStatus) {
    update(|request| request.key = Some((id.to_owned(), status)));
}

/// A request's first bucket counts. A later one is the source of a copy.
pub fn set_bucket(id: BucketId) {
    update(|request| _ = request.bucket.get_or_insert(id));
}

/// The first reason counts, because it is the most exact.
pub fn set_refusal(reason: impl FnOnce() -> String) {
    update(|request| _ = request.refusal.get_or_insert_with(reason));
}

pub fn set_partly_refused() {
    update(|request| request.is_partly_refused = true);
}

pub(super) fn scope<F: Future>(attribution: Shared, future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(attribution, future)
}
