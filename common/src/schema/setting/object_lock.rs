//! The Object Lock configuration of a bucket, with its default retention.

use super::{Refusal, Setting};
use crate::schema::{Retention, RetentionMode};
use serde::{Deserialize, Serialize};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const MAX_DAYS: i64 = 36_500;
const MAX_YEARS: i64 = 100;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct ObjectLock {
    pub object_lock_enabled: Enabled,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rule: Option<LockRule>,
}

/// Object Lock cannot be disabled, so this is its only state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Enabled {
    Enabled,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct LockRule {
    pub default_retention: DefaultRetention,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct DefaultRetention {
    pub mode: RetentionMode,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub days: Option<i64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub years: Option<i64>,
}

impl Setting for ObjectLock {
    const NUMBER: u16 = super::number::OBJECT_LOCK;
    const NAME: &'static str = "object-lock";
    const ELEMENT: &'static str = "ObjectLockConfiguration";

    fn check(&self) -> Result<(), Refusal> {
        let Some(LockRule { default_retention: rule }) = &self.rule else { return Ok(()) };
        let (len, max) = match (rule.days, rule.years) {
            (Some(days), None) => (days, MAX_DAYS),
            (None, Some(years)) => (years, MAX_YEARS),
            _ => return Err(Refusal::Malformed("DefaultRetention must have either Days or Years".into())),
        };
        if (1..=max).contains(&len) { Ok(()) } else { Err(Refusal::Period { max }) }
    }
}

impl ObjectLock {
    /// The default retention for a version that is written now.
    pub fn retention(&self, now_ms: u64) -> Option<Retention> {
        let rule = &self.rule.as_ref()?.default_retention;
        let days =
            rule.days.or(rule.years.map(|years| years * 365)).and_then(|days| u64::try_from(days).ok())?;
        Some(Retention { mode: rule.mode, until_ms: now_ms.saturating_add(days.saturating_mul(DAY_MS)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_retention_needs_either_days_or_years() {
        let lock = |days, years| {
            let default_retention = DefaultRetention { mode: RetentionMode::Governance, days, years };
            ObjectLock { object_lock_enabled: Enabled::Enabled, rule: Some(LockRule { default_retention }) }
        };
        assert_eq!(lock(Some(2), None).retention(5).unwrap().until_ms, 2 * DAY_MS + 5);
        assert_eq!(lock(None, Some(1)).retention(0).unwrap().until_ms, 365 * DAY_MS);
        assert_eq!(lock(Some(1), None).check(), Ok(()));
        for invalid in [lock(Some(0), None), lock(None, Some(-1)), lock(Some(36_501), None)] {
            assert!(matches!(invalid.check(), Err(Refusal::Period { .. })));
        }
        for invalid in [lock(None, None), lock(Some(1), Some(1))] {
            assert!(matches!(invalid.check(), Err(Refusal::Malformed(_))));
        }
    }
}
