//! Tests of lifecycle rules, migration and replication against in-memory storage nodes. They share one binary to save build time.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod domain_classes;
mod domain_lifecycle;
mod event_log;
mod migration_client;
mod migration_model;
mod migration_races;
mod migration_repair;
mod migration_replication;
mod migration_support;
