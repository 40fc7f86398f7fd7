//! Tests of the order, the retries and the dropping of events.

use super::*;

const START: Duration = Duration::ZERO;

fn cursor(date: u64) -> Cursor {
    Cursor { generation: 1, date }
}

/// Adds an entry whose date is its id plus one.
fn push(queue: &mut Queue<()>, key: &str, micros: u64) {
    let (stamp, date) = (Stamp { micros, ..Stamp::default() }, queue.next_id + 1);
    queue.push(Position { key: key.into(), stamp, before: cursor(date - 1), after: cursor(date) }, ());
}

fn queue_of(keys: &[&str]) -> Queue<()> {
    let mut queue = Queue::new();
    for key in keys {
        push(&mut queue, key, 1);
    }
    queue
}

#[test]
fn a_key_has_one_event_in_flight_in_the_order_of_sequencers() {
    let mut queue = Queue::new();
    for micros in [20, 30, 10] {
        push(&mut queue, "a", micros);
    }
    for (id, date) in [(2, Some(0)), (0, Some(1)), (1, None)] {
        assert_eq!((queue.take(START), queue.take(START)), (Some(id), None));
        queue.succeeded(id);
        assert_eq!(queue.cursor(), date.map(cursor));
    }
    assert!(queue.key_queues.is_empty());
}

#[test]
fn failing_event_blocks_the_cursor_while_other_keys_continue_up_to_the_window() {
    let mut queue = queue_of(&["failing"]);
    assert_eq!(queue.take(START), Some(0));
    queue.failed(0, Failure::Unavailable, START, 0);
    while queue.has_capacity() {
        push(&mut queue, "other", 1);
        let id = queue.take(START).unwrap();
        queue.succeeded(id);
    }
    assert_eq!((queue.next_id, queue.cursor()), (WINDOW, Some(cursor(0))));
    assert_eq!(queue.take(RETRY.first), Some(0));
    queue.succeeded(0);
    assert!(queue.has_capacity() && !queue.is_failing() && queue.cursor().is_none());
}

#[test]
fn retries_back_off_from_a_second_to_five_minutes() {
    let (mut queue, mut now, mut waits) = (queue_of(&["a"]), START, Vec::new());
    for _ in 0..11 {
        assert_eq!(queue.take(now), Some(0));
        queue.failed(0, Failure::Unavailable, now, 0);
        assert_eq!(queue.take(now), None);
        let due = queue.next_due().unwrap();
        waits.push(due.saturating_sub(now).as_secs());
        now = due;
    }
    assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
}

#[test]
fn outage_limits_requests_and_recovery_drains_the_backlog() {
    let (mut queue, mut now, mut requests) = (Queue::new(), START, 0);
    for key in 0..500 {
        push(&mut queue, &key.to_string(), 1);
    }
    while now < Duration::from_hours(1) {
        while let Some(id) = queue.take(now) {
            queue.failed(id, Failure::Unavailable, now, 0);
            requests += 1;
        }
        now = queue.next_due().unwrap();
    }
    assert!(requests < 3 * 3600, "{requests}");
    while let Some(id) = queue.take(now) {
        queue.succeeded(id);
    }
    assert_eq!(queue.cursor(), None);
}

#[test]
fn skipping_a_failing_event_releases_its_key() {
    let mut queue = queue_of(&["a", "a"]);
    assert_eq!((queue.take(START), queue.skip_to()), (Some(0), None));
    queue.failed(0, Failure::Unavailable, START, 0);
    queue.skip(queue.cursor().unwrap());
    assert_eq!(queue.skip_to(), Some(cursor(1)));
    queue.skip(cursor(1));
    assert!(!queue.is_failing());
    assert_eq!((queue.take(RETRY.longest), queue.take(RETRY.longest)), (Some(1), None));
    queue.skip(cursor(2));
    queue.failed(1, Failure::Unavailable, START, 0);
    assert_eq!((queue.is_failing(), queue.next_due()), (false, None));
}

/// A receiver that responds at once, and its clock.
#[derive(Default)]
struct Receiver {
    now: Duration,
    accepted: Vec<Id>,
    dropped: Vec<Id>,
}

impl Receiver {
    fn run(&mut self, queue: &mut Queue<()>, minutes: u64, rejects: impl Fn(Id) -> bool) {
        let end = self.now + Duration::from_mins(minutes);
        while let Some(due) = queue.next_due().filter(|due| *due <= end) {
            self.now = self.now.max(due);
            let id = queue.take(self.now).unwrap();
            if rejects(id) {
                queue.failed(id, Failure::Rejected, self.now, 0);
                if queue.should_drop(id, self.now) {
                    queue.remove(id);
                    self.dropped.push(id);
                }
            } else {
                queue.succeeded(id);
                self.accepted.push(id);
            }
        }
        self.now = end;
    }
}

#[test]
fn rejected_events_release_their_key_and_are_dropped_only_while_others_are_accepted() {
    let (mut queue, mut receiver) = (queue_of(&["a"; 5]), Receiver::default());
    receiver.run(&mut queue, 1, |id| id < 2);
    assert_eq!((&receiver.accepted[..], queue.skip_to()), (&[2, 3, 4][..], Some(cursor(1))));
    for _ in 0..2 {
        assert!(receiver.dropped.is_empty());
        push(&mut queue, "a", 1);
        receiver.run(&mut queue, 48 * 60, |id| id < 2);
    }
    assert_eq!((receiver.dropped.len(), queue.cursor(), queue.is_failing()), (2, None, false));
}

#[test]
fn rejected_event_does_not_stop_the_queue_from_accepting_events() {
    let (mut queue, mut receiver) = (queue_of(&["rejected"]), Receiver::default());
    for minute in 0..70 {
        for _ in 0..WINDOW / 20 {
            push(&mut queue, "other", 1);
        }
        receiver.run(&mut queue, 1, |id| id == 0);
        assert!(queue.has_capacity() && (minute >= 60 || receiver.dropped.is_empty()));
    }
    assert_eq!((receiver.dropped, queue.cursor()), (vec![0], None));
}

#[test]
fn a_receiver_that_rejects_everything_loses_neither_events_nor_their_order() {
    let (mut queue, mut receiver) = (Queue::new(), Receiver::default());
    for id in 0..120 {
        push(&mut queue, &(id % 40).to_string(), id);
    }
    receiver.run(&mut queue, 72 * 60, |_| true);
    receiver.run(&mut queue, 10, |_| false);
    for key in 0..40 {
        assert!(receiver.accepted.iter().copied().filter(|id| id % 40 == key).eq([key, key + 40, key + 80]));
    }
}
