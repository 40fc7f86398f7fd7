//! Aggregates request samples into per-second series, percentiles and verdicts. Pure.

use crate::report::{LatencyStats, Run, RunEvent, Second};
use anyhow::{Context as _, Result};
use hdrhistogram::Histogram;
use std::collections::BTreeMap;
use std::time::Duration;

/// The histogram's upper bound, in microseconds.
const MAX_LATENCY_US: u64 = 3_600_000_000;
/// Time after a fault, or its end, within which latency must be back to normal.
const RECOVERY_SECS: f64 = 5.0;
/// The highest latency that counts as normal, as a multiple of the 99th percentile before the first fault.
const MAX_LATENCY_FACTOR: f64 = 1.5;

/// One request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    pub operation: &'static str,
    /// When the request was due, relative to the start of the measurement.
    pub at: Duration,
    /// From when it was due to the end of its last attempt.
    pub took: Duration,
    /// From when it was due to the first byte of a download.
    pub first_byte: Option<Duration>,
    /// Bytes of objects.
    pub bytes: u64,
    /// The first attempt failed.
    pub retried: bool,
    /// The last attempt failed.
    pub failed: bool,
}

fn histogram<'a>(samples: impl IntoIterator<Item = &'a Sample>) -> Result<Histogram<u64>> {
    histogram_of(samples.into_iter().map(|sample| sample.took))
}

fn histogram_of(times: impl Iterator<Item = Duration>) -> Result<Histogram<u64>> {
    let mut histogram = Histogram::new_with_bounds(1, MAX_LATENCY_US, 3).context("histogram bounds")?;
    for time in times {
        histogram.saturating_record((time.as_micros() as u64).max(1));
    }
    Ok(histogram)
}

fn quantile_ms(histogram: &Histogram<u64>, quantile: f64) -> f64 {
    histogram.value_at_quantile(quantile) as f64 / 1000.0
}

pub(super) fn p99_ms(samples: &[Sample]) -> Result<f64> {
    Ok(quantile_ms(&histogram(samples)?, 0.99))
}

/// Per-second statistics. Each request counts in the second in which it was scheduled.
pub fn seconds_of(samples: &[Sample], measured: Duration) -> Result<Vec<Second>> {
    let count = measured.as_secs_f64().ceil() as usize;
    let mut buckets: Vec<Vec<&Sample>> = vec![Vec::new(); count];
    for sample in samples {
        if let Some(bucket) = buckets.get_mut(sample.at.as_secs() as usize) {
            bucket.push(sample);
        }
    }
    let second = |bucket: &Vec<&Sample>| {
        let histogram = histogram(bucket.iter().copied())?;
        Ok(Second {
            ops: bucket.iter().filter(|sample| !sample.failed).count() as u64,
            bytes: bucket.iter().map(|sample| sample.bytes).sum(),
            retried: bucket.iter().filter(|sample| sample.retried && !sample.failed).count() as u64,
            failed: bucket.iter().filter(|sample| sample.failed).count() as u64,
            p50_ms: quantile_ms(&histogram, 0.5),
            p99_ms: quantile_ms(&histogram, 0.99),
            max_ms: histogram.max() as f64 / 1000.0,
        })
    };
    buckets.iter().map(second).collect()
}

/// Summarizes a run: its rates, latency percentiles and per-second series. The caller fills in the store and workload names.
pub fn summary(samples: &[Sample], measured: Duration) -> Result<Run> {
    let mut by_operation: BTreeMap<&str, Vec<&Sample>> = BTreeMap::new();
    for sample in samples {
        by_operation.entry(sample.operation).or_default().push(sample);
    }
    let mut operations = BTreeMap::new();
    for (name, samples) in by_operation {
        let mut stats =
            LatencyStats::of(&histogram(samples.iter().copied().filter(|sample| !sample.failed))?);
        stats.errors = samples.iter().filter(|sample| sample.failed).count() as u64;
        let first_bytes = histogram_of(samples.iter().filter_map(|sample| sample.first_byte))?;
        [stats.first_byte_p50_ms, stats.first_byte_p99_ms] = [0.5, 0.99]
            .map(|quantile| (!first_bytes.is_empty()).then(|| quantile_ms(&first_bytes, quantile)));
        operations.insert(name.to_owned(), stats);
    }
    let seconds = measured.as_secs_f64();
    let good = samples.iter().filter(|sample| !sample.failed);
    Ok(Run {
        seconds,
        operations,
        ops_per_second: good.clone().count() as f64 / seconds,
        mb_per_second: good.map(|sample| sample.bytes).sum::<u64>() as f64 / 1e6 / seconds,
        retried: samples.iter().filter(|sample| sample.retried && !sample.failed).count() as u64,
        failed: samples.iter().filter(|sample| sample.failed).count() as u64,
        series: seconds_of(samples, measured)?,
        ..Run::default()
    })
}

