//! Formats the cross-zone bandwidth table of `hayloft status`.

use super::report::format_secs;
use super::table::{Table, printable};
use hayloft_common::config::bandwidth::human_rate;
use hayloft_proto::admin::{CatchUp, MachineBandwidth, TransferRate, ZoneBandwidth};
use std::fmt::Write as _;

/// The bandwidth table. It is omitted for a single-zone cluster, which has no cross-zone traffic, unless a machine has limits.
pub(super) fn section(zones: &[ZoneBandwidth]) -> String {
    let machines = || zones.iter().flat_map(|zone| &zone.machines);
    let has_limits = |machine: &MachineBandwidth| {
        let mut rates = machine.upload.into_iter().chain(machine.download);
        machine.is_file_invalid || rates.any(|rate| rate.limit_bytes_per_sec.is_some())
    };
    if zones.iter().filter(|zone| zone.zone.is_some()).count() < 2 && !machines().any(has_limits) {
        return String::new();
    }
    let mut table = Table::new(&["Zone", "Machine", ">Upload", ">Limit", ">Download", ">Limit", "Catch-up"]);
    for zone in zones {
        let mut row = |name: String, upload, download, backlog: Option<CatchUp>, is_up: bool| {
            let rates = [upload, download].into_iter().flat_map(|rate| cells(rate, is_up));
            let names = [zone.zone.clone().unwrap_or("no zone".into()), name];
            table.row(names.into_iter().chain(rates).chain(backlog.map(catch_up)));
        };
        for machine in &zone.machines {
            let name = format!("{}{}", machine.name, if machine.is_gateway { " (gateway)" } else { "" });
            row(name, machine.upload, machine.download, machine.catch_up, machine.is_up);
        }
        if zone.zone.is_some() && zone.machines.len() > 1 {
            let is_up = zone.machines.iter().any(|machine| machine.is_up);
            row("total".into(), zone.upload, zone.download, zone.catch_up, is_up);
        }
    }
    let mut text = format!("\n{table}");
    for machine in machines().filter(|machine| machine.is_file_invalid) {
        let _ = writeln!(
            text,
            "The bandwidth file of {} is not valid and is not applied. Run `hayloft bandwidth` on that machine to see why.",
            printable(&machine.name)
        );
    }
    text
}

/// The rate and the limit of one direction.
fn cells(rate: Option<TransferRate>, is_up: bool) -> [String; 2] {
    match rate {
        Some(rate) => {
            [human_rate(rate.bytes_per_sec), rate.limit_bytes_per_sec.map_or("off".into(), human_rate)]
        }
        None => [if is_up { "unknown" } else { "down" }.into(), String::new()],
    }
}

fn catch_up(CatchUp { blocks, secs, is_syncing }: CatchUp) -> String {
    let backlog = format!("{blocks} {}", if blocks == 1 { "block" } else { "blocks" });
    match secs.map(|secs| format_secs(secs.max(1))) {
        _ if blocks == 0 && is_syncing => "syncing".into(),
        _ if blocks == 0 => "up to date".into(),
        Some(time) => format!("about {time} ({backlog}{})", if is_syncing { " so far" } else { "" }),
        None => format!("{backlog}, no estimate yet"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn zone(name: &str, is_up: bool, rate: &Value, catch_up: &Value) -> ZoneBandwidth {
        let machine = json!({"id": "ab".repeat(32), "name": "nas", "isGateway": false, "isUp": is_up,
            "upload": rate, "download": rate, "catchUp": catch_up, "isFileInvalid": false});
        serde_json::from_value(json!({"zone": name, "machines": [machine]})).unwrap()
    }

    #[test]
    fn table_shows_rate_limits_unknown_rates_and_down_machines() {
        let limited = json!({"bytesPerSec": 487_500, "limitBytesPerSec": 500_000});
        let zones = [
            zone("lyon", true, &limited, &json!({"blocks": 900, "secs": 1800, "isSyncing": false})),
            zone("nice", true, &Value::Null, &json!({"blocks": 0, "secs": 0, "isSyncing": false})),
            zone("paris", false, &Value::Null, &Value::Null),
        ];
        assert_eq!(
            section(&zones),
            "\nZone   Machine      Upload     Limit    Download     Limit  Catch-up\n\
             lyon   nas      3.9 Mbit/s  4 Mbit/s  3.9 Mbit/s  4 Mbit/s  about 30 min (900 blocks)\n\
             nice   nas         unknown               unknown            up to date\n\
             paris  nas            down                  down\n"
        );
        assert!(section(&zones[1..2]).is_empty() && !section(&zones[..1]).is_empty());
    }
}
