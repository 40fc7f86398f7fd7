//! The output of `hayloft bandwidth`: the schedule, and each daemon's current rates.

use super::daemon::{Machine, Usage};
use crate::ctl::Report;
use crate::ctl::table::{Table, printable};
use crate::host::rate_and_limit;
use hayloft_common::config::bandwidth::{Limit, Schedule, TimeOfDay, human_rate};
use serde_json::{Value, json};
use std::fmt::Write as _;

/// Builds the command's text and JSON output. `usage` has one entry for each of `machine.daemons`, in the same order.
pub(super) fn report(
    machine: &Machine,
    schedule: &Schedule,
    usage: &[anyhow::Result<Usage>],
    now: TimeOfDay,
) -> Report {
    let mut rates = Table::new(&["Now", "Upload", "Download"]);
    let (mut notes, mut daemons) = (String::new(), Vec::new());
    for (daemon, usage) in machine.daemons.iter().zip(usage) {
        let name = daemon.name;
        match usage {
            Ok(usage) => {
                let is_applied = usage.has_applied(schedule, now);
                rates.row([name.to_owned(), rate_and_limit(usage.upload), rate_and_limit(usage.download)]);
                if !is_applied {
                    let _ = writeln!(
                        notes,
                        "{name}: these limits are not applied. Check that its user can read the file, and that it runs in this \
                         time zone; its log has the details."
                    );
                }
                daemons.push(json!({"name": name, "isApplied": is_applied, "upload": usage.upload, "download": usage.download}));
            }
            Err(error) => {
                let _ = writeln!(notes, "{name}: {}.", printable(&error.to_string()));
                daemons.push(json!({"name": name, "error": error.to_string()}));
            }
        }
    }
    let mut text = format!(
        "Limits for traffic to other zones, from {}:\n\n{}",
        machine.file.display(),
        limits(schedule)
    );
    if !schedule.periods().is_empty() {
        let _ = writeln!(text, "The local time is {now}.");
    }
    for section in [if rates.is_empty() { String::new() } else { rates.to_string() }, notes] {
        if !section.is_empty() {
            let _ = write!(text, "\n{section}");
        }
    }
    let periods = schedule.periods().iter().map(|period| {
        let mut entry = limits_json(period.upload, period.download);
        entry["between"] = period.between.to_string().into();
        entry
    });
    let (upload, download) = schedule.at(now);
    let json = json!({
        "file": machine.file.to_string_lossy(),
        "limits": limits_json(Some(schedule.upload), Some(schedule.download)),
        "schedule": periods.collect::<Vec<_>>(),
        "localTime": now.to_string(),
        "limitsNow": limits_json(Some(upload), Some(download)),
        "daemons": daemons,
    });
    Report { json, text, refusal: None }
}

fn limits(schedule: &Schedule) -> Table {
    let cell = |limit: Limit| limit.bytes_per_sec().map_or("off".to_owned(), human_rate);
    let mut table = Table::new(&["Time", "Upload", "Download"]);
    let default_label = if schedule.periods().is_empty() { "all day" } else { "by default" };
    table.row([default_label.to_owned(), cell(schedule.upload), cell(schedule.download)]);
    for period in schedule.periods() {
        let [upload, download] =
            [period.upload, period.download].map(|limit| limit.map_or("-".to_owned(), cell));
        table.row([period.between.to_string(), upload, download]);
    }
    table
}

/// The limits as a JSON object. `null` means unlimited, and a direction that is not set is left out.
fn limits_json(upload: Option<Limit>, download: Option<Limit>) -> Value {
    let directions = [("uploadBytesPerSec", upload), ("downloadBytesPerSec", download)];
    directions.into_iter().filter_map(|(key, limit)| Some((key, limit?.bytes_per_sec()))).collect()
}
