//! Loads on any S3 endpoint: workloads, and an engine that runs them in a closed or an open loop.
//!
//! Closed loop: each client sends its next request when the last was answered. Open loop: requests are due at a fixed
//! rate whether or not earlier ones were answered, and a latency counts from when the request was *due*, so that a
//! store that stalls is charged for every delayed request (avoiding coordinated omission). After a transient error, a request is retried once at the
//! next endpoint, as an SDK would do.

mod compare;
mod engine;
mod latency;
mod lock;
mod meter;
mod op;
mod search;
mod series;
mod shape;
pub(crate) mod survey;
mod target;
mod traffic;
mod work;
mod zipf;

pub use crate::report::network::OperationTraffic;
pub use compare::{SideBySide, run as compare};
pub use engine::{LoadMode, Plan, fill, run};
pub(crate) use latency::measure_into;
pub use latency::{LatencyOptions, Subject, measure};
pub(crate) use meter::Meter;
pub use op::{Done, Op, is_retryable};
pub(crate) use search::search_rate;
pub use series::{Sample, evaluate, seconds_of, summary};
pub(crate) use shape::Shape;
pub use target::Target;
pub use traffic::measure_traffic;
pub use work::{Client, Kind, Scale, WorkloadGenerator};
pub use zipf::Zipf;
