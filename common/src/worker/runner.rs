//! The run loop of background workers: scheduling, pausing, throttling, and backoff after errors.
//!
//! The throttle is a [`DutyCycle`]. While clients are active, a worker sleeps after each step for the step's duration multiplied by the
//! worker's *tranquility*. On an idle host it runs at full speed.

use super::registry::{Report, Slot, Workers};
use crate::env::{BackOff, Env, TaskHandle};
use crate::throttle::DutyCycle;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const READY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The daemon that a worker runs in.
pub trait Host: Send + Sync + 'static {
    fn env(&self) -> &Env;
    fn workers(&self) -> &Workers;

    /// No step begins while this is false.
    fn is_ready(&self) -> bool {
        true
    }

    /// Whether clients are active, so that tranquility applies.
    fn is_in_use(&self) -> bool {
        false
    }
}

/// When a worker's next step should run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// As soon as the throttle allows, because more work is pending.
    Again,
    /// After this delay, or earlier if the worker is woken.
    After(Duration),
}

/// One kind of background work. A worker may be stopped at any await point, so it must store all state that has to survive a restart.
pub trait Worker<H>: Send + Sync + 'static {
    /// A failed step is counted, reported, and retried.
    type Error: Display + Send;

    /// The pauses after consecutive errors.
    const BACK_OFF: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_mins(1) };

    /// The name that operators see, unique in a daemon. On a node, the variable `NAME-tranquility` sets the worker's throttle.
    fn name(&self) -> &'static str;

    /// The default throttle: the ratio of sleeping time to working time while clients are active.
    fn tranquility(&self) -> u32 {
        0
    }

    /// The first step runs at a random time within this period, so that daemons which start together spread out.
    fn start_jitter(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns a future that ends the next pause early. The future is created before the step, so that changes during the step are not missed.
    fn wakeup(&self, _host: &H) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Does a bounded amount of work.
    fn step(&self, host: &Arc<H>, report: &Report) -> impl Future<Output = Result<Next, Self::Error>> + Send;
}

/// Starts a worker, which runs until the host's tasks are stopped.
pub fn start<H: Host>(host: &Arc<H>, worker: impl Worker<H>) -> TaskHandle {
    host.env().spawn(worker.name(), run(host.clone(), worker))
}

/// Registers a worker, and returns its endless loop.
pub fn run<H: Host, W: Worker<H>>(host: Arc<H>, worker: W) -> impl Future<Output = ()> + Send {
    let slot = host.workers().add(worker.name(), worker.tranquility());
    async move {
        let (env, jitter) = (host.env(), worker.start_jitter());
        if !jitter.is_zero() {
            wait(&slot, jitter.mul_f64((env.random_u64() % 1024) as f64 / 1024.0), worker.wakeup(&host))
                .await;
        }
        loop {
            while slot.is_paused() {
                slot.woken().await;
            }
            while !host.is_ready() {
                sleep(READY_POLL_INTERVAL).await;
            }
            let (started, wakeup) = (env.now(), worker.wakeup(&host));
            slot.report.set_busy(true);
            let result = worker.step(&host, &slot.report).await.map_err(|error| error.to_string());
            match record(&slot, env, result, W::BACK_OFF) {
                Next::After(pause) => wait(&slot, pause, wakeup).await,
                Next::Again => {
                    let tranquility = if host.is_in_use() { slot.tranquility() } else { 0 };
                    let pause = DutyCycle::new(1, tranquility).pause_after(env.now().saturating_sub(started));
                    if pause.is_zero() {
                        // A worker that never waits must not starve other tasks.
                        tokio::task::yield_now().await;
                    } else {
                        sleep(pause).await;
                    }
                }
            }
        }
    }
}

/// Updates the status with the result of a step, and turns an error into a pause.
fn record(slot: &Slot, env: &Env, result: Result<Next, String>, back_off: BackOff) -> Next {
    let errors_in_a_row = slot.report.change(|status| {
        status.measure_rate(env.now());
        status.busy = result == Ok(Next::Again);
        status.errors_in_a_row = if result.is_ok() { 0 } else { status.errors_in_a_row.saturating_add(1) };
        status.errors_in_a_row
    });
    result.unwrap_or_else(|error| {
        tracing::warn!(worker = slot.name, %error, "background work failed; retrying");
        slot.report.error(env.now(), &error);
        Next::After(back_off.wait(errors_in_a_row))
    })
}

async fn wait(slot: &Slot, pause: Duration, wakeup: impl Future<Output = ()>) {
    tokio::select! { biased;
        () = wakeup => {}
        _ = timeout(pause, slot.woken()) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use tokio::sync::Notify;
    use tokio::time::Instant;

    struct Daemon {
        env: Env,
        workers: Workers,
        changed: Notify,
        steps: Mutex<Vec<Instant>>,
    }

    impl Host for Daemon {
        fn env(&self) -> &Env {
            &self.env
        }

        fn workers(&self) -> &Workers {
            &self.workers
        }
    }

    /// Fails twice, and is notified during its third step.
    struct Flaky;

    impl Worker<Daemon> for Flaky {
        type Error = &'static str;

        fn name(&self) -> &'static str {
            "flaky"
        }

        fn wakeup(&self, host: &Daemon) -> impl Future<Output = ()> + Send {
            host.changed.notified()
        }

        async fn step(&self, host: &Arc<Daemon>, _: &Report) -> Result<Next, Self::Error> {
            let mut steps = host.steps.lock();
            steps.push(Instant::now());
            if steps.len() == 3 {
                host.changed.notify_waiters();
            }
            if steps.len() < 3 { Err("injected failure") } else { Ok(Next::After(Duration::from_mins(1))) }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn errors_back_off_and_a_wakeup_during_a_step_is_not_lost() {
        let (workers, changed, steps) = Default::default();
        let (host, started) =
            (Arc::new(Daemon { env: Env::real(), workers, changed, steps }), Instant::now());
        start(&host, Flaky);
        let errors = || {
            host.workers.get("flaky").map(|slot| slot.report.status()).map(|s| (s.errors, s.errors_in_a_row))
        };
        sleep(Duration::from_secs(2)).await;
        assert_eq!(errors(), Some((2, 2)));
        sleep(Duration::from_secs(90)).await;
        assert_eq!(errors(), Some((2, 0)));
        assert_eq!(
            host.steps.lock().iter().map(|at| (*at - started).as_secs()).collect::<Vec<_>>(),
            [0, 1, 3, 3, 63]
        );
    }
}
