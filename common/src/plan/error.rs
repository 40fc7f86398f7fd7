//! The size limits and validation errors of a capacity planning request (`hayloft plan`).

use super::scheme::Scheme;

/// The most storage nodes in a plan. It bounds the work of computing the layouts.
pub const MAX_NODES: usize = 100;
pub(super) const MAX_DISKS: usize = 100;
/// The largest capacity of a node: 10 PB, so that the sum over all nodes fits easily in 64 bits.
pub(super) const MAX_NODE_BYTES: u128 = 10_000_000_000_000_000;
pub(super) const MAX_NAME_BYTES: usize = 255;

/// Why no plan can be made. Names are escaped, because they may hold any character.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("there is no site with disks: add at least one")]
    NoSites,
    #[error("{found} storage nodes are too many: a plan has at most {MAX_NODES}")]
    TooManyNodes { found: usize },
    #[error("a site's name is empty or too long: use 1 to {MAX_NAME_BYTES} bytes")]
    Name,
    #[error("two sites are named {site:?}: give each its own name")]
    DuplicateSite { site: String },
    #[error("there are several witnesses: a cluster has at most one")]
    SeveralWitnesses,
    #[error("there is no gateway: give at least one site a gateway")]
    NoGateway,
    #[error("the sites cannot reach each other: give at least one an open port, or add a bridge")]
    NoOpenPort,
    #[error("site {site:?} has no disks, or a node without disks: add a disk, or remove it")]
    NoDisks { site: String },
    #[error("site {site:?} has a disk of size 0: give its size, such as 8 TB")]
    EmptyDisk { site: String },
    #[error("a node of site {site:?} is too large: a node has at most {MAX_DISKS} disks and 10 PB")]
    NodeTooLarge { site: String },
    #[error("the uplink of site {site:?} is out of range: use 1 kbit/s to 10 Tbit/s")]
    Uplink { site: String },
    #[error("the {what} is out of range: use {range}")]
    Assumption { what: &'static str, range: &'static str },
    #[error("these sites cannot run the scheme \"{scheme}\": it {reason}")]
    Excluded { scheme: Scheme, reason: String },
}
