//! The use of keys and buckets that gateways report (`common/docs/design.md`, "Activity").
//!
//! It is counted in memory. Saving it never wakes a data disk: the mirror takes it along with its next write, and since the database may
//! itself be on such a disk, it waits until rows are written too.

use crate::meta::{Batch, KeyRange, MetaError, Space, View};
use hayloft_common::codec::{self, Format};
use hayloft_proto_rpc::message::activity::{Activity, MAX_PARTIES, Party, RecordedActivity};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The prefix of the entries in [`Space::Node`].
pub(crate) const KEY_PREFIX: &[u8] = b"activity:";

#[derive(Serialize, Deserialize)]
struct Stored {
    since_ms: Option<u64>,
    party: Party,
    activity: Activity,
}

impl Format for Stored {
    const NAME: &'static str = "activity of a key or bucket";
}

fn key_of(party: &Party) -> Vec<u8> {
    match party {
        Party::Key(id) => [KEY_PREFIX, b"key:", id.as_bytes()].concat(),
        Party::Bucket(id) => [KEY_PREFIX, b"bucket:", &id.0].concat(),
    }
}

#[derive(Default)]
pub(crate) struct Ledger {
    since_ms: Option<u64>,
    entries: BTreeMap<Party, Activity>,
    unsaved: BTreeSet<Party>,
}

impl Ledger {
    pub(crate) fn load(view: &dyn View) -> Result<Self, MetaError> {
        let mut ledger = Self::default();
        view.for_each(
            Space::Node,
            &KeyRange::prefix(KEY_PREFIX),
            &mut |_, bytes| match codec::decode(bytes) {
                Ok(Stored { since_ms, party, activity }) => {
                    ledger.since_ms = ledger.since_ms.max(since_ms);
                    ledger.entries.insert(party, activity);
                }
                Err(error) => tracing::warn!(%error, "the counts of a key or bucket start over"),
            },
        )?;
        Ok(ledger)
    }

    pub(crate) fn record(&mut self, now_ms: u64, entries: Vec<(Party, Activity)>) {
        self.since_ms.get_or_insert(now_ms);
        for (party, report) in entries {
            let activity = self.entries.entry(party.clone()).or_default();
            activity.merge(report, u64::saturating_add);
            activity.expire(now_ms);
            self.unsaved.insert(party);
        }
        if self.entries.len() > MAX_PARTIES {
            self.forget_oldest();
        }
    }

    /// Frees a tenth at once, so that this is rare. The record then begins after the last request that it has forgotten.
    fn forget_oldest(&mut self) {
        let mut by_age: Vec<_> = self
            .entries
            .iter()
            .map(|(party, activity)| (activity.last_request_ms(), party.clone()))
            .collect();
        by_age.sort_unstable();
        by_age.truncate(by_age.len() - MAX_PARTIES / 10 * 9);
        for (last_ms, party) in by_age {
            self.since_ms = self.since_ms.max(last_ms);
            self.entries.remove(&party);
            self.unsaved.insert(party);
        }
    }

    pub(crate) fn read(&self, party: Option<Party>) -> RecordedActivity {
        let last_use = |(party, activity): (&Party, &Activity)| {
            (party.clone(), Activity { last_used_ms: activity.last_used_ms, ..Activity::default() })
        };
        let entries = match party {
            Some(party) => {
                self.entries.get(&party).map(|activity| (party, activity.clone())).into_iter().collect()
            }
            None => self
                .entries
                .iter()
                .filter(|(party, _)| matches!(party, Party::Key(_)))
                .map(last_use)
                .collect(),
        };
        RecordedActivity { since_ms: self.since_ms, entries }
    }

    pub(crate) fn has_unsaved(&self) -> bool {
        !self.unsaved.is_empty()
    }

    pub(crate) fn take_unsaved(&mut self) -> Batch {
        let mut batch = Batch::new();
        for party in std::mem::take(&mut self.unsaved) {
            let key = key_of(&party);
            match self.entries.get(&party).cloned() {
                Some(activity) => {
                    batch.put(
                        Space::Node,
                        key,
                        codec::encode(&Stored { since_ms: self.since_ms, party, activity }),
                    );
                }
                None => batch.delete(Space::Node, key),
            }
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_format_is_stable() {
        crate::golden::check::<Stored>();
    }

    #[test]
    fn a_full_ledger_forgets_the_oldest_and_says_so() {
        let mut ledger = Ledger::default();
        for at in 0..2 * MAX_PARTIES as u64 {
            ledger.record(
                at,
                vec![(
                    Party::Key(at.to_string()),
                    Activity { last_used_ms: Some(at), ..Activity::default() },
                )],
            );
        }
        let RecordedActivity { since_ms, entries } = ledger.read(None);
        assert!(entries.len() <= MAX_PARTIES);
        assert_eq!(
            entries.iter().filter_map(|(_, activity)| activity.last_used_ms).min(),
            since_ms.map(|at| at + 1)
        );
    }
}
