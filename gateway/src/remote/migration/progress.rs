//! The migration state common to all gateways. It is stored with the bucket's settings, under reserved numbers.

use crate::data::{DomainError, Gateway, Lease, LeaseRecord};
use hayloft_common::hash::Hash;
use hayloft_common::id::BucketId;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::number::MIGRATION_LEASES;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) use hayloft_common::schema::setting::number::MIGRATION_FINDINGS as FINDINGS;

/// What one gateway has done for a bucket. Gateways of release 0.2 read and write it too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// Its last heartbeat.
    pub(crate) seen_ms: u64,
    pub(crate) objects: u64,
    pub(crate) bytes: u64,
    /// What could not be fetched in the last round, and why.
    pub(crate) failures: Vec<String>,
    /// Set if its last round found nothing to do: the gateways among which the keys were divided.
    pub(crate) idle_with: Option<Vec<u16>>,
}

/// When a gateway's lease expires, its keys are reassigned to the others.
impl LeaseRecord for Progress {
    const TTL: Duration = Duration::from_mins(1);
    const RENEW_INTERVAL: Duration = Duration::from_secs(10);

    fn renewed_ms(&self) -> u64 {
        self.seen_ms
    }

    fn set_renewed_ms(&mut self, now_ms: u64) {
        self.seen_ms = now_ms;
    }
}

/// What the last probe or verification found.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Findings {
    pub(crate) warnings: Vec<String>,
    /// When the verification ended, if it passed.
    pub(crate) verified_ms: Option<u64>,
    /// Contents were found to differ, so only a verification of contents can pass.
    #[serde(default)]
    pub(crate) contents_differed: bool,
}

/// The number of a gateway's [`Progress`]. Two gateways with the same number duplicate each other's work.
pub(crate) fn number_of(gateway_name: &str) -> u16 {
    let hash = Hash::of(gateway_name.as_bytes());
    MIGRATION_LEASES.start
        + u16::from_be_bytes([hash.as_bytes()[0], hash.as_bytes()[1]])
            % (MIGRATION_LEASES.end - MIGRATION_LEASES.start)
}

pub(crate) fn of_gateways(settings: &SettingsRow) -> BTreeMap<u16, Progress> {
    Lease::read_all(settings, MIGRATION_LEASES).map(|lease| (lease.number, lease.record)).collect()
}

/// The progress of the gateways whose leases are live.
pub(crate) fn of_live_gateways(settings: &SettingsRow, now_ms: u64) -> BTreeMap<u16, Progress> {
    let live = Lease::read_all(settings, MIGRATION_LEASES).filter(|lease| lease.is_live(now_ms));
    live.map(|lease| (lease.number, lease.record)).collect()
}

pub(crate) fn findings(settings: &SettingsRow) -> Findings {
    settings.document(FINDINGS).and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
}

pub(crate) async fn write(
    gateway: &Gateway,
    bucket: BucketId,
    number: u16,
    value: &(impl Serialize + Sync),
) -> Result<(), DomainError> {
    gateway.control.set_record(bucket, number, value).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_of_a_release_0_2_gateway_is_respected() {
        let json = r#"{"seen_ms":1000,"objects":2,"bytes":3,"failures":[],"idle_with":[20007]}"#;
        let mut settings = SettingsRow::default();
        settings.documents.entry(20_007).or_default().value = Some(json.as_bytes().to_vec().into());
        assert_eq!(serde_json::to_string(&of_live_gateways(&settings, 60_999)[&20_007]).unwrap(), json);
        assert!(of_live_gateways(&settings, 61_000).is_empty());
        assert_eq!(of_gateways(&settings).len(), 1, "the progress of an expired lease is still reported");
    }
}
