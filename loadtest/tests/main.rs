//! Tests of the simulator, the network emulator and the comparison with other stores. They share one binary to save build time.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod beside;
#[cfg(feature = "sim")]
mod sim_planted;
#[cfg(feature = "sim")]
mod sim_seeds;
mod wan_emulator;
