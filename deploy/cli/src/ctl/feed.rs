//! The commands `hayloft bucket notify`, which configures event notifications, and `hayloft bucket feed`, which shows the backlog of a
//! bucket's subscribers (its notification and replication targets).

use super::bucket_text::{bucket_setting, deliveries};
use super::find::{find_bucket, find_exact_bucket};
use super::key::parse_lifetime;
use super::report::{Report, fields, format_secs};
use super::setting;
use super::table::{Table, printable};
use super::target::{event_text, explain_refusal};
use crate::client::{Client, read};
use clap::Args;
use hayloft_common::schema::setting::{EventSet, Notification, Setting};
use hayloft_proto::admin::{
    BucketFeed, Endpoint, FeedSubscriber, ReplicationProgress, SubscriberKind, UpdateBucketFeed,
};
use serde_json::{Value, json};
use std::time::Duration;

/// The maximum number of subscribers that `hayloft status` lists.
const MAX_STATUS_ROWS: usize = 20;

#[derive(Args, Debug)]
pub struct NotifyOptions {
    /// Name or id of the bucket
    bucket: String,
    /// Name of a webhook target. Its earlier rules for this bucket are replaced
    #[arg(long, value_name = "TARGET", required_unless_present = "off")]
    to: Option<String>,
    /// Events to send: put, delete, expire, tag, acl, or S3's names such as s3:ObjectCreated:Copy
    #[arg(long = "event", value_name = "EVENTS", value_delimiter = ',', value_parser = event_name, default_value = "put,delete")]
    events: Vec<String>,
    /// Only for keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Only for keys with this suffix
    #[arg(long)]
    suffix: Option<String>,
    /// Keep the target's earlier rules
    #[arg(long)]
    add: bool,
    /// Stop all notifications, or with --to those to one target. Events that are still waiting are dropped
    #[arg(long, conflicts_with_all = ["events", "prefix", "suffix", "add"])]
    off: bool,
}

#[derive(Args, Debug)]
pub struct FeedOptions {
    /// Name or id of the bucket; without it, all buckets that have subscribers are listed
    bucket: Option<String>,
    /// Keep undelivered events for this time, such as 7d: from 1 minute to 366 days
    #[arg(long, value_name = "TIME", value_parser = parse_retention, requires = "bucket")]
    keep: Option<Duration>,
    /// Keep at most this many undelivered events in each index shard: from 100 to a billion
    #[arg(long, value_name = "NUMBER", requires = "bucket")]
    max_events: Option<u64>,
}

fn parse_retention(text: &str) -> Result<Duration, &'static str> {
    // The gateway checks the range.
    parse_lifetime(text).ok().ok_or("give a time between 1 minute and 366 days, such as 7d")
}

/// Maps a CLI shorthand such as `put` to its S3 event name. A valid S3 name is returned unchanged.
fn event_name(text: &str) -> Result<String, String> {
    let text = text.trim();
    match EventSet::SHORTHANDS.iter().find(|(word, _)| *word == text) {
        Some((_, name)) => Ok((*name).to_owned()),
        None if text.starts_with("s3:") => {
            EventSet::parse(text).map(|_| text.to_owned()).map_err(|error| error.to_string())
        }
        None => Err(format!(
            "use {}, or a name such as s3:ObjectCreated:Copy",
            EventSet::SHORTHANDS.map(|(word, _)| word).join(", ")
        )),
    }
}

pub(super) async fn notify(client: &Client, options: &NotifyOptions) -> anyhow::Result<Report> {
    let (_, bucket) = find_exact_bucket(client, &options.bucket).await?;
    let mut setting = Notification::default();
    if let Some(target) = &options.to {
        setting = bucket_setting(&bucket)?.unwrap_or_default();
        let is_notified = setting.rules()?.iter().any(|rule| rule.target == *target);
        anyhow::ensure!(
            is_notified || !options.off,
            "the bucket sends no notifications to the target `{}`",
            printable(target)
        );
        if !options.add {
            setting.remove(target);
        }
        if !options.off {
            let [prefix, suffix] =
                [&options.prefix, &options.suffix].map(|text| text.as_deref().unwrap_or_default());
            setting.add(target, options.events.clone(), prefix, suffix);
        }
    }
    let value = if setting.is_empty() { Value::Null } else { json!(setting) };
    let result = setting::put(client, &bucket, Notification::NAME, value).await;
    if result.is_err()
        && !options.off
        && let Some(target) = &options.to
        && let Some(reason) = explain_refusal(client, target, &options.bucket, bucket.id).await
    {
        return Err(reason);
    }
    let (json, after) = result?;
    let [notifications, _] = deliveries(&after);
    Ok(Report::new(json, fields(&[notifications])))
}

