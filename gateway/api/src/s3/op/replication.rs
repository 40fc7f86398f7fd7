//! Probes the replication destination for `PutBucketReplication`.

use hayloft_common::schema::setting::{Destination, Replication};
use hayloft_gateway_data::control::subscribers::Subscriber;
use hayloft_gateway_data::trial::{self, Plan, TrialError};
use hayloft_gateway_data::{Bucket, DomainError, Gateway, SubscriberKind};
use http::HeaderValue;

/// The response header for probe warnings, such as metadata that the destination will not keep. The response has no body to carry
/// them.
pub(super) const WARNING: &str = "x-hayloft-warning";
/// The maximum length of the warning. Proxies limit the size of response headers.
const MAX_WARNING: usize = 2000;

/// Writes a probe to the destination store, and returns any warning. Fails if the store refuses the probe. An unreachable store is
/// only a warning, because the S3 API has no option to force a configuration.
pub(super) async fn test_destination(
    gateway: &Gateway,
    bucket: &Bucket,
    rules: &Replication,
) -> Result<Option<HeaderValue>, DomainError> {
    let (control, id) = (&gateway.control, bucket.id());
    // Skip the probe for an unchanged configuration, which provisioning tools send again on every run.
    let stored = control.read_settings(id).await?.get::<Replication>();
    if !rules.is_enabled() || stored.is_ok_and(|stored| stored.as_ref() == Some(rules)) {
        return Ok(None);
    }
    let targets = control.targets().await?;
    let subscriber = Subscriber { kind: SubscriberKind::Replication, target: rules.target().to_owned() };
    let destination = &subscriber.resolve(&targets, id)?.destination;
    let Destination::Store(store) = destination else { return Ok(None) };
    let text = match trial::run(control, &gateway.overlay, store, &Plan::of(id, rules)).await {
        Ok(warnings) if warnings.is_empty() => return Ok(None),
        Ok(warnings) => Vec::from_iter(warnings).join(" "),
        Err(TrialError::Inconclusive(why)) => format!("The destination could not be tested: {why}."),
        Err(TrialError::Refused(why)) => {
            let reason = format!(
                "the destination {} cannot be used: {}",
                rules.destination(),
                destination.redact_address(&why)
            );
            return Err(DomainError::InvalidArgument { reason });
        }
    };
    let printable = |c: char| if c == ' ' || c.is_ascii_graphic() { c } else { '?' };
    let text: String = destination.redact_address(&text).chars().take(MAX_WARNING).map(printable).collect();
    tracing::warn!(
        bucket = bucket.name,
        warning = text,
        "the test of a replication destination gave a warning"
    );
    Ok(HeaderValue::try_from(text).ok())
}
