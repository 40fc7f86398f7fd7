//! The table of a machine's disks.

use crate::ctl::report::ago;
use crate::ctl::table::{Table, printable};
use hayloft_common::config::size::{human_duration, human_size};
use hayloft_common::env::Env;
use hayloft_common::text::shell_word;
use hayloft_proto::admin::{Disk, DiskDetail};
use hayloft_storage::disk_changes::OTHER_DISKS_FULL;
use hayloft_storage::hosting::status::HostStatus;
use serde_json::{Value, json};
use std::time::Duration;

fn retired(status: &HostStatus) -> impl Iterator<Item = &String> {
    status.nodes.iter().flat_map(|node| &node.retired_disks)
}

pub(super) fn json(status: &HostStatus) -> Value {
    json!({"disks": status.disks, "retiredDisks": retired(status).collect::<Vec<_>>(), "nodes": status.nodes})
}

pub(super) fn text(status: &HostStatus) -> String {
    let mut table = Table::new(&["Disk", ">Used", ">Free", ">Errors", "Last scrub", "State"]);
    let (now_ms, mut notes) = (Env::real().wall_millis(), Vec::new());
    let mut disks: Vec<_> =
        status.disks.iter().filter_map(|disk| Some((disk, disk.detail.as_ref()?))).collect();
    disks.sort_by_key(|(disk, _)| &disk.path);
    for (disk, detail) in disks {
        table.row([
            disk.path.clone(),
            human_size(detail.used_bytes),
            human_size(disk.available),
            detail.errors.to_string(),
            detail.last_scrub_ms.map_or("never".into(), |ms| ago(now_ms.saturating_sub(ms) / 1000)),
            state(disk, detail),
        ]);
        let last_error = detail.last_error.as_ref().map(|error| format!("Last error: {error}."));
        let lines = advice(disk, detail, status.disks.len() == 1).into_iter().chain(last_error);
        notes.extend(lines.map(|line| printable(&format!("{}: {line}", disk.path)).into_owned() + "\n"));
    }
    for path in retired(status) {
        table.row([path, "-", "-", "-", "-", "retired: safe to remove"].map(str::to_owned));
    }
    format!("{table}{}{}", if notes.is_empty() { "" } else { "\n" }, notes.concat())
}

fn state(disk: &Disk, detail: &DiskDetail) -> String {
    let trouble = disk.trouble.as_deref();
    let word = trouble.and_then(|text| text.split([':', ',', ' ']).next()).unwrap_or("good");
    if detail.is_offline {
        let is_missing = trouble
            .and_then(|text| text.split_once(": "))
            .is_some_and(|(_, cause)| cause.contains("mounted"));
        return if word == "failed" && is_missing { "missing" } else { word }.to_owned();
    }
    if !detail.is_retiring {
        return word.to_owned();
    }
    let estimate = match (detail.secs_left, &detail.obstacle) {
        (_, Some(_)) => ", stuck".to_owned(),
        (Some(secs), None) => format!(", about {}", human_duration(Duration::from_secs(secs.max(1)))),
        (None, None) => String::new(),
    };
    format!("retiring: {} left{estimate}", human_size(detail.used_bytes))
}

fn advice(disk: &Disk, detail: &DiskDetail, is_only_disk: bool) -> Option<String> {
    let (path, trouble) = (shell_word(&disk.path), disk.trouble.as_deref()?);
    let cause = trouble.split_once(": ").map_or(trouble, |(_, cause)| cause).trim_end_matches('.');
    let period = if cause.ends_with('?') { "" } else { "." };
    Some(match &detail.obstacle {
        _ if !detail.is_listed => {
            format!(
                "{cause}{period} Run `hayloft disk add {path}`, or if it is gone for good, `hayloft disk retire {path} --lost`."
            )
        }
        _ if detail.is_offline && is_only_disk => {
            format!("{cause}{period} If it is gone for good, run `hayloft disk replace {path} NEW --lost`.")
        }
        _ if detail.is_offline => {
            format!(
                "{cause}{period} If it is gone for good, run `hayloft disk replace {path} NEW --lost`, or `hayloft disk retire {path} --lost`."
            )
        }
        Some(obstacle) if detail.is_retiring && obstacle == OTHER_DISKS_FULL => format!(
            "{obstacle}. Add a disk, or delete data. `hayloft disk add {path}` cancels the retirement."
        ),
        Some(obstacle) if detail.is_retiring => format!(
            "{obstacle}. The node keeps trying. `hayloft disk add {path}` cancels the retirement, and `hayloft disk retire {path} --lost` \
             gives up what cannot be read."
        ),
        _ if detail.is_retiring => return None,
        _ => format!("{cause}{period}"),
    })
}