pub(super) async fn feed(client: &Client, options: &FeedOptions) -> anyhow::Result<Report> {
    let Some(name) = &options.bucket else {
        let json = client.get(Endpoint::ListBucketFeeds, &[]).await?;
        let text = lag_table(&read::<Vec<BucketFeed>>(Endpoint::ListBucketFeeds, &json)?, usize::MAX);
        return Ok(Report::new(
            json,
            if text.is_empty() { "No bucket has notifications or replication.\n".into() } else { text },
        ));
    };
    let change = UpdateBucketFeed {
        keep_secs: options.keep.map(|keep| keep.as_secs()),
        max_events: options.max_events,
    };
    let json = if change == UpdateBucketFeed::default() {
        let id = find_bucket(client, name).await?.1.id.to_string();
        client.get(Endpoint::GetBucketFeed, &[("id", &id)]).await?
    } else {
        let id = find_exact_bucket(client, name).await?.1.id.to_string();
        client.post(Endpoint::UpdateBucketFeed, &[("id", &id)], &change).await?
    };
    let feed = read(Endpoint::GetBucketFeed, &json)?;
    Ok(Report::new(json, show(&feed)))
}

fn state(subscriber: &FeedSubscriber) -> String {
    let mut parts = Vec::new();
    parts.extend(subscriber.failing_secs.map(|secs| format!("FAILING for {}", format_secs(secs))));
    parts.extend(subscriber.lost_events.then(|| "EVENTS LOST".to_owned()));
    if let Some(replication) = &subscriber.replication {
        let failed = replication.failed_objects;
        parts.extend((failed > 0).then(|| format!("objects NOT SENT: {failed}")));
        let (deferred, extra) = (replication.deferred_expirations, replication.extra_objects);
        parts.extend((deferred > 0).then(|| format!("expirations waiting: {deferred}")));
        parts.extend((extra > 0).then(|| format!("only in the replica: {extra}")));
        match (&replication.compared_at, replication.comparing) {
            (None, _) => parts.push("first copy not complete".into()),
            (Some(_), true) => parts.push("comparing".into()),
            (Some(_), false) => {}
        }
    }
    match subscriber.backlog {
        _ if !parts.is_empty() => parts.join(", "),
        0 => "up to date".into(),
        _ => "delivering".into(),
    }
}

/// A table of up to `max_rows` subscribers, with failing and lagging ones first. Empty if there are no subscribers.
fn lag_table(feeds: &[BucketFeed], max_rows: usize) -> String {
    let mut rows: Vec<_> = feeds
        .iter()
        .flat_map(|feed| feed.subscribers.iter().map(move |subscriber| (feed, subscriber)))
        .collect();
    rows.sort_by_key(|(_, subscriber)| {
        std::cmp::Reverse((subscriber.lost_events, subscriber.failing_secs.is_some(), subscriber.oldest_secs))
    });
    let mut table = Table::new(&["Bucket", "Sends", "To", ">Backlog", ">Oldest", "State"]);
    for (feed, subscriber) in rows.iter().take(max_rows) {
        let remote =
            subscriber.replication.as_ref().map(|replication| format!("/{}", replication.remote_bucket));
        table.row([
            feed.bucket.clone(),
            if subscriber.kind == SubscriberKind::Notification { "notifications" } else { "replicas" }.into(),
            format!("{}{}", subscriber.target, remote.unwrap_or_default()),
            format!("{}{}", subscriber.backlog, if subscriber.backlog_capped { "+" } else { "" }),
            subscriber.oldest_secs.map_or_default(format_secs),
            state(subscriber),
        ]);
    }
    match rows.len() {
        0 => String::new(),
        count if count > max_rows => {
            format!("{table}and {} more: see `hayloft bucket feed`\n", count - max_rows)
        }
        _ => table.to_string(),
    }
}

/// The subscriber table for `hayloft status`. Empty if there are no subscribers.
pub(super) fn status_section(feeds: &[BucketFeed]) -> String {
    let table = lag_table(feeds, MAX_STATUS_ROWS);
    if table.is_empty() { table } else { format!("\n{table}") }
}

