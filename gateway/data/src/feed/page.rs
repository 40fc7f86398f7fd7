//! Merges the pages of change feed events that the nodes of a write quorum returned, and decides which events may be delivered. No
//! I/O.

use super::client::decode;
use crate::error::DomainError;
use crate::store::feed::Pages;
use hayloft_common::id::NodeId;
use hayloft_common::schema::feed::{Event, EventBody, EventState, FeedEntry};
use hayloft_common::stamp::Stamp;
use hayloft_proto::message::feed::ReadEvents;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct Merged {
    pub(super) events: Vec<Event>,
    /// `events` is complete up to this event timestamp ("date").
    pub(super) end: u64,
    /// The next event is undecided: its writer may yet withdraw it.
    pub(super) is_blocked: bool,
    /// The object keys of events stored on only a minority of nodes, each with one such node. The object row may need read repair from that node.
    pub(super) minority: Vec<(String, NodeId)>,
}

struct Copies {
    state: EventState,
    holders: Vec<NodeId>,
    /// The nodes that received the event directly from its writer.
    direct: Vec<NodeId>,
}

fn collect(pages: &Pages, after: u64, end: u64) -> Result<BTreeMap<(u64, Stamp), Copies>, DomainError> {
    let mut all = BTreeMap::new();
    for (node, page) in &pages.pages {
        for stored in &page.events {
            let FeedEntry::Event { date, stamp, state } = decode(&stored.row)?.entry else { continue };
            if date <= after || date > end {
                continue;
            }
            let new = || Copies { state: state.clone(), holders: Vec::new(), direct: Vec::new() };
            let copies = all.entry((date, stamp)).or_insert_with(new);
            if state > copies.state {
                copies.state = state;
            }
            copies.holders.push(*node);
            copies.direct.extend(stored.is_direct.then_some(*node));
        }
    }
    Ok(all)
}

/// Returns the deliverable events in order, stopping at the first undecided one. An event may be delivered if it is committed, if
/// a write quorum stored its attempt, or if it can no longer be withdrawn.
pub(super) fn merge(read: &ReadEvents, pages: &Pages) -> Result<Merged, DomainError> {
    let end = pages.pages.iter().map(|(_, page)| page.end).fold(read.raise.fence, u64::min);
    let mut merged = Merged { end, ..Merged::default() };
    for ((date, stamp), Copies { state, holders, direct }) in collect(pages, read.after, end)? {
        let (body, is_certain) = match state {
            EventState::Withdrawn => continue,
            EventState::Committed(body) => (body, true),
            EventState::Tentative(body) => (body, pages.is_write_quorum(&direct)),
        };
        if !is_certain && date > read.raise.resolved {
            merged.events.retain(|event| event.date < date);
            return Ok(Merged { end: date - 1, is_blocked: true, ..merged });
        }
        let EventBody::Plain { time_ms, change, cause } = body else {
            return Err(DomainError::Damaged {
                detail: "an event is sealed, and this gateway has no keys".into(),
            });
        };
        if !is_certain && !pages.is_write_quorum(&holders) {
            merged.minority.extend(holders.first().map(|node| (change.key.clone(), *node)));
        }
        merged.events.push(Event { date, stamp, time_ms, change, cause });
    }
    Ok(merged)
}

#[cfg(test)]
mod tests {
    use super::super::client::feed_row;
    use super::*;
    use hayloft_common::id::BucketId;
    use hayloft_common::layout::Tracker;
    use hayloft_common::schema::feed::{Cause, Change, ChangeKind, Watermarks};
    use hayloft_proto::message::feed::{EventPage, Shard, StoredEvent};

    const SHARD: Shard = Shard { bucket: BucketId([1; 16]), index: 0 };

    /// Builds a page with one letter per date, starting at 1: `d` received directly from the writer, `c` copied from another node,
    /// `a` announced separately (committed), `w` withdrawn, `-` absent.
    fn page(letters: &str) -> EventPage {
        let event = |(date, letter): (u64, char)| {
            let change = Change {
                kind: ChangeKind::Put,
                key: date.to_string(),
                version: None,
                size: 0,
                etag: String::new(),
            };
            let body = EventBody::Plain { time_ms: 0, change, cause: Cause::default() };
            let state = match letter {
                'd' | 'c' => EventState::Tentative(body),
                'a' => EventState::Committed(body),
                'w' => EventState::Withdrawn,
                _ => return None,
            };
            let row = feed_row(SHARD, FeedEntry::Event { date, stamp: Stamp::ZERO, state }).bytes.into();
            Some(StoredEvent { row, is_direct: letter != 'c' })
        };
        let events = (1..).zip(letters.chars()).filter_map(event).collect();
        EventPage { events, end: letters.len() as u64, newest: 9, marks: Watermarks::default() }
    }

    /// The dates delivered, the end, whether it is blocked, and the number of minority events.
    fn read(replies: &[&str], resolved: u64) -> (Vec<u64>, u64, bool, usize) {
        let nodes = [1, 2, 3].map(|n| NodeId([n; 32]));
        let pages = nodes.into_iter().zip(replies.iter().map(|letters| page(letters))).collect();
        let pages = Pages { pages, quorums: Tracker::new(&[nodes.to_vec()], |_| 2) };
        let raise = Watermarks { fence: 9, resolved, ..Watermarks::default() };
        let merged = merge(&ReadEvents { shard: SHARD, raise, after: 0, limit: 9 }, &pages).unwrap();
        (
            merged.events.iter().map(|event| event.date).collect(),
            merged.end,
            merged.is_blocked,
            merged.minority.len(),
        )
    }

    #[test]
    fn the_shortest_page_ends_the_batch() {
        assert_eq!(read(&["dddd", "dd"], 0), (vec![1, 2], 2, false, 0));
    }

    #[test]
    fn one_withdrawn_or_committed_copy_decides_an_event() {
        assert_eq!(read(&["dda", "dw-"], 0), (vec![1, 3], 3, false, 0));
    }

    #[test]
    fn an_event_that_no_quorum_received_from_its_writer_waits_until_it_is_resolved() {
        assert_eq!(read(&["dddd", "dc-d"], 0), (vec![1], 1, true, 0));
        assert_eq!(read(&["dddd", "dc-d"], 2), (vec![1, 2], 2, true, 0));
        assert_eq!(read(&["dddd", "dc-d"], 3), (vec![1, 2, 3, 4], 4, false, 1));
        assert_eq!(read(&["dddd", "dc-d", "-dd-"], 0), (vec![1, 2, 3, 4], 4, false, 0));
    }
}
