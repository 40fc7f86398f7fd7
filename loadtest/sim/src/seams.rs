//! The simulated clock, randomness and tasks of one host.
//!
//! Time is tokio's paused clock, so a simulated hour costs nothing; a host's wall clock is that time shifted by an offset that may be years and may
//! jump. Blocking work sleeps for a simulated duration, then runs to completion on the same thread. A crash drops every task of the host, including
//! blocking work that has not run. A paused host (SIGSTOP) polls no task, but time passes and its kernel still accepts connections and buffers bytes.

use hayloft_common::env::{BlockingJob, Clock, Entropy, TaskFuture, TaskHandle, Tasks};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// When every simulation begins, in microseconds since the epoch.
const START_MICROS: u64 = 1_800_000_000_000_000;

/// How long blocking work takes, in microseconds. (tokio's timers tick in milliseconds.)
const BLOCKING_MICROS: std::ops::Range<u64> = 100..3_000;

/// A host's clock.
pub(super) struct SimClock {
    start: Instant,
    offset_micros: AtomicI64,
}

impl SimClock {
    pub(super) fn new(start: Instant, offset_micros: i64) -> Self {
        Self { start, offset_micros: AtomicI64::new(offset_micros) }
    }

    /// Makes the wall clock jump.
    pub(super) fn set_offset(&self, micros: i64) {
        self.offset_micros.store(micros, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn wall_micros(&self) -> u64 {
        let elapsed = self.start.elapsed().as_micros() as u64;
        (START_MICROS + elapsed).saturating_add_signed(self.offset_micros.load(Ordering::Relaxed))
    }

    fn monotonic(&self) -> Duration {
        self.start.elapsed()
    }
}

/// A host's randomness, from a seed.
pub(super) struct SimEntropy(Mutex<StdRng>);

impl SimEntropy {
    pub(super) fn new(seed: u64) -> Self {
        Self(Mutex::new(StdRng::seed_from_u64(seed)))
    }
}

impl Entropy for SimEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().fill_bytes(bytes);
    }
}

/// Blocks the tasks of a paused host.
#[derive(Default)]
struct Gate {
    is_paused: AtomicBool,
    waiting: Mutex<Vec<Waker>>,
}

/// A task that is not polled while its host is paused.
struct Gated {
    gate: Arc<Gate>,
    task: TaskFuture,
}

impl Future for Gated {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.gate.is_paused.load(Ordering::Relaxed) {
            self.gate.waiting.lock().push(cx.waker().clone());
            return Poll::Pending;
        }
        self.task.as_mut().poll(cx)
    }
}

/// A host's tasks.
#[derive(Clone)]
pub(super) struct SimTasks {
    gate: Arc<Gate>,
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    running: Vec<AbortHandle>,
    rng: StdRng,
    dead: bool,
    /// The factor by which blocking work is slowed.
    slowness: u32,
    /// The fraction of the blocking work that is slowed, chosen at random.
    slow_fraction: f64,
}

impl SimTasks {
    pub(super) fn new(seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        let inner = Inner { running: Vec::new(), rng, dead: false, slowness: 1, slow_fraction: 1.0 };
        Self { gate: Arc::default(), inner: Arc::new(Mutex::new(inner)) }
    }

    /// Slows the fraction `slow_fraction` of blocking work (disk I/O) by `factor`.
    pub(super) fn set_slowness(&self, factor: u32, slow_fraction: f64) {
        let mut inner = self.inner.lock();
        (inner.slowness, inner.slow_fraction) = (factor.max(1), slow_fraction.clamp(0.0, 1.0));
    }

    /// Pauses or resumes all tasks.
    pub(super) fn pause(&self, paused: bool) {
        self.gate.is_paused.store(paused, Ordering::Relaxed);
        if !paused {
            let waiting = std::mem::take(&mut *self.gate.waiting.lock());
            waiting.into_iter().for_each(Waker::wake);
        }
    }

    /// Drops every task; nothing can be started afterwards.
    pub(super) fn crash(&self) {
        let running = {
            let mut inner = self.inner.lock();
            inner.dead = true;
            std::mem::take(&mut inner.running)
        };
        running.iter().for_each(AbortHandle::abort);
    }
}

impl Tasks for SimTasks {
    #[expect(clippy::disallowed_methods, reason = "the simulated version of the task seam")]
    fn spawn(&self, _name: &'static str, task: TaskFuture) -> TaskHandle {
        let mut inner = self.inner.lock();
        if inner.dead {
            return TaskHandle::new(|| {});
        }
        let handle = tokio::spawn(Gated { gate: self.gate.clone(), task }).abort_handle();
        // Prune only when the list is full, and leave spare capacity: a gateway of a large cluster has many tasks that never end.
        if inner.running.len() == inner.running.capacity() {
            inner.running.retain(|task| !task.is_finished());
            let spare = inner.running.len();
            inner.running.reserve(spare);
        }
        inner.running.push(handle.clone());
        TaskHandle::new(move || handle.abort())
    }

    fn may_block_briefly(&self) -> bool {
        false
    }

    fn run_blocking(&self, job: BlockingJob) {
        let pause = {
            let mut inner = self.inner.lock();
            let base = Duration::from_micros(inner.rng.random_range(BLOCKING_MICROS));
            let slow_fraction = inner.slow_fraction;
            if inner.slowness > 1 && inner.rng.random_bool(slow_fraction) {
                base * inner.slowness
            } else {
                base
            }
        };
        self.spawn(
            "blocking",
            Box::pin(async move {
                tokio::time::sleep(pause).await;
                job();
            }),
        );
    }
}
