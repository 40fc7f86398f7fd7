//! The gateway: S3, K2V and admin requests in, quorum operations on the storage nodes out. It keeps no state on disk.
//!
//! See the README of this crate for the map of modules and the invariants they keep.

pub mod access;
pub mod acme;
pub mod admin;
pub mod auth;
pub mod authorize;
mod blocks;
pub mod command;
pub mod console;
mod control;
pub mod cors;
pub mod daemon;
pub mod delivery;
pub mod domain;
mod error;
mod events;
pub mod feed;
pub mod front;
pub mod http;
mod items;
pub mod k2v;
pub mod layout;
pub mod lifecycle;
pub mod limits;
pub mod migration;
mod minio;
mod objects;
mod offline;
mod overlay;
pub mod reseal;
mod rows;
pub mod s3;
pub mod s3_client;
pub mod store;
pub mod sts;
pub mod web;
