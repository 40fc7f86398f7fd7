//! Records the writes of a `feed` test and the events that the webhook received, and checks that they match. Does no I/O.
//!
//! One client writes each key, one write at a time, and no two puts have the same ETag.

use super::receiver::{Change, Delivery};
use anyhow::{Result, bail};
use std::collections::BTreeMap;

/// What the client learned about a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Acknowledged,
    /// A 4xx status or no connection. There must be no event.
    Refused,
    /// There may be an event.
    Unknown,
}

#[derive(Default)]
struct KeyHistory {
    writes: Vec<(Change, Outcome)>,
    /// The received events, keyed by their S3 `sequencer`.
    events: BTreeMap<String, Change>,
}

impl KeyHistory {
    /// The first acknowledged write that has no event, or whose event's sequencer is out of order.
    fn first_missing(&self) -> Option<&Change> {
        let mut events = self.events.values();
        let acknowledged = self.writes.iter().filter(|(_, outcome)| *outcome == Outcome::Acknowledged);
        acknowledged.map(|(change, _)| change).find(|change| !events.any(|event| event == *change))
    }

    /// The first event that no write explains.
    fn first_spurious(&self) -> Option<&Change> {
        let is_explained = |event: &Change| {
            self.writes.iter().any(|(change, outcome)| change == event && *outcome != Outcome::Refused)
        };
        self.events.values().find(|event| !is_explained(event))
    }
}

#[derive(Default)]
pub(super) struct Ledger {
    keys: BTreeMap<String, KeyHistory>,
    pub(super) events: u64,
    pub(super) duplicates: u64,
}

impl Ledger {
    pub(super) fn record_write(&mut self, key: &str, change: Change, outcome: Outcome) {
        self.keys.entry(key.to_owned()).or_default().writes.push((change, outcome));
    }

    pub(super) fn record_event(&mut self, delivery: Delivery) {
        match self.keys.entry(delivery.key).or_default().events.insert(delivery.sequencer, delivery.change) {
            Some(_) => self.duplicates += 1,
            None => self.events += 1,
        }
    }

    pub(super) fn count(&self, wanted: Outcome) -> usize {
        self.keys
            .values()
            .flat_map(|history| &history.writes)
            .filter(|(_, outcome)| *outcome == wanted)
            .count()
    }

    /// The ETag of each object that the bucket should hold.
    pub(super) fn objects(&self) -> BTreeMap<String, String> {
        let last = |history: &KeyHistory| match history
            .writes
            .iter()
            .rfind(|(_, outcome)| *outcome == Outcome::Acknowledged)?
        {
            (Change::Put(etag), _) => Some(etag.clone()),
            (Change::Delete, _) => None,
        };
        self.keys.iter().filter_map(|(key, history)| Some((key.clone(), last(history)?))).collect()
    }

    /// Every acknowledged write has an event, and the sequencers of a key are in the order of its writes.
    pub(super) fn check_complete(&self) -> Result<()> {
        let mut incomplete =
            self.keys.iter().filter_map(|(key, history)| Some((key, history, history.first_missing()?)));
        let Some((key, history, change)) = incomplete.next() else { return Ok(()) };
        bail!(
            "{} keys have a missing or misordered event, such as {change:?} of {key}\nwrites: {:?}\nevents: {:?}",
            incomplete.count() + 1,
            history.writes,
            history.events
        )
    }

    /// No event describes a write that was refused or never sent.
    pub(super) fn check_no_spurious_events(&self) -> Result<()> {
        for (key, history) in &self.keys {
            if let Some(change) = history.first_spurious() {
                bail!(
                    "the event {change:?} of {key} matches no write that may have succeeded: {:?}",
                    history.writes
                );
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn change(name: char) -> Change {
        if name == '-' { Change::Delete } else { Change::Put(name.to_string()) }
    }

    /// The writes: put a, put b (unknown), delete, put c (refused), put d.
    fn with_events(events: &str) -> Ledger {
        let mut ledger = Ledger::default();
        for name in "ab-cd".chars() {
            let outcome = match name {
                'b' => Outcome::Unknown,
                'c' => Outcome::Refused,
                _ => Outcome::Acknowledged,
            };
            ledger.record_write("k", change(name), outcome);
        }
        for (index, name) in events.chars().enumerate() {
            let (key, sequencer) = ("k".to_owned(), index.to_string());
            ledger.record_event(Delivery { key, change: change(name), sequencer, at: Duration::ZERO });
        }
        ledger
    }

    #[test]
    fn only_acknowledged_writes_need_an_event() {
        for events in ["a-d", "ab-d", "aa-d"] {
            let ledger = with_events(events);
            ledger.check_complete().unwrap();
            ledger.check_no_spurious_events().unwrap();
            assert_eq!(ledger.objects(), [("k".to_owned(), "d".to_owned())].into());
        }
    }

    #[test]
    fn a_missing_or_misordered_event_is_found() {
        for events in ["", "-d", "ad", "a-", "ad-"] {
            assert!(with_events(events).check_complete().is_err(), "{events}");
        }
    }

    #[test]
    fn an_event_of_a_refused_or_unsent_write_is_found() {
        for events in ["a-cd", "a-dx"] {
            assert!(with_events(events).check_no_spurious_events().is_err(), "{events}");
        }
    }
}
