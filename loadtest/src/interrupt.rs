//! Ends a run early without skipping its cleanup.

use anyhow::Result;
use tokio::signal::unix::{SignalKind, signal};

/// The name of the signal that has ended a run.
#[derive(Debug, thiserror::Error)]
#[error("interrupted by {0}")]
pub(crate) struct Interrupted(&'static str);

/// Fails on SIGINT, SIGTERM or SIGHUP. Dropping `work` stops the processes that it owns.
pub async fn interruptible<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = (!ignores_hangups()).then(|| signal(SignalKind::hangup())).transpose()?;
    // Signals take priority over the work's result.
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Err(Interrupted("SIGINT").into()),
        _ = terminate.recv() => Err(Interrupted("SIGTERM").into()),
        Some(()) = async { hangup.as_mut()?.recv().await } => Err(Interrupted("SIGHUP").into()),
        result = work => result,
    }
}

/// Whether the program runs under `nohup`, which a handler would defeat.
fn ignores_hangups() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 != 0)
}
