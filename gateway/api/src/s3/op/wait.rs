//! `x-hayloft-wait` on GetObject and HeadObject: a long poll that repeats the read whenever the object changes.
//!
//! Every attempt is an ordinary read with a new authorization, and only its redacted result decides whether to wait. A caller
//! therefore learns nothing, not even from the timing, that polling would not show.

use super::Context;
use crate::s3::error::{Code, S3Error, S3Result};
use crate::s3::headers::has;
use crate::s3::{S3Response, conceal};
use futures::future::BoxFuture;
use hayloft_gateway_data::Bucket;
use http::StatusCode;
use std::time::Duration;
use tokio::time::Instant;

pub(super) const HEADER: &str = "x-hayloft-wait";
const CONDITIONS: [&str; 4] = ["if-match", "if-none-match", "if-modified-since", "if-unmodified-since"];
const MAX_WAIT_SECS: u64 = 600;
/// Operators get a shorter maximum wait, because their console session cannot be revalidated here.
const MAX_OPERATOR_WAIT: Duration = Duration::from_secs(30);

/// GetObject or HeadObject without waiting.
type Attempt = for<'a> fn(&'a Context, &'a Bucket) -> BoxFuture<'a, S3Result<S3Response>>;

/// Repeats `attempt` while it returns 304, or 404 to a request without conditions.
pub(super) async fn read(mut cx: Context, attempt: Attempt) -> S3Result<S3Response> {
    let deadline = Instant::now() + requested_wait(&cx)?;
    let awaits_creation = !CONDITIONS.iter().any(|name| has(&cx.request.headers, name));
    let stop = cx.config.polls.stop.clone();
    // Start watching before the first read, so that a change right after that read is not missed.
    let mut watch = cx.gateway.objects.watch(cx.permit()?.bucket(), cx.object_key()?);
    let mut poll = None;
    loop {
        // The final read starts after the deadline.
        let is_last = Instant::now() >= deadline || stop.is_cancelled();
        let permit = cx.permit()?.clone();
        let outcome = conceal::result(&permit, attempt(&cx, permit.bucket()).await);
        let is_unchanged = match &outcome {
            Ok(response) => response.status() == StatusCode::NOT_MODIFIED,
            Err(error) => awaits_creation && error.code == Code::NoSuchKey,
        };
        if is_last || !is_unchanged {
            return outcome;
        }
        if poll.is_none() {
            poll = Some(cx.gateway.items.admit_poll(1, cx.request.requester.is_anonymous())?);
            cx.request.slot.release();
        }
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = tokio::time::sleep_until(deadline) => {}
            () = watch.changed() => {}
        }
        cx.reauthorize().await?;
    }
}

fn requested_wait(cx: &Context) -> S3Result<Duration> {
    let text = cx.request.header(HEADER)?.unwrap_or_default();
    let refused = |why: String| S3Error::argument(HEADER, text, why);
    if cx.version().is_some() || cx.snapshot.is_some() {
        return Err(refused(format!(
            "{HEADER} cannot be used with a version or a snapshot, because they never change."
        )));
    }
    let seconds = text.parse().ok().filter(|seconds| *seconds <= MAX_WAIT_SECS);
    let wait = seconds
        .map(Duration::from_secs)
        .ok_or_else(|| refused(format!("{HEADER} must be a number of seconds from 0 to {MAX_WAIT_SECS}.")))?;
    Ok(if cx.request.requester.is_operator() { wait.min(MAX_OPERATOR_WAIT) } else { wait })
}
