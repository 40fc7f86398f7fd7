//! The metadata mirror on the data disks, and recovery points (`storage/docs/recovery-format.md`).
//!
//! Every data disk holds a copy of the node's metadata as immutable sorted files (`run`). A `catalog` lists *states*, each a list of runs. The newest
//! state tracks the live database. A recovery point is an earlier state that is kept, and shares its runs with the later ones.
//!
//! `changes` records what is committed, `mirror` decides when a state is written, and `disk_copy` writes it to one disk. `schedule` has the
//! rules for points, and `incidents` what an operator must be told. `view` reads a state, for `restore`, for extraction, and to decide which released blocks a point needs.
//! `timeline` reads all points at once, so that `deleted` can find what is gone.

mod catalog;
mod changes;
mod deleted;
mod disk_copy;
mod disk_task;
mod error;
mod incidents;
mod mirror;
mod points;
mod restore;
mod run;
mod schedule;
#[cfg(test)]
mod tests;
mod timeline;
mod view;

pub use catalog::{Catalog, DIRECTORY, State};
pub use changes::RecordingEngine;
pub use error::{Damage, RecoveryError};
pub use mirror::Mirror;
pub(crate) use points::OpenPoint;
pub use points::Points;
pub use restore::prepare;
pub(crate) use restore::{has_newer_mirror, has_outdated_disk, mirrored_roster};
pub use schedule::{KEY, list_stopped, release_stopped, sequence};
pub use view::{OnDamage, StateView};
