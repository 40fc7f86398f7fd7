//! The drill's client load: one task writes a small object in a loop, and another reads it.

use crate::s3::S3Object;
use hayloft_common::env::{Env, TaskHandle};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::RwLock;

pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// The test object's size when it must be stored as a block: above the default `inline_max`, and small enough for a home uplink.
const BLOCK_OBJECT_BYTES: usize = 32 << 10;

/// The outcome and latency of one request.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) is_write: bool,
    pub(super) latency: Duration,
    pub(super) failure: Option<String>,
}

/// Sends requests and records their samples until it is dropped.
pub(super) struct Probe {
    samples: Arc<Mutex<Vec<Sample>>>,
    tasks: Vec<TaskHandle>,
    /// Each request holds a read lock.
    in_flight: Arc<RwLock<()>>,
}

impl Probe {
    /// Starts the writer and the reader.
    ///
    /// With `uses_blocks`, the object is too large to be stored inline. Its writes then take the same path as client uploads, including the
    /// spool in which a witness node buffers blocks during an outage. The content never changes, so at most one block is spooled.
    pub(super) fn start(env: &Env, object: &S3Object, uses_blocks: bool) -> Self {
        let random = std::iter::repeat_with(|| env.random_u64().to_le_bytes()).flatten();
        let block: Option<Vec<u8>> = uses_blocks.then(|| random.take(BLOCK_OBJECT_BYTES).collect());
        let samples = Arc::<Mutex<Vec<Sample>>>::default();
        let in_flight = Arc::new(RwLock::new(()));
        let tasks = [true, false].into_iter().map(|is_write| {
            let (object, samples, clock) = (object.clone(), samples.clone(), env.clone());
            let (block, in_flight) = (block.clone(), in_flight.clone());
            env.spawn("probe", async move {
                loop {
                    let started = clock.now();
                    let body = is_write.then(|| {
                        block.clone().unwrap_or_else(|| started.as_millis().to_string().into_bytes())
                    });
                    let request = in_flight.read().await;
                    let failure = object.put_or_get(body).await.err().map(|error| error.to_string());
                    drop(request);
                    let latency = clock.now().saturating_sub(started);
                    if let Ok(mut samples) = samples.lock() {
                        samples.push(Sample { is_write, latency, failure });
                    }
                    tokio::time::sleep(REQUEST_INTERVAL).await;
                }
            })
        });
        let tasks = tasks.collect();
        Self { samples, tasks, in_flight }
    }

    /// Waits for the requests in flight, so that no write follows the object's deletion.
    pub(super) async fn stop(self) {
        // The lock is never released: an aborted task may still be polled once.
        std::mem::forget(self.in_flight.write().await);
    }

    /// Takes the samples collected since the previous call.
    pub(super) fn take(&self) -> Vec<Sample> {
        self.samples.lock().map_or_default(|mut samples| std::mem::take(&mut *samples))
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.tasks.iter().for_each(TaskHandle::abort);
    }
}
