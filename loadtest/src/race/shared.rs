//! What all clients of a race share: options, and the classification of responses.

use crate::client::{Effect, Error, If, S3};
use crate::testbed::TestbedArgs;
use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use hayloft_common::env::Env;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a client retries one operation.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_mins(5);

/// Options of `race`.
#[derive(Debug, Args)]
pub struct RaceArgs {
    /// Rounds in which all clients create one object
    #[arg(long, default_value_t = 1000)]
    pub(super) rounds: u32,
    /// Clients that race to create the object
    #[arg(long, default_value_t = 50)]
    pub(super) clients: u32,
    /// Concurrent rounds, each on its own object
    #[arg(long, default_value_t = 4)]
    pub(super) lanes: u32,
    /// Clients that increment a shared counter
    #[arg(long, default_value_t = 20)]
    pub(super) counters: u32,
    /// Increments per client
    #[arg(long, default_value_t = 25)]
    pub(super) increments: u64,
    /// Clients on the hot key
    #[arg(long, default_value_t = 100)]
    pub(super) hot_clients: u32,
    /// Seconds on the hot key
    #[arg(long, default_value_t = 20)]
    pub(super) hot_seconds: u64,
    /// Inject no faults
    #[arg(long)]
    pub(super) no_faults: bool,
    #[command(flatten)]
    pub(super) testbed: TestbedArgs,
}

/// The outcome of a conditional write.
pub(super) enum Outcome {
    Written,
    /// The precondition failed, and nothing was written.
    Refused,
    /// Nothing was written; it may be tried again.
    Retryable,
    /// It may have been written, or may still be.
    Unknown,
}

/// The final answer to a client that tried to create an object.
pub(super) struct CreateResult {
    pub(super) won: bool,
    /// An earlier attempt has an unknown outcome.
    pub(super) unknown: bool,
}

/// What all clients share; cheap to clone.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) env: Env,
    pub(super) s3: S3,
    /// Answers by kind.
    pub(super) responses: Arc<Mutex<BTreeMap<String, u64>>>,
    /// The first error message of each kind of failure with an unknown outcome.
    pub(super) first_errors: Arc<Mutex<BTreeMap<String, String>>>,
}

impl Shared {
    /// The S3 client for attempt `attempt` of client `n`. Each attempt uses another gateway.
    pub(super) fn client(&self, n: u32, attempt: u32) -> S3 {
        self.s3.pinned((n + attempt) as usize)
    }

    /// Counts the response to a conditional write, and classifies it.
    pub(super) fn record<T>(&self, result: Result<T, Error>) -> Outcome {
        let kind = result.as_ref().map_or_else(Error::kind, |_| "200".to_owned());
        *self.responses.lock().entry(kind).or_default() += 1;
        let Err(error) = result else { return Outcome::Written };
        match (error.code(), error.effect()) {
            (Some("PreconditionFailed" | "NoSuchKey"), _) => Outcome::Refused,
            (_, Effect::None) => Outcome::Retryable,
            (_, Effect::Unknown) => {
                self.first_errors.lock().entry(error.kind()).or_insert_with(|| error.to_string());
                Outcome::Unknown
            }
        }
    }

    /// Creates an object unless it exists. Retries until the answer is definite.
    pub(super) async fn create(self, key: String, client: u32, body: Bytes) -> Result<CreateResult> {
        let deadline = self.env.now() + RETRY_TIMEOUT;
        let (mut attempt, mut unknown) = (0, false);
        loop {
            let put = self.client(client, attempt).put_if(&key, body.clone(), If::Absent).await;
            match self.record(put) {
                Outcome::Written => return Ok(CreateResult { won: true, unknown }),
                Outcome::Refused => return Ok(CreateResult { won: false, unknown }),
                Outcome::Retryable => {}
                Outcome::Unknown => unknown = true,
            }
            ensure!(
                self.env.now() < deadline,
                "client {client} got no answer on {key} for {RETRY_TIMEOUT:?}"
            );
            self.pause(Duration::from_millis(200)).await;
            attempt += 1;
        }
    }

    /// Reads an object that must exist. Retries other failures.
    pub(super) async fn read(&self, key: &str, client: u32) -> Result<Bytes> {
        let (deadline, mut attempt) = (self.env.now() + RETRY_TIMEOUT, 0);
        loop {
            match self.client(client, attempt).fetch(key).await {
                Ok((_, body)) => return Ok(body),
                Err(error) if error.is_not_found() => bail!("{key} was created, but is missing"),
                Err(error) if self.env.now() > deadline => {
                    return Err(error).with_context(|| format!("cannot read {key}"));
                }
                Err(_) => self.pause(Duration::from_millis(500)).await,
            }
            attempt += 1;
        }
    }

    /// A random pause.
    pub(super) async fn pause(&self, max_pause: Duration) {
        let max_pause = u64::try_from(max_pause.as_micros()).unwrap_or(u64::MAX).max(1);
        tokio::time::sleep(Duration::from_micros(self.env.random_u64() % max_pause)).await;
    }
}
