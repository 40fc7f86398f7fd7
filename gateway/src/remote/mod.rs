//! Other S3 stores: the client for them, comparing and copying buckets, and migration from and to them.

pub(crate) mod copier;
pub mod migration;
pub mod s3_client;
pub(crate) mod scan;
