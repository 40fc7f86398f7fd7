//! Parses the newline-delimited JSON event stream that `hayloft watch` receives, and formats its events.

use crate::ctl::report::counted;
use crate::ctl::table::printable;
use anyhow::Context as _;
use serde::Deserialize;
use serde_json::json;

const MAX_LINE_BYTES: usize = 1 << 20;
const GAP_EVENT: &str = "hayloft:Gap";

/// One line of the event stream. Keep-alive pings have no records.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Line {
    pub(super) records: Vec<Record>,
    pub(super) cursor: String,
}

impl Line {
    pub(super) fn is_gap(&self) -> bool {
        self.records.iter().any(|record| record.event_name == GAP_EVENT)
    }
}

/// The parts of S3's event record that are printed.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    event_name: String,
    #[serde(default)]
    event_time: String,
    #[serde(default)]
    s3: Entity,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Entity {
    object: Object,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Object {
    /// Not URL-encoded, unlike in a webhook's record.
    key: String,
    size: Option<u64>,
    e_tag: Option<String>,
    version_id: Option<String>,
    sequencer: String,
}

impl Record {
    fn name(&self) -> &str {
        self.event_name.strip_prefix("s3:").unwrap_or(&self.event_name)
    }

    /// One line that is safe to print on a terminal.
    pub(super) fn text(&self) -> String {
        let object = &self.s3.object;
        let mut fields = vec![self.event_time.clone(), self.name().to_owned(), object.key.clone()];
        fields.extend(object.size.map(|size| counted(size, "byte")));
        fields.extend(object.version_id.as_ref().map(|version| format!("version {version}")));
        printable(&fields.join("  ")).into_owned()
    }

    pub(super) fn json(&self, bucket: &str) -> String {
        let object = &self.s3.object;
        let value = json!({
            "time": self.event_time, "event": self.name(), "bucket": bucket, "key": object.key, "size": object.size,
            "etag": object.e_tag, "versionId": object.version_id, "sequencer": object.sequencer,
        });
        value.to_string()
    }
}

/// Reassembles lines from the chunks of a response body.
#[derive(Default)]
pub(super) struct LineBuffer(Vec<u8>);

impl LineBuffer {
    /// Appends `chunk`, and parses the lines that are now complete.
    pub(super) fn push(&mut self, chunk: &[u8]) -> anyhow::Result<Vec<Line>> {
        let mut lines = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.0.extend_from_slice(part);
            anyhow::ensure!(
                self.0.len() <= MAX_LINE_BYTES,
                "the gateway sent a line of more than {MAX_LINE_BYTES} bytes"
            );
            if part.ends_with(b"\n") {
                lines.push(
                    serde_json::from_slice(&self.0)
                        .context("the gateway sent a line that is not an event")?,
                );
                self.0.clear();
            }
        }
        Ok(lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_cannot_control_the_terminal() {
        let object = json!({"key": "a b+\n\u{1b}[2J", "size": 3, "eTag": "e", "sequencer": "01"});
        let record = json!({"eventName": "s3:ObjectCreated:Put", "eventTime": "T", "s3": {"object": object}});
        let record: Record = serde_json::from_value(record).unwrap();
        assert_eq!(record.text(), r"T  ObjectCreated:Put  a b+\n\u{1b}[2J  3 bytes");
        let printed: serde_json::Value = serde_json::from_str(&record.json("b")).unwrap();
        assert_eq!((&printed["key"], &printed["etag"]), (&json!("a b+\n\u{1b}[2J"), &json!("e")));
    }

    #[test]
    fn lines_are_joined_across_pieces_up_to_a_limit() {
        let mut buffer = LineBuffer::default();
        assert!(buffer.push(br#"{"Records":[],"Cur"#).unwrap().is_empty());
        let lines = buffer.push(b"sor\":\"a\"}\n{\"Records\":[],\"Cursor\":\"b\"}\n{").unwrap();
        assert_eq!(lines.iter().map(|line| &line.cursor).collect::<Vec<_>>(), ["a", "b"]);
        assert!(buffer.push(&vec![b' '; MAX_LINE_BYTES]).is_err());
        assert!(LineBuffer::default().push(b"<html>\n").is_err());
    }
}
