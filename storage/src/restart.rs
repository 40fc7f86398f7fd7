//! Restarts the process after its metadata engine has failed, because only reopening the engine restores writes.
//!
//! A broken disk ends the process, which its supervisor reports. A full one is an ordinary state, so the process replaces itself instead.

use crate::disk::RealDisk;
use crate::node::Node;
use crate::reserve::{self, Reserve};
use hayloft_common::service;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The time between checks of the metadata engine.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The time between checks, and before another start, on a file system that has been full.
pub(crate) const FULL_INTERVAL: Duration = Duration::from_secs(1);
/// A write that takes longer than this counts as hung, because no disk needs this long to spin up.
const WRITE_TIMEOUT: Duration = Duration::from_mins(5);

/// Releases the reserve file in `metadata_dir` if no write fits there, and returns whether none did.
pub(crate) fn release_if_full(metadata_dir: &Path) -> bool {
    Reserve::open(Arc::new(RealDisk::new(metadata_dir)), reserve::FILE).release_if_short()
}

/// Waits until the metadata engine has failed, and ends this program. While the file system has no space even for deletions, that would not
/// help, so the node stays up to serve reads. Pings the service manager's watchdog meanwhile.
pub(crate) async fn after_engine_failure(node: Arc<Node>) {
    let interval = service::watchdog().map_or(CHECK_INTERVAL, |interval| interval.min(CHECK_INTERVAL));
    let (space, mut has_warned) = (&node.rows.metadata_space, false);
    loop {
        service::ping_watchdog();
        let due = node.env.now() + interval;
        while node.env.now() < due {
            sleep(FULL_INTERVAL.min(interval)).await;
            if space.was_short() && node.rows.engine.is_poisoned() {
                break;
            }
        }
        let engine = node.rows.engine.clone();
        let reason = match timeout(WRITE_TIMEOUT, node.env.run_blocking(move || engine.sync())).await {
            Ok(Ok(Err(error))) => error.to_string(),
            Err(_) => exit(&format!("a write has not completed within {WRITE_TIMEOUT:?}")),
            Ok(_) => continue,
        };
        // This tells whether space was the cause. A disk that hangs in it is broken.
        if timeout(WRITE_TIMEOUT, node.measure_space()).await.is_err() || !space.was_short() {
            exit(&reason);
        }
        if node.can_reopen_engine() {
            tracing::warn!(reason, "the metadata's file system was full; restarting to accept deletions");
            replace_process();
        }
        if !std::mem::replace(&mut has_warned, true) {
            tracing::warn!(
                reason,
                "the metadata engine accepts no writes because its file system is full; free some space"
            );
        }
    }
}

/// Exits at once, because the failed engine could block a graceful shutdown forever.
fn exit(reason: &str) -> ! {
    tracing::error!(
        reason,
        "the metadata engine no longer accepts writes; exiting so that the node can be restarted"
    );
    std::process::exit(1)
}

/// Runs this program anew, with the same process ID and arguments. For the stored data, that is a crash.
pub(crate) fn replace_process() -> ! {
    let mut arguments = std::env::args_os();
    let error = match std::env::current_exe() {
        Ok(program) => {
            Command::new(program).arg0(arguments.next().unwrap_or_default()).args(arguments).exec()
        }
        Err(error) => error,
    };
    exit(&format!("cannot run the program again: {error}"))
}
