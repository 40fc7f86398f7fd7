//! Searches for the highest request rate that a store serves within a latency bound.

use super::engine::{self, LoadMode, Plan};
use super::series::p99_ms;
use super::target::Target;
use super::work::WorkloadGenerator;
use crate::report::chart::short;
use crate::report::document::{APPLICATION_QUESTION, Basis, WanReport};
use crate::report::load::{RateSearch, RateStep};
use anyhow::Result;
use std::time::Duration;

const WARM_UP: Duration = Duration::from_secs(1);
const STEP_TIME: Duration = Duration::from_secs(5);
/// Lets the copies of an overloaded step drain.
const PAUSE: Duration = Duration::from_secs(2);
const MIN_RATE: f64 = 1.0;
const MAX_RATE: f64 = 100_000.0;
/// The search ends when a failed rate is within this factor of a passed one.
const PRECISION: f64 = 1.1;

/// Doubles or halves the rate until one has passed and one has failed, and then bisects. `None` ends the search.
fn next_rate(passed: Option<f64>, failed: Option<f64>) -> Option<f64> {
    match (passed, failed) {
        (Some(low), Some(high)) => (high > low * PRECISION).then(|| (low * high).sqrt()),
        (Some(low), None) => (low < MAX_RATE).then(|| MAX_RATE.min(2.0 * low)),
        (None, Some(high)) => (high > MIN_RATE).then(|| MIN_RATE.max(high / 2.0)),
        (None, None) => None,
    }
}

/// Runs `work`, whose data must exist, at rates from `first_rate` on, and adds the result to the report.
pub(crate) async fn search_rate(
    (store, target): (&str, &Target),
    work: &WorkloadGenerator,
    (first_rate, bound): (f64, Duration),
    report: &mut WanReport,
) -> Result<()> {
    let bound_ms = bound.as_secs_f64() * 1e3;
    let mut search = RateSearch { store: store.to_owned(), bound_ms, ..RateSearch::default() };
    let (mut next, mut lowest_failed) = (Some(first_rate.clamp(MIN_RATE, MAX_RATE)), None);
    while let Some(rate) = next {
        let seed = search.steps.len() as u64;
        let plan = Plan { load_mode: LoadMode::Open(rate), warm_up: WARM_UP, measured: STEP_TIME, seed };
        let (samples, _) = engine::run(target, work, plan).await?;
        let (p99_ms, failed) =
            (p99_ms(&samples)?, samples.iter().filter(|sample| sample.failed).count() as u64);
        let passed = failed == 0 && p99_ms <= bound_ms;
        println!("{store}: {} requests/s: p99 {} ms, {failed} failed", short(rate), short(p99_ms));
        search.steps.push(RateStep { rate, p99_ms, failed, passed });
        if passed {
            search.highest_rate = Some(rate);
        } else {
            lowest_failed = Some(rate);
            tokio::time::sleep(PAUSE).await;
        }
        next = next_rate(search.highest_rate, lowest_failed);
    }
    let within = format!("with 99 % of the requests within {} ms", short(bound_ms));
    let text = match (search.highest_rate.map(short), lowest_failed.map(short)) {
        (Some(rate), Some(failed)) => format!("{store} serves {rate} requests/s {within}, but not {failed}."),
        (Some(rate), None) => format!("{store} serves at least {rate} requests/s {within}."),
        (None, _) => format!("{store} does not serve even {MIN_RATE} request/s {within}."),
    };
    report.answer(APPLICATION_QUESTION, Basis::Measured, text);
    report.searches.push(search);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_search_ends_just_below_the_capacity() {
        for (capacity, expected) in
            [(0.5, None), (3.0, Some(3.0)), (777.0, Some(777.0)), (1e9, Some(MAX_RATE))]
        {
            let (mut passed, mut failed, mut next) = (None, None, Some(20.0));
            while let Some(rate) = next {
                *(if rate <= capacity { &mut passed } else { &mut failed }) = Some(rate);
                next = next_rate(passed, failed);
            }
            let is_close = passed.zip(expected).map(|(rate, most)| rate <= most && rate * PRECISION >= most);
            assert_eq!(
                (passed.is_some(), is_close),
                (expected.is_some(), expected.map(|_| true)),
                "{capacity}"
            );
        }
    }
}
