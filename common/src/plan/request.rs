//! The input of capacity planning (`hayloft plan`), and its validation.

use super::assumptions::{PlanAssumptions, UPLINKS};
use super::error::{MAX_DISKS, MAX_NAME_BYTES, MAX_NODE_BYTES, MAX_NODES, PlanError};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Request of PlanCluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlanRequest {
    /// If empty, the zones of the cluster's newest layout.
    #[serde(default)]
    pub sites: Vec<PlanSite>,
    #[serde(default)]
    pub assumptions: PlanAssumptions,
    #[serde(default)]
    pub off_site: OffSite,
}

/// Machines that are at none of the sites, such as a rented bridge. Each is offline as often as a site, and has a fast link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct OffSite {
    pub gateways: usize,
    pub bridges: usize,
}

/// A site: a zone of the layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PlanSite {
    pub name: String,
    /// For each storage node, the sizes of its disks. Ignored for a witness.
    #[serde(default)]
    pub nodes: Vec<Vec<u64>>,
    /// Defaults to the uplink bandwidth in the assumptions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink_bits_per_sec: Option<u64>,
    /// The site has only a witness, which stores no data permanently.
    #[serde(default)]
    pub witness: bool,
    /// The site's clients use a gateway elsewhere.
    #[serde(default)]
    pub no_gateway: bool,
    /// The site reaches other such sites only through a bridge.
    #[serde(default)]
    pub no_open_port: bool,
}

impl PlanRequest {
    pub(super) fn validate(&self) -> Result<(), PlanError> {
        self.assumptions.validate()?;
        let found = self.sites.iter().map(|site| if site.witness { 1 } else { site.nodes.len() }).sum();
        if found > MAX_NODES {
            return Err(PlanError::TooManyNodes { found });
        }
        let mut names = BTreeSet::new();
        for site in &self.sites {
            site.validate()?;
            if !names.insert(&site.name) {
                return Err(PlanError::DuplicateSite { site: site.name.clone() });
            }
        }
        match self.sites.iter().filter(|site| site.witness).count() {
            witnesses if witnesses == self.sites.len() => Err(PlanError::NoSites),
            0 | 1 => self.validate_network(),
            _ => Err(PlanError::SeveralWitnesses),
        }
    }

    fn validate_network(&self) -> Result<(), PlanError> {
        if self.off_site.gateways == 0 && self.sites.iter().all(|site| site.no_gateway) {
            Err(PlanError::NoGateway)
        } else if self.sites.len() > 1
            && self.off_site.bridges == 0
            && self.sites.iter().all(|site| site.no_open_port)
        {
            Err(PlanError::NoOpenPort)
        } else {
            Ok(())
        }
    }
}

impl PlanSite {
    fn validate(&self) -> Result<(), PlanError> {
        if !(1..=MAX_NAME_BYTES).contains(&self.name.len()) {
            return Err(PlanError::Name);
        }
        let site = self.name.clone();
        let is_too_large = |disks: &Vec<u64>| {
            disks.len() > MAX_DISKS
                || disks.iter().map(|&size| u128::from(size)).sum::<u128>() > MAX_NODE_BYTES
        };
        if self.uplink_bits_per_sec.is_some_and(|uplink| !UPLINKS.contains(&uplink)) {
            Err(PlanError::Uplink { site })
        } else if self.witness {
            Ok(())
        } else if self.nodes.is_empty() || self.nodes.iter().any(Vec::is_empty) {
            Err(PlanError::NoDisks { site })
        } else if self.nodes.iter().any(|disks| disks.contains(&0)) {
            Err(PlanError::EmptyDisk { site })
        } else if self.nodes.iter().any(is_too_large) {
            Err(PlanError::NodeTooLarge { site })
        } else {
            Ok(())
        }
    }
}
