//! Migration from another S3 store, and export to one. During a migration, [`hayloft_gateway_data::Overlay`] serves clients from both stores.
//!
//! A migration has four steps: [`origin::set`] probes the store and attaches it, a job (`jobs::migration`) copies everything in the background,
//! [`verify`] compares both sides, and [`origin::remove`] detaches the store.

mod compare;
mod cursor;
mod error;
pub mod export;
mod follow;
pub mod origin;
mod probe;
pub mod progress;
pub mod verify;

pub use compare::Depth;
pub use error::MigrationError;
