//! Operating Hayloft: the commands of `hayloft` that are no daemon.
//!
//! [`ctl`] speaks to the admin interface of any gateway through [`client`]; [`dev`] runs a whole cluster on
//! this machine as separate processes; [`drill`] takes a part of one away on purpose; [`lock`] keeps locks in objects, as any S3 client could;
//! [`k2v`] reads and writes items for a person; [`rotate_secret`] changes the cluster's secret. None links a daemon.

pub mod client;
pub mod cluster_file;
pub mod ctl;
pub mod dev;
pub mod drill;
pub mod k2v;
pub mod lock;
pub mod rotate_secret;
