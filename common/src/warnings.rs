//! Mistakes in the settings of this process. Each is logged once, and shown in the status while it lasts.
//!
//! Like the log and the environment, they belong to the process. A simulated daemon has none.

use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Names the file in which `hayloft server` passes its own warnings to a daemon, one on each line.
pub const FILE_VARIABLE: &str = "HAYLOFT_SUPERVISOR_WARNINGS";

static BY_TOPIC: Mutex<BTreeMap<&str, Vec<String>>> = Mutex::new(BTreeMap::new());

/// Replaces the warnings of a topic. The first sentence of each says what is wrong, and the rest what to do.
pub fn set(topic: &'static str, warnings: impl IntoIterator<Item = String>) {
    let warnings: Vec<String> = warnings.into_iter().collect();
    let earlier = BY_TOPIC.lock().insert(topic, warnings.clone()).unwrap_or_default();
    for warning in warnings.iter().filter(|warning| !earlier.contains(warning)) {
        tracing::warn!("{warning}");
    }
}

pub fn current() -> Vec<String> {
    // The file exists only while there are warnings.
    let passed = std::env::var_os(FILE_VARIABLE)
        .and_then(|file| crate::text::read_file(file.as_ref()).ok())
        .unwrap_or_default();
    BY_TOPIC.lock().values().flatten().cloned().chain(passed.lines().map(str::to_owned)).collect()
}
