//! Delivers the change feed to its subscribers: event notifications to webhooks, and replication to other S3 stores.
//!
//! Every gateway finds the subscribers in the buckets' settings (`manager`) and competes for a lease on each (`supervisor`). The
//! holder runs the subscriber's worker (`notify` or `replicate`), which reads the feed from a stored cursor. A subscriber without work has
//! neither a lease nor a worker (`idle`).
//!
//! A cursor only advances past events that were delivered, that an operator skipped, or that were counted as `rejected`. A crash or a
//! second lease holder therefore causes duplicates, and never a loss. Delivery is asynchronous: client writes do not wait for it.

mod digest;
mod idle;
mod manager;
mod notify;
mod options;
mod queue;
mod rejected;
pub mod replicate;
mod state;
mod subscription;
mod supervisor;
mod throttle;
mod trim;
pub mod waiting_alerts;
mod webhook;

pub use hayloft_gateway_data::control::subscribers::{Subscriber, SubscriberKind};
pub use manager::{Delivery, start};
pub use options::Options;
pub use state::{Skip, Skipped, failing_event, skip, subscriber_state};
pub use throttle::{Throttle, Throttles};
pub use webhook::{Heading, WebhookClient, WebhookError};
