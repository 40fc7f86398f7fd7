//! Peers that speak to each other: greetings, calls, quorums and agreement.
//! One program for all of them: linked once, and a change is compiled once.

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
