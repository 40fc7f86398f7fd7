//! Acquiring, renewing and releasing a lock.
//!
//! Every write is conditional on the preceding read, so only one of several concurrent clients succeeds. A write whose response
//! was lost is confirmed by writing again. Reading it back is not enough: another client may not have seen the write, and could overwrite it.
//! A waiting client long-polls until the lock changes or the lease may have expired. With a store that
//! does not support long polling, the client polls at random intervals of at most 15 s.

use super::state::{LockState, NotALock, Observed, Precondition, Step, Watch, holds_until};
use crate::ctl::table::printable;
use hayloft_common::env::{BackOff, Env};
use hayloft_common::errln;
use std::time::Duration;

/// The polling interval of a waiting client.
const POLL_INTERVAL: BackOff =
    BackOff { first: Duration::from_millis(500), longest: Duration::from_secs(15) };
/// Longest delay before retrying a write that conflicted or got no response.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The longest duration of a long poll. Proxies commonly time out after a minute.
const MAX_WAIT_SECS: u64 = 30;
const RELEASE_ATTEMPTS: usize = 5;

/// Why an operation on a lock failed.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error(transparent)]
    NotALock(#[from] NotALock),
    /// A permanent failure: access denied, no such bucket, a wrong key, an untrusted certificate.
    #[error("{0}")]
    Refused(String),
    /// A transient failure. From [`Object::put`] it means that the request was not sent.
    #[error("{0}")]
    Unavailable(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PutOutcome {
    /// The write succeeded, with this `ETag`.
    Written(String),
    /// The condition failed, and nothing was written.
    Refused,
    /// The write may or may not have been applied. The string gives the reason.
    Unknown(String),
}

/// The object that a lock lives in.
pub trait Object: Send + Sync {
    /// Reads the current state.
    fn get(&self) -> impl Future<Output = Result<Option<Observed>, LockError>> + Send;
    /// Reads the state once it differs from `known`, or after `seconds`. A store that cannot wait answers at once.
    fn wait(
        &self,
        known: &Observed,
        seconds: u64,
    ) -> impl Future<Output = Result<Option<Observed>, LockError>> + Send;
    /// Writes `state` if the precondition holds.
    fn put(
        &self,
        precondition: &Precondition,
        state: &LockState,
    ) -> impl Future<Output = Result<PutOutcome, LockError>> + Send;
}

#[derive(Clone, Debug)]
pub struct AcquireRequest {
    /// Informational only.
    pub owner: String,
    pub lease: Duration,
    /// How long to wait for the lock. `None` waits indefinitely.
    pub wait: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    pub etag: String,
    pub state: LockState,
    /// When the last acknowledged write was sent.
    pub sent: Duration,
}

impl Held {
    /// The time until which the holder may safely assume that it holds the lock.
    pub fn until(&self) -> Duration {
        holds_until(self.sent, self.lease())
    }

    /// How long the lock stays valid without renewal.
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.state.lease_ms)
    }

    fn token(&self) -> &str {
        self.state.token.as_deref().unwrap_or_default()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Renewed {
    Yes,
    /// Another client holds the lock, or it was released.
    Lost,
    /// No response; the renewal should be retried.
    Unknown(String),
}

/// When a waiting client reads the lock.
enum Read {
    Now,
    OnChange { known: Observed, seconds: u64 },
}

impl Read {
    /// Whether the store was asked to wait, but returned an unchanged state early.
    fn returned_early(&self, observed: Option<&Observed>, elapsed: Duration) -> bool {
        match self {
            Self::Now => false,
            Self::OnChange { known, seconds } => {
                observed == Some(known) && elapsed < Duration::from_secs(*seconds) * 9 / 10
            }
        }
    }
}

/// A client for the lock stored in one object.
pub struct Lock<O> {
    pub env: Env,
    pub object: O,
}

impl<O: Object> Lock<O> {
    /// A random duration below `max`.
    fn jitter(&self, max: Duration) -> Duration {
        let max = u64::try_from(max.as_micros()).unwrap_or(u64::MAX).max(1);
        Duration::from_micros(self.env.random_u64() % max)
    }

    /// `state` with a new expiry time and a unique write id.
    fn stamped(&self, state: LockState) -> LockState {
        let end = self.env.wall_millis().saturating_add(state.lease_ms);
        let end = jiff::Timestamp::from_millisecond(i64::try_from(end).unwrap_or(i64::MAX));
        LockState {
            expires: end.map_or_default(|time| time.to_string()),
            write: hex::encode(self.env.random_bytes::<8>()),
            ..state
        }
    }

    /// Waits for the lock and acquires it. Returns `None` on timeout.
    pub async fn acquire(&self, request: &AcquireRequest) -> Result<Option<Held>, LockError> {
        let token = hex::encode(self.env.random_bytes::<16>());
        let mut watch = Watch::new(&token);
        let deadline = request.wait.map(|wait| self.env.now() + wait);
        let mut next = Read::Now;
        let (mut poll_count, mut conflicts, mut has_warned) = (0, 0, false);
        loop {
            let read_started = self.env.now();
            let read = match &next {
                Read::Now => self.object.get().await,
                Read::OnChange { known, seconds } => self.object.wait(known, *seconds).await,
            };
            let previous = std::mem::replace(&mut next, Read::Now);
            let now = self.env.now();
            let sleep = match read.map(|observed| (watch.observe(observed.as_ref(), now), observed)) {
                Ok((Step::Acquire { precondition, fence }, _)) => {
                    let state = self.stamped(LockState::held(fence, &token, &request.owner, request.lease));
                    let sent = self.env.now();
                    match self.object.put(&precondition, &state).await {
                        Ok(PutOutcome::Written(etag)) => return Ok(Some(Held { etag, state, sent })),
                        // Retry immediately after the first lost race, because the winner may release the lock soon.
                        Ok(PutOutcome::Refused) if conflicts == 0 => {
                            conflicts += 1;
                            Duration::ZERO
                        }
                        Ok(_) | Err(LockError::Unavailable(_)) => self.jitter(RETRY_DELAY),
                        Err(error) => return Err(error),
                    }
                }
                Ok((Step::Wait { until }, observed)) => {
                    conflicts = 0;
                    let end = deadline.map_or(until, |deadline| deadline.min(until));
                    let mut sleep = Duration::ZERO;
                    let returned_early =
                        previous.returned_early(observed.as_ref(), now.saturating_sub(read_started));
                    if returned_early || end.saturating_sub(now).as_secs() == 0 {
                        // Jitter, so that waiting clients do not all retry when the lease expires.
                        sleep = self
                            .next_poll_delay(&mut poll_count)
                            .min(until.saturating_sub(now) + self.jitter(RETRY_DELAY));
                    }
                    let seconds = end.saturating_sub(now + sleep).as_secs().min(MAX_WAIT_SECS);
                    if let (Some(known), 1..) = (observed, seconds) {
                        next = Read::OnChange { known, seconds };
                    }
                    sleep
                }
                Err(LockError::Unavailable(reason)) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        errln!("hayloft: warning: cannot read the lock: {}", printable(&reason));
                    }
                    self.next_poll_delay(&mut poll_count)
                }
                Err(error) => return Err(error),
            };
            match deadline.map(|deadline| deadline.saturating_sub(self.env.now())) {
                Some(Duration::ZERO) => return Ok(None),
                left => tokio::time::sleep(left.map_or(sleep, |left| left.min(sleep))).await,
            }
        }
    }

    /// Increments `poll_count`, and returns a delay with exponential backoff and jitter.
    fn next_poll_delay(&self, poll_count: &mut u32) -> Duration {
        *poll_count = poll_count.saturating_add(1);
        let longest = POLL_INTERVAL.wait(*poll_count);
        longest / 2 + self.jitter(longest / 2)
    }

    /// Reads the lock. Returns `None` unless it is held by `token`.
    pub async fn find(&self, token: &str) -> Result<Option<Held>, LockError> {
        let sent = self.env.now();
        let observed =
            self.object.get().await?.filter(|observed| observed.state.token.as_deref() == Some(token));
        Ok(observed.map(|Observed { etag, state }| Held { etag, state, sent }))
    }

    /// Restarts the lease.
    pub async fn renew(&self, held: &mut Held) -> Result<Renewed, LockError> {
        loop {
            let state = self.stamped(held.state.clone());
            let sent = self.env.now();
            match self.object.put(&Precondition::Etag(held.etag.clone()), &state).await? {
                PutOutcome::Written(etag) => {
                    *held = Held { etag, state, sent };
                    return Ok(Renewed::Yes);
                }
                PutOutcome::Unknown(reason) => return Ok(Renewed::Unknown(reason)),
                PutOutcome::Refused => match self.find(held.token()).await {
                    // We still hold the lock: an earlier renewal succeeded without a response, or this one hit a write conflict. Retry with
                    // the current ETag.
                    Ok(Some(found)) => {
                        held.etag = found.etag;
                        tokio::time::sleep(self.jitter(RETRY_DELAY)).await;
                    }
                    Ok(None) => return Ok(Renewed::Lost),
                    Err(LockError::Unavailable(reason)) => return Ok(Renewed::Unknown(reason)),
                    Err(error) => return Err(error),
                },
            }
        }
    }

    /// Renews the lock after each third of the lease. Returns, with the reason, only when the lock is lost or must be assumed lost.
    pub async fn keep_alive(&self, held: &mut Held) -> Result<String, LockError> {
        loop {
            let end = held.until();
            let mut pause = held.lease() / 3;
            let renewed = async {
                loop {
                    tokio::time::sleep(pause).await;
                    match self.renew(held).await {
                        Ok(Renewed::Yes) => return Ok(None),
                        Ok(Renewed::Lost) => {
                            return Ok(Some("another client has acquired the lock".to_owned()));
                        }
                        Ok(Renewed::Unknown(_)) | Err(LockError::Unavailable(_)) => {
                            pause = RETRY_DELAY + self.jitter(RETRY_DELAY);
                        }
                        Err(error) => return Err(error),
                    }
                }
            };
            let left = end.saturating_sub(self.env.now());
            match tokio::time::timeout(left, renewed).await {
                Ok(Ok(None)) => {}
                Ok(Ok(Some(reason))) => return Ok(reason),
                Ok(Err(error)) => return Err(error),
                Err(_) => return Ok("the lock could not be renewed in time".to_owned()),
            }
        }
    }

    /// Releases the lock of `token`. Returns false if `token` no longer holds it.
    pub async fn release(&self, token: &str) -> Result<bool, LockError> {
        let mut last_error = "it kept being modified concurrently".to_owned();
        for _ in 0..RELEASE_ATTEMPTS {
            match self.object.get().await {
                Ok(Some(Observed { etag, state })) if state.token.as_deref() == Some(token) => {
                    let free = self.stamped(state.free(token));
                    match self.object.put(&Precondition::Etag(etag), &free).await {
                        Ok(PutOutcome::Written(_)) => return Ok(true),
                        Ok(PutOutcome::Refused) => {}
                        Ok(PutOutcome::Unknown(reason)) | Err(LockError::Unavailable(reason)) => {
                            last_error = reason;
                        }
                        Err(error) => return Err(error),
                    }
                }
                // The lock may have been released by an attempt whose response was lost.
                Ok(Some(observed)) => return Ok(observed.state.released.as_deref() == Some(token)),
                Ok(None) => return Ok(false),
                Err(LockError::Unavailable(reason)) => last_error = reason,
                Err(error) => return Err(error),
            }
            tokio::time::sleep(RETRY_DELAY + self.jitter(RETRY_DELAY)).await;
        }
        Err(LockError::Unavailable(format!(
            "the lock could not be released, and will expire with its lease: {last_error}"
        )))
    }
}

#[cfg(test)]
mod tests;
