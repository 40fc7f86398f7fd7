//! Other S3 stores: the client for them, and migration from and to them.

pub mod migration;
pub mod s3_client;
