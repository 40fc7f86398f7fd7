//! Fault injection on real processes.
//!
//! A [`Fault`] is injected into a testbed, and [`heal`] undoes all faults. A [`Schedule`] does both repeatedly, with the
//! random faults and timing of a [`Preset`]. [`play`] runs events at fixed times. A test whose faults depend on its
//! own progress, such as half of an upload, injects them directly.

mod fault;
mod membership;
mod preset;
mod schedule;
pub(crate) mod verdict;

pub(crate) use fault::{Fault, HOUR_MS, TEN_YEARS_MS, heal, heal_until_serving};
pub(crate) use membership::assign;
pub(crate) use preset::Preset;
pub(crate) use schedule::{Schedule, play};
