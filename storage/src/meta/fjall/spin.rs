//! Works around a busy loop in fjall's first worker thread.
//!
//! That thread is reserved for flushes. It requeues each compaction request, and immediately dequeues it again while all other threads are busy.
//! During a full compaction, that uses a core for minutes. In fjall 3.1.14 the only setting that avoids it is a single thread, which would stall
//! writes. The only Hayloft code that the loop calls is the logger, with one `trace` line per iteration and no lock held, so the loop is throttled
//! there. The test fails if a later fjall spins without that line.

use hayloft_common::telemetry::libraries;
use std::cell::Cell;
use std::time::Duration;

/// A thread pauses after this many log lines, for this long. At worst, a queued flush is delayed by three pauses.
const THROTTLE: (u32, Duration) = (32, Duration::from_millis(4));

thread_local!(static LINES: Cell<u32> = const { Cell::new(0) });

/// Installs the throttle for all engines of this process.
pub(super) fn prevent() {
    libraries::listen(|module| {
        if module == "fjall::worker_pool" {
            LINES.set((LINES.get() + 1) % THROTTLE.0);
            if LINES.get() == 0 {
                std::thread::sleep(THROTTLE.1);
            }
        }
    });
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use fjall::compaction::filter::{
        CompactionFilter, CompactionFilterResult, Context, Factory, ItemAccessor, Verdict,
    };
    use fjall::{Database, KeyspaceCreateOptions};
    use std::collections::BTreeSet;
    use std::path::PathBuf;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, Barrier};

    static STALLS: AtomicBool = AtomicBool::new(true);
    static RENDEZVOUS: Barrier = Barrier::new(2);

    /// Stalls the first compaction between two rendezvous with the test.
    struct Stall;

    impl Factory for Stall {
        fn name(&self) -> &'static str {
            "stall"
        }

        fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
            Box::new(Self)
        }
    }

    impl CompactionFilter for Stall {
        fn filter_item(&mut self, _: ItemAccessor<'_>, _: &Context) -> CompactionFilterResult {
            if STALLS.swap(false, Ordering::Relaxed) {
                RENDEZVOUS.wait();
                RENDEZVOUS.wait();
            }
            Ok(Verdict::Keep)
        }
    }

    fn threads() -> BTreeSet<PathBuf> {
        std::fs::read_dir("/proc/self/task").unwrap().flatten().map(|entry| entry.path()).collect()
    }

    /// The CPU time of the fjall threads among `threads`, in hundredths of a second.
    fn ticks(threads: &BTreeSet<PathBuf>) -> u64 {
        let read_thread = |thread: &PathBuf| {
            let stat = std::fs::read_to_string(thread.join("stat")).ok()?;
            let fields = stat.split_once("(fjall:worker) ")?.1.split(' ');
            Some(fields.skip(11).take(2).map(|ticks| ticks.parse::<u64>().unwrap()).sum::<u64>())
        };
        threads.iter().filter_map(read_thread).sum()
    }

    /// How often these threads have slept.
    fn wakeups(threads: &BTreeSet<PathBuf>) -> u64 {
        let read_thread = |thread: &PathBuf| {
            let status =
                std::fs::read_to_string(thread.join("status")).ok().filter(|s| s.contains("fjall:worker"))?;
            let count = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
            count.trim().parse::<u64>().ok()
        };
        threads.iter().filter_map(read_thread).sum()
    }

    #[test]
    fn no_thread_spins_while_a_keyspace_is_compacted_and_written_to() {
        prevent();
        let (dir, existing_threads) = (tempfile::tempdir().unwrap(), threads());
        let builder = Database::builder(dir.path()).worker_threads(3);
        let db =
            builder.with_compaction_filter_factories(Arc::new(|_| Some(Arc::new(Stall)))).open().unwrap();
        let engine_threads = &threads() - &existing_threads;
        let keyspace = db.keyspace("rows", KeyspaceCreateOptions::default).unwrap();
        let flush = || {
            keyspace.insert("key", "value").unwrap();
            keyspace.rotate_memtable_and_wait().unwrap();
        };
        flush();
        std::thread::scope(|scope| {
            scope.spawn(|| keyspace.major_compact().unwrap());
            RENDEZVOUS.wait();
            flush();
            flush();
            // The count may include the threads of engines opened by concurrent tests, so retry until those tests end.
            let is_idle = (0..100).any(|_| {
                let before = ticks(&engine_threads);
                std::thread::sleep(Duration::from_millis(500));
                ticks(&engine_threads) < before + 5
            });
            let polls = (0..100).any(|_| {
                let before = wakeups(&engine_threads);
                std::thread::sleep(Duration::from_millis(200));
                wakeups(&engine_threads) > before + 5
            });
            RENDEZVOUS.wait();
            assert!(is_idle);
            assert!(polls, "fjall's first thread no longer polls its queue: this module can be removed");
        });
    }
}
