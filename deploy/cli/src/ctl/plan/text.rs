//! Formats the results of `hayloft plan` as tables.

use crate::ctl::report::counted;
use crate::ctl::table::Table;
use hayloft_common::config::size::human_size;
use hayloft_common::plan::{Plan, PlanSite, SchemeEstimate, Simulated};
use std::fmt::Write as _;

/// The minimum number of simulated losses for a comparison. With fewer, sampling error alone can reach 10 %.
const MIN_SIMULATED_LOSSES: u64 = 1000;
/// The largest difference that counts as agreement: three standard errors at [`MIN_SIMULATED_LOSSES`].
const TOLERANCE_PERCENT: i64 = 10;

pub(super) fn plan(plan: &Plan) -> String {
    let mut text = sites(plan).to_string();
    if !plan.schemes.is_empty() {
        let _ = write!(text, "\n{}\n{}", durability_table(plan), availability_table(plan));
    }
    text.push('\n');
    if !plan.current.is_empty() {
        text += "* The cluster's layout uses this scheme.\n";
    }
    for note in plan.schemes.iter().filter_map(|estimate| estimate.note.as_ref()) {
        let _ = writeln!(text, "{note}");
    }
    for excluded in &plan.excluded {
        let _ = writeln!(text, "Not possible: {} {}.", excluded.name, excluded.reason);
    }
    let mut assumptions = Table::new(&["Assumption", "Value", "Option", "Source"]);
    for assumption in &plan.stated_assumptions {
        assumptions.row(
            [&assumption.name, &assumption.value, &assumption.option, &assumption.source].map(String::clone),
        );
    }
    let _ = writeln!(text, "\n{assumptions}\n{}", plan.caveats.join("\n"));
    text
}

fn sites(plan: &Plan) -> Table {
    let disks = |site: &PlanSite| {
        let node =
            |disks: &Vec<u64>| disks.iter().map(|&size| human_size(size)).collect::<Vec<_>>().join(", ");
        if site.witness {
            "witness".to_owned()
        } else {
            site.nodes.iter().map(node).collect::<Vec<_>>().join("; ")
        }
    };
    let mut table = Table::new(&["Site", ">Uplink", "Disks", "Gateway", "Open port"]);
    let presence = |is_missing: bool| if is_missing { "no" } else { "yes" }.to_owned();
    for site in &plan.sites {
        let uplink = site.uplink_bits_per_sec.unwrap_or(plan.assumptions.uplink_bits_per_sec);
        table.row([
            site.name.clone(),
            format!("{} Mbit/s", uplink as f64 / 1e6),
            disks(site),
            presence(site.no_gateway),
            presence(site.no_open_port),
        ]);
    }
    table
}

fn durability_table(plan: &Plan) -> Table {
    let mut table =
        Table::new(&["Scheme", ">Usable", "Survives", "Data loss in a year", "Loss of a few blocks"]);
    for estimate in &plan.schemes {
        let current_marker = if plan.current.contains(&estimate.scheme) { " *" } else { "" };
        table.row([
            format!("{}{current_marker}", estimate.name),
            human_size(estimate.usable_bytes),
            fault_tolerance(estimate),
            odds(estimate.yearly_loss),
            odds(estimate.yearly_block_loss),
        ]);
    }
    table
}

fn availability_table(plan: &Plan) -> Table {
    let headers =
        ["Scheme", ">No writes", ">No reads", ">Disk refill", ">Site refill", ">Repair", ">Download"];
    let mut table = Table::new(&headers);
    let refill = |secs: Option<f64>| secs.map_or_else(|| "-".to_owned(), duration);
    let yearly = |hours: f64| format!("{}/year", duration(hours * 3600.0));
    let rate = |rate: Option<f64>, fallback: &str| {
        rate.map_or_else(|| fallback.to_owned(), |rate| format!("{}/s", human_size(rate.round() as u64)))
    };
    for estimate in &plan.schemes {
        table.row([
            estimate.name.clone(),
            yearly(estimate.hours_without_writes),
            yearly(estimate.hours_without_reads),
            refill(estimate.disk_repair_secs),
            refill(estimate.site_repair_secs),
            rate(estimate.rates.repair_bytes_per_sec, "-"),
            rate(estimate.rates.download_bytes_per_sec, "local"),
        ]);
    }
    table
}

