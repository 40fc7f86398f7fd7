//! Clients that race for a few objects with conditional writes, and read them with plain GETs. Each key's history must be linearizable.

use super::{WorkloadContext, run_concurrently};
use crate::check::linear::{self, Call, Ended, Observation, Predicate, Value};
use crate::client::{Effect, Error, If, Payload};
use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

const CLIENTS: u64 = 6;
/// Clients move on to a new key this often, which keeps the search for an order small.
const KEY_PERIOD: Duration = Duration::from_millis(250);
const MAX_STATES: usize = 10_000_000;
/// The length of the objects that are stored in blocks.
const LARGE: usize = 40 << 10;

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Request {
    Get,
    Create { value: u64 },
    Swap { expected: u64, value: u64 },
    Put { value: u64 },
    Delete,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(tag = "outcome", rename_all = "snake_case")]
enum Response {
    Written,
    Found { found: u64 },
    NotFound,
    PreconditionFailed,
    NoEffect,
    Unknown,
}

impl From<&Error> for Response {
    fn from(error: &Error) -> Self {
        match (error.code(), error.effect()) {
            (Some("NoSuchKey"), _) => Self::NotFound,
            (Some("PreconditionFailed"), _) => Self::PreconditionFailed,
            (_, Effect::None) => Self::NoEffect,
            (_, Effect::Unknown) => Self::Unknown,
        }
    }
}

/// A request and what its client was told. As JSON, it is a line of the history that `loadtest/porcupine` checks.
#[derive(Clone, Debug, Serialize)]
pub struct Record {
    round: u64,
    key: String,
    start_ns: u64,
    end_ns: u64,
    #[serde(flatten)]
    request: Request,
    #[serde(flatten)]
    response: Response,
}

impl Record {
    /// `None` if the request neither changed nor revealed anything.
    fn call(&self) -> Option<Call> {
        let (when, new): (Predicate, Value) = match self.request {
            Request::Get => (Predicate::Never, None),
            Request::Create { value } => (Predicate::Absent, Some(value)),
            Request::Swap { expected, value } => (Predicate::Is(expected), Some(value)),
            Request::Put { value } => (Predicate::Always, Some(value)),
            Request::Delete => (Predicate::Always, None),
        };
        let ended = match self.response {
            Response::Written => Ended::Done,
            Response::Found { found } => Ended::Failed(Observation::Exactly(Some(found))),
            Response::NotFound => Ended::Failed(Observation::Nothing),
            Response::PreconditionFailed => Ended::Failed(Observation::Something),
            Response::Unknown if when != Predicate::Never => Ended::Unknown,
            Response::Unknown | Response::NoEffect => return None,
        };
        let [start, end] = [self.start_ns, self.end_ns].map(Duration::from_nanos);
        Some(Call { when, new, start, end, ended })
    }
}

/// One round of the workload, on keys of its own.
#[derive(Clone, Copy)]
pub struct Contenders {
    pub round: u64,
    pub seed: u64,
    /// Also put and delete without a condition, which needs a bucket with monotonic reads.
    pub has_plain_writes: bool,
}

impl Contenders {
    /// Runs the clients until `ctx` is stopped.
    pub async fn run(self, ctx: WorkloadContext) -> Result<Vec<Record>> {
        let clients = (0..CLIENTS).map(|client| self.client(ctx.clone(), client));
        let records: Option<Vec<_>> =
            run_concurrently(&ctx.env, "contender", clients).await.into_iter().collect();
        Ok(records.ok_or_else(|| anyhow!("a client panicked"))?.concat())
    }

    async fn client(self, ctx: WorkloadContext, client: u64) -> Vec<Record> {
        let (mut random, mut records) = (SmallRng::seed_from_u64(self.seed ^ client), Vec::new());
        // The key, value and ETag that this client has just read.
        let mut seen: Option<(String, u64, String)> = None;
        while !ctx.stopped() {
            let s3 = ctx.s3.pinned(random.random_range(0..ctx.s3.endpoints()));
            let (start, value) = (ctx.env.now(), ctx.history.generation());
            let mut key = format!("contended/{}/{}", self.round, start.as_millis() / KEY_PERIOD.as_millis());
            let width = if random.random_bool(0.1) { LARGE } else { 0 };
            let body = Bytes::from(format!("{value:width$}"));
            let written = |_| Response::Written;
            let (request, result) = match (random.random_range(0..10), seen.take()) {
                (0..6, Some((seen_key, expected, etag))) => {
                    key = seen_key;
                    (
                        Request::Swap { expected, value },
                        s3.put_if(&key, body, If::Etag(&etag)).await.map(written),
                    )
                }
                (0..3, None) => {
                    (Request::Create { value }, s3.put_if(&key, body, If::Absent).await.map(written))
                }
                (8, _) if self.has_plain_writes => {
                    (Request::Put { value }, s3.put(&key, Payload::Bytes(body), &[]).await.map(written))
                }
                (9, _) if self.has_plain_writes => {
                    (Request::Delete, s3.delete(&key).await.map(|()| Response::Written))
                }
                _ => {
                    let found = s3.fetch(&key).await.map(|(etag, body)| {
                        // No write has the value 0, so the checkers reject a damaged object.
                        let found = String::from_utf8_lossy(&body).trim().parse().unwrap_or(0);
                        seen = Some((key.clone(), found, etag));
                        Response::Found { found }
                    });
                    (Request::Get, found)
                }
            };
            let [start_ns, end_ns] = [start, ctx.env.now()].map(|time| time.as_nanos() as u64);
            let response = result.as_ref().map_or_else(Response::from, |response| *response);
            records.push(Record { round: self.round, key, start_ns, end_ns, request, response });
            if let (Err(error), Response::Unknown | Response::NoEffect) = (&result, response) {
                ctx.failed("contended", error);
                tokio::time::sleep(KEY_PERIOD).await;
            }
        }
        records
    }
}

/// Fails unless the records of each key are linearizable.
pub fn check_order(records: &[Record]) -> Result<()> {
    let mut keys: BTreeMap<&str, Vec<Call>> = BTreeMap::new();
    for record in records {
        keys.entry(&record.key).or_default().extend(record.call());
    }
    for (key, calls) in keys {
        if let Some(violation) =
            linear::order(key, &calls, MAX_STATES).map_err(|undecided| anyhow!(undecided))?
        {
            bail!("{violation}");
        }
    }
    Ok(())
}
