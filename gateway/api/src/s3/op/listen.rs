//! ListenBucketNotification, MinIO's extension: a response that has a line of JSON for each event of a bucket.
//!
//! Each line carries the position from which a later request resumes. The response ends without an error when the gateway stops
//! or the caller can no longer be authorized; the client's next request then gets the error.

use super::{Context, set};
use crate::auth::SignatureVersion;
use crate::s3::S3Response;
use crate::s3::copy_source::CopySource;
use crate::s3::error::{S3Error, S3Result};
use crate::s3::event_record::{self, Message, Source};
use crate::s3::request::S3Request;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream, SelectAll};
use hayloft_common::id::BucketId;
use hayloft_common::schema::feed::{Cursor, Event};
use hayloft_common::schema::setting::{Dialect, EventFilter, EventNameError, EventSet};
use hayloft_gateway_data::items::poll::PollPermit;
use hayloft_gateway_data::{Batch, Bucket, Shard};
use hayloft_gateway_http::body::ResponseBody;
use http::Response;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};
use tokio::time::{Instant, sleep_until};

const RESUME_PARAMETER: &str = "hayloft-after";
const DEFAULT_PING_SECS: u64 = 10;
const MAX_PING_SECS: u64 = 300;
/// The maximum number of concurrent metadata reads per listener.
const METADATA_READS: usize = 16;
const REAUTHORIZE_INTERVAL: Duration = Duration::from_secs(30);

pub(in crate::s3) async fn listen(cx: Context, bucket: Arc<Bucket>) -> S3Result<S3Response> {
    let request = &cx.request;
    if request.requester.caller.signature == Some(SignatureVersion::V2) {
        // Version 2 does not sign `events`, so a presigned listing could be turned into this call.
        return Err(S3Error::invalid_request("Listening for events requires signature version 4."));
    }
    let (filter, ping_interval) = (Arc::new(filter(request)?), ping_interval(request)?);
    let shard_count = usize::from(bucket.row.index_shards);
    let resumed = request
        .query
        .get(RESUME_PARAMETER)
        .map(|text| Position::parse(text, bucket.id(), shard_count))
        .transpose()?;
    let poll = cx.gateway.items.admit_poll(shard_count, request.requester.is_anonymous())?;
    // Open the feed before responding: clients expect an event for every write that begins after the response headers are sent.
    let opened = cx.gateway.control.open_feed(bucket.id()).await?;
    let position = resumed.unwrap_or_else(|| Position { bucket: bucket.id(), cursors: opened.clone() });
    let cursors = opened.into_iter().zip(position.cursors.iter().copied());
    let batches = stream::select_all(Shard::all(&bucket.row).zip(cursors).map(|(shard, cursors)| {
        let batches = cx.config.polls.readers.follow(&cx.gateway.feed, shard, cursors, filter.clone());
        batches.map(move |batch| (usize::from(shard.index), batch)).boxed()
    }));
    request.slot.release();
    let now = Instant::now();
    let (next_ping, next_check) = (now + ping_interval, now + REAUTHORIZE_INTERVAL);
    let mut listener =
        Listener { cx, filter, batches, position, ping_interval, next_ping, next_check, _poll: poll };
    let first = stream::iter([Ok(listener.ping())]);
    let lines =
        stream::unfold(listener, |mut listener| async move { Some((listener.next().await?, listener)) });
    let mut response = Response::new(ResponseBody::Stream { stream: first.chain(lines).boxed(), left: None });
    set(response.headers_mut(), "content-type", "application/x-ndjson");
    set(response.headers_mut(), "cache-control", "no-store");
    // Tell nginx not to buffer the stream.
    set(response.headers_mut(), "x-accel-buffering", "no");
    Ok(response)
}

