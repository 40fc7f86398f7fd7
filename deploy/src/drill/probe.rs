//! The drill's client load: one task writes a small object in a loop, and another reads it.

use crate::s3::S3Object;
use hayloft_common::env::{Env, TaskHandle};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(50);

/// One request.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) is_write: bool,
    pub(super) took: Duration,
    pub(super) failure: Option<String>,
}

/// Runs until it is dropped.
pub(super) struct Probe {
    samples: Arc<Mutex<Vec<Sample>>>,
    tasks: Vec<TaskHandle>,
}

impl Probe {
    pub(super) fn start(env: &Env, object: &S3Object) -> Self {
        let samples = Arc::<Mutex<Vec<Sample>>>::default();
        let tasks = [true, false].into_iter().map(|is_write| {
            let (object, samples, clock) = (object.clone(), samples.clone(), env.clone());
            env.spawn("probe", async move {
                loop {
                    let began = clock.now();
                    let body = is_write.then(|| began.as_millis().to_string().into_bytes());
                    let failure = object.touch(body).await.err().map(|error| error.to_string());
                    let took = clock.now().saturating_sub(began);
                    if let Ok(mut samples) = samples.lock() {
                        samples.push(Sample { is_write, took, failure });
                    }
                    tokio::time::sleep(PAUSE).await;
                }
            })
        });
        let tasks = tasks.collect();
        Self { samples, tasks }
    }

    /// What was measured since the last time.
    pub(super) fn take(&self) -> Vec<Sample> {
        self.samples.lock().map(|mut samples| std::mem::take(&mut *samples)).unwrap_or_default()
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.tasks.iter().for_each(TaskHandle::abort);
    }
}
