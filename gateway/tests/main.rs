//! Tests of the whole gateway. They share one binary to save build time.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod layout_changes;
mod layout_support;
