//! Leases: how gateways divide background work among themselves. While a lease is live, other gateways leave the work to its holder.
//! When the holder stops renewing it, it expires and they take over. There are two kinds:
//!
//! - A `Lease` is a JSON record in a bucket's settings row, with the time of its last renewal and the job's progress. It is
//!   last-writer-wins and compares the wall clocks of different machines.
//! - A [`NodeLease`] is in the memory of one storage node, so it needs no quorum and no disk write.
//!
//! Both are advisory: two gateways can hold the same lease at once. The work itself must be safe to run concurrently.

use futures::StreamExt as _;
use hayloft_common::env::BackOff;
use hayloft_common::id::BucketId;
use hayloft_common::schema::SettingsRow;
use hayloft_common::worker::Host as _;
use hayloft_gateway_data::control::cached_settings::read_record;
use hayloft_gateway_data::held_leases::{HeldLease, LeaseId};
use hayloft_gateway_data::{DomainError, DomainResult, Gateway, Shard};
use hayloft_proto::message::feed::{LEASE_TTL, LeaseAction};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_RELEASES: usize = 32;

fn encode(value: &impl Serialize) -> DomainResult<Vec<u8>> {
    serde_json::to_vec(value).map_err(|error| DomainError::Internal(error.to_string()))
}

/// Releases the leases of a gateway that is stopping, and keeps its jobs from taking any more.
pub async fn release_all(gateway: &Gateway) {
    let held = futures::stream::iter(gateway.leases.close(gateway.env().now()));
    let releases = held.for_each_concurrent(CONCURRENT_RELEASES, |(id, lease)| async move {
        if let Err(error) = release_held(gateway, id, lease).await {
            tracing::debug!(%error, "cannot release a lease; it will expire");
        }
    });
    if timeout(RELEASE_TIMEOUT, releases).await.is_err() {
        tracing::warn!("cannot release all leases; other gateways continue the jobs when those expire");
    }
}

async fn release_held(gateway: &Gateway, id: LeaseId, lease: HeldLease) -> DomainResult<()> {
    match id {
        LeaseId::Node(shard, name) => NodeLease { gateway, shard, name: &name }.release().await,
        LeaseId::Record(bucket, number) => {
            // Another gateway may have taken over.
            if gateway.control.read_settings(bucket).await?.row.document(number) == Some(&lease.written[..]) {
                gateway.control.set_setting(bucket, number, Some(lease.released)).await?;
            }
        }
    }
    Ok(())
}

/// The stored record of a lease: the time of its last renewal, and whatever the job tells other gateways.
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

    /// The stored lease, live or expired.
    pub(crate) fn read(settings: &SettingsRow, number: u16) -> Option<Self> {
        Some(Self::new(settings.bucket, number, read_record(settings, number)?))
    }

    /// The stored leases in a range of record numbers, live or expired.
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
    pub(crate) async fn renew(&mut self, gateway: &Gateway) -> DomainResult<()> {
        self.record.set_renewed_ms(0);
        let released = encode(&self.record)?;
        self.record.set_renewed_ms(gateway.env().wall_millis());
        let written = encode(&self.record)?;
        let held = HeldLease { expires: gateway.env().now() + R::TTL, written: written.clone(), released };
        gateway.leases.record(LeaseId::Record(self.bucket, self.number), held).await;
        gateway.control.set_setting(self.bucket, self.number, Some(written)).await
    }

    /// Publishes the record as expired, so that any gateway can continue at once.
    pub(crate) async fn release(&mut self, gateway: &Gateway) -> DomainResult<()> {
        self.record.set_renewed_ms(0);
        gateway.control.set_record(self.bucket, self.number, &self.record).await
    }

    /// The absolute difference between `now_ms` and the last renewal. A renewal time far in the future therefore counts as expired, so that
    /// a wrong clock cannot block the work.
    pub(crate) fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.abs_diff(self.record.renewed_ms()))
    }
}

