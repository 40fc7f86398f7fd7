//! Typed rows by quorum: read, merged and repaired; written plainly, or if a condition holds.

pub(crate) mod compare_and_set;
pub(crate) mod conditional;
pub(crate) mod moment;
pub(crate) mod precondition;
pub(crate) mod read;
mod repair;
mod turns;
mod write;

use crate::error::DomainError;
use crate::limits::{FAN_OUT, MAX_REPAIRS};
use crate::store::Store;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use hayloft_common::codec;
use hayloft_common::env::Env;
use hayloft_common::schema::Row;
use hayloft_common::stamp::HybridClock;
use std::sync::Arc;
use tokio::sync::Semaphore;
use turns::Turns;

/// The rows of all tables, as quorums know them. One for a gateway.
pub(crate) struct Rows {
    pub(crate) env: Env,
    pub(crate) store: Arc<dyn Store>,
    /// Orders the writes.
    pub(crate) clock: HybridClock,
    repairs: Arc<Semaphore>,
    turns: Arc<Turns>,
    /// See `DomainConfig`.
    repeat_overtaken: bool,
}

impl Rows {
    pub(crate) fn new(env: Env, clock: HybridClock, store: Arc<dyn Store>, repeat_overtaken: bool) -> Self {
        let repairs = Arc::new(Semaphore::new(MAX_REPAIRS));
        Self { env, store, clock, repairs, turns: Arc::default(), repeat_overtaken }
    }
}

pub(crate) fn decode<R: Row>(bytes: &[u8]) -> Result<R, DomainError> {
    codec::decode(bytes).map_err(|e| DomainError::Damaged { detail: e.to_string() })
}

/// Awaits all `calls`, [`FAN_OUT`] at once; the results in order, or the first error. (A vector of futures rather
/// than a stream of borrows: the compiler can't see that those are `Send`.)
pub(crate) async fn all<T, E, F: Future<Output = Result<T, E>>>(calls: Vec<F>) -> Result<Vec<T>, E> {
    stream::iter(calls).buffered(FAN_OUT).try_collect().await
}
