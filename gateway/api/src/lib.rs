//! The interfaces for clients: S3, STS, K2V and websites, with their authentication and authorization. They reach the storage
//! nodes only through the `data` layer.

#![cfg_attr(not(test), warn(unused_crate_dependencies))]

pub mod auth;
pub mod authorize;
pub mod cors;
pub mod identity;
pub mod k2v;
pub mod offline;
pub mod pipeline;
pub mod s3;
pub mod sts;
pub mod web;