/// A lease kept by a storage node of `shard`. The holder can attach a status, which the node can read and so must contain no secret.
#[derive(Clone, Copy)]
pub struct NodeLease<'a> {
    pub gateway: &'a Gateway,
    pub shard: Shard,
    pub name: &'a str,
}

impl NodeLease<'_> {
    pub const TTL: Duration = LEASE_TTL;
    pub const RENEW_INTERVAL: Duration = Duration::from_secs(3);
    /// How often the holder checks whether its status has changed.
    const STATUS_INTERVAL: Duration = Duration::from_secs(1);

    /// Takes or renews the lease, and keeps the previous status. Returns false if another gateway has it.
    pub async fn take(self) -> DomainResult<bool> {
        self.take_with(Vec::new()).await
    }

    /// As [`NodeLease::take`], but replaces the status.
    pub(crate) async fn publish(self, status: &impl Serialize) -> DomainResult<bool> {
        self.take_with(encode(status)?).await
    }

    async fn take_with(self, status: Vec<u8>) -> DomainResult<bool> {
        let held = HeldLease { expires: self.gateway.env().now() + Self::TTL, ..HeldLease::default() };
        self.gateway.leases.record(LeaseId::Node(self.shard, self.name.to_owned()), held).await;
        let action = LeaseAction::Take { status: status.into() };
        Ok(self.gateway.feed.use_lease(self.shard, self.name, action).await?.is_acquired)
    }

    pub(crate) async fn release(self) {
        if let Err(error) = self.gateway.feed.use_lease(self.shard, self.name, LeaseAction::Release).await {
            tracing::debug!(%error, name = self.name, "cannot release a lease; it will expire");
        }
    }

    /// The last status that any holder published. Returns the default if it cannot be decoded, because the status is only advisory.
    pub(crate) async fn status<S: DeserializeOwned + Default>(self) -> DomainResult<S> {
        let state = self.gateway.feed.use_lease(self.shard, self.name, LeaseAction::Inspect).await?;
        Ok(state.status.and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default())
    }

    /// Waits until this gateway has the lease. Returns the previous holder's status.
    pub(crate) async fn acquire<S: DeserializeOwned + Default>(self) -> S {
        while !matches!(self.take().await, Ok(true)) {
            // Jittered, so that the same gateway is not always the first after a release.
            let retry = BackOff { first: Self::RENEW_INTERVAL, longest: Self::RENEW_INTERVAL };
            sleep(retry.jittered(1, self.gateway.env().random_u64())).await;
        }
        self.status().await.unwrap_or_default()
    }

    /// Renews the lease, sooner if the status has changed. Returns when the lease is lost.
    pub(crate) async fn hold<S: Serialize + PartialEq>(self, status: impl Fn() -> S) {
        let env = self.gateway.env();
        let (mut renewed, mut published) = (env.now(), status());
        loop {
            sleep(Self::STATUS_INTERVAL).await;
            let (now, status) = (env.now(), status());
            let age = now.saturating_sub(renewed);
            if age < Self::RENEW_INTERVAL && status == published {
                continue;
            }
            match timeout(Self::TTL.saturating_sub(age), self.publish(&status)).await {
                Ok(Ok(true)) => (renewed, published) = (now, status),
                Ok(Err(error)) if age < Self::TTL => {
                    tracing::debug!(%error, "cannot renew a delivery lease; will retry");
                }
                _ => return,
            }
        }
    }

    /// Runs `work` under the lease, unless another gateway has it.
    pub(crate) async fn run_if_free(self, work: impl Future<Output = DomainResult<()>>) -> DomainResult<()> {
        if !self.take().await? {
            return Ok(());
        }
        let renew = async {
            loop {
                sleep(Self::RENEW_INTERVAL).await;
                // The work continues without the lease, so the result does not matter.
                let _ = self.take().await;
            }
        };
        let result = tokio::select! { biased;
            result = work => result,
            result = renew => result,
        };
        self.release().await;
        result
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
    fn deleted_and_unreadable_records_are_skipped() {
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
