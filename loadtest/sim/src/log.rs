//! The event log of a run: virtual time, actor and message. Two runs of one seed must produce identical logs.

use parking_lot::Mutex;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The log, shared by everything in a run. Cheap to clone.
#[derive(Clone)]
pub(super) struct Log(Arc<Inner>);

struct Inner {
    start: Instant,
    echo: bool,
    text: Mutex<String>,
}

impl Log {
    /// An empty log whose time starts now. `echo` shows every line on standard error too.
    pub(super) fn new(start: Instant, echo: bool) -> Self {
        Self(Arc::new(Inner { start, echo, text: Mutex::default() }))
    }

    /// Virtual time since the start.
    pub(super) fn now(&self) -> Duration {
        self.0.start.elapsed()
    }

    pub(super) fn event(&self, actor: &str, what: impl std::fmt::Display) {
        let at = self.now().as_secs_f64();
        if self.0.echo {
            eprintln!("{at:>9.3} {actor:<4} {what}");
        }
        // Writing to a string cannot fail.
        let _ = writeln!(self.0.text.lock(), "{at:>9.3} {actor:<4} {what}");
    }

    pub(super) fn text(&self) -> String {
        self.0.text.lock().clone()
    }
}

/// The actor name of fault events. [`filter_by_key`] always keeps these lines.
pub(super) const FAULT: &str = "!";

/// Hashes a log, to check that two runs of one seed are identical.
pub(super) fn hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex().to_string()
}

/// Filters the log to the lines about one key and the faults.
pub(super) fn filter_by_key(text: &str, key: &str) -> String {
    let key_tag = format!("[{key}]");
    let is_relevant = |line: &&str| {
        line.contains(&key_tag) || line.split_whitespace().nth(1).is_some_and(|actor| actor == FAULT)
    };
    text.lines().filter(is_relevant).fold(String::new(), |out, line| out + "  " + line + "\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_by_key_keeps_matching_lines_and_faults() {
        let text = "1.0 c1 put [a]\n1.1 ! crash s1\n1.2 c1 put [b]\n";
        assert_eq!(filter_by_key(text, "a"), "  1.0 c1 put [a]\n  1.1 ! crash s1\n");
        assert_ne!(hash(text), hash("other"));
    }
}