/// Evaluates a run with fault events (`marks`). Returns report lines, and whether the run passed.
///
/// No request may fail after one retry. Latency must also recover within five seconds of each event: from then until the next event, the
/// p99 may be at most 1.5 times the p99 before the first event.
pub fn evaluate(samples: &[Sample], marks: &[RunEvent], measured: Duration) -> Result<(Vec<String>, bool)> {
    let Some(first) = marks.first() else { return Ok((Vec::new(), true)) };
    let within = |from: f64, to: f64| {
        samples.iter().filter(move |sample| (from..to).contains(&sample.at.as_secs_f64()))
    };
    let verdict = |good: bool| if good { "PASS" } else { "FAIL" };
    let failed = samples.iter().filter(|sample| sample.failed).count();
    let retried = samples.iter().filter(|sample| sample.retried && !sample.failed).count();
    let mut passed = failed == 0;
    let mut lines = vec![format!(
        "{}: {failed} of {} requests failed after one retry; {retried} needed the retry",
        verdict(passed),
        samples.len()
    )];
    let before = histogram(within(0.0, first.at_s))?;
    let normal = quantile_ms(&before, 0.99);
    lines.push(format!("p99 before the first event: {normal:.1} ms ({} requests)", before.len()));
    let ends = marks.iter().skip(1).map(|mark| mark.at_s).chain([measured.as_secs_f64()]);
    let seconds = seconds_of(samples, measured)?;
    for (mark, end) in marks.iter().zip(ends) {
        if end - mark.at_s <= RECOVERY_SECS {
            lines.push(format!(
                "{}: less than {RECOVERY_SECS} s until the next event, not evaluated",
                mark.text
            ));
            continue;
        }
        let during = histogram(within(mark.at_s, mark.at_s + RECOVERY_SECS))?;
        let after = histogram(within(mark.at_s + RECOVERY_SECS, end))?;
        let p99 = quantile_ms(&after, 0.99);
        let good = !after.is_empty() && p99 <= MAX_LATENCY_FACTOR * normal;
        passed &= good;
        let recovered = recovery_seconds(&seconds, mark.at_s, end, MAX_LATENCY_FACTOR * normal);
        lines.push(format!(
            "{}: {} at {:.0} s: p99 {:.1} ms in the first {RECOVERY_SECS} s (max {:.1}), {p99:.1} ms after it; {}",
            verdict(good),
            mark.text,
            mark.at_s,
            quantile_ms(&during, 0.99),
            during.max() as f64 / 1000.0,
            recovered.map_or_else(|| "not back to normal".into(), |s| format!("back to normal after {s} s")),
        ));
    }
    Ok((lines, passed))
}

/// Seconds from an event until three seconds in a row are normal.
fn recovery_seconds(seconds: &[Second], from: f64, to: f64, normal: f64) -> Option<usize> {
    let (from, to) = (from.floor() as usize, (to.floor() as usize).min(seconds.len()));
    let is_normal = |second: &Second| second.failed == 0 && second.ops > 0 && second.p99_ms <= normal;
    (from..to.saturating_sub(2)).find(|at| seconds[*at..at + 3].iter().all(is_normal)).map(|at| at - from)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at_ms: u64, took_ms: u64) -> Sample {
        Sample {
            operation: "get",
            at: Duration::from_millis(at_ms),
            took: Duration::from_millis(took_ms),
            first_byte: None,
            bytes: 1000,
            retried: false,
            failed: false,
        }
    }

    /// Samples of 100 requests per second for 30 s. They take 100 ms, except for a period of `seconds` from `slow_start_ms` ms on, when they take
    /// 900 ms.
    fn load(slow_start_ms: u64, seconds: u64) -> Vec<Sample> {
        let took =
            |at: u64| if (slow_start_ms..slow_start_ms + seconds * 1000).contains(&at) { 900 } else { 100 };
        (0..3000).map(|number| sample(number * 10, took(number * 10))).collect()
    }

    fn marks(at: &[f64]) -> Vec<RunEvent> {
        at.iter().map(|at_s| RunEvent { at_s: *at_s, text: "cut x".into() }).collect()
    }

    const MEASURED: Duration = Duration::from_secs(30);

    #[test]
    fn seconds_and_rates_come_from_when_requests_were_due() {
        let run = summary(&load(10_000, 2), MEASURED).unwrap();
        assert_eq!((run.series.len(), run.series[3].ops, run.failed), (30, 100, 0));
        assert!((run.ops_per_second - 100.0).abs() < 1e-9 && (run.mb_per_second - 0.1).abs() < 1e-9);
        assert!(run.series[11].p50_ms > 890.0 && run.series[12].p50_ms < 101.0);
        assert_eq!(run.operations["get"].calls, 3000);
    }

    #[test]
    fn a_short_disturbance_passes_and_a_long_one_does_not() {
        let (lines, passed) = evaluate(&load(10_000, 3), &marks(&[10.0]), MEASURED).unwrap();
        assert!(passed && lines[2].contains("after 3 s"), "{lines:?}");
        let (lines, passed) = evaluate(&load(10_000, 8), &marks(&[10.0]), MEASURED).unwrap();
        assert!(!passed && lines[2].starts_with("FAIL") && lines[2].contains("after 8 s"), "{lines:?}");
        let (lines, passed) = evaluate(&load(10_000, 20), &marks(&[10.0]), MEASURED).unwrap();
        assert!(!passed && lines[2].contains("not back"), "{lines:?}");
    }

    #[test]
    fn a_failed_request_fails_the_run_and_a_retried_one_does_not() {
        let mut samples = load(0, 0);
        samples[1500].retried = true;
        assert!(evaluate(&samples, &marks(&[10.0]), MEASURED).unwrap().1);
        samples[1500].failed = true;
        let (lines, passed) = evaluate(&samples, &marks(&[10.0]), MEASURED).unwrap();
        assert!(!passed && lines[0].starts_with("FAIL: 1 of 3000"), "{lines:?}");
    }

    #[test]
    fn runs_without_events_are_not_evaluated() {
        assert_eq!(evaluate(&load(0, 0), &[], MEASURED).unwrap(), (Vec::new(), true));
        let (lines, _) = evaluate(&load(0, 0), &marks(&[10.0, 12.0]), MEASURED).unwrap();
        assert!(lines[2].contains("not evaluated"), "{lines:?}");
    }
}
