//! Measurement results: their JSON format, text tables, and machine details.

pub mod chart;
pub(crate) mod load;
mod machine;
mod result;
mod table;

pub use load::{LatencyStats, Operation, Run, RunEvent, Second};
pub use machine::Machine;
pub(crate) use result::{CASE_HEADERS, ratio};
pub use result::{Case, Latency, Report, RoleUsage, compare};
pub use table::{Table, bytes_text, duration_text};

use anyhow::{Context as _, Result};
use std::path::Path;

/// Writes a result file, if a path was given.
pub(crate) fn save(path: Option<&Path>, text: &str) -> Result<()> {
    let Some(path) = path else { return Ok(()) };
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
    println!("written to {}", path.display());
    Ok(())
}
