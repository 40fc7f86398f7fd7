//! Tests the flow control window against a simulated link, which is a fixed-rate queue followed by a constant delay.

use super::*;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use std::cell::Cell;
use tokio::time::{sleep, sleep_until};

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
    free_at: Cell<Instant>,
}

/// Measurements of one transfer.
#[derive(Clone, Debug, Default)]
struct Outcome {
    max_in_flight: usize,
    /// From admission to arrival.
    slowest_block: Duration,
    took: Duration,
}

impl Link {
    fn new(rate: f64, round_trip: Duration) -> Self {
        Self { window: Arc::default(), rate, round_trip, free_at: Cell::new(Instant::now()) }
    }

    async fn send_block(&self, bytes: usize) -> Duration {
        let block = self.window.admit(bytes, self.round_trip).await;
        let began = Instant::now();
        self.free_at.set(self.free_at.get().max(began) + Duration::from_secs_f64(bytes as f64 / self.rate));
        sleep_until(self.free_at.get() + self.round_trip).await;
        block.delivered(bytes);
        began.elapsed()
    }

    async fn transfer(&self, mut blocks: usize) -> Outcome {
        let (mut transfer, began) = (Transfer::new(&self.window, MIN_BLOCKS), Instant::now());
        let (mut in_flight, mut outcome) = (FuturesUnordered::new(), Outcome::default());
        loop {
            let arrived = if blocks > 0 && transfer.admits(in_flight.len(), BLOCK) {
                transfer.record_round_trip(Some(self.round_trip));
                in_flight.push(self.send_block(BLOCK));
                blocks -= 1;
                outcome.max_in_flight = outcome.max_in_flight.max(in_flight.len());
                in_flight.next().now_or_never().flatten()
            } else if in_flight.is_empty() {
                return Outcome { took: began.elapsed(), ..outcome };
            } else {
                in_flight.next().await
            };
            outcome.slowest_block = outcome.slowest_block.max(arrived.unwrap_or_default());
        }
    }

    /// The minimum time that `blocks` blocks can take.
    fn ideal(&self, blocks: usize) -> Duration {
        self.round_trip + Duration::from_secs_f64((blocks * BLOCK) as f64 / self.rate)
    }
}

#[tokio::test(start_paused = true)]
async fn a_fast_distant_link_fills_within_three_round_trips_and_at_once_the_next_time() {
    let link = Link::new(GIGABIT, ms(100));
    let first = link.transfer(64).await;
    assert!(first.took < link.ideal(64) + ms(200), "{first:?}");
    assert_eq!(first.max_in_flight, MAX_TRANSFER_BYTES / BLOCK);
    // Transfers with little to send do not spoil the estimate.
    for _ in 0..20 {
        link.transfer(1).await;
    }
    let second = link.transfer(64).await;
    assert!(second.took < link.ideal(64) + ms(2), "{second:?}");
}

