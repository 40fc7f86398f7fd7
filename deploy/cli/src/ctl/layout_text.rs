//! Human-readable output for layouts.

use super::report::fields;
use super::table::{Table, printable};
use hayloft_common::config::size::human_size;
use hayloft_common::id::NodeId;
use hayloft_proto::admin::{ClusterLayout, LayoutParameters, LayoutPreview, RoleChange, ZoneRedundancy};
use std::fmt::Write as _;

fn redundancy(value: ZoneRedundancy) -> String {
    match value {
        ZoneRedundancy::Maximum => "as many zones as possible".into(),
        ZoneRedundancy::AtLeast(n) => format!("at least {n} zones"),
    }
}

/// The output fields for the layout's parameters. Erasure coding is listed as off only if it was on before (`had_coding`).
fn parameter_fields(parameters: &LayoutParameters, had_coding: bool) -> Vec<(&'static str, String)> {
    let mut pairs = Vec::new();
    pairs.extend(parameters.replication_factor.map(|factor| ("Copies", factor.to_string())));
    pairs.extend(parameters.zone_redundancy.map(|value| ("Spread over", redundancy(value))));
    pairs.extend(parameters.partition_bits.map(|bits| ("Partitions", (1_u64 << bits.min(63)).to_string())));
    match parameters.coding {
        Some(true) => pairs.push(("Erasure coding", "on; coded data survives one loss, not two".into())),
        Some(false) if had_coding => pairs.push(("Erasure coding", "off".into())),
        _ => {}
    }
    pairs
}

/// The output fields for the usable space of each storage class, the witness, and any restriction on rollback.
fn space_fields(layout: &ClusterLayout) -> Vec<(&'static str, String)> {
    let mut pairs = Vec::new();
    if let Some(standard) = layout.usable_bytes.map(human_size) {
        let usable = match layout.coded_usable_bytes.map(human_size) {
            Some(coded) => format!("{standard} standard, or {coded} coded, or a mix in proportion"),
            None => standard,
        };
        pairs.push(("Usable space", usable));
    }
    let witness = layout.roles.iter().find(|node| node.witness);
    if let Some(node) = witness {
        let name = layout.hostnames.get(&node.id).cloned().unwrap_or_else(|| node.id.short());
        let text = format!("{}; the data has two copies, and survives one loss, not two", printable(&name));
        pairs.push(("Witness", text));
    }
    pairs
}

fn capacity(bytes: Option<u64>, is_witness: bool) -> String {
    let size = bytes.map_or("gateway".into(), human_size);
    if is_witness { size + " spool" } else { size }
}

fn hostname(layout: &ClusterLayout, id: NodeId) -> String {
    layout.hostnames.get(&id).cloned().unwrap_or_default()
}

/// The gateway's warnings, after an empty line; nothing if there are none.
pub(super) fn show_warnings(warnings: &[String]) -> String {
    let lines: Vec<String> =
        warnings.iter().map(|warning| format!("\nWarning: {}", printable(warning))).collect();
    if lines.is_empty() { String::new() } else { lines.concat() + "\n" }
}

pub(super) fn show_current(layout: &ClusterLayout) -> String {
    if layout.version == 0 {
        return "No layout is applied yet.\n".into();
    }
    let mut table = Table::new(&["ID", "Hostname", "Zone", ">Capacity", ">Usable", ">Partitions", "Tags"]);
    for node in &layout.roles {
        let usable = match (node.usable_capacity, node.capacity) {
            _ if node.witness => "witness".to_owned(),
            (Some(usable), Some(capacity)) if capacity > 0 => {
                format!("{} ({:.0}%)", human_size(usable), usable as f64 * 100.0 / capacity as f64)
            }
            (usable, _) => usable.map_or_default(human_size),
        };
        table.row([
            node.id.to_string()[..16].to_owned(),
            hostname(layout, node.id),
            node.zone.clone(),
            capacity(node.capacity, node.witness),
            usable,
            node.stored_partitions.map_or_default(|count| count.to_string()),
            node.tags.join(", "),
        ]);
    }
    let mut pairs = vec![("Version", layout.version.to_string())];
    pairs.extend(parameter_fields(&layout.parameters, false));
    if layout.roles.iter().any(|node| node.witness)
        && let Some((_, copies)) = pairs.iter_mut().find(|(name, _)| *name == "Copies")
    {
        copies.push_str(" of the metadata, 2 of the data");
    }
    pairs.push(("Partition size", human_size(layout.partition_size)));
    pairs.extend(space_fields(layout));
    format!("{table}\n{}", fields(&pairs))
}

pub(super) fn show_staged(layout: &ClusterLayout) -> String {
    if !has_staged(layout) {
        return "No changes are staged.\n".into();
    }
    let mut text = "Staged changes:\n".to_owned();
    let mut table = Table::new(&["  ID", "Hostname", "Change", "Zone", ">Capacity", "Tags"]);
    for change in &layout.staged_role_changes {
        let id = format!("  {}", &change.id().to_string()[..16]);
        let host = hostname(layout, change.id());
        match change {
            RoleChange::Assign { role, .. } => {
                let has_role = layout.roles.iter().any(|node| node.id == change.id());
                let change_kind = if has_role { "change" } else { "new" };
                let capacity = capacity(role.capacity, role.witness);
                table.row([
                    id,
                    host,
                    change_kind.to_owned(),
                    role.zone.clone(),
                    capacity,
                    role.tags.join(", "),
                ]);
            }
            RoleChange::Remove { .. } => table.row([id, host, "remove".to_owned()]),
        }
    }
    text += &table.or_if_empty("");
    let had_coding = layout.parameters.coding == Some(true);
    for (name, value) in
        layout.staged_parameters.iter().flat_map(|staged| parameter_fields(staged, had_coding))
    {
        let _ = writeln!(text, "  {name}: {value}");
    }
    text
}

/// Formats the effect of applying the staged changes. `version` is the current layout version.
pub(super) fn show_preview(preview: &LayoutPreview, version: u64) -> String {
    match preview {
        LayoutPreview::Impossible { error } => {
            format!(
                "These changes cannot be applied:\n  {error}\nStage different changes, or discard these with `hayloft layout revert --yes`.\n"
            )
        }
        LayoutPreview::Possible { message, new_layout, .. } => format!(
            "If applied:\n{}\n{}{}\nTo apply: hayloft layout apply --version {}\nTo discard: hayloft layout revert --yes\n",
            lines(message),
            show_current(new_layout),
            show_warnings(&new_layout.warnings),
            version + 1
        ),
    }
}

pub(super) fn lines(message: &[String]) -> String {
    message.iter().fold(String::new(), |text, line| text + &printable(line) + "\n")
}

pub(super) fn has_staged(layout: &ClusterLayout) -> bool {
    !layout.staged_role_changes.is_empty() || layout.staged_parameters.is_some()
}
