//! The context that all clients of a workload share.

use crate::check::{Fault, Violation};
use crate::client::S3;
use crate::history::History;
use hayloft_common::env::Env;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Failed requests of one kind.
#[derive(Clone, Default)]
pub struct Failure {
    pub count: u64,
    /// The first error message.
    pub first: String,
}

impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} times, first: {}", self.count, self.first)
    }
}

/// A workload's shared context: the S3 client, the history, counters and a stop signal. Cheap to clone.
#[derive(Clone)]
pub struct WorkloadContext {
    pub env: Env,
    pub s3: S3,
    pub history: Arc<History>,
    /// Violations detected during the run.
    pub violations: Arc<Mutex<Vec<Violation>>>,
    /// Failed requests by operation and kind.
    pub failures: Arc<Mutex<BTreeMap<String, Failure>>>,
    /// Requests that succeeded.
    pub done: Arc<AtomicU64>,
    /// How often a read whose connection broke is tried again: 0 unless gateways are killed.
    pub read_retries: u32,
    pub(super) stop: Arc<AtomicBool>,
}

impl WorkloadContext {
    /// Creates a context with an empty history.
    pub fn new(env: Env, s3: S3) -> Self {
        Self {
            env,
            s3,
            history: Arc::new(History::new()),
            violations: Arc::default(),
            failures: Arc::default(),
            done: Arc::default(),
            read_retries: 0,
            stop: Arc::default(),
        }
    }

    /// Creates a context that shares this history and these counters, but has its own S3 client and stop signal.
    pub fn with_client(&self, s3: S3) -> Self {
        Self { s3, stop: Arc::default(), ..self.clone() }
    }

    /// Asks the clients to end after their current operation.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Whether clients should end.
    pub fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Counts a failed request.
    pub fn failed(&self, operation: &str, error: &crate::client::Error) {
        let mut failures = self.failures.lock();
        let failure = failures.entry(format!("{operation}: {}", error.kind())).or_default();
        if failure.count == 0 {
            failure.first = error.to_string();
        }
        failure.count += 1;
    }

    /// Counts a request as successful or failed.
    pub(super) fn count<T>(&self, operation: &str, result: &Result<T, crate::client::Error>) {
        match result {
            Ok(_) => self.succeeded(),
            Err(error) => self.failed(operation, error),
        }
    }

    /// Records a content mismatch as a violation.
    pub fn wrong_content(&self, key: &str, what: String) {
        self.violations.lock().push(Violation { key: key.to_owned(), what: Fault::Content(what) });
    }

    /// Counts a successful request.
    pub fn succeeded(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }
}
