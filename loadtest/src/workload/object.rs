//! Reads, writes, copies and deletes single objects, and records each operation in the history for the consistency checker.

use super::context::WorkloadContext;
use crate::client::{Content, Effect, Error, Head, Payload, S3};
use crate::history::{Generation, Outcome, State};
use std::time::Duration;

/// The delay before a read is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The user metadata field that carries the generation, a number that identifies the write and determines its content.
const GENERATION: &str = "hayloft-generation";
/// The user metadata that identifies the source of a copy's bytes: `GENERATION KEY-IN-HEX`.
const ORIGIN: &str = "hayloft-origin";

/// What a read found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observed {
    /// The object was in this state, and its content was correct.
    State(State),
    /// The object has wrong bytes or no generation in its metadata. A violation was recorded.
    WrongContent,
    /// The request failed, and the failure was counted.
    Failed,
}

fn outcome(result: &Result<(), Error>) -> Outcome {
    match result {
        Ok(()) => Outcome::Acked,
        Err(error) if error.effect() == Effect::None => Outcome::Refused,
        Err(_) => Outcome::Unknown,
    }
}

fn expected_content(key: &str, head: &Head) -> Result<(Generation, Content), Error> {
    let generation = head.metadata.get(GENERATION).and_then(|text| text.parse().ok());
    let generation =
        generation.ok_or_else(|| Error::WrongContent(format!("object without its metadata {GENERATION}")))?;
    let Some(origin) = head.metadata.get(ORIGIN) else {
        return Ok((generation, Content::of(key, generation, head.len)));
    };
    let (source_generation, source) = parse_origin(origin)
        .ok_or_else(|| Error::WrongContent(format!("its metadata {ORIGIN} is {origin:?}")))?;
    Ok((generation, Content::of(&source, source_generation, head.len)))
}

fn parse_origin(text: &str) -> Option<(Generation, String)> {
    let (generation, key) = text.split_once(' ')?;
    Some((generation.parse().ok()?, String::from_utf8(hex::decode(key).ok()?).ok()?))
}

/// Reads an object, checks its bytes, and records its state. After a connection error, it retries at the next gateway up to `read_retries` times.
pub async fn observe(ctx: &WorkloadContext, key: &str) -> Observed {
    let mut retries = Retries::new(ctx, "get");
    let (start, mut state, result) = loop {
        let start = ctx.env.now();
        let mut state = State::Absent;
        let s3 = retries.client();
        let read = s3.get(key, |head| {
            let (generation, content) = expected_content(key, head)?;
            state = State::Present { generation, len: head.len };
            Ok(Some(content))
        });
        let result = read.await;
        if !retries.should_retry(&result).await {
            break (start, state, result);
        }
    };
    match result {
        Ok(_) => {}
        Err(error) if error.is_not_found() => state = State::Absent,
        Err(Error::WrongContent(detail)) => {
            ctx.wrong_content(key, format!("{detail}; the object claims to be {state:?}"));
            return Observed::WrongContent;
        }
        Err(error) => {
            ctx.failed("get", &error);
            return Observed::Failed;
        }
    }
    ctx.succeeded();
    ctx.history.read(key, state, start, ctx.env.now());
    Observed::State(state)
}

/// The retry state of a read.
pub(super) struct Retries<'a> {
    ctx: &'a WorkloadContext,
    operation: &'static str,
    remaining: u32,
    /// The gateway of the next attempt.
    gateway_index: usize,
}

impl<'a> Retries<'a> {
    pub(super) fn new(ctx: &'a WorkloadContext, operation: &'static str) -> Self {
        Self { ctx, operation, remaining: ctx.read_retries, gateway_index: ctx.s3.next_endpoint_index() }
    }

    /// The client for the next attempt: each goes to another gateway.
    pub(super) fn client(&mut self) -> S3 {
        self.gateway_index += 1;
        self.ctx.s3.preferring(self.gateway_index)
    }

