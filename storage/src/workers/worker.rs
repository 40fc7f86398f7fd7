//! How workers run: all waiting, pausing, slowing down (tranquility) and counting of errors is here.

use super::background::Background;
use super::error::WorkerError;
use super::registry::{Report, Slot};
use hayloft_common::env::BackOff;
use std::sync::Arc;
use std::time::Duration;

/// Between errors in a row.
const BACK_OFF: BackOff = BackOff { first: Duration::from_secs(1), longest: Duration::from_mins(1) };

/// When a worker wants its next turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Now: there is more to do.
    Again,
    /// After this long, or when it is woken.
    After(Duration),
}

/// One kind of background work on one node. It keeps what must outlive the process in the metadata engine, never in itself:
/// it may be stopped between any two awaits.
pub trait Worker: Send + Sync + 'static {
    /// Its name for the operator; unique on a node. Its tranquility is the variable `NAME-tranquility`.
    fn name(&self) -> &'static str;

    /// How many times as long as it worked it rests between two steps while the node is in use, unless set otherwise.
    fn tranquility(&self) -> u32 {
        0
    }

    /// A bounded piece of work.
    fn step(
        &self,
        background: &Arc<Background>,
        report: &Report,
    ) -> impl Future<Output = Result<Next, WorkerError>> + Send;
}

/// Starts a worker; it ends with the node's tasks.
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
        let began = env.now();
        slot.report.change(|status| status.busy = true);
        let done = worker.step(&background, &slot.report).await;
        let now = env.now();
        let pause = slot.report.change(|status| {
            let pause = match &done {
                Ok(Next::Again) if background.node.is_in_use() => {
                    now.saturating_sub(began) * slot.tranquility()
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
            tracing::warn!(worker = slot.name, %error, "background work failed; it is tried again");
        }
        match done {
            // Others get a turn even if this worker never waits for anything.
            Ok(Next::Again) if pause.is_zero() => tokio::task::yield_now().await,
            Ok(Next::Again) => tokio::time::sleep(pause).await,
            // Woken early or not: both lead to the next step.
            _ => drop(tokio::time::timeout(pause, slot.woken()).await),
        }
    }
}
