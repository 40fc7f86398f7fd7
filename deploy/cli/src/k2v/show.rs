//! Human-readable output for K2V items.

use crate::ctl::table::Table;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

/// Longest preview of a value, in characters.
const PREVIEW: usize = 40;

/// Decodes a base64 value from a JSON response. `None` is a deletion.
pub(super) fn value_of(value: &Value) -> Option<Vec<u8>> {
    STANDARD.decode(value.as_str()?).ok()
}

/// A short preview: the start of a text value, or the size of a binary one.
pub(super) fn preview(value: &Value) -> String {
    let Some(bytes) = value_of(value) else { return "(deleted)".into() };
    match std::str::from_utf8(&bytes) {
        Ok(text) if !text.chars().any(char::is_control) => {
            let truncated: String = text.chars().take(PREVIEW).collect();
            if truncated.len() < text.len() { truncated + "…" } else { truncated }
        }
        _ => format!("({} bytes)", bytes.len()),
    }
}

fn text(value: &Value, field: &str) -> String {
    match &value[field] {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Formats items as a table, with one row per concurrent value.
pub(super) fn items(items: &[Value]) -> String {
    let mut table = Table::new(&["Sort key", ">Bytes", "Value"]);
    for item in items {
        for (i, value) in item["v"].as_array().into_iter().flatten().enumerate() {
            let key = if i == 0 { text(item, "sk") } else { String::new() };
            let size = value_of(value).map_or_else(String::new, |bytes| bytes.len().to_string());
            table.row([key, size, preview(value)]);
        }
    }
    table.or_if_empty("No items.\n")
}

/// Partition keys with their counts.
pub(super) fn index(keys: &[Value]) -> String {
    let mut table = Table::new(&["Partition key", ">Items", ">Conflicts", ">Values", ">Bytes"]);
    for key in keys {
        table.row(["pk", "entries", "conflicts", "values", "bytes"].map(|field| text(key, field)));
    }
    table.or_if_empty("No items.\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn items_and_keys_are_tables() {
        let list = [json!({"sk": "a", "v": ["aGVsbG8=", null]}), json!({"sk": "b", "v": ["AAE="]})];
        assert_eq!(
            items(&list),
            "Sort key  Bytes  Value\na             5  hello\n                 (deleted)\nb             2  (2 bytes)\n"
        );
        assert_eq!(items(&[]), "No items.\n");
        let keys = [json!({"pk": "inbox", "entries": 2, "conflicts": 0, "values": 2, "bytes": 10})];
        assert!(
            index(&keys).ends_with("inbox              2          0       2     10\n"),
            "{}",
            index(&keys)
        );
        assert_eq!(preview(&json!(STANDARD.encode("x".repeat(50)))), "x".repeat(40) + "…");
    }
}
