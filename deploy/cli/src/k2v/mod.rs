//! `hayloft k2v`: reads and writes key-value items from the terminal, through the K2V API.

mod client;
mod options;
mod run;
mod show;

pub use client::{Access, Call, K2vClient, K2vClientError};
pub use options::{BatchCommand, K2vCommand, K2vOptions, Range, Target};
pub use run::run;
