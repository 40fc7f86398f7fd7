//! The endpoints of change feeds: their subscribers, their limits, and skipping events.

use super::buckets::bucket_id;
use super::health::{all_feeds, bucket_feed};
use super::{Admin, AdminError, Call};
use hayloft_common::id::BucketId;
use hayloft_common::schema::feed::Event;
use hayloft_common::schema::setting::EventName;
use hayloft_common::schema::setting::number::FEED;
use hayloft_gateway_data::DomainError;
use hayloft_gateway_http::date;
use hayloft_gateway_jobs::delivery::{self, Skip};
use hayloft_proto::admin::{
    BucketFeed, FeedEvent, SkipFeedEvents, SkippedEvents, SubscriberKind, UpdateBucketFeed,
};
use std::ops::RangeInclusive;

/// The allowed retention of a feed's events, from one minute to one year.
const KEEP_SECS: RangeInclusive<u64> = 60..=366 * 86_400;
const MAX_EVENTS: RangeInclusive<u64> = 100..=1_000_000_000;

fn event_to_api(event: Event) -> Option<FeedEvent> {
    let name = EventName::of(&event)?.as_str().to_owned();
    Some(FeedEvent { name, key: event.change.key, time: date::iso(event.time_ms) })
}

impl Admin {
    pub(super) async fn list_feeds(&self) -> Result<Vec<BucketFeed>, DomainError> {
        all_feeds(&self.gateway, self.monitor.now_ms()).await
    }

    pub(super) async fn feed_of(&self, id: BucketId) -> Result<BucketFeed, DomainError> {
        let targets = self.gateway.control.targets().await?;
        bucket_feed(&self.gateway, id, &targets, self.monitor.now_ms()).await
    }

    async fn feed_with_failing_events(&self, id: BucketId) -> Result<BucketFeed, DomainError> {
        let mut feed = self.feed_of(id).await?;
        for subscriber in &mut feed.subscribers {
            if subscriber.kind == SubscriberKind::Notification && subscriber.failing_secs.is_some() {
                let row = self.gateway.control.bucket_row(id).await?;
                let event = delivery::failing_event(&self.gateway, &row, &subscriber.target).await?;
                subscriber.failing_event = event.and_then(event_to_api);
            }
        }
        Ok(feed)
    }

    pub(super) async fn feed_info(&self, call: &Call) -> Result<BucketFeed, AdminError> {
        let bucket = self.resolve_bucket(call, bucket_id(call.required_param("id")?)?).await?;
        Ok(self.feed_with_failing_events(bucket.id()).await?)
    }

    pub(super) async fn update_feed(&self, call: &Call) -> Result<BucketFeed, AdminError> {
        let (id, control) = (bucket_id(call.required_param("id")?)?, &self.gateway.control);
        let UpdateBucketFeed { keep_secs, max_events } = call.json()?;
        if keep_secs.is_some_and(|secs| !KEEP_SECS.contains(&secs)) {
            return Err(AdminError::bad_request("events must be kept for between 1 minute and 366 days"));
        }
        if max_events.is_some_and(|events| !MAX_EVENTS.contains(&events)) {
            let (min, max) = MAX_EVENTS.into_inner();
            return Err(AdminError::bad_request(format!(
                "the limit of events must be between {min} and {max}"
            )));
        }
        self.resolve_bucket(call, id).await?;
        let mut record = control.read_settings(id).await?.feed_record()?.unwrap_or_default();
        record.keep_seconds = keep_secs.or(record.keep_seconds);
        record.max_events = max_events.or(record.max_events);
        control.set_record(id, FEED, &record).await?;
        call.record_begun();
        Ok(self.feed_with_failing_events(id).await?)
    }

    pub(super) async fn skip_events(&self, call: &Call) -> Result<SkippedEvents, AdminError> {
        let request: SkipFeedEvents = call.json()?;
        let bucket = self.resolve_bucket(call, request.bucket_id).await?;
        let skip = if request.all { Skip::All } else { Skip::Oldest };
        let skipped = delivery::skip(&self.gateway, &bucket.row, &request.target, skip).await?;
        call.record_counts([("skipped", skipped.count)]);
        Ok(SkippedEvents { skipped: skipped.count, event: skipped.event.and_then(event_to_api) })
    }
}
