//! Detects unknown keys in a configuration file, and suggests corrections.
//!
//! The known keys come from the serde structs (see `known_keys.rs`), so there is no second list to maintain. Unknown keys fail at startup,
//! because a typo such as `data_fync = true` could otherwise go unnoticed.

use super::environment::Origin;
use super::known_keys::KnownKeys;
use super::problem::Problem;
use super::secret::Secret;
use serde::Deserialize as _;
use std::collections::BTreeMap;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

const REPLICATION_HINT: &str = "it is part of the layout; set it with `hayloft layout config --copies N`";
/// Keys that people expect, mostly from Garage's file, and what to do instead.
const HINTS: [(&str, &str); 11] = [
    ("trusted_proxies", "it belongs at the top of gateway.toml, before the first section"),
    ("replication_factor", REPLICATION_HINT),
    ("replication_mode", REPLICATION_HINT),
    ("db_engine", "Hayloft has only one metadata engine; remove the key"),
    ("lmdb_map_size", "Hayloft has only one metadata engine; remove the key, or set `meta_cache_size`"),
    ("use_local_tz", "lifecycle rules always use UTC; remove the key"),
    ("trace_sink", "use `otlp_endpoint` in the section [trace]"),
    ("capacity", "it is part of the layout; set it with `hayloft layout assign NODE -z ZONE -c CAPACITY`"),
    (
        "zone",
        "a storage node's zone is part of the layout; set it with `hayloft layout assign NODE -z ZONE -c CAPACITY`; a gateway's `zone` goes \
         before the first section of its file",
    ),
    ("tags", "tags are part of the layout; set them with `hayloft layout assign NODE -t TAG`"),
    (
        "rpc_bind_outgoing",
        "gateways and nodes do not bind outgoing connections to an address; remove the key",
    ),
];

/// Every unknown key of `table` (at `path`, such as `s3_api.`), as problems with their line.
pub(super) fn report_unknown(
    table: &DeTable<'_>,
    known: &KnownKeys,
    origin: &Origin<'_>,
    path: &str,
    found: &mut Vec<Problem>,
) {
    for (key, value) in table {
        let name: &str = key.get_ref().as_ref();
        if !known.keys.contains(&name) {
            found.push(origin.problem(Some(key.span().start), describe(name, path, known)));
            continue;
        }
        let Some((_, inner)) = known.sections.iter().find(|(section, _)| *section == name) else { continue };
        let path = format!("{path}{name}.");
        match value.get_ref() {
            DeValue::Table(table) => report_unknown(table, inner, origin, &path, found),
            DeValue::Array(items) => {
                for table in items.iter().filter_map(|item| item.get_ref().as_table()) {
                    report_unknown(table, inner, origin, &path, found);
                }
            }
            // serde reports values of the wrong type.
            _ => {}
        }
    }
}

fn describe(name: &str, path: &str, known: &KnownKeys) -> String {
    let what = format!("unknown key `{path}{name}`");
    if let Some((_, hint)) = HINTS.iter().find(|(key, _)| *key == name) {
        return format!("{what}: {hint}");
    }
    // The same name in a subsection is a better suggestion than a similar name in this section.
    if let Some((section, _)) = known.sections.iter().find(|(_, inner)| inner.keys.contains(&name)) {
        return format!("{what}: did you mean `{path}{section}.{name}`, in the section [{path}{section}]?");
    }
    let Some((distance, nearest)) = known.keys.iter().map(|key| (edit_distance(name, key), *key)).min()
    else {
        return what;
    };
    if distance <= 2.max(name.len() / 3) {
        format!("{what}: did you mean `{path}{nearest}`?")
    } else {
        format!("{what}: the nearest known key is `{path}{nearest}`")
    }
}

/// The offset of the key at `path` (`s3_api.tls_cert`), or of its section if the key is absent.
pub(super) fn find(table: &Spanned<DeTable<'_>>, path: &str) -> Option<usize> {
    let mut table = table.get_ref();
    let mut offset = None;
    for name in path.split('.') {
        let Some((key, value)) = table.iter().find(|(key, _)| key.get_ref() == name) else { break };
        offset = Some(key.span().start);
        let Some(inner) = value.get_ref().as_table() else { break };
        table = inner;
    }
    offset
}

/// The keys that were set, with their values. These may be secrets, which are never printed.
pub(super) type Keys = BTreeMap<String, Secret>;

/// Every key that is set, with its section and the text of its value.
pub(super) fn all_set(table: &Spanned<DeTable<'_>>) -> Keys {
    let mut found = Keys::new();
    // The input has already been parsed, so converting it to a plain table succeeds.
    if let Ok(table) = toml::Table::deserialize(Deserializer::from(table.clone())) {
        flatten(&table, "", &mut found);
    }
    found
}

fn flatten(table: &toml::Table, path: &str, found: &mut Keys) {
    for (key, value) in table {
        match value {
            toml::Value::Table(inner) => flatten(inner, &format!("{path}{key}."), found),
            value => {
                found.insert(format!("{path}{key}"), Secret::new(value.to_string()));
            }
        }
    }
}

/// The edit distance between two key names. Swapping adjacent characters counts as one edit. Only the first 100 bytes of `typed` are compared.
fn edit_distance(typed: &str, known: &str) -> usize {
    strsim::osa_distance(&typed[..typed.floor_char_boundary(100)], known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distance_counts_edits() {
        for (a, b, distance) in [
            ("", "ab", 2),
            ("abc", "abc", 0),
            ("acb", "abc", 1),
            ("rpc_secert", "rpc_secret", 1),
            ("a", "b", 1),
        ] {
            assert_eq!(edit_distance(a, b), distance, "{a} {b}");
        }
    }
}
