//! The stored format of a lock, and the logic that decides whether to acquire it or wait. This module does no I/O.
//!
//! Wall clocks are never compared. A client considers a lock expired once it has seen the object unchanged for 110 % of the lease, by its
//! own monotonic clock. The holder stops after 90 % of the lease, counted from before it sent the last acknowledged renewal. There are
//! therefore never two holders, provided that no clock runs 20 % faster than another.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The format of [`LockState`].
const FORMAT: u32 = 1;
/// Shortest and longest lease.
pub const LEASE_BOUNDS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_hours(24));

/// The content of a lock's object, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockState {
    /// The format version: 1.
    pub lock: u32,
    /// The fencing token, incremented at each acquisition.
    pub fence: u64,
    /// Identifies the acquisition that holds the lock; `None` if the lock is free.
    pub token: Option<String>,
    /// The current or last holder; informational only.
    pub owner: String,
    pub lease_ms: u64,
    /// The expiry time by the holder's wall clock; informational only.
    pub expires: String,
    /// A random ID that gives each write a distinct `ETag`.
    pub write: String,
    /// The token that last released the lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub released: Option<String>,
}

/// Why an object is not a lock.
#[derive(Debug, thiserror::Error)]
#[error("the object is not a valid lock ({0}): use another key")]
pub struct NotALock(String);

impl LockState {
    /// Reads the content of an object.
    pub fn parse(bytes: &[u8]) -> Result<Self, NotALock> {
        let state: Self = serde_json::from_slice(bytes).map_err(|error| NotALock(error.to_string()))?;
        if state.lock != FORMAT {
            return Err(NotALock(format!("format {}", state.lock)));
        }
        Ok(state)
    }

    /// A state held by `token`.
    pub fn held(fence: u64, token: &str, owner: &str, lease: Duration) -> Self {
        Self {
            lock: FORMAT,
            fence,
            token: Some(token.to_owned()),
            owner: owner.to_owned(),
            lease_ms: u64::try_from(lease.as_millis()).unwrap_or(u64::MAX),
            expires: String::new(),
            write: String::new(),
            released: None,
        }
    }

    /// This state, released by `token`. The fencing token is kept, so that it continues to increase.
    #[must_use]
    pub fn free(&self, token: &str) -> Self {
        Self { token: None, released: Some(token.to_owned()), ..self.clone() }
    }

    fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms).min(LEASE_BOUNDS.1)
    }
}

/// An object with its `ETag`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    pub etag: String,
    pub state: LockState,
}

/// The precondition of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// The object must not exist.
    Absent,
    /// The object must have this `ETag`.
    Etag(String),
}

/// What to do after reading the lock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Try to acquire the lock with this fencing token.
    Acquire { precondition: Precondition, fence: u64 },
    /// Another client holds it, at least until this time.
    Wait { until: Duration },
}

/// A waiting client's observations of the lock.
#[derive(Debug)]
pub struct Watch {
    token: String,
    /// The last `ETag` seen, and since when.
    last: Option<(String, Duration)>,
}

impl Watch {
    /// Starts watching for the acquisition identified by `token`.
    pub fn new(token: &str) -> Self {
        Self { token: token.to_owned(), last: None }
    }

    /// Decides the next step. `now` is the monotonic time after the read.
    pub fn observe(&mut self, observed: Option<&Observed>, now: Duration) -> Step {
        let Some(Observed { etag, state }) = observed else {
            return Step::Acquire { precondition: Precondition::Absent, fence: 1 };
        };
        let precondition = Precondition::Etag(etag.clone());
        let next = Step::Acquire { precondition: precondition.clone(), fence: state.fence.saturating_add(1) };
        let Some(holder) = &state.token else { return next };
        if *holder == self.token {
            // This is our own write, whose response was lost. Confirm it with another write before treating the lock as held.
            return Step::Acquire { precondition, fence: state.fence };
        }
        let since = match &self.last {
            Some((last, since)) if last == etag => *since,
            _ => {
                self.last = Some((etag.clone(), now));
                now
            }
        };
        let until = since + state.lease() * 11 / 10;
        if now >= until { next } else { Step::Wait { until } }
    }
}

/// The time at which the holder must stop, if its last acknowledged write was sent at `sent`.
pub fn holds_until(sent: Duration, lease: Duration) -> Duration {
    sent + lease * 9 / 10
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn observed(etag: &str, token: Option<&str>, fence: u64) -> Observed {
        let mut state = LockState::held(fence, "", "me", secs(10));
        state.token = token.map(str::to_owned);
        Observed { etag: etag.into(), state }
    }

    fn acquire_step(etag: &str, fence: u64) -> Step {
        Step::Acquire { precondition: Precondition::Etag(etag.into()), fence }
    }

    #[test]
    fn missing_or_free_lock_is_acquired() {
        let mut watch = Watch::new("a");
        assert_eq!(
            watch.observe(None, secs(0)),
            Step::Acquire { precondition: Precondition::Absent, fence: 1 }
        );
        assert_eq!(watch.observe(Some(&observed("e", None, 7)), secs(0)), acquire_step("e", 8));
        // Our write succeeded without a response: it is confirmed, and the fencing token does not increase.
        assert_eq!(watch.observe(Some(&observed("e", Some("a"), 7)), secs(0)), acquire_step("e", 7));
    }

    #[test]
    fn held_lock_expires_when_unchanged_for_longer_than_the_lease() {
        let mut watch = Watch::new("a");
        let held = observed("e", Some("b"), 3);
        assert_eq!(watch.observe(Some(&held), secs(100)), Step::Wait { until: secs(111) });
        assert_eq!(watch.observe(Some(&held), secs(110)), Step::Wait { until: secs(111) });
        let renewed = observed("f", Some("b"), 3);
        assert_eq!(watch.observe(Some(&renewed), secs(111)), Step::Wait { until: secs(122) });
        assert_eq!(watch.observe(Some(&renewed), secs(122)), acquire_step("f", 4));
        assert!(holds_until(secs(111), secs(10)) < secs(122));
    }

    #[test]
    fn invalid_state_is_rejected_and_valid_state_round_trips() {
        for text in [
            "",
            "{}",
            "hello",
            r#"{"lock":2,"fence":1,"token":null,"owner":"","lease_ms":1,"expires":"","write":""}"#,
        ] {
            assert!(LockState::parse(text.as_bytes()).is_err(), "{text}");
        }
        let state = LockState::held(3, "t", "host:1", secs(30)).free("t");
        assert_eq!(LockState::parse(&serde_json::to_vec(&state).unwrap()).unwrap(), state);
        let old =
            r#"{"lock":1,"fence":3,"token":"t","owner":"o","lease_ms":30000,"expires":"x","write":"w"}"#;
        assert_eq!(LockState::parse(old.as_bytes()).unwrap().fence, 3);
    }
}
