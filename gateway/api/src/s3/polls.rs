//! State that long-running S3 requests share: event streams (ListenBucketNotification) and reads that wait for an object to
//! change.

use super::feed_readers::FeedReaders;
use hayloft_common::env::Env;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// The clock, the shutdown signal and the shared change feed readers. A gateway has one instance.
pub struct Polls {
    pub(super) env: Env,
    pub(super) stop: CancellationToken,
    pub(super) readers: FeedReaders,
}

impl Polls {
    /// `env` supplies the cluster's time. All waiting requests end when `stop` is cancelled.
    pub fn new(env: Env, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self { readers: FeedReaders::new(env.clone()), env, stop })
    }
}

impl std::fmt::Debug for Polls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Polls").finish_non_exhaustive()
    }
}
