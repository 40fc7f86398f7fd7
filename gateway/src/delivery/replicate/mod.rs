//! Replicates a bucket to another S3 store.
//!
//! An event only says which key to look at. Events and the full comparison (`compare`) add jobs to one `queue`, and `send` makes the
//! replica equal to what the key holds at that moment. So repeated, late and merged events do no harm.
//!
//! One worker serves all shards of a bucket, so that the record of `state` has one writer.

mod compare;
mod queue;
mod scan;
mod send;
mod state;
mod verify;
mod worker;

pub use state::{ComparisonProgress, ReplicationStatus, status};
pub use verify::verify;

use super::{Stop, Subscription};
use crate::domain::{DomainError, Gateway, ListStart, RemoteBucket};
use crate::migration::copier::Copier;
use hayloft_common::hash::Hash;
use hayloft_common::schema::setting::number::REPLICATION_STATE;
use hayloft_common::schema::setting::{RemoteStore, Replication};
use send::Replica;
use state::{Reason, State, rules_id};
use std::time::Duration;
use worker::Worker;

/// Before a worker starts again because the rules or the record have changed under it.
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// Replicates until the future is dropped, or until the store cannot be reached from this gateway.
pub(super) async fn run(subscription: &Subscription) -> Stop {
    loop {
        let ended = match start(subscription).await {
            Ok(Some(worker)) => worker.run().await,
            Ok(None) => Ok(()),
            Err(stop) => Err(stop),
        };
        if let Err(stop) = ended {
            return stop;
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}

/// Checks that a target's key can list a bucket of its store.
pub async fn test(gateway: &Gateway, store: &RemoteStore, bucket: &str) -> Result<(), DomainError> {
    gateway.overlay.connect(&store.bucket(bucket))?.page("", &ListStart::Beginning, 1).await.map(drop)
}

/// Loads the cursors and the state. `None` if the rules no longer name this subscriber.
async fn start(subscription: &Subscription) -> Result<Option<Worker<'_>>, Stop> {
    let Subscription { gateway, bucket, subscriber, .. } = subscription;
    let Some(store) = subscription.store() else {
        return Err(Stop::Failed("the target is a webhook, and replication needs an S3 store".into()));
    };
    // The state is saved before the cursors and read after them, so it covers every gap and failure below them.
    let mut cursors = Vec::new();
    for shard in &subscription.shards {
        cursors.push(subscription.cursor(*shard).await?);
    }
    let settings = gateway.control.read_settings(bucket.id()).await?;
    let rules = settings
        .get::<Replication>()?
        .filter(|rules| rules.is_enabled() && rules.target() == subscriber.target);
    let Some(rules) = rules else { return Ok(None) };
    let to = store.bucket(rules.destination());
    let other = gateway.overlay.connect_replica(&to)?;
    let (is_itself, is_empty) = probe(subscription, &*other, &rules).await?;
    if is_itself {
        return Err(Stop::Failed("the destination is this bucket itself: name another bucket".into()));
    }
    let (rules_id, store_id) =
        (rules_id(&settings), hex::encode(&Hash::of(to.endpoint.as_bytes()).as_bytes()[..8]));
    let state = match State::stored(&settings) {
        Some(state) if state.rules == rules_id && state.store == store_id => state,
        previous => {
            let mut state = State::new(rules_id, store_id, is_empty);
            let reason =
                if is_empty || previous.is_none() { Reason::FirstCopy } else { Reason::RulesChanged };
            state.begin(reason, subscription.env.wall_millis());
            gateway.control.set_record(bucket.id(), REPLICATION_STATE, &state).await?;
            state
        }
    };
    let copier = Copier::new(gateway, bucket.clone(), to, other);
    let replica = Replica { copier, rules, planted: subscription.options.planted };
    Ok(Some(Worker::new(subscription, replica, state, cursors)))
}

/// Asks the store whether the destination is this very bucket, and whether it is empty under the rules' prefixes.
async fn probe(
    subscription: &Subscription,
    other: &dyn RemoteBucket,
    rules: &Replication,
) -> Result<(bool, bool), Stop> {
    let ask = async {
        let is_itself = other.hayloft_bucket_id().await? == Some(subscription.bucket.id().to_string());
        for prefix in rules.prefixes() {
            let page = other.page(prefix, &ListStart::Beginning, 1).await?;
            if !page.entries.is_empty() || page.next.is_some() {
                return Ok((is_itself, false));
            }
        }
        Ok::<_, DomainError>((is_itself, true))
    };
    ask.await.map_err(|error| {
        subscription.set_error(Some(describe(subscription, &error)));
        Stop::Unreachable
    })
}

/// An error without the store's address, because a storage node keeps the status of a lease.
fn describe(subscription: &Subscription, error: &DomainError) -> String {
    let DomainError::Origin { reason } = error else { return error.to_string() };
    match subscription.destination.address().split_once("://") {
        Some((_, host)) => reason.replace(host, "the store"),
        None => reason.clone(),
    }
}
