//! What commands give back, and how they show it.

use super::table::shown;
use hayloft_common::config::size::human_duration;
use serde_json::Value;
use std::time::Duration;

/// Follows output in which a gateway of release 0.2 or older left out the effective access.
pub(super) const UNKNOWN_ACCESS: &str = "\nProperties (such as public or protected) and effective access are unknown: the gateway is too old to report them. \
    Upgrade it to see them.\n";

/// What a command found or did.
#[derive(Debug)]
pub struct Report {
    /// The gateway's answer.
    pub json: Value,
    /// The same for people.
    pub text: String,
    /// Set if nothing was done: what to do instead. The command then fails.
    pub refusal: Option<String>,
}

impl Report {
    pub(super) fn new(json: Value, text: String) -> Self {
        Self { json, text, refusal: None }
    }
}

/// Prints a warning on standard error, where it does not disturb `--json`.
pub(super) fn warn(text: &str) {
    eprintln!("hayloft: warning: {}", shown(text));
}

pub(super) fn ago(seconds: u64) -> String {
    format!("{} ago", human_duration(Duration::from_secs(seconds)))
}

/// Lines of `name: value`, aligned.
pub(super) fn fields(pairs: &[(&str, String)]) -> String {
    let width = pairs.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    pairs.iter().fold(String::new(), |text, (name, value)| {
        let pad = " ".repeat(width - name.chars().count());
        text + format!("{name}:{pad} {}", shown(value)).trim_end() + "\n"
    })
}

/// `R`, `W` and `O` for the rights that are there.
pub(super) fn rights(permissions: hayloft_proto::admin::BucketPermissions) -> String {
    let flags = [(permissions.read, 'R'), (permissions.write, 'W'), (permissions.owner, 'O')];
    flags.iter().map(|(set, letter)| if *set { *letter } else { '-' }).collect()
}
