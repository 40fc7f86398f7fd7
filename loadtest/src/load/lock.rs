//! The lease lock that guards each virtual disk in the `volumes` workload. It is an S3 object that its holder renews, and that another
//! client takes over when it expires.
//!
//! The object names its holder and its expiry. Every change is conditional on the ETag that was read, so only one takeover succeeds, and a former
//! holder's late renewal fails. All clients share this machine's clock; a real volume store would have to allow for clock skew.

use super::target::Target;
use crate::client::{Error, If};
use bytes::Bytes;
use std::time::Duration;

/// How long a lock is held without being renewed.
const LEASE: Duration = Duration::from_secs(5);

/// A client that holds a volume's lock or waits for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    pub holder: String,
}

/// Parses a lock object into its holder and its expiry time, in milliseconds since the epoch.
fn parse(bytes: &[u8]) -> Option<(&str, u64)> {
    let (holder, until) = std::str::from_utf8(bytes).ok()?.split_once(' ')?;
    Some((holder, until.parse().ok()?))
}

/// Creates, renews or takes over the lock, unless another client holds it. Returns the name of the outcome.
pub(super) async fn acquire_or_renew(
    target: &Target,
    key: &str,
    lease: &Lease,
) -> Result<&'static str, Error> {
    let now = target.env.wall_millis();
    let lock_body = || Bytes::from(format!("{} {}", lease.holder, now + LEASE.as_millis() as u64));
    let (condition, outcome) = match target.s3.fetch(key).await {
        Err(error) if error.is_not_found() => (None, "lock-created"),
        Err(error) => return Err(error),
        Ok((etag, content)) => match parse(&content) {
            Some((holder, _)) if holder == lease.holder => (Some(etag), "lock-renewed"),
            Some((_, until)) if until > now => return Ok("lock-held"),
            _ => (Some(etag), "lock-taken-over"),
        },
    };
    let condition = condition.as_deref().map_or(If::Absent, If::Etag);
    match target.s3.put_if(key, lock_body(), condition).await {
        Ok(_) => Ok(outcome),
        // Another client won the race.
        Err(Error::Service { status: 412 | 409, .. }) => Ok("lock-held"),
        // The store does not support conditional writes. Continue without the lock, so that the workload can still be measured.
        Err(Error::Service { status: 501, .. }) => Ok("lock-unsupported"),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn a_lock_names_its_holder_and_expiry() {
        assert_eq!(parse(b"host-1 1700000000000"), Some(("host-1", 1_700_000_000_000)));
        assert_eq!(parse(b"damaged"), None);
    }
}
