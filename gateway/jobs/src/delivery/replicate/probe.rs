//! Probes the destination, and formats its errors for the subscriber's status.

use super::state::State;
use crate::delivery::subscription::{Stop, Subscription};
use hayloft_common::schema::setting::Replication;
use hayloft_common::schema::setting::number::REPLICATION_STATE;
use hayloft_gateway_data::PROBE_NAME;
use hayloft_gateway_data::{DomainError, ListStart, RemoteBucket};

/// The result of probing the destination bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// The destination is the source bucket itself.
    SameBucket,
    /// The destination has no objects under the rules' prefixes.
    Empty,
    NonEmpty,
}

/// Checks that the destination can be listed, and whether it is empty. A failure is recorded in the subscriber's status.
pub(super) async fn probe(
    subscription: &Subscription,
    remote: &dyn RemoteBucket,
    rules: &Replication,
) -> Result<ProbeResult, Stop> {
    let request = async {
        if remote.hayloft_bucket_id().await? == Some(subscription.bucket.id().to_string()) {
            return Ok(ProbeResult::SameBucket);
        }
        for prefix in rules.prefixes() {
            let page = remote.page(prefix, &ListStart::Beginning, 2).await?;
            if page.items().any(|entry| !entry.key.ends_with(PROBE_NAME)) || page.next.is_some() {
                return Ok(ProbeResult::NonEmpty);
            }
        }
        Ok::<_, DomainError>(ProbeResult::Empty)
    };
    let error = match request.await {
        Ok(found) => return Ok(found),
        Err(error) => error,
    };
    subscription.set_error(Some(describe(subscription, &error)));
    if is_bucket_missing(&error) {
        record_loss(subscription).await?;
    }
    Err(Stop::Unreachable)
}

/// Whether the store has answered `NoSuchBucket`. The S3 client ends its description of a refusal with the code.
pub(super) fn is_bucket_missing(error: &DomainError) -> bool {
    matches!(error, DomainError::Origin { reason } if reason.ends_with("(NoSuchBucket)"))
}

/// Makes the next worker copy everything again, whichever gateway runs it.
async fn record_loss(subscription: &Subscription) -> Result<(), DomainError> {
    let (control, id) = (&subscription.gateway.control, subscription.bucket.id());
    let settings = control.read_settings(id).await?;
    if let Some(mut state) = State::current(&settings).filter(|state| !state.is_starting_over()) {
        state.start_over(subscription.env.wall_millis());
        control.set_record(id, REPLICATION_STATE, &state).await?;
    }
    Ok(())
}

/// Formats an error for the lease status. The store's address is removed, because storage nodes can read that status.
pub(super) fn describe(subscription: &Subscription, error: &DomainError) -> String {
    let DomainError::Origin { reason } = error else { return error.to_string() };
    subscription.destination.redact_address(reason)
}
