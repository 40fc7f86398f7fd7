//! What `hayloft extract` prints: results on standard output, as text or as one JSON object, and progress on standard error.
//!
//! Lists can have millions of entries, so they are printed as they are produced.

use crate::ctl::report::{ProgressLine, counted};
use crate::ctl::table::printable;
use hayloft_common::config::size::{human_duration, human_size};
use hayloft_common::env::Env;
use hayloft_common::id::{BucketId, VersionId};
use hayloft_storage::extract::Problem;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::time::Duration;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Count {
    pub(super) objects: u64,
    pub(super) bytes: u64,
}

impl Count {
    pub(super) fn add(&mut self, bytes: u64) {
        self.objects += 1;
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

impl std::fmt::Display for Count {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", counted(self.objects, "object"), human_size(self.bytes))
    }
}

/// A version ID as S3 clients know it.
pub(super) fn version_name(id: VersionId) -> String {
    if id.is_versioned() { id.to_string() } else { "null".to_owned() }
}

/// The writer's position in the streamed JSON object, which determines the next separator.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Start,
    AfterField,
    ListStart,
    AfterItem,
}

pub(super) struct Output {
    pub(super) env: Env,
    /// `None` if the output is text instead of JSON.
    json: Option<Position>,
    /// The first error on standard output. It does not interrupt a copy.
    stdout_error: Option<io::Error>,
    line: ProgressLine,
    shown_at: Duration,
    started_at: Duration,
    pub(super) bucket_names: BTreeMap<BucketId, String>,
    pub(super) selected: Count,
    pub(super) extracted: Count,
    /// The objects that already existed in the target.
    pub(super) present: Count,
    pub(super) problems: u64,
    /// Objects that are complete, but not yet counted as extracted or present.
    pub(super) unsynced: u64,
    bytes_read: u64,
}

impl Output {
    pub(super) fn new(env: Env, is_json: bool) -> Self {
        Self {
            json: is_json.then_some(Position::Start),
            stdout_error: None,
            line: ProgressLine::new(),
            shown_at: env.now(),
            started_at: env.now(),
            bucket_names: BTreeMap::new(),
            selected: Count::default(),
            extracted: Count::default(),
            present: Count::default(),
            problems: 0,
            unsynced: 0,
            bytes_read: 0,
            env,
        }
    }

    fn print(&mut self, text: &str) {
        self.line.clear();
        if self.stdout_error.is_none() {
            self.stdout_error = io::stdout().write_all(text.as_bytes()).err();
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.stdout_error.is_some()
    }

    /// Prints a line, unless the output is JSON.
    pub(super) fn text(&mut self, text: &str) {
        if self.json.is_none() {
            self.print(&format!("{text}\n"));
        }
    }

    /// Prints a line on standard error.
    pub(super) fn note(&self, text: &str) {
        self.line.clear();
        let _ = writeln!(io::stderr(), "{}", printable(text));
    }

    fn begin_field(&mut self, name: &str, value: &str, next: Position) {
        let before = match self.json {
            None => return,
            Some(Position::Start) => "{",
            Some(Position::AfterField) => ",",
            Some(Position::ListStart | Position::AfterItem) => "],",
        };
        self.json = Some(next);
        self.print(&format!("{before}\n\"{name}\": {value}"));
    }

    pub(super) fn field(&mut self, name: &str, value: &Value) {
        self.begin_field(name, &value.to_string(), Position::AfterField);
    }

    /// Begins the JSON list to which [`Output::item`] adds.
    pub(super) fn list(&mut self, name: &str) {
        self.begin_field(name, "[", Position::ListStart);
    }

    pub(super) fn item(&mut self, value: &Value) {
        if let Some(position) = self.json {
            self.json = Some(Position::AfterItem);
            self.print(&format!("{}\n  {value}", if position == Position::AfterItem { "," } else { "" }));
        }
    }

    pub(super) fn bucket_name(&self, id: BucketId) -> &str {
        self.bucket_names.get(&id).map_or("", String::as_str)
    }

    /// Prints and counts a problem, and returns its JSON.
    pub(super) fn problem(&mut self, Problem { kind, bucket, key, version, message }: Problem) -> Value {
        let bucket = bucket.map(|id| self.bucket_name(id));
        let suffix = version.filter(|id| id.is_versioned()).map_or_default(|id| format!(" (version {id})"));
        let line = match (bucket, &key) {
            (Some(bucket), Some(key)) => format!("Not recovered: {bucket}/{key}{suffix}: {message}"),
            (Some(bucket), None) => format!("Incomplete: {bucket}: {message}"),
            (None, _) => format!("Incomplete: {message}"),
        };
        let value = json!({"kind": kind, "bucket": bucket, "key": key, "versionId": version.map(version_name), "message": message});
        self.problems += 1;
        self.text(&printable(&line));
        self.item(&value);
        value
    }

    pub(super) fn progress(&mut self, line: impl FnOnce(&Self) -> String) {
        let now = self.env.now();
        if now >= self.shown_at + PROGRESS_INTERVAL {
            self.shown_at = now;
            let line = line(self);
            self.line.show(&line, false);
        }
    }

    pub(super) fn begin_copy(&mut self) {
        self.note(&format!("Extracting {}.", self.selected));
        self.started_at = self.env.now();
        self.list("problems");
    }

    /// Counts bytes that were read for the target, and shows the progress of the copy.
    pub(super) fn copied(&mut self, bytes: usize) {
        self.bytes_read += bytes as u64;
        self.progress(|this| {
            let Count { objects, bytes } = this.selected;
            let done = (this.bytes_read + this.present.bytes).min(bytes);
            let rate = this.bytes_read * 1000
                / (this.shown_at.saturating_sub(this.started_at).as_millis() as u64).max(1);
            let left =
                (bytes - done).checked_div(rate).map(|seconds| human_duration(Duration::from_secs(seconds)));
            format!(
                "{} of {objects} objects, {} of {}, {}/s{}",
                this.extracted.objects + this.present.objects + this.unsynced,
                human_size(done),
                human_size(bytes),
                human_size(rate),
                left.map_or_default(|left| format!(", {left} left"))
            )
        });
    }

    /// Counts an object whose content turned out to equal the target's existing copy.
    pub(super) fn compared_equal(&mut self, bytes: u64) {
        self.bytes_read = self.bytes_read.saturating_sub(bytes);
        self.present.add(bytes);
    }

    pub(super) fn searching(&mut self, bytes: u64) {
        self.progress(|_| format!("Searching the disks for missing blocks: {} scanned", human_size(bytes)));
    }

    pub(super) fn end_copy(&mut self) {
        self.field("selected", &json!(self.selected));
        self.field("extracted", &json!(self.extracted));
        self.field("alreadyPresent", &json!(self.present));
        self.text(&format!("Extracted {}.", self.extracted));
        if self.present.objects > 0 {
            self.text(&format!("Already present: {}.", self.present));
        }
    }

    /// Completes the output. A closed pipe is not an error.
    pub(super) fn close(mut self, is_complete: bool) -> io::Result<()> {
        self.line.clear();
        if self.json.is_some_and(|position| position != Position::Start) {
            self.field("complete", &json!(is_complete));
            self.print("\n}\n");
        }
        self.stdout_error.filter(|error| error.kind() != io::ErrorKind::BrokenPipe).map_or(Ok(()), Err)
    }
}
