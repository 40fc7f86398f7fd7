//! What a report says about a user's program, and about the outage of a site.

use super::network::Line;
use serde::{Deserialize, Serialize};

/// A program that ran on the emulated cluster. Its requests are the run of the same name.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Program {
    /// Without arguments, which may hold secrets.
    pub name: String,
    pub site: String,
    /// The site that was down meanwhile.
    pub cut: Option<String>,
    /// `None` if a time limit or a signal has ended it.
    pub exit_code: Option<u8>,
    pub seconds: f64,
    /// The bodies of its requests and of their responses.
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// From its start until the links were quiet again.
    pub line_seconds: f64,
    /// The bytes in that time, including the idle traffic.
    pub lines: Vec<Line>,
}

/// The requests that were due while a site was down.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outage {
    pub site: String,
    /// The direct connections that the site had introduced broke as well.
    pub breaks_direct_connections: bool,
    pub requests: u64,
    /// Those that succeeded before the site's return.
    pub served: u64,
}
