//! Proving Hayloft: an S3 client of our own, workloads, histories and their checkers, benchmarks of any S3
//! endpoint, scripted and random faults on real clusters, and a deterministic simulation of the whole stack.
//!
//! Imports go downwards only: `client history` ← `check` ← `workload`; `client report workload` ← `load`;
//! `cluster load` ← `bench`; `cluster workload` ← `testbed` ← `faults` ← `crash scenario chaos race`;
//! `faults peer` ← `wan feed`; `bench testbed peer` ← `beside`; `bench wan` ← `coding`;
//! `client history check workload` ← `sim`.

pub mod bench;
pub mod beside;
pub mod chaos;
pub mod check;
pub mod client;
pub mod cluster;
pub mod coding;
pub mod crash;
mod faults;
pub mod feed;
pub mod history;
pub mod load;
mod peer;
pub mod race;
pub mod report;
pub mod scenario;
pub mod sim;
pub mod testbed;
pub mod wan;
pub mod workload;
