//! The subscribers of a bucket's change feed: one for each target that its notification or replication setting names.
//!
//! A subscriber gets its cursors before its setting is written, so every write that begins after the setting was acknowledged is
//! delivered. If the setting is never written, the unused cursors retain no events: trimming considers only current subscribers.

use super::Control;
use super::cached_settings::Settings;
use crate::error::DomainError;
use crate::feed::Shard;
use futures::future::BoxFuture;
use hayloft_common::boxed;
use hayloft_common::id::BucketId;
use hayloft_common::schema::SettingsRow;
use hayloft_common::schema::setting::number::REPLICATION_STATE;

pub use super::subscriber::{Subscriber, SubscriberKind};

impl Control {
    /// The subscribers that a bucket's settings define, in order.
    pub fn subscribers_of(row: &SettingsRow) -> Result<Vec<Subscriber>, DomainError> {
        Subscriber::all(row)
    }

    /// Waits until this gateway changes a target or a setting with subscribers. Supports one waiter, and never loses a wakeup.
    #[boxed]
    pub async fn subscribers_changed(&self) {
        self.subscribers_changed.notified().await;
    }

    pub fn announce_subscriber_change(&self) {
        self.subscribers_changed.notify_one();
    }

    /// Prepares a settings change: validates the targets in the new settings, and initializes the cursors of new subscribers.
    ///
    /// The future is boxed because it is recursive: opening the feed writes a record through `set_setting`.
    pub(super) fn subscribe<'a>(
        &'a self,
        kind: SubscriberKind,
        stored: &'a Settings,
        next: &'a mut Settings,
    ) -> BoxFuture<'a, Result<(), DomainError>> {
        Box::pin(async move {
            let (bucket, desired) = (next.row.bucket, kind.subscribers(&next.row)?);
            // An unreadable setting has no running subscribers, and must remain replaceable.
            let existing = kind.subscribers(&stored.row).unwrap_or_default();
            if kind == SubscriberKind::Replication
                && desired != existing
                && let Some(state) = next.row.documents.get_mut(&REPLICATION_STATE)
            {
                // A new subscriber has missed changes, so it must not inherit the result of an earlier comparison with the replica.
                self.overwrite(state, None);
            }
            if desired.is_empty() {
                return Ok(());
            }
            let targets = self.targets().await?;
            for subscriber in &desired {
                subscriber.resolve(&targets, bucket)?;
            }
            let new: Vec<String> = desired.difference(&existing).map(Subscriber::name).collect();
            if new.is_empty() { Ok(()) } else { self.start_at_end(bucket, &new).await }
        })
    }

    /// Opens the bucket's feed, and moves the cursors of these subscribers past all events that it has now.
    #[boxed]
    pub async fn start_at_end(&self, bucket: BucketId, names: &[String]) -> Result<(), DomainError> {
        let cursors = self.open_feed(bucket).await?;
        let mut advances = Vec::new();
        for (index, cursor) in (0..=u16::MAX).zip(cursors) {
            for name in names {
                advances.push(self.rows.feed.advance(Shard { bucket, index }, name, cursor));
            }
        }
        crate::rows::all(advances).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hayloft_common::schema::setting::{
        Destination, Notification, Setting as _, Target, Targets, Webhook,
    };

    #[test]
    fn a_forbidden_target_looks_like_a_missing_one() {
        let (allowed, other) = (BucketId([1; 16]), BucketId([2; 16]));
        let destination = Destination::Webhook(Webhook::default());
        let target = Target { destination, buckets: [allowed].into(), all_buckets: false, alerts: false };
        let targets = Targets([("t".to_owned(), target)].into());
        let error = |kind, targets: &Targets, bucket| {
            Subscriber { kind, target: "t".into() }.resolve(targets, bucket).err().map(|e| e.to_string())
        };
        assert_eq!(error(SubscriberKind::Notification, &targets, allowed), None);
        assert!(error(SubscriberKind::Replication, &targets, allowed).unwrap().contains("is a webhook"));
        for kind in SubscriberKind::ALL {
            assert_eq!(
                error(kind, &targets, other).unwrap(),
                error(kind, &Targets::default(), other).unwrap()
            );
        }
    }

    #[test]
    fn configurations_with_the_same_target_share_a_subscriber() {
        let mut setting = Notification::default();
        for (target, prefix) in [("b", "x/"), ("a", ""), ("b", "y/")] {
            setting.add(target, vec!["s3:ObjectCreated:*".into()], prefix, "");
        }
        let mut row = SettingsRow::default();
        row.documents.entry(Notification::NUMBER).or_default().value =
            Some(serde_json::to_vec(&setting).unwrap().into());
        let names: Vec<_> = Control::subscribers_of(&row).unwrap().iter().map(Subscriber::name).collect();
        assert_eq!(names, ["notify/a", "notify/b"]);
    }
}