    /// Returns true if the connection failed and retries remain. In that case it first counts the failure and pauses.
    pub(super) async fn should_retry<T>(&mut self, result: &Result<T, Error>) -> bool {
        match result {
            Err(error @ (Error::Connect { .. } | Error::Transport { .. })) if self.remaining > 0 => {
                self.ctx.failed(&format!("{} (tried again)", self.operation), error);
                self.remaining -= 1;
                tokio::time::sleep(RETRY_PAUSE).await;
                true
            }
            _ => false,
        }
    }
}

/// Sends a HEAD request, and records the state that its metadata reports.
pub(super) async fn observe_head(ctx: &WorkloadContext, key: &str) {
    let mut retries = Retries::new(ctx, "head");
    let (start, result) = loop {
        let start = ctx.env.now();
        let result = retries.client().head(key).await;
        if !retries.should_retry(&result).await {
            break (start, result);
        }
    };
    let state = match result {
        Ok(head) => match expected_content(key, &head) {
            Ok((generation, _)) => State::Present { generation, len: head.len },
            Err(error) => return ctx.wrong_content(key, error.to_string()),
        },
        Err(error) if error.is_not_found() => State::Absent,
        Err(error) => return ctx.failed("head", &error),
    };
    ctx.succeeded();
    ctx.history.read(key, state, start, ctx.env.now());
}

impl WorkloadContext {
    /// Writes a new generation of `len` bytes, and records the write in the history. With `part_size`, it uses a multipart upload. Returns the
    /// written state and the request's outcome.
    pub async fn write(&self, key: &str, len: u64, part_size: Option<u64>) -> (State, Outcome) {
        let generation = self.history.generation();
        let state = State::Present { generation, len };
        let content = Content::of(key, generation, len);
        let text = generation.to_string();
        let metadata = [(GENERATION, text.as_str())];
        let pending = self.history.begin(key, state, self.env.now());
        let result = match part_size {
            None => self.s3.put(key, Payload::whole(content), &metadata).await.map(|_| ()),
            Some(size) => self.s3.put_multipart(key, content, size, &metadata).await,
        };
        let outcome = outcome(&result);
        self.history.end(pending, outcome, self.env.now());
        self.count(if part_size.is_some() { "multipart" } else { "put" }, &result);
        (state, outcome)
    }

    /// Copies the object `from` to `to` as a new generation, and records the write in the history. Does nothing if `from` does not exist.
    pub async fn copy(&self, from: &str, to: &str) {
        let head = match self.s3.head(from).await {
            Ok(head) => head,
            Err(error) if error.is_not_found() => return self.succeeded(),
            Err(error) => return self.failed("copy's source", &error),
        };
        let Ok((source, _)) = expected_content(from, &head) else {
            return self.wrong_content(from, "the source of a copy claims no generation".into());
        };
        let origin = head.metadata.get(ORIGIN).cloned();
        let origin = origin.unwrap_or_else(|| format!("{source} {}", hex::encode(from)));
        let generation = self.history.generation();
        let text = generation.to_string();
        let metadata = [(GENERATION, text.as_str()), (ORIGIN, origin.as_str())];
        let state = State::Present { generation, len: head.len };
        let pending = self.history.begin(to, state, self.env.now());
        let result = self.s3.copy_if(from, &head.etag, to, &metadata).await;
        let outcome = outcome(&result);
        self.history.end(pending, outcome, self.env.now());
        match result {
            // 404 and 412 are not failures: another client deleted or overwrote the source after the HEAD request.
            Ok(()) | Err(Error::Service { status: 404 | 412, .. }) => self.succeeded(),
            Err(error) => self.failed("copy", &error),
        }
    }

    /// Deletes an object, and records the deletion in the history.
    pub async fn delete(&self, key: &str) -> Outcome {
        let pending = self.history.begin(key, State::Absent, self.env.now());
        let result = self.s3.delete(key).await;
        let outcome = outcome(&result);
        self.history.end(pending, outcome, self.env.now());
        self.count("delete", &result);
        outcome
    }
}
