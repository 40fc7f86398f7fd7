//! Tests of the data layer against in-memory storage nodes. They share one binary to save build time.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod domain_conditional;
mod domain_convert;
mod domain_decided;
mod domain_encryption;
mod domain_feed;
mod domain_list;
mod domain_monotonic;
mod domain_multipart;
mod domain_objects;
mod domain_references;
mod domain_shards;
mod domain_slow_clients;
mod domain_tombstones;
mod domain_version_races;
mod domain_versions;
mod domain_windows;
mod forged_blocks;
