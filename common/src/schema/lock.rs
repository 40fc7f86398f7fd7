//! What keeps a version of an object from being deleted: retention until a date, and a legal hold.
//!
//! Both stand among the version's headers, as the headers of a PUT say them. So they are stored, copied between nodes and given
//! back as those are.

use super::Headers;
use crate::date::{read_iso, write_iso};
use serde::{Deserialize, Serialize};

/// What the names of the headers below begin with.
const FAMILY: &str = "x-amz-object-lock-";
pub const LOCK_MODE: &str = "x-amz-object-lock-mode";
pub const LOCK_UNTIL: &str = "x-amz-object-lock-retain-until-date";
pub const LOCK_HOLD: &str = "x-amz-object-lock-legal-hold";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum RetentionMode {
    /// Who has the right to may end it before its time.
    Governance,
    /// Nobody may.
    Compliance,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub mode: RetentionMode,
    pub until_ms: u64,
}

/// Everything that keeps a version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lock {
    pub retention: Option<Retention>,
    /// `None`: nobody has ever said.
    pub legal_hold: Option<bool>,
}

impl Lock {
    /// What stored headers say. What can't be read keeps the version for good, rather than not at all.
    pub fn of(headers: &[(String, String)]) -> Self {
        let value =
            |wanted: &str| headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str());
        let retention = (value(LOCK_MODE).is_some() || value(LOCK_UNTIL).is_some()).then(|| Retention {
            mode: match value(LOCK_MODE) {
                Some("GOVERNANCE") => RetentionMode::Governance,
                _ => RetentionMode::Compliance,
            },
            until_ms: value(LOCK_UNTIL).and_then(read_iso).unwrap_or(u64::MAX),
        });
        Self { retention, legal_hold: value(LOCK_HOLD).map(|hold| hold != "OFF") }
    }

    /// Puts it in the place of what `headers` say of locks.
    pub fn set(&self, headers: &mut Headers) {
        headers.retain(|(name, _)| !name.starts_with(FAMILY));
        let mut add = |name: &str, value: String| headers.push((name.to_owned(), value));
        if let Some(Retention { mode, until_ms }) = self.retention {
            let mode = if mode == RetentionMode::Governance { "GOVERNANCE" } else { "COMPLIANCE" };
            add(LOCK_MODE, mode.to_owned());
            add(LOCK_UNTIL, write_iso(until_ms));
        }
        if let Some(hold) = self.legal_hold {
            add(LOCK_HOLD, if hold { "ON" } else { "OFF" }.to_owned());
        }
    }

    /// Why the version can't be deleted now, if it can't. `bypass`: the caller may end a governance, and asks for it.
    pub fn protection(&self, now_ms: u64, bypass: bool) -> Option<String> {
        if self.legal_hold == Some(true) {
            return Some("it is under a legal hold".to_owned());
        }
        let retention = self.retention.filter(|retention| retention.until_ms > now_ms)?;
        let is_ended = bypass && retention.mode == RetentionMode::Governance;
        (!is_ended).then(|| format!("it is retained until {}", write_iso(retention.until_ms)))
    }

    /// Whether `next` may take the place of the retention: a longer one of the same mode always, any other only where the version
    /// could be deleted too.
    pub fn allows_retention(&self, next: Option<Retention>, now_ms: u64, bypass: bool) -> bool {
        let Some(have) = self.retention else { return true };
        let is_longer = next.is_some_and(|next| next.mode == have.mode && next.until_ms >= have.until_ms);
        is_longer || Self { legal_hold: None, ..*self }.protection(now_ms, bypass).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use RetentionMode::{Compliance, Governance};

    fn lock(mode: RetentionMode, until_ms: u64) -> Lock {
        Lock { retention: Some(Retention { mode, until_ms }), legal_hold: None }
    }

    #[test]
    fn headers_say_what_was_set() {
        let mut headers = vec![("content-type".to_owned(), "a/b".to_owned())];
        for lock in [
            Lock::default(),
            lock(Governance, 1_900_000_000_123),
            Lock { legal_hold: Some(true), ..lock(Compliance, 7) },
            Lock { legal_hold: Some(false), retention: None },
        ] {
            lock.set(&mut headers);
            assert_eq!(Lock::of(&headers), lock);
            assert_eq!(headers[0].0, "content-type");
        }
        let damaged = [(LOCK_UNTIL.to_owned(), "soon".to_owned())];
        assert!(Lock::of(&damaged).protection(u64::MAX - 1, true).is_some());
    }

    #[test]
    fn who_may_delete_what() {
        for (lock, now_ms, bypass, is_kept) in [
            (lock(Governance, 10), 9, false, true),
            (lock(Governance, 10), 9, true, false),
            (lock(Governance, 10), 10, false, false),
            (lock(Compliance, 10), 9, true, true),
            (lock(Compliance, 10), 10, false, false),
            (Lock { legal_hold: Some(true), retention: None }, 0, true, true),
            (Lock { legal_hold: Some(false), retention: None }, 0, false, false),
        ] {
            assert_eq!(lock.protection(now_ms, bypass).is_some(), is_kept, "{lock:?} {now_ms} {bypass}");
        }
    }

    #[test]
    fn retention_only_grows() {
        let to = |mode, until_ms| Some(Retention { mode, until_ms });
        for (have, next, bypass, may) in [
            (Lock::default(), to(Governance, 1), false, true),
            (lock(Governance, 10), to(Governance, 11), false, true),
            (lock(Governance, 10), to(Governance, 9), false, false),
            (lock(Governance, 10), to(Governance, 9), true, true),
            (lock(Governance, 10), to(Compliance, 20), false, false),
            (lock(Governance, 10), None, true, true),
            (lock(Compliance, 10), to(Compliance, 11), false, true),
            (lock(Compliance, 10), to(Governance, 20), true, false),
            (lock(Compliance, 10), None, true, false),
            (lock(Compliance, 4), None, false, true),
        ] {
            assert_eq!(have.allows_retention(next, 5, bypass), may, "{have:?} {next:?} {bypass}");
        }
    }
}
