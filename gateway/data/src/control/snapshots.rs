//! Bucket snapshots: named points in time (`common::schema::setting::snapshots`).

use super::Control;
use crate::error::{DomainError, DomainResult};
use hayloft_common::boxed;
use hayloft_common::date::write_iso;
use hayloft_common::id::BucketId;
use hayloft_common::schema::setting::{Schedule, Setting as _, Snapshot, Snapshots, encode};
use std::time::Duration;

/// A snapshot is dated this far ahead, so that it includes every write acknowledged before the request despite clock skew between gateways. The
/// response waits until that time has passed.
const CLOCK_SKEW_MARGIN_MS: u64 = 200;
/// The pause before checking whether another gateway has overwritten a change.
const READ_BACK_DELAY: Duration = Duration::from_millis(50);
const MAX_ATTEMPTS: usize = 10;

impl Control {
    /// Reads a bucket's snapshots from a quorum. Bypasses the cache, because another gateway may have just taken a snapshot.
    pub(crate) async fn read_snapshots(&self, bucket: BucketId) -> DomainResult<Snapshots> {
        Ok(self.read_settings(bucket).await?.get::<Snapshots>()?.unwrap_or_default())
    }

    /// Takes a snapshot of the present, or of the past time `at_ms`. Four round trips plus 200 ms, for a bucket of any size.
    #[boxed]
    pub async fn take_snapshot(
        &self,
        bucket: BucketId,
        name: Option<String>,
        at_ms: Option<u64>,
    ) -> DomainResult<Snapshot> {
        let at_ms = at_ms.unwrap_or_else(|| self.rows.env.wall_millis() + CLOCK_SKEW_MARGIN_MS);
        let name = match name {
            Some(name) => name,
            None => self.unused_name(bucket, at_ms).await?,
        };
        let snapshot = Snapshot { name, at: write_iso(at_ms) };
        let take = |config: &mut Snapshots| match config.named(&snapshot.name) {
            Some(existing) if *existing == snapshot => Ok(false),
            Some(_) => {
                Err(DomainError::invalid_argument(format!("snapshot `{}` already exists", snapshot.name)))
            }
            None => {
                config.snapshots.push(snapshot.clone());
                Ok(true)
            }
        };
        self.change_snapshots(bucket, take).await?;
        // Wait out the snapshot's millisecond, because writes in it belong to the snapshot.
        let remaining_ms =
            at_ms.saturating_add(1).saturating_sub(self.rows.env.wall_millis()).min(CLOCK_SKEW_MARGIN_MS + 1);
        tokio::time::sleep(Duration::from_millis(remaining_ms)).await;
        Ok(snapshot)
    }

    /// Generates a snapshot name from its timestamp in seconds, adding milliseconds if that name is taken.
    async fn unused_name(&self, bucket: BucketId, at_ms: u64) -> DomainResult<String> {
        let name = Snapshot::of("", at_ms).name;
        let is_free = self.read_snapshots(bucket).await?.named(&name).is_none();
        Ok(if is_free { name } else { format!("{name}.{:03}", at_ms % 1000) })
    }

    #[boxed]
    pub async fn drop_snapshot(&self, bucket: BucketId, name: &str) -> DomainResult<()> {
        if self.read_snapshots(bucket).await?.named(name).is_none() {
            return Err(DomainError::invalid_argument(format!("snapshot `{name}` does not exist")));
        }
        let drop = |config: &mut Snapshots| {
            let before = config.snapshots.len();
            config.snapshots.retain(|snapshot| snapshot.name != name);
            Ok(config.snapshots.len() < before)
        };
        self.change_snapshots(bucket, drop).await
    }

    #[boxed]
    pub async fn schedule_snapshots(&self, bucket: BucketId, schedule: Option<Schedule>) -> DomainResult<()> {
        let set = |config: &mut Snapshots| Ok(std::mem::replace(&mut config.schedule, schedule) != schedule);
        self.change_snapshots(bucket, set).await
    }

    /// Creates and deletes a bucket's scheduled snapshots.
    #[boxed]
    pub async fn apply_schedule(&self, bucket: BucketId) -> DomainResult<()> {
        let apply = |config: &mut Snapshots| {
            Ok(self.rows.env.confirmed_wall_millis().is_some_and(|now_ms| config.run_schedule(now_ms)))
        };
        self.change_snapshots(bucket, apply).await
    }

    /// Applies `change`, which returns whether it changed anything. The setting is then read back and the change repeated if
    /// needed, because a concurrent write through another gateway can overwrite it.
    async fn change_snapshots(
        &self,
        bucket: BucketId,
        change: impl Fn(&mut Snapshots) -> DomainResult<bool> + Send + Sync,
    ) -> DomainResult<()> {
        for _ in 0..MAX_ATTEMPTS {
            let mut config = self.read_snapshots(bucket).await?;
            if !change(&mut config)? {
                return Ok(());
            }
            let document = encode(&config).map_err(DomainError::invalid_argument)?;
            self.set_setting(bucket, Snapshots::NUMBER, Some(document)).await?;
            tokio::time::sleep(READ_BACK_DELAY).await;
        }
        Err(DomainError::Contention)
    }
}
