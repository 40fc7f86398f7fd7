//! Support for the tests of conditional writes: a cluster model with fault injection, and a linearizability checker.

pub(crate) mod history;
pub(crate) mod parts;
pub(crate) mod world;
