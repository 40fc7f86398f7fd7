//! Bucket snapshots. A version that was current at the time of a snapshot cannot be deleted.
//!
//! A snapshot is only a named point in time, so creating one takes constant time and space, however large the bucket is.

use super::{Refusal, Setting};
use crate::date::{read_iso, write_iso};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const MAX_SNAPSHOTS: usize = 1000;
const MAX_NAME: usize = 63;
const HOUR_MS: u64 = 60 * 60 * 1000;
const SCHEDULED_PREFIX: &str = "auto-";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Snapshots {
    #[serde(rename = "Snapshot", default)]
    pub snapshots: Vec<Snapshot>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<Schedule>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Snapshot {
    pub name: String,
    /// The snapshot time, in ISO 8601.
    pub at: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub struct Schedule {
    pub every_hours: u32,
    /// The number of scheduled snapshots to retain.
    pub keep: u32,
}

impl Setting for Snapshots {
    const NUMBER: u16 = super::number::SNAPSHOTS;
    const NAME: &'static str = "snapshots";
    const ELEMENT: &'static str = "Snapshots";

    fn check(&self) -> Result<(), Refusal> {
        if self.snapshots.len() > MAX_SNAPSHOTS {
            return Err(Refusal::Request(format!("a bucket has at most {MAX_SNAPSHOTS} snapshots")));
        }
        let mut names = BTreeSet::new();
        for Snapshot { name, at } in &self.snapshots {
            let is_valid_name = (1..=MAX_NAME).contains(&name.len())
                && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
            if !is_valid_name {
                let text = format!(
                    "`{}` is not a valid snapshot name: use 1 to {MAX_NAME} letters, digits, `-`, `_` and `.`",
                    name.escape_debug()
                );
                return Err(Refusal::Argument(text));
            }
            if read_iso(at).is_none() {
                return Err(Refusal::Malformed(format!("`{}` is not an ISO 8601 date", at.escape_debug())));
            }
            if !names.insert(name) {
                return Err(Refusal::Argument(format!("the snapshot name `{name}` is already in use")));
            }
        }
        let schedule = self.schedule.as_ref();
        if schedule.is_some_and(|s| s.every_hours == 0 || !(1..=MAX_SNAPSHOTS as u32 / 2).contains(&s.keep)) {
            let text = format!(
                "a schedule needs an interval of at least one hour, and must keep 1 to {} snapshots",
                MAX_SNAPSHOTS / 2
            );
            return Err(Refusal::Argument(text));
        }
        Ok(())
    }
}

impl Snapshot {
    pub fn at_ms(&self) -> u64 {
        read_iso(&self.at).unwrap_or_default()
    }

    /// A snapshot that is named after its time.
    pub fn of(prefix: &str, at_ms: u64) -> Self {
        let at = write_iso(at_ms);
        let digits = at[..19].replace(':', "").replace('T', "-");
        Self { name: format!("{prefix}{digits}"), at }
    }
}

impl Snapshots {
    pub fn named(&self, name: &str) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.name == name)
    }

    /// Finds a snapshot that was taken while a version was current: at or after `written_ms`, and before `replaced_ms`.
    pub fn containing(&self, written_ms: u64, replaced_ms: Option<u64>) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| {
            let at = snapshot.at_ms();
            written_ms <= at && replaced_ms.is_none_or(|replaced| at < replaced)
        })
    }

    /// Creates the snapshot that is due, and drops the oldest scheduled ones beyond the limit. Gateways that do this concurrently get the
    /// same result. Returns whether anything changed.
    pub fn run_schedule(&mut self, now_ms: u64) -> bool {
        let Some(Schedule { every_hours, keep }) = self.schedule else { return false };
        let every_ms = u64::from(every_hours.max(1)) * HOUR_MS;
        let due = Snapshot::of(SCHEDULED_PREFIX, now_ms / every_ms * every_ms);
        if self.named(&due.name).is_some() {
            return false;
        }
        self.snapshots.push(due);
        let scheduled = self.snapshots.iter().filter(|s| s.name.starts_with(SCHEDULED_PREFIX));
        let mut scheduled: Vec<u64> = scheduled.map(Snapshot::at_ms).collect();
        scheduled.sort_unstable();
        let oldest = scheduled.len().saturating_sub(keep as usize);
        let cutoff_ms = scheduled.get(oldest).copied().unwrap_or_default();
        self.snapshots.retain(|s| !s.name.starts_with(SCHEDULED_PREFIX) || s.at_ms() >= cutoff_ms);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshots(at: &[u64]) -> Snapshots {
        let snapshots = at.iter().map(|at| Snapshot::of("s", *at)).collect();
        Snapshots { snapshots, schedule: None }
    }

    #[test]
    fn snapshot_contains_the_versions_current_at_its_time() {
        let setting = snapshots(&[2000, 5000]);
        assert_eq!(setting.check(), Ok(()));
        for (written, replaced, at) in [
            (0, None, Some(2000)),
            (2000, Some(2001), Some(2000)),
            (2001, Some(5000), None),
            (3000, Some(5001), Some(5000)),
            (5001, None, None),
        ] {
            assert_eq!(
                setting.containing(written, replaced).map(Snapshot::at_ms),
                at,
                "{written} {replaced:?}"
            );
        }
    }

    #[test]
    fn a_schedule_takes_one_snapshot_per_period_and_keeps_the_newest() {
        let mut setting = snapshots(&[1]);
        setting.schedule = Some(Schedule { every_hours: 24, keep: 2 });
        let day = 24 * HOUR_MS;
        assert!(setting.run_schedule(3 * day + 5) && !setting.run_schedule(3 * day + 9));
        assert!(setting.run_schedule(4 * day) && setting.run_schedule(7 * day + 1));
        let at: Vec<u64> = setting.snapshots.iter().map(Snapshot::at_ms).collect();
        assert_eq!(at, [1, 4 * day, 7 * day]);
        assert_eq!(setting.snapshots[2].name, "auto-1970-01-08-000000");
        assert_eq!(setting.check(), Ok(()));
    }

    #[test]
    fn snapshot_names_must_be_path_safe() {
        for (name, is_valid_name) in
            [("2026-12-18", true), ("", false), ("a b", false), ("a/b", false), ("ü", false)]
        {
            let at = write_iso(0);
            let setting = Snapshots { snapshots: vec![Snapshot { name: name.into(), at }], schedule: None };
            assert_eq!(setting.check().is_ok(), is_valid_name, "{name}");
        }
    }
}
