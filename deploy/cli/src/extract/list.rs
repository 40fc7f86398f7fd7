//! Lists the metadata snapshots, buckets and objects on the disks. A `State` is a node's snapshot: its newest one, or a retained recovery point.

use super::output::{Count, Output, version_name};
use crate::ctl::table::{Table, printable};
use hayloft_common::config::size::human_size;
use hayloft_common::date::write_iso;
use hayloft_storage::extract::{Archive, Bucket, Object, Problem, Selection, Versions};
use hayloft_storage::recovery::State;
use serde_json::{Value, json};

pub(super) fn state_id(state: &State) -> String {
    format!("{:016x}", state.id)
}

pub(super) fn state_kind(state: &State) -> &'static str {
    if state.is_point { "recovery point" } else { "newest state" }
}

pub(super) fn states_json(states: &[&State]) -> Value {
    let describe = |state: &&State| json!({"id": state_id(state), "node": state.node, "taken": write_iso(state.taken_ms), "isPoint": state.is_point});
    states.iter().map(describe).collect()
}

pub(super) fn states(states: &[&State], output: &mut Output) {
    let mut table = Table::new(&["NODE", "ID", "TAKEN", "KIND"]);
    for state in states {
        table.row([
            state.node.short(),
            state_id(state),
            write_iso(state.taken_ms),
            state_kind(state).to_owned(),
        ]);
    }
    output.field("states", &states_json(states));
    output.text(&table.or_if_empty("The disks have no recovery points.\n"));
}

/// Prints the selected buckets, and returns the problems found.
pub(super) fn buckets(
    archive: &Archive,
    selected: &[(Bucket, Selection)],
    output: &mut Output,
) -> Vec<Problem> {
    let mut table = Table::new(&["BUCKET", ">OBJECTS", ">SIZE", ">SNAPSHOTS", "OTHER NAMES"]);
    let mut problems = Vec::new();
    output.list("buckets");
    for (bucket, selection) in selected {
        let mut count = Count::default();
        for listed in archive.list(bucket, selection) {
            match listed {
                Ok(object) if object.version.is_marker() => {}
                Ok(object) => count.add(object.version.size),
                Err(problem) => problems.push(problem),
            }
            output.progress(|_| format!("Listing: {count}"));
        }
        let snapshots: Vec<_> = bucket.snapshots.snapshots.iter().map(|snapshot| &snapshot.name).collect();
        let aliases = bucket.global_aliases.iter().chain(&bucket.local_aliases);
        let others: Vec<&str> = aliases.filter(|name| **name != bucket.name).map(String::as_str).collect();
        table.row([
            bucket.name.clone(),
            count.objects.to_string(),
            human_size(count.bytes),
            snapshots.len().to_string(),
            others.join(", "),
        ]);
        output.item(&json!({
            "id": bucket.id, "name": bucket.name, "globalAliases": bucket.global_aliases, "localAliases": bucket.local_aliases,
            "objects": count.objects, "bytes": count.bytes, "snapshots": snapshots,
        }));
    }
    output.text(&table.or_if_empty("There are no buckets.\n"));
    output.text("Add --list to see the objects, or --to DIR to extract them.");
    problems
}

/// Prints the selected objects, and returns the problems found.
pub(super) fn objects(
    archive: &Archive,
    selected: &[(Bucket, Selection)],
    output: &mut Output,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    output.list("objects");
    for (bucket, selection) in selected {
        for listed in archive.list(bucket, selection) {
            match listed {
                _ if output.is_closed() => return problems,
                Ok(object) => show(&bucket.name, &object, selection.versions, output),
                Err(problem) => problems.push(problem),
            }
        }
    }
    problems
}

fn show(
    bucket: &str,
    Object { key, version, is_current, .. }: &Object,
    versions: Versions,
    output: &mut Output,
) {
    let (id, modified) = (version_name(version.id), write_iso(version.modified_ms));
    let size = if version.is_marker() { "delete marker".to_owned() } else { version.size.to_string() };
    let id_column = if versions == Versions::All { format!("{id:32}  ") } else { String::new() };
    output.text(&printable(&format!("{modified}  {size:>13}  {id_column}{bucket}/{key}")));
    output.item(&json!({
        "bucket": bucket, "key": key, "versionId": id, "isCurrent": is_current, "isDeleteMarker": version.is_marker(),
        "size": version.size, "lastModified": modified, "etag": version.etag,
    }));
}
