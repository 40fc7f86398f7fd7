//! Real-time scheduling through `chrt` (util-linux), where it is installed and permitted.
//!
//! Without real-time priority, another user's CPU load would show up as network delay. Nice values do not prevent that, because they have no effect
//! across sessions (autogroups).

use anyhow::{Context as _, Result, ensure};
use rustix::process::Pid;
use std::process::Command;

fn chrt(arguments: &[&str]) -> Result<()> {
    let output = Command::new("chrt").args(arguments).output().context("cannot start `chrt`")?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`chrt {}` failed: {}", arguments.join(" "), error.trim());
    Ok(())
}

/// Gives the calling thread a higher real-time priority than [`prioritize_process`] gives the other threads.
pub(super) fn prioritize_thread() -> Result<()> {
    let thread = Pid::as_raw(Some(rustix::thread::gettid())).to_string();
    chrt(&["--fifo", "--pid", "20", &thread])
}

/// Gives this process and its future children real-time priority.
pub(super) fn prioritize_process() -> Result<()> {
    chrt(&["--all-tasks", "--rr", "--pid", "5", &std::process::id().to_string()])
}
