//! Provision files: the keys, trusts, buckets, rights and rules of a cluster as text (`deploy/docs/provisioning.md`).
//!
//! A file and a cluster are both reduced to a map of [`Item`]s. The changes are the difference of the two maps.

mod cluster;
mod declarations;
mod dump;
mod file;
mod item;
mod plan;
pub(crate) mod presets;

pub(crate) use declarations::Declarations;
pub(crate) use dump::dump;
pub(crate) use file::{Bucket, File, Key};
pub(crate) use item::Item;
pub(crate) use plan::{Change, Plan};
