//! Windows against a modelled link: one queue with a fixed rate, and a round trip behind it.

use super::*;
use std::collections::VecDeque;

const BLOCK: usize = 1 << 20;
const MIN_BLOCKS: usize = 3;
/// Bytes per second.
const GIGABIT: f64 = 125e6;
const TEN_MEGABIT: f64 = 1.25e6;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

struct Link {
    window: Arc<Window>,
    rate: f64,
    round_trip: Duration,
    now: Duration,
}

/// What became of one transfer.
#[derive(Clone, Debug, Default)]
struct Outcome {
    sent: usize,
    held: usize,
    most_held: usize,
    slowest_block: Duration,
    /// From the start of the run to its last block.
    ended: Duration,
}

impl Link {
    fn new(rate: f64, round_trip: Duration) -> Self {
        Self { window: Arc::default(), rate, round_trip, now: Duration::ZERO }
    }

    /// Runs transfers, each given by its start and its number of blocks. A transfer asks only when it starts and when one of its own
    /// blocks has arrived.
    fn run(&mut self, plans: &[(Duration, usize)]) -> Vec<Outcome> {
        let began = self.now;
        let mut transfers: Vec<_> = plans.iter().map(|_| Transfer::new(&self.window, MIN_BLOCKS)).collect();
        let mut outcomes = vec![Outcome::default(); plans.len()];
        let mut starts: VecDeque<_> = plans.iter().map(|plan| began + plan.0).enumerate().collect();
        let mut flying: VecDeque<(Duration, Duration, usize, Option<InFlight>)> = VecDeque::new();
        let mut free_at = began;
        loop {
            let is_due = |start: &(usize, Duration)| flying.front().is_none_or(|block| start.1 <= block.0);
            let n = if let Some((n, at)) = starts.front().copied().filter(is_due) {
                starts.pop_front();
                self.now = at;
                n
            } else if let Some((at, sent_at, n, block)) = flying.pop_front() {
                self.now = at;
                if let Some(block) = block {
                    block.delivered(BLOCK, at);
                }
                outcomes[n].held -= 1;
                outcomes[n].slowest_block = outcomes[n].slowest_block.max(at.saturating_sub(sent_at));
                outcomes[n].ended = at.saturating_sub(began);
                n
            } else {
                return outcomes;
            };
            let outcome = &mut outcomes[n];
            while outcome.sent < plans[n].1 && transfers[n].admits(outcome.held, BLOCK, self.now) {
                free_at = free_at.max(self.now) + Duration::from_secs_f64(BLOCK as f64 / self.rate);
                let block = transfers[n].begin(BLOCK, self.round_trip, self.now);
                flying.push_back((free_at + self.round_trip, self.now, n, block));
                outcome.sent += 1;
                outcome.held += 1;
                outcome.most_held = outcome.most_held.max(outcome.held);
            }
        }
    }

    fn alone(&mut self, blocks: usize) -> Outcome {
        self.run(&[(Duration::ZERO, blocks)]).remove(0)
    }

    /// The least time that so many blocks can take.
    fn ideal(&self, blocks: usize) -> Duration {
        self.round_trip + Duration::from_secs_f64((blocks * BLOCK) as f64 / self.rate)
    }
}

#[test]
fn a_fat_long_link_fills_within_three_round_trips_and_at_once_the_next_time() {
    let mut link = Link::new(GIGABIT, ms(100));
    let first = link.alone(64);
    assert!(first.ended < link.ideal(64) + ms(200), "{first:?}");
    assert_eq!(first.most_held, MAX_BYTES / BLOCK);
    // Transfers with little to send do not spoil the estimate.
    for _ in 0..20 {
        link.alone(1);
    }
    let second = link.alone(64);
    assert!(second.ended < link.ideal(64) + ms(1), "{second:?}");
    assert!(link.window.state.lock().loads.is_empty());
}

#[test]
fn links_of_any_rate_are_filled_with_a_short_queue() {
    for (rate, round_trip) in
        [(6e6, 300), (12.5e6, 100), (40e6, 30), (60e6, 250), (GIGABIT, 10), (GIGABIT, 140)]
    {
        let mut link = Link::new(rate, ms(round_trip));
        let outcome = link.alone(1024);
        assert!(outcome.ended < link.ideal(1024).mul_f64(1.05), "{rate} {round_trip} {outcome:?}");
        let longest = link.ideal(MIN_BLOCKS) + 2 * link.round_trip;
        assert!(outcome.slowest_block < longest, "{rate} {round_trip} {outcome:?}");
    }
}

