//! The conditions in which compared runs differ, which a reader must know before any ratio. Pure.

use super::chart::short;
use super::document::{Basis, WanReport};
use super::table::Table;
use std::collections::BTreeSet;

/// The distinct texts, in order.
fn list(texts: impl Iterator<Item = String>) -> String {
    let mut seen = BTreeSet::new();
    texts.filter(|text| !text.is_empty() && seen.insert(text.clone())).collect::<Vec<_>>().join("; ")
}

fn conditions(report: &WanReport) -> [(&'static str, String); 14] {
    let (machine, programs) = (&report.machine, || report.programs.iter());
    let assumptions = report.answers.iter().filter(|answer| answer.basis == Basis::Assumed).count();
    let result = match (report.is_incomplete, report.has_errors()) {
        (true, _) => "ended early",
        (false, true) => "some requests failed; latencies leave them out",
        (false, false) => "complete",
    };
    [
        ("network", report.describe_network()),
        ("kind of run", report.workload.clone()),
        ("topology or endpoint", report.topology.clone()),
        ("description", report.about.clone()),
        ("routes", report.routes.join("; ")),
        ("TCP", report.tcp.clone()),
        ("machine", format!("{} cores, {} GiB, {}", machine.cores, machine.memory_mib >> 10, machine.cpu)),
        ("load", list(report.runs.iter().map(|run| run.pace.clone()))),
        ("requests", list(report.runs.iter().map(|run| run.shape.clone()))),
        ("programs", list(programs().map(|program| format!("{} in {}", program.name, program.site)))),
        ("faults", list(report.runs.iter().flat_map(|run| &run.marks).map(|mark| mark.text.clone()))),
        (
            "latency bound",
            list(report.searches.iter().map(|search| format!("{} ms", short(search.bound_ms)))),
        ),
        ("assumptions", assumptions.to_string()),
        ("result", result.to_owned()),
    ]
}

/// One row for each condition that is not the same in all runs.
pub(crate) fn differences(reports: &[WanReport]) -> Table {
    /// Round trips are measured, so they are never equal.
    const SAME_ROUND_TRIP: f64 = 1.1;
    let names = (1..).zip(reports).map(|(number, report)| format!("{number}. {}", report.label));
    let mut table = Table::new(std::iter::once("condition".to_owned()).chain(names));
    let all: Vec<_> = reports.iter().map(conditions).collect();
    for (index, (name, first)) in all.first().into_iter().flatten().enumerate() {
        let values = || all.iter().map(|conditions| &conditions[index].1);
        if values().any(|value| value != first) {
            let cells = values().map(|value| if value.is_empty() { "-".to_owned() } else { value.clone() });
            table.row(std::iter::once((*name).to_owned()).chain(cells).collect());
        }
    }
    let round_trips = || reports.iter().map(|report| report.round_trip_ms);
    if round_trips().fold(0.0, f64::max) > SAME_ROUND_TRIP * round_trips().fold(f64::MAX, f64::min) {
        let cells =
            round_trips().map(|ms| if ms > 0.0 { format!("{} ms", short(ms)) } else { "-".to_owned() });
        table.row(std::iter::once("R, one round trip".to_owned()).chain(cells).collect());
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_conditions_that_differ_are_listed() {
        let live = WanReport { round_trip_ms: 30.0, ..WanReport::default() };
        assert!(differences(&[live.clone(), WanReport { round_trip_ms: 31.0, ..live.clone() }]).is_empty());
        let text = differences(&[WanReport { network: "packets".into(), ..live.clone() }, live]).to_string();
        assert!(text.lines().count() == 2 && text.contains("emulated: packets  real"), "{text}");
    }
}
