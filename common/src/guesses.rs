//! Limits the guessing of secrets (`deploy/docs/security.md`, "Guessing").
//!
//! After a few failures, a client's attempts with one credential are answered in turns. A correct attempt waits like a wrong one, or a
//! quick answer would reveal it. It passes at once only if its connection's last attempt was correct, or the secret is too long to guess.

use crate::env::Env;
use crate::network;
use lru::LruCache;
use parking_lot::Mutex;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

/// A secret of this length is taken to be out of reach at any rate of guessing.
pub const STRONG_LENGTH: usize = 32;
const FREE_FAILURES: u32 = 10;
const TURN: Duration = Duration::from_millis(250);
/// An attempt whose turn is further away is refused.
const MAX_WAIT: Duration = Duration::from_secs(15);
/// A client's failures are forgotten this long after its last one.
const RETENTION: Duration = Duration::from_mins(1);
/// How many clients, and how many connections, are remembered.
const MAX_ENTRIES: usize = 16_384;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", Self::TEXT)]
pub struct TooManyGuesses;

impl TooManyGuesses {
    pub const TEXT: &str =
        "too many failed attempts from your address: check your credentials, and wait a minute";
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Immediate,
    /// The client has used up its free failures.
    Throttled,
}

#[derive(Clone, Copy, Default)]
struct Failures {
    count: u32,
    last_turn: Duration,
}

pub struct GuessLimiter {
    /// Keyed, so that a client cannot make its entries collide with another's.
    hasher: RandomState,
    failures: Mutex<LruCache<u64, Failures>>,
    proven: Mutex<LruCache<u64, ()>>,
}

impl Default for GuessLimiter {
    fn default() -> Self {
        Self {
            hasher: RandomState::new(),
            failures: LruCache::unbounded().into(),
            proven: LruCache::unbounded().into(),
        }
    }
}

/// A cache with a fixed capacity would allocate all of it at the start.
fn put_bounded<T>(cache: &mut LruCache<u64, T>, key: u64, value: T) {
    cache.put(key, value);
    if cache.len() > MAX_ENTRIES {
        cache.pop_lru();
    }
}

impl GuessLimiter {
    /// Call this after checking a secret, and before acting on the result. `peer` is the client's address and port. `credential` names
    /// the secret, and must not be text that the client chose freely. `matched` is the secret, if the attempt was correct.
    pub async fn admit(
        &self,
        env: &Env,
        peer: &str,
        credential: &str,
        matched: Option<&str>,
    ) -> Result<Admission, TooManyGuesses> {
        if matched.is_some_and(|secret| secret.len() >= STRONG_LENGTH) {
            return Ok(Admission::Immediate);
        }
        let (connection, is_correct) = (self.hasher.hash_one((peer, credential)), matched.is_some());
        if !is_correct {
            self.proven.lock().pop(&connection);
        } else if self.proven.lock().get(&connection).is_some() {
            return Ok(Admission::Immediate);
        }
        let wait = self.take_turn(env.now(), peer, credential, is_correct)?;
        if let Some(wait) = wait {
            Box::pin(tokio::time::sleep(wait)).await;
        }
        if is_correct {
            put_bounded(&mut self.proven.lock(), connection, ());
        }
        Ok(wait.map_or(Admission::Immediate, |_| Admission::Throttled))
    }

    /// How long the attempt must wait, if the client is throttled. A correct attempt does not delay later ones.
    fn take_turn(
        &self,
        now: Duration,
        peer: &str,
        credential: &str,
        is_correct: bool,
    ) -> Result<Option<Duration>, TooManyGuesses> {
        let client = network::rate_limit_key(peer);
        let (key, mut all) = (self.hasher.hash_one((client, credential)), self.failures.lock());
        let Failures { count, last_turn } = all
            .get(&key)
            .copied()
            .filter(|failures| now < failures.last_turn + RETENTION)
            .unwrap_or_default();
        let wait = (count >= FREE_FAILURES).then(|| (last_turn + TURN).saturating_sub(now));
        if wait > Some(MAX_WAIT) {
            return Err(TooManyGuesses);
        }
        if !is_correct {
            put_bounded(
                &mut all,
                key,
                Failures { count: count.saturating_add(1), last_turn: now + wait.unwrap_or_default() },
            );
            if count == FREE_FAILURES {
                tracing::warn!(
                    peer,
                    credential,
                    "many failed authentication attempts; throttling this client, which may be guessing"
                );
            }
        }
        Ok(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[test]
    fn a_flood_gets_four_answers_a_second_and_cannot_tell_a_correct_guess_earlier() {
        let (limiter, mut answered) = (GuessLimiter::default(), 0);
        for ms in 0..60_000 {
            let (now, peer) = (Duration::from_millis(ms), format!("[2001:db8::{ms:x}]:{ms}"));
            let [correct, wrong] =
                [true, false].map(|is_correct| limiter.take_turn(now, &peer, "key", is_correct));
            assert_eq!(correct, wrong);
            answered += u32::from(wrong.is_ok_and(|wait| (now + wait.unwrap_or_default()).as_secs() < 60));
        }
        assert!((240..=250).contains(&answered), "{answered}");
        assert_eq!(limiter.take_turn(Duration::from_mins(3), "[2001:db8::1]:1", "key", false), Ok(None));
    }

    #[tokio::test]
    async fn a_flood_delays_no_other_address_key_proven_connection_or_strong_secret() {
        let (limiter, env) = (GuessLimiter::default(), Env::real());
        let passes = |peer, key, is_correct: bool| {
            limiter.admit(&env, peer, key, is_correct.then_some("short")).now_or_never()
                == Some(Ok(Admission::Immediate))
        };
        assert!(passes("192.0.2.1:1", "key", true));
        assert_eq!((0..1000).filter(|_| passes("192.0.2.1:2", "key", false)).count(), 10);
        assert!(
            passes("192.0.2.1:1", "key", true)
                && passes("192.0.2.1:2", "other", true)
                && passes("192.0.2.2:2", "key", true)
        );
        assert!(!passes("192.0.2.1:2", "key", true));
        let strong = limiter.admit(&env, "192.0.2.1:2", "key", Some(&"0f".repeat(16))).await;
        assert_eq!(strong, Ok(Admission::Immediate));
        assert!(!passes("192.0.2.1:1", "key", false) && !passes("192.0.2.1:1", "key", true));
    }
}
