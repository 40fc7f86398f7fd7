//! A drill's report, in Markdown and JSON.

use super::probe::Sample;
use crate::ctl::table::printable;
use hayloft_common::date::write_iso;
use serde_json::{Value, json};
use std::fmt;
use std::time::Duration;

#[derive(Default)]
pub(super) struct DrillReport {
    target: String,
    started_at: String,
    pub(super) before: Vec<Sample>,
    pub(super) during: Vec<Sample>,
    pub(super) after: Vec<Sample>,
    /// The time until the cluster reported the failure.
    pub(super) detected: Option<Duration>,
    /// The time until full redundancy was restored.
    pub(super) recovered: Option<Duration>,
}

impl DrillReport {
    pub(super) fn new(target: &str, at_ms: u64) -> Self {
        Self { target: target.to_owned(), started_at: write_iso(at_ms), ..Self::default() }
    }

    pub(super) fn failed(&self) -> usize {
        let all = [&self.before, &self.during, &self.after];
        all.into_iter().flatten().filter(|sample| sample.failure.is_some()).count()
    }

    pub(super) fn json(&self) -> Value {
        let seconds = |time: Option<Duration>| time.map(|time| time.as_secs());
        let summary = |samples: &[Sample]| {
            let failed = samples.iter().filter(|sample| sample.failure.is_some()).count();
            let longest = samples.iter().map(|sample| sample.latency.as_millis() as u64).max();
            json!({"requests": samples.len(), "failed": failed, "longestMs": longest})
        };
        json!({
            "what": self.target, "at": self.started_at, "noticedAfterSeconds": seconds(self.detected),
            "wholeAfterSeconds": seconds(self.recovered), "before": summary(&self.before), "away": summary(&self.during),
            "after": summary(&self.after),
        })
    }
}

/// The quantile `fraction` (0 to 1), in milliseconds.
fn quantile(sorted: &[Duration], fraction: f64) -> String {
    let index = (sorted.len() as f64 * fraction) as usize;
    sorted
        .get(index.min(sorted.len().saturating_sub(1)))
        .map_or("–".into(), |latency| format!("{} ms", latency.as_millis()))
}

fn row(samples: &[Sample], is_write: bool) -> String {
    let selected: Vec<&Sample> = samples.iter().filter(|sample| sample.is_write == is_write).collect();
    let mut latency: Vec<Duration> = selected.iter().map(|sample| sample.latency).collect();
    latency.sort_unstable();
    let failed = selected.iter().filter(|sample| sample.failure.is_some()).count();
    let [median, p99, max] = [0.5, 0.99, 1.0].map(|fraction| quantile(&latency, fraction));
    format!("{} | {failed} | {median} | {p99} | {max}", selected.len())
}

impl fmt::Display for DrillReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |time: Option<Duration>| {
            time.map_or("never".into(), |time| format!("after {} s", time.as_secs()))
        };
        writeln!(f, "# Drill: {}\n\n{}\n", printable(&self.target), self.started_at)?;
        let verdict = match self.failed() {
            0 if self.detected.is_none() => {
                "Inconclusive: every request succeeded, but the cluster saw no outage. Check --take, or raise --for.".to_owned()
            }
            0 => "No client impact: every request succeeded.".to_owned(),
            failed => format!("Requests that failed: {failed}."),
        };
        writeln!(f, "{verdict}\n")?;
        writeln!(f, "- Failure detected: {}.", seconds(self.detected))?;
        let recovered = seconds(self.recovered);
        writeln!(f, "- Full redundancy, once it was back online: {recovered}.\n")?;
        writeln!(f, "| | requests | failed | median | p99 | max |")?;
        writeln!(f, "| --- | ---: | ---: | ---: | ---: | ---: |")?;
        for (name, samples) in
            [("before", &self.before), ("during the outage", &self.during), ("afterwards", &self.after)]
        {
            writeln!(f, "| writes {name} | {} |", row(samples, true))?;
            writeln!(f, "| reads {name} | {} |", row(samples, false))?;
        }
        let failures = [&self.before, &self.during, &self.after].into_iter().flatten();
        let mut failures: Vec<&String> = failures.filter_map(|sample| sample.failure.as_ref()).collect();
        failures.dedup();
        for failure in failures.iter().take(10) {
            writeln!(f, "\n- {}", printable(failure))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_shows_failures_and_latencies() {
        let sample = |ms, failure: Option<&str>| Sample {
            is_write: true,
            latency: Duration::from_millis(ms),
            failure: failure.map(str::to_owned),
        };
        let mut report = DrillReport::new("node nas", 0);
        report.during = (1..=100).map(|ms| sample(ms, None)).collect();
        assert!(report.to_string().contains("Inconclusive"));
        report.detected = Some(Duration::from_secs(4));
        assert!(report.to_string().contains("No client impact"));
        assert!(
            report.to_string().contains("| writes during the outage | 100 | 0 | 51 ms | 100 ms | 100 ms |"),
            "{report}"
        );
        report.during.push(sample(30_000, Some("503")));
        let text = report.to_string();
        assert!(
            text.contains("Requests that failed: 1.")
                && text.contains("\n- 503\n")
                && text.contains("after 4 s"),
            "{text}"
        );
    }
}
