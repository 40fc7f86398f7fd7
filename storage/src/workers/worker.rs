//! The run loop of background workers: scheduling, pausing, throttling, and backoff after errors.
//!
//! The throttle is a [`DutyCycle`]. While the node is in use, a worker sleeps after each step for the step's duration multiplied by the
//! worker's *tranquility*. On an idle node it runs at full speed.

use super::background::Background;
use super::error::WorkerError;
use super::registry::{Report, Slot};
use hayloft_common::env::BackOff;
use hayloft_common::throttle::DutyCycle;
use std::sync::Arc;
use std::time::Duration;

/// The backoff after consecutive errors.
const BACK_OFF: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_mins(1) };
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// When a worker's next step should run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// As soon as the throttle allows, because more work is pending.
    Again,
    /// After this delay, or earlier if the worker is woken.
    After(Duration),
}

/// One kind of background work on one node. A worker may be stopped at any await point, so it must keep all state that has to survive a
/// restart in the metadata engine.
pub trait Worker: Send + Sync + 'static {
    /// The name that operators see, unique on a node. The variable `NAME-tranquility` sets the worker's throttle.
    fn name(&self) -> &'static str;

    /// The default throttle: the ratio of sleeping time to working time while the node is in use.
    fn tranquility(&self) -> u32 {
        0
    }

    /// Does a bounded amount of work.
    fn step(
        &self,
        background: &Arc<Background>,
        report: &Report,
    ) -> impl Future<Output = Result<Next, WorkerError>> + Send;
}

/// Starts a worker, which runs until the node's tasks are stopped.
pub fn start(background: &Arc<Background>, worker: impl Worker) {
    let slot = background.workers.add(worker.name(), worker.tranquility());
    background.node.env.spawn(slot.name, run(background.clone(), worker, slot));
}

async fn run(background: Arc<Background>, worker: impl Worker, slot: Arc<Slot>) {
    let env = &background.node.env;
    loop {
        while slot.is_paused() {
            slot.woken().await;
        }
        while background.node.is_in_recovery_grace() {
            tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        }
        let began = env.now();
        slot.report.change(|status| status.busy = true);
        let done = worker.step(&background, &slot.report).await;
        let now = env.now();
        let pause = slot.report.change(|status| {
            let pause = match &done {
                Ok(Next::Again) if background.node.is_in_use() => {
                    DutyCycle::new(1, slot.tranquility()).pause_after(now.saturating_sub(began))
                }
                Ok(Next::Again) => Duration::ZERO,
                Ok(Next::After(pause)) => *pause,
                Err(_) => BACK_OFF.wait(status.errors_in_a_row.saturating_add(1)),
            };
            status.busy = matches!(done, Ok(Next::Again));
            match &done {
                Ok(_) => status.errors_in_a_row = 0,
                Err(error) => {
                    status.errors += 1;
                    status.errors_in_a_row = status.errors_in_a_row.saturating_add(1);
                    status.last_error = Some((error.to_string(), now));
                }
            }
            pause
        });
        if let Err(error) = &done {
            tracing::warn!(worker = slot.name, %error, "background work failed; retrying");
        }
        match done {
            // Yield, so that a worker that never waits cannot starve other tasks.
            Ok(Next::Again) if pause.is_zero() => tokio::task::yield_now().await,
            Ok(Next::Again) => tokio::time::sleep(pause).await,
            // A wake-up and a timeout both lead to the next step.
            _ => drop(tokio::time::timeout(pause, slot.woken()).await),
        }
    }
}
