//! The consistency violations that the checkers report.

use crate::history::{Read, State};
use std::fmt;

/// A consistency violation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub key: String,
    pub what: Fault,
}

/// The kinds of violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A read returned a state that no write allows: stale, lost, from the future, or never written.
    Read { read: Read, allowed: Vec<State> },
    /// A later read gave an older write than an earlier read, though both agree with the writes.
    NonMonotonic { newer: State, older: State },
    /// A listing lacks a key that must be there.
    NotListed { allowed: Vec<State> },
    /// A listing holds a key that must not be there, or with a size that it never had.
    Listed { size: u64, allowed: Vec<State> },
    /// The history is not linearizable (see `check::linear`).
    Order { calls: usize, explained: usize },
    /// The content does not match the write (generation) named in the object's metadata, or the metadata names none.
    Content(String),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.key)?;
        match &self.what {
            Fault::Read { read, allowed } => {
                let (start, end) = (read.start, read.end);
                write!(f, "read {:?} between {start:?} and {end:?}, allowed were {allowed:?}", read.state)
            }
            Fault::NonMonotonic { newer, older } => {
                write!(f, "a read gave {newer:?}, a later one {older:?} again")
            }
            Fault::NotListed { allowed } => write!(f, "missing from the listing, allowed were {allowed:?}"),
            Fault::Listed { size, allowed } => {
                write!(f, "listed with {size} bytes, allowed were {allowed:?}")
            }
            Fault::Order { calls, explained } => {
                write!(f, "no order explains the answers to {calls} operations; at most {explained} of them")
            }
            Fault::Content(what) => write!(f, "{what}"),
        }
    }
}
