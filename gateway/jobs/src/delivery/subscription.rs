//! The context of a delivery worker: its bucket, target and settings, and the methods by which it reports its cursor and errors.

use super::options::Options;
use super::throttle::Throttles;
use hayloft_common::env::Env;
use hayloft_common::schema::feed::Cursor;
use hayloft_common::schema::setting::{Destination, RemoteStore};
use hayloft_gateway_data::control::cached_settings::Settings;
use hayloft_gateway_data::control::subscribers::Subscriber;
use hayloft_gateway_data::feed::Shard;
use hayloft_gateway_data::{Bucket, DomainError, Gateway};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The maximum length of an error in bytes. JSON escaping can double it, and it must fit in a lease's status.
const MAX_TEXT: usize = 800;

/// Why a worker ended.
#[derive(Debug)]
pub(super) enum Stop {
    /// This gateway cannot connect to the target. Another one may be able to.
    Unreachable,
    /// The reason is published, and the worker is started again after a pause.
    Failed(String),
}

impl From<DomainError> for Stop {
    fn from(error: DomainError) -> Self {
        Self::Failed(error.to_string())
    }
}

/// A worker's status, published with its lease for other gateways. A storage node can read it, so it holds no object key, URL or secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Status {
    pub(super) error: Option<String>,
    pub(super) failing_since_ms: Option<u64>,
    /// If the oldest undelivered event is failing: the cursor that skips it.
    pub(super) skip_to: Option<Cursor>,
}

/// What the worker has reported.
#[derive(Default)]
pub(super) struct Progress {
    status: Status,
    /// Cursors that are not stored yet.
    unsaved: BTreeMap<Shard, Cursor>,
}

/// The delivery of a bucket's change feed to one subscriber, for the shards that one lease covers.
pub(super) struct Subscription {
    pub(super) gateway: Arc<Gateway>,
    pub(super) env: Env,
    pub(super) options: Arc<Options>,
    pub(super) throttles: Throttles,
    /// Limits how many idle subscriptions look for work at once.
    pub(super) checks: Arc<Semaphore>,
    pub(super) bucket: Arc<Bucket>,
    /// The shards to read: one for a webhook, all for replication. Never empty.
    pub(super) shards: Vec<Shard>,
    pub(super) subscriber: Subscriber,
    pub(super) destination: Destination,
    /// The bucket's settings when the subscription was found. Only the subscriber's own setting is kept current.
    pub(super) settings: Arc<Settings>,
    pub(super) progress: Mutex<Progress>,
}

impl Subscription {
    /// The shard that holds the lease.
    pub(super) fn lease_shard(&self) -> Shard {
        self.shards[0]
    }

    pub(super) fn store(&self) -> Option<&RemoteStore> {
        match &self.destination {
            Destination::Store(store) => Some(store),
            Destination::Webhook(_) => None,
        }
    }

    /// Where to start reading.
    pub(super) async fn cursor(&self, shard: Shard) -> Result<Cursor, DomainError> {
        let stored = self.gateway.feed.cursor(shard, &self.subscriber.name()).await?;
        let unsaved = self.progress.lock().unsaved.get(&shard).copied();
        if let Some(cursor) = stored.max(unsaved) {
            return Ok(cursor);
        }
        // Subscribing always stores a cursor, so a missing one was lost. Reading from the start reports a gap if events are missing.
        self.gateway.control.open_feed(shard.bucket).await?;
        Ok(Cursor::default())
    }

    /// Records that everything up to `cursor` was delivered. The supervisor stores it within about a second.
    pub(super) fn delivered(&self, shard: Shard, cursor: Cursor) {
        let mut progress = self.progress.lock();
        let unsaved = progress.unsaved.entry(shard).or_default();
        *unsaved = cursor.max(*unsaved);
    }

    /// Stores the cursors that have moved. Cancel-safe.
    pub(super) async fn save(&self) -> Result<(), DomainError> {
        let unsaved = self.progress.lock().unsaved.clone();
        for (shard, cursor) in unsaved {
            self.gateway.feed.advance(shard, &self.subscriber.name(), cursor).await?;
            let mut progress = self.progress.lock();
            if progress.unsaved.get(&shard) == Some(&cursor) {
                progress.unsaved.remove(&shard);
            }
        }
        Ok(())
    }

    /// Sets or clears the delivery error in the status. Logs only when delivery starts or stops failing.
    pub(super) fn set_error(&self, error: Option<String>) {
        let status = &mut self.progress.lock().status;
        let (bucket, target) = (&self.bucket.name, &self.subscriber.target);
        match (&status.error, &error) {
            (None, Some(error)) => {
                tracing::warn!(bucket, to = target, error, "delivery is failing; will retry");
            }
            (Some(_), None) => tracing::info!(bucket, to = target, "delivery is no longer failing"),
            _ => {}
        }
        status.failing_since_ms =
            error.is_some().then(|| status.failing_since_ms.unwrap_or_else(|| self.env.wall_millis()));
        status.error = error.as_deref().map(shorten);
    }

    pub(super) fn set_skip_to(&self, cursor: Option<Cursor>) {
        self.progress.lock().status.skip_to = cursor;
    }

    pub(super) fn status(&self) -> Status {
        self.progress.lock().status.clone()
    }

    /// Continues from the previous lease holder's status, so that a failure keeps its start time.
    pub(super) fn inherit(&self, status: Status) {
        self.progress.lock().status = status;
    }
}

fn shorten(text: &str) -> String {
    let mut short = String::new();
    for c in text.chars().map(|c| if c.is_control() { ' ' } else { c }) {
        if short.len() + c.len_utf8() > MAX_TEXT {
            break;
        }
        short.push(c);
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_status_fits_in_a_lease() {
        for text in ["\"", "\u{1}", "é€"] {
            let text = Some(shorten(&text.repeat(5000)));
            let skip_to = Some(Cursor { generation: u64::MAX, date: u64::MAX });
            let status = Status { error: text, failing_since_ms: Some(u64::MAX), skip_to };
            assert!(serde_json::to_vec(&status).unwrap().len() <= 2 << 10);
        }
    }
}