fn filter(request: &S3Request) -> S3Result<EventFilter> {
    let mut events = EventSet::default();
    for (parameter, name) in request.query.iter().filter(|(parameter, _)| *parameter == "events") {
        match EventSet::parse(name) {
            Ok(named) => events = events.union(named),
            Err(EventNameError::NeverSent(_)) => {}
            Err(error) => return Err(S3Error::argument(parameter, name, error.to_string())),
        }
    }
    let text = |name| request.query.get(name).unwrap_or_default().to_owned();
    Ok(EventFilter { events, prefix: text("prefix"), suffix: text("suffix"), dialect: Dialect::Minio })
}

fn ping_interval(request: &S3Request) -> S3Result<Duration> {
    let seconds = request.number("ping")?.unwrap_or(DEFAULT_PING_SECS);
    if !(1..=MAX_PING_SECS).contains(&seconds) {
        let text = format!("ping must be a number of seconds from 1 to {MAX_PING_SECS}.");
        return Err(S3Error::argument("ping", &seconds.to_string(), text));
    }
    Ok(Duration::from_secs(seconds))
}

/// A cursor for each shard of a bucket. Clients see it as one opaque token.
#[derive(Debug, PartialEq, Eq)]
struct Position {
    bucket: BucketId,
    cursors: Vec<Cursor>,
}

impl Position {
    /// A prefix of the bucket id, long enough to distinguish the bucket from a deleted one of the same name.
    fn tag(bucket: BucketId) -> String {
        bucket.to_string().chars().take(12).collect()
    }

    fn parse(text: &str, bucket: BucketId, shards: usize) -> S3Result<Self> {
        let refused = |why: &str| {
            S3Error::argument(RESUME_PARAMETER, text, format!("{why} Listen without it to start from now."))
        };
        let mut parts = text.split('_');
        let tag = parts.next().unwrap_or_default();
        match parts.map(str::parse).collect::<Result<Vec<Cursor>, _>>() {
            Ok(cursors) if cursors.len() == shards && tag == Self::tag(bucket) => {
                Ok(Self { bucket, cursors })
            }
            Ok(cursors) if !cursors.is_empty() => {
                Err(refused("The cursor belongs to another bucket, or to a deleted one of this name."))
            }
            _ => Err(refused("The cursor is not valid.")),
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Self::tag(self.bucket))?;
        self.cursors.iter().try_for_each(|cursor| write!(f, "_{cursor}"))
    }
}

#[derive(Serialize)]
struct Line {
    #[serde(flatten)]
    message: Message,
    #[serde(rename = "Cursor")]
    cursor: String,
}

/// The state of one response. It advances only while the client reads.
struct Listener {
    cx: Context,
    filter: Arc<EventFilter>,
    /// The event batches of all shards, each paired with its shard index.
    batches: SelectAll<BoxStream<'static, (usize, Batch)>>,
    position: Position,
    ping_interval: Duration,
    next_ping: Instant,
    next_check: Instant,
    _poll: PollPermit,
}

