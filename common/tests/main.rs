//! What the rules promise, checked from outside: layouts, and conditional writes under everything that can go wrong.
//! One program for all of them: linked once, and a change is compiled once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod cas_register;
mod cas_support;
mod forms;
mod layout_compute;
mod layout_large;
mod layout_phases;
mod layout_register;
mod layout_shares;
mod layout_support;