#[tokio::test(start_paused = true)]
async fn links_of_any_rate_are_filled_with_a_short_queue() {
    for (rate, round_trip) in
        [(6e6, 300), (12.5e6, 100), (40e6, 30), (60e6, 250), (GIGABIT, 10), (GIGABIT, 140)]
    {
        let link = Link::new(rate, ms(round_trip));
        let outcome = link.transfer(1024).await;
        assert!(outcome.took < link.ideal(1024).mul_f64(1.05), "{rate} {round_trip} {outcome:?}");
        let longest = link.ideal(MIN_BLOCKS) + 2 * link.round_trip;
        assert!(outcome.slowest_block < longest, "{rate} {round_trip} {outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_links_and_lans_keep_the_minimum() {
    let bufferbloat = (TEN_MEGABIT, Duration::from_secs(3));
    for (rate, round_trip) in [(TEN_MEGABIT, ms(100)), bufferbloat, (10.0 * GIGABIT, ms(2)), (3e9, ms(0))] {
        let outcome = Link::new(rate, round_trip).transfer(200).await;
        assert_eq!(outcome.max_in_flight, MIN_BLOCKS, "{rate} {round_trip:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_window_follows_a_link_that_changes() {
    let mut link = Link::new(GIGABIT, ms(100));
    link.transfer(64).await;
    link.rate = TEN_MEGABIT;
    link.transfer(64).await;
    assert_eq!(link.transfer(64).await.max_in_flight, MIN_BLOCKS);
    link.rate = GIGABIT;
    assert!(link.transfer(64).await.took < link.ideal(64) + ms(200));
}

#[tokio::test(start_paused = true)]
async fn an_old_estimate_is_forgotten() {
    let mut link = Link::new(GIGABIT, ms(100));
    link.transfer(64).await;
    sleep(ESTIMATE_LIFETIME + ms(1)).await;
    link.rate = TEN_MEGABIT;
    for outcome in join_all((0..10).map(|_| link.transfer(8))).await {
        assert!(outcome.slowest_block < link.ideal(5), "{outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_transfer_gets_half_of_the_link() {
    let link = Link::new(GIGABIT, ms(100));
    let newcomer = async {
        sleep(ms(2000)).await;
        link.transfer(128).await
    };
    let (first, newcomer) = tokio::join!(link.transfer(1024), newcomer);
    assert!(newcomer.took > link.ideal(230) && newcomer.took < link.ideal(256) + ms(200), "{newcomer:?}");
    assert!(first.took < link.ideal(1024 + 128) + ms(250), "{first:?}");
}

#[tokio::test(start_paused = true)]
async fn many_transfers_fill_the_link_and_share_one_bound() {
    for rate in [TEN_MEGABIT / 5.0, TEN_MEGABIT, GIGABIT] {
        let link = Link::new(rate, ms(30));
        let outcomes = join_all((0..16).map(|_| link.transfer(32))).await;
        let longest = link.ideal(5).max(QUEUE_TIME + ms(100));
        assert!(outcomes.iter().all(|outcome| outcome.slowest_block < longest), "{outcomes:?}");
        let took = outcomes.iter().map(|outcome| outcome.took).max().unwrap();
        assert!(took < link.ideal(16 * 32).mul_f64(1.02), "{rate} {took:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_window_leaves_each_transfer_one_block_and_admits_small_ones() {
    let window = Arc::<Window>::default();
    let mut transfer = Transfer::new(&window, MIN_BLOCKS);
    let held = join_all((0..4).map(|_| window.admit(BLOCK, ms(30)))).await;
    assert!(transfer.admits(1, BLOCK), "its nodes are in this zone");
    transfer.record_round_trip(Some(ms(30)));
    assert!(transfer.admits(0, BLOCK) && !transfer.admits(1, BLOCK));
    assert!(window.admit(BLOCK, ms(30)).now_or_never().is_none());
    assert!(window.admit(SMALL_BYTES, ms(30)).now_or_never().is_some());
    drop(held);
    assert!(transfer.admits(1, BLOCK));
    assert!(window.admit(64 * BLOCK, ms(30)).now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn small_blocks_are_limited_by_their_number() {
    let link = Link::new(GIGABIT, ms(100));
    link.transfer(64).await;
    let mut transfer = Transfer::new(&link.window, MIN_BLOCKS);
    transfer.record_round_trip(Some(link.round_trip));
    assert_eq!((0..1000).find(|held| !transfer.admits(*held, 100)), Some(MAX_TRANSFER_BLOCKS));
}

#[tokio::test(start_paused = true)]
async fn failed_and_nearby_blocks_do_not_affect_the_rate_estimate() {
    let window = Window::default();
    drop(window.admit(BLOCK, ms(100)).await);
    window.admit(BLOCK, ms(100)).await.delivered(BLOCK);
    assert_eq!((window.allowance(ms(100)), window.time_for(BLOCK)), (0, None));
    assert_eq!(window.queues[1].available_permits(), MIN_BYTES);
}

#[test]
fn read_ahead_grows_with_a_fast_reader_and_ends_with_a_slow_one() {
    let (mut transfer, mut ahead) = (Transfer::new(&Arc::default(), MIN_BLOCKS), ReadAhead::default());
    ahead.consumed(&transfer, BLOCK, ms(0));
    assert_eq!(ahead.bytes(), 0, "no read-ahead for nearby nodes");
    transfer.record_round_trip(Some(ms(100)));
    for blocks in 1..=30 {
        ahead.consumed(&transfer, BLOCK, ms(1));
        assert_eq!(ahead.bytes(), (blocks * BLOCK).min(MAX_TRANSFER_BYTES));
    }
    ahead.consumed(&transfer, BLOCK, ms(1000));
    assert!(ahead.bytes() < BLOCK);
}