#[test]
fn thin_links_and_lans_keep_the_minimum() {
    let bloated = (TEN_MEGABIT, Duration::from_secs(3));
    for (rate, round_trip) in [(TEN_MEGABIT, ms(100)), bloated, (10.0 * GIGABIT, ms(2)), (3e9, ms(0))] {
        assert_eq!(Link::new(rate, round_trip).alone(200).most_held, MIN_BLOCKS, "{rate} {round_trip:?}");
    }
}

#[test]
fn the_window_follows_a_link_that_changes() {
    let mut link = Link::new(GIGABIT, ms(100));
    link.alone(64);
    link.rate = TEN_MEGABIT;
    let surprised = link.alone(64);
    assert!(surprised.slowest_block < CALL_DEADLINE, "{surprised:?}");
    assert_eq!(link.alone(64).most_held, MIN_BLOCKS);
    link.rate = GIGABIT;
    assert!(link.alone(64).ended < link.ideal(64) + ms(200));
}

#[test]
fn a_timeout_closes_the_window() {
    let mut link = Link::new(GIGABIT, ms(100));
    link.alone(64);
    Transfer::new(&link.window, MIN_BLOCKS).begin(BLOCK, link.round_trip, link.now).unwrap().timed_out();
    link.rate = TEN_MEGABIT;
    assert_eq!(link.alone(64).most_held, MIN_BLOCKS);
}

#[test]
fn an_old_estimate_is_forgotten() {
    let mut link = Link::new(GIGABIT, ms(100));
    link.alone(64);
    link.now += ESTIMATE_LIFETIME + ms(1);
    link.rate = TEN_MEGABIT;
    assert_eq!(link.alone(64).most_held, MIN_BLOCKS);
}

#[test]
fn a_newcomer_gets_half_of_the_link() {
    let mut link = Link::new(GIGABIT, ms(100));
    let outcomes = link.run(&[(ms(0), 1024), (ms(2000), 128), (ms(6000), 1)]);
    let took = outcomes[1].ended.saturating_sub(ms(2000));
    assert!(took > link.ideal(230) && took < link.ideal(256) + ms(200), "{outcomes:?}");
    assert!(outcomes[2].slowest_block < 2 * link.round_trip, "{outcomes:?}");
    assert!(outcomes[0].ended < link.ideal(1024 + 128 + 1) + ms(250), "{outcomes:?}");
}

#[test]
fn many_transfers_keep_their_minimum() {
    let outcomes = Link::new(GIGABIT, ms(100)).run(&[(ms(0), 64); 16]);
    assert!(outcomes.iter().all(|outcome| outcome.most_held == MIN_BLOCKS), "{outcomes:?}");
}

#[test]
fn small_blocks_are_limited_by_their_number() {
    let mut link = Link::new(GIGABIT, ms(100));
    link.alone(64);
    let mut transfer = Transfer::new(&link.window, MIN_BLOCKS);
    let mut held = Vec::new();
    while transfer.admits(held.len(), 100, link.now) {
        held.push(transfer.begin(100, link.round_trip, link.now));
    }
    assert_eq!(held.len(), MAX_BLOCKS);
}

#[test]
fn blocks_that_failed_or_came_from_nearby_are_no_samples() {
    let mut transfer = Transfer::new(&Arc::default(), MIN_BLOCKS);
    drop(transfer.begin(BLOCK, ms(100), ms(0)));
    transfer.begin(BLOCK, ms(100), ms(0)).unwrap().delivered(BLOCK, ms(1));
    assert_eq!(transfer.allowance(ms(1)), 0);
    assert!(transfer.window.state.lock().loads.is_empty());
}

#[test]
fn read_ahead_grows_with_a_fast_reader_and_ends_with_a_slow_one() {
    let (mut transfer, mut ahead) = (Transfer::new(&Arc::default(), MIN_BLOCKS), ReadAhead::default());
    ahead.consumed(&transfer, BLOCK, ms(0));
    assert_eq!(ahead.bytes(), 0, "the nodes are near");
    drop(transfer.begin(BLOCK, ms(100), ms(0)));
    for blocks in 1..=30 {
        ahead.consumed(&transfer, BLOCK, ms(1));
        assert_eq!(ahead.bytes(), (blocks * BLOCK).min(MAX_BYTES));
    }
    ahead.consumed(&transfer, BLOCK, ms(1000));
    assert!(ahead.bytes() < BLOCK);
}
