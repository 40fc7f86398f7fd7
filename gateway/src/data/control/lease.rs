//! Leases: how gateways divide background work on a bucket (lifecycle rules, migration) among themselves.
//!
//! A lease is a JSON record in the bucket's settings row that holds the time of its last renewal. While it is live, other
//! gateways leave the work to its holder. When the holder stops renewing it, it expires and they take over.
//!
//! Leases are advisory. They are last-writer-wins and compare the wall clocks of different machines, so two gateways can hold
//! the same one at once. They only avoid duplicate effort: the work itself must be safe to run concurrently.

use super::Control;
use crate::data::error::DomainError;
use hayloft_common::id::BucketId;
use hayloft_common::schema::SettingsRow;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::Range;
use std::time::Duration;

/// The stored form of a lease: the time of its last renewal, and whatever the job tells other gateways.
pub(crate) trait LeaseRecord: Serialize + DeserializeOwned + Sync {
    /// The lease expires this long after its last renewal.
    const TTL: Duration;
    /// How often the holder renews it.
    const RENEW_INTERVAL: Duration;

    /// The holder's wall clock at the last renewal.
    fn renewed_ms(&self) -> u64;
    fn set_renewed_ms(&mut self, now_ms: u64);
}

/// A lease of this gateway or of another one.
#[derive(Debug)]
pub(crate) struct Lease<R> {
    bucket: BucketId,
    /// Where it is stored in the settings row (`common::schema::setting::number`).
    pub(crate) number: u16,
    pub(crate) record: R,
}

impl<R: LeaseRecord> Lease<R> {
    /// A lease that other gateways see after the first [`Lease::renew`].
    pub(crate) fn new(bucket: BucketId, number: u16, record: R) -> Self {
        const {
            assert!(
                2 * R::RENEW_INTERVAL.as_millis() < R::TTL.as_millis(),
                "a lease must survive one failed renewal"
            );
        };
        Self { bucket, number, record }
    }

    /// The stored lease, live or expired. An unreadable record counts as absent, so that it cannot block the work forever.
    pub(crate) fn read(settings: &SettingsRow, number: u16) -> Option<Self> {
        let record = serde_json::from_slice(settings.document(number)?).ok()?;
        Some(Self::new(settings.bucket, number, record))
    }

    /// The stored leases in a range of numbers, live or expired.
    pub(crate) fn read_all(settings: &SettingsRow, numbers: Range<u16>) -> impl Iterator<Item = Self> {
        settings.documents.range(numbers).filter_map(|(number, _)| Self::read(settings, *number))
    }

    pub(crate) fn is_live(&self, now_ms: u64) -> bool {
        self.age(now_ms) < R::TTL
    }

    pub(crate) fn needs_renewal(&self, now_ms: u64) -> bool {
        self.age(now_ms) > R::RENEW_INTERVAL
    }

    /// Takes or extends the lease, and publishes its record.
    pub(crate) async fn renew(&mut self, control: &Control, now_ms: u64) -> Result<(), DomainError> {
        self.record.set_renewed_ms(now_ms);
        control.set_record(self.bucket, self.number, &self.record).await
    }

    /// Publishes the record as expired, so that any gateway can continue at once.
    pub(crate) async fn release(&mut self, control: &Control) -> Result<(), DomainError> {
        self.renew(control, 0).await
    }

    /// A date in the future counts like one in the past. Otherwise one wrong clock would stop the work until that date.
    fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.abs_diff(self.record.renewed_ms()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Serialize, serde::Deserialize)]
    struct Record(u64);

    impl LeaseRecord for Record {
        const TTL: Duration = Duration::from_secs(4);
        const RENEW_INTERVAL: Duration = Duration::from_secs(1);

        fn renewed_ms(&self) -> u64 {
            self.0
        }

        fn set_renewed_ms(&mut self, now_ms: u64) {
            self.0 = now_ms;
        }
    }

    fn renewed_at(ms: u64) -> Lease<Record> {
        Lease::new(BucketId::default(), 1, Record(ms))
    }

    #[test]
    fn a_lease_needs_renewal_before_it_expires() {
        let lease = renewed_at(10_000);
        let state = |now_ms| (lease.is_live(now_ms), lease.needs_renewal(now_ms));
        assert_eq!(state(11_000), (true, false));
        assert_eq!(state(11_001), (true, true));
        assert_eq!(state(13_999), (true, true));
        assert_eq!(state(14_000), (false, true));
    }

    #[test]
    fn a_lease_from_a_clock_that_is_far_ahead_is_not_live() {
        assert!(renewed_at(13_000).is_live(10_000));
        for lease in [renewed_at(20_000), renewed_at(u64::MAX)] {
            assert!(!lease.is_live(10_000) && lease.needs_renewal(10_000));
        }
    }

    #[test]
    fn deleted_and_unreadable_records_are_no_leases() {
        let mut settings = SettingsRow::default();
        for (number, json) in
            [(1, Some("5")), (2, Some("6")), (3, None), (4, Some("{")), (5, Some("7")), (6, Some("8"))]
        {
            settings.documents.entry(number).or_default().value =
                json.map(|json| json.as_bytes().to_vec().into());
        }
        let leases = Lease::<Record>::read_all(&settings, 2..6).map(|lease| (lease.number, lease.record.0));
        assert_eq!(leases.collect::<Vec<_>>(), [(2, 6), (5, 7)]);
    }
}