fn show(feed: &BucketFeed) -> String {
    let mut text = lag_table(std::slice::from_ref(feed), usize::MAX);
    if text.is_empty() {
        text += "No notifications and no replication. Start them with `hayloft bucket notify` or `hayloft bucket replicate`.\n";
    }
    let mut pairs = vec![(
        "Undelivered events",
        format!("kept for {}, at most {} in each index shard", format_secs(feed.keep_secs), feed.max_events),
    )];
    for subscriber in &feed.subscribers {
        pairs.extend(
            subscriber
                .last_error
                .as_ref()
                .map(|error| ("Last error", format!("{}: {error}", subscriber.target))),
        );
        let event = subscriber.failing_event.as_ref().map(event_text);
        pairs.extend(event.map(|event| ("Failing event", format!("{}: {event}", subscriber.target))));
        pairs.extend(subscriber.rejected_secs.map(|secs| {
            let (target, count) = (&subscriber.target, subscriber.rejected_events);
            (
                "Rejected and dropped",
                format!(
                    "{target}: {count} events, the last {} ago; the gateways' logs name them",
                    format_secs(secs)
                ),
            )
        }));
        pairs.extend(subscriber.replication.iter().flat_map(replication_fields));
    }
    format!("{text}\n{}", fields(&pairs))
}

fn replication_fields(replication: &ReplicationProgress) -> Vec<(&'static str, String)> {
    let mut pairs =
        vec![("Last full comparison", replication.compared_at.clone().unwrap_or_else(|| "none yet".into()))];
    pairs.extend(replication.compared_objects.map(|count| ("Objects compared so far", count.to_string())));
    for (label, count, note) in [
        ("Old versions not sent", replication.skipped_versions, ""),
        ("SSE-C objects skipped", replication.skipped_encrypted, ""),
        (
            "Vanished unsent",
            replication.vanished_objects,
            " (deleted or lost here before they could be sent)",
        ),
        ("Expiry waits for", replication.deferred_expirations, " (kept until the replica has them)"),
        (
            "Only in the replica",
            replication.extra_objects,
            " (kept, because no client's deletion is on record)",
        ),
    ] {
        pairs.extend((count > 0).then(|| (label, format!("{count}{note}"))));
    }
    pairs.extend(replication.warnings.iter().map(|warning| ("Warning", warning.clone())));
    pairs.extend(replication.failures.iter().map(|failure| ("Not sent", failure.clone())));
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_feed() -> BucketFeed {
        serde_json::from_value(json!({
            "bucketId": "cd".repeat(16), "bucket": "photos", "keepSecs": 604_800, "maxEvents": 1000, "subscribers": [
                {"kind": "replication", "target": "offsite", "backlog": 0, "backlogCapped": false, "lostEvents": false,
                 "replication": {"remoteBucket": "copy", "comparing": false, "failedObjects": 0, "skippedVersions": 0, "extraObjects": 0}},
                {"kind": "notification", "target": "thumbs", "backlog": 500, "backlogCapped": true, "lostEvents": false,
                 "oldestSecs": 10_800, "failingSecs": 600, "lastError": "502\u{1b}",
                 "failingEvent": {"name": "s3:ObjectCreated:Put", "key": "a\nb", "time": "T"}},
            ],
        }))
        .unwrap()
    }

    #[test]
    fn a_feed_shows_the_failing_subscriber_first_and_escapes_its_error() {
        let text = show(&sample_feed());
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            lines[1].contains("thumbs") && lines[1].ends_with("500+     3 h  FAILING for 10 min"),
            "{text}"
        );
        assert!(text.contains("thumbs: ObjectCreated:Put \"a\\nb\" at T\n"), "{text}");
        assert!(lines[2].contains("offsite/copy") && lines[2].ends_with("first copy not complete"), "{text}");
        assert!(
            text.contains("kept for 7 days, at most 1000") && text.contains("thumbs: 502\\u{1b}\n"),
            "{text}"
        );
    }

    #[test]
    fn the_status_lists_a_bounded_number_of_subscribers() {
        assert_eq!(status_section(&[]), "");
        assert!(
            status_section(&vec![sample_feed(); 15]).ends_with("and 10 more: see `hayloft bucket feed`\n")
        );
    }

    #[test]
    fn events_are_checked_before_any_request() {
        assert_eq!(event_name(" put").unwrap(), "s3:ObjectCreated:*");
        assert!(event_name("s3:ObjectCreated:Copy").is_ok());
        assert!(event_name("get").unwrap_err().starts_with("use put, delete"));
        assert!(event_name("s3:ObjectAccessed:*").is_err());
    }
}
