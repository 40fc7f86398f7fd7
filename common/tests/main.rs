//! Integration tests of layouts, storage formats and conditional writes. They share one binary to save compile and link time.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod cas_register;
mod cas_support;
mod control_rules;
mod forms;
mod layout_compute;
mod layout_large;
mod layout_phases;
mod layout_register;
mod layout_shares;
mod layout_support;
