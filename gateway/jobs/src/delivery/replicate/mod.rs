//! Replicates a bucket to another S3 store.
//!
//! An event only identifies a key to synchronize. Events and the full comparison (`compare`) add jobs to one `queue`, and `send` copies the key's
//! current state to the replica, so duplicate, late and merged events are harmless. An object in the replica is replaced or deleted only with
//! `evidence` that a client superseded it.
//!
//! One worker serves all feed shards of a bucket, so that the stored replication `state` has a single writer.

mod compare;
mod evidence;
mod expiry;
mod position;
mod probe;
mod queue;
mod repair;
mod replica;
mod send;
mod state;
mod verify;
mod worker;

pub(crate) use expiry::ExpiryGuard;
pub use repair::{Authority, RepairError, repair};
pub use state::{is_at_rest, status};
pub use verify::verify;

use super::subscription::{Stop, Subscription};
use hayloft_common::hash::Hash;
use hayloft_common::schema::setting::Replication;
use hayloft_common::schema::setting::number::REPLICATION_STATE;
use hayloft_gateway_data::DomainError;
use hayloft_gateway_data::rows::all;
use hayloft_gateway_remote::copier::Copier;
use probe::{ProbeResult, probe};
use replica::Replica;
use state::{Reason, State, rules_id};
use std::time::Duration;
use worker::Replicator;

/// The delay before a worker restarts because the rules or the stored state have changed.
const RESTART_DELAY: Duration = Duration::from_secs(2);
const SAME_BUCKET_ERROR: &str = "the destination is this bucket itself: name another bucket";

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

/// Whether a worker has something to do other than reading events.
pub(super) async fn has_work(subscription: &Subscription) -> Result<bool, DomainError> {
    let Subscription { gateway, bucket, env, .. } = subscription;
    let settings = gateway.control.read_settings(bucket.id()).await?;
    let Some((store, rules)) = subscription.store().zip(settings.get::<Replication>()?) else {
        return Ok(true);
    };
    let journal = gateway.overlay.journal(bucket.id(), &store.bucket(rules.destination()));
    Ok(!is_at_rest(&settings, env.wall_millis()) || !journal.uploads().await?.is_empty())
}

/// Loads the cursors and the state. `None` if the rules no longer name this subscriber.
async fn start(subscription: &Subscription) -> Result<Option<Replicator<'_>>, Stop> {
    let Subscription { gateway, bucket, subscriber, .. } = subscription;
    let Some(store) = subscription.store() else {
        return Err(Stop::Failed("the target is a webhook, and replication needs an S3 store".into()));
    };
    // Read the cursors before the state. They are saved in the opposite order, so the state includes every gap and failure before the
    // cursors.
    let mut cursors = Vec::new();
    for shard in &subscription.shards {
        cursors.push(subscription.cursor(*shard).await?);
    }
    let settings = gateway.control.read_settings(bucket.id()).await?;
    let rules = settings
        .get::<Replication>()?
        .filter(|rules| rules.is_enabled() && rules.target() == subscriber.target);
    let Some(rules) = rules else { return Ok(None) };
    let destination = store.bucket(rules.destination());
    let remote = gateway.overlay.connect_replica(&destination)?;
    let found = probe(subscription, &*remote, &rules).await?;
    if found == ProbeResult::SameBucket {
        return Err(Stop::Failed(SAME_BUCKET_ERROR.into()));
    }
    let (rules_id, store_id) =
        (rules_id(&settings), hex::encode(&Hash::of(destination.endpoint.as_bytes()).as_bytes()[..8]));
    let copier = Copier::new(gateway, bucket.clone(), destination, remote);
    let state = match State::stored(&settings) {
        Some(mut state) if state.rules == rules_id && state.store == store_id => {
            // The replica was written to but is now empty, perhaps because the store was reinstalled. Copy everything again.
            if found == ProbeResult::Empty && state.is_used {
                state.start_over(subscription.env.wall_millis());
                gateway.control.set_record(bucket.id(), REPLICATION_STATE, &state).await?;
            }
            state
        }
        previous => {
            copier.forget_unsupported().await?;
            let is_empty = found == ProbeResult::Empty;
            let mut state = State::new(rules_id, store_id);
            let reason =
                if is_empty || previous.is_none() { Reason::FirstCopy } else { Reason::RulesChanged };
            state.begin(reason, subscription.env.wall_millis());
            gateway.control.set_record(bucket.id(), REPLICATION_STATE, &state).await?;
            state
        }
    };
    let replica = Replica { gateway: gateway.clone(), copier, rules, planted: subscription.options.planted };
    let feed_ends = all(subscription.shards.iter().map(|shard| gateway.feed.open(*shard)).collect()).await?;
    Ok(Some(Replicator::new(subscription, replica, state, cursors, feed_ends)))
}
