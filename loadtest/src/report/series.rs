//! The charts and the table in which stores and runs stand side by side. A *series* is one store in one run.

use super::chart::{Bar, Group, bars, short};
use super::document::WanReport;
use super::load::{LatencyStats, Run, median};
use super::result::{Case, ratio};
use super::table::Table;

/// Groups share an axis while their longest bars are within this factor.
const MAX_SPREAD: f64 = 12.0;
/// More lines at multiples of R would hide the bars.
const MAX_GUIDES: u32 = 16;

pub(super) struct Series<'a> {
    pub(super) name: String,
    pub(super) report: &'a WanReport,
    pub(super) store: String,
}

pub(super) fn of(reports: &[WanReport]) -> Vec<Series<'_>> {
    let mut all = Vec::new();
    for (number, report) in (1..).zip(reports) {
        for store in report.stores() {
            let name = match (reports.len(), report.stores().len()) {
                (1, _) => store.clone(),
                (_, 1) => format!("{number}. {}", report.label),
                _ => format!("{number}. {}: {store}", report.label),
            };
            all.push(Series { name, report, store });
        }
    }
    all
}

/// One quantity, for everything that has it.
pub(super) struct Figures {
    pub(super) title: &'static str,
    unit: &'static str,
    pub(super) groups: Vec<Group>,
}

impl Figures {
    fn add(&mut self, name: &str, bar: Bar) {
        match self.groups.iter_mut().find(|group| group.name == name) {
            Some(group) if group.bars.iter().any(|other| other.series == bar.series) => {}
            Some(group) => group.bars.push(bar),
            None => self.groups.push(Group { name: name.to_owned(), bars: vec![bar] }),
        }
    }

    /// Values below this share one chart. A few kB are within the noise of the idle traffic.
    fn floor(&self) -> f64 {
        if self.unit.starts_with("kB") { 10.0 } else { 1e-3 }
    }

    /// As many charts as it takes to show each bar at a readable length. None is clipped.
    pub(super) fn charts(&self, round_trip_ms: f64) -> String {
        let longest = |group: &Group| group.bars.iter().map(|bar| bar.max).fold(self.floor(), f64::max);
        let (mut rest, mut html) = (self.groups.clone(), String::new());
        while let Some(shortest) = rest.iter().map(longest).reduce(f64::min) {
            let groups: Vec<_> =
                rest.extract_if(.., |group| longest(group) <= shortest * MAX_SPREAD).collect();
            let top = groups.iter().map(longest).fold(0.0, f64::max);
            let counts = (1..=MAX_GUIDES)
                .filter(|_| self.unit.ends_with("ms") && round_trip_ms * f64::from(MAX_GUIDES) >= top);
            let guides: Vec<_> =
                counts.map(|count| (round_trip_ms * f64::from(count), format!("{count} R"))).collect();
            html += &bars(&groups, top, self.unit, &guides);
        }
        html
    }
}

/// The rounds of one workload are numbered after a space.
fn workload_of(run: &Run) -> &str {
    run.workload.split(' ').next().unwrap_or_default()
}

