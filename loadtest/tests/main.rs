//! The simulator, the emulated network, the comparison with other stores.
//! One program for all of them: linked once, and a change is compiled once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod beside;
mod sim_planted;
mod sim_seeds;
mod wan_emulator;
