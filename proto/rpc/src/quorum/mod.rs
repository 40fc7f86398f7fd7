//! Operations on several replicas (`common/docs/design.md`, "Consistency").
//!
//! `driver` handles layout epochs, retries and stragglers for all of them. Each operation only chooses its calls and counts the replies.
//!
//! A placement hash (`place` for short) is derived from a partition key or a block's hash, and selects the partition and so the replicas.

mod calls;
pub mod cas;
mod direct_links;
pub mod distance;
mod driver;
mod error;
pub mod feed;
pub mod fetch;
pub mod k2v;
pub mod reachable;
mod reads;
pub mod references;
pub mod relay;
pub mod space;
pub mod stragglers;
mod writes;

pub use error::QuorumError;
pub use reads::{EarlyRead, read, read_early, read_nearest};
pub use writes::{Verdict, write, write_block, write_rows};
