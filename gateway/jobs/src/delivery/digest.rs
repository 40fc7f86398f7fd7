//! Summarizes a backlog of events in one chat message.

use std::collections::BTreeMap;

/// The size limit for the list of events. It keeps a message within Discord's limit, the lowest of the supported chat services.
const MAX_LISTED_BYTES: usize = 1400;

/// Counts the events by their `names`, and lists as many of their `lines` as fit.
pub(super) fn text<'a>(
    bucket: &str,
    names: impl Iterator<Item = &'a str>,
    lines: impl Iterator<Item = String>,
) -> String {
    let mut counts = BTreeMap::<&str, usize>::new();
    for name in names {
        *counts.entry(name).or_default() += 1;
    }
    let total: usize = counts.values().sum();
    let kinds: Vec<String> = counts.iter().map(|(name, count)| format!("{count} {name}")).collect();
    let mut length = 0;
    let fitting = lines.take_while(|line| {
        length += line.len() + 1;
        length <= MAX_LISTED_BYTES
    });
    let mut listed: Vec<String> = fitting.collect();
    if listed.len() < total {
        listed.push(format!("and {} more", total - listed.len()));
    }
    format!("{total} events in bucket {bucket}: {}\n{}", kinds.join(", "), listed.join("\n"))
}
