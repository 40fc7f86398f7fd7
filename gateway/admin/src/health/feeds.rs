//! Health checks for change feed subscribers. These are warnings: the cluster's own data is not at risk.

use super::kind::Kind;
use super::problem::{Problem, Subject};
use hayloft_common::config::size::human_duration;
use hayloft_proto::admin::{BucketFeed, FeedSubscriber, SubscriberKind, Unit};
use std::time::Duration;

/// How long a receiver may fail before a warning is raised. A shorter failure is probably a restart.
const GRACE_SECS: u64 = 300;
const DAY_SECS: u64 = 86_400;

pub(crate) fn feed_problems(feeds: &[BucketFeed]) -> Vec<Problem> {
    let subscribers =
        feeds.iter().flat_map(|feed| feed.subscribers.iter().map(move |subscriber| (feed, subscriber)));
    let checks = [lost_events, failing, failed_objects, rejected_events, deferred_expirations, excessive_lag];
    subscribers.flat_map(|(feed, subscriber)| checks.map(|check| check(feed, subscriber))).flatten().collect()
}

/// The "has been failing" warning for each subscriber that is not known to have recovered, even within the grace period.
///
/// A failure's start time is kept in a storage node's memory, so restarting that node resets the timer. These warnings keep an open alert
/// from being resolved by such a reset.
pub(crate) fn unresolved_failures(feeds: &[BucketFeed]) -> Vec<Problem> {
    let subscribers =
        feeds.iter().flat_map(|feed| feed.subscribers.iter().map(move |subscriber| (feed, subscriber)));
    let check = |(feed, subscriber): (&BucketFeed, &FeedSubscriber)| {
        let secs = subscriber.failing_secs.max(subscriber.oldest_secs.filter(|secs| *secs >= GRACE_SECS))?;
        Some(failure(feed, subscriber, secs))
    };
    subscribers.filter_map(check).collect()
}

fn subject(feed: &BucketFeed, subscriber: &FeedSubscriber) -> Subject {
    let (class, activity) = match subscriber.kind {
        SubscriberKind::Notification => ("notifications", "Delivery of notifications"),
        SubscriberKind::Replication => ("replication", "Replication"),
    };
    let name = format!("{activity} from bucket \"{}\" to target \"{}\"", feed.bucket, subscriber.target);
    Subject::new("bucket", &feed.bucket_id.to_string(), "").join(Subject::new(
        class,
        &subscriber.target,
        name,
    ))
}

fn duration(secs: u64) -> String {
    human_duration(Duration::from_secs(secs))
}

fn lost_events(feed: &BucketFeed, subscriber: &FeedSubscriber) -> Option<Problem> {
    let advice = match subscriber.kind {
        SubscriberKind::Notification => {
            "The webhook gets a hayloft:Gap record: its application must list the bucket to catch up."
        }
        SubscriberKind::Replication => {
            "Both buckets are compared in full when the target is reachable, so no object is left out."
        }
    };
    subscriber.lost_events.then(|| Problem::new(Kind::EventsLost, subject(feed, subscriber), advice))
}

fn failing(feed: &BucketFeed, subscriber: &FeedSubscriber) -> Option<Problem> {
    let secs = subscriber.failing_secs.filter(|secs| *secs >= GRACE_SECS)?;
    Some(failure(feed, subscriber, secs))
}

fn failure(feed: &BucketFeed, subscriber: &FeedSubscriber, secs: u64) -> Problem {
    let cause = subscriber.last_error.as_ref().map(|error| format!(" Last error: {error}"));
    let (target, bucket) = (&subscriber.target, &feed.bucket);
    let skip = match subscriber.kind {
        SubscriberKind::Notification => format!(
            " If the webhook refuses one event, `hayloft target skip {target} --bucket {bucket}` names it and can drop it."
        ),
        SubscriberKind::Replication => String::new(),
    };
    let advice = format!("Check it with `hayloft target test {target}`.{skip}{}", cause.unwrap_or_default());
    Problem::new(Kind::DeliveryFailing, subject(feed, subscriber), advice).measure(secs, Unit::Seconds)
}

