//! The change feeds of buckets and their subscribers (*extension*).

use hayloft_common::id::BucketId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An entry of ListBucketFeeds, and the response of GetBucketFeed and UpdateBucketFeed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketFeed {
    pub bucket_id: BucketId,
    /// The bucket's first global alias, or else its ID.
    pub bucket: String,
    /// How long an undelivered event is kept.
    pub keep_secs: u64,
    /// How many undelivered events are kept in each index shard of the bucket.
    pub max_events: u64,
    pub subscribers: Vec<FeedSubscriber>,
}

/// What a subscriber does with events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SubscriberKind {
    Notification,
    Replication,
}

/// The notifications of one bucket to one target, or its replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FeedSubscriber {
    pub kind: SubscriberKind,
    /// The target's name.
    pub target: String,
    /// Events that it has not processed yet, including those that its filters will skip.
    pub backlog: u64,
    /// Counting stopped at `backlog`: there are more.
    pub backlog_capped: bool,
    /// The age of the oldest unprocessed event.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_secs: Option<u64>,
    /// For how long deliveries have been failing. Absent while they succeed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_secs: Option<u64>,
    /// The most recent delivery error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// The oldest notification, if it is failing: the one that SkipFeedEvents drops. Only in the response for a single bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_event: Option<FeedEvent>,
    /// Events were dropped at the feed's limits before it had processed them.
    pub lost_events: bool,
    /// Notifications that were dropped because the webhook kept rejecting them while it accepted others.
    #[serde(default)]
    pub rejected_events: u64,
    /// How long ago the last rejected notification was dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejected_secs: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<ReplicationProgress>,
}

/// Identifies a notification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FeedEvent {
    /// Such as `s3:ObjectCreated:Put`.
    pub name: String,
    /// The object's key, not encoded.
    pub key: String,
    /// When it happened.
    pub time: String,
}

/// The state of a bucket's replication.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicationProgress {
    /// The bucket in the other store.
    pub remote_bucket: String,
    /// Both listings are being compared: for the first copy, after lost events, or as a periodic check.
    pub comparing: bool,
    /// Objects that the running comparison has covered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared_objects: Option<u64>,
    /// When the last full comparison ended. Absent until the first copy is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compared_at: Option<String>,
    /// Objects that could not be sent, or whose copy is newer and was kept. They are retried.
    pub failed_objects: u64,
    /// The keys of some failed objects, each with the reason. Left out of GetClusterHealth.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<String>,
    /// Times that an SSE-C object was skipped since the last full comparison began. This is not a failure.
    #[serde(default)]
    pub skipped_encrypted: u64,
    /// Noncurrent versions that could not be sent.
    pub skipped_versions: u64,
    /// Objects that exist only in the other store, and are not deleted because no client's deletion is on record.
    pub extra_objects: u64,
    /// Objects and versions that were deleted or lost here before they could be sent.
    #[serde(default)]
    pub vanished_objects: u64,
    /// Objects and versions that lifecycle rules will expire once they are replicated.
    #[serde(default)]
    pub deferred_expirations: u64,
    /// Attributes that the remote store does not preserve, such as tags.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Request of UpdateBucketFeed, which takes `?id=`; omitted fields stay unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct UpdateBucketFeed {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_secs: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_events: Option<u64>,
}

/// Request of SkipFeedEvents: drops notifications that a webhook does not accept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SkipFeedEvents {
    pub bucket_id: BucketId,
    pub target: String,
    /// Drop the whole backlog instead of its oldest event.
    #[serde(default)]
    pub all: bool,
}

/// Response of SkipFeedEvents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SkippedEvents {
    /// A lower bound if the backlog was too long to count.
    pub skipped: u64,
    /// The oldest event that was dropped, if it was failing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event: Option<FeedEvent>,
}
