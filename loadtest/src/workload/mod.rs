//! Workloads: clients that run operations against a bucket and record them in a history.
//!
//! A workload is a function of a [`WorkloadContext`] (client, history, environment, stop signal) and a seed; it knows nothing of processes, faults or emulated
//! networks, so the same one runs against real clusters and inside a simulation. Objects carry their generation, a number that identifies the
//! write, as user metadata. A reader checks the bytes against that generation, and the checker verifies that the history allows it.

mod contended;
mod context;
mod keys;
mod mixed;
mod object;

pub use contended::{Contenders, Record, check_order};
pub use context::{Failure, WorkloadContext};
pub use hayloft_loadtest_core::tasks::run_concurrently;
pub use keys::Keys;
pub use mixed::{Mix, mixed};
pub use object::{Observed, observe};