fn failed_objects(feed: &BucketFeed, subscriber: &FeedSubscriber) -> Option<Problem> {
    let count = subscriber
        .replication
        .as_ref()
        .map(|replication| replication.failed_objects)
        .filter(|count| *count > 0)?;
    let advice = format!(
        "They are retried. `hayloft bucket feed {0}` names them, with the reasons. If the replica's copies are newer because this cluster has lost data, see `hayloft bucket repair {0} --missing`.",
        feed.bucket
    );
    Some(Problem::new(Kind::ObjectsNotSent, subject(feed, subscriber), advice).measure(count, Unit::Count))
}

fn rejected_events(feed: &BucketFeed, subscriber: &FeedSubscriber) -> Option<Problem> {
    subscriber.rejected_secs.filter(|secs| *secs < DAY_SECS)?;
    let advice = "The gateways' logs name them. This warning ends a day after the last one.";
    let problem = Problem::new(Kind::EventsRejected, subject(feed, subscriber), advice);
    Some(problem.measure(subscriber.rejected_events, Unit::Count))
}

fn deferred_expirations(feed: &BucketFeed, subscriber: &FeedSubscriber) -> Option<Problem> {
    let count = Some(subscriber.replication.as_ref()?.deferred_expirations).filter(|count| *count > 0)?;
    let advice =
        format!("They use space until the replica has them. See `hayloft bucket feed {}`.", feed.bucket);
    Some(Problem::new(Kind::ExpiryDelayed, subject(feed, subscriber), advice).measure(count, Unit::Count))
}

fn excessive_lag(feed: &BucketFeed, subscriber: &FeedSubscriber) -> Option<Problem> {
    let (backlog, age) = (subscriber.backlog, subscriber.oldest_secs?);
    // A backlog too long to count exactly may be near the limit. Treat it as long once its oldest event is past the grace period.
    let is_long = backlog >= feed.max_events.div_ceil(2) || subscriber.backlog_capped && age >= GRACE_SECS;
    ((is_long || age >= feed.keep_secs.div_ceil(2)) && !subscriber.lost_events).then(|| {
        let advice = format!(
            "Its backlog is {}{backlog} (limit {}), and the oldest event has waited {} (limit {}). Events beyond a limit are \
             dropped. Repair the target, or raise the limits with `hayloft bucket feed`.",
            if subscriber.backlog_capped { "more than " } else { "" },
            feed.max_events,
            duration(age),
            duration(feed.keep_secs),
        );
        Problem::new(Kind::DeliveryBehind, subject(feed, subscriber), advice).measure_of(backlog, feed.max_events, Unit::Count)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn warnings(state: &Value) -> Vec<String> {
        let mut subscriber = json!({"kind": "replication", "target": "offsite", "backlog": 1, "backlogCapped": false, "lostEvents": false});
        subscriber.as_object_mut().unwrap().extend(state.as_object().unwrap().clone());
        let feed = json!({"bucketId": "cd".repeat(16), "bucket": "photos", "keepSecs": 1000, "maxEvents": 100, "subscribers": [subscriber]});
        feed_problems(&[serde_json::from_value(feed).unwrap()])
            .into_iter()
            .map(|problem| problem.what())
            .collect()
    }

    #[test]
    fn failures_backlog_and_lost_events_raise_warnings() {
        assert!(warnings(&json!({"failingSecs": 299, "backlog": 49, "oldestSecs": 499})).is_empty());
        assert_eq!(
            warnings(&json!({"failingSecs": 300})),
            ["Replication from bucket \"photos\" to target \"offsite\" has been failing for 5 min."]
        );
        assert!(warnings(&json!({"backlog": 50, "oldestSecs": 1}))[0].contains("far behind"));
        assert!(warnings(&json!({"oldestSecs": 500}))[0].contains("far behind"));
        assert!(warnings(&json!({"backlogCapped": true, "oldestSecs": 299})).is_empty());
        assert!(warnings(&json!({"backlogCapped": true, "oldestSecs": 300}))[0].contains("far behind"));
        let replication = json!({"remoteBucket": "copy", "comparing": false, "failedObjects": 2, "skippedVersions": 0, "extraObjects": 0});
        assert!(warnings(&json!({"replication": replication}))[0].ends_with("cannot send 2 of the objects."));
        let lost = warnings(&json!({"lostEvents": true, "backlog": 100, "oldestSecs": 1}));
        assert!(lost.len() == 1 && lost[0].contains("has lost events"), "{lost:?}");
    }
}