pub(super) fn figures(all: &[Series<'_>]) -> [Figures; 6] {
    let traffic_title = if all.iter().any(|series| !series.report.programs.is_empty()) {
        "Estimated bytes between sites for each call"
    } else {
        "Bytes between sites for each call"
    };
    let [mut calls, mut loaded, mut first_byte, mut traffic, mut bytes, mut requests] = [
        ("Mean latency of single calls", "mean ms"),
        ("Median latency under load", "median ms"),
        ("Median time to the first byte under load", "first byte ms"),
        (traffic_title, "kB between sites"),
        ("Throughput", "MB/s"),
        ("Request rate", "per second"),
    ]
    .map(|(title, unit)| Figures { title, unit, groups: Vec::new() });
    for (series, Series { report, store, .. }) in all.iter().enumerate() {
        let plain = |value| Bar { series, min: value, mean: value, p99: value, max: value };
        for operation in &report.operations {
            if let Some(stats) = operation.stores.get(store).filter(|stats| stats.calls > 0) {
                calls.add(
                    &operation.name,
                    Bar {
                        series,
                        min: stats.min_ms,
                        mean: stats.mean_ms,
                        p99: stats.p99_ms,
                        max: stats.max_ms,
                    },
                );
                if let Some(bytes) = stats.bytes_between_sites {
                    traffic.add(&operation.name, plain(bytes / 1e3));
                }
            }
        }
        for transfer in report
            .transfers
            .iter()
            .filter(|transfer| transfer.store == *store && transfer.failures.is_empty())
        {
            bytes.add(&transfer.name, plain(transfer.mb_per_second()));
        }
        // A single run of the load tester's own has its timeline instead.
        let is_charted = all.len() > 1 || !report.programs.is_empty();
        for first in report.runs.iter().filter(|run| run.store == *store && is_charted) {
            let workload = workload_of(first);
            let runs =
                || report.runs.iter().filter(|run| run.store == *store && workload_of(run) == workload);
            if all.len() > 1 {
                requests.add(workload, plain(median(runs().map(|run| run.ops_per_second).collect())));
            }
            for (name, stats) in first.operations.iter().filter(|(_, stats)| stats.calls > 0) {
                let label = format!("{workload}: {name}");
                let of_rounds = |value: fn(&LatencyStats) -> Option<f64>| {
                    plain(median(runs().filter_map(|run| value(run.operations.get(name)?)).collect()))
                };
                loaded.add(&label, of_rounds(|stats| Some(stats.p50_ms)));
                if stats.first_byte_p50_ms.is_some() {
                    first_byte.add(&label, of_rounds(|stats| stats.first_byte_p50_ms));
                }
                if let Some(bytes) = stats.bytes_between_sites {
                    traffic.add(&label, plain(bytes / 1e3));
                }
            }
        }
        for search in report.searches.iter().filter(|search| search.store == *store && all.len() > 1) {
            let name = format!("highest within {} ms", short(search.bound_ms));
            requests.add(&name, plain(search.highest_rate.unwrap_or(0.0)));
        }
        if let Some(idle) = report.idle.as_ref().filter(|_| report.stores().len() == 1 && all.len() > 1) {
            traffic.add("one idle second", plain(idle.bytes_per_second / 1e3));
        }
        let cases = || report.benchmarks.get(store).into_iter().flatten().filter(|case| case.ops > 0);
        for case in cases() {
            let of_rounds = |value: fn(&Case) -> f64| {
                plain(median(cases().filter(|other| other.name == case.name).map(value).collect()))
            };
            loaded.add(&case.name, of_rounds(|case| case.latency_us.p50 as f64 / 1e3));
            if case.bytes / case.ops >= 1 << 20 {
                bytes.add(&case.name, of_rounds(|case| case.mb_per_second));
            } else {
                requests.add(&case.name, of_rounds(|case| case.ops_per_second));
            }
        }
    }
    [calls, loaded, first_byte, traffic, bytes, requests]
}

/// The figures that several series have, with their ratios to the first series.
pub(crate) fn comparison(reports: &[WanReport]) -> Table {
    let all = of(reports);
    let mut table = Table::new(
        ["measurement", "unit"]
            .map(str::to_owned)
            .into_iter()
            .chain(all.iter().map(|series| series.name.clone())),
    );
    for Figures { unit, groups, .. } in figures(&all) {
        for group in groups.iter().filter(|group| group.bars.len() > 1) {
            let value = |series| group.bars.iter().find(|bar| bar.series == series).map(|bar| bar.mean);
            let cell = |series| match (value(0), value(series)) {
                (Some(first), Some(own)) if series > 0 => format!("{} ({})", short(own), ratio(first, own)),
                (_, own) => own.map_or("-".to_owned(), short),
            };
            table.row(
                [group.name.clone(), unit.to_owned()].into_iter().chain((0..all.len()).map(cell)).collect(),
            );
        }
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Operation;

    #[test]
    fn ratios_are_to_the_first_series_and_use_the_median_of_rounds() {
        let stats = |mean_ms| LatencyStats { calls: 1, mean_ms, ..LatencyStats::default() };
        let stores = [("A".to_owned(), stats(10.0)), ("B".to_owned(), stats(5.0))].into();
        let run = |store: &str, ops_per_second| Run { store: store.into(), ops_per_second, ..Run::default() };
        let runs = vec![run("A", 1.0), run("A", 100.0), run("A", 10.0), run("B", 20.0)];
        let table = comparison(&[WanReport {
            operations: vec![Operation { name: "x".into(), budget: 1.0, stores }],
            runs,
            ..WanReport::default()
        }])
        .to_string();
        assert!(table.contains("×0.50") && table.contains("×2.00"), "{table}");
    }

    #[test]
    fn every_bar_has_a_readable_length_of_its_own() {
        let mut figures = Figures { title: "", unit: "ms", groups: Vec::new() };
        for ms in [75.0, 17_264.0, 150.0, 8_632.0] {
            figures.add(&ms.to_string(), Bar { series: 0, min: ms, mean: ms, p99: ms, max: ms });
        }
        let html = figures.charts(8.6);
        assert_eq!(
            ["<svg", "width=560.0", "width=280.0", "→"].map(|text| html.matches(text).count()),
            [2, 2, 2, 0]
        );
    }
}
