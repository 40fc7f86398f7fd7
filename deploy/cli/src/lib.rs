//! The commands of `hayloft` other than the two daemons.
//!
//! [`ctl`] calls the admin API of any gateway through [`client`]. [`setup`] makes this machine a member of a cluster,
//! [`bandwidth`] limits its traffic, and [`host`] its space. [`extract`] copies objects from data disks, without a cluster.
//! [`server`] runs one machine in the foreground, [`dev`] runs a whole cluster on this machine, and
//! [`drill`] takes part of one offline to measure the effect. [`lock`] keeps distributed locks in S3 objects, [`k2v`]
//! reads and writes key-value items, [`watch`] prints a bucket's events, and [`rotate_secret`] rotates the cluster secret. All of
//! them send their requests through [`http`].

#![cfg_attr(not(test), warn(unused_crate_dependencies, clippy::print_stdout, clippy::print_stderr))]

pub mod bandwidth;
pub mod client;
pub mod cluster_file;
pub mod ctl;
pub mod dev;
pub mod drill;
pub mod extract;
pub mod host;
pub mod http;
pub mod instance;
pub mod k2v;
pub mod local;
pub mod lock;
mod provision;
pub mod recovery_key;
pub mod rotate_secret;
pub mod s3;
pub mod server;
pub mod setup;
pub mod supervisor;
pub mod watch;
