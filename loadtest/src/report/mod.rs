//! Measurement results: their JSON format, tables, pages, and machine details.

pub mod chart;
mod differences;
pub(crate) mod document;
pub(crate) mod files;
pub(crate) mod load;
mod machine;
pub(crate) mod network;
pub(crate) mod page;
pub(crate) mod program;
mod result;
mod series;
mod table;

pub(crate) use differences::differences;
pub(crate) use files::save;
pub use load::{LatencyStats, Operation, Run, RunEvent, Second};
pub use machine::Machine;
pub(crate) use result::cases_table;
pub use result::{Case, Latency, Report, RoleUsage, compare};
pub(crate) use series::comparison;
pub(crate) use table::printable;
pub use table::{Table, bytes_text, duration_text};
