//! The gateway against storage nodes in memory: its operations, and S3 and K2V as clients speak them.
//! One program for all of them: linked once, and a change is compiled once.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod domain_classes;
mod domain_conditional;
mod domain_control;
mod domain_convert;
mod domain_encryption;
mod domain_feed;
mod domain_lifecycle;
mod domain_list;
mod domain_monotonic;
mod domain_multipart;
mod domain_objects;
mod domain_quotas;
mod domain_references;
mod domain_shards;
mod domain_support;
mod domain_tombstones;
mod domain_version_races;
mod domain_versions;
mod domain_windows;
mod forged_blocks;
mod http_backpressure;
mod k2v_items;
mod k2v_polls;
mod layout_changes;
mod layout_support;
mod migration_client;
mod migration_model;
mod migration_races;
mod migration_replication;
mod migration_support;
mod replicas;
mod s3_callers;
mod s3_classes;
mod s3_clients;
mod s3_conditions;
mod s3_connections;
mod s3_details;
mod s3_events;
mod s3_locks;
mod s3_multipart;
mod s3_objects;
mod s3_refusals;
mod s3_rights;
mod s3_settings;
mod s3_signature_vectors;
mod s3_support;
mod s3_versions;
mod s3_wait;
mod waiting;