/// A table that compares each scheme's closed-form estimate with its Monte Carlo result.
pub(super) fn check(plan: &Plan, runs: &[Simulated], seed: u64) -> String {
    let mut table = Table::new(&["Scheme", "Loss of", "Closed form", "Monte Carlo", ">Cases", "Result"]);
    for (estimate, run) in plan.schemes.iter().zip(runs) {
        for (kind, expected, observed) in [
            ("data", estimate.yearly_loss, run.loss),
            ("a few blocks", estimate.yearly_block_loss, run.block_loss),
        ] {
            let difference = if observed.cases >= MIN_SIMULATED_LOSSES {
                verdict(expected, observed.yearly)
            } else {
                "too few cases".to_owned()
            };
            let simulated = if observed.cases == 0 { "-".to_owned() } else { odds(observed.yearly) };
            let cases = group_digits(observed.cases);
            table.row([estimate.name.clone(), kind.to_owned(), odds(expected), simulated, cases, difference]);
        }
    }
    format!(
        "\nMonte Carlo check, seed {seed}:\n{table}\nThe result compares the closed form's risk with the simulated one, before \
         rounding. Within {TOLERANCE_PERCENT} % they agree.\nThe closed form overestimates when failures are so frequent that many overlap.\n"
    )
}

fn verdict(closed_form: f64, simulated: f64) -> String {
    let percent = ((closed_form / simulated - 1.0) * 100.0).round() as i64;
    if percent > TOLERANCE_PERCENT {
        format!("overestimates by {percent} %")
    } else if percent < -TOLERANCE_PERCENT {
        format!("UNDERESTIMATES by {} %", percent.unsigned_abs())
    } else {
        format!("agrees ({percent:+} %)")
    }
}

fn fault_tolerance(estimate: &SchemeEstimate) -> String {
    let count = |count: usize, what: &str| counted(count as u64, what);
    match (estimate.survives_sites, estimate.survives_disks) {
        (_, 0) => "nothing".to_owned(),
        (0, disks) => format!("{}, no site", count(disks, "disk")),
        (sites, disks) if sites < disks => format!("{} or {}", count(sites, "site"), count(disks, "disk")),
        (sites, _) => count(sites, "site"),
    }
}

/// Formats a probability as "1 in N", to two significant digits. Tiny values are shown as a bound, because the model is unreliable there.
fn odds(probability: f64) -> String {
    if probability < 1e-9 {
        return "under 1 in a billion".to_owned();
    }
    let years = 1.0 / probability;
    if years < 9.95 {
        return format!("1 in {years:.1}");
    }
    let step = 10_f64.powf(years.log10().floor() - 1.0);
    format!("1 in {}", group_digits(((years / step).round() * step).round() as u64))
}

fn group_digits(number: u64) -> String {
    if number < 1000 {
        number.to_string()
    } else {
        format!("{},{:03}", group_digits(number / 1000), number % 1000)
    }
}

fn duration(secs: f64) -> String {
    let units = [("years", 365.25 * 86_400.0), ("days", 86_400.0), ("h", 3600.0), ("min", 60.0)];
    let (unit, size) = units.into_iter().find(|(_, size)| secs >= 2.0 * size).unwrap_or(("s", 1.0));
    let value = secs / size;
    format!("{value:.digits$} {unit}", digits = usize::from(value < 9.95))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_reports_agreement_or_deviation() {
        let texts = [0.9999, 1.131, 0.8].map(|closed_form| verdict(closed_form, 1.0));
        assert_eq!(texts, ["agrees (+0 %)", "overestimates by 13 %", "UNDERESTIMATES by 20 %"]);
    }

    #[test]
    fn numbers_have_two_significant_digits() {
        let texts = [0.346, 0.0296, 1.0 / 1537.0, 1.0 / 1_949_000.0, 0.0].map(odds);
        assert_eq!(texts, ["1 in 2.9", "1 in 34", "1 in 1,500", "1 in 1,900,000", "under 1 in a billion"]);
        assert_eq!([0.0, 90.0, 11_000.0, 2_560_000.0].map(duration), ["0.0 s", "90 s", "3.1 h", "30 days"]);
    }
}
