//! Tests of the HTTP server and the S3 and K2V APIs against in-memory storage nodes. They share one binary to save build time.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod domain_control;
mod domain_quotas;
mod http_backpressure;
mod k2v_items;
mod k2v_polls;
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