impl Listener {
    /// The next lines, or `None` at the end of the response.
    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        let stop = self.cx.config.polls.stop.clone();
        loop {
            let (shard, batch) = tokio::select! {
                biased; // A steady stream of events must not delay shutdown, reauthorization or pings.
                () = stop.cancelled() => return None,
                () = sleep_until(self.next_check) => {
                    self.reauthorize().await?;
                    continue;
                }
                () = sleep_until(self.next_ping) => return Some(Ok(self.ping())),
                next = self.batches.next() => next?,
            };
            // Also reauthorize on a gap, to detect a deleted bucket: deleting a bucket closes its feed, which looks like a gap.
            if batch.gap.is_some() || Instant::now() >= self.next_check {
                self.reauthorize().await?;
            }
            let reads: Vec<_> =
                batch.events.iter().map(|event| message(&self.cx, &self.filter, event)).collect();
            let messages = stream::iter(reads).buffered(METADATA_READS).collect().await;
            match self.lines(shard, &batch, messages) {
                Ok(lines) if lines.is_empty() => {}
                lines => return Some(lines.map(Bytes::from)),
            }
        }
    }

    /// Returns `None` if the response must end.
    async fn reauthorize(&mut self) -> Option<()> {
        // End an operator's stream at each periodic check. Only the console can validate the session, and it does so when the
        // client reconnects.
        if self.cx.request.requester.is_operator() && Instant::now() >= self.next_check {
            return None;
        }
        let checked = Box::pin(self.cx.reauthorize()).await;
        checked.inspect_err(|error| tracing::debug!(%error, "disconnecting a listener")).ok()?;
        if Instant::now() >= self.next_check {
            self.next_check = Instant::now() + REAUTHORIZE_INTERVAL;
        }
        Some(())
    }

    fn ping(&mut self) -> Bytes {
        self.next_ping = Instant::now() + self.ping_interval;
        format!("{{\"Records\":[],\"Cursor\":\"{}\"}}\n", self.position).into()
    }

    fn lines(&mut self, shard: usize, batch: &Batch, messages: Vec<Option<Message>>) -> io::Result<Vec<u8>> {
        let Self { cx, position, .. } = self;
        let source = source(cx);
        let mut text = Vec::new();
        // A line's cursor resumes at the next event. Events with the same timestamp are then repeated, never skipped.
        let mut write = |message: Option<Message>, next: usize| {
            let date = batch.events.get(next).map_or(batch.cursor.date, |event| event.date.saturating_sub(1));
            position.cursors[shard] = Cursor { date, ..batch.cursor };
            if let Some(message) = message {
                serde_json::to_writer(&mut text, &Line { message, cursor: position.to_string() })?;
                text.push(b'\n');
            }
            Ok::<_, io::Error>(())
        };
        write(batch.gap.map(|gap| event_record::gap(&source, &gap, cx.config.polls.env.wall_millis())), 0)?;
        for (index, message) in messages.into_iter().enumerate() {
            write(message, index + 1)?;
        }
        Ok(text)
    }
}

fn source(cx: &Context) -> Source<'_> {
    Source {
        bucket: &cx.request.bucket,
        region: &cx.config.auth.region,
        configuration_id: "",
        dialect: Dialect::Minio,
    }
}

/// The record of an event. It has the object's metadata only if the caller may read the object.
async fn message(cx: &Context, filter: &EventFilter, event: &Event) -> Option<Message> {
    let change = &event.change;
    // Match the prefix literally as well, without wildcards, because policies authorize it as literal text.
    let name = filter.select(event).filter(|_| change.key.starts_with(&filter.prefix))?;
    let mut message = event_record::listen_event(&source(cx), name, event);
    let version = change.version.as_deref().and_then(|name| name.parse().ok());
    let object = CopySource { bucket: cx.request.bucket.clone(), key: change.key.clone(), version };
    if let Ok(permit) = Box::pin(cx.authorize_source(&object)).await
        && !permit.needs_object_check()
        && let Err(error) = Box::pin(message.add_metadata(&cx.gateway, permit.bucket(), event)).await
    {
        // Send the event anyway: MinIO's clients cannot resume, so they would miss it if the response ended.
        tracing::debug!(%error, "a listener gets an event without its object's metadata");
    }
    Some(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_is_read_back_only_for_its_bucket() {
        let (own, other) = (BucketId([0xab; 16]), BucketId([0xcd; 16]));
        let cursors = vec![Cursor { generation: 1, date: 2 }, Cursor { generation: 3, date: 0 }];
        let position = Position { bucket: own, cursors };
        let text = position.to_string();
        assert_eq!(Position::parse(&text, own, 2).unwrap(), position);
        assert!(Position::parse(&text, other, 2).unwrap_err().message.contains("another bucket"));
        assert!(Position::parse(&text, own, 1).is_err());
        for text in ["", "abababababab", "abababababab_x"] {
            assert!(Position::parse(text, own, 1).unwrap_err().message.contains("not valid"), "{text}");
        }
    }
}
