//! The model of disk and site failures for capacity planning. The closed-form estimate and the Monte Carlo simulation both use it. Rates
//! are per year, and times are in years.

use super::assumptions::PlanAssumptions;
use super::placement::Placement;
use super::transfer::{Refill, disk_refill, site_refill};
use super::year::YEAR_SECS;

/// The failures of one disk or one site. Each lasts until the replacement is completely refilled.
#[derive(Clone, Copy)]
pub(super) struct Failure {
    pub rate: f64,
    /// The time until the replacement arrives.
    pub wait: f64,
    /// The total outage: `wait` plus the time to refill the replacement.
    pub duration: f64,
}

impl Failure {
    fn new(rate: f64, wait_secs: u64, refill: Option<Refill>) -> Self {
        let wait = wait_secs as f64 / YEAR_SECS;
        Self { rate, wait, duration: wait + refill.map_or(0.0, |refill| refill.secs / YEAR_SECS) }
    }

    /// Effective failures per year. Lower than `rate`, because a failed disk or site cannot fail again until it is repaired.
    pub(super) fn frequency(self) -> f64 {
        self.rate / (1.0 + self.rate * self.duration)
    }
}

pub(super) struct Failures {
    /// The failure model of each disk, by node.
    pub disks: Vec<Vec<Failure>>,
    pub sites: Vec<Failure>,
    /// Bad sectors per disk per year. A bad sector damages one block until the next scrub.
    pub bad_sector_rate: f64,
    pub scrub_interval: f64,
    /// The fraction of the time that a site is offline but intact.
    pub site_downtime: f64,
}

impl Failures {
    pub(super) fn new(placement: &Placement, assumptions: &PlanAssumptions) -> Self {
        let disk = |node: usize, fraction: f64| {
            let refill = disk_refill(placement, assumptions, node, fraction);
            Failure::new(assumptions.disk_failure_rate, assumptions.disk_wait_secs, refill)
        };
        let site = |site: usize| {
            let refill = site_refill(placement, assumptions, site);
            Failure::new(assumptions.site_loss_rate, assumptions.site_wait_secs, refill)
        };
        let nodes = placement.nodes.iter().enumerate();
        Self {
            disks: nodes
                .map(|(i, node)| node.disks.iter().map(|&fraction| disk(i, fraction)).collect())
                .collect(),
            sites: (0..placement.uplinks.len()).map(site).collect(),
            bad_sector_rate: assumptions.bad_sector_rate,
            scrub_interval: assumptions.scrub_interval_secs as f64 / YEAR_SECS,
            site_downtime: assumptions.site_downtime,
        }
    }
}
