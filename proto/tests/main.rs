//! Integration tests of handshakes, calls, quorums and consensus. They share one binary, to save compile and link time.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod agree;
mod bridge;
mod calls;
mod cas;
mod forms;
mod handshake;
mod homes;
mod local_socket;
mod quorum;
mod roster;
mod sealing;
mod support;
mod wiretap;
