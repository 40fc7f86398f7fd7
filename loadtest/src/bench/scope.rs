//! The options that all benchmarks share: case selection, duration, concurrency and object counts.

use anyhow::{Result, ensure};
use clap::Args;

/// Which cases are run, and how large they are.
#[derive(Clone, Debug, Args)]
pub struct Scope {
    /// Run only cases whose name contains one of these texts (such as put/1KiB, list, 64MiB, k2v).
    #[arg(long, value_delimiter = ',')]
    pub(crate) only: Vec<String>,
    /// Seconds to measure each case with objects of up to 1 MiB.
    #[arg(long, default_value_t = 5.0)]
    pub(crate) seconds: f64,
    /// Seconds of warm-up before each timed case.
    #[arg(long, default_value_t = 1.0)]
    pub(crate) warm_up: f64,
    /// Concurrent clients for small objects.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 16, 64])]
    pub(crate) concurrency: Vec<usize>,
    /// Number of 64 MiB objects to upload and download.
    #[arg(long, default_value_t = 16)]
    pub(crate) medium_count: u64,
    /// Number of 1 GiB objects to upload and download.
    #[arg(long, default_value_t = 2)]
    pub(crate) large_count: u64,
    /// Photos of 300 KB that are copied.
    #[arg(long, default_value_t = 600)]
    pub(crate) photos: u64,
    /// Keys in the listing.
    #[arg(long, default_value_t = 10_000)]
    pub(crate) list_keys: u64,
    /// Compare every byte read with what was written (costs client CPU).
    #[arg(long)]
    pub(crate) verify: bool,
    /// Keep the objects after the run.
    #[arg(long)]
    pub(crate) keep: bool,
}

impl Scope {
    /// Whether a case was asked for.
    pub(super) fn wants(&self, name: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|text| name.contains(text.as_str()))
    }

    /// Rejects zero clients or a zero duration.
    pub(crate) fn check(&self) -> Result<()> {
        let is_valid = !self.concurrency.contains(&0) && self.seconds > 0.0;
        ensure!(is_valid, "the number of clients and --seconds must be above 0");
        Ok(())
    }
}
